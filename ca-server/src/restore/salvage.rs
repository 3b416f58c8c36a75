//! The data of a server that is left.

use mintmark_consensus::store::leaves::{LeafStore, ReadLeavesError};
use mintmark_consensus::{ClusterId, RaftConfig, SalvagedMember, salvage_member};
use mintmark_runtime::host::Host;

use super::RestoreError;
use crate::app::error::StartError;
use crate::app::identity_files::IdentityFiles;

/// Bytes of leaves that are copied at once.
const LEAVES_BYTES: usize = 1024 * 1024;

/// Reads everything that this server has: its log to the end, whether or not it was committed. What others had
/// acknowledged and this one never got is lost.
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

/// Copies all leaves that are here; the others stay missing.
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
                // `read` refuses a range that has a gap anywhere. What comes before the gap is good.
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
