//! Attested nodes: attestation, resumption, bans, eviction and bundle acknowledgements.
//!
//! - A ban persists across later attestations, and is lifted only by eviction.
//! - If a response is lost, the agent's previous key stays valid.
//! - An agent cannot acknowledge a bundle that does not exist yet.
//!
//! Evidence is verified before the command is proposed.

mod commands;
pub(crate) mod departures;
pub(crate) mod downtime;
pub(crate) mod evictions;
pub(crate) mod instances;
pub(crate) mod join_tokens;
mod kubernetes_nodes;
mod lost_agents;
pub(crate) mod machines;
pub(crate) mod node_limit;
pub(crate) mod node_names;
pub(crate) mod pending_agents;
pub(crate) mod tpm_enrolments;
mod unban;
pub(crate) mod unknown_agents;

use std::collections::BTreeMap;
use std::time::Duration;

use mintmark_identity::clock::Timestamp;
pub use mintmark_identity::selector::AGENT_ID_SELECTOR;
use mintmark_identity::selector::{Selector, Selectors};
use mintmark_identity::spiffe_id::SpiffeId;
use mintmark_identity::x509pop::is_certificate_selector;
use mintmark_proto::convert::ids::{selectors_from_state, selectors_to_state};
use mintmark_proto::key_binding::is_binding_method;
use mintmark_proto::mintmark::audit::v1::{Attestation, Leaf};
use mintmark_proto::mintmark::raft::v1::{
    AcknowledgeBundle, AttestNode, BanAgent, CommandResult, EvictAgent, Intent, ItemResult,
    RecordResume, acknowledge_bundle,
};
use mintmark_proto::mintmark::state::v1::{AttestedNode, Snapshot};
pub(crate) use mintmark_records::join_token::{
    JOIN_TOKEN_METHOD, JOIN_TOKEN_PATH_PREFIX, join_token_hash,
};

use self::departures::Departures;
use self::instances::instance_name;
use self::machines::machine_name;
use self::tpm_enrolments::TPM_METHOD;
use crate::State;
use crate::audit::changes::{Fields, diff};
use crate::core::apply_context::{ApplyContext, leaf_with_subject, parse_sha256};
use crate::core::event::Event;
use crate::core::format::{
    FORMAT_ATTESTATION_HANDOVER, FORMAT_AUTHORITY_REPLACEMENT, FORMAT_GUARDS,
    FORMAT_KEPT_ACKNOWLEDGEMENTS, FORMAT_MACHINE_BANS, FORMAT_PENDING_AGENTS, FORMAT_RELEASE_0_3,
};
use crate::core::multimap::SortedMultimap;
use crate::core::refusals::{CommandRefusal, Decision};
use crate::core::snapshot::SnapshotError;
use crate::kubernetes::connected_cluster::cluster_of_agent;

/// How long an agent can be offline before it must attest again.
pub const RESUME_OFFLINE_MAX: Duration = Duration::from_secs(30 * 86_400);

/// Maximum number of selectors per node. Attestors produce a few dozen.
const NODE_SELECTORS_MAX: usize = 1_024;

/// Maximum number of acknowledgements per command. Each server batches the acknowledgements from its agents.
pub const ACKNOWLEDGEMENT_BATCH_MAX: usize = 10_000;

/// Maximum length of the version string that an agent reports.
const VERSION_MAX: usize = 64;

/// Maximum length of a hostname.
const HOST_MAX: usize = 128;

/// Length of a pin.
const PIN_MAX: usize = 32;

/// One attested node.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct AttestedAgent {
    pub(crate) record: AttestedNode,
    /// The record's selectors, parsed.
    pub(crate) selectors: Selectors,
}

/// An attestation that may be recorded.
pub(crate) struct CheckedAttestation {
    agent: SpiffeId,
    key: [u8; 32],
    selectors: Selectors,
    /// The expired agent that makes room for this one.
    replaces: Option<SpiffeId>,
}

/// All attested nodes.
#[derive(Debug, Clone, PartialEq, Default)]
pub(crate) struct AttestedAgents {
    by_id: BTreeMap<SpiffeId, AttestedAgent>,
    by_selector: SortedMultimap<Selector, SpiffeId>,
    /// Agents on cloud VMs, by the instance's name.
    by_instance: SortedMultimap<String, SpiffeId>,
    /// Agents by [`machine_name`].
    by_machine: SortedMultimap<String, SpiffeId>,
    /// Kubernetes agents, by their cluster's name.
    by_cluster: SortedMultimap<String, SpiffeId>,
    /// Join token agents, keyed by token hash. Entries in this index outlive the token.
    by_token: BTreeMap<[u8; 32], SpiffeId>,
    departures: Departures,
}

impl AttestedAgents {
    pub(crate) fn get(&self, id: &SpiffeId) -> Option<&AttestedAgent> {
        self.by_id.get(id)
    }

    /// An agent in good standing: attested and not banned.
    pub(crate) fn get_active(&self, id: &SpiffeId) -> Option<&AttestedAgent> {
        self.get(id).filter(|node| !node.record.banned)
    }

    /// Changes a record and returns it. Use [`Self::put`] to change its selectors or instance.
    fn update(
        &mut self,
        id: &SpiffeId,
        change: impl FnOnce(&mut AttestedNode),
    ) -> Option<&AttestedNode> {
        let record = &mut self.by_id.get_mut(id)?.record;
        self.departures.remove(id, record);
        change(record);
        self.departures.insert(id, record);
        Some(record)
    }

    pub(crate) fn iter(&self) -> impl ExactSizeIterator<Item = (&SpiffeId, &AttestedAgent)> {
        self.by_id.iter()
    }

    /// Iterates over the nodes with IDs greater than `after`, in ID order.
    pub(crate) fn iter_after(
        &self,
        after: Option<&SpiffeId>,
    ) -> impl Iterator<Item = &AttestedNode> {
        use std::ops::Bound::{Excluded, Unbounded};
        let from = after.map_or(Unbounded, Excluded);
        self.by_id
            .range::<SpiffeId, _>((from, Unbounded))
            .map(|(_, node)| &node.record)
    }

    /// Returns the agent that joined using the token with this hash.
    pub(crate) fn find_by_join_token(&self, token: &[u8; 32]) -> Option<&SpiffeId> {
        self.by_token.get(token)
    }

    /// Returns the nodes that have all of the given selectors. At least one selector is required.
    pub(crate) fn with_selectors<'a>(
        &'a self,
        selectors: &'a Selectors,
    ) -> impl Iterator<Item = &'a SpiffeId> {
        // The rarest selector gives the fewest candidates.
        let rarest = selectors
            .iter()
            .min_by_key(|selector| self.by_selector.count(selector));
        rarest
            .into_iter()
            .flat_map(|selector| self.by_selector.get(selector))
            .filter(|id| {
                self.by_id
                    .get(*id)
                    .is_some_and(|node| selectors.is_subset(&node.selectors))
            })
    }

    fn put(&mut self, id: SpiffeId, node: AttestedAgent) {
        self.remove(&id);
        for selector in &node.selectors {
            self.by_selector.insert(selector, &id);
        }
        if let Some(token) = join_token_hash(&id) {
            self.by_token.insert(token, id.clone());
        }
        if let Some(name) = instance_name(&node.record.instance) {
            self.by_instance.insert(&name.to_owned(), &id);
        }
        if let Some(name) = machine_name(&id, &node.record.instance, &node.selectors) {
            self.by_machine.insert(&name, &id);
        }
        if let Some(name) = cluster_of_agent(&id) {
            self.by_cluster.insert(&name.to_owned(), &id);
        }
        self.departures.insert(&id, &node.record);
        self.by_id.insert(id, node);
    }

    fn remove(&mut self, id: &SpiffeId) -> Option<AttestedAgent> {
        let node = self.by_id.remove(id)?;
        self.departures.remove(id, &node.record);
        if let Some(token) = join_token_hash(id) {
            self.by_token.remove(&token);
        }
        for selector in &node.selectors {
            self.by_selector.remove(selector, id);
        }
        if let Some(name) = instance_name(&node.record.instance) {
            self.by_instance.remove(&name.to_owned(), id);
        }
        if let Some(name) = machine_name(id, &node.record.instance, &node.selectors) {
            self.by_machine.remove(&name, id);
        }
        if let Some(name) = cluster_of_agent(id) {
            self.by_cluster.remove(&name.to_owned(), id);
        }
        Some(node)
    }

    pub(crate) fn decode(snapshot: &Snapshot) -> Result<Self, SnapshotError> {
        let mut decoded = Self::default();
        let now = Timestamp::from_unix_millis(snapshot.command_time_ms);
        decoded.departures.set_time(now);
        for record in &snapshot.nodes {
            let id = SpiffeId::parse(&record.agent_id);
            let selectors = selectors_from_state("selectors", &record.selectors);
            let (Ok(id), Ok(selectors)) = (id, selectors) else {
                return Err(SnapshotError::InvalidRecord("attested node"));
            };
            decoded.put(
                id,
                AttestedAgent {
                    record: record.clone(),
                    selectors,
                },
            );
        }
        Ok(decoded)
    }

    /// Single-use attestation methods bind the agent to its first key. The attestation can be repeated only while the
    /// agent still uses that key.
    fn check_reattestation(&self, agent: &SpiffeId, key: &[u8; 32]) -> Decision<()> {
        let Some(node) = self.get(agent) else {
            return Ok(());
        };
        if node.record.can_reattest || node.record.key_spki_sha256 == key {
            return Ok(());
        }
        Err(CommandRefusal::agent_attested_once(agent))
    }

    /// Returns the agent's record if it is attested and not banned.
    pub(crate) fn active_agent(&self, agent: &SpiffeId) -> Decision<&AttestedNode> {
        let Some(node) = self.get(agent) else {
            return Err(CommandRefusal::agent_not_attested(agent));
        };
        if node.record.banned {
            return Err(CommandRefusal::agent_banned(agent));
        }
        Ok(&node.record)
    }

    pub(crate) fn promote_pending_svid(&mut self, agent: &SpiffeId) {
        self.update(agent, promote_pending_svid);
    }

    /// Records an SVID issued to an agent. The first becomes current at once, and later ones are pending.
    pub(crate) fn record_svid(
        &mut self,
        agent: &SpiffeId,
        intent: &Intent,
        is_first: bool,
        now: Timestamp,
    ) {
        self.update(agent, |record| {
            if is_first {
                record.current_serial.clone_from(&intent.serial);
                record.pending_key_spki_sha256.clear();
            } else {
                record.pending_serial.clone_from(&intent.serial);
                record
                    .pending_key_spki_sha256
                    .clone_from(&intent.spki_sha256);
            }
            record.svid_not_after_ms = record.svid_not_after_ms.max(intent.not_after_ms);
            record.last_issued_at_ms = now.unix_millis();
        });
    }

    /// Returns true if the text is the ID of an agent that has joined, or one of its node selectors.
    pub(crate) fn is_attested_path(&self, text: &str) -> bool {
        let of_node = text.strip_prefix(AGENT_ID_SELECTOR);
        let id = of_node.and_then(|rest| rest.strip_prefix(':'));
        SpiffeId::parse(id.unwrap_or(text)).is_ok_and(|id| self.get(&id).is_some())
    }
}

impl State {
    /// Validates an attestation without changing the state.
    pub(crate) fn check_attestation(
        &self,
        body: &AttestNode,
        now: Timestamp,
    ) -> Decision<CheckedAttestation> {
        self.check_format(commands::attestation_format(body))?;
        let agent = self.parse_agent_id(&body.agent_id)?;
        let prefix = format!("/spire/agent/{}/", body.attestation_type);
        if !agent.path().starts_with(&prefix) {
            let detail = format!("{agent} is not the ID of an agent attested by this method");
            return Err(CommandRefusal::invalid(detail));
        }
        let key = parse_sha256("csr_spki_sha256", &body.csr_spki_sha256)?;
        let mut selectors = node_selectors(body)?;
        if self
            .nodes
            .get(&agent)
            .is_some_and(|node| node.record.banned)
        {
            return Err(CommandRefusal::agent_banned(agent));
        }
        if let Some(banned) = self.banned_agent_of_certificate(&selectors) {
            return Err(CommandRefusal::agent_banned(banned));
        }
        if self.format_version() >= FORMAT_MACHINE_BANS {
            self.check_machine_not_banned(body)?;
        }
        self.check_token_use(&agent, body, &key, now)?;
        if body.instance.is_empty() {
            self.nodes.check_reattestation(&agent, &key)?;
        } else {
            self.check_instance(&agent, body)?;
        }
        if body.attestation_type == TPM_METHOD {
            selectors.extend(self.check_enrolled(&agent, body)?);
        }
        match self.nodes.get(&agent) {
            Some(_) => self.witnesses.check_witness_quorum_for_renewal(now)?,
            None => self.witnesses.check_witness_quorum_for_new_identity(now)?,
        }
        Ok(CheckedAttestation {
            replaces: self.check_node_limit(&agent, now)?,
            agent,
            key,
            selectors,
        })
    }

    /// Returns the banned agent that attested with the same certificate, regardless of its ID.
    fn banned_agent_of_certificate(&self, selectors: &Selectors) -> Option<&SpiffeId> {
        let mut selectors = selectors.iter();
        let certificate = selectors
            .find(|one| is_certificate_selector(one))
            .filter(|_| self.format_version() >= FORMAT_RELEASE_0_3)?;
        let mut agents = self.nodes.by_selector.get(certificate);
        agents.find(|id| {
            let node = self.nodes.get(id);
            node.is_some_and(|node| node.record.banned)
        })
    }

    fn attest_node(
        &mut self,
        context: &mut ApplyContext<'_>,
        body: &AttestNode,
    ) -> Decision<CommandResult> {
        let CheckedAttestation {
            agent,
            key,
            selectors,
            replaces,
        } = self.check_attestation(body, context.now)?;
        if let Some(expired) = replaces {
            self.remove_expired_agent(context, expired);
        }
        let alias = self.tokens.consume_token(&agent, body, &key);
        let old = self
            .nodes
            .get(&agent)
            .map(|node| node.record.clone())
            .unwrap_or_default();
        let replacement = key_replacement_leaf(context, &old, body);
        let kept_serial = self.serial_kept_after_attestation(&old, body);
        let mut record = AttestedNode {
            agent_id: body.agent_id.clone(),
            attestation_type: body.attestation_type.clone(),
            selectors: selectors_to_state(&selectors),
            key_spki_sha256: key.to_vec(),
            current_serial: Vec::new(),
            pending_serial: Vec::new(),
            pending_key_spki_sha256: Vec::new(),
            can_reattest: body.can_reattest,
            instance: body.instance.clone(),
            attested_at_ms: context.now.unix_millis(),
            acknowledged_bundle_sequence: self.acknowledgement_after_attestation(&old, body),
            delivered_bundle_sequence: 0,
            node_replaced: false,
            ..old
        };
        if let Some(serial) = kept_serial {
            record.current_serial = serial;
            record
                .key_spki_sha256
                .clone_from(&body.presented_key_sha256);
            record.pending_key_spki_sha256 = key.to_vec();
        }
        self.log_agent_change(&agent, Some(&selectors));
        self.nodes.put(
            agent.clone(),
            AttestedAgent {
                record: record.clone(),
                selectors,
            },
        );
        self.append_leaf(context, attestation_leaf(context, body));
        if let Some(name) = instance_name(&body.instance) {
            self.record_instance(context, name);
        }
        if let Some(leaf) = replacement {
            self.append_leaf(context, leaf);
        }
        context.emit(Event::AgentChanged(agent.clone()));
        if self.format_version() >= FORMAT_PENDING_AGENTS {
            self.use_joined_id_in_entries(context, &agent);
        }
        if let Some(alias) = alias {
            self.create_entry(context, &alias);
        }
        Ok(CommandResult {
            node: Some(record),
            ..CommandResult::default()
        })
    }

    /// Returns the SVID that stays valid until the agent uses its next one, as in a renewal. An attestation by anyone
    /// but its holder invalidates it at once.
    fn serial_kept_after_attestation(
        &self,
        old: &AttestedNode,
        body: &AttestNode,
    ) -> Option<Vec<u8>> {
        if self.format_version() < FORMAT_ATTESTATION_HANDOVER || !body.can_reattest {
            return None;
        }
        let pending_key = &old.pending_key_spki_sha256;
        // An agent repeats a request with the same key, so another one suggests a copy that renews without evidence.
        let is_contested = !pending_key.is_empty() && *pending_key != body.csr_spki_sha256;
        let serial = if body.presented_key_sha256 == old.key_spki_sha256 {
            if is_contested {
                return None;
            }
            &old.current_serial
        } else if body.presented_key_sha256 == *pending_key {
            &old.pending_serial
        } else {
            return None;
        };
        (!serial.is_empty()).then(|| serial.clone())
    }

    /// An attesting agent may have lost everything that it served, unless it still has the key that it stores with its bundle.
    fn acknowledgement_after_attestation(&self, old: &AttestedNode, body: &AttestNode) -> u64 {
        let presented = &body.presented_key_sha256;
        let has_key = !presented.is_empty() && *presented == old.key_spki_sha256;
        if has_key && old.streams && self.format_version() >= FORMAT_KEPT_ACKNOWLEDGEMENTS {
            old.acknowledged_bundle_sequence
        } else {
            0
        }
    }

    /// Validates a resume without modifying the state. Returns the agent and the key of which it proved possession.
    pub(crate) fn check_resume(
        &self,
        body: &RecordResume,
        now: Timestamp,
    ) -> Decision<(SpiffeId, [u8; 32])> {
        let agent = self.parse_agent_id(&body.agent_id)?;
        let proven = parse_sha256("key_spki_sha256", &body.key_spki_sha256)?;
        if !body.new_key_spki_sha256.is_empty() {
            parse_sha256("new_key_spki_sha256", &body.new_key_spki_sha256)?;
        }
        let record = self.nodes.active_agent(&agent)?;
        if proven != *record.key_spki_sha256 && proven != *record.pending_key_spki_sha256 {
            return Err(CommandRefusal::not_the_last_key(agent));
        }
        let last_seen = record.last_issued_at_ms.max(record.attested_at_ms);
        // Downtime counts too: it looks the same as disks that were reverted to before a ban.
        if now.since(Timestamp::from_unix_millis(last_seen)) > RESUME_OFFLINE_MAX {
            return Err(CommandRefusal::agent_silent(agent));
        }
        Ok((agent, proven))
    }

    fn record_resume(
        &mut self,
        context: &mut ApplyContext<'_>,
        body: &RecordResume,
    ) -> Decision<CommandResult> {
        let (agent, proven) = self.check_resume(body, context.now)?;
        let same_key = body.new_key_spki_sha256 == proven;
        let pending = if same_key {
            Vec::new()
        } else {
            body.new_key_spki_sha256.clone()
        };
        let mut result = CommandResult::default();
        self.nodes.update(&agent, |record| {
            record.key_spki_sha256 = proven.to_vec();
            record.pending_key_spki_sha256 = pending;
            record.current_serial.clear();
            record.pending_serial.clear();
            result.node = Some(record.clone());
        });
        let leaf = Leaf {
            action: "agent.resume".to_owned(),
            subject: body.agent_id.clone(),
            attestation: Some(Attestation {
                spki_sha256: proven.to_vec(),
                ..resume_method()
            }),
            request_sha256: context.request_sha256.to_vec(),
            ..Leaf::default()
        };
        self.append_leaf(context, leaf);
        context.emit(Event::AgentChanged(agent));
        Ok(result)
    }

    fn ban_agent(
        &mut self,
        context: &mut ApplyContext<'_>,
        body: &BanAgent,
    ) -> Decision<CommandResult> {
        let agent = self.parse_agent_id(&body.agent_id)?;
        let Some(record) = self.record_ban(context, &agent, "") else {
            return Err(CommandRefusal::no_agent(agent));
        };
        self.extend_ban(context, &agent);
        Ok(CommandResult {
            node: Some(record),
            ..CommandResult::default()
        })
    }

    /// Bans one agent, and returns its record. `reason` is empty if an operator named this agent.
    fn record_ban(
        &mut self,
        context: &mut ApplyContext<'_>,
        agent: &SpiffeId,
        reason: &str,
    ) -> Option<AttestedNode> {
        self.log_agent_change(agent, None);
        let record = self.nodes.update(agent, |record| {
            record.banned = true;
            record.current_serial.clear();
            record.pending_serial.clear();
        });
        let record = record?.clone();
        // Otherwise the agent could attest again with its join token.
        self.tokens.expire_for_agent(agent, context.now);
        let leaf = Leaf {
            attestation: self.banned_evidence(agent),
            reason: reason.to_owned(),
            ..leaf_with_subject(context, "agent.ban", agent.to_string())
        };
        self.append_leaf(context, leaf);
        context.emit(Event::AgentBanned(agent.clone()));
        Some(record)
    }

    /// A ban also applies to the agent's certificate, Kubernetes node or instance under any other ID. The audit leaf
    /// records it, so that a restore can reapply the ban.
    fn banned_evidence(&self, agent: &SpiffeId) -> Option<Attestation> {
        let node = self.nodes.get(agent);
        let node = node.filter(|_| self.format_version() >= FORMAT_GUARDS)?;
        let mut selectors = node.selectors.iter();
        let selector = selectors.find(|one| self.is_machine_selector(one));
        let instance = instance_name(&node.record.instance).map(str::to_owned);
        let mut shown = vec![selector.map(ToString::to_string).or(instance)?];
        shown.extend(
            self.node_name_selector(&node.selectors)
                .map(ToString::to_string),
        );
        Some(Attestation {
            method: node.record.attestation_type.clone(),
            shown,
            ..Attestation::default()
        })
    }

    fn evict_agent(
        &mut self,
        context: &mut ApplyContext<'_>,
        body: &EvictAgent,
    ) -> Decision<CommandResult> {
        let agent = self.parse_agent_id(&body.agent_id)?;
        if self.nodes.get(&agent).is_none() {
            return Err(CommandRefusal::no_agent(agent));
        }
        self.record_unban(context, body)?;
        Ok(CommandResult {
            node: self.remove_agent(context, agent, ""),
            ..CommandResult::default()
        })
    }

    /// Evicts an agent, and returns its record. `reason` is empty if an operator asked for the eviction.
    pub(crate) fn remove_agent(
        &mut self,
        context: &mut ApplyContext<'_>,
        agent: SpiffeId,
        reason: &str,
    ) -> Option<AttestedNode> {
        // Append the leaf before removing the record, because the path is treated as a secret again once the record is
        // gone.
        let leaf = Leaf {
            reason: reason.to_owned(),
            ..leaf_with_subject(context, "agent.evict", agent.to_string())
        };
        self.append_leaf(context, leaf);
        let node = self.delete_agent_record(context, &agent, "agent.evict");
        self.deny_agent_readmission(&agent, context.now);
        context.emit(Event::AgentRemoved(agent));
        node
    }

    /// Deletes an agent's record, with its join token and the token's aliases.
    fn delete_agent_record(
        &mut self,
        context: &mut ApplyContext<'_>,
        agent: &SpiffeId,
        reason: &str,
    ) -> Option<AttestedNode> {
        self.delete_token_aliases(context, agent, reason);
        self.tokens.expire_for_agent(agent, context.now);
        self.log_agent_change(agent, None);
        let node = self.nodes.remove(agent).map(|node| node.record);
        if self.format_version() >= FORMAT_PENDING_AGENTS {
            self.use_pending_id_in_entries(context, agent);
        }
        node
    }

    pub(crate) fn acknowledge_bundle(
        &mut self,
        body: &AcknowledgeBundle,
        now: Timestamp,
    ) -> Decision<CommandResult> {
        if body.acknowledgements.len() > ACKNOWLEDGEMENT_BATCH_MAX {
            return Err(CommandRefusal::too_many_acknowledgements(
                ACKNOWLEDGEMENT_BATCH_MAX,
            ));
        }
        let items = body
            .acknowledgements
            .iter()
            .map(|item| self.acknowledge(item, now))
            .collect();
        Ok(CommandResult {
            items,
            ..CommandResult::default()
        })
    }

    fn acknowledge(
        &mut self,
        item: &acknowledge_bundle::Acknowledgement,
        now: Timestamp,
    ) -> ItemResult {
        match self.try_acknowledge(item, now) {
            Ok(()) => ItemResult::default(),
            Err(refused) => refused.into_item_result(0),
        }
    }

    fn try_acknowledge(
        &mut self,
        item: &acknowledge_bundle::Acknowledgement,
        now: Timestamp,
    ) -> Decision<()> {
        let agent = self.parse_agent_id(&item.agent_id)?;
        self.nodes.active_agent(&agent)?;
        if !item.presented_serial.is_empty() {
            if let Some(record) = self.agent_record(&agent)
                && record.pending_serial == item.presented_serial
            {
                self.nodes.promote_pending_svid(&agent);
                self.log_agent_svid_update(&agent);
            }
            return Ok(());
        }
        let newest = self.bundle_sequence();
        if item.sequence > newest {
            let detail = format!(
                "bundle {} does not exist yet; the newest is {newest}",
                item.sequence
            );
            return Err(CommandRefusal::invalid(detail));
        }
        self.record_renewal_progress(&agent, item, now);
        if item.awaits_capacity {
            return Ok(());
        }
        let replaces = self.format_version() >= FORMAT_AUTHORITY_REPLACEMENT;
        let names_keys = self.format_version() >= crate::core::format::FORMAT_POST_QUANTUM;
        let names_hosts = self.format_version() >= FORMAT_RELEASE_0_3;
        let position = self.position().to_sequence_number();
        self.nodes.update(&agent, |record| {
            // A streaming agent reports the bundle that it is serving. A poll confirms only that the response to the
            // previous poll was received.
            let served = if item.streams {
                item.sequence
            } else {
                std::mem::replace(&mut record.delivered_bundle_sequence, item.sequence)
            };
            record.acknowledged_bundle_sequence = record.acknowledged_bundle_sequence.max(served);
            record.streams = item.streams;
            record.post_quantum = names_keys && item.post_quantum;
            if replaces {
                let said = item.replaced_sequence.min(position);
                record.replaced_sequence = record.replaced_sequence.max(said);
                if !item.version.is_empty() && item.configured_pin.len() <= PIN_MAX {
                    record.configured_pin.clone_from(&item.configured_pin);
                }
            }
            if item.version.len() <= VERSION_MAX {
                record.agent_version.clone_from(&item.version);
            }
            if names_hosts && !item.version.is_empty() && item.host.len() <= HOST_MAX {
                record.host.clone_from(&item.host);
            }
        });
        Ok(())
    }

    /// Parses the ID of an agent of this trust domain.
    pub(crate) fn parse_agent_id(&self, text: &str) -> Decision<SpiffeId> {
        let id =
            SpiffeId::parse(text).map_err(|error| CommandRefusal::invalid(error.to_string()))?;
        if !id.is_agent() || !id.is_member_of(self.require_trust_domain()?) {
            return Err(CommandRefusal::invalid(format!(
                "{id} is not an agent of this trust domain"
            )));
        }
        Ok(id)
    }
}

/// Makes the pending SVID and its key current once the agent has presented that SVID. The previous SVID and key are
/// invalidated.
fn promote_pending_svid(record: &mut AttestedNode) {
    record.current_serial = std::mem::take(&mut record.pending_serial);
    record.key_spki_sha256 = std::mem::take(&mut record.pending_key_spki_sha256);
}

fn node_selectors(body: &AttestNode) -> Decision<Selectors> {
    if body.selectors.len() > NODE_SELECTORS_MAX {
        return Err(CommandRefusal::too_many_selectors(NODE_SELECTORS_MAX));
    }
    selectors_from_state("selectors", &body.selectors)
        .map_err(|error| CommandRefusal::invalid(error.full_message()))
}

/// Returns the audit event for a node that attests with a new key without proving possession of the old key. Either the
/// node lost its disk, or another process on it has replaced the agent.
fn key_replacement_leaf(
    context: &ApplyContext<'_>,
    old: &AttestedNode,
    body: &AttestNode,
) -> Option<Leaf> {
    let known = [&old.key_spki_sha256, &old.pending_key_spki_sha256];
    let is_known = |key: &Vec<u8>| !key.is_empty() && known.contains(&key);
    let is_continued = is_known(&body.csr_spki_sha256) || is_known(&body.presented_key_sha256);
    if is_continued || old.agent_id.is_empty() || !is_binding_method(&body.attestation_type) {
        return None;
    }
    let action = "agent.replace-key";
    let key = |hash: &[u8]| Some(Fields::default().hex("key_sha256", hash));
    let (before, after) = (key(&old.key_spki_sha256), key(&body.csr_spki_sha256));
    Some(Leaf {
        change: Some(diff(action, &body.agent_id, before, after)),
        ..leaf_with_subject(context, action, body.agent_id.clone())
    })
}

fn resume_method() -> Attestation {
    Attestation {
        method: "resume".to_owned(),
        ..Attestation::default()
    }
}

/// Builds the audit leaf for an attestation, marked as accepted by default.
pub(crate) fn attestation_leaf(context: &ApplyContext<'_>, body: &AttestNode) -> Leaf {
    Leaf {
        action: "agent.attest".to_owned(),
        subject: body.agent_id.clone(),
        attestation: Some(Attestation {
            method: body.attestation_type.clone(),
            spki_sha256: body.csr_spki_sha256.clone(),
            evidence_sha256: body.evidence_sha256.clone(),
            selectors: u32::try_from(body.selectors.len()).unwrap_or(u32::MAX),
            ..Attestation::default()
        }),
        request_sha256: context.request_sha256.to_vec(),
        ..Leaf::default()
    }
}

/// Read access. Lists are sorted by key.
impl State {
    /// The record of this agent, banned or not.
    #[must_use]
    pub fn agent_record(&self, agent: &SpiffeId) -> Option<&AttestedNode> {
        self.nodes.get(agent).map(|node| &node.record)
    }

    /// Returns true if the agent is attested and not banned.
    #[must_use]
    pub fn is_active_agent(&self, agent: &SpiffeId) -> bool {
        self.nodes.get_active(agent).is_some()
    }

    /// The records of all agents.
    pub fn agent_records(&self) -> impl ExactSizeIterator<Item = &AttestedNode> {
        self.nodes.iter().map(|(_, node)| &node.record)
    }

    /// Returns the number of agents that keep a stream open to a server while running, including departed ones.
    #[must_use]
    pub fn streaming_agent_count(&self) -> usize {
        let departed = self.departed_agent_count().streaming;
        self.present_agent_count()
            .streaming
            .saturating_add(departed)
    }

    /// Iterates over the agent records with IDs greater than `after`, for pagination.
    pub fn agent_records_after(
        &self,
        after: Option<&SpiffeId>,
    ) -> impl Iterator<Item = &AttestedNode> {
        self.nodes.iter_after(after)
    }
}
