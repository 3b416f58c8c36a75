//! Replacing the trust-domain key, which somebody who broke into a server may have.
//!
//! Responsible for: the way from one key to the next, in two halves. In the first, every server begins to believe
//! both keys; in the second, every server shows its certificate by the next one. Each half ends when all servers
//! have done their part.
//! Always holds: whoever shows a certificate is believed by all servers; one that is down holds the half up until
//! it is back or removed.
//! Not here: making the key (`ca_server::authority::trust_domain_key_change`), and showing certificates
//! (`ca_server::app`).

use std::collections::BTreeSet;

use mintmark_proto::mintmark::raft::v1::{
    CommandResult, ConfirmTrustDomainKey, Refusal, RemoveServer, ReplaceTrustDomainKey,
};
use mintmark_proto::mintmark::state::v1::{AttestedNode, KeyChange, Server, TrustDomainKey};

use super::State;
use super::apply_context::{ApplyContext, leaf_with_subject};
use super::data_key::next_data_key_step;
use super::event::Event;
use super::format::FORMAT_AUTHORITY_REPLACEMENT;
use super::refusals::{CommandRefusal, Decision};
use super::servers::SERVER_KEY_LENGTH_MAX;
use super::settings::check_trust_domain_key;

/// What the log calls the key.
const SUBJECT: &str = "trust-domain-key";

/// What the state knows of replacing the key.
#[derive(Debug, Clone, PartialEq, Default)]
pub(super) struct TrustDomainKeyStatus {
    /// The replacement that is under way.
    pub(super) change: Option<KeyChange>,
    /// Somebody outside may have the present key.
    pub(super) may_be_exposed: bool,
}

impl State {
    /// Somebody else may have the keys of a server that has left, or is leaving.
    pub(super) fn record_server_compromise(
        &mut self,
        context: &mut ApplyContext<'_>,
        body: &RemoveServer,
    ) -> Decision<CommandResult> {
        let id = body.node_id;
        if let Some(server) = self.servers.by_id.get_mut(&id) {
            server.compromised = true;
        } else if id < self.servers.next_id {
            self.keys.may_be_exposed = true;
        } else {
            return Err(CommandRefusal::no_server(id));
        }
        let leaf = leaf_with_subject(context, "server.compromise", format!("server/{id}"));
        self.append_leaf(context, leaf);
        context.emit(Event::ServersChanged);
        Ok(CommandResult::default())
    }

    pub(super) fn replace_trust_domain_key(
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
        self.vault.put_record(record);
        self.keys = TrustDomainKeyStatus {
            change: Some(KeyChange {
                other: Some(key),
                certificates: body.certificates.clone(),
                ..KeyChange::default()
            }),
            may_be_exposed: false,
        };
        self.note_key_step(context, "prepare");
        Ok(CommandResult::default())
    }

    pub(super) fn confirm_trust_domain_key(
        &mut self,
        context: &mut ApplyContext<'_>,
        body: &ConfirmTrustDomainKey,
    ) -> Decision<CommandResult> {
        self.check_format(FORMAT_AUTHORITY_REPLACEMENT)?;
        if context.actor.node_id != body.node_id {
            return Err(CommandRefusal::only_for_itself());
        }
        // A late repetition may still be about the first half.
        if let Some(change) = &mut self.keys.change
            && change.switched == body.switched
            && let Err(place) = change.done_by.binary_search(&body.node_id)
        {
            change.done_by.insert(place, body.node_id);
        }
        self.advance_trust_domain_key_change(context);
        Ok(CommandResult::default())
    }

    /// Takes the next step when no server is waited for any more.
    pub(super) fn advance_trust_domain_key_change(&mut self, context: &mut ApplyContext<'_>) {
        let Some(mut change) = self.keys.change.clone() else {
            return;
        };
        if self.servers_pending_key_change().next().is_some() {
            return;
        }
        // Every server shows its new certificate, so nobody needs the old key any more.
        if change.switched {
            let old = change.other.unwrap_or_default();
            self.vault.remove_record(&old.vault_record);
            self.keys.change = None;
            self.note_key_step(context, "complete");
            return;
        }
        // Every server believes both keys, so the certificates by the new one can be shown.
        for shown in std::mem::take(&mut change.certificates) {
            if let Some(server) = self.servers.by_id.get_mut(&shown.node_id) {
                server.peer_certificate = shown.certificate;
            }
        }
        if let (Some(cluster), Some(other)) = (&mut self.cluster, &mut change.other) {
            std::mem::swap(&mut cluster.trust_domain_key, other);
        }
        change.switched = true;
        change.done_by.clear();
        self.keys.change = Some(change);
        self.note_key_step(context, "switch");
        // Agents hear of the pin.
        context.emit(Event::SettingsChanged);
    }

    /// An epoch begins with one server, which believes one key.
    pub(super) fn abandon_trust_domain_key_change(&mut self) {
        if let Some(change) = self.keys.change.take() {
            let other = change.other.unwrap_or_default();
            self.vault.remove_record(&other.vault_record);
            // Before the switch, the cluster still has the key that somebody else may know.
            self.keys.may_be_exposed |= !change.switched;
        }
    }

    fn note_key_step(&mut self, context: &mut ApplyContext<'_>, step: &str) {
        let leaf = leaf_with_subject(context, &format!("{SUBJECT}.{step}"), SUBJECT.to_owned());
        self.append_leaf(context, leaf);
        context.emit(Event::ServersChanged);
        context.emit(Event::VaultChanged);
    }

    /// Whether it is time to make the next trust-domain key. First the removed server has to leave, and the vault
    /// gets another data key: the next key must not be sealed under one that somebody else has.
    #[must_use]
    pub fn needs_next_trust_domain_key(&self) -> bool {
        let is_settled = |server: &Server| !server.leaving && !server.peer_certificate.is_empty();
        self.keys.may_be_exposed
            && self.keys.change.is_none()
            && self.format_version() >= FORMAT_AUTHORITY_REPLACEMENT
            && self.servers().all(is_settled)
            && next_data_key_step(self).is_none()
    }

    /// Whether somebody outside may have the trust-domain key, or the one before that servers still believe.
    #[must_use]
    pub fn may_trust_domain_key_be_exposed(&self) -> bool {
        let is_leaving = |server: &Server| server.compromised;
        self.keys.may_be_exposed || self.keys.change.is_some() || self.servers().any(is_leaving)
    }

    /// The replacement of the key that is under way.
    #[must_use]
    pub fn trust_domain_key_change(&self) -> Option<&KeyChange> {
        self.keys.change.as_ref()
    }

    /// Servers that have yet to do their part of the present half.
    pub fn servers_pending_key_change(&self) -> impl Iterator<Item = &Server> {
        let change = self.keys.change.iter();
        change.flat_map(move |change| {
            self.servers()
                .filter(move |server| !change.done_by.contains(&server.node_id))
        })
    }

    /// The trust-domain keys by which servers know each other: one, or two while it is being replaced.
    pub fn trusted_peer_signing_keys(&self) -> impl Iterator<Item = &TrustDomainKey> {
        let other = self.keys.change.iter().filter_map(|one| one.other.as_ref());
        self.trust_domain_key().into_iter().chain(other)
    }

    /// Agents whose configuration pins another trust-domain key than the present one.
    pub fn agents_with_outdated_pin(&self) -> impl Iterator<Item = &AttestedNode> {
        let pin = self
            .trust_domain_key()
            .map(|key| key.spki_sha256.as_slice());
        self.agents_pinning_a_key()
            .filter(move |node| pin.is_some_and(|pin| pin != node.configured_pin))
    }

    /// Agents whose configuration pins a trust-domain key.
    pub fn agents_pinning_a_key(&self) -> impl Iterator<Item = &AttestedNode> {
        self.agent_records()
            .filter(|node| !node.banned && !node.configured_pin.is_empty())
    }
}
