//! Cloud VMs that have joined.
//!
//! A cloud identity document can be replayed, so it is accepted only from an instance that has never joined. Because
//! the document does not expire, the record of the join outlives the instance's agent. Only [`ReadmitInstance`] removes
//! the record.

use std::collections::BTreeSet;

use mintmark_governance::role::Permission;
use mintmark_identity::clock::Timestamp;
use mintmark_identity::spiffe_id::SpiffeId;
use mintmark_proto::mintmark::audit::v1::{Change, Leaf};
use mintmark_proto::mintmark::raft::v1::{
    Actor, AttestNode, BanAgent, CommandResult, PruneAgents, ReadmitInstance, RestoreInstance,
};
use mintmark_proto::mintmark::state::v1::AttestedNode;
use sha2::{Digest as _, Sha256};

use super::AttestedAgent;
use crate::State;
use crate::agents::AttestedAgents;
use crate::audit::changes::{Fields, created};
use crate::core::after_restore::{AfterRestore, Withdrawal};
use crate::core::apply_context::{ApplyContext, leaf_with_subject};
use crate::core::command::{
    Apply, Needs, ReplicatedCommand, Review, ReviewedCommand, Rules, Sender, When,
};
use crate::core::format::{FORMAT_FUTURE_NODES, FORMAT_TOKENLESS_JOINS};
use crate::core::refusals::{CommandRefusal, Decision};
use crate::governance::privilege::future_nodes::ReturningNode;
use crate::governance::privilege::relations::Budget;

/// Maximum length of an instance, with its lookup hint.
const INSTANCE_MAX: usize = 512;

/// Maximum number of agents in one [`PruneAgents`].
const PRUNED_AGENTS_MAX: usize = 1_000;

/// The instances that have joined. They are stored as truncated hashes, because an autoscaling fleet accumulates
/// millions of instances over the years.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(crate) struct JoinedInstances(BTreeSet<[u8; 16]>);

impl JoinedInstances {
    pub(crate) fn encode(&self) -> Vec<u8> {
        self.0.iter().flatten().copied().collect()
    }

    pub(crate) fn decode(bytes: &[u8]) -> Option<Self> {
        let (hashes, rest) = bytes.as_chunks();
        rest.is_empty()
            .then(|| Self(hashes.iter().copied().collect()))
    }
}

fn hash(name: &str) -> [u8; 16] {
    let digest = Sha256::digest(name);
    digest.first_chunk().copied().unwrap_or_default()
}

/// Strips the lookup hint from an instance. Returns `None` for a node that is not a cloud VM.
pub(super) fn instance_name(instance: &str) -> Option<&str> {
    instance.split('#').next().filter(|name| !name.is_empty())
}

/// Names appear in suggested shell commands, so they must not contain special characters.
fn check_name(name: &str) -> Decision<()> {
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "-._/:".contains(c);
    if name.len() <= INSTANCE_MAX && name.contains(':') && name.chars().all(is_plain) {
        return Ok(());
    }
    Err(CommandRefusal::invalid(
        "an instance has the form METHOD:NAME; copy it from the refusal in its agent's log",
    ))
}

/// Evicting the instance's agent first must not hide what the readmission leads to.
fn readmitted_node<'a>(
    body: &'a ReadmitInstance,
    known: Option<(&'a SpiffeId, &'a AttestedAgent)>,
) -> ReturningNode<'a> {
    match known {
        Some((agent, node)) => node.returning_as(agent),
        None => ReturningNode::OfMethod(body.instance.split(':').next().unwrap_or_default()),
    }
}

impl State {
    /// Checks an attestation against the instance's history, regardless of which agent ID the instance used before.
    pub(super) fn check_instance(&self, agent: &SpiffeId, body: &AttestNode) -> Decision<()> {
        let name = instance_name(&body.instance).unwrap_or_default();
        check_name(name)?;
        if body.instance.len() > INSTANCE_MAX {
            return Err(CommandRefusal::invalid("the instance is too long"));
        }
        let agents = || self.nodes.agents_of_instance(name);
        if let Some((banned, _)) = agents().find(|(_, node)| node.record.banned) {
            return Err(CommandRefusal::agent_banned(banned));
        }
        if body.can_reattest {
            return Ok(());
        }
        if let Some((fresh, _)) = agents().find(|(_, node)| node.record.can_reattest) {
            return Err(CommandRefusal::agent_not_replaceable(fresh));
        }
        match self.nodes.get(agent).map(|node| &node.record) {
            Some(old) if old.can_reattest || instance_name(&old.instance) != Some(name) => {
                Err(CommandRefusal::agent_not_replaceable(agent))
            }
            // The response to the first attempt was lost.
            Some(old) if old.key_spki_sha256 == body.csr_spki_sha256 => Ok(()),
            None if !self.instances.0.contains(&hash(name)) => Ok(()),
            _ => Err(CommandRefusal::evidence_used(name)),
        }
    }

    /// Records that an instance has joined. The audit event allows a restore to recreate this record.
    pub(super) fn record_instance(&mut self, context: &mut ApplyContext<'_>, name: &str) {
        if self.instances.0.insert(hash(name)) {
            let leaf = leaf_with_subject(context, "instance.join", name.to_owned());
            self.append_leaf(context, leaf);
        }
    }

    fn readmit_instance(
        &mut self,
        context: &mut ApplyContext<'_>,
        body: &ReadmitInstance,
    ) -> Decision<CommandResult> {
        check_name(&body.instance)?;
        let mut agents = Vec::new();
        for (agent, node) in self.nodes.agents_of_instance(&body.instance) {
            if node.record.banned {
                return Err(CommandRefusal::readmission_of_banned(agent));
            }
            if node.record.can_reattest {
                return Err(CommandRefusal::readmission_of_fresh(agent));
            }
            agents.push(agent.clone());
        }
        if !self.instances.0.remove(&hash(&body.instance)) {
            return Err(CommandRefusal::instance_not_joined(&body.instance));
        }
        self.append_leaf(context, body.audit_event(context));
        let known = agents
            .first()
            .and_then(|agent| Some((agent, self.nodes.get(agent)?.clone())));
        let node = readmitted_node(body, known.as_ref().map(|(agent, node)| (*agent, node)));
        self.void_requests_with_new_nodes(context, Some(node));
        for agent in agents {
            self.remove_agent(context, agent, "readmitted");
        }
        Ok(CommandResult::default())
    }

    fn restore_instance(
        &mut self,
        context: &mut ApplyContext<'_>,
        body: &RestoreInstance,
    ) -> Decision<CommandResult> {
        check_name(&body.instance)?;
        let banned = Some(&body.banned_agent_id).filter(|id| !id.is_empty());
        let banned = banned.map(|id| self.parse_agent_id(id)).transpose()?;
        // Moving the record to this instance would lift the ban on its own.
        if let Some(agent) = banned.as_ref().filter(|agent| self.has_guarded_ban(agent))
            && let Some(node) = self.nodes.get(agent)
            && super::machines::machine_name(agent, &node.record.instance, &node.selectors)
                .is_some()
            && instance_name(&node.record.instance) != Some(&body.instance)
        {
            return Err(CommandRefusal::banned_on_other_instance(agent));
        }
        self.record_instance(context, &body.instance);
        let Some(agent) = banned else {
            return Ok(CommandResult::default());
        };
        let known = self.nodes.get(&agent).cloned();
        let mut node = known.unwrap_or_else(|| AttestedAgent {
            record: AttestedNode {
                agent_id: agent.to_string(),
                attestation_type: body.instance.split(':').take(1).collect(),
                attested_at_ms: context.now.unix_millis(),
                ..AttestedNode::default()
            },
            selectors: Default::default(),
        });
        node.record.instance.clone_from(&body.instance);
        let agent_id = agent.to_string();
        self.nodes.put(agent, node);
        self.ban_agent(context, &BanAgent { agent_id })
    }

    fn prune_agents(
        &mut self,
        context: &mut ApplyContext<'_>,
        body: &PruneAgents,
    ) -> Decision<CommandResult> {
        if body.agents.len() > PRUNED_AGENTS_MAX {
            return Err(CommandRefusal::too_many_records(PRUNED_AGENTS_MAX));
        }
        for item in &body.agents {
            // Skip banned agents, because eviction would lift the ban, and agents that have attested again, because
            // their machines cannot have been terminated.
            let is_unchanged = |agent: &SpiffeId| {
                let node = self.nodes.get_active(agent);
                node.is_some_and(|node| node.record.attested_at_ms == item.attested_at_ms)
            };
            if let Some(agent) = SpiffeId::parse(&item.agent_id).ok().filter(is_unchanged) {
                self.remove_agent(context, agent, "terminated");
            }
        }
        Ok(CommandResult::default())
    }
}

impl ReplicatedCommand for ReadmitInstance {
    const APPLY: Apply<Self> = State::readmit_instance;

    fn rules(&self) -> Rules<'_> {
        Rules {
            min_format: FORMAT_TOKENLESS_JOINS,
            senders: vec![Sender::Server, Sender::Admin],
            permission: Needs::Everywhere(Permission::GrantPrivileges),
            review: Review::Required(self),
            after_restore: AfterRestore::Replayed(&[Withdrawal::AgentEviction]),
        }
    }

    fn audit_event(&self, context: &ApplyContext<'_>) -> Leaf {
        leaf_with_subject(context, "instance.readmit", self.instance.clone())
    }
}

impl ReviewedCommand for ReadmitInstance {
    /// The machine's selectors are unknown until it attests, so it may match any node alias.
    const CRITICAL: When<Self> = When::Always;
    const GOVERNED_BY_POLICY: When<Self> = When::Always;
    const ALLOWED_IN_EMERGENCY: When<Self, Timestamp> = When::Never;

    fn affected_objects(&self, state: &State) -> Decision<Vec<u8>> {
        // A pending request must not evict an agent that joined after another readmission.
        let agents = state.nodes.agents_of_instance(&self.instance);
        let times = agents.flat_map(|(_, node)| node.record.attested_at_ms.to_be_bytes());
        Ok(times.collect())
    }

    fn changes(&self, state: &State, _: &Actor) -> Vec<Change> {
        let agents = || state.nodes.agents_of_instance(&self.instance);
        let fields = Fields::default().list("evicts", agents().map(|(agent, _)| agent));
        let mut change = created("instance.readmit", &self.instance, fields);
        if state.format_version() >= FORMAT_FUTURE_NODES {
            let node = readmitted_node(self, agents().next());
            change.fields.extend(state.reach_of_returning_node(node));
        } else if let Some((agent, node)) = agents().next() {
            let reach = state.reach_of_node(agent, &node.selectors, &mut Budget::default());
            change.fields.extend(reach);
        }
        vec![change]
    }
}

impl ReplicatedCommand for RestoreInstance {
    const APPLY: Apply<Self> = State::restore_instance;

    fn rules(&self) -> Rules<'_> {
        Rules {
            min_format: FORMAT_TOKENLESS_JOINS,
            senders: vec![Sender::Server, Sender::Admin],
            permission: Needs::Everywhere(Permission::RevokeAccess),
            review: Review::Exempt,
            after_restore: AfterRestore::Replayed(&[
                Withdrawal::InstanceJoin,
                Withdrawal::AgentBan,
            ]),
        }
    }

    fn audit_event(&self, context: &ApplyContext<'_>) -> Leaf {
        leaf_with_subject(context, "instance.join", self.instance.clone())
    }
}

impl ReplicatedCommand for PruneAgents {
    const APPLY: Apply<Self> = State::prune_agents;

    fn rules(&self) -> Rules<'_> {
        Rules {
            min_format: FORMAT_TOKENLESS_JOINS,
            senders: vec![Sender::Server],
            permission: Needs::NoRole,
            review: Review::Exempt,
            after_restore: AfterRestore::Replayed(&[Withdrawal::AgentEviction]),
        }
    }

    fn audit_event(&self, context: &ApplyContext<'_>) -> Leaf {
        leaf_with_subject(context, "agent.evict", String::new())
    }
}

impl AttestedAgents {
    fn agents_of_instance<'a>(
        &'a self,
        name: &str,
    ) -> impl Iterator<Item = (&'a SpiffeId, &'a AttestedAgent)> + use<'a> {
        let ids = self.by_instance.get(&name.to_owned());
        ids.filter_map(|id| Some((id, self.get(id)?)))
    }
}
