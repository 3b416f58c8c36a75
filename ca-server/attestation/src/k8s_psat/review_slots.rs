//! Limits concurrent token reviews per cluster and per source address.
//!
//! A single address can use at most half of a cluster's slots. A caller that is waiting because its address has reached
//! this limit does not block other addresses. The caller enforces the timeout.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::{CONCURRENT_REVIEWS_MAX, REVIEWS_PER_ADDRESS_MAX};

/// The review slots of one API server.
#[derive(Debug)]
pub struct ReviewSlots {
    all: Arc<Semaphore>,
    from: Mutex<BTreeMap<String, Arc<Semaphore>>>,
}

/// A slot that is released on drop.
#[derive(Debug)]
pub struct ReviewSlot {
    _of_all: Option<OwnedSemaphorePermit>,
    _from: Option<OwnedSemaphorePermit>,
}

impl Default for ReviewSlots {
    fn default() -> Self {
        Self {
            all: Arc::new(Semaphore::new(CONCURRENT_REVIEWS_MAX)),
            from: Mutex::default(),
        }
    }
}

impl ReviewSlots {
    /// Waits for a slot to become available for the given source address.
    pub async fn acquire(&self, source_address: &str) -> ReviewSlot {
        let from = self.places_from(source_address);
        // The semaphores are never closed.
        let from = from.acquire_owned().await.ok();
        let of_all = Arc::clone(&self.all).acquire_owned().await.ok();
        ReviewSlot {
            _of_all: of_all,
            _from: from,
        }
    }

    fn places_from(&self, source_address: &str) -> Arc<Semaphore> {
        let mut from = self.from.lock();
        from.retain(|_, places| Arc::strong_count(places) > 1);
        let places = from.entry(source_address.to_owned());
        let places = places.or_insert_with(|| Arc::new(Semaphore::new(REVIEWS_PER_ADDRESS_MAX)));
        Arc::clone(places)
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;

    use super::*;

    #[test]
    fn an_address_takes_half_of_the_places_and_others_find_the_rest() {
        let places = ReviewSlots::default();
        let take = |from: &str| places.acquire(from).now_or_never();
        let taken: Vec<_> = (0..CONCURRENT_REVIEWS_MAX)
            .map_while(|_| take("a"))
            .collect();
        assert_eq!(taken.len(), REVIEWS_PER_ADDRESS_MAX);
        assert!(take("b").is_some());
        drop(taken);
        assert!(take("a").is_some());
        let forgotten = places.from.lock().len();
        assert_eq!(forgotten, 1);
    }
}
