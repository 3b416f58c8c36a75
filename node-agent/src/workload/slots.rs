//! Semaphores by key, which limit the blocking work that one user or process can cause.

use std::{collections::BTreeMap, sync::Arc};

use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// Maximum number of concurrent attestations per user. An executable may be large or on an unresponsive file system,
/// which must not block other users.
pub(super) const SLOTS_PER_USER: usize = 4;

/// One semaphore per UID or PID, which exists only while it is in use.
#[derive(Debug)]
pub(super) struct Slots {
    per_key: usize,
    semaphores: Mutex<BTreeMap<u32, Arc<Semaphore>>>,
}

impl Slots {
    pub(super) fn new(per_key: usize) -> Arc<Self> {
        let semaphores = Mutex::default();
        Arc::new(Self {
            per_key,
            semaphores,
        })
    }

    /// Waits for a permit. The semaphores are never closed, so the result is never `None`.
    pub(super) async fn acquire(&self, key: u32) -> Option<OwnedSemaphorePermit> {
        self.semaphore(key).acquire_owned().await.ok()
    }

    fn semaphore(&self, key: u32) -> Arc<Semaphore> {
        let mut all = self.semaphores.lock();
        all.retain(|_, one| Arc::strong_count(one) > 1);
        let create = || Arc::new(Semaphore::new(self.per_key));
        Arc::clone(all.entry(key).or_insert_with(create))
    }
}
