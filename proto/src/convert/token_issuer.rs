//! Converts token issuers to and from `mintmark.exchange.v1.TokenIssuer` without loss. `TokenIssuer::validate` checks
//! them.

use mintmark_governance::token_issuer::{TokenIssuer, TokenPlatform};

use super::{ConvertError, FieldProblem};
use crate::mintmark::exchange::v1 as pb;

impl From<&TokenIssuer> for pb::TokenIssuer {
    fn from(issuer: &TokenIssuer) -> Self {
        let (platform, owner_claims, claims) = match &issuer.platform {
            TokenPlatform::GitHub => (pb::TokenPlatform::Github, None, None),
            TokenPlatform::GitLab => (pb::TokenPlatform::Gitlab, None, None),
            TokenPlatform::Kubernetes => (pb::TokenPlatform::Kubernetes, None, None),
            TokenPlatform::Other {
                owner_claims,
                claims,
            } => (pb::TokenPlatform::Other, Some(owner_claims), Some(claims)),
        };
        Self {
            name: issuer.name.clone(),
            platform: platform.into(),
            url: issuer.url.clone(),
            audience: issuer.audience.clone(),
            keys: issuer.keys.clone(),
            owner_claims: owner_claims.into_iter().flatten().cloned().collect(),
            claims: claims.into_iter().flatten().cloned().collect(),
        }
    }
}

impl TryFrom<&pb::TokenIssuer> for TokenIssuer {
    type Error = ConvertError;

    fn try_from(wire: &pb::TokenIssuer) -> Result<Self, Self::Error> {
        let platform = match wire.platform() {
            pb::TokenPlatform::Unspecified => {
                return Err(ConvertError::new("platform", FieldProblem::Missing));
            }
            pb::TokenPlatform::Github => TokenPlatform::GitHub,
            pb::TokenPlatform::Gitlab => TokenPlatform::GitLab,
            pb::TokenPlatform::Kubernetes => TokenPlatform::Kubernetes,
            pb::TokenPlatform::Other => TokenPlatform::Other {
                owner_claims: wire.owner_claims.iter().cloned().collect(),
                claims: wire.claims.iter().cloned().collect(),
            },
        };
        Ok(Self {
            name: wire.name.clone(),
            platform,
            url: wire.url.clone(),
            audience: wire.audience.clone(),
            keys: wire.keys.clone(),
        })
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests")]

    use super::*;

    #[test]
    fn an_issuer_comes_back_unchanged_and_one_of_no_platform_does_not() {
        let set = |names: [&str; 2]| names.map(str::to_owned).into();
        for platform in [
            TokenPlatform::GitHub,
            TokenPlatform::GitLab,
            TokenPlatform::Kubernetes,
            TokenPlatform::Other {
                owner_claims: set(["org", "sub"]),
                claims: set(["a", "b"]),
            },
        ] {
            let issuer = TokenIssuer {
                name: "ci".to_owned(),
                platform,
                url: "https://ci.example.org".to_owned(),
                audience: "us".to_owned(),
                keys: vec![1],
            };
            let wire = pb::TokenIssuer::from(&issuer);
            assert_eq!(TokenIssuer::try_from(&wire).unwrap(), issuer);
        }
        let wrong = TokenIssuer::try_from(&pb::TokenIssuer::default()).unwrap_err();
        assert_eq!(wrong.field, "platform");
    }
}
