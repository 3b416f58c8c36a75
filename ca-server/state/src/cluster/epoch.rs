//! Recovery after part of the state's history has been lost.
//!
//! This module suspends issuance when data loss is detected, starts a new epoch, and readmits agents that renewed their
//! SVIDs during the lost period. The issuance hold lasts until an operator starts a new epoch. Every position in an
//! epoch is later than all positions in the previous epoch. Anything that could grant access, such as join tokens and
//! stored idempotent results, is discarded when the epoch ends. Agents that were denied during the lost period are not
//! readmitted. The state itself is restored by `mintmark_backup::restore`.

mod commands;

use std::collections::BTreeSet;

use mintmark_identity::clock::Timestamp;
use mintmark_identity::selector::Selector;
use mintmark_identity::spiffe_id::SpiffeId;
use mintmark_proto::mintmark::audit::v1::{Attestation, Leaf};
use mintmark_proto::mintmark::raft::v1::{
    AdoptAgent, BeginEpoch, CommandResult, HoldIssuing, LostBan, NoteBackup, Refusal,
};
use mintmark_proto::mintmark::state::v1::{FormerServer, Hold, Rebirth, Server, Snapshot};

use crate::State;
use crate::agents::RESUME_OFFLINE_MAX;
use crate::cluster::servers::{Servers, check_server};
use crate::cluster::settings::{EPOCH_MAX, check_log_key};
use crate::core::apply_context::{
    ApplyContext, ISSUANCE_CLOCK_SKEW_MAX, leaf_with_subject, parse_sha256,
};
use crate::core::event::Event;
use crate::core::format::{
    FORMAT_EPOCHS, FORMAT_GUARDS, FORMAT_LARGE_RESTORES, FORMAT_POST_QUANTUM, FORMAT_RELEASE_0_3,
    FORMAT_TIME_RESET,
};
use crate::core::refusals::{CommandRefusal, Decision, not_initialized_refusal};
use crate::issuance::{SERIAL_LENGTH, UnexpiredSerials};

/// Maximum number of denied agents that an epoch records before [`FORMAT_LARGE_RESTORES`].
pub const EPOCH_DENIED_AGENTS_MAX: usize = 10_000;

/// Maximum number of recipients of an encrypted backup.
pub const BACKUP_RECIPIENTS_MAX: usize = 32;

/// Starts the fingerprint by which a post-quantum recipient is recorded. The key itself has 1,959 characters.
pub const BACKUP_FINGERPRINT_PREFIX: &str = "pq-sha256:";

/// Maximum number of former servers that the state records.
const FORMER_SERVERS_MAX: usize = 32;

/// Maximum length of the reason for a new epoch, and of a backup recipient.
const TEXT_MAX: usize = 128;

/// The state's record of data loss, restores and backups.
#[derive(Debug, Clone, PartialEq, Default)]
pub(crate) struct EpochHistory {
    hold: Option<Hold>,
    rebirth: Option<Rebirth>,
    backed_up_at_ms: i64,
    backup_post_quantum: Option<bool>,
}

impl EpochHistory {
    pub(crate) fn decode(snapshot: &Snapshot) -> Self {
        Self {
            hold: snapshot.hold.clone(),
            rebirth: snapshot.rebirth.clone(),
            backed_up_at_ms: snapshot.backed_up_at_ms,
            backup_post_quantum: snapshot.backup_post_quantum,
        }
    }

    pub(crate) fn encode_into(&self, snapshot: &mut Snapshot) {
        snapshot.hold = self.hold.clone();
        snapshot.rebirth = self.rebirth.clone();
        snapshot.backed_up_at_ms = self.backed_up_at_ms;
        snapshot.backup_post_quantum = self.backup_post_quantum;
    }

    /// Fails if issuance is on hold pending an operator's confirmation of a restore.
    pub(crate) fn check_issuance_not_held(&self) -> Decision<()> {
        if self.hold.is_none() {
            return Ok(());
        }
        let detail =
            "agents remember a later state than this one; an operator has to confirm the restore";
        Err(CommandRefusal::new(Refusal::Held, detail))
    }

    pub(crate) fn hold(&self) -> Option<&Hold> {
        self.hold.as_ref()
    }

    pub(crate) fn start(&self) -> Option<&Rebirth> {
        self.rebirth.as_ref()
    }
}

impl Servers {
    fn check_only_server(
        &self,
        context: &ApplyContext<'_>,
        body: &BeginEpoch,
    ) -> Decision<Option<Server>> {
        let Some(server) = &body.only_server else {
            return if body.wrapped_data_keys.is_empty() {
                Ok(None)
            } else {
                Err(CommandRefusal::invalid("a data key is wrapped for nobody"))
            };
        };
        check_server(server)?;
        let expected = self.first_server_id(body.epoch);
        if server.node_id != expected {
            let detail = format!("the server's id is {}, not {expected}", server.node_id);
            return Err(CommandRefusal::invalid(detail));
        }
        for key in &body.wrapped_data_keys {
            crate::cluster::vault::check_wrapped_key(key)?;
            if key.node_id != server.node_id {
                return Err(CommandRefusal::invalid(
                    "a data key is wrapped for an unknown server",
                ));
            }
        }
        Ok(Some(Server {
            admitted_at_ms: context.now.unix_millis(),
            ..server.clone()
        }))
    }
}

impl UnexpiredSerials {
    /// Rejects a serial number that belongs to a known SVID. Another server may have issued the SVID before the
    /// proposer learned of it.
    pub(crate) fn check_serial_is_unknown(&self, serial_bytes: &[u8]) -> Decision<()> {
        if self.contains(&serial(serial_bytes)?) {
            Err(CommandRefusal::svid_known())
        } else {
            Ok(())
        }
    }
}

impl State {
    fn hold_issuing(
        &mut self,
        context: &mut ApplyContext<'_>,
        body: &HoldIssuing,
    ) -> Decision<CommandResult> {
        self.check_format(FORMAT_EPOCHS)?;
        let agent = self.parse_agent_id(&body.agent_id)?;
        self.serials.check_serial_is_unknown(&body.serial)?;
        if self.format_version() >= FORMAT_RELEASE_0_3 {
            self.check_proof_of_data_loss(body, context.now)?;
        }
        if self.epochs.hold.is_some() {
            return Ok(CommandResult::default());
        }
        self.epochs.hold = Some(Hold {
            since_ms: context.now.unix_millis(),
            agent_id: agent.to_string(),
            serial: body.serial.clone(),
        });
        self.append_leaf(
            context,
            leaf_with_subject(context, "cluster.hold", agent.to_string()),
        );
        context.emit(Event::SettingsChanged);
        Ok(CommandResult::default())
    }

    fn begin_epoch(
        &mut self,
        context: &mut ApplyContext<'_>,
        body: &BeginEpoch,
    ) -> Decision<CommandResult> {
        let Some(now) = body.reset_time_ms.map(Timestamp::from_unix_millis) else {
            return self.enter_epoch(context, body);
        };
        self.check_format(FORMAT_TIME_RESET)?;
        // A running leader would stamp its next command with the old time.
        if body.only_server.is_none() {
            return Err(CommandRefusal::invalid(
                "only a recovery or a restore can reset the time",
            ));
        }
        let mut body = body.clone();
        let future = self.future_authorities(now).map(|one| one.id.clone());
        body.revoked_authorities.extend(future);
        let mut reset = Box::new(self.with_time_reset(now)?);
        reset.record_clock_reset(self.now, now);
        context.now = now;
        let result = reset.enter_epoch(context, &body);
        if result.is_ok() {
            *self = *reset;
        }
        context.now = self.now;
        result
    }

    fn enter_epoch(
        &mut self,
        context: &mut ApplyContext<'_>,
        body: &BeginEpoch,
    ) -> Decision<CommandResult> {
        self.check_format(FORMAT_EPOCHS)?;
        let body = &self.with_kept_denials(body)?;
        let rebirth = self.check_epoch(context, body)?;
        let log_key = body.log_key.clone().unwrap_or_default();
        let log_verifier = check_log_key(&log_key, self.require_trust_domain()?)?;
        let record = body.log_key_record.clone().unwrap_or_default();
        if record.name != log_key.vault_record {
            return Err(CommandRefusal::invalid(
                "the log's key lies in another vault record",
            ));
        }
        self.check_vault_record(&record)?;
        let only_server = self.servers.check_only_server(context, body)?;
        let bans = self.check_lost_bans(&body.bans)?;
        self.record_lost_period(body, context.now);
        let Some(cluster) = &mut self.cluster else {
            return Err(not_initialized_refusal());
        };
        cluster.begin_epoch(body.epoch, log_key, log_verifier);
        self.vault.put_record(record);
        // The new log has its own origin, key and checkpoints.
        self.audit.forget_checkpoint();
        self.storage.begin_epoch();
        self.witnesses.reset(context.now, None);
        // During the lost period, tokens may have been consumed or revoked, and requests may have had different
        // results.
        self.tokens = crate::agents::join_tokens::JoinTokens::default();
        self.operators.end_all_sessions(context.now);
        self.approvals.void_all_requests(context.now);
        self.idempotency = crate::core::idempotency::RememberedResults::default();
        if let Some(server) = only_server {
            self.abandon_trust_domain_key_change();
            self.keep_only(server, body);
        }
        self.revoke_lost(&body.revoked_authorities);
        self.mark_keys_exposed(context.now);
        if let Some(evictions) = &mut self.evictions {
            evictions.remember_denied(&rebirth, context.now);
        }
        self.epochs.hold = None;
        self.epochs.rebirth = Some(rebirth);
        if self.format_version() >= FORMAT_LARGE_RESTORES {
            self.assume_lost_issuance(context.now);
        }
        self.renumber_bundle(context);
        let leaf = Leaf {
            reason: body.ground.clone(),
            ..leaf_with_subject(context, "cluster.epoch", format!("epoch/{}", body.epoch))
        };
        self.append_leaf(context, leaf);
        if self.format_version() >= FORMAT_GUARDS {
            self.record_lost_denials(context, body);
        }
        for (agent, selectors) in bans {
            self.restore_ban(context, &agent, selectors)?;
        }
        context.emit(Event::Initialized);
        Ok(CommandResult::default())
    }

    fn with_kept_denials(&self, body: &BeginEpoch) -> Decision<BeginEpoch> {
        let mut body = body.clone();
        if body.keeps_denied_agents {
            self.check_format(FORMAT_LARGE_RESTORES)?;
            let kept = self
                .epochs
                .rebirth
                .iter()
                .flat_map(|last| &last.denied_agents);
            body.denied_agents.extend(kept.cloned());
        }
        Ok(body)
    }

    /// Writes the epoch's revocations and evictions to the new audit log, so that they can be found if the same backup
    /// is restored again.
    fn record_lost_denials(&mut self, context: &mut ApplyContext<'_>, body: &BeginEpoch) {
        let denial = |context: &ApplyContext<'_>, action: &str, subject: &str| Leaf {
            reason: body.ground.clone(),
            ..leaf_with_subject(context, action, subject.to_owned())
        };
        for id in &body.revoked_authorities {
            let leaf = denial(context, "authority.revoke", id);
            self.append_leaf(context, leaf);
        }
        let denied = body.denied_agents.iter();
        for agent in denied.filter_map(|agent| SpiffeId::parse(agent).ok()) {
            let leaf = denial(context, "agent.evict", agent.as_str());
            self.record_lost_eviction(context, &agent, leaf);
        }
    }

    fn check_lost_bans(
        &self,
        bans: &[LostBan],
    ) -> Decision<Vec<(SpiffeId, [Option<Selector>; 2])>> {
        if !bans.is_empty() {
            self.check_format(FORMAT_GUARDS)?;
        }
        if bans.len() > self.epoch_denied_agents_max() {
            return Err(CommandRefusal::too_many_denied_agents(
                EPOCH_DENIED_AGENTS_MAX,
            ));
        }
        let parse = |ban: &LostBan| {
            let certificate = ban.certificate_selector.parse::<Selector>().ok();
            let certificate = certificate.filter(|one| self.is_machine_selector(one));
            if certificate.is_none() && !ban.certificate_selector.is_empty() {
                return Err(CommandRefusal::invalid(
                    "a ban has a selector that is not a certificate's",
                ));
            }
            let node_name = ban.node_name_selector.parse::<Selector>().ok();
            let node_name = node_name.filter(|one| self.is_node_name_selector(one));
            Ok((
                self.parse_agent_id(&ban.agent_id)?,
                [certificate, node_name],
            ))
        };
        bans.iter().map(parse).collect()
    }

    fn check_epoch(&self, context: &ApplyContext<'_>, body: &BeginEpoch) -> Decision<Rebirth> {
        let next = self.epoch().saturating_add(1);
        if body.epoch != next || next > EPOCH_MAX {
            return Err(CommandRefusal::wrong_epoch(next, body.epoch));
        }
        if body.ground.is_empty() || body.ground.len() > TEXT_MAX {
            return Err(CommandRefusal::invalid(
                "the epoch has no ground, or too long a one",
            ));
        }
        if body.denied_agents.len() > self.epoch_denied_agents_max() {
            return Err(CommandRefusal::too_many_denied_agents(
                EPOCH_DENIED_AGENTS_MAX,
            ));
        }
        let mut denied_agents = body.denied_agents.clone();
        for agent in &denied_agents {
            self.parse_agent_id(agent)?;
        }
        denied_agents.sort();
        denied_agents.dedup();
        Ok(Rebirth {
            began_at_ms: context.now.unix_millis(),
            known_until_ms: body.known_until_ms.min(context.now.unix_millis()),
            denied_agents,
            denied_authorities: self.unknown_authorities(&body.revoked_authorities),
            former_servers: self.former_servers(body.only_server.as_ref()),
            known_bundle_sequence: self.known_bundle_sequence(body),
        })
    }

    /// Returns the sequence number of the last bundle before the lost period, or 0 in earlier formats. No further
    /// history is lost if the new epoch only resolves a numbering conflict with an earlier restore of the same backup.
    fn known_bundle_sequence(&self, body: &BeginEpoch) -> u64 {
        if self.format_version() < FORMAT_RELEASE_0_3 {
            return 0;
        }
        let is_renumbered = body.only_server.is_none() && self.epochs.hold.is_none();
        let last = self.epochs.rebirth.as_ref().filter(|_| is_renumbered);
        last.map_or_else(|| self.bundle_sequence(), |last| last.known_bundle_sequence)
    }

    /// Returns the revoked authorities that are unknown to this state. Earlier formats do not record them.
    fn unknown_authorities(&self, withdrawn: &[String]) -> Vec<String> {
        if self.format_version() < FORMAT_RELEASE_0_3 {
            return Vec::new();
        }
        let unknown = withdrawn
            .iter()
            .filter(|id| self.authorities.get(id).is_none());
        let mut unknown: BTreeSet<&String> = unknown.collect();
        // A foreign authority could otherwise be imported again after the next epoch.
        if self.format_version() >= FORMAT_GUARDS {
            let last = self.epochs.rebirth.iter();
            unknown.extend(last.flat_map(|last| &last.denied_authorities));
        }
        unknown.into_iter().cloned().collect()
    }

    /// Returns the servers that are dropped when the cluster continues with `only_server` as its sole member.
    fn former_servers(&self, only_server: Option<&Server>) -> Vec<FormerServer> {
        if self.format_version() < FORMAT_RELEASE_0_3 {
            return Vec::new();
        }
        let gone = self.servers().filter(|_| only_server.is_some());
        let gone = gone.map(|server| FormerServer {
            name: server.name.clone(),
            api_address: server.api_address.clone(),
        });
        let rebirth = self.epochs.rebirth.iter();
        let earlier = rebirth.flat_map(|rebirth| rebirth.former_servers.iter().cloned());
        let mut former: Vec<FormerServer> = Vec::new();
        for server in gone.chain(earlier).take(FORMER_SERVERS_MAX) {
            let is_at = |address: &String| *address == server.api_address;
            let is_known = former.iter().any(|one| is_at(&one.api_address));
            if !is_known && !only_server.is_some_and(|only| is_at(&only.api_address)) {
                former.push(server);
            }
        }
        former
    }

    /// Makes this server the only member of the cluster.
    fn keep_only(&mut self, server: Server, body: &BeginEpoch) {
        let gone: Vec<u64> = self.servers().map(|one| one.node_id).collect();
        for node in gone {
            self.vault.remove_wrapped_keys(node);
        }
        self.servers.keep_only(server);
        for key in &body.wrapped_data_keys {
            self.vault.put_wrapped_key(key.clone());
        }
    }

    /// Schedules immediate rotation of the previous epoch's authorities and data keys, as when a server is removed.
    /// Other parties may have a copy of the data that this state was restored from.
    fn mark_keys_exposed(&mut self, now: Timestamp) {
        self.servers
            .record_departure(self.authorities.time_after_last_prepared_ms(now));
        let data_key = self.vault.all_wrapped_keys().map(|key| key.version).max();
        self.vault.mark_exposed(data_key.unwrap_or(0));
    }

    fn adopt_agent(
        &mut self,
        context: &mut ApplyContext<'_>,
        body: &AdoptAgent,
    ) -> Decision<CommandResult> {
        self.check_format(FORMAT_EPOCHS)?;
        let agent = self.check_adoption(body, context.now)?;
        let serial = serial(&body.serial)?;
        let record = self.record_lost_svid(&agent, body, context.now);
        self.serials.insert(serial, body.not_after_ms);
        let leaf = Leaf {
            attestation: Some(Attestation {
                method: "lost-svid".to_owned(),
                spki_sha256: body.key_spki_sha256.clone(),
                ..Attestation::default()
            }),
            ..leaf_with_subject(context, "agent.adopt", agent.to_string())
        };
        self.append_leaf(context, leaf);
        // Entries that were stored while the agent was unknown name it by its token's hash.
        if self.format_version() >= FORMAT_LARGE_RESTORES {
            self.use_joined_id_in_entries(context, &agent);
        }
        context.emit(Event::AgentChanged(agent));
        Ok(CommandResult {
            node: Some(record),
            ..CommandResult::default()
        })
    }

    /// Validates the readmission of an agent whose SVID this state never issued, without changing the state.
    pub(crate) fn check_adoption(&self, body: &AdoptAgent, now: Timestamp) -> Decision<SpiffeId> {
        let agent = self.parse_agent_id(&body.agent_id)?;
        parse_sha256("key_spki_sha256", &body.key_spki_sha256)?;
        let serial = serial(&body.serial)?;
        let Some(rebirth) = &self.epochs.rebirth else {
            return Err(CommandRefusal::nothing_lost());
        };
        if now.since(Timestamp::from_unix_millis(rebirth.began_at_ms)) > RESUME_OFFLINE_MAX {
            return Err(CommandRefusal::restored_long_ago());
        }
        let skew = i64::try_from(ISSUANCE_CLOCK_SKEW_MAX.as_millis()).unwrap_or(i64::MAX);
        if !self.may_predate_epoch(Timestamp::from_unix_millis(body.issued_at_ms)) {
            return Err(CommandRefusal::svid_of_known_time());
        }
        if self.serials.contains(&serial)
            || rebirth.denied_agents.binary_search(&body.agent_id).is_ok()
        {
            return Err(CommandRefusal::agent_denied());
        }
        let known = self.nodes.get(&agent).map(|node| &node.record);
        if known.is_some_and(|record| record.banned) {
            return Err(CommandRefusal::agent_banned(agent));
        }
        if known.is_some_and(|record| {
            record.last_issued_at_ms >= body.issued_at_ms.saturating_add(skew)
        }) {
            return Err(CommandRefusal::newer_svid_known());
        }
        if self.format_version() >= FORMAT_RELEASE_0_3 {
            self.check_issued_during_data_loss(body, now)?;
        }
        Ok(agent)
    }

    /// Records an eviction, so that the agent cannot be readmitted with an old SVID.
    pub(crate) fn deny_agent_readmission(&mut self, agent: &SpiffeId, now: Timestamp) {
        if let Some(evictions) = &mut self.evictions {
            evictions.insert(agent, now);
        } else if let Some(rebirth) = &mut self.epochs.rebirth {
            let denied = &mut rebirth.denied_agents;
            if let Err(place) = denied.binary_search_by(|one| one.as_str().cmp(agent.as_str())) {
                denied.insert(place, agent.to_string());
            }
        }
    }

    fn record_backup(
        &mut self,
        context: &mut ApplyContext<'_>,
        body: &NoteBackup,
    ) -> Decision<CommandResult> {
        self.check_format(FORMAT_EPOCHS)?;
        let texts = &body.recipients;
        if texts.is_empty()
            || texts.len() > BACKUP_RECIPIENTS_MAX
            || texts.iter().any(|text| text.len() > TEXT_MAX)
        {
            return Err(CommandRefusal::invalid(
                "the back-up names no recipient, or too many",
            ));
        }
        if body.is_complete {
            self.epochs.backed_up_at_ms = context.now.unix_millis();
            self.epochs.backup_post_quantum =
                (self.format_version() >= FORMAT_POST_QUANTUM).then(|| {
                    texts
                        .iter()
                        .all(|text| text.starts_with(BACKUP_FINGERPRINT_PREFIX))
                });
            return Ok(CommandResult::default());
        }
        for recipient in texts {
            let leaf = leaf_with_subject(context, "backup.create", recipient.clone());
            self.append_leaf(context, leaf);
        }
        Ok(CommandResult::default())
    }
}

/// Read access to the epoch.
impl State {
    /// Returns the start time and cause of the issuance hold, if any.
    #[must_use]
    pub fn issuance_hold(&self) -> Option<&Hold> {
        self.epochs.hold()
    }

    /// Returns how this epoch started, or `None` if it is the cluster's initial epoch.
    #[must_use]
    pub fn epoch_start(&self) -> Option<&Rebirth> {
        self.epochs.start()
    }

    /// Returns true if a signature from this time may belong to an earlier epoch, allowing for the signer's clock skew.
    fn may_predate_epoch(&self, signed_at: Timestamp) -> bool {
        self.epoch_start().is_some_and(|start| {
            signed_at.since(Timestamp::from_unix_millis(start.began_at_ms))
                <= ISSUANCE_CLOCK_SKEW_MAX
        })
    }

    /// Returns true if the last restore or recovery explains why the state has no record of a signature from this time.
    /// That includes a time in the future, which comes from a wrong clock before the restore.
    #[must_use]
    pub fn is_explained_by_restore(&self, signed_at: Timestamp, now: Timestamp) -> bool {
        let is_future = signed_at.since(now) > ISSUANCE_CLOCK_SKEW_MAX;
        self.may_predate_epoch(signed_at) || is_future && self.epoch_start().is_some()
    }

    /// Returns how many bans, and how many evictions, a new epoch can reapply.
    #[must_use]
    pub fn epoch_denied_agents_max(&self) -> usize {
        if self.format_version() >= FORMAT_LARGE_RESTORES {
            usize::MAX
        } else {
            EPOCH_DENIED_AGENTS_MAX
        }
    }

    /// Returns the time of the last completed backup.
    #[must_use]
    pub fn last_backup_time(&self) -> Option<Timestamp> {
        let at = self.epochs.backed_up_at_ms;
        (at != 0).then(|| Timestamp::from_unix_millis(at))
    }

    /// Whether the last backup had post-quantum recipients, or `None` if that was not recorded.
    #[must_use]
    pub fn is_last_backup_post_quantum(&self) -> Option<bool> {
        self.epochs.backup_post_quantum
    }

    /// Returns the node ID for the first server of an epoch.
    #[must_use]
    pub fn first_server_id(&self, epoch: u64) -> u64 {
        self.servers.first_server_id(epoch)
    }
}

fn serial(bytes: &[u8]) -> Decision<[u8; SERIAL_LENGTH]> {
    let serial = <[u8; SERIAL_LENGTH]>::try_from(bytes);
    serial.map_err(|_| CommandRefusal::invalid("the serial number must be 16 bytes"))
}
