//! Limits the agent records of a connected Kubernetes cluster, whose admin can invent any number of nodes.
//!
//! At the limit, a new node replaces an expired one, so the nodes that an autoscaler has removed never fill the cluster.

use std::time::Duration;

use mintmark_identity::clock::Timestamp;
use mintmark_identity::spiffe_id::SpiffeId;
use mintmark_proto::mintmark::state::v1::AttestedNode;

use crate::State;
use crate::core::apply_context::{ApplyContext, leaf_with_subject};
use crate::core::event::Event;
use crate::core::format::FORMAT_MACHINE_BANS;
use crate::core::refusals::{CommandRefusal, Decision};
use crate::kubernetes::connected_cluster::cluster_of_agent;

/// Maximum number of agents of a connected cluster: 10,000 nodes can be replaced twice within an agent SVID's TTL.
pub const CLUSTER_NODES_MAX: usize = 30_000;

/// How long an agent that has attested may wait for its SVID without counting as expired.
const FIRST_SVID_WAIT: Duration = Duration::from_secs(300);

/// Removing a banned agent would lift its ban.
fn is_replaceable(record: &AttestedNode, now: Timestamp) -> bool {
    let age = now.since(Timestamp::from_unix_millis(record.attested_at_ms));
    !record.banned && record.svid_not_after_ms < now.unix_millis() && age > FIRST_SVID_WAIT
}

impl State {
    /// Checks that an agent's cluster has room for it. Returns the expired agent that it must replace, if any.
    pub(super) fn check_node_limit(
        &self,
        agent: &SpiffeId,
        now: Timestamp,
    ) -> Decision<Option<SpiffeId>> {
        let is_limited =
            self.format_version() >= FORMAT_MACHINE_BANS && self.nodes.get(agent).is_none();
        let cluster = cluster_of_agent(agent)
            .filter(|name| is_limited && self.connected_cluster(name).is_some());
        let count = |name: &str| self.nodes.by_cluster.count(&name.to_owned());
        let Some(cluster) = cluster.filter(|name| count(name) >= CLUSTER_NODES_MAX) else {
            return Ok(None);
        };
        // A cluster's IDs are adjacent. Starting at the new ID avoids passing the same running nodes in every search.
        let is_own = |id: &SpiffeId| cluster_of_agent(id) == Some(cluster);
        let after = self.nodes.by_id.range::<SpiffeId, _>(agent..);
        let before = self.nodes.by_id.range::<SpiffeId, _>(..agent).rev();
        let mut own = after
            .take_while(|(id, _)| is_own(id))
            .chain(before.take_while(|(id, _)| is_own(id)));
        match own.find(|(_, node)| is_replaceable(&node.record, now)) {
            Some((expired, _)) => Ok(Some(expired.clone())),
            None => Err(CommandRefusal::cluster_has_too_many_nodes(
                cluster,
                CLUSTER_NODES_MAX,
            )),
        }
    }

    /// Unlike an eviction, this withdraws no access. Recording it as one would let a cluster's turnover crowd real
    /// evictions out of the state, and exceed the number that a restore can replay.
    pub(super) fn remove_expired_agent(&mut self, context: &mut ApplyContext<'_>, agent: SpiffeId) {
        let leaf = leaf_with_subject(context, "agent.expire", agent.to_string());
        self.append_leaf(context, leaf);
        self.log_agent_change(&agent, None);
        self.nodes.remove(&agent);
        context.emit(Event::AgentRemoved(agent));
    }
}
