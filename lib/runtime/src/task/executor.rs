//! A dedicated thread for work that must not queue behind request handling.
//!
//! Raft has to send a heartbeat on time even while thousands of TLS handshakes are runnable, and Tokio has no task
//! priorities. Simulations use [`Executor::default`], which keeps everything on the caller's runtime.

use std::cell::Cell;
use std::future::{Future, poll_fn};
use std::pin::pin;
use std::sync::OnceLock;

use tokio::runtime::{Builder, EnterGuard, Handle, Runtime};

thread_local! {
    static IS_PRIORITY_THREAD: Cell<bool> = const { Cell::new(false) };
}

/// The runtime on which tasks, timers and sockets are created. Defaults to the caller's runtime.
#[derive(Clone, Debug, Default)]
pub struct Executor(Option<Handle>);

impl Executor {
    /// The process's priority runtime, started on first use. It has its own I/O driver and blocking pool.
    pub(crate) fn priority() -> Self {
        static RUNTIME: OnceLock<Option<Runtime>> = OnceLock::new();
        let runtime = RUNTIME.get_or_init(|| {
            // Use a single worker, so that messages between Raft's tasks do not have to wake another thread.
            let built = Builder::new_multi_thread()
                .worker_threads(1)
                .thread_name("raft")
                .on_thread_start(|| IS_PRIORITY_THREAD.set(true))
                .enable_all()
                .build();
            built
                .inspect_err(|error| {
                    tracing::warn!(
                        %error,
                        "cannot start a thread for Raft, so heavy load may cause elections; check the process's \
                         limits on threads and open files"
                    );
                })
                .ok()
        });
        Self(runtime.as_ref().map(|runtime| runtime.handle().clone()))
    }

    /// Runs `work`. The tasks, timers and sockets that it creates belong to this executor.
    pub fn scope<T>(&self, work: impl FnOnce() -> T) -> T {
        let _entered: Option<EnterGuard<'_>> = self.0.as_ref().map(Handle::enter);
        work()
    }

    /// Like [`Self::scope`], but for a future. The future is still polled by the caller.
    pub async fn scope_async<T>(&self, work: impl Future<Output = T>) -> T {
        let mut work = pin!(work);
        poll_fn(|context| self.scope(|| work.as_mut().poll(context))).await
    }
}

pub(crate) fn is_priority_thread() -> bool {
    IS_PRIORITY_THREAD.get()
}

/// Runs slow synchronous work. On the priority runtime, other tasks are moved to another thread while it runs.
pub fn without_blocking_priority_tasks<T>(work: impl FnOnce() -> T) -> T {
    if is_priority_thread() {
        tokio::task::block_in_place(work)
    } else {
        work()
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;
    use std::time::Duration;

    use super::*;
    use crate::Host;
    use crate::task::Tasks;

    const PATIENCE: Duration = Duration::from_secs(60);

    #[tokio::test]
    async fn priority_tasks_run_while_the_main_runtime_and_a_slow_section_are_blocked() {
        let tasks = Tasks::new();
        let priority = tasks.on(Host::os().priority_executor());
        let (release, released) = mpsc::channel();
        let (report, reported) = mpsc::channel();
        let inner = priority.clone();
        priority.spawn("slow", async move {
            inner.spawn("timer", async move {
                tokio::time::sleep(Duration::from_millis(1)).await;
                release.send(()).unwrap();
            });
            let result = without_blocking_priority_tasks(|| released.recv_timeout(PATIENCE));
            report.send(result).unwrap();
        });
        // This blocks the only thread of the test's runtime.
        assert_eq!(reported.recv_timeout(PATIENCE), Ok(Ok(())));
        assert!(tasks.shutdown(PATIENCE).await.is_empty());
    }
}
