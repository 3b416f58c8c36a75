//! Delays the deletion of released leaves while a backup reads them. Other readers and members are unaffected.

use bytes::Bytes;

use super::{LeafStore, ReadLeavesError};

/// Keeps the leaves that were local at its creation, and all later ones, on disk.
pub struct LeafHold {
    store: LeafStore,
    first: u64,
    /// A release forgets which leaves were missing or unverified.
    first_unreadable: Option<u64>,
}

impl LeafStore {
    pub(crate) fn hold(&self) -> LeafHold {
        let mut memory = self.memory();
        let first = memory.first_local;
        memory.holds.push(first);
        LeafHold {
            store: self.clone(),
            first,
            first_unreadable: memory.manifest.first_unreadable(first, u64::MAX),
        }
    }

    pub(super) fn first_kept_on_disk(&self) -> u64 {
        let memory = self.memory();
        memory
            .holds
            .iter()
            .copied()
            .fold(memory.first_local, u64::min)
    }
}

impl LeafHold {
    /// Like [`LeafStore::read`], but includes leaves that were released after the hold was created.
    ///
    /// # Errors
    /// If a leaf was missing or unverified at that time, or cannot be read.
    pub async fn read(
        &self,
        start: u64,
        end: u64,
        bytes_max: usize,
    ) -> Result<Vec<Bytes>, ReadLeavesError> {
        if let Some(first_unreadable) = self.first_unreadable {
            return Err(ReadLeavesError::NotFetchedYet { first_unreadable });
        }
        let read = self.store.read_raw(start, end, bytes_max).await;
        read.map_err(ReadLeavesError::Store)
    }
}

impl Drop for LeafHold {
    fn drop(&mut self) {
        let mut memory = self.store.memory();
        if let Some(own) = memory.holds.iter().position(|first| *first == self.first) {
            memory.holds.swap_remove(own);
        }
        if memory.first_local > self.first {
            self.store.0.deletion_due.notify_one();
        }
    }
}
