//! Audit leaves that no member has any more, because their disks are damaged.
//!
//! Responsible for: telling them from leaves that can come back, and putting their hashes in their places. Always
//! holds: a leaf that some member may have is waited for; what takes the place of a lost one counts only once the whole
//! tree hashes to the replicated root. Not here: asking the members ([`super::backfill`]).

use std::ops::Range;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use mintmark_proto::mintmark::audit::v1::Leaf;
use mintmark_runtime::error_text::describe_with_causes;
use mintmark_tlog::Hash;
use prost::Message as _;
use thiserror::Error;
use tokio::sync::watch;
use tokio::time::Instant;

use crate::store::StoreError;
use crate::store::erased::{lost_leaf_placeholder, stored_hash};
use crate::store::leaves::LeafStore;

/// How long no member has to have a leaf before it is lost: a member that restarts may still find it in its log.
const LOST_AFTER: Duration = Duration::from_secs(60);
/// Leaves that are replaced at once.
const REPLACE_BATCH_MAX: u64 = 4096;

/// Hashes of leaves, recorded apart from them.
#[async_trait]
pub trait LeafHashes: Send + Sync + std::fmt::Debug {
    /// Those of a range; fewer, or none, where they are not known.
    async fn hashes(&self, leaves: Range<u64>) -> Vec<Hash>;
}

/// Leaves that are missing after every member was asked.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MissingLeaves {
    /// Range of missing leaves.
    pub leaves: Range<u64>,
    /// Addresses of members that did not answer.
    pub unreachable_members: Vec<String>,
    /// Each of the others said that it has no copy at all of the first of these leaves, and there are no others.
    pub is_certainly_lost: bool,
}

/// Why nothing takes the place of a lost leaf.
#[derive(Debug, Error)]
enum ReplacementObstacle {
    #[error(
        "it may be on {0}: start that server. Only if it is lost for good, remove it: `mintmark cluster remove`"
    )]
    Silent(String),
    #[error(
        "its hash is not recorded here; it comes from another server if one has it, else only from a backup"
    )]
    Unknown,
    #[error("the disk fails")]
    Store(#[from] StoreError),
}

/// Deals with lost leaves of one member.
pub struct LostLeaves {
    pub leaves: LeafStore,
    /// Set once they can be read.
    pub hashes: Arc<OnceLock<Arc<dyn LeafHashes>>>,
    /// The leaves that were found lost last.
    pub last_lost_range: watch::Sender<Range<u64>>,
    /// Since when something is missing, and what became of it.
    pub missing_period: Option<LeafGapTimer>,
}

/// The time since something is missing.
#[derive(Debug)]
pub struct LeafGapTimer {
    since: Instant,
    /// What was said of it last.
    told: Option<String>,
    /// The end of what was replaced.
    replaced: u64,
}

impl LostLeaves {
    /// Whether something is missing for so long that any copy of it will do.
    pub fn is_gap_overdue(&self) -> bool {
        let trouble = self.missing_period.as_ref();
        trouble.is_some_and(|trouble| trouble.since.elapsed() >= LOST_AFTER)
    }

    /// Takes note of what is missing now. Returns whether something took the place of a part of it for the first time.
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
                // If the tree was not right then, all of it is missing again.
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
                        "an audit leaf is missing on every server that answers; SVIDs are issued as before, but backups \
                         and audit sinks wait for it"
                    );
                    trouble.told = Some(error);
                }
                false
            }
        }
    }

    /// Says that of these leaves only the hashes are left, on this member too.
    pub fn report_lost(&self, lost: Range<u64>) {
        tracing::error!(
            first = lost.start,
            last = lost.end.saturating_sub(1),
            "the text of audit leaves is lost: no server has it any more; the log keeps their hashes, and \
             `mintmark audit list --action audit.lost` shows which"
        );
        self.last_lost_range.send_replace(lost);
    }
}

/// Puts hashes in the places of lost leaves, from the first on. Returns where it ended.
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
    // Leaves are in the order of time, so that of the one before is never too late.
    let time = match start.checked_sub(1) {
        Some(before) => time_of(leaves, before).await?,
        None => 0,
    };
    let end = start.saturating_add(hashes.len() as u64);
    let mut left = Vec::new();
    for (index, hash) in (start..).zip(hashes) {
        // A disk may have failed to read only once.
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

/// What the disk has, whether or not it counts.
async fn leaf(leaves: &LeafStore, index: u64) -> Result<Bytes, StoreError> {
    let read = leaves.read_raw(index, index.saturating_add(1), usize::MAX);
    Ok(read.await?.into_iter().next().unwrap_or_default())
}
