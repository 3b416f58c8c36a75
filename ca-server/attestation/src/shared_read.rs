//! Lets concurrent attestations share one read of their CA files.
//!
//! A read occupies two threads, so a fleet that attests at once would otherwise start hundreds. An attestation only uses
//! a read that began after it arrived, so removing a CA takes effect immediately.

use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::OnceCell;

use crate::AttestingNode;

#[derive(Debug)]
pub struct SharedRead<T> {
    /// Receives the result of the read that has not begun yet.
    next: Mutex<Arc<OnceCell<T>>>,
    running: tokio::sync::Mutex<()>,
}

impl<T> Default for SharedRead<T> {
    fn default() -> Self {
        Self {
            next: Mutex::new(Arc::new(OnceCell::new())),
            running: tokio::sync::Mutex::new(()),
        }
    }
}

impl<T: Clone + Send + Sync> SharedRead<T> {
    /// Returns the result of `read`, or of a concurrent caller's. Cancel safe.
    pub async fn get(&self, node: &mut dyn AttestingNode, read: impl FnOnce() -> T + Send) -> T {
        let result = Arc::clone(&self.next.lock());
        let reading = async move {
            let _running = self.running.lock().await;
            // Lets the attestations that are ready to run join this read.
            tokio::task::yield_now().await;
            *self.next.lock() = Arc::new(OnceCell::new());
            read()
        };
        node.set_queued(true);
        let value = result.get_or_init(move || reading).await.clone();
        node.set_queued(false);
        value
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

    use futures_util::FutureExt as _;
    use futures_util::future::join_all;

    use super::*;
    use crate::conformance::AnsweringNode;

    /// Returns the number of the read whose result it received.
    async fn attest(shared: &SharedRead<usize>, reads: &AtomicUsize) -> usize {
        let answer = |_: &[u8]| Vec::new();
        let mut node = AnsweringNode(&answer);
        shared.get(&mut node, || reads.fetch_add(1, Relaxed)).await
    }

    #[tokio::test]
    async fn a_crowd_shares_one_read_and_never_uses_an_earlier_one() {
        let (shared, reads) = (SharedRead::default(), AtomicUsize::new(0));
        for round in 0..3 {
            // This node leaves before its read begins.
            assert_eq!(attest(&shared, &reads).now_or_never(), None);
            let crowd = join_all((0..20).map(|_| attest(&shared, &reads)));
            assert_eq!(crowd.await, [round; 20]);
        }
    }
}
