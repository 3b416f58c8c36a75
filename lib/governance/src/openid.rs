//! The OpenID Connect discovery document and key set, which allow external services to verify JWT-SVIDs in the same way
//! as tokens from any other OpenID provider.
//!
//! Each key includes only the essential members, because some services reject unexpected members. Tainted keys are not
//! listed. Workloads use the SPIFFE bundle (`bundle`) instead. The documents are served by `ca-server`.

use mintmark_identity::bundle::{Bundle, JwtAuthority};
use mintmark_identity::entry::is_dns_name;
use mintmark_identity::jose::JwsAlgorithm;
use mintmark_identity::jose::jwk::JwkMembers;
use serde::Serialize;
use url::{ParseError, Url};

/// The path of the discovery document, relative to the issuer (OpenID Connect Discovery section 4).
pub const DISCOVERY_PATH: &str = "/.well-known/openid-configuration";
/// The path of the key set, relative to the issuer.
pub const KEYS_PATH: &str = "/keys";

/// A reason why some services would reject an issuer URL.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum IssuerError {
    /// The scheme is not `https`.
    #[error("does not begin with https://")]
    NotHttps,
    /// The host is not a lower-case DNS name.
    #[error("has no DNS name of a host in lower-case letters behind https://")]
    InvalidHost,
    /// The URL has a port.
    #[error("names a port; AWS accepts none")]
    HasPort,
    /// The URL has whitespace, user information, a query or a fragment.
    #[error("contains a space, a user name, a query or a fragment")]
    ForbiddenUrlComponent,
    /// The URL ends with a slash.
    #[error("ends with a slash, which some services drop and others do not")]
    TrailingSlash,
}

/// Validates an issuer URL against the strictest rules among relying services.
///
/// # Errors
/// The first violation found.
pub fn check_issuer(issuer: &str) -> Result<(), IssuerError> {
    let rest = issuer
        .strip_prefix("https://")
        .ok_or(IssuerError::NotHttps)?;
    let is_extra = |c: char| matches!(c, '?' | '#' | '@') || c.is_whitespace() || c.is_control();
    if rest.contains(is_extra) {
        return Err(IssuerError::ForbiddenUrlComponent);
    }
    let url = Url::parse(issuer).map_err(|error| match error {
        ParseError::InvalidPort => IssuerError::HasPort,
        _ => IssuerError::InvalidHost,
    })?;
    // Services compare issuers as strings, so the host must already be in its normalized form.
    let after_host = url
        .host_str()
        .filter(|host| is_dns_name(host) && !host.starts_with('*'))
        .and_then(|host| rest.strip_prefix(host))
        .ok_or(IssuerError::InvalidHost)?;
    match after_host.chars().next() {
        None | Some('/') => {}
        Some(':') => return Err(IssuerError::HasPort),
        Some(_) => return Err(IssuerError::InvalidHost),
    }
    if issuer.ends_with('/') {
        return Err(IssuerError::TrailingSlash);
    }
    Ok(())
}

/// The plain JWK Set that external services use to verify tokens.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct OpenIdKeySet {
    keys: Vec<OpenIdKey>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
struct OpenIdKey {
    kid: String,
    #[serde(rename = "use")]
    purpose: &'static str,
    alg: &'static str,
    #[serde(flatten)]
    members: JwkMembers,
}

impl OpenIdKey {
    fn new(authority: &JwtAuthority) -> Option<Self> {
        Some(Self {
            kid: authority.kid().to_owned(),
            purpose: "sig",
            alg: JwsAlgorithm::for_key(authority.public_key())?.name(),
            members: authority.public_key().members(),
        })
    }
}

impl From<&Bundle> for OpenIdKeySet {
    /// Lists the bundle's untainted JWT keys, including active, recently active and prepared keys.
    fn from(bundle: &Bundle) -> Self {
        let trusted = bundle.jwt.iter().filter(|authority| !authority.tainted);
        Self {
            keys: trusted.filter_map(OpenIdKey::new).collect(),
        }
    }
}

impl OpenIdKeySet {
    /// Returns true if the set has no keys.
    #[must_use]
    pub const fn is_empty(&self) -> bool {
        self.keys.is_empty()
    }

    /// Returns the key IDs.
    pub fn key_ids(&self) -> impl Iterator<Item = &str> {
        self.keys.iter().map(|key| key.kid.as_str())
    }

    /// Returns the distinct signature algorithms of the keys.
    #[must_use]
    pub fn algorithms(&self) -> Vec<&'static str> {
        let mut names: Vec<_> = self.keys.iter().map(|key| key.alg).collect();
        names.sort_unstable();
        names.dedup();
        names
    }
}

/// The subset of OpenID provider metadata that token verifiers need.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct DiscoveryDocument {
    issuer: String,
    jwks_uri: String,
    /// Empty, because this provider does not support sign-in. The specification requires this member, and some clients
    /// enforce the requirement.
    authorization_endpoint: &'static str,
    response_types_supported: [&'static str; 1],
    subject_types_supported: [&'static str; 1],
    id_token_signing_alg_values_supported: Vec<&'static str>,
}

impl DiscoveryDocument {
    /// Builds the document for this issuer. The key set URL is derived from the issuer URL.
    #[must_use]
    pub fn new(issuer: &str, keys: &OpenIdKeySet) -> Self {
        Self {
            issuer: issuer.to_owned(),
            jwks_uri: format!("{}{KEYS_PATH}", issuer.trim_end_matches('/')),
            authorization_endpoint: "",
            response_types_supported: ["id_token"],
            subject_types_supported: ["public"],
            id_token_signing_alg_values_supported: keys.algorithms(),
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, clippy::indexing_slicing, reason = "tests")]

    use mintmark_identity::key_manager::{KeyAlgorithm, SigningKey};
    use serde_json::{Value, json};

    use super::*;

    fn authority(kid: &str, algorithm: KeyAlgorithm) -> JwtAuthority {
        let key = SigningKey::generate(algorithm).unwrap();
        JwtAuthority::parse(kid, key.spki_der()).unwrap()
    }

    /// Applies the strictest known checks: AWS rejects other uses and `key_ops`, and Google rejects any unknown member.
    fn is_strict(key: &Value) -> bool {
        let names: Vec<_> = key
            .as_object()
            .unwrap()
            .keys()
            .map(String::as_str)
            .collect();
        let expected: &[&str] = match key["kty"].as_str() {
            Some("RSA") => &["alg", "e", "kid", "kty", "n", "use"],
            Some("EC") => &["alg", "crv", "kid", "kty", "use", "x", "y"],
            _ => return false,
        };
        names == expected && key["use"] == "sig"
    }

    #[test]
    fn services_get_keys_with_the_members_that_all_of_them_accept() {
        let mut bundle = Bundle::empty("example.org".parse().unwrap());
        let (es, rs) = (KeyAlgorithm::EcP256, KeyAlgorithm::Rsa2048);
        let mut leaked = authority("leaked", es);
        leaked.tainted = true;
        bundle.jwt = vec![authority("one", es), leaked, authority("two", rs)];
        let keys = OpenIdKeySet::from(&bundle);
        let document = serde_json::to_value(&keys).unwrap();
        let listed = document["keys"].as_array().unwrap();
        assert!(listed.iter().all(is_strict), "{document}");
        assert_eq!(keys.key_ids().collect::<Vec<_>>(), ["one", "two"]);
        let expected = json!({
            "issuer": "https://id.example.org/a", "jwks_uri": "https://id.example.org/a/keys",
            "authorization_endpoint": "",
            "response_types_supported": ["id_token"], "subject_types_supported": ["public"],
            "id_token_signing_alg_values_supported": ["ES256", "RS256"],
        });
        let described = DiscoveryDocument::new("https://id.example.org/a", &keys);
        assert_eq!(serde_json::to_value(described).unwrap(), expected);
    }

    #[test]
    fn an_issuer_is_one_that_every_service_takes() {
        for good in ["https://id.example.org", "https://example.org/id/prod"] {
            assert_eq!(check_issuer(good), Ok(()), "{good}");
        }
        for (bad, error) in [
            ("", IssuerError::NotHttps),
            ("http://id.example.org", IssuerError::NotHttps),
            ("https://", IssuerError::InvalidHost),
            ("https:///a", IssuerError::InvalidHost),
            ("https://ID.example.org", IssuerError::InvalidHost),
            ("https://id.example.org:8444", IssuerError::HasPort),
            ("https://id.example.org/", IssuerError::TrailingSlash),
            ("https://id.example.org/a/", IssuerError::TrailingSlash),
            (
                "https://id.example.org?a",
                IssuerError::ForbiddenUrlComponent,
            ),
            (
                "https://me@id.example.org",
                IssuerError::ForbiddenUrlComponent,
            ),
            (
                "https://id.example.org/a b",
                IssuerError::ForbiddenUrlComponent,
            ),
        ] {
            assert_eq!(check_issuer(bad), Err(error), "{bad}");
        }
    }
}
