//! Converts the metadata of workload secrets to and from `mintmark.secrets.v1.Secret` without loss. Their values are
//! sealed separately.

use mintmark_governance::workload_secret::{SecretName, WorkloadSecret};
use mintmark_identity::scope::Scope;

use super::ids::parse_entry_id;
use super::{ConvertError, each, millis, optional_ttl};
use crate::mintmark::secrets::v1 as pb;

impl From<&WorkloadSecret> for pb::Secret {
    fn from(secret: &WorkloadSecret) -> Self {
        Self {
            name: secret.name.to_string(),
            scope: secret.scope.to_string(),
            owner: secret.owner.clone(),
            rotate_every_seconds: secret.rotate_every.map_or(0, |period| period.as_secs()),
            version: secret.version,
            changed_at_ms: secret.changed_at.unix_millis(),
            entry_ids: secret.entry_ids.iter().map(ToString::to_string).collect(),
        }
    }
}

impl TryFrom<&pb::Secret> for WorkloadSecret {
    type Error = ConvertError;

    fn try_from(wire: &pb::Secret) -> Result<Self, Self::Error> {
        let name = SecretName::parse(&wire.name);
        let scope = Scope::parse(&wire.scope);
        Ok(Self {
            name: name.map_err(|error| ConvertError::new("name", error))?,
            scope: scope.map_err(|error| ConvertError::new("scope", error))?,
            owner: wire.owner.clone(),
            rotate_every: optional_ttl(wire.rotate_every_seconds),
            version: wire.version,
            changed_at: millis("changed_at_ms", wire.changed_at_ms)?,
            entry_ids: each("entry_ids", &wire.entry_ids, |id| parse_entry_id("", id))?,
        })
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests")]

    use std::time::Duration;

    use mintmark_identity::clock::Timestamp;

    use super::*;

    #[test]
    fn a_secret_comes_back_unchanged_and_one_without_a_name_does_not() {
        let secret = WorkloadSecret {
            name: "db".parse().unwrap(),
            scope: "/acme".parse().unwrap(),
            owner: "team payments".to_owned(),
            rotate_every: Some(Duration::from_secs(60)),
            version: 3,
            changed_at: Timestamp::from_unix_millis(2),
            entry_ids: ["a".parse().unwrap(), "b".parse().unwrap()].into(),
        };
        let mut wire = pb::Secret::from(&secret);
        assert_eq!(WorkloadSecret::try_from(&wire).unwrap(), secret);
        wire.entry_ids.push("a b".to_owned());
        let wrong = WorkloadSecret::try_from(&wire).unwrap_err();
        assert_eq!(wrong.field, "entry_ids[2]");
        wire.name.clear();
        assert_eq!(WorkloadSecret::try_from(&wire).unwrap_err().field, "name");
    }
}
