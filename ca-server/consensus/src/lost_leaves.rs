//! Detects audit leaves that have been lost on all members due to disk corruption, and replaces them with their hashes.
//!
//! A leaf is not replaced as long as any member may still have it ([`super::backfill`]). A replacement takes effect
//! only after the tree's root hash has been verified against the replicated root.

use std::ops::Range;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use mintmark_proto::mintmark::audit::v1::Leaf;
use mintmark_runtime::error_text::describe_with_causes;
use mintmark_state::erased::{lost_leaf_placeholder, stored_hash};
use mintmark_tlog::Hash;
use prost::Message as _;
use thiserror::Error;
use tokio::sync::watch;
use tokio::time::Instant;

use crate::store::StoreError;
use crate::store::leaves::LeafStore;
use crate::store::ranges::RangeSet;

/// How long a leaf must be missing from all members before it is considered lost. A restarting member may still be able
/// to recover the leaf from its log.
const LOST_AFTER: Duration = Duration::from_secs(60);
const REPLACE_BATCH_MAX: u64 = 4096;

/// A source of leaf hashes that is stored separately from the leaves.
#[async_trait]
pub trait LeafHashes: Send + Sync + std::fmt::Debug {
    /// Returns the known hashes of a range, which may be fewer than requested.
    async fn hashes(&self, leaves: Range<u64>) -> Vec<Hash>;
}

/// Leaves that are still missing after every member was queried.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MissingLeaves {
    pub leaves: Range<u64>,
    /// Addresses of members that did not respond.
    pub unreachable_members: Vec<String>,
    /// Whether the membership is stable and every other member reported having no copy of the first leaf.
    pub is_certainly_lost: bool,
}

/// The reason that a lost leaf cannot be replaced.
#[derive(Debug, Error)]
enum ReplacementObstacle {
    #[error(
        "it may be on {0}: start that server. Remove it with `mintmark cluster remove` only if it is permanently \
         lost"
    )]
    Silent(String),
    #[error(
        "its hash is not recorded on this server; it can be recovered from another server that has it, or from a \
         backup"
    )]
    Unknown,
    #[error("the disk is failing")]
    Store(#[from] StoreError),
}

pub struct LostLeaves {
    pub leaves: LeafStore,
    /// Set once the hashes are readable.
    pub hashes: Arc<OnceLock<Arc<dyn LeafHashes>>>,
    /// A range that covers the leaves most recently found to be lost.
    pub last_lost_range: watch::Sender<Range<u64>>,
    pub missing_period: Option<LeafGapTimer>,
}

/// Tracks how long leaves have been missing, and the progress of replacing them.
#[derive(Debug)]
pub struct LeafGapTimer {
    since: Instant,
    /// The last warning logged, to avoid repeating it.
    told: Option<String>,
    /// End of the replaced range.
    replaced: u64,
}

impl LostLeaves {
    /// Returns true if leaves have been missing long enough to accept unverified copies.
    pub fn is_gap_overdue(&self) -> bool {
        let trouble = self.missing_period.as_ref();
        trouble.is_some_and(|trouble| trouble.since.elapsed() >= LOST_AFTER)
    }

    /// Records the current gap. Returns true if part of the gap was newly replaced.
    pub async fn update(&mut self, gap: Option<&MissingLeaves>) -> bool {
        let Some(gap) = gap else {
            self.missing_period = None;
            return false;
        };
        let trouble = self.missing_period.get_or_insert_with(|| LeafGapTimer {
            since: Instant::now(),
            told: None,
            replaced: 0,
        });
        if !gap.is_certainly_lost {
            return false;
        }
        match replace(&self.leaves, self.hashes.get(), gap).await {
            Ok(end) => {
                // If verification failed after a replacement, the same leaves are missing again.
                let is_new = gap.leaves.start >= trouble.replaced;
                trouble.replaced = trouble.replaced.max(end);
                is_new
            }
            Err(obstacle) => {
                let error = describe_with_causes(&obstacle);
                if trouble.told.as_ref() != Some(&error) {
                    tracing::warn!(
                        leaf = gap.leaves.start,
                        error,
                        "an audit event is missing on every reachable server; issuance continues, but backups \
                         and audit sinks are blocked"
                    );
                    trouble.told = Some(error);
                }
                false
            }
        }
    }

    /// Reports that only the hashes of these leaves remain, both locally and on the other members.
    pub fn report_lost(&self, lost: &RangeSet) {
        for (first, end) in lost.iter() {
            tracing::error!(
                first,
                last = end.saturating_sub(1),
                "audit events are lost: no server has their content. The log keeps their hashes, and `mintmark \
                 audit list --action audit.lost` lists them"
            );
        }
        if let Some(((start, _), (_, end))) = lost.first().zip(lost.iter().last()) {
            self.last_lost_range.send_replace(start..end);
        }
    }
}

/// Replaces lost leaves with their hashes, from the start of the gap. Returns the end of the replaced range.
async fn replace(
    leaves: &LeafStore,
    hashes: Option<&Arc<dyn LeafHashes>>,
    gap: &MissingLeaves,
) -> Result<u64, ReplacementObstacle> {
    if !gap.unreachable_members.is_empty() {
        return Err(ReplacementObstacle::Silent(
            gap.unreachable_members.join(", "),
        ));
    }
    let start = gap.leaves.start;
    let end = gap.leaves.end.min(start.saturating_add(REPLACE_BATCH_MAX));
    let hashes = hashes
        .ok_or(ReplacementObstacle::Unknown)?
        .hashes(start..end)
        .await;
    if hashes.is_empty() {
        return Err(ReplacementObstacle::Unknown);
    }
    // Leaves are ordered by time, so the previous leaf's timestamp is a lower bound.
    let time = match start.checked_sub(1) {
        Some(before) if before >= leaves.first_local() => time_of(leaves, before).await?,
        _ => 0,
    };
    let end = start.saturating_add(hashes.len() as u64);
    let mut left = Vec::new();
    for (index, hash) in (start..).zip(hashes) {
        // The read error may have been transient.
        let stored = leaf(leaves, index).await.ok();
        let stored = stored.filter(|stored| stored_hash(stored) == hash);
        left.push(stored.unwrap_or_else(|| lost_leaf_placeholder(index, time, hash).into()));
    }
    leaves.store_fetched(start, left).await?;
    Ok(end)
}

async fn time_of(leaves: &LeafStore, index: u64) -> Result<i64, StoreError> {
    let stored = leaf(leaves, index).await?;
    Ok(Leaf::decode(stored).map_or(0, |leaf| leaf.time_ms))
}

/// Reads a leaf from disk, verified or not.
async fn leaf(leaves: &LeafStore, index: u64) -> Result<Bytes, StoreError> {
    let read = leaves.read_raw(index, index.saturating_add(1), usize::MAX);
    Ok(read.await?.into_iter().next().unwrap_or_default())
}
