//! Records the panics of a process for its log, its metrics and `mintmark doctor`.
//!
//! A panic's message can contain a caller's input, so it appears only in the log.

use std::any::Any;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::registry::Registry;
use tokio::time::Instant;

use super::panic_message;

/// The alert `MintmarkTaskPanicked` lasts equally long.
const REPORTED_FOR: Duration = Duration::from_hours(1);

tokio::task_local! {
    pub(super) static CURRENT_TASK: (&'static str, PanicLog);
}

/// The panics of one process. Clones share state.
#[derive(Clone, Debug, Default)]
pub struct PanicLog {
    counts: Family<[(&'static str, &'static str); 1], Counter>,
    latest: Arc<Mutex<BTreeMap<&'static str, Instant>>>,
}

impl PanicLog {
    pub(super) fn record(&self, task: &'static str, message: &str) {
        self.counter(task).inc();
        self.latest.lock().insert(task, Instant::now());
        tracing::error!(task, message, "panic");
    }

    pub(super) fn count(&self) -> u64 {
        let latest = self.latest.lock();
        latest.keys().map(|task| self.counter(task).get()).sum()
    }

    fn counter(&self, task: &'static str) -> Counter {
        self.counts.get_or_create_owned(&[("task", task)])
    }

    /// Names the tasks that panicked recently, if any did.
    #[must_use]
    pub fn describe_recent(&self) -> Option<String> {
        let latest = self.latest.lock();
        let recent = latest.iter().filter(|(_, at)| at.elapsed() < REPORTED_FOR);
        let names = Vec::from_iter(recent.map(|(task, _)| format!("`{task}`"))).join(", ");
        (!names.is_empty()).then(|| format!("{names} panicked in the last hour"))
    }

    pub(crate) fn register(&self, registry: &mut Registry) {
        let help = "Panics that the process survived";
        registry.register("task_panics", help, self.counts.clone());
    }
}

/// Attributes a panic on a blocking thread to the task that waited for it, which handles it as an I/O error.
pub(crate) fn record_blocking_panic(panic: &(dyn Any + Send)) {
    // Outside a task, the panic hook's log line is the only record.
    let _ = CURRENT_TASK.try_with(|(task, log)| log.record(task, &panic_message(panic)));
}
