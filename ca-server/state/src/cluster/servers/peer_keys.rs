//! Renews the keys with which servers authenticate each other.
//!
//! A server records its next key, switches to it, and then retires the previous one. Both keys are valid in between, so
//! the server can crash at any point. No renewal starts while the trust-domain key is due to change, because that change
//! reissues the certificates of the recorded keys.

use std::time::Duration;

use mintmark_identity::clock::Timestamp;
use mintmark_identity::key_manager::KeyAlgorithm;
use mintmark_proto::mintmark::audit::v1::Leaf;
use mintmark_proto::mintmark::raft::v1::{CommandResult, Refusal, RenewPeerKey, RetirePeerKey};
use mintmark_proto::mintmark::state::v1::{PeerKeyRenewal, PqMode, Server};

use super::{SERVER_KEY_LENGTH_MAX, server_leaf};
use crate::State;
use crate::core::after_restore::AfterRestore;
use crate::core::apply_context::{ApplyContext, parse_sha256};
use crate::core::command::{Apply, Needs, ReplicatedCommand, Review, Rules, Sender};
use crate::core::format::FORMAT_POST_QUANTUM;
use crate::core::refusals::{CommandRefusal, Decision};

/// The age at which a peer key is renewed. The key does not expire, so that an offline server can always return.
pub const PEER_KEY_LIFETIME: Duration = Duration::from_hours(30 * 24);

/// The next step in the renewal of a server's peer key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PeerKeyStep {
    /// Record a new key of this algorithm.
    Renew(KeyAlgorithm),
    /// Switch to the recorded key of this generation, and retire its predecessor.
    Retire(u32),
}

/// Returns the time of the server's last renewal, or else of its admission.
#[must_use]
pub fn peer_key_created_at(server: &Server) -> Timestamp {
    let renewal = server.peer_key_renewal.as_ref();
    Timestamp::from_unix_millis(renewal.map_or(server.admitted_at_ms, |one| one.renewed_at_ms))
}

const fn algorithm(is_post_quantum: bool) -> KeyAlgorithm {
    match is_post_quantum {
        true => KeyAlgorithm::MlDsa65,
        false => KeyAlgorithm::EcP256,
    }
}

impl State {
    /// Returns the step that is due for this server, if any.
    #[must_use]
    pub fn peer_key_step(&self, node_id: u64) -> Option<PeerKeyStep> {
        let server = self.server(node_id).filter(|server| !server.leaving)?;
        let last = server.peer_key_renewal.clone().unwrap_or_default();
        if !last.previous_spki_sha256.is_empty() {
            return Some(PeerKeyStep::Retire(last.generation));
        }
        let is_full = self.settings()?.pq() == PqMode::Full;
        let age = self.last_command_time().since(peer_key_created_at(server));
        let is_due = age >= PEER_KEY_LIFETIME || last.post_quantum != is_full;
        (is_due && self.format_version() >= FORMAT_POST_QUANTUM)
            .then_some(PeerKeyStep::Renew(algorithm(is_full)))
    }

    fn renew_peer_key(
        &mut self,
        context: &mut ApplyContext<'_>,
        body: &RenewPeerKey,
    ) -> Decision<CommandResult> {
        self.check_format(FORMAT_POST_QUANTUM)?;
        parse_sha256("spki_sha256", &body.spki_sha256)?;
        if !(1..=SERVER_KEY_LENGTH_MAX).contains(&body.certificate.len()) {
            return Err(CommandRefusal::invalid(
                "a certificate is empty or too long",
            ));
        }
        let pin = self.trust_domain_key().map(|key| &key.spki_sha256);
        if self.may_trust_domain_key_be_exposed() || pin != Some(&body.trust_domain_key_pin) {
            let detail = "the trust-domain key has changed, or is about to change";
            return Err(CommandRefusal::new(Refusal::Stale, detail));
        }
        let server = self.servers.known(context.actor.node_id)?;
        if server.leaving {
            return Err(CommandRefusal::server_leaving(server.node_id));
        }
        let last = server.peer_key_renewal.clone().unwrap_or_default();
        let is_next = last.generation.checked_add(1) == Some(body.generation);
        if !is_next || !last.previous_spki_sha256.is_empty() {
            let detail = "another renewal of this peer key was recorded first";
            return Err(CommandRefusal::new(Refusal::Stale, detail));
        }
        server.peer_key_renewal = Some(PeerKeyRenewal {
            generation: body.generation,
            renewed_at_ms: context.now.unix_millis(),
            post_quantum: body.post_quantum,
            previous_spki_sha256: server.peer_spki_sha256.clone(),
        });
        server.peer_spki_sha256.clone_from(&body.spki_sha256);
        server.peer_certificate.clone_from(&body.certificate);
        let mut leaf = body.audit_event(context);
        let algorithm = algorithm(body.post_quantum).as_str();
        leaf.reason = format!("{algorithm} {}", hex::encode(&body.spki_sha256));
        self.append_leaf(context, leaf);
        Ok(CommandResult::default())
    }

    fn retire_peer_key(
        &mut self,
        context: &mut ApplyContext<'_>,
        body: &RetirePeerKey,
    ) -> Decision<CommandResult> {
        self.check_format(FORMAT_POST_QUANTUM)?;
        // A delayed retry must not retire the key that the server uses during a later renewal.
        if let Some(last) = &mut self.servers.known(context.actor.node_id)?.peer_key_renewal
            && last.generation == body.generation
            && !last.previous_spki_sha256.is_empty()
        {
            last.previous_spki_sha256.clear();
            self.append_leaf(context, body.audit_event(context));
        }
        Ok(CommandResult::default())
    }
}

fn renewal_rules<'a>() -> Rules<'a> {
    Rules {
        min_format: FORMAT_POST_QUANTUM,
        senders: vec![Sender::Server],
        permission: Needs::NoRole,
        review: Review::Exempt,
        after_restore: AfterRestore::EndsWithEpoch,
    }
}

impl ReplicatedCommand for RenewPeerKey {
    const APPLY: Apply<Self> = State::renew_peer_key;

    fn rules(&self) -> Rules<'_> {
        renewal_rules()
    }

    fn audit_event(&self, context: &ApplyContext<'_>) -> Leaf {
        server_leaf(context, "server.renew-key", context.actor.node_id)
    }
}

impl ReplicatedCommand for RetirePeerKey {
    const APPLY: Apply<Self> = State::retire_peer_key;

    fn rules(&self) -> Rules<'_> {
        renewal_rules()
    }

    fn audit_event(&self, context: &ApplyContext<'_>) -> Leaf {
        server_leaf(context, "server.retire-key", context.actor.node_id)
    }
}
