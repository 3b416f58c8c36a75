//! Open handles of the simulated disk: readers, locks and stores.
//!
//! A handle from an earlier boot has no effect, even when it is dropped.

use std::io;
use std::ops::Bound;
use std::path::{Path, PathBuf};

use parking_lot::Mutex;

use crate::disk::DiskLock;
use redb::{BackendError, StorageBackend};

use super::SimDisk;
use super::disk_model::{DiskChange, FileId, LockKind};

/// Reads a file from its start.
pub(super) struct FileReader {
    disk: SimDisk,
    file: FileId,
    path: PathBuf,
    position: u64,
}

impl FileReader {
    pub fn new(disk: SimDisk, file: FileId, path: &Path) -> Self {
        Self {
            disk,
            file,
            path: path.to_owned(),
            position: 0,
        }
    }
}

impl io::Read for FileReader {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        let mut model = self.disk.live()?;
        let bytes = model.read(&self.path, self.file, self.position, out.len() as u64)?;
        out[..bytes.len()].copy_from_slice(&bytes);
        self.position += bytes.len() as u64;
        Ok(bytes.len())
    }
}

impl Drop for FileReader {
    fn drop(&mut self) {
        self.disk.model().close(self.disk.life, self.file);
    }
}

#[derive(Debug)]
pub(super) struct HeldLock {
    disk: SimDisk,
    kind: LockKind,
    path: PathBuf,
    id: u64,
}

impl HeldLock {
    pub fn new(disk: SimDisk, kind: LockKind, path: &Path, id: u64) -> Self {
        Self {
            disk,
            kind,
            path: path.to_owned(),
            id,
        }
    }
}

impl DiskLock for HeldLock {}

impl Drop for HeldLock {
    fn drop(&mut self) {
        let mut model = self.disk.model();
        model.release_lock(self.kind, &self.path, self.id);
    }
}

/// One open store. It excludes others as a whole, so redb's own range locks always succeed.
#[derive(Debug)]
pub(super) struct SimStore {
    disk: SimDisk,
    file: FileId,
    path: PathBuf,
    held_lock: Mutex<Option<HeldLock>>,
}

impl SimStore {
    pub fn new(disk: SimDisk, file: FileId, path: &Path, held_lock: HeldLock) -> Self {
        Self {
            disk,
            file,
            path: path.to_owned(),
            held_lock: Mutex::new(Some(held_lock)),
        }
    }

    fn perform(&self, change: DiskChange) -> io::Result<()> {
        self.disk.live()?.perform(&self.path, change)
    }
}

impl Drop for SimStore {
    fn drop(&mut self) {
        self.disk.model().close(self.disk.life, self.file);
    }
}

impl StorageBackend for SimStore {
    fn len(&self) -> io::Result<u64> {
        Ok(self.disk.live()?.length(self.file))
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> io::Result<()> {
        let mut model = self.disk.live()?;
        let bytes = model.read(&self.path, self.file, offset, out.len() as u64)?;
        if bytes.len() < out.len() {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        out.copy_from_slice(&bytes);
        Ok(())
    }

    fn set_len(&self, length: u64) -> io::Result<()> {
        let file = self.file;
        self.perform(DiskChange::SetLength { file, length })
    }

    fn sync_data(&self) -> io::Result<()> {
        self.perform(DiskChange::Sync { file: self.file })
    }

    fn write(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        self.perform(DiskChange::write(self.file, offset, data))
    }

    fn close(&self) -> io::Result<()> {
        // Taken out first: dropping it takes the disk's lock.
        let mut held = self.held_lock.lock();
        let taken = held.take();
        drop(held);
        drop(taken);
        Ok(())
    }

    fn try_lock_range(&self, _start: Bound<u64>, _end: Bound<u64>) -> Result<bool, BackendError> {
        Ok(true)
    }

    fn try_lock_shared_range(
        &self,
        _start: Bound<u64>,
        _end: Bound<u64>,
    ) -> Result<bool, BackendError> {
        Ok(true)
    }

    fn lock_range(&self, _start: Bound<u64>, _end: Bound<u64>) -> Result<(), BackendError> {
        Ok(())
    }

    fn lock_shared_range(&self, _start: Bound<u64>, _end: Bound<u64>) -> Result<(), BackendError> {
        Ok(())
    }

    fn unlock_range(&self, _start: Bound<u64>, _end: Bound<u64>) -> Result<(), BackendError> {
        Ok(())
    }

    fn query_lock_range(&self, _start: Bound<u64>, _end: Bound<u64>) -> Result<bool, BackendError> {
        Ok(false)
    }
}
