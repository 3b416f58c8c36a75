//! Limits the agent records of a connected Kubernetes cluster, whose admin can invent any number of nodes.
//!
//! At the limit, a new node replaces a departed one, so the nodes that an autoscaler has removed never fill the cluster.

use mintmark_identity::clock::Timestamp;
use mintmark_identity::spiffe_id::SpiffeId;

use super::departures::has_departed;
use crate::State;
use crate::core::format::FORMAT_MACHINE_BANS;
use crate::core::refusals::{CommandRefusal, Decision};
use crate::kubernetes::connected_cluster::cluster_of_agent;

/// Maximum number of agents of a connected cluster: 10,000 nodes can be replaced twice within an agent SVID's TTL.
pub const CLUSTER_NODES_MAX: usize = 30_000;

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
        match own.find(|(_, node)| has_departed(&node.record, now)) {
            Some((expired, _)) => Ok(Some(expired.clone())),
            None => Err(CommandRefusal::cluster_has_too_many_nodes(
                cluster,
                CLUSTER_NODES_MAX,
            )),
        }
    }
}
