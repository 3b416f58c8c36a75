//! Converts API keys to and from `mintmark.state.v1.ApiKey` and `KeyedSecret`.
//!
//! Records are assumed to already satisfy the rules defined in `mintmark_governance::api_key`.

use mintmark_governance::api_key::{ApiKey, HashedSecret};
use mintmark_governance::operator::OperatorId;

use super::{ConvertError, FieldProblem, millis};
use crate::mintmark::state::v1 as pb;

impl From<&HashedSecret> for pb::KeyedSecret {
    fn from(secret: &HashedSecret) -> Self {
        Self {
            sha256: secret.sha256.to_vec(),
            created_at_ms: secret.created_at.unix_millis(),
            until_ms: secret.expires_at.unix_millis(),
        }
    }
}

impl TryFrom<&pb::KeyedSecret> for HashedSecret {
    type Error = ConvertError;

    fn try_from(wire: &pb::KeyedSecret) -> Result<Self, Self::Error> {
        let sha256 = <[u8; 32]>::try_from(wire.sha256.as_slice());
        let actual = wire.sha256.len();
        Ok(Self {
            sha256: sha256.map_err(|_| {
                ConvertError::new("sha256", FieldProblem::WrongDigestLength { actual })
            })?,
            created_at: millis("created_at_ms", wire.created_at_ms)?,
            expires_at: millis("until_ms", wire.until_ms)?,
        })
    }
}

impl From<&ApiKey> for pb::ApiKey {
    fn from(key: &ApiKey) -> Self {
        Self {
            id: key.id.to_string(),
            label: key.label.clone(),
            secrets: key.secrets.iter().map(Into::into).collect(),
        }
    }
}

impl TryFrom<&pb::ApiKey> for ApiKey {
    type Error = ConvertError;

    fn try_from(wire: &pb::ApiKey) -> Result<Self, Self::Error> {
        let id = wire.id.parse::<OperatorId>();
        let secrets = wire.secrets.iter().map(TryInto::try_into);
        let secrets = secrets.collect::<Result<_, ConvertError>>();
        Ok(Self {
            id: id.map_err(|error| ConvertError::new("id", error))?,
            label: wire.label.clone(),
            secrets: secrets.map_err(|error| error.with_parent_field("secrets"))?,
        })
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, clippy::indexing_slicing, reason = "tests")]

    use mintmark_identity::clock::Timestamp;

    use super::*;

    #[test]
    fn a_key_comes_back_unchanged_and_one_without_a_digest_does_not() {
        let key = ApiKey {
            id: OperatorId::from_bytes([4; 16]),
            label: "deployments".to_owned(),
            secrets: vec![HashedSecret {
                sha256: [5; 32],
                created_at: Timestamp::from_unix_millis(2),
                expires_at: Timestamp::from_unix_millis(3),
            }],
        };
        let mut wire = pb::ApiKey::from(&key);
        assert_eq!(ApiKey::try_from(&wire).unwrap(), key);
        wire.secrets[0].sha256.pop();
        let wrong = ApiKey::try_from(&wire).unwrap_err();
        assert!(
            wrong.full_message().starts_with("secrets.sha256: "),
            "{wrong}"
        );
    }
}
