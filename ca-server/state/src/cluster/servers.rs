//! Admits, updates and removes servers. `mintmark-consensus` manages the Raft membership.
//!
//! - A server ID is never reused, and a server that joins with a token consumes it.
//! - The last voter cannot be removed.
//! - The record of a removed server is kept until it has left the Raft group, because that change may need its vote.

mod commands;
pub(crate) mod peer_keys;

use std::collections::BTreeMap;

use mintmark_identity::clock::Timestamp;
use mintmark_proto::mintmark::audit::v1::{Attestation, Leaf};
use mintmark_proto::mintmark::raft::v1::actor::Kind as ActorKind;
use mintmark_proto::mintmark::raft::v1::{AdmitServer, CommandResult, ForgetServer, RemoveServer};
use mintmark_proto::mintmark::state::v1::{Authority, KekMigration, Server, Snapshot};

use crate::State;
use crate::core::apply_context::{ApplyContext, leaf_with_subject, parse_sha256};
use crate::core::event::Event;
use crate::core::format::{FORMAT_AUTHORITY_REPLACEMENT, FORMAT_RELEASE_0_3};
use crate::core::refusals::{CommandRefusal, Decision};

/// Maximum number of servers in a cluster, including a handful of voters and any learners, which also sign.
pub const SERVERS_MAX: usize = 256;

/// Maximum length of a name or address.
const TEXT_MAX: usize = 256;

/// Maximum length of a peer certificate or vault public key.
pub(crate) const SERVER_KEY_LENGTH_MAX: usize = 32 * 1024;

/// Length of a store's incarnation.
const INCARNATION_LENGTH: usize = 16;

/// Maximum length of a pod's namespace and name.
const POD_NAME_MAX: usize = 512;

/// The method name recorded in audit events when a pod presents its token to join as a server.
const POD_METHOD: &str = "k8s_pod";

#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(crate) struct Servers {
    by_id: BTreeMap<u64, Server>,
    /// The next ID to assign.
    next_id: u64,
    /// When the last removed server left.
    last_departure_ms: i64,
}

impl Servers {
    /// Assigns an ID that has never been used. After the first epoch, the upper half of the ID contains the epoch,
    /// because a restored cluster has no record of IDs that were assigned after its backup.
    fn assign(&mut self, epoch: u64) -> u64 {
        let id = self.next_id.max(first_id_of_epoch(epoch));
        self.next_id = id.saturating_add(1);
        id
    }

    /// Returns the server with this ID for modification.
    fn known(&mut self, id: u64) -> Decision<&mut Server> {
        let missing = || CommandRefusal::no_server(id);
        self.by_id.get_mut(&id).ok_or_else(missing)
    }

    /// Reserves an ID that was assigned elsewhere.
    fn reserve_id(&mut self, id: u64) {
        self.next_id = self.next_id.max(id.saturating_add(1));
    }

    pub(crate) fn decode(snapshot: &Snapshot) -> Self {
        let servers = snapshot.servers.iter();
        Self {
            by_id: servers.map(|one| (one.node_id, one.clone())).collect(),
            next_id: snapshot.next_node_id,
            last_departure_ms: snapshot.server_left_at_ms,
        }
    }

    /// Replaces all members with one server, whose ID was assigned elsewhere.
    pub(super) fn keep_only(&mut self, server: Server) {
        self.by_id.clear();
        self.add_founder(server);
    }

    /// Adds the first server of a cluster or of an epoch.
    pub(super) fn add_founder(&mut self, server: Server) {
        self.reserve_id(server.node_id);
        self.by_id.insert(server.node_id, server);
    }

    pub(crate) fn last_departure_ms(&self) -> i64 {
        self.last_departure_ms
    }

    pub(super) fn record_departure(&mut self, at_ms: i64) {
        self.last_departure_ms = at_ms;
    }

    pub(super) fn mark_compromised(&mut self, id: u64) {
        if let Some(server) = self.by_id.get_mut(&id) {
            server.compromised = true;
        }
    }

    pub(super) fn replace_peer_certificate(&mut self, id: u64, certificate: Vec<u8>) {
        if let Some(server) = self.by_id.get_mut(&id) {
            server.peer_certificate = certificate;
        }
    }

    pub(super) fn request_kek_migration(&mut self, migration: KekMigration) {
        for server in self.by_id.values_mut() {
            server.kek_migration = Some(migration);
        }
    }

    /// Returns the existing record of the server. A repeated admission is matched by key and
    /// incarnation, so one server cannot take over another's record.
    fn known_server(&self, asked: &Server) -> Decision<Option<&Server>> {
        let same = |known: &Server| {
            known.peer_spki_sha256 == asked.peer_spki_sha256
                && known.incarnation == asked.incarnation
        };
        if asked.node_id != 0 {
            return match self.by_id.get(&asked.node_id) {
                Some(known) if same(known) => Ok(Some(known)),
                Some(_) => Err(CommandRefusal::other_key_or_store()),
                None => Err(CommandRefusal::no_server(asked.node_id)),
            };
        }
        let mut servers = self.by_id.values();
        match servers.find(|known| {
            known.peer_spki_sha256 == asked.peer_spki_sha256
                || known.incarnation == asked.incarnation
        }) {
            Some(known) if same(known) => Ok(Some(known)),
            Some(known) => Err(CommandRefusal::server_exists(known.node_id)),
            None => Ok(None),
        }
    }

    pub(super) fn first_server_id(&self, epoch: u64) -> u64 {
        self.next_id.max(first_id_of_epoch(epoch))
    }
}

/// The lowest id of an epoch.
pub(crate) fn first_id_of_epoch(epoch: u64) -> u64 {
    (epoch.saturating_sub(1) << 32).saturating_add(1)
}

impl State {
    /// Validates an admission without changing the state. Returns the hash of the token that it would consume and the
    /// server's existing record, if any.
    pub(crate) fn check_admission(
        &self,
        actor: ActorKind,
        body: &AdmitServer,
        now: Timestamp,
    ) -> Decision<(Option<[u8; 32]>, Option<&Server>)> {
        let unnamed = Server::default();
        let server = body.server.as_ref().unwrap_or(&unnamed);
        check_server(server)?;
        if !body.pod.is_empty() {
            self.check_format(FORMAT_RELEASE_0_3)?;
            parse_sha256("pod_token_sha256", &body.pod_token_sha256)?;
            if body.pod.len() > POD_NAME_MAX {
                return Err(CommandRefusal::invalid("the name of the pod is too long"));
            }
        }
        let token = self.check_server_token(actor, body, server, now)?;
        let known = self.servers.known_server(server)?;
        if known.is_none() && self.trust_domain_key_change().is_some() {
            return Err(CommandRefusal::no_server_joins_now());
        }
        if known.is_none() && self.servers.by_id.len() >= SERVERS_MAX {
            return Err(CommandRefusal::servers_full(SERVERS_MAX));
        }
        if let Some(key) = &body.wrapped_data_key {
            crate::cluster::vault::check_wrapped_key(key)?;
        }
        Ok((token, known))
    }

    fn admit_server(
        &mut self,
        context: &mut ApplyContext<'_>,
        body: &AdmitServer,
    ) -> Decision<CommandResult> {
        let (token, known) = self.check_admission(context.actor.kind(), body, context.now)?;
        let mut server = body.server.clone().unwrap_or_default();
        // The operator sets this when creating the token. The server cannot choose or change it.
        server.non_voter = match known {
            Some(known) => known.non_voter,
            None => token
                .and_then(|hash| self.tokens.get(&hash))
                .is_some_and(|token| token.non_voter),
        };
        server.kek_migration = known.and_then(|known| known.kek_migration);
        server.peer_key_renewal = known.and_then(|known| known.peer_key_renewal.clone());
        let reason = role_reason(server.non_voter);
        let (id, admitted_at_ms, action) = match known {
            Some(known) => {
                // A server that is retrying its admission has not received its certificate yet.
                if server.peer_certificate.is_empty() {
                    server.peer_certificate.clone_from(&known.peer_certificate);
                }
                // A record created before the trust-domain key was replaced must not restore an old certificate.
                if self.format_version() >= FORMAT_AUTHORITY_REPLACEMENT
                    && body.wrapped_data_key.is_none()
                    && !known.peer_certificate.is_empty()
                {
                    server.peer_certificate.clone_from(&known.peer_certificate);
                }
                // Updating the record must not undo a removal.
                server.leaving = known.leaving;
                server.compromised = known.compromised;
                server.issuing &= !known.leaving;
                (known.node_id, known.admitted_at_ms, "server.change")
            }
            None => {
                let epoch = self.epoch();
                (
                    self.servers.assign(epoch),
                    context.now.unix_millis(),
                    "server.admit",
                )
            }
        };
        server.node_id = id;
        server.admitted_at_ms = admitted_at_ms;
        if let Some(token) = token {
            let key = parse_sha256("peer_spki_sha256", &server.peer_spki_sha256)?;
            self.tokens.consume(&token, &key, &format!("server/{id}"));
        }
        self.servers.by_id.insert(id, server);
        if let Some(key) = &body.wrapped_data_key {
            let mut key = key.clone();
            key.node_id = id;
            self.vault.put_wrapped_key(key);
            context.emit(Event::VaultChanged);
        }
        let shown = (!body.pod.is_empty()).then(|| Attestation {
            method: POD_METHOD.to_owned(),
            evidence_sha256: body.pod_token_sha256.clone(),
            shown: vec![body.pod.clone()],
            ..Attestation::default()
        });
        let leaf = Leaf {
            attestation: shown,
            reason,
            ..server_leaf(context, action, id)
        };
        self.append_leaf(context, leaf);
        context.emit(Event::ServersChanged);
        Ok(CommandResult {
            node_id: id,
            ..CommandResult::default()
        })
    }

    /// Checks that an unauthenticated caller presents a join token that is valid for admitting servers.
    fn check_server_token(
        &self,
        actor: ActorKind,
        body: &AdmitServer,
        server: &Server,
        now: Timestamp,
    ) -> Decision<Option<[u8; 32]>> {
        if body.join_token_sha256.is_empty() {
            return match actor {
                ActorKind::Nobody => Err(CommandRefusal::server_without_token()),
                _ => Ok(None),
            };
        }
        let hash = parse_sha256("join_token_sha256", &body.join_token_sha256)?;
        let key = parse_sha256("peer_spki_sha256", &server.peer_spki_sha256)?;
        let token = self.require_usable_token(&hash, &key, now)?;
        if !self.is_server_token(token) {
            return Err(CommandRefusal::token_for_agent());
        }
        Ok(Some(hash))
    }

    fn remove_server(
        &mut self,
        context: &mut ApplyContext<'_>,
        body: &RemoveServer,
    ) -> Decision<CommandResult> {
        let id = body.node_id;
        if body.compromised {
            self.check_format(FORMAT_AUTHORITY_REPLACEMENT)?;
            let is_staying = |server: &Server| !server.leaving;
            if !self.server(id).is_some_and(is_staying) {
                return self.record_server_compromise(context, body);
            }
        }
        let may_vote = |server: &&Server| !server.leaving && !server.non_voter;
        let staying = self.servers().filter(may_vote).count();
        let server = self.servers.known(id)?;
        if server.leaving {
            return Err(CommandRefusal::server_leaving(id));
        }
        if staying == 1 && !server.non_voter {
            return Err(CommandRefusal::last_server());
        }
        server.leaving = true;
        server.issuing = false;
        server.compromised = body.compromised;
        if body.compromised {
            self.record_authority_compromise(context.now);
        }
        // Otherwise the server could rejoin with the same token and key.
        self.tokens
            .expire_consumed_by(&format!("server/{id}"), context.now);
        self.append_leaf(context, server_leaf(context, "server.remove", id));
        if body.compromised {
            self.void_exposed_credentials(context, id);
        }
        context.emit(Event::ServersChanged);
        Ok(CommandResult::default())
    }

    fn forget_server(
        &mut self,
        context: &mut ApplyContext<'_>,
        body: &ForgetServer,
    ) -> Decision<CommandResult> {
        let id = body.node_id;
        if !self.servers.known(id)?.leaving {
            return Err(CommandRefusal::server_not_removed(id));
        }
        let removed = self.servers.by_id.remove(&id);
        let is_compromised = removed.is_some_and(|server| server.compromised);
        self.servers.last_departure_ms = self.authorities.time_after_last_prepared_ms(context.now);
        if self.format_version() >= FORMAT_AUTHORITY_REPLACEMENT {
            let known = self.wrapped_data_key(id).map_or(0, |key| key.version);
            self.vault.mark_exposed(known);
            if is_compromised {
                self.keys.mark_exposed();
                self.void_exposed_tokens();
            }
        }
        if is_compromised {
            self.record_authority_compromise(context.now);
        }
        if self.vault.remove_wrapped_keys(id) {
            context.emit(Event::VaultChanged);
        }
        self.append_leaf(context, server_leaf(context, "server.forget", id));
        context.emit(Event::ServersChanged);
        // This server may have been the last one blocking the trust-domain key rotation.
        self.advance_trust_domain_key_change(context);
        Ok(CommandResult::default())
    }

    /// The server with this id.
    #[must_use]
    pub fn server(&self, node_id: u64) -> Option<&Server> {
        self.servers.by_id.get(&node_id)
    }

    /// Returns the lowest ID that was never assigned. A server with a lower ID that is not listed
    /// has been removed.
    #[must_use]
    pub fn next_server_id(&self) -> u64 {
        self.servers.next_id
    }

    /// Returns true if a removed server may have a copy of this authority's key.
    #[must_use]
    pub fn may_authority_key_be_exposed(&self, authority: &Authority) -> bool {
        authority.prepared_at_ms < self.servers.last_departure_ms
    }

    /// All servers, in order of their ids.
    pub fn servers(&self) -> impl Iterator<Item = &Server> {
        self.servers.by_id.values()
    }
}

/// Returns true if the text is a valid server name or address.
#[must_use]
pub fn is_valid_name_or_address(text: &str) -> bool {
    text.len() <= TEXT_MAX && !text.contains(char::is_control)
}

/// Validates the structure of a server record. This also applies to the first server.
pub(crate) fn check_server(server: &Server) -> Decision<()> {
    parse_sha256("peer_spki_sha256", &server.peer_spki_sha256)?;
    if server.incarnation.len() != INCARNATION_LENGTH {
        return Err(CommandRefusal::invalid("incarnation must have 16 bytes"));
    }
    let texts = [&server.name, &server.peer_address, &server.api_address];
    if texts.iter().any(|text| !is_valid_name_or_address(text)) {
        return Err(CommandRefusal::invalid(
            "a name or address of the server is too long or not text",
        ));
    }
    if server.peer_certificate.len() > SERVER_KEY_LENGTH_MAX
        || server.vault_public_key.len() > SERVER_KEY_LENGTH_MAX
    {
        return Err(CommandRefusal::invalid(
            "a certificate or key of the server is too long",
        ));
    }
    Ok(())
}

/// Validates the first server's record in the cluster initialization command.
pub(crate) fn check_first_server(server: Option<&Server>, now: Timestamp) -> Decision<Server> {
    let mut server = server.cloned().unwrap_or_default();
    check_server(&server)?;
    if server.node_id == 0 {
        return Err(CommandRefusal::invalid("the first server has no node id"));
    }
    server.admitted_at_ms = now.unix_millis();
    Ok(server)
}

/// Returns the reason text for audit events about a server or its token.
pub(crate) fn role_reason(is_non_voter: bool) -> String {
    if is_non_voter { "non-voter" } else { "" }.to_owned()
}

fn server_leaf(context: &ApplyContext<'_>, action: &str, id: u64) -> Leaf {
    leaf_with_subject(context, action, format!("server/{id}"))
}
