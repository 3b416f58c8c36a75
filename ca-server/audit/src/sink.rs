//! Exports the audit log to files (`file`) and external collectors (`remote`).
//!
//! Each sink has its own task that reads committed leaves in bounded batches, so a slow or failing sink does not block
//! anything else. A sink reports its position and then receives all subsequent leaves in order. If it cannot forward a
//! leaf immediately, the leaf counts as undelivered until it has been forwarded. New leaves are batched for less than a
//! second, so that a busy server syncs the exported copy less often than the log.
//!
//! A failing sink is retried indefinitely with backoff, and its lag is exposed as a metric. If the servers of a cluster
//! share a sink, only one of them delivers to it.
//!
//! A new sink starts with the first local leaf. A sink whose position has been released continues from the archive.

use std::collections::BTreeMap;
use std::error::Error;
use std::fmt::Debug;
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use mintmark_events::document::{DocumentError, LeafDocument};
use mintmark_identity::clock::Timestamp;
use mintmark_identity::entropy::{Entropy, draw_u64};
use mintmark_runtime::backoff::Backoff;
use mintmark_runtime::error_text::describe_with_causes;
use mintmark_state::erased::LOST_LEAF_ACTION;
use parking_lot::{Mutex, MutexGuard};
use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;
use thiserror::Error;
use tokio_util::sync::CancellationToken;

use super::tail::{CommittedLeaves, LeavesError, read_when_stored};

use self::coordinator::SinkCoordinator;

pub mod coordinator;
pub mod endpoint;
pub mod file;
pub mod http;
pub mod otlp;
pub mod remote;
pub mod syslog;
pub mod view;

/// Maximum number of leaves per batch.
pub const BATCH_LEAVES_MAX: u64 = 256;
/// Approximate size limit of a batch.
const BATCH_BYTES_MAX: usize = 256 * 1024;
/// How long new leaves are batched before delivery. Each delivery triggers a sync on the disk that also stores the log.
const LINGER: Duration = Duration::from_millis(500);
/// Initial and maximum backoff after a failure.
const PAUSE: Duration = Duration::from_millis(250);
const PAUSE_MAX: Duration = Duration::from_secs(30);
/// How often a sink retries its undelivered leaves.
const RETRY_PERIOD: Duration = Duration::from_secs(2 * 60);
/// How often the other servers persist the sending server's progress. Each save triggers a disk sync.
const PROGRESS_SAVE_INTERVAL: Duration = Duration::from_secs(10);

/// A leaf as delivered to a sink.
#[derive(Debug)]
pub struct SinkLeaf {
    pub index: u64,
    pub document: LeafDocument,
}

/// An error delivering to a sink.
#[derive(Debug, Error)]
pub enum SinkError {
    /// The log cannot be read.
    #[error("cannot read the audit log")]
    Leaves(#[from] LeavesError),
    /// A leaf cannot be decoded.
    #[error(transparent)]
    Document(#[from] DocumentError),
    /// The sink contains a different log.
    #[error(
        "it contains the log {found}, but this server writes {origin}; configure a different destination"
    )]
    LogOriginMismatch {
        /// Origin of the log in the sink.
        found: String,
        /// Origin of this cluster's log.
        origin: String,
    },
    /// The sink's last leaf differs from the one in the log.
    #[error("its event {index} does not match the audit log; configure a different destination")]
    LastLeafDiffers {
        /// Index of the last leaf in the sink.
        index: u64,
    },
    /// The sink's contents cannot be appended to.
    #[error("cannot resume exporting to {resource}: {problem}")]
    Unusable {
        resource: String,
        problem: &'static str,
    },
    /// Another process is writing to the sink.
    #[error("{resource} is in use by another process")]
    InUse { resource: String },
    /// The receiver asked the sender to back off.
    #[error("{resource} requested a retry after {} s", retry_after.as_secs())]
    Busy {
        resource: String,
        retry_after: Duration,
        source: Box<dyn Error + Send + Sync>,
    },
    #[error("cannot use {resource}")]
    Failed {
        resource: String,
        source: Box<dyn Error + Send + Sync>,
    },
}

/// Wraps an error from accessing one of a sink's files.
fn failed(path: &Path, source: impl Into<Box<dyn Error + Send + Sync>>) -> SinkError {
    SinkError::Failed {
        resource: path.display().to_string(),
        source: source.into(),
    }
}

/// Maps a missing file to `None`.
fn present<T>(read: io::Result<T>, path: &Path) -> Result<Option<T>, SinkError> {
    match read {
        Ok(value) => Ok(Some(value)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(failed(path, error)),
    }
}

/// A sink's delivery position in the log.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct SinkPosition {
    /// The first leaf that the sink does not have.
    pub next: u64,
    /// The last leaf that the sink has, if known.
    pub last: Option<LastDeliveredLeaf>,
    /// Whether the position refers to the pre-restore log, which may have diverged from the current log before that
    /// position.
    pub is_from_pre_restore_log: bool,
}

/// The fields that distinguish a leaf from the leaf at the same index in another log.
#[derive(Debug, Clone, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct LastDeliveredLeaf {
    pub index: u64,
    /// The leaf's index in the Raft log.
    pub log_index: u64,
    pub time: String,
}

impl LastDeliveredLeaf {
    fn matches(&self, leaf: &LeafDocument) -> bool {
        // The sink may still have a copy of a leaf that has been lost locally.
        let is_lost = leaf.action() == LOST_LEAF_ACTION && leaf.index() == self.index;
        is_lost || *self == Self::from(leaf)
    }
}

impl From<&LeafDocument> for LastDeliveredLeaf {
    fn from(leaf: &LeafDocument) -> Self {
        Self {
            index: leaf.index(),
            log_index: leaf.log_index(),
            time: leaf.time().to_owned(),
        }
    }
}

/// A destination for audit events.
#[async_trait]
pub trait AuditSink: Send + Sync + Debug {
    /// Returns a short name for logs and metrics.
    fn name(&self) -> &str;

    /// Returns the sink's position in the log with this origin. Called at startup, after every error, and when a new
    /// epoch starts.
    async fn resume(&mut self, origin: &str) -> Result<SinkPosition, SinkError>;

    /// Delivers the next leaves. On return, they are durable unless listed in `undelivered_indexes`. This is also
    /// called periodically with an empty batch to retry undelivered leaves.
    async fn deliver(&mut self, leaves: Vec<SinkLeaf>) -> Result<(), SinkError>;

    /// Returns the leaves that were accepted but not yet forwarded, in order. After a restart, the sink requests them
    /// again.
    fn undelivered_indexes(&self) -> Vec<u64> {
        Vec::new()
    }

    /// Records that another server has delivered everything up to and including this leaf.
    async fn skip(&mut self, last: LastDeliveredLeaf) -> Result<(), SinkError> {
        let _ = last;
        Ok(())
    }
}

/// The metrics of all sinks.
#[derive(Debug, Clone, Default)]
pub struct SinkMetrics {
    lag: Family<SinkLabel, Gauge>,
    first_missing: Family<SinkLabel, Gauge>,
    refused_counter: Family<SinkLabel, Counter>,
    delivered: Family<SinkLabel, Counter>,
    failures: Family<SinkLabel, Counter>,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct SinkLabel {
    sink: String,
}

impl SinkMetrics {
    /// Registers the metrics.
    pub fn register(&self, registry: &mut Registry) {
        let lag = "Committed audit events not yet delivered to a sink";
        registry.register("audit_sink_lag_leaves", lag, self.lag.clone());
        let first_missing =
            "Time of the oldest audit event not yet delivered to a sink, or 0 if there is none";
        registry.register(
            "audit_sink_first_missing_timestamp_seconds",
            first_missing,
            self.first_missing.clone(),
        );
        let refused =
            "Audit events replaced by placeholders because a sink repeatedly rejected them";
        registry.register(
            "audit_sink_refused_leaves",
            refused,
            self.refused_counter.clone(),
        );
        let delivered = "Audit events delivered to a sink";
        registry.register(
            "audit_sink_delivered_leaves",
            delivered,
            self.delivered.clone(),
        );
        let failures = "Audit sink failures";
        registry.register("audit_sink_failures", failures, self.failures.clone());
    }

    /// Returns the counter of leaves that this sink received as placeholders.
    #[must_use]
    pub fn placeholder_counter(&self, sink: &str) -> Counter {
        let sink = sink.to_owned();
        self.refused_counter
            .get_or_create_owned(&SinkLabel { sink })
    }
}

/// The delivery positions of this server's sinks.
#[derive(Debug, Clone, Default)]
pub struct DeliveryProgress(Arc<Mutex<Vec<Arc<AtomicU64>>>>);

impl DeliveryProgress {
    /// Returns the first leaf that any sink still needs, or `u64::MAX` if there are no sinks.
    #[must_use]
    pub fn first_undelivered(&self) -> u64 {
        let sinks = self.0.lock();
        let next = sinks.iter().map(|next| next.load(Ordering::Relaxed));
        next.min().unwrap_or(u64::MAX)
    }

    /// Tracks a single sink at the given position.
    #[cfg(test)]
    pub(super) fn for_single_sink(next: &Arc<AtomicU64>) -> Self {
        Self(Arc::new(Mutex::new(vec![Arc::clone(next)])))
    }

    /// Adds a consumer that needs the leaves from `next` on.
    pub(crate) fn track(&self, next: &Arc<AtomicU64>) {
        self.0.lock().push(Arc::clone(next));
    }
}

/// The current errors of this server's sinks. Clones share their state.
#[derive(Debug, Clone, Default)]
pub struct SinkProblems(Arc<Mutex<BTreeMap<String, String>>>);

impl SinkProblems {
    /// Returns one message per failing sink.
    #[must_use]
    pub fn list(&self) -> Vec<String> {
        self.lock().values().cloned().collect()
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<String, String>> {
        // No critical section can leave the map inconsistent.
        self.0.lock()
    }
}

/// The reason why the copy loop returned.
enum SinkPause {
    /// The server is shutting down.
    Ending,
    /// A new epoch has started, and the log has a new origin.
    NewEpoch,
}

#[derive(Debug)]
pub struct SinkTask {
    leaves: Arc<dyn CommittedLeaves>,
    sink: Box<dyn AuditSink>,
    entropy: Arc<dyn Entropy>,
    /// Set if the sink is shared with the other servers.
    sink_coordinator: Option<Arc<dyn SinkCoordinator>>,
    lag: Gauge,
    first_missing: Gauge,
    delivered: Counter,
    failures: Counter,
    problems: SinkProblems,
    /// Index of the first leaf whose delivery to the sink has not been confirmed.
    next: Arc<AtomicU64>,
    /// The number of leaves after `next` that have already been delivered.
    has_after: u64,
}

impl SinkTask {
    /// Creates a task that copies `leaves` to `sink`.
    #[must_use]
    pub fn new(
        leaves: Arc<dyn CommittedLeaves>,
        sink: Box<dyn AuditSink>,
        entropy: Arc<dyn Entropy>,
        metrics: &SinkMetrics,
    ) -> Self {
        let label = SinkLabel {
            sink: sink.name().to_owned(),
        };
        Self {
            leaves,
            sink,
            entropy,
            sink_coordinator: None,
            lag: metrics.lag.get_or_create_owned(&label),
            first_missing: metrics.first_missing.get_or_create_owned(&label),
            delivered: metrics.delivered.get_or_create_owned(&label),
            failures: metrics.failures.get_or_create_owned(&label),
            problems: SinkProblems::default(),
            next: Arc::default(),
            has_after: 0,
        }
    }

    /// Reports the sink's failures to `problems`.
    #[must_use]
    pub fn with_problem_reporting(self, problems: &SinkProblems) -> Self {
        let problems = problems.clone();
        Self { problems, ..self }
    }

    /// Stores the index of the first undelivered leaf in `next`.
    pub(crate) fn with_position(self, next: Arc<AtomicU64>) -> Self {
        Self { next, ..self }
    }

    /// Marks the sink as shared with the other servers.
    #[must_use]
    pub fn with_coordinator(self, sink_coordinator: Arc<dyn SinkCoordinator>) -> Self {
        Self {
            sink_coordinator: Some(sink_coordinator),
            ..self
        }
    }

    /// Copies leaves until `shutdown`.
    pub async fn run(mut self, shutdown: CancellationToken) {
        let mut backoff = Backoff::new(PAUSE, PAUSE_MAX);
        loop {
            let error = match self.copy(&shutdown, &mut backoff).await {
                Ok(SinkPause::Ending) => return,
                Ok(SinkPause::NewEpoch) => continue,
                Err(error) => error,
            };
            self.failures.inc();
            self.show_lag().await;
            let pause = backoff.next_delay(draw_u64(self.entropy.as_ref()));
            let pause = match error {
                SinkError::Busy {
                    retry_after: wanted,
                    ..
                } => pause.max(wanted),
                _ => pause,
            };
            let name = self.sink.name();
            let why = format!(
                "cannot export the audit log to {name}: {}",
                describe_with_causes(&error)
            );
            self.problems.lock().insert(name.to_owned(), why);
            tracing::warn!(
                sink = name,
                error = %describe_with_causes(&error),
                pause_ms = pause.as_millis(),
                "failed to export events to an audit sink; other operations are unaffected"
            );
            if shutdown
                .run_until_cancelled(tokio::time::sleep(pause))
                .await
                .is_none()
            {
                return;
            }
        }
    }

    /// Copies leaves until an error occurs, a new epoch starts, or `ending` is cancelled. After cancellation, at most
    /// one more batch is delivered.
    async fn copy(
        &mut self,
        ending: &CancellationToken,
        backoff: &mut Backoff,
    ) -> Result<SinkPause, SinkError> {
        let Some(origin) = ending.run_until_cancelled(self.origin()).await else {
            return Ok(SinkPause::Ending);
        };
        let resumption = self.sink.resume(&origin).await?;
        let mut next = resumption.next;
        self.reached(next);
        // The cluster has been restored. If the sink has leaves that this log lacks, send the whole log again.
        if resumption.is_from_pre_restore_log {
            if !self.has_last(&resumption).await? {
                next = 0;
                self.reached(next);
            }
        } else if !self.check_last(&resumption, ending).await? {
            return Ok(SinkPause::Ending);
        }
        loop {
            // Check this first, so that leaves committed before shutdown are still delivered.
            let is_last = ending.is_cancelled();
            // Read the size before the origin, so that a leaf from the next epoch is never sent with the current
            // epoch's origin.
            let size = self.leaves.head().size;
            if self.leaves.origin().is_some_and(|now| now != origin) {
                return Ok(SinkPause::NewEpoch);
            }
            next = self.skip_released(next);
            if let Some(relay) = self.sink_coordinator.clone() {
                next = self.note(&*relay, next, &origin).await?;
                // Only the sender reports failures, so clear any failure recorded on this server.
                if !relay.is_sender() {
                    self.problems.lock().remove(self.sink.name());
                    if is_last {
                        return Ok(SinkPause::Ending);
                    }
                    self.show_lag().await;
                    let waiting =
                        tokio::time::timeout(PROGRESS_SAVE_INTERVAL, relay.wait_until_sender());
                    let _ = ending.run_until_cancelled(waiting).await;
                    continue;
                }
                let missing = self.reached(next);
                relay.report_next_leaf(self.sink.name(), &origin, missing);
            }
            self.show_lag().await;
            if next < size {
                next = self.deliver(next, size).await?;
                backoff.reset();
                self.problems.lock().remove(self.sink.name());
            } else if !is_last {
                if self.sink.undelivered_indexes().is_empty() {
                    self.problems.lock().remove(self.sink.name());
                }
                let gathering = tokio::time::timeout(RETRY_PERIOD, self.gathered(next));
                // While the log is idle, this is the only chance to retry rejected leaves.
                if let Some(Err(_)) = ending.run_until_cancelled(gathering).await {
                    self.sink.deliver(Vec::new()).await?;
                    self.reached(next);
                }
            }
            if is_last {
                return Ok(SinkPause::Ending);
            }
        }
    }

    /// Returns the position from which a sink at `next` continues.
    fn skip_released(&mut self, next: u64) -> u64 {
        // Exporting the archive to each new sink or server would block releases until it was finished.
        let first = match next {
            0 => self.leaves.first_local(),
            _ => self.leaves.first_available(),
        };
        if next >= first {
            return next;
        }
        tracing::warn!(
            sink = self.sink.name(),
            skipped = ?(next..first),
            "an audit sink skips events that servers no longer keep; `mintmark audit list` exports archived events"
        );
        self.reached(first);
        first
    }

    /// Delivers a batch starting at leaf `next`, and returns the index of the first leaf after the batch.
    async fn deliver(&mut self, next: u64, size: u64) -> Result<u64, SinkError> {
        let leaves = self.read(next, size).await?;
        let count = leaves.len() as u64;
        self.sink.deliver(leaves).await?;
        let next = next.saturating_add(count);
        self.reached(next);
        self.delivered.inc_by(count);
        Ok(next)
    }

    /// Records that all leaves before `next` have been passed to the sink. Returns the index of the first undelivered
    /// leaf.
    fn reached(&mut self, next: u64) -> u64 {
        let mut waiting = self.sink.undelivered_indexes();
        waiting.retain(|index| *index < next);
        let missing = waiting.first().copied().unwrap_or(next);
        let after = next.saturating_sub(missing);
        self.has_after = after.saturating_sub(waiting.len() as u64);
        self.next.store(missing, Ordering::Relaxed);
        missing
    }

    /// Skips the leaves that other servers have delivered. Returns the next leaf to send.
    async fn note(
        &mut self,
        sink_coordinator: &dyn SinkCoordinator,
        next: u64,
        log: &str,
    ) -> Result<u64, SinkError> {
        // Leaves that have not been replicated to this server yet will be skipped on a later call.
        let size = self.leaves.head().size;
        let heard = sink_coordinator.next_leaf(self.sink.name(), log).min(size);
        if heard <= self.reached(next) {
            return Ok(next);
        }
        if heard > self.leaves.first_local()
            && let Some(last) = self.read(heard.saturating_sub(1), heard).await?.pop()
        {
            self.sink.skip((&last.document).into()).await?;
        }
        let next = next.max(heard);
        self.reached(next);
        Ok(next)
    }

    /// Waits for a new leaf, then waits briefly for more leaves to fill the batch.
    async fn gathered(&self, next: u64) {
        self.leaves.wait_for_growth(next).await;
        tokio::time::sleep(LINGER).await;
    }

    async fn origin(&self) -> String {
        loop {
            if let Some(origin) = self.leaves.origin() {
                return origin;
            }
            // Initializing a cluster appends the first leaf.
            self.leaves.wait_for_growth(0).await;
            // Avoid spinning if there are leaves but no origin.
            tokio::time::sleep(PAUSE).await;
        }
    }

    /// Verifies that the sink's last leaf matches the log. Returns false if `ending` fires before that can be checked.
    async fn check_last(
        &self,
        resumption: &SinkPosition,
        ending: &CancellationToken,
    ) -> Result<bool, SinkError> {
        let Some(last) = &resumption.last else {
            return Ok(true);
        };
        // A restarted server is behind until it has replayed its log.
        if ending
            .run_until_cancelled(self.leaves.wait_for_growth(last.index))
            .await
            .is_none()
        {
            return Ok(false);
        }
        if self.has_last(resumption).await? {
            Ok(true)
        } else {
            Err(SinkError::LastLeafDiffers { index: last.index })
        }
    }

    /// Returns true if this log contains the sink's last leaf, and therefore all earlier ones.
    async fn has_last(&self, resumption: &SinkPosition) -> Result<bool, SinkError> {
        match &resumption.last {
            // An idle or filtered sink must not depend on the archive to resume.
            Some(last) if last.index < self.leaves.first_local() => Ok(true),
            Some(last) if last.index < self.leaves.head().size => {
                let leaves = self.read(last.index, last.index.saturating_add(1)).await?;
                let mut leaves = leaves.iter();
                Ok(leaves.any(|leaf| last.matches(&leaf.document)))
            }
            _ => Ok(false),
        }
    }

    async fn read(&self, start: u64, size: u64) -> Result<Vec<SinkLeaf>, SinkError> {
        let end = size.min(start.saturating_add(BATCH_LEAVES_MAX));
        let leaves = read_when_stored(&*self.leaves, start, end, BATCH_BYTES_MAX).await?;
        let decode = |(index, bytes): (u64, &bytes::Bytes)| {
            Ok(SinkLeaf {
                index,
                document: LeafDocument::decode(index, bytes)?,
            })
        };
        (start..).zip(&leaves).map(decode).collect()
    }

    async fn show_lag(&self) {
        let next = self.next.load(Ordering::Relaxed);
        let lag = self.leaves.head().size.saturating_sub(next);
        let lag = lag.saturating_sub(self.has_after);
        self.lag.set(i64::try_from(lag).unwrap_or(i64::MAX));
        let next = next.max(self.leaves.first_local());
        if lag == 0 {
            self.first_missing.set(0);
        } else if let Ok(leaves) = self.read(next, next.saturating_add(1)).await
            && let Some(Ok(time)) = leaves.first().map(|leaf| leaf.document.time().parse())
        {
            let time: Timestamp = time;
            self.first_missing.set(time.unix_secs());
        }
    }
}

#[cfg(test)]
mod conformance;
#[cfg(test)]
mod tests;
