//! Spawns and tracks every task of a process, reports panics, and shuts tasks down.
//!
//! No task is detached: each has a name and is owned by a [`Tasks`]. See [`crate::drain`] for finishing work in
//! progress.

use std::any::Any;
use std::collections::BTreeMap;
use std::fmt;
use std::future::Future;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::watch;
use tokio::task::AbortHandle;
use tokio_util::sync::CancellationToken;

mod executor;
mod panics;
pub mod periodic;
mod supervisor;

pub(crate) use self::executor::is_priority_thread;
pub use self::executor::{Executor, without_blocking_priority_tasks};
use self::panics::CURRENT_TASK;
pub use self::panics::PanicLog;
pub(crate) use self::panics::record_blocking_panic;
pub use self::supervisor::Supervisor;

/// The tasks of one real or simulated process. Clones share state.
#[derive(Clone)]
pub struct Tasks(Arc<Inner>, Executor);

struct Inner {
    token: CancellationToken,
    running: Mutex<RunningTasks>,
    changed: watch::Sender<()>,
    failure: watch::Sender<Option<TaskPanic>>,
    panics: PanicLog,
}

#[derive(Default)]
struct RunningTasks {
    next_id: u64,
    tasks: BTreeMap<u64, Task>,
    /// Set once shutdown aborts the remaining tasks. No task starts afterwards.
    closed: bool,
}

struct Task {
    name: &'static str,
    /// `None` only briefly, between registration and spawning.
    abort: Option<AbortHandle>,
}

/// A panic in a critical task. The process should exit.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("task {name} panicked: {message}")]
pub struct TaskPanic {
    /// The task's name.
    pub name: &'static str,
    /// The panic's message, if it was text.
    pub message: String,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum OnPanic {
    /// The process must exit: [`Tasks::wait_for_panic`] returns.
    Fail,
    /// The panic is counted and logged, and only affects a single connection or request.
    Count,
}

impl Default for Tasks {
    fn default() -> Self {
        Self::new()
    }
}

impl Tasks {
    /// Creates an empty task set.
    #[must_use]
    pub fn new() -> Self {
        Self::reporting_to(PanicLog::default())
    }

    /// Creates another task set of the same process, which shuts down separately.
    #[must_use]
    pub fn sibling(&self) -> Self {
        Self::reporting_to(self.panics())
    }

    fn reporting_to(panics: PanicLog) -> Self {
        let inner = Arc::new(Inner {
            token: CancellationToken::new(),
            running: Mutex::default(),
            changed: watch::Sender::new(()),
            failure: watch::Sender::new(None),
            panics,
        });
        Self(inner, Executor::default())
    }

    /// Returns a handle to the same set of tasks that spawns new tasks on `executor`.
    #[must_use]
    pub fn on(&self, executor: Executor) -> Self {
        Self(Arc::clone(&self.0), executor)
    }

    /// Spawns a critical task. If it panics, [`Tasks::wait_for_panic`] returns. Optional parts use
    /// [`Tasks::spawn_supervised`] instead.
    pub fn spawn(&self, name: &'static str, future: impl Future<Output = ()> + Send + 'static) {
        self.start(name, OnPanic::Fail, Box::pin(future));
    }

    /// Spawns a task for a single connection or request. A panic is logged and counted in [`Tasks::panic_count`], and
    /// the process continues.
    pub fn spawn_isolated(
        &self,
        name: &'static str,
        future: impl Future<Output = ()> + Send + 'static,
    ) {
        self.start(name, OnPanic::Count, Box::pin(future));
    }

    /// Takes a boxed future, so that tokio's spawn code is compiled once instead of being monomorphized for each task.
    fn start(&self, name: &'static str, on_panic: OnPanic, future: BoxFuture<'static, ()>) {
        let Some(registered) = self.register(name) else {
            tracing::debug!(task = name, "not started: shutting down");
            return;
        };
        let id = registered.id;
        let tasks = self.clone();
        // The task owns its registration, so that aborting it also deregisters it.
        let guarded = async move {
            let registered = registered;
            let named = CURRENT_TASK.scope((name, tasks.panics()), future);
            if let Err(panic) = AssertUnwindSafe(named).catch_unwind().await {
                tasks.report(registered.name, on_panic, panic.as_ref());
            }
        };
        #[expect(clippy::disallowed_methods, reason = "this is where tasks are owned")]
        let handle = self.1.scope(|| tokio::spawn(guarded)).abort_handle();
        // Lock only after spawning: a runtime that is shutting down drops the task, and its registration, inside
        // `spawn`.
        let mut running = self.0.lock();
        if running.closed {
            handle.abort();
        } else if let Some(task) = running.tasks.get_mut(&id) {
            task.abort = Some(handle);
        }
    }

    fn register(&self, name: &'static str) -> Option<TaskRegistration> {
        let mut running = self.0.lock();
        if running.closed {
            return None;
        }
        let id = running.next_id;
        running.next_id = running.next_id.wrapping_add(1);
        running.tasks.insert(id, Task { name, abort: None });
        Some(TaskRegistration {
            id,
            name,
            inner: Arc::clone(&self.0),
        })
    }

    fn report(&self, name: &'static str, on_panic: OnPanic, panic: &(dyn Any + Send)) {
        let message = panic_message(panic);
        self.record_panic(name, &message);
        if on_panic == OnPanic::Fail {
            self.0.failure.send_if_modified(|failure| {
                let first = failure.is_none();
                if first {
                    *failure = Some(TaskPanic { name, message });
                }
                first
            });
        }
    }

    /// Logs and counts a panic caught elsewhere, such as in a request handler.
    pub fn record_panic(&self, name: &'static str, message: &str) {
        self.0.panics.record(name, message);
    }

    /// Returns the panics of this set and its siblings.
    #[must_use]
    pub fn panics(&self) -> PanicLog {
        self.0.panics.clone()
    }

    /// Returns the number of panics so far.
    #[must_use]
    pub fn panic_count(&self) -> u64 {
        self.0.panics.count()
    }

    /// Returns the token that is cancelled on shutdown.
    #[must_use]
    pub fn cancellation_token(&self) -> CancellationToken {
        self.0.token.clone()
    }

    /// Returns the names of the running tasks, oldest first.
    #[must_use]
    pub fn running_names(&self) -> Vec<&'static str> {
        let running = self.0.lock();
        running.tasks.values().map(|task| task.name).collect()
    }

    /// Waits until a task started by [`Tasks::spawn`] panics. Cancel safe.
    pub async fn wait_for_panic(&self) -> TaskPanic {
        let mut failures = self.0.failure.subscribe();
        match failures.wait_for(Option::is_some).await.as_deref() {
            Ok(Some(failure)) => failure.clone(),
            // Unreachable, because `self` holds the sender and the wait only completes on `Some`.
            _ => std::future::pending().await,
        }
    }

    /// Cancels the token, waits up to `timeout` for the tasks to exit, and aborts the rest. Returns the names of the
    /// aborted tasks.
    pub async fn shutdown(&self, timeout: Duration) -> Vec<&'static str> {
        self.0.token.cancel();
        let _ = tokio::time::timeout(timeout, self.wait_until_all_ended()).await;
        let mut running = self.0.lock();
        running.closed = true;
        let mut names = Vec::new();
        for task in running.tasks.values() {
            names.push(task.name);
            if let Some(abort) = &task.abort {
                abort.abort();
            }
        }
        names
    }

    /// Waits until all tasks have finished. Cancel safe.
    pub async fn wait_until_all_ended(&self) {
        let mut changes = self.0.changed.subscribe();
        loop {
            changes.mark_unchanged();
            if self.0.lock().tasks.is_empty() {
                return;
            }
            // `self` holds the sender, so waiting for a change cannot fail.
            let _ = changes.changed().await;
        }
    }
}

impl Inner {
    fn lock(&self) -> MutexGuard<'_, RunningTasks> {
        self.running.lock()
    }
}

impl fmt::Debug for Tasks {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Tasks")
            .field("running", &self.running_names())
            .finish_non_exhaustive()
    }
}

/// Removes a task from the running set when dropped.
struct TaskRegistration {
    id: u64,
    name: &'static str,
    inner: Arc<Inner>,
}

impl Drop for TaskRegistration {
    fn drop(&mut self) {
        self.inner.lock().tasks.remove(&self.id);
        self.inner.changed.send_replace(());
    }
}

/// The text of a panic's payload.
#[must_use]
pub fn panic_message(panic: &(dyn Any + Send)) -> String {
    if let Some(text) = panic.downcast_ref::<&str>() {
        (*text).to_owned()
    } else if let Some(text) = panic.downcast_ref::<String>() {
        text.clone()
    } else {
        String::from("(no message)")
    }
}

/// Starts hyper's own futures as isolated tasks.
#[derive(Clone, Debug)]
pub(crate) struct TaskExecutor {
    tasks: Tasks,
    name: &'static str,
}

impl TaskExecutor {
    pub(crate) const fn new(tasks: Tasks, name: &'static str) -> Self {
        Self { tasks, name }
    }
}

impl<F> hyper::rt::Executor<F> for TaskExecutor
where
    F: Future + Send + 'static,
    F::Output: Send,
{
    fn execute(&self, future: F) {
        self.tasks.spawn_isolated(self.name, async move {
            future.await;
        });
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::panic, reason = "tests")]
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn shutdown_waits_for_tasks_that_end_by_themselves() {
        let tasks = Tasks::new();
        let token = tasks.cancellation_token();
        tasks.spawn("polite", async move {
            token.cancelled().await;
            tokio::time::sleep(Duration::from_secs(1)).await;
        });
        assert_eq!(tasks.running_names(), ["polite"]);
        let began = tokio::time::Instant::now();
        assert!(tasks.shutdown(Duration::from_secs(5)).await.is_empty());
        assert_eq!(began.elapsed(), Duration::from_secs(1));
        assert!(tasks.running_names().is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn shutdown_names_and_aborts_the_rest() {
        let tasks = Tasks::new();
        tasks.spawn("stubborn", std::future::pending());
        tasks.spawn("quick", async {});
        assert_eq!(tasks.shutdown(Duration::from_secs(5)).await, ["stubborn"]);
        tasks.wait_until_all_ended().await;
        tasks.spawn("late", std::future::pending());
        assert!(
            tasks.running_names().is_empty(),
            "nothing starts after a shutdown"
        );
    }

    #[tokio::test(start_paused = true)]
    async fn a_panic_is_reported_with_name_and_message() {
        let tasks = Tasks::new();
        tasks.spawn("doomed", async { panic!("number {}", 7) });
        assert_eq!(
            tasks.wait_for_panic().await,
            TaskPanic {
                name: "doomed",
                message: String::from("number 7"),
            }
        );
        assert_eq!(tasks.panic_count(), 1);
        assert!(tasks.running_names().is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn an_isolated_panic_is_counted_but_fails_nothing() {
        let tasks = Tasks::new();
        tasks.spawn_isolated("request", async { panic!("one caller's bad luck") });
        tasks.wait_until_all_ended().await;
        assert_eq!(tasks.panic_count(), 1);
        let failed = tokio::time::timeout(Duration::from_secs(60), tasks.wait_for_panic()).await;
        assert!(failed.is_err());
    }

    #[test]
    fn a_dead_runtime_leaves_no_task_behind() {
        let tasks = Tasks::new();
        let runtime = tokio::runtime::Builder::new_current_thread().build();
        let runtime = runtime.unwrap_or_else(|error| panic!("{error}"));
        let handle = runtime.handle().clone();
        runtime.block_on(async { tasks.spawn("pending", std::future::pending()) });
        drop(runtime);
        let _entered = handle.enter();
        tasks.spawn("too late", std::future::pending());
        assert!(tasks.running_names().is_empty());
    }
}
