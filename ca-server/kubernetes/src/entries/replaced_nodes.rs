//! Hands the entries of a node that has registered again over to its new agent ID.

use mintmark_identity::entry::EntryId;
use mintmark_proto::mintmark::raft::v1::{Actor, ReplaceKubernetesNode, command};

use super::view::KubernetesView;
use super::{EntryReconciler, OutcomesByGroup, RETRY_DELAY};
use crate::deletion_brake::DeletionBrake;

impl EntryReconciler {
    /// Tells the node's agent to attest again if its UID is outdated. The agent must know that before its entries move,
    /// and they must have moved by the time it has attested, so they go ahead of all other work.
    pub(super) async fn reconcile_node(
        &self,
        name: String,
        view: &mut KubernetesView,
        outcomes: &mut OutcomesByGroup,
        brake: &mut DeletionBrake<EntryId>,
    ) {
        let Some(uid) = view.nodes.get(&name).map(|node| node.metadata.uid.clone()) else {
            return;
        };
        let node = ReplaceKubernetesNode {
            cluster: self.cluster.as_str().to_owned(),
            name: name.clone(),
            uid,
        };
        if self
            .consensus
            .read(|state| state.agents_of_replaced_node(&node).is_empty())
        {
            return;
        }
        let (body, actor) = (
            command::Body::ReplaceKubernetesNode(node),
            Actor::server(self.consensus.node_id()),
        );
        if let Err(error) = self.consensus.propose(body, actor, None).await {
            tracing::debug!(%error, node = name, "failed to record a node's new UID; retrying");
            view.dirty_node_names.insert(name);
            tokio::time::sleep(RETRY_DELAY).await;
            return;
        }
        let others = std::mem::take(&mut view.dirty_groups);
        view.mark_pods(|pod| pod.node_name == name);
        while !view.dirty_groups.is_empty() {
            self.reconcile_batch(view, outcomes, brake).await;
        }
        view.dirty_groups = others;
    }
}
