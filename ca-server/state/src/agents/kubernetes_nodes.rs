//! Follows a Kubernetes node that is deleted and registers again, which keeps its name but changes its UID.
//!
//! The name is verified, because a kubelet's credentials are issued for it. But clouds give the names of terminated
//! machines to new ones, so a name never grants anything, and never bans a node that has already attested.

use mintmark_identity::node_attestors::AttestorKind;
use mintmark_identity::selector::{Selector, Selectors};
use mintmark_identity::spiffe_id::SpiffeId;
use mintmark_proto::mintmark::audit::v1::Leaf;
use mintmark_proto::mintmark::raft::v1::{CommandResult, ReplaceKubernetesNode};
use mintmark_proto::mintmark::state::v1::AttestedNode;

use super::AttestedAgent;
use crate::State;
use crate::core::after_restore::AfterRestore;
use crate::core::apply_context::{ApplyContext, leaf_with_subject};
use crate::core::command::{Apply, Needs, ReplicatedCommand, Review, Rules, Sender};
use crate::core::event::Event;
use crate::core::format::FORMAT_REJOINED_NODES;
use crate::governance::privilege::future_nodes::node_uid;
use crate::kubernetes::connected_cluster::cluster_of_agent;

const METHOD: &str = AttestorKind::K8sPsat.name();
const NAME_PREFIX: &str = "agent_node_name:";
const ACTION: &str = "agent.replace-node";

impl State {
    /// Returns true if this selector names a Kubernetes node, and the cluster's format links agents by that name.
    #[must_use]
    pub fn is_node_name_selector(&self, selector: &Selector) -> bool {
        self.format_version() >= FORMAT_REJOINED_NODES
            && selector.kind() == METHOD
            && selector.value().starts_with(NAME_PREFIX)
    }

    pub(super) fn node_name_selector<'a>(&self, selectors: &'a Selectors) -> Option<&'a Selector> {
        selectors.iter().find(|one| self.is_node_name_selector(one))
    }

    fn agents_of_named_node(
        &self,
        cluster: &str,
        name: &Selector,
    ) -> Vec<(&SpiffeId, &AttestedAgent)> {
        let ids = self.nodes.by_selector.get(name);
        ids.filter(|id| cluster_of_agent(id) == Some(cluster))
            .filter_map(|id| Some((id, self.nodes.get(id)?)))
            .collect()
    }

    /// Returns the agents of all nodes that have had the same name in the same cluster as this agent's node.
    pub(super) fn agents_with_same_node_name(
        &self,
        agent: &SpiffeId,
        selectors: &Selectors,
    ) -> impl Iterator<Item = (&SpiffeId, &AttestedNode)> + use<'_> {
        let node = cluster_of_agent(agent).zip(self.node_name_selector(selectors));
        let agents = node.map(|(cluster, name)| self.agents_of_named_node(cluster, name));
        agents
            .into_iter()
            .flatten()
            .map(|(id, one)| (id, &one.record))
    }

    /// Returns the agents that attested on an earlier node of this name, and have not been told so.
    #[must_use]
    pub fn agents_of_replaced_node(&self, node: &ReplaceKubernetesNode) -> Vec<SpiffeId> {
        let name = format!("{METHOD}:{NAME_PREFIX}{}", node.name).parse().ok();
        let Some(name) = name.filter(|one| self.is_node_name_selector(one)) else {
            return Vec::new();
        };
        let agents = self.agents_of_named_node(&node.cluster, &name).into_iter();
        agents
            .filter(|(_, one)| !one.record.banned && !one.record.node_replaced)
            .filter(|(_, one)| one.selectors.iter().find_map(node_uid) != Some(&node.uid))
            .map(|(id, _)| id.clone())
            .collect()
    }

    fn replace_kubernetes_node(
        &mut self,
        context: &mut ApplyContext<'_>,
        node: &ReplaceKubernetesNode,
    ) {
        for agent in self.agents_of_replaced_node(node) {
            self.nodes
                .update(&agent, |record| record.node_replaced = true);
            self.append_leaf(
                context,
                leaf_with_subject(context, ACTION, agent.to_string()),
            );
            context.emit(Event::AgentChanged(agent));
        }
    }
}

impl ReplicatedCommand for ReplaceKubernetesNode {
    const APPLY: Apply<Self> = |state, context, node| {
        state.replace_kubernetes_node(context, node);
        Ok(CommandResult::default())
    };

    fn rules(&self) -> Rules<'_> {
        Rules {
            min_format: FORMAT_REJOINED_NODES,
            senders: vec![Sender::Server],
            permission: Needs::NoRole,
            review: Review::Exempt,
            after_restore: AfterRestore::TakesNothingAway,
        }
    }

    fn audit_event(&self, context: &ApplyContext<'_>) -> Leaf {
        leaf_with_subject(context, ACTION, String::new())
    }
}
