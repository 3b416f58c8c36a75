//! Deletes the entries and federations that a cluster's assignment no longer allows.
//!
//! This does not contact the cluster, which may be unreachable or compromised.

use std::time::Duration;

use mintmark_consensus::Consensus;
use mintmark_proto::mintmark::raft::v1::command::Body;
use mintmark_proto::mintmark::raft::v1::{DeleteEntries, RemoveFederation};
use mintmark_state::{
    ConnectedCluster, ENTRY_BATCH_MAX, State, cluster_of_entry, federation_manager,
};

use crate::resource_actor::resource_actor;

const RETRY_DELAY: Duration = Duration::from_secs(1);

/// Returns once all deletions are committed. In the meantime, `apply()` rejects any new objects that would also have to
/// be deleted.
pub async fn delete_unassigned(consensus: &Consensus, cluster: &ConnectedCluster) {
    for body in consensus.read(|state| deletions(state, cluster)) {
        let actor = resource_actor(consensus, cluster.name(), false);
        while let Err(error) = consensus.propose(body.clone(), actor.clone(), None).await {
            tracing::debug!(%error, cluster = cluster.name(), "failed to delete unassigned entries; retrying");
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }
}

fn deletions(state: &State, cluster: &ConnectedCluster) -> Vec<Body> {
    let managed_by = federation_manager(cluster.name());
    let federations = state.federated_domains().map(|one| one.record());
    let federations = federations.filter(|one| {
        one.managed_by == managed_by && cluster.check_federation(&one.trust_domain).is_err()
    });
    let federations = federations.map(|one| {
        Body::RemoveFederation(RemoveFederation {
            trust_domain: one.trust_domain.clone(),
            managed_by: managed_by.clone(),
            ..RemoveFederation::default()
        })
    });
    let entries = state.entries().filter(|entry| {
        cluster_of_entry(&entry.id) == Some(cluster.name()) && cluster.check_entry(entry).is_err()
    });
    let ids: Vec<String> = entries.map(|entry| entry.id.to_string()).collect();
    let batches = ids.chunks(ENTRY_BATCH_MAX);
    let entries = batches.map(|ids| Body::DeleteEntries(DeleteEntries { ids: ids.to_vec() }));
    federations.chain(entries).collect()
}
