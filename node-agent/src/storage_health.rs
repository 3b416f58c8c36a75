//! Repairs the agent's state on disk from memory, and reports the problems that it cannot repair.
//!
//! [`StorageHealth`] observes the agent's [`Disk`], so every file in the state directories is covered, regardless of
//! which component writes it.

use std::{convert::Infallible, io, sync::Arc, time::Duration};

use mintmark_runtime::{
    disk::{Disk, DiskLock},
    sleep::sleep_or_forever,
    task::Tasks,
};
use tokio::{
    sync::{Notify, watch},
    time::{Instant, timeout},
};

use self::state_files::StateFiles;
use crate::{code, config::Config};

mod observed_disk;
mod state_files;

/// The sealed cache, in the data directory.
pub const CACHE_FILE: &str = "cache.sealed";

/// Nothing announces that a volume has become read-only, so the files are checked periodically. A check reads a few
/// kilobytes from the page cache, and writes only to repair.
const CHECK_INTERVAL: Duration = Duration::from_secs(60);
const RETRY_INTERVAL: Duration = Duration::from_secs(5);
/// How long a status request waits for a check before it reports the last known problem.
const CHECK_WAIT_MAX: Duration = Duration::from_millis(250);

/// The condition of the agent's state directories. Clones share state.
#[derive(Clone, Debug)]
pub struct StorageHealth {
    files: Arc<StateFiles>,
    problem: watch::Sender<Option<String>>,
    check_requested: Arc<Notify>,
    checked: watch::Sender<()>,
}

impl StorageHealth {
    #[must_use]
    pub fn new(disk: Arc<dyn Disk>, config: &Config) -> Self {
        Self {
            files: Arc::new(StateFiles::new(disk, config)),
            problem: watch::Sender::new(None),
            check_requested: Arc::default(),
            checked: watch::Sender::new(()),
        }
    }

    /// Returns the disk that the agent must use. It serves repeated reads of a state file from memory.
    #[must_use]
    pub fn disk(&self) -> Arc<dyn Disk> {
        Arc::clone(&self.files) as Arc<dyn Disk>
    }

    /// Locks the data directory. Files are repaired only while the lock is held.
    ///
    /// # Errors
    /// `WouldBlock` if another agent holds the lock.
    pub fn lock(&self) -> io::Result<Box<dyn DiskLock>> {
        self.files.lock_data_dir()
    }

    /// Watches the current problem, which names the path and the cause.
    #[must_use]
    pub fn watch(&self) -> watch::Receiver<Option<String>> {
        self.problem.subscribe()
    }

    /// Watches the completion of checks.
    #[must_use]
    pub fn watch_checks(&self) -> watch::Receiver<()> {
        self.checked.subscribe()
    }

    /// Starts a check, and waits for it unless the disk is slow.
    pub async fn check_now(&self) {
        let mut checked = self.watch_checks();
        self.check_requested.notify_one();
        let _ = timeout(CHECK_WAIT_MAX, checked.changed()).await;
    }

    /// Starts checking the files that have been loaded so far, and those that are written from now on.
    pub fn start(&self, tasks: &Tasks) {
        self.files.finish_loading();
        let (health, stop) = (self.clone(), tasks.cancellation_token());
        tasks.spawn_supervised("storage", move || async move {
            tokio::select! {
                biased;
                () = stop.cancelled() => {}
                never = health.report_problems() => match never {},
                never = health.check_periodically() => match never {},
            }
        });
    }

    async fn check_periodically(&self) -> Infallible {
        let (disk, mut problem) = (self.disk(), self.watch());
        loop {
            let has_problem = problem.borrow_and_update().is_some();
            let interval = if has_problem {
                RETRY_INTERVAL
            } else {
                CHECK_INTERVAL
            };
            tokio::select! {
                biased;
                _ = problem.changed(), if !has_problem => {}
                _ = timeout(interval, self.check_requested.notified()) => {}
            }
            let files = Arc::clone(&self.files);
            // The outcome is recorded in `files`.
            let _ = disk.run(move || files.check_and_repair()).await;
            self.publish();
            self.checked.send_replace(());
        }
    }

    /// Runs separately from the checks, which block on a stalled disk.
    async fn report_problems(&self) -> Infallible {
        loop {
            let until_stalled = self.files.time_until_stalled(Instant::now());
            self.publish();
            tokio::select! {
                biased;
                () = self.files.changed.notified() => {}
                () = sleep_or_forever(until_stalled) => {}
            }
        }
    }

    fn publish(&self) {
        let current = self.files.problem(Instant::now());
        if *self.problem.borrow() == current {
            return;
        }
        if let Some(problem) = &current {
            tracing::error!(
                code = %code::DISK, problem,
                "the agent serves from memory, but its next start may fail; repair the storage before you restart it"
            );
        } else {
            tracing::info!("the agent's storage has recovered");
        }
        self.problem.send_replace(current);
    }
}
