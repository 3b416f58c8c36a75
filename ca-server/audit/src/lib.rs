//! The read side of the audit log: an ordered, append-only sequence of committed leaves.
//!
//! Readers never block writers. `mintmark_state::audit` defines the content of leaves, and `mintmark_consensus::store`
//! stores them.

#![allow(
    missing_docs,
    reason = "only this repository uses the crate: comments say what a name cannot"
)]

pub mod archive;
pub mod checkpoint;
pub mod committed;
pub mod detection;
mod disk_usage;
mod growth;
pub mod hashes;
pub mod published;
pub mod released;
mod retention;
pub mod search;
pub mod sink;
pub mod tail;
pub mod web;
pub mod witnesses;

use std::path::Path;
use std::sync::Arc;

use futures_util::future::BoxFuture;
use mintmark_consensus::Consensus;
use mintmark_consensus::store::StoreError;
use mintmark_events::forecast::LogLimits;
use mintmark_identity::clock::Timestamp;
use mintmark_proto::mintmark::cluster::v1::{AuditGrowth, LogGrowth};
use mintmark_runtime::Host;
use mintmark_runtime::error_text::describe_with_causes;
use mintmark_runtime::task::Tasks;
use mintmark_runtime::task::periodic::{LoopWaker, PeriodicSchedule};
use mintmark_state::{FORMAT_AUDIT_ERASURE, State};

use self::archive::Archive;
pub use self::disk_usage::LogDiskUsage;
use self::hashes::{HashRecorder, HashStore};
use self::released::ArchiveThrottle;
use self::retention::RetentionJob;
use self::search::{LEAVES_PER_SEGMENT, SearchIndex};
use self::sink::coordinator::SinkCoordinator;
use self::sink::{AuditSink, DeliveryProgress, SinkMetrics, SinkProblems, SinkTask};
use self::tail::{CommittedLeaves, LogReader};

/// The audit log of this server.
#[derive(Debug, Clone)]
pub struct AuditLog {
    leaves: Arc<dyn CommittedLeaves>,
    hashes: HashStore,
    search: SearchIndex,
    delivery_progress: DeliveryProgress,
    sink_problems: SinkProblems,
    room: LogDiskUsage,
    archive: Archive,
    archive_throttle: ArchiveThrottle,
}

impl AuditLog {
    /// Opens the recorded hashes and the search index in `folder`, and starts the tasks that keep them up to date.
    /// `leaves_folder` is where the leaves themselves are stored.
    ///
    /// # Errors
    /// Fails if a store is unusable.
    pub fn start<'a>(
        host: &'a Host,
        leaves: Arc<dyn CommittedLeaves>,
        folder: &'a Path,
        leaves_folder: &'a Path,
        tasks: &'a Tasks,
    ) -> BoxFuture<'a, Result<Self, StoreError>> {
        Box::pin(async move {
            let hashes = HashStore::open_in(Arc::clone(&host.disk), folder).await?;
            let hashes = hashes.with_released_tiles(Some(Arc::clone(&leaves)));
            let keeper = HashRecorder::new(Arc::clone(&leaves), hashes.clone());
            tasks.spawn("audit hashes", keeper.run(tasks.cancellation_token()));
            let (search, keeper) = SearchIndex::open_in(
                Arc::clone(&host.disk),
                Arc::clone(&leaves),
                folder,
                LEAVES_PER_SEGMENT,
            )
            .await?;
            keeper.start(tasks);
            Ok(Self {
                leaves,
                hashes,
                search,
                delivery_progress: DeliveryProgress::default(),
                sink_problems: SinkProblems::default(),
                archive: Archive::default(),
                archive_throttle: ArchiveThrottle::default(),
                room: LogDiskUsage::new(Arc::clone(&host.disk), folder, leaves_folder),
            })
        })
    }

    /// Starts exporting the log to a sink. With a `sink_coordinator`, the sink is shared with other servers.
    /// After a panic, `new_sink` replaces the sink, which resumes from its stored position.
    pub fn start_sink(
        &self,
        new_sink: Arc<dyn Fn() -> Box<dyn AuditSink> + Send + Sync>,
        sink_coordinator: Option<Arc<dyn SinkCoordinator>>,
        host: &Host,
        metrics: &SinkMetrics,
        tasks: &Tasks,
    ) {
        let leaves = Arc::clone(&self.leaves);
        let entropy = Arc::clone(&host.entropy);
        let metrics = metrics.clone();
        let problems = self.sink_problems.clone();
        let shutdown = tasks.cancellation_token();
        // The position outlives each run, so that no undelivered event is erased during the backoff.
        let position = Arc::default();
        self.delivery_progress.track(&position);
        tasks.spawn_supervised("audit sink", move || {
            let mut task = SinkTask::new(leaves, new_sink(), entropy, &metrics)
                .with_problem_reporting(&problems)
                .with_position(position);
            if let Some(relay) = sink_coordinator {
                task = task.with_coordinator(relay);
            }
            task.run(shutdown)
        });
    }

    /// Starts erasing leaves that are past their retention period. Call it after all sinks have started.
    pub fn start_retention(&self, host: &Host, consensus: Consensus, folder: &Path, tasks: &Tasks) {
        let retention = RetentionJob {
            leaves: Arc::clone(&self.leaves),
            search: self.search.clone(),
            delivery_progress: self.delivery_progress.clone(),
            disk: Arc::clone(&host.disk),
            folder: folder.to_owned(),
        };
        let stop = tasks.cancellation_token();
        tasks.spawn_supervised("audit retention", move || {
            let schedule = PeriodicSchedule::new(retention::CHECK_INTERVAL, LoopWaker::new(), stop);
            retention.run(consensus, schedule)
        });
    }

    /// Starts the task that replaces leaves lost on all servers with their hashes and reindexes them as lost.
    pub fn start_lost_leaf_replacement(&self, consensus: &Consensus, tasks: &Tasks) {
        let (consensus, ending) = (consensus.clone(), tasks.cancellation_token());
        // Consensus keeps this handle, so it must not refer back to consensus.
        let hashes = self.hashes.with_released_tiles(None);
        let search = self.search.clone();
        let mut lost = consensus.watch_lost_leaves();
        tasks.spawn("lost audit leaves", async move {
            // Older releases would mistake a placeholder for the leaf's content.
            let mut applied = consensus.watch_position();
            while consensus.read(State::format_version) < FORMAT_AUDIT_ERASURE {
                let Some(Ok(())) = ending.run_until_cancelled(applied.changed()).await else {
                    return;
                };
            }
            consensus.set_leaf_hashes(Arc::new(hashes));
            while let Some(Ok(())) = ending.run_until_cancelled(lost.changed()).await {
                let leaves = lost.borrow_and_update().clone();
                if let Err(error) = search.reindex(leaves).await {
                    tracing::warn!(
                        error = describe_with_causes(&error),
                        "lost audit events are still in the search index"
                    );
                }
            }
        });
    }

    /// Describes the sinks that are failing.
    #[must_use]
    pub fn sink_problems(&self) -> Vec<String> {
        self.sink_problems.list()
    }

    /// Returns the log's size on this server's disk.
    #[must_use]
    pub fn disk_bytes(&self) -> u64 {
        self.room.total_bytes()
    }

    /// Returns a handle that measures the log's files without keeping them open.
    #[must_use]
    pub fn disk_usage(&self) -> LogDiskUsage {
        self.room.clone()
    }

    /// Returns the log's disk usage and growth rate on this server.
    pub fn growth(&self, now: Timestamp) -> BoxFuture<'_, LogGrowth> {
        Box::pin(async move {
            let size = self.leaves.head().size;
            self.room
                .growth(&self.search, size, now.unix_millis())
                .await
        })
    }

    /// Measures the inputs to [`mintmark_events::forecast::time_until_full`] by reading a few hundred leaves. Returns
    /// `None` if any of those leaves are not yet available on this server.
    pub fn measure_growth(
        &self,
        now: Timestamp,
        limits: LogLimits,
    ) -> BoxFuture<'_, Option<AuditGrowth>> {
        Box::pin(async move {
            let (size, bytes) = (self.leaves.head().size, self.disk_bytes());
            let (now_ms, erased) = (now.unix_millis(), self.room.erased_leaves());
            let measured = growth::measure(&self.search, size, bytes, now_ms, limits, erased);
            measured.await.ok()
        })
    }

    #[must_use]
    pub fn reader(&self) -> LogReader {
        LogReader {
            leaves: Arc::clone(&self.leaves),
            hashes: Some(Arc::new(self.hashes.clone())),
        }
    }

    #[must_use]
    pub fn search(&self) -> &SearchIndex {
        &self.search
    }

    #[must_use]
    pub fn hashes(&self) -> &HashStore {
        &self.hashes
    }
}

#[cfg(test)]
mod tests;
