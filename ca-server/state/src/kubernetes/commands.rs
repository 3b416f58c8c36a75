//! The commands that connect and delete Kubernetes clusters.

use mintmark_governance::role::Permission;
use mintmark_identity::clock::Timestamp;
use mintmark_identity::spiffe_id::SpiffeId;
use mintmark_proto::mintmark::audit::v1::{Change, Leaf};
use mintmark_proto::mintmark::raft::v1::{
    Actor, CommandResult, ConnectKubernetesCluster, DeleteKubernetesCluster,
};
use mintmark_records::changes::objects::cluster_fields;
use prost::Message as _;

use crate::State;
use crate::audit::changes::diff;
use crate::core::after_restore::{AfterRestore, Withdrawal};
use crate::core::apply_context::{ApplyContext, leaf_with_subject};
use crate::core::command::{
    Apply, Needs, ReplicatedCommand, Review, ReviewedCommand, Rules, Sender, When,
};
use crate::core::event::Event;
use crate::core::format::{FORMAT_FUTURE_NODES, FORMAT_KUBERNETES_CLUSTERS};
use crate::core::refusals::{CommandRefusal, Decision};
use crate::kubernetes::connected_cluster::{ConnectedCluster, cluster_of_agent};

const CONNECT: &str = "kubernetes.connect";
const DELETE: &str = "kubernetes.delete";
/// Includes deleted clusters.
const CLUSTERS_MAX: usize = 1_000;

fn subject(name: &str) -> String {
    format!("kubernetes/{name}")
}

fn name_of(command: &ConnectKubernetesCluster) -> &str {
    command.cluster.as_ref().map_or("", |one| &one.name)
}

fn requested_cluster(command: &ConnectKubernetesCluster) -> Option<ConnectedCluster> {
    ConnectedCluster::new(command.cluster.clone()?, 0).ok()
}

/// Returns true if the command can only remove access from a connected cluster.
pub(crate) fn only_narrows(command: &ConnectKubernetesCluster, state: &State) -> bool {
    let both = requested_cluster(command).zip(state.connected_cluster(name_of(command)));
    both.is_some_and(|(new, old)| new.is_within(old))
}

fn active_agents(state: &State, cluster: &str) -> Vec<SpiffeId> {
    let agents = state.nodes.iter().filter(|(_, node)| !node.record.banned);
    let agents = agents.filter(|(id, _)| cluster_of_agent(id) == Some(cluster));
    agents.map(|(id, _)| id.clone()).collect()
}

impl ReplicatedCommand for ConnectKubernetesCluster {
    const APPLY: Apply<Self> = State::connect_kubernetes_cluster;

    fn rules(&self) -> Rules<'_> {
        Rules {
            min_format: FORMAT_KUBERNETES_CLUSTERS,
            senders: vec![Sender::Server, Sender::Admin],
            permission: Needs::Everywhere(Permission::GrantPrivileges),
            review: Review::Required(self),
            after_restore: AfterRestore::Replayed(&[Withdrawal::KubernetesAssignment]),
        }
    }

    fn audit_event(&self, context: &ApplyContext<'_>) -> Leaf {
        leaf_with_subject(context, CONNECT, subject(name_of(self)))
    }
}

impl ReviewedCommand for ConnectKubernetesCluster {
    /// Once the cluster is connected, its admin can obtain the assigned identities without further approval.
    const CRITICAL: When<Self> = When::If(|body, state| {
        state.format_version() < FORMAT_FUTURE_NODES || !only_narrows(body, state)
    });
    const GOVERNED_BY_POLICY: When<Self> = Self::CRITICAL;
    const ALLOWED_IN_EMERGENCY: When<Self, Timestamp> = When::Never;

    fn affected_objects(&self, state: &State) -> Decision<Vec<u8>> {
        let known = state.connected_cluster(name_of(self));
        let known = known.map(|known| known.encode().encode_to_vec());
        Ok(known.unwrap_or_default())
    }

    fn changes(&self, state: &State, _: &Actor) -> Vec<Change> {
        let known = state.connected_cluster(name_of(self));
        let known = known.filter(|known| !known.is_deleted());
        let before = known.map(|known| cluster_fields(known.spec()));
        let after = self.cluster.as_ref().map(cluster_fields);
        let mut change = diff(CONNECT, subject(name_of(self)), before, after);
        if state.format_version() >= FORMAT_FUTURE_NODES
            && !only_narrows(self, state)
            && let Some(new) = requested_cluster(self)
        {
            let current = known.filter(|known| known.has_connection_of(&new));
            change.fields.extend(state.reach_of_cluster(&new, current));
        }
        vec![change]
    }
}

impl ReplicatedCommand for DeleteKubernetesCluster {
    const APPLY: Apply<Self> = State::delete_kubernetes_cluster;

    fn rules(&self) -> Rules<'_> {
        Rules {
            min_format: FORMAT_KUBERNETES_CLUSTERS,
            senders: vec![Sender::Server, Sender::Admin],
            permission: Needs::Everywhere(Permission::RevokeAccess),
            review: Review::Exempt,
            after_restore: AfterRestore::Replayed(&[
                Withdrawal::KubernetesDeletion,
                Withdrawal::AgentEviction,
            ]),
        }
    }

    fn audit_event(&self, context: &ApplyContext<'_>) -> Leaf {
        leaf_with_subject(context, DELETE, subject(&self.name))
    }
}

impl State {
    fn connect_kubernetes_cluster(
        &mut self,
        context: &mut ApplyContext<'_>,
        body: &ConnectKubernetesCluster,
    ) -> Decision<CommandResult> {
        let spec = body.cluster.clone().unwrap_or_default();
        let cluster = ConnectedCluster::new(spec, context.now.unix_millis())?;
        let known = self.connected_cluster(cluster.name());
        if known.is_none() && self.kubernetes.0.len() >= CLUSTERS_MAX {
            return Err(CommandRefusal::clusters_full(CLUSTERS_MAX));
        }
        self.kubernetes.0.insert(cluster.name().to_owned(), cluster);
        self.append_leaf(context, body.audit_event(context));
        for agent in active_agents(self, name_of(body)) {
            self.log_agent_reset(&agent);
            context.emit(Event::AgentChanged(agent));
        }
        self.void_requests_with_new_nodes(context, None);
        Ok(CommandResult::default())
    }

    fn delete_kubernetes_cluster(
        &mut self,
        context: &mut ApplyContext<'_>,
        body: &DeleteKubernetesCluster,
    ) -> Decision<CommandResult> {
        let deleted = ConnectedCluster::deleted(&body.name, context.now.unix_millis())?;
        let known = self.connected_cluster(&body.name);
        let is_full = self.kubernetes.0.len() >= CLUSTERS_MAX;
        if known.map_or(!body.even_unknown || is_full, ConnectedCluster::is_deleted) {
            return Err(CommandRefusal::no_connected_cluster(&body.name));
        }
        self.kubernetes.0.insert(body.name.clone(), deleted);
        self.append_leaf(context, body.audit_event(context));
        // The records of banned agents are kept, so that reconnecting the cluster does not lift the ban.
        for agent in active_agents(self, &body.name) {
            self.remove_agent(context, agent, DELETE);
        }
        Ok(CommandResult::default())
    }
}
