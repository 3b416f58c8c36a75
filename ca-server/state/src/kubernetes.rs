//! Confines each connected Kubernetes cluster to its assignment.
//!
//! - A cluster's custom resources can change only its own entries and federations, and only within its assignment.
//! - A cluster's nodes cannot obtain identities outside its assignment, regardless of which entries they match. The
//!   cluster's admin controls the nodes' selectors, so a matching entry is not sufficient authorization.
//! - No SVIDs are issued for an entry that is no longer allowed, even if the leader has not deleted it yet.
//!
//! A cluster that has no record is assumed to be defined in the servers' configuration file, and is not confined. For
//! this reason, the record of a deleted cluster is retained.

pub(crate) mod commands;
pub(crate) mod connected_cluster;

use std::collections::BTreeMap;

use mintmark_identity::entry::{EntryId, RegistrationEntry};
use mintmark_identity::spiffe_id::SpiffeId;
use mintmark_proto::mintmark::raft::v1::Actor;
use mintmark_proto::mintmark::raft::v1::actor::Source;
use mintmark_proto::mintmark::raft::v1::command::Body;
use mintmark_proto::mintmark::state::v1::Snapshot;

use crate::State;
use crate::core::format::FORMAT_KUBERNETES_CLUSTERS;
use crate::core::refusals::{CommandRefusal, Decision};
use crate::core::snapshot::SnapshotError;
use crate::governance::privilege::sources::message;
use crate::governance::rights::ENTRIES_MAX_FOR_SCOPED_ROLES;
use crate::kubernetes::connected_cluster::{
    ConnectedCluster, cluster_of_agent, cluster_of_entry, federation_manager,
};

#[derive(Debug, Clone, PartialEq, Default)]
pub(crate) struct ConnectedClusters(BTreeMap<String, ConnectedCluster>);

impl ConnectedClusters {
    pub(crate) fn decode(snapshot: &Snapshot) -> Result<Self, SnapshotError> {
        let mut decoded = Self::default();
        for stored in &snapshot.kubernetes_clusters {
            let cluster = ConnectedCluster::decode(stored);
            let cluster = cluster.ok_or(SnapshotError::InvalidRecord("Kubernetes cluster"))?;
            decoded.0.insert(cluster.name().to_owned(), cluster);
        }
        Ok(decoded)
    }

    pub(crate) fn encode_into(&self, snapshot: &mut Snapshot) {
        snapshot.kubernetes_clusters = self.0.values().map(ConnectedCluster::encode).collect();
    }

    pub(crate) fn check_confined_deletion(&self, actor: &Actor, id: &EntryId) -> Decision<()> {
        let cluster = self.0.get(&actor.kubernetes_cluster);
        cluster.map_or(Ok(()), |cluster| cluster.check_owns_entry(id))
    }

    /// Checks a connected cluster's federation changes. The general federation rules then prevent a manager from
    /// modifying federations that it did not create.
    pub(crate) fn check_confined_federation(&self, actor: &Actor, body: &Body) -> Decision<()> {
        let Some(cluster) = self.0.get(&actor.kubernetes_cluster) else {
            return Ok(());
        };
        let (domain, manager) = match body {
            Body::PutFederation(put) => {
                cluster.check_federation(&put.trust_domain)?;
                (&put.trust_domain, &put.managed_by)
            }
            Body::RemoveFederation(remove) => (&remove.trust_domain, &remove.managed_by),
            _ => return Ok(()),
        };
        match *manager == federation_manager(cluster.name()) {
            true => Ok(()),
            false => Err(CommandRefusal::federation_not_assigned(
                domain,
                cluster.name(),
            )),
        }
    }

    /// Checks that no assignment prevents this agent's node from obtaining the entry's SVIDs and secrets.
    pub(crate) fn check_assignments(
        &self,
        agent: &SpiffeId,
        entry: &RegistrationEntry,
    ) -> Decision<()> {
        let manager = cluster_of_entry(&entry.id);
        if let Some(manager) = manager.and_then(|name| self.0.get(name)) {
            manager.check_entry(entry)?;
            // Without this check, an entry under a shared parent could become the default identity of another cluster's
            // pods.
            if cluster_of_agent(agent) != Some(manager.name()) {
                return Err(CommandRefusal::parent_not_of_cluster(agent, manager.name()));
            }
        }
        let Some(cluster) = self.connected_cluster_of(agent) else {
            return Ok(());
        };
        // Clusters may share identities, but must not obtain each other's DNS names or secrets.
        if manager.is_some() {
            cluster.check_owns_entry(&entry.id)?;
        }
        cluster.check_identity(&entry.spiffe_id)
    }

    pub(crate) fn check_cluster_not_deleted(&self, agent: &SpiffeId) -> Decision<()> {
        let cluster = self.connected_cluster_of(agent);
        cluster.map_or(Ok(()), ConnectedCluster::check_not_deleted)
    }

    fn connected_cluster_of(&self, agent: &SpiffeId) -> Option<&ConnectedCluster> {
        self.0.get(cluster_of_agent(agent)?)
    }
}

impl State {
    /// Returns the record of a Kubernetes cluster, even if the cluster has been deleted.
    #[must_use]
    pub fn connected_cluster(&self, name: &str) -> Option<&ConnectedCluster> {
        self.kubernetes.0.get(name)
    }

    /// Iterates over the records of all Kubernetes clusters in name order, including deleted clusters.
    pub fn connected_clusters(&self) -> impl Iterator<Item = &ConnectedCluster> + Clone {
        self.kubernetes.0.values()
    }

    /// Returns the actor that a server uses when relaying a cluster's custom resources.
    #[must_use]
    pub fn resource_actor(&self, server: Actor, cluster: &str, allow_roles: bool) -> Actor {
        let mut actor = self.limited_actor(server, Source::Kubernetes, allow_roles);
        if self.format_version() >= FORMAT_KUBERNETES_CLUSTERS {
            cluster.clone_into(&mut actor.kubernetes_cluster);
        }
        actor
    }

    /// Checks that a resource in `cluster` may create this entry, or replace `existing` with it. `apply()` performs the
    /// same check.
    ///
    /// # Errors
    /// Returns a user-facing error message.
    pub fn check_resource_entry(
        &self,
        cluster: &str,
        allow_roles: bool,
        entry: &RegistrationEntry,
        existing: Option<&RegistrationEntry>,
    ) -> Result<(), String> {
        let confined = self.check_confined_entry(cluster, entry, existing);
        confined.map_err(message)?;
        self.check_key_type(entry, existing).map_err(message)?;
        self.check_limited_entry(Source::Kubernetes, allow_roles, entry, existing)
    }

    /// Checks that a resource in `cluster` may federate with a trust domain. `apply()` performs the same check.
    ///
    /// # Errors
    /// Returns a user-facing error message.
    pub fn check_resource_federation(&self, cluster: &str, domain: &str) -> Result<(), String> {
        if let Some(cluster) = self.connected_cluster(cluster) {
            cluster.check_federation(domain).map_err(message)?;
        }
        self.check_limited_federation(Source::Kubernetes)
    }

    pub(crate) fn check_confined_entry(
        &self,
        cluster: &str,
        entry: &RegistrationEntry,
        existing: Option<&RegistrationEntry>,
    ) -> Decision<()> {
        let Some(cluster) = self.connected_cluster(cluster) else {
            return Ok(());
        };
        cluster.check_entry(entry)?;
        // `allow_roles` does not apply here, because a role would allow the cluster to change its own assignment.
        if self.leads_to_role(&entry.spiffe_id) {
            let refusal = CommandRefusal::cluster_gets_no_role(&entry.spiffe_id, cluster.name());
            return Err(refusal);
        }
        if existing.is_some() {
            return Ok(());
        }
        let own = self.entries.count_of_cluster(cluster.name());
        let free = ENTRIES_MAX_FOR_SCOPED_ROLES.saturating_sub(self.entries.len());
        cluster.check_has_room(own, free)
    }

    /// Returns false if a Kubernetes cluster's assignment prevents the agent's node from using this entry.
    #[must_use]
    pub fn assignments_allow(&self, agent: &SpiffeId, entry: &RegistrationEntry) -> bool {
        self.kubernetes.check_assignments(agent, entry).is_ok()
    }
}
