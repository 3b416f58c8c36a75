//! Detects idle gRPC connections, which [`crate::serve`] then closes.
//!
//! A call is open until the last byte of its response is sent, so a stream keeps its connection alive even if it is
//! idle for hours.

use std::time::Duration;

use tokio::sync::watch;

/// Counts the open calls of one connection. Clones share the count.
#[derive(Clone, Debug, Default)]
pub(super) struct OpenCalls(watch::Sender<Count>);

#[derive(Clone, Copy, Debug, Default)]
struct Count {
    open: usize,
    /// Whether there has been any call.
    called: bool,
}

/// A guard for a call in progress.
#[derive(Debug)]
pub(super) struct OpenCall(OpenCalls);

impl OpenCalls {
    pub(super) fn begin(&self) -> OpenCall {
        self.0.send_modify(|count| {
            count.open = count.open.saturating_add(1);
            count.called = true;
        });
        OpenCall(self.clone())
    }

    /// Returns if the first call does not arrive within `first_call_timeout`, or if no new call arrives within
    /// `between_calls_timeout` after the last call ended.
    pub(super) async fn wait_until_idle(
        &self,
        first_call_timeout: Duration,
        between_calls_timeout: Duration,
    ) {
        let mut changes = self.0.subscribe();
        loop {
            let count = *changes.borrow_and_update();
            let patience = if count.called {
                between_calls_timeout
            } else {
                first_call_timeout
            };
            // `self` holds the sender, so waiting for a change cannot fail.
            if count.open > 0 {
                let _ = changes.changed().await;
            } else if tokio::time::timeout(patience, changes.changed())
                .await
                .is_err()
            {
                return;
            }
        }
    }
}

impl Drop for OpenCall {
    fn drop(&mut self) {
        self.0.0.send_modify(|count| {
            count.open = count.open.saturating_sub(1);
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::time::Instant;

    const FIRST: Duration = Duration::from_secs(10);
    const NEXT: Duration = Duration::from_secs(60);

    #[tokio::test(start_paused = true)]
    async fn a_connection_without_any_call_has_ceased_soon() {
        let began = Instant::now();
        OpenCalls::default().wait_until_idle(FIRST, NEXT).await;
        assert_eq!(began.elapsed(), FIRST);
    }

    #[tokio::test(start_paused = true)]
    async fn the_time_counts_from_the_end_of_the_last_call_however_short_or_long() {
        let calls = OpenCalls::default();
        let began = Instant::now();
        let caller = async {
            tokio::time::sleep(Duration::from_secs(9)).await;
            // A call that starts and ends between two polls of the waiter.
            drop(calls.begin());
            tokio::time::sleep(Duration::from_secs(59)).await;
            let long = calls.begin();
            let short = calls.begin();
            drop(short);
            tokio::time::sleep(Duration::from_secs(3600)).await;
            drop(long);
        };
        tokio::join!(calls.wait_until_idle(FIRST, NEXT), caller);
        assert_eq!(began.elapsed(), Duration::from_secs(9 + 59 + 3600 + 60));
    }
}
