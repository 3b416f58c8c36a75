//! Rotates the trust-domain key after a server compromise.
//!
//! The rotation has two phases. First every server starts trusting both keys; then every server switches to a
//! certificate from the new key. A phase ends when all servers have confirmed it, so a server's certificate is always
//! trusted by all others. A server that is down blocks the phase until it returns or is removed.
//!
//! `mintmark_signer::authority::trust_domain_key_change` generates the key, and `ca_server::app` presents the certificates.

use std::collections::BTreeSet;

use mintmark_proto::mintmark::audit::v1::Leaf;
use mintmark_proto::mintmark::raft::v1::{
    CommandResult, ConfirmTrustDomainKey, Refusal, RemoveServer, ReplaceTrustDomainKey,
};
use mintmark_proto::mintmark::state::v1::{
    AttestedNode, CompromiseResponse, KeyChange, KeyRevocation, Server, Snapshot, TrustDomainKey,
};
use mintmark_proto::statement::{KEY_REVOCATION_BYTES_MAX, KEY_REVOCATIONS_MAX};
use prost::Message as _;

use crate::State;
use crate::cluster::data_key::next_data_key_step;
use crate::cluster::servers::SERVER_KEY_LENGTH_MAX;
use crate::cluster::settings::check_trust_domain_key;
use crate::core::after_restore::{AfterRestore, Withdrawal};
use crate::core::apply_context::{ApplyContext, leaf_with_subject};
use crate::core::command::{Apply, Needs, ReplicatedCommand, Review, Rules, Sender};
use crate::core::event::Event;
use crate::core::format::{
    FORMAT_AUTHORITY_REPLACEMENT, FORMAT_KEY_REVOCATIONS, FORMAT_ROTATION_DEADLINES,
};
use crate::core::refusals::{CommandRefusal, Decision};

/// The key's audit subject.
const SUBJECT: &str = "trust-domain-key";

/// The state of the key's rotation.
#[derive(Debug, Clone, PartialEq, Default)]
pub(crate) struct TrustDomainKeyStatus {
    /// The rotation in progress.
    change: Option<KeyChange>,
    /// Whether the current key may be compromised.
    may_be_exposed: bool,
    /// Oldest first. Until the servers switch, the last one is for the current key.
    revocations: Vec<KeyRevocation>,
    pub(super) response: Option<CompromiseResponse>,
}

impl TrustDomainKeyStatus {
    pub(crate) fn decode(snapshot: &Snapshot) -> Self {
        Self {
            change: snapshot.key_change.clone(),
            may_be_exposed: snapshot.trust_domain_key_known_outside,
            revocations: snapshot.key_revocations.clone(),
            response: snapshot.compromise_response,
        }
    }

    pub(crate) fn encode_into(&self, snapshot: &mut Snapshot) {
        snapshot.key_change = self.change.clone();
        snapshot.trust_domain_key_known_outside = self.may_be_exposed;
        snapshot.key_revocations.clone_from(&self.revocations);
        snapshot.compromise_response = self.response;
    }

    pub(crate) fn may_be_exposed(&self) -> bool {
        self.may_be_exposed
    }

    pub(super) fn mark_exposed(&mut self) {
        self.may_be_exposed = true;
    }
}

impl State {
    /// Returns true if every key that this server held is already marked as compromised, or will be when it has left.
    #[must_use]
    pub fn is_compromise_recorded(&self, node_id: u64) -> bool {
        if let Some(server) = self.server(node_id) {
            return server.compromised;
        }
        // The state keeps no record of former servers, so none of them may have left since the compromise. A restore
        // reports ID 0 for a compromise that this state has not seen.
        (1..self.next_server_id()).contains(&node_id)
            && self
                .last_compromise_time()
                .is_some_and(|at| self.servers.last_departure_ms() <= at.unix_millis())
    }

    /// Records that the keys of a removed or leaving server may be compromised.
    pub(super) fn record_server_compromise(
        &mut self,
        context: &mut ApplyContext<'_>,
        body: &RemoveServer,
    ) -> Decision<CommandResult> {
        let id = body.node_id;
        let mut leaf = leaf_with_subject(context, "server.compromise", format!("server/{id}"));
        // A second report would replace the new keys too, and change the pin again.
        if self.format_version() >= FORMAT_ROTATION_DEADLINES && self.is_compromise_recorded(id) {
            leaf.reason = "already reported".to_owned();
            self.append_leaf(context, leaf);
            return Ok(CommandResult::default());
        }
        if self.server(id).is_some() {
            self.servers.mark_compromised(id);
        } else if id < self.next_server_id() {
            self.keys.may_be_exposed = true;
        } else {
            return Err(CommandRefusal::no_server(id));
        }
        self.record_authority_compromise(context.now);
        self.append_leaf(context, leaf);
        self.void_exposed_credentials(context, id);
        context.emit(Event::ServersChanged);
        Ok(CommandResult::default())
    }

    fn replace_trust_domain_key(
        &mut self,
        context: &mut ApplyContext<'_>,
        body: &ReplaceTrustDomainKey,
    ) -> Decision<CommandResult> {
        self.check_format(FORMAT_AUTHORITY_REPLACEMENT)?;
        if !self.needs_next_trust_domain_key() {
            return Err(CommandRefusal::key_change_not_due());
        }
        let key = body.key.clone().unwrap_or_default();
        check_trust_domain_key(&key)?;
        let record = body.record.clone().unwrap_or_default();
        self.check_vault_record(&record)?;
        if record.name != key.vault_record || self.vault.record(&record.name).is_some() {
            return Err(CommandRefusal::invalid(
                "the next trust-domain key needs a vault record of its own",
            ));
        }
        let given = body.certificates.iter();
        let given: BTreeSet<u64> = given.map(|one| one.node_id).collect();
        let servers: BTreeSet<u64> = self.servers().map(|one| one.node_id).collect();
        if given != servers || body.certificates.len() != servers.len() {
            let detail = "the certificates are not those of the servers that there are now";
            return Err(CommandRefusal::new(Refusal::Stale, detail));
        }
        let has_size = |length: usize| length > 0 && length <= SERVER_KEY_LENGTH_MAX;
        if !body
            .certificates
            .iter()
            .all(|one| has_size(one.certificate.len()))
        {
            return Err(CommandRefusal::invalid(
                "a certificate is empty or too long",
            ));
        }
        self.record_key_revocation(body.revocation.as_ref())?;
        self.vault.put_record(record);
        self.keys.change = Some(KeyChange {
            other: Some(key),
            certificates: body.certificates.clone(),
            ..KeyChange::default()
        });
        self.keys.may_be_exposed = false;
        self.note_key_step(context, "prepare");
        Ok(CommandResult::default())
    }

    /// Stores the revocation of the current key, without which agents would reject its successor.
    fn record_key_revocation(&mut self, revocation: Option<&KeyRevocation>) -> Decision<()> {
        if self.format_version() < FORMAT_KEY_REVOCATIONS {
            return Ok(());
        }
        let current = self.trust_domain_key().map(|key| &key.spki_sha256);
        let Some(revocation) = revocation.filter(|one| Some(&one.pin) == current) else {
            let detail = "the revocation of the current trust-domain key is missing";
            return Err(CommandRefusal::new(Refusal::Stale, detail));
        };
        if revocation.encoded_len() > KEY_REVOCATION_BYTES_MAX {
            return Err(CommandRefusal::invalid("the revocation is too long"));
        }
        let all = &mut self.keys.revocations;
        // A restore may have abandoned an earlier attempt.
        all.retain(|one| one.pin != revocation.pin);
        all.push(revocation.clone());
        all.drain(..all.len().saturating_sub(KEY_REVOCATIONS_MAX));
        Ok(())
    }

    /// Returns the revocations of the latest trust-domain keys that are no longer in use.
    pub fn key_revocations(&self) -> impl Iterator<Item = &KeyRevocation> {
        let current = self.trust_domain_key().map(|key| &key.spki_sha256);
        let all = self.keys.revocations.iter();
        all.filter(move |one| Some(&one.pin) != current)
    }

    fn confirm_trust_domain_key(
        &mut self,
        context: &mut ApplyContext<'_>,
        body: &ConfirmTrustDomainKey,
    ) -> Decision<CommandResult> {
        self.check_format(FORMAT_AUTHORITY_REPLACEMENT)?;
        if context.actor.node_id != body.node_id {
            return Err(CommandRefusal::only_for_itself());
        }
        // A delayed retry may still refer to the first phase.
        if let Some(change) = &mut self.keys.change
            && change.switched == body.switched
            && let Err(place) = change.done_by.binary_search(&body.node_id)
        {
            change.done_by.insert(place, body.node_id);
        }
        self.advance_trust_domain_key_change(context);
        Ok(CommandResult::default())
    }

    /// Advances the rotation once all servers have confirmed the current phase.
    pub(super) fn advance_trust_domain_key_change(&mut self, context: &mut ApplyContext<'_>) {
        let Some(mut change) = self.keys.change.clone() else {
            return;
        };
        if self.servers_pending_key_change().next().is_some() {
            return;
        }
        // All servers now present their new certificates, so the old key is no longer needed.
        if change.switched {
            let old = change.other.unwrap_or_default();
            self.vault.remove_record(&old.vault_record);
            self.keys.change = None;
            self.note_key_step(context, "complete");
            return;
        }
        // Every server trusts both keys, so they can switch to the new certificates.
        for shown in std::mem::take(&mut change.certificates) {
            self.servers
                .replace_peer_certificate(shown.node_id, shown.certificate);
        }
        if let (Some(cluster), Some(other)) = (&mut self.cluster, &mut change.other) {
            cluster.swap_trust_domain_key(other);
        }
        change.switched = true;
        change.done_by.clear();
        self.keys.change = Some(change);
        self.note_key_step(context, "switch");
        // Notify agents of the new pin.
        context.emit(Event::SettingsChanged);
        if self.format_version() >= FORMAT_KEY_REVOCATIONS {
            // An agent's acknowledgement of this bundle shows that it has saved the new pin.
            self.announce_cluster_trust(context);
            self.record_safe_bundle(context);
        }
    }

    /// Abandons the rotation when an epoch starts with a single server, which trusts only one key.
    pub(super) fn abandon_trust_domain_key_change(&mut self) {
        if let Some(change) = self.keys.change.take() {
            let other = change.other.unwrap_or_default();
            self.vault.remove_record(&other.vault_record);
            // Before the switch, the cluster still uses the possibly compromised key.
            self.keys.may_be_exposed |= !change.switched;
        }
    }

    fn note_key_step(&mut self, context: &mut ApplyContext<'_>, step: &str) {
        let leaf = leaf_with_subject(context, &format!("{SUBJECT}.{step}"), SUBJECT.to_owned());
        self.append_leaf(context, leaf);
        context.emit(Event::ServersChanged);
        context.emit(Event::VaultChanged);
    }

    /// Returns true if the next trust-domain key should be generated now. The removed server must have left and the
    /// data key must have been rotated, so that the new key is not sealed with a compromised data key.
    #[must_use]
    pub fn needs_next_trust_domain_key(&self) -> bool {
        let is_settled = |server: &Server| !server.leaving && !server.peer_certificate.is_empty();
        self.keys.may_be_exposed
            && self.keys.change.is_none()
            && self.format_version() >= FORMAT_AUTHORITY_REPLACEMENT
            && self.servers().all(is_settled)
            && next_data_key_step(self).is_none()
    }

    /// Returns true if the trust-domain key, or a predecessor that servers still trust, may be compromised.
    #[must_use]
    pub fn may_trust_domain_key_be_exposed(&self) -> bool {
        let is_leaving = |server: &Server| server.compromised;
        self.keys.may_be_exposed || self.keys.change.is_some() || self.servers().any(is_leaving)
    }

    /// Returns true if the trust-domain key may be compromised and the servers have not switched to the next key yet.
    #[must_use]
    pub fn is_pin_about_to_change(&self) -> bool {
        let is_prepared = self.keys.change.as_ref().is_some_and(|one| !one.switched);
        let is_due = self.keys.may_be_exposed || self.servers().any(|server| server.compromised);
        is_prepared || (is_due && self.format_version() >= FORMAT_AUTHORITY_REPLACEMENT)
    }

    /// Returns the rotation in progress, if any.
    #[must_use]
    pub fn trust_domain_key_change(&self) -> Option<&KeyChange> {
        self.keys.change.as_ref()
    }

    /// Returns the servers that have not confirmed the current phase yet.
    pub fn servers_pending_key_change(&self) -> impl Iterator<Item = &Server> {
        let change = self.keys.change.iter();
        change.flat_map(move |change| {
            self.servers()
                .filter(move |server| !change.done_by.contains(&server.node_id))
        })
    }

    /// Returns the trust-domain keys that servers use to authenticate each other. There is normally one key, and there
    /// are two during a rotation.
    pub fn trusted_peer_signing_keys(&self) -> impl Iterator<Item = &TrustDomainKey> {
        let other = self.keys.change.iter().filter_map(|one| one.other.as_ref());
        self.trust_domain_key().into_iter().chain(other)
    }

    /// Returns the agents whose configuration pins a key other than the current trust-domain key.
    pub fn agents_with_outdated_pin(&self) -> impl Iterator<Item = &AttestedNode> {
        let pin = self
            .trust_domain_key()
            .map(|key| key.spki_sha256.as_slice());
        self.agents_pinning_a_key()
            .filter(move |node| pin.is_some_and(|pin| pin != node.configured_pin))
    }

    /// Returns the agents whose configuration pins a trust-domain key.
    pub fn agents_pinning_a_key(&self) -> impl Iterator<Item = &AttestedNode> {
        self.agent_records()
            .filter(|node| !node.banned && !node.configured_pin.is_empty())
    }
}

impl ReplicatedCommand for ReplaceTrustDomainKey {
    const APPLY: Apply<Self> = State::replace_trust_domain_key;

    fn rules(&self) -> Rules<'_> {
        Rules {
            min_format: match self.revocation {
                Some(_) => FORMAT_KEY_REVOCATIONS,
                None => FORMAT_AUTHORITY_REPLACEMENT,
            },
            senders: vec![Sender::Server],
            permission: Needs::NoRole,
            review: Review::Exempt,
            after_restore: AfterRestore::Replayed(&[Withdrawal::TrustDomainKeyReplacement]),
        }
    }

    fn audit_event(&self, context: &ApplyContext<'_>) -> Leaf {
        leaf_with_subject(
            context,
            "trust-domain-key.prepare",
            "trust-domain-key".to_owned(),
        )
    }
}

impl ReplicatedCommand for ConfirmTrustDomainKey {
    const APPLY: Apply<Self> = State::confirm_trust_domain_key;

    fn rules(&self) -> Rules<'_> {
        Rules {
            min_format: FORMAT_AUTHORITY_REPLACEMENT,
            senders: vec![Sender::Server],
            permission: Needs::NoRole,
            review: Review::Exempt,
            after_restore: AfterRestore::TakesNothingAway,
        }
    }

    fn audit_event(&self, context: &ApplyContext<'_>) -> Leaf {
        leaf_with_subject(
            context,
            "trust-domain-key.confirm",
            format!("server/{}", self.node_id),
        )
    }
}
