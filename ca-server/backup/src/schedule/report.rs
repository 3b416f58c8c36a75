//! Publishes the condition of a backup directory for alerts, `mintmark doctor` and the disk forecast.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use mintmark_identity::clock::Timestamp;
use mintmark_proto::mintmark::cluster::v1::{AuditGrowth, BackupUsage};
use mintmark_runtime::job_failures::{JobFailures, ServerJob};
use parking_lot::Mutex;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;

use super::retention::is_in_future;
use super::store::BackupStore;

/// Measurements of this server's scheduled backups. Clones share their state.
#[derive(Debug, Clone, Default)]
pub struct BackupMetrics {
    interval: Gauge<u64, AtomicU64>,
    latest: Gauge,
    usage: Arc<Mutex<Option<BackupUsage>>>,
    is_pending: Arc<AtomicBool>,
}

impl BackupMetrics {
    pub fn register(&self, registry: &mut Registry) {
        let help = "Interval between this server's scheduled backups; 0: none are scheduled";
        registry.register("backup_interval_seconds", help, self.interval.clone());
        let help = "Date of the latest complete file in this server's backup directory, Unix seconds; 0: none";
        registry.register("backup_stored_timestamp_seconds", help, self.latest.clone());
    }

    /// Adds the backups on the data volume to the inputs of the disk forecast.
    #[must_use]
    pub fn add_to(&self, mut growth: AuditGrowth) -> AuditGrowth {
        // A forecast without the backups could be wrong by months, so there is none until they are measured.
        if self.is_pending() {
            growth.leaves_per_day = 0;
        }
        growth.backups = *self.usage.lock();
        growth
    }

    /// Returns true if backups are scheduled, but their directory has not been measured yet.
    pub(super) fn is_pending(&self) -> bool {
        self.is_pending.load(Ordering::Acquire)
    }

    pub(super) fn start(&self, interval: Duration) {
        self.interval.set(interval.as_secs());
        self.is_pending.store(true, Ordering::Release);
    }

    pub(super) fn update(&self, store: &BackupStore) {
        self.latest.set(
            store
                .inventory
                .latest()
                .map_or(0, |last| last.made_at.unix_secs()),
        );
        let shared = store.space.filter(|space| space.reserved_bytes > 0);
        *self.usage.lock() = shared.map(|space| BackupUsage {
            // The oldest is deleted only after the next one is written.
            copies: (store.config.keep_count as u64).saturating_add(1),
            interval_seconds: store.config.interval.as_secs(),
            latest_bytes: store.latest_bytes(),
            stored_bytes: store.inventory.total_bytes(),
            reserved_bytes: space.reserved_bytes,
        });
        self.is_pending.store(false, Ordering::Release);
    }
}

pub(super) fn report_problems(store: &BackupStore, now: Timestamp, failures: &JobFailures) {
    let (inventory, dir) = (&store.inventory, &store.config.dir);
    let describe = |condition: &str, names: Vec<&String>| {
        let first = dir.join(names.first()?);
        Some(format!(
            "{condition} backups ({} found): {}",
            names.len(),
            first.display()
        ))
    };
    let damaged = inventory
        .truncated
        .iter()
        .map(|one| &one.name)
        .chain(&inventory.unreadable);
    let future = inventory
        .complete
        .iter()
        .filter(|one| is_in_future(one.made_at, now));
    for (job, problem) in [
        (
            ServerJob::BackupDamage,
            describe("truncated or unreadable", damaged.collect()),
        ),
        (
            ServerJob::BackupDates,
            describe("future-dated", future.map(|one| &one.name).collect()),
        ),
        (ServerJob::BackupSpace, space_problem(store)),
    ] {
        match problem {
            Some(problem) => failures.record_failure(job, problem),
            None => failures.clear_failure(job),
        }
    }
}

fn space_problem(store: &BackupStore) -> Option<String> {
    let (space, keep) = (store.space?, store.config.keep_count);
    let usable = space
        .free_bytes
        .saturating_add(store.inventory.total_bytes());
    let room = usable
        .saturating_sub(space.reserved_bytes)
        .checked_div(store.latest_bytes())?;
    let dir = store.config.dir.display();
    (room < keep as u64)
        .then(|| format!("`backup.keep` is {keep}, but {dir} has room for only {room}"))
}
