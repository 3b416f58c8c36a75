//! Converts operators, grants and roles to and from their `mintmark.state.v1` records.
//!
//! Records are assumed to already satisfy the rules defined in `mintmark_governance::grant` and `::operator`. Sets are
//! written in sorted order.

use mintmark_governance::grant::{Grant, GrantId};
use mintmark_governance::operator::{Operator, OperatorId};
use mintmark_governance::role::OperatorRole;
use mintmark_identity::clock::Timestamp;
use mintmark_identity::scope::Scope;

use super::ids::{selectors_from_state, selectors_to_state};
use super::{ConvertError, FieldProblem, millis, optional_millis};
use crate::mintmark::state::v1 as pb;

impl From<OperatorRole> for pb::Role {
    fn from(role: OperatorRole) -> Self {
        match role {
            OperatorRole::Admin => Self::Admin,
            OperatorRole::Security => Self::Security,
            OperatorRole::Tenant => Self::Tenant,
            OperatorRole::Developer => Self::Developer,
            OperatorRole::Auditor => Self::Auditor,
        }
    }
}

/// Converts a role, which must be specified.
fn role(field: &str, wire: pb::Role) -> Result<OperatorRole, ConvertError> {
    match wire {
        pb::Role::Admin => Ok(OperatorRole::Admin),
        pb::Role::Security => Ok(OperatorRole::Security),
        pb::Role::Tenant => Ok(OperatorRole::Tenant),
        pb::Role::Developer => Ok(OperatorRole::Developer),
        pb::Role::Auditor => Ok(OperatorRole::Auditor),
        pb::Role::Unspecified => Err(ConvertError::new(field, FieldProblem::Missing)),
    }
}

impl From<&Grant> for pb::Grant {
    fn from(grant: &Grant) -> Self {
        Self {
            id: grant.id.to_string(),
            who: selectors_to_state(&grant.who),
            role: pb::Role::from(grant.role).into(),
            scope: grant.scope.as_str().to_owned(),
            until_ms: grant.until.map_or(0, Timestamp::unix_millis),
            review_by_ms: grant.review_by.map_or(0, Timestamp::unix_millis),
            basis: grant.basis.clone(),
            created_at_ms: grant.created_at.unix_millis(),
        }
    }
}

impl TryFrom<&pb::Grant> for Grant {
    type Error = ConvertError;

    fn try_from(wire: &pb::Grant) -> Result<Self, Self::Error> {
        let id = wire.id.parse::<GrantId>();
        let scope = Scope::parse(&wire.scope);
        Ok(Self {
            id: id.map_err(|error| ConvertError::new("id", error))?,
            who: selectors_from_state("who", &wire.who)?,
            role: role("role", wire.role())?,
            scope: scope.map_err(|error| ConvertError::new("scope", error))?,
            until: optional_millis("until_ms", wire.until_ms)?,
            review_by: optional_millis("review_by_ms", wire.review_by_ms)?,
            basis: wire.basis.clone(),
            created_at: millis("created_at_ms", wire.created_at_ms)?,
        })
    }
}

impl From<&Operator> for pb::Operator {
    fn from(operator: &Operator) -> Self {
        Self {
            id: operator.id.to_string(),
            selectors: selectors_to_state(&operator.selectors),
            suspended: operator.suspended,
            signed_in_at_ms: operator.signed_in_at.unix_millis(),
            session_until_ms: operator.session_until.unix_millis(),
            key_sha256: operator
                .session_key_sha256
                .map_or_else(Vec::new, |key| key.to_vec()),
        }
    }
}

impl TryFrom<&pb::Operator> for Operator {
    type Error = ConvertError;

    fn try_from(wire: &pb::Operator) -> Result<Self, Self::Error> {
        let id = wire.id.parse::<OperatorId>();
        let actual = wire.key_sha256.len();
        let key = (actual > 0).then(|| <[u8; 32]>::try_from(wire.key_sha256.as_slice()));
        let key = key.transpose();
        let key = key.map_err(|_| {
            ConvertError::new("key_sha256", FieldProblem::WrongDigestLength { actual })
        })?;
        Ok(Self {
            id: id.map_err(|error| ConvertError::new("id", error))?,
            selectors: selectors_from_state("selectors", &wire.selectors)?,
            suspended: wire.suspended,
            signed_in_at: millis("signed_in_at_ms", wire.signed_in_at_ms)?,
            session_until: millis("session_until_ms", wire.session_until_ms)?,
            session_key_sha256: key,
        })
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests")]

    use super::*;

    #[test]
    fn grants_and_operators_come_back_unchanged() {
        for role in OperatorRole::ALL {
            let grant = Grant {
                id: GrantId::from_bytes([3; 16]),
                who: ["oidc:group:leads", "factor:webauthn"]
                    .map(|one| one.parse().unwrap())
                    .into(),
                role,
                scope: "/acme".parse().unwrap(),
                until: Some(Timestamp::from_unix_millis(1_500)),
                review_by: None,
                basis: "OPS-12".to_owned(),
                created_at: Timestamp::from_unix_millis(1),
            };
            assert_eq!(Grant::try_from(&pb::Grant::from(&grant)).unwrap(), grant);
        }
        let operator = Operator {
            id: OperatorId::from_bytes([4; 16]),
            selectors: ["key:id:7".parse().unwrap()].into(),
            suspended: true,
            signed_in_at: Timestamp::from_unix_millis(2),
            session_until: Timestamp::from_unix_millis(3),
            session_key_sha256: Some([9; 32]),
        };
        let wire = pb::Operator::from(&operator);
        assert_eq!(Operator::try_from(&wire).unwrap(), operator);
    }

    #[test]
    fn a_grant_without_a_role_or_a_scope_is_none() {
        let good = pb::Grant {
            id: "00".repeat(16),
            role: pb::Role::Admin.into(),
            scope: "/".to_owned(),
            ..pb::Grant::default()
        };
        assert!(Grant::try_from(&good).is_ok());
        let broken: [fn(&mut pb::Grant); 5] = [
            |grant| grant.id.push('0'),
            |grant| grant.role = 0,
            |grant| grant.role = 99,
            |grant| grant.scope.clear(),
            |grant| grant.until_ms = -1,
        ];
        for change in broken {
            let mut grant = good.clone();
            change(&mut grant);
            assert!(Grant::try_from(&grant).is_err(), "{grant:?}");
        }
    }
}
