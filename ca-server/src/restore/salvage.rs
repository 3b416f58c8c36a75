//! Recovers the data of a surviving server.

use mintmark_consensus::store::leaves::{LeafStore, ReadLeavesError};
use mintmark_consensus::{ClusterId, RaftConfig, SalvagedMember, salvage_member};
use mintmark_runtime::host::Host;

use super::RestoreError;
use crate::app::error::StartError;
use crate::app::identity_files::IdentityFiles;

/// Bytes of leaves copied per read.
const LEAVES_BYTES: usize = 1024 * 1024;

/// Reads this server's state and its entire Raft log, including uncommitted entries. Writes that were acknowledged but
/// never reached this server are lost.
pub async fn read_survivor(
    host: &Host,
    identity_files: &IdentityFiles,
) -> Result<SalvagedMember, RestoreError> {
    let damaged = || {
        RestoreError::DataDirectory(StartError::File {
            path: identity_files.data_dir().join("server.json"),
            problem: "cluster_id cannot be used".to_owned(),
        })
    };
    let member = identity_files.membership().ok_or_else(damaged)?;
    let cluster_id = member.cluster_id().ok_or_else(damaged)?;
    let config = RaftConfig::new(
        member.node_id,
        ClusterId(cluster_id),
        String::new(),
        identity_files.raft_folder(),
    );
    Ok(salvage_member(host, &config).await?)
}

/// Copies all audit leaves that this server has, leaving gaps for the rest.
pub async fn copy_leaves(from: &LeafStore, to: &LeafStore) -> Result<(), RestoreError> {
    let (mut next, end) = (0, from.size());
    while next < end {
        match from.read(next, end, LEAVES_BYTES).await {
            Ok(leaves) => {
                let count = leaves.len() as u64;
                let leaves = leaves.into_iter().map(Into::into).collect();
                to.append(next, leaves).await?;
                next = next.saturating_add(count);
            }
            Err(ReadLeavesError::NotFetchedYet { first_unreadable }) if first_unreadable > next => {
                // `read` rejects a range that contains a gap, but the leaves before the gap are intact.
                let leaves = from.read_raw(next, first_unreadable, LEAVES_BYTES).await?;
                let count = leaves.len() as u64;
                let leaves = leaves.into_iter().map(Into::into).collect();
                to.append(next, leaves).await?;
                next = next.saturating_add(count);
            }
            Err(ReadLeavesError::NotFetchedYet { .. }) => {
                tracing::warn!(
                    leaf = next,
                    "an audit leaf is lost: this server never had it"
                );
                next = next.saturating_add(1);
            }
            Err(ReadLeavesError::BeyondEnd { .. }) => break,
            Err(ReadLeavesError::Store(error)) => return Err(error.into()),
        }
    }
    Ok(())
}
