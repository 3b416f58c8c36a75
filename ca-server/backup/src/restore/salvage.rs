//! Recovers the audit log of a surviving server.

use mintmark_consensus::store::StoreError;
use mintmark_consensus::store::leaves::{LeafStore, ReadLeavesError};

/// Bytes of leaves copied per read.
const LEAVES_BYTES: usize = 1024 * 1024;

/// Copies the audit leaves that `to` has not released, leaving gaps where leaves are missing.
pub async fn copy_leaves(from: &LeafStore, to: &LeafStore) -> Result<(), StoreError> {
    read_leaves(from, to.first_local(), Some(to)).await
}

/// Reads the leaves that [`copy_leaves`] would copy to a store that starts at `first`.
pub async fn check_leaves(from: &LeafStore, first: u64) -> Result<(), StoreError> {
    read_leaves(from, first, None).await
}

async fn read_leaves(
    from: &LeafStore,
    first: u64,
    to: Option<&LeafStore>,
) -> Result<(), StoreError> {
    let (mut next, end) = (first, from.size());
    while next < end {
        let read = match from.read(next, end, LEAVES_BYTES).await {
            // `read` rejects a range that contains a gap, but the leaves before the gap are intact.
            Err(ReadLeavesError::NotFetchedYet { first_unreadable }) if first_unreadable > next => {
                Ok(from.read_raw(next, first_unreadable, LEAVES_BYTES).await?)
            }
            read => read,
        };
        match read {
            Ok(leaves) => {
                let count = leaves.len() as u64;
                if let Some(to) = to {
                    to.append(next, leaves.into_iter().map(Into::into).collect())
                        .await?;
                }
                next = next.saturating_add(count);
            }
            Err(ReadLeavesError::NotFetchedYet { .. }) => {
                tracing::warn!(
                    leaf = next,
                    "an audit event is lost: this server never received it"
                );
                next = next.saturating_add(1);
            }
            Err(ReadLeavesError::Released { first_local }) => next = first_local,
            Err(ReadLeavesError::BeyondEnd { .. }) => break,
            Err(ReadLeavesError::Store(error)) => return Err(error),
        }
    }
    Ok(())
}
