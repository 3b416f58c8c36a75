//! Switches the agent's key and connections when the cluster turns post-quantum channels on or off.
//!
//! The mode comes only from the trusted bundle, never from a failed handshake.

use std::time::Duration;

use mintmark_identity::{clock::Timestamp, key_manager::KeyAlgorithm};
use mintmark_runtime::backoff::random_fraction;

use super::{AgentSvidManager, IdentityStep, store::StoredIdentity};
use crate::{config::Config, trust::ServerTrust};

/// Gives the servers time to obtain their own ML-DSA SVIDs.
const SWITCH_DELAY: Duration = Duration::from_secs(2);
/// The longest period over which the agents of a fleet spread their handshakes.
const SWITCH_SPREAD_MAX: Duration = Duration::from_secs(60);

#[derive(Debug)]
pub struct PostQuantumSwitch {
    /// The broker socket presents the agent's SVID, and brokers may not support ML-DSA.
    needs_classical_key: bool,
    /// Whether all open connections have required ML-DSA from their server.
    has_post_quantum_connections: bool,
    pending_since: Option<Timestamp>,
}

impl PostQuantumSwitch {
    #[must_use]
    pub fn new(config: &Config, trust: &ServerTrust) -> Self {
        Self {
            needs_classical_key: config.broker.is_some(),
            has_post_quantum_connections: trust.is_post_quantum(),
            pending_since: None,
        }
    }

    /// Must be called before the connections are replaced.
    pub(super) fn record_reconnect(&mut self, trust: &ServerTrust) {
        self.has_post_quantum_connections = trust.is_post_quantum();
        self.pending_since = None;
    }
}

impl AgentSvidManager {
    /// The algorithm of the agent's next key.
    pub(super) fn key_algorithm(&self) -> KeyAlgorithm {
        if self.trust.is_post_quantum() && !self.post_quantum.needs_classical_key {
            KeyAlgorithm::MlDsa65
        } else {
            KeyAlgorithm::EcP256
        }
    }

    /// Returns false for an ML-DSA key that the cluster may no longer certify.
    pub(super) fn can_recertify(&self, identity: &StoredIdentity) -> bool {
        self.trust.is_post_quantum() || !identity.svid.is_post_quantum()
    }

    /// Schedules an earlier renewal if the key has the wrong algorithm. An agent that keeps its key only reconnects.
    pub(super) fn follow_post_quantum_mode(
        &mut self,
        step: IdentityStep,
        identity: Option<&StoredIdentity>,
        now: Timestamp,
    ) -> IdentityStep {
        let is_on = self.trust.is_post_quantum();
        self.post_quantum.has_post_quantum_connections &= is_on;
        let (IdentityStep::Wait(at), Some(own)) = (step, identity) else {
            return step;
        };
        // An agent that cannot save a new key would otherwise renew in a loop.
        let needs_key = self.recertified_serial.is_none()
            && own.svid.is_post_quantum() != (self.key_algorithm() == KeyAlgorithm::MlDsa65);
        let switch = &mut self.post_quantum;
        if !needs_key && switch.has_post_quantum_connections == is_on {
            switch.pending_since = None;
            return step;
        }
        let spread = self.cache.current().statement_spread.min(SWITCH_SPREAD_MAX);
        let delay = SWITCH_DELAY.saturating_add(random_fraction(spread, own.jitter_seed));
        let due = switch
            .pending_since
            .get_or_insert(now)
            .saturating_add(delay);
        if now < due {
            IdentityStep::Wait(at.min(due))
        } else if needs_key {
            IdentityStep::Renew
        } else {
            self.present(own);
            step
        }
    }
}
