//! Applies the bans, evictions and SVIDs of the period lost in a restore to the agents' records.
//!
//! `epoch` validates them first.

use mintmark_identity::clock::Timestamp;
use mintmark_identity::selector::Selector;
use mintmark_identity::spiffe_id::SpiffeId;
use mintmark_identity::x509pop::is_certificate_selector;
use mintmark_proto::convert::ids::selectors_to_state;
use mintmark_proto::mintmark::audit::v1::Leaf;
use mintmark_proto::mintmark::raft::v1::{AdoptAgent, BanAgent, CommandResult};
use mintmark_proto::mintmark::state::v1::AttestedNode;

use crate::State;
use crate::agents::{AttestedAgent, JOIN_TOKEN_METHOD};
use crate::core::apply_context::ApplyContext;
use crate::core::refusals::Decision;

impl State {
    /// Stores a banned record even if the agent is unknown, because an eviction alone would not prevent it from
    /// attesting again.
    pub(crate) fn restore_ban(
        &mut self,
        context: &mut ApplyContext<'_>,
        agent: &SpiffeId,
        [machine, node_name]: [Option<Selector>; 2],
    ) -> Decision<CommandResult> {
        let known = self.nodes.get(agent).cloned();
        let mut node = known.unwrap_or_else(|| unknown_agent(agent, context.now));
        if let Some(machine) = machine {
            // The agent may have re-attested with a newer certificate in the meantime.
            if !self.has_guarded_ban(agent) {
                node.selectors.retain(|one| !self.is_machine_selector(one));
            }
            // An existing ban must stay with its machine. It can cover several certificates, but only one node.
            let has_machine = node
                .selectors
                .iter()
                .any(|one| self.is_machine_selector(one));
            if !has_machine || is_certificate_selector(&machine) {
                node.selectors.insert(machine);
            }
            if self.node_name_selector(&node.selectors).is_none() {
                node.selectors.extend(node_name);
            }
            node.record.selectors = selectors_to_state(&node.selectors);
        }
        self.log_agent_change(agent, Some(&node.selectors));
        self.nodes.put(agent.clone(), node);
        self.use_joined_id_in_entries(context, agent);
        let agent_id = agent.to_string();
        self.ban_agent(context, &BanAgent { agent_id })
    }

    /// Appends the leaf for an eviction, unless the agent still has a record.
    pub(crate) fn record_lost_eviction(
        &mut self,
        context: &mut ApplyContext<'_>,
        agent: &SpiffeId,
        leaf: Leaf,
    ) {
        if self.nodes.get(agent).is_some() {
            return;
        }
        // Add a temporary record, because audit events redact the ID of a join-token agent that has no record. This
        // agent's token has already been used, so it is no longer secret.
        let record = unknown_agent(agent, context.now);
        self.nodes.put(agent.clone(), record);
        self.append_leaf(context, leaf);
        self.nodes.remove(agent);
    }

    /// Makes the presented SVID the agent's current one, and returns the agent's record.
    pub(crate) fn record_lost_svid(
        &mut self,
        agent: &SpiffeId,
        body: &AdoptAgent,
        now: Timestamp,
    ) -> AttestedNode {
        let old = self.nodes.get(agent).cloned();
        let mut node = old.unwrap_or_else(|| unknown_agent(agent, now));
        node.record = AttestedNode {
            key_spki_sha256: body.key_spki_sha256.clone(),
            pending_key_spki_sha256: Vec::new(),
            current_serial: body.serial.clone(),
            pending_serial: Vec::new(),
            svid_not_after_ms: node.record.svid_not_after_ms.max(body.not_after_ms),
            last_issued_at_ms: body.issued_at_ms,
            ..node.record
        };
        let record = node.record.clone();
        self.log_agent_change(agent, Some(&node.selectors));
        self.log_agent_svid_update(agent);
        self.nodes.put(agent.clone(), node);
        record
    }
}

/// Builds the record of an agent that attested during the lost period. Its selectors are unknown.
fn unknown_agent(agent: &SpiffeId, now: Timestamp) -> AttestedAgent {
    let method = agent.path().split('/').nth(3).unwrap_or_default();
    AttestedAgent {
        record: AttestedNode {
            agent_id: agent.to_string(),
            attestation_type: method.to_owned(),
            // Every method except join tokens can re-attest, even with a new key.
            can_reattest: method != JOIN_TOKEN_METHOD,
            attested_at_ms: now.unix_millis(),
            ..AttestedNode::default()
        },
        selectors: Default::default(),
    }
}
