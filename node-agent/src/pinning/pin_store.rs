//! Decides which trust-domain key the agent accepts. Decisions are made in memory; `ServerTrust` saves them.
//!
//! - The key in force changes only through an authenticated update stream, or because the operator configures another pin.
//!   A statement never changes it, so a key cannot name its successor.
//! - A key that has signed its own revocation is never accepted again, whatever is configured. Only its holder can sign
//!   that, so a stolen key cannot get the genuine one revoked.
//! - Clusters before format 9 sign no revocations. Their announcements are followed too, but a new pin can undo them, and
//!   they no longer count once the agent has seen a revocation.

use std::{io, path::Path, sync::Arc};

use mintmark_identity::{clock::Timestamp, statement::TrustDomainKeyPin};
use mintmark_proto::mintmark::{agent::v1::agent_message::RevokedKeys, state::v1::KeyRevocation};
use mintmark_proto::statement::{
    KEY_REVOCATIONS_MAX, StatementError, VerifiedStatement, verify_key_revocation,
};
use mintmark_runtime::disk::Disk;
use tokio::sync::watch;

use super::pin_file::{PinFile, PinRecord};
use crate::cache::state::AgentState;

/// Maximum length of each list of former keys. The oldest is dropped first.
const FORMER_KEYS_MAX: usize = 64;

/// The reason for rejecting an update.
#[derive(Debug, thiserror::Error)]
pub enum KeyChangeError {
    #[error("the server uses the replaced trust-domain key {}", hex::encode(.0))]
    Replaced(TrustDomainKeyPin),
    #[error("the server announces the trust-domain key {}, but the current key is not revoked", hex::encode(.0))]
    NotRevoked(TrustDomainKeyPin),
    #[error("the server sent an invalid revocation of a trust-domain key")]
    InvalidRevocation,
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct PinState {
    record: PinRecord,
    /// Set from a start with a changed pin until the first update. Nothing is saved meanwhile, so that a restart discards
    /// the old pin's data again.
    is_changing: bool,
}

impl PinState {
    fn is_distrusted(&self, key: &TrustDomainKeyPin) -> bool {
        self.record.revoked.contains(key) || self.record.superseded.contains(key)
    }

    fn requires_revocation(&self) -> bool {
        !self.record.revoked.is_empty() && !self.record.has_new_roots
    }
}

/// The key in force, and the keys that it replaced. Clones share state.
#[derive(Clone, Debug)]
pub struct PinStore {
    configured: Option<TrustDomainKeyPin>,
    state: watch::Sender<PinState>,
    file: Arc<PinFile>,
}

impl PinStore {
    /// Loads the saved keys, and applies the configured pin if the operator has changed it.
    #[must_use]
    pub fn open(
        disk: Arc<dyn Disk>,
        data_dir: &Path,
        configured: Option<TrustDomainKeyPin>,
        now: Timestamp,
    ) -> Self {
        let (file, mut record) = PinFile::open(disk, data_dir, configured);
        let mut is_changing = false;
        match configured {
            Some(pin) if record.revoked.contains(&pin) => {}
            Some(pin) if record.configured != configured => {
                is_changing = record.current.is_some();
                if is_changing {
                    tracing::warn!(
                        pin = hex::encode(pin),
                        "trust_domain_key has changed; trusting no server until this key has signed a bundle"
                    );
                    replace_key(&mut record, pin, now);
                }
                (record.configured, record.current) = (configured, configured);
                (record.min_position, record.has_new_roots) = ((0, 0), false);
            }
            _ => record.configured = configured,
        }
        warn_if_outdated(configured, record.current);
        Self {
            configured,
            state: watch::Sender::new(PinState {
                record,
                is_changing,
            }),
            file: Arc::new(file),
        }
    }

    /// The pin that statements must match, if one is known.
    #[must_use]
    pub fn pin(&self) -> Option<TrustDomainKeyPin> {
        self.state.borrow().record.current
    }

    /// The pin in the configuration, which may be outdated.
    #[must_use]
    pub const fn configured_pin(&self) -> Option<TrustDomainKeyPin> {
        self.configured
    }

    /// The epoch and sequence of the newest accepted statement.
    #[must_use]
    pub fn min_position(&self) -> (u64, u64) {
        self.state.borrow().record.min_position
    }

    /// Returns true if the data on disk was accepted under another configured pin.
    #[must_use]
    pub fn is_pin_changing(&self) -> bool {
        self.state.borrow().is_changing
    }

    /// When the agent last learned that a key was replaced. Authorities from before then may be stolen.
    #[must_use]
    pub fn replaced_at(&self) -> Option<Timestamp> {
        self.state.borrow().record.replaced_at
    }

    /// Lists the revocations that servers need not send.
    #[must_use]
    pub fn revoked_keys(&self) -> RevokedKeys {
        let state = self.state.borrow();
        let pins = state.record.revoked.iter().map(Vec::from).collect();
        RevokedKeys { pins }
    }

    /// Records a statement's position. If no key is known, its key is pinned, so it must come from a verified server.
    ///
    /// # Errors
    /// Fails if its key is not in force, which may have changed since the request. The statement must not be used then.
    pub fn accept_statement(&self, statement: &VerifiedStatement) -> Result<(), StatementError> {
        self.try_update(|state| {
            let current = *state.record.current.get_or_insert(statement.pin);
            if current != statement.pin || state.is_distrusted(&current) {
                return Err(StatementError::refused("its key has been replaced"));
            }
            state.record.min_position = state.record.min_position.max(statement.position);
            Ok(())
        })
    }

    /// Pins the key of a recreated cluster, from a verified server's statement. Returns false if that is not allowed.
    #[must_use]
    pub fn adopt_new_cluster(&self, statement: &VerifiedStatement) -> bool {
        let adopted = self.try_update(|state| {
            let is_known =
                state.record.current == Some(statement.pin) || state.is_distrusted(&statement.pin);
            if is_known || self.configured.is_some() || state.requires_revocation() {
                return Err(());
            }
            state.record.current = Some(statement.pin);
            state.record.min_position = statement.position;
            Ok(())
        });
        adopted.is_ok()
    }

    /// Follows the key that an update announces. Call this for every update, before `after` is published.
    ///
    /// # Errors
    /// Fails if the server cannot belong to the cluster as the agent knows it. The update must be dropped then.
    pub fn follow_update(
        &self,
        before: &AgentState,
        after: &AgentState,
        revocations: &[KeyRevocation],
        now: Timestamp,
    ) -> Result<(), KeyChangeError> {
        if revocations.len() > KEY_REVOCATIONS_MAX {
            return Err(KeyChangeError::InvalidRevocation);
        }
        let revoked: Option<Vec<_>> = revocations.iter().map(verify_key_revocation).collect();
        let revoked = revoked.ok_or(KeyChangeError::InvalidRevocation)?;
        self.try_update(|state| {
            let requires_revocation = state.requires_revocation();
            let may_be_recreated = state.record.has_new_roots && self.configured.is_none();
            (state.is_changing, state.record.has_new_roots) = (false, false);
            for key in revoked {
                remember(&mut state.record.revoked, key);
            }
            let Some(announced) = announced_pin(after).or(state.record.current) else {
                return Ok(());
            };
            if state.is_distrusted(&announced) {
                return Err(KeyChangeError::Replaced(announced));
            }
            let record = &mut state.record;
            let Some(current) = record.current.filter(|current| *current != announced) else {
                return Ok(());
            };
            if !record.revoked.contains(&current) {
                if requires_revocation {
                    return Err(KeyChangeError::NotRevoked(announced));
                }
                // A lagging server may still announce the predecessor of the key that the agent enrolled with.
                let is_later = announced_pin(before) == Some(current)
                    || after.bundle_epoch_and_sequence() > record.min_position;
                if !is_later {
                    // A recreated cluster counts from the start. An agent without a cache notices it only here.
                    if may_be_recreated {
                        record.current = Some(announced);
                        record.min_position = after.bundle_epoch_and_sequence();
                    }
                    return Ok(());
                }
            }
            replace_key(record, announced, now);
            tracing::info!(
                pin = hex::encode(announced),
                "the cluster has replaced its trust-domain key"
            );
            warn_if_outdated(self.configured, record.current);
            Ok(())
        })
    }

    /// Records that the operator has configured a bundle that shares no root with the saved one.
    pub(crate) fn record_new_roots(&self) {
        self.state
            .send_modify(|state| state.record.has_new_roots = state.record.current.is_some());
    }

    pub(crate) fn has_new_roots(&self) -> bool {
        self.state.borrow().record.has_new_roots
    }

    /// Signals that there is something to save.
    pub(crate) fn watch(&self) -> watch::Receiver<PinState> {
        self.state.subscribe()
    }

    /// Returns a future that saves the decisions made before this call.
    pub(crate) fn save(&self) -> impl Future<Output = io::Result<()>> {
        let state = self.state.borrow().clone();
        async move {
            if state.is_changing {
                return Ok(());
            }
            self.file.save(state.record).await
        }
    }

    /// Applies a change completely or not at all.
    fn try_update<E>(&self, change: impl FnOnce(&mut PinState) -> Result<(), E>) -> Result<(), E> {
        let mut result = Ok(());
        self.state.send_if_modified(|state| {
            let mut next = state.clone();
            result = change(&mut next);
            result.is_ok() && std::mem::replace(state, next) != *state
        });
        result
    }
}

fn announced_pin(state: &AgentState) -> Option<TrustDomainKeyPin> {
    TrustDomainKeyPin::try_from(state.defaults.trust_domain_key_pin.as_slice()).ok()
}

fn replace_key(record: &mut PinRecord, next: TrustDomainKeyPin, now: Timestamp) {
    if let Some(previous) = record.current.replace(next) {
        remember(&mut record.superseded, previous);
    }
    record.superseded.retain(|key| *key != next);
    record.replaced_at = Some(now);
}

fn remember(keys: &mut Vec<TrustDomainKeyPin>, key: TrustDomainKeyPin) {
    if !keys.contains(&key) {
        keys.push(key);
        keys.drain(..keys.len().saturating_sub(FORMER_KEYS_MAX));
    }
}

fn warn_if_outdated(configured: Option<TrustDomainKeyPin>, current: Option<TrustDomainKeyPin>) {
    // The message omits the new pin, because an impostor could have chosen it.
    if configured.is_some() && configured != current {
        tracing::warn!(
            "ignoring trust_domain_key, because that key was replaced. Set it to the join pin from `mintmark cluster \
             status`, or this node trusts the old key again if it loses its data directory"
        );
    }
}

#[cfg(test)]
mod tests;
