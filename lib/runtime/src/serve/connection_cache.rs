//! Caches one value per connection for its next request.
//!
//! The value is dropped with its connection and is never visible to other connections.

use std::any::Any;
use std::fmt;
use std::sync::Arc;

use parking_lot::{Mutex, MutexGuard};

/// Holds one cached value for a connection. Clones share it.
#[derive(Clone, Default)]
pub struct ConnectionCache(Arc<Mutex<Option<CachedValue>>>);

type CachedValue = Arc<dyn Any + Send + Sync>;

impl ConnectionCache {
    /// Returns the cached value if it has type `T`.
    #[must_use]
    pub fn get<T: Send + Sync + 'static>(&self) -> Option<Arc<T>> {
        self.lock().clone()?.downcast().ok()
    }

    /// Replaces the cached value.
    pub fn set<T: Send + Sync + 'static>(&self, value: Arc<T>) {
        *self.lock() = Some(value);
    }

    fn lock(&self) -> MutexGuard<'_, Option<CachedValue>> {
        self.0.lock()
    }
}

impl fmt::Debug for ConnectionCache {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Notes").finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_last_note_is_read_by_whoever_knows_its_type() {
        let notes = ConnectionCache::default();
        assert_eq!(notes.get::<u32>(), None);
        notes.set(Arc::new(1_u32));
        notes.clone().set(Arc::new(2_u32));
        assert_eq!(notes.get::<u32>().as_deref(), Some(&2));
        assert_eq!(notes.get::<u64>(), None);
    }
}
