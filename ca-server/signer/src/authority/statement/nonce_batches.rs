//! Groups the nonces of concurrent requests, so that one signature answers all of them.
//!
//! A batch is closed before its statement is drafted. Each caller therefore gets a state that was read after its request
//! arrived, exactly as if it had been answered alone. A request to an idle server does not wait.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::OnceCell;
use tokio::time::Instant;

/// How long requests are collected after a signature. Signing takes about a millisecond.
const SIGNING_INTERVAL: Duration = Duration::from_millis(50);
/// Every caller receives all nonces of its batch, so this bounds the size of a response.
const NONCES_MAX: usize = 64;

#[derive(Debug, Default)]
struct Batch<T> {
    nonces: Mutex<Vec<Vec<u8>>>,
    signed: OnceCell<T>,
}

/// Collects nonces for responses of type `T`.
#[derive(Debug, Default)]
pub(super) struct NonceBatches<T> {
    /// The batch that still accepts nonces.
    open: Mutex<Option<Arc<Batch<T>>>>,
    last_signed_at: Mutex<Option<Instant>>,
}

impl<T: Clone + Default> NonceBatches<T> {
    /// Returns the result of `sign` for a list that contains `nonce`. Any caller of a batch may be the one that signs,
    /// so a cancelled request does not affect the others.
    pub(super) async fn sign<E>(
        &self,
        nonce: Vec<u8>,
        sign: impl FnOnce(Vec<Vec<u8>>) -> Result<T, E>,
    ) -> Result<T, E> {
        let batch = self.join(nonce);
        let signed = batch.signed.get_or_try_init(|| async {
            let due = self.last_signed_at.lock().map(|at| at + SIGNING_INTERVAL);
            if let Some(due) = due.filter(|due| *due > Instant::now()) {
                tokio::time::sleep_until(due).await;
            }
            sign(self.close(&batch))
        });
        signed.await.cloned()
    }

    fn join(&self, nonce: Vec<u8>) -> Arc<Batch<T>> {
        let mut open = self.open.lock();
        open.take_if(|batch| batch.nonces.lock().len() >= NONCES_MAX);
        let batch = open.get_or_insert_default();
        batch.nonces.lock().push(nonce);
        Arc::clone(batch)
    }

    fn close(&self, batch: &Arc<Batch<T>>) -> Vec<Vec<u8>> {
        *self.last_signed_at.lock() = Some(Instant::now());
        self.open.lock().take_if(|open| Arc::ptr_eq(open, batch));
        batch.nonces.lock().clone()
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests")]

    use std::collections::BTreeSet;

    use super::*;

    type Nonces = Vec<Vec<u8>>;

    async fn sign(batches: Arc<NonceBatches<Nonces>>, nonce: u8) -> Nonces {
        let signed = batches.sign(vec![nonce], Ok::<_, ()>).await.unwrap();
        assert!(signed.contains(&vec![nonce]) && signed.len() <= NONCES_MAX);
        signed
    }

    #[tokio::test(start_paused = true)]
    async fn a_lone_request_does_not_wait_and_two_hundred_take_four_signatures() {
        let (batches, started) = (Arc::default(), Instant::now());
        sign(Arc::clone(&batches), 0).await;
        assert_eq!(started.elapsed(), Duration::ZERO);
        let requests = (1..=200).map(|nonce| sign(Arc::clone(&batches), nonce));
        let signed = tokio::task::JoinSet::from_iter(requests).join_all().await;
        assert_eq!(BTreeSet::from_iter(signed).len(), 4);
        assert_eq!(started.elapsed(), SIGNING_INTERVAL);
    }

    #[tokio::test(start_paused = true)]
    async fn a_cancelled_request_does_not_hold_up_its_batch() {
        let batches = Arc::default();
        sign(Arc::clone(&batches), 0).await;
        let first = tokio::time::timeout(SIGNING_INTERVAL / 2, sign(Arc::clone(&batches), 1));
        let (first, second) = tokio::join!(first, sign(batches, 2));
        assert_eq!((first.ok(), second.len()), (None, 2));
    }
}
