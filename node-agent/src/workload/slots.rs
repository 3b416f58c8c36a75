//! Semaphores by key, which limit the blocking work that one pod, user or process can cause.

use std::{collections::BTreeMap, sync::Arc};

use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// Maximum number of concurrent attestations per pod or user. An executable may be large or on an unresponsive file
/// system, which must not block the others.
pub(super) const SLOTS_PER_QUOTA: usize = 4;

/// One semaphore per key, which exists only while it is in use.
#[derive(Debug)]
pub(super) struct Slots<K> {
    per_key: usize,
    semaphores: Mutex<BTreeMap<K, Arc<Semaphore>>>,
}

impl<K: Ord> Slots<K> {
    pub(super) fn new(per_key: usize) -> Arc<Self> {
        let semaphores = Mutex::default();
        Arc::new(Self {
            per_key,
            semaphores,
        })
    }

    /// Waits for a permit. The semaphores are never closed, so the result is never `None`.
    pub(super) async fn acquire(&self, key: K) -> Option<OwnedSemaphorePermit> {
        self.semaphore(key).acquire_owned().await.ok()
    }

    fn semaphore(&self, key: K) -> Arc<Semaphore> {
        let mut all = self.semaphores.lock();
        all.retain(|_, one| Arc::strong_count(one) > 1);
        let create = || Arc::new(Semaphore::new(self.per_key));
        Arc::clone(all.entry(key).or_insert_with(create))
    }
}
