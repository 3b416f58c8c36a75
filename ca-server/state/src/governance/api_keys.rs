//! Creates, rotates and revokes the API keys that tools sign in with.
//!
//! Revoking a key also removes its operator, so existing sessions lose their roles. Signing in with a key's ID requires
//! possession of that key. The rules for a single key are in `mintmark_governance::api_key`, and `ca-server` verifies
//! secrets.

mod commands;

use std::collections::BTreeMap;

pub(crate) use mintmark_governance::api_key::api_key_flow_selector;
use mintmark_governance::api_key::{API_KEY_SELECTOR_KIND, ApiKey, ApiKeyError, HashedSecret};
pub use mintmark_governance::api_key::{api_key_selector, api_key_sign_in_selectors};
use mintmark_governance::operator::{Operator, OperatorId};
use mintmark_identity::clock::Timestamp;
use mintmark_proto::mintmark::raft::v1::{CommandResult, CreateApiKey, RevokeApiKey, RotateApiKey};
use mintmark_proto::mintmark::state::v1::Snapshot;

use crate::State;
use crate::core::apply_context::{ApplyContext, leaf_with_subject};
use crate::core::refusals::{CommandRefusal, Decision};
use crate::core::snapshot::SnapshotError;

/// Maximum number of API keys per cluster.
pub const API_KEYS_MAX: usize = 10_000;

#[derive(Debug, Clone, PartialEq, Default)]
pub(crate) struct ApiKeys(BTreeMap<OperatorId, ApiKey>);

impl ApiKeys {
    pub(crate) fn decode(snapshot: &Snapshot) -> Result<Self, SnapshotError> {
        let mut decoded = Self::default();
        for wire in &snapshot.api_keys {
            let key =
                ApiKey::try_from(wire).map_err(|_| SnapshotError::InvalidRecord("API key"))?;
            decoded.0.insert(key.id, key);
        }
        Ok(decoded)
    }

    /// Validates a sign-in with an API key. The key must still be valid, and the session must not outlive it.
    pub(super) fn check_api_key_use(&self, operator: &Operator, now: Timestamp) -> Decision<()> {
        let shown = operator.selectors.iter();
        let mut shown = shown.filter(|selector| selector.kind() == API_KEY_SELECTOR_KIND);
        let own = api_key_selector(&operator.id);
        let key = self.0.get(&operator.id);
        let Some(key) = key else {
            return match shown.next() {
                None => Ok(()),
                Some(_) => Err(CommandRefusal::api_key_unknown()),
            };
        };
        let is_shown = shown.all(|selector| Some(selector) == own.as_ref())
            && own.is_some_and(|own| operator.selectors.contains(&own));
        let until = key.valid_until(now).filter(|_| is_shown);
        match until.is_some_and(|until| operator.session_until <= until) {
            true => Ok(()),
            false => Err(CommandRefusal::api_key_unknown()),
        }
    }

    /// Removes expired keys, which can no longer be rotated.
    pub(crate) fn prune(&mut self, now: Timestamp) {
        self.0.retain(|_, key| key.valid_until(now).is_some());
    }
}

impl State {
    fn create_api_key(
        &mut self,
        context: &mut ApplyContext<'_>,
        body: &CreateApiKey,
    ) -> Decision<CommandResult> {
        self.check_governance_enabled()?;
        let wire = body.key.as_ref();
        let wire = wire.ok_or_else(|| CommandRefusal::invalid("the command has no key"))?;
        let mut key = ApiKey::try_from(wire)
            .map_err(|error| CommandRefusal::invalid(error.full_message()))?;
        for secret in &mut key.secrets {
            secret.created_at = context.now;
        }
        key.validate().map_err(|error| broken(&error))?;
        if key.secrets.len() != 1 {
            return Err(CommandRefusal::invalid("a new key has one secret"));
        }
        if self.api_keys.0.contains_key(&key.id) || self.operator(&key.id).is_some() {
            return Err(CommandRefusal::id_taken());
        }
        if self.api_keys.0.len() >= API_KEYS_MAX {
            return Err(CommandRefusal::api_keys_full(API_KEYS_MAX));
        }
        let subject = api_key_leaf_subject(&key.id.to_string());
        self.api_keys.0.insert(key.id, key);
        self.append_leaf(context, leaf_with_subject(context, "key.create", subject));
        Ok(CommandResult::default())
    }

    fn rotate_api_key(
        &mut self,
        context: &mut ApplyContext<'_>,
        body: &RotateApiKey,
    ) -> Decision<CommandResult> {
        let id = self.key_named(&body.id)?;
        let wire = body.secret.as_ref();
        let wire = wire.ok_or_else(|| CommandRefusal::invalid("the command has no secret"))?;
        let secret = HashedSecret::try_from(wire);
        let secret = secret.map_err(|error| CommandRefusal::invalid(error.full_message()))?;
        let next = HashedSecret {
            created_at: context.now,
            ..secret
        };
        let old_until = Timestamp::from_unix_millis(body.old_until_ms);
        if let Some(key) = self.api_keys.0.get_mut(&id) {
            let rotated = key.rotate(next, old_until, context.now);
            rotated.map_err(|error| broken(&error))?;
        }
        let leaf = leaf_with_subject(context, "key.rotate", api_key_leaf_subject(&body.id));
        self.append_leaf(context, leaf);
        Ok(CommandResult::default())
    }

    fn revoke_api_key(
        &mut self,
        context: &mut ApplyContext<'_>,
        body: &RevokeApiKey,
    ) -> Decision<CommandResult> {
        let id = self.key_named(&body.id)?;
        self.api_keys.0.remove(&id);
        self.operators.remove(&id);
        let leaf = leaf_with_subject(context, "key.revoke", api_key_leaf_subject(&body.id));
        self.append_leaf(context, leaf);
        Ok(CommandResult::default())
    }

    /// Parses a key ID and checks that the key exists.
    fn key_named(&self, id: &str) -> Decision<OperatorId> {
        self.check_governance_enabled()?;
        let parsed = id.parse::<OperatorId>();
        let parsed = parsed.map_err(|error| CommandRefusal::invalid(error.to_string()))?;
        match self.api_keys.0.contains_key(&parsed) {
            true => Ok(parsed),
            false => Err(CommandRefusal::no_api_key(id)),
        }
    }
}

fn broken(error: &ApiKeyError) -> CommandRefusal {
    match error {
        ApiKeyError::RotationInProgress { until } => CommandRefusal::api_key_has_two_secrets(until),
        ApiKeyError::InvalidLifetime => CommandRefusal::api_key_life(),
        _ => CommandRefusal::invalid(error.to_string()),
    }
}

pub(crate) fn api_key_leaf_subject(id: &str) -> String {
    format!("key/{id}")
}

/// Read access to API keys.
impl State {
    /// Returns the key with this ID.
    #[must_use]
    pub fn api_key(&self, id: &OperatorId) -> Option<&ApiKey> {
        self.api_keys.0.get(id)
    }

    /// Iterates over all keys, ordered by ID.
    pub fn api_keys(&self) -> impl ExactSizeIterator<Item = &ApiKey> {
        self.api_keys.0.values()
    }
}
