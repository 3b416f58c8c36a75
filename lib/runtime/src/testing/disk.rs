//! A simulated [`Disk`] and `redb` backend with seeded faults: lost and torn writes, bit rot, a full disk and I/O
//! errors.
//!
//! - Acknowledged data survives [`SimDisk::cut_power`], unless a sync failed or a bit was flipped deliberately.
//!   Unacknowledged data may survive fully, partly or not at all.
//! - All stored data was written at some point.
//! - Handles from before a restart perform no I/O.
//! - The same seed and calls produce the same disk, byte for byte.
//!
//! Each call consists of the operations that the real disk (`crate::disk`) performs. Replacing a file, for example, is
//! create, write, sync, rename and directory sync, and [`SimDisk::cut_power_at_operation`] can interrupt any of them.
//!
//! Calls are synchronous and run on the simulator's only thread, where blocking would stall everything. Latency is
//! therefore awaited in simulated time by [`Disk::run_blocking`], once before each unit of work. Calls made outside
//! `run_blocking` take no time.
//!
//! [`survival`] decides which unsynced writes survive. Disks that lose acknowledged syncs are not modelled; use
//! [`SimDisk::image`] to simulate a rollback.

#![allow(
    clippy::expect_used,
    clippy::indexing_slicing,
    reason = "a test tool, which may panic"
)]

mod disk_model;
pub mod effects;
pub mod fault;
mod file;
mod handle;
pub mod survival;

use std::fmt;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::{Mutex, MutexGuard};

use crate::disk::{Disk, DiskLock, FileStatus, MODE_PARENT_DIRECTORY, READ_LEN_MAX, StoreBackend};
use async_trait::async_trait;

use self::disk_model::{DiskChange, DiskModel, LockKind, NameChange, PlannedError};
pub use self::disk_model::{DiskImage, FlippedBit};
pub use self::effects::MachineEffects;
pub use self::fault::{DiskFaults, DiskOperation, FaultCoverage, Latency, OperationCounts};
use self::handle::{FileReader, HeldLock, SimStore};
pub use self::survival::{CrashReport, WriteSurvival};

/// A simulated [`Disk`]. Clones share the disk and belong to the same boot.
#[derive(Clone)]
pub struct SimDisk {
    model: Arc<Mutex<DiskModel>>,
    life: u64,
}

impl fmt::Debug for SimDisk {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SimDisk")
            .field("life", &self.life)
            .finish_non_exhaustive()
    }
}

/// Simulation controls. They work on any handle, including stale ones, and do not count as operations.
impl SimDisk {
    /// Creates an empty, powered disk with a root directory.
    #[must_use]
    pub fn new(seed: u64) -> Self {
        Self {
            model: Arc::new(Mutex::new(DiskModel::new(seed))),
            life: 0,
        }
    }

    /// Cuts power, which invalidates every handle. The seed decides which unsynced writes and names survive. Call this
    /// *before* dropping the host, because `redb` writes on drop. Has no effect if power is already off.
    pub fn cut_power(&self) -> Option<CrashReport> {
        self.model().crash(None)
    }

    /// Like [`SimDisk::cut_power`], with a given survival mode.
    pub fn cut_power_with(&self, survival: WriteSurvival) -> Option<CrashReport> {
        self.model().crash(Some(survival))
    }

    /// Kills the process, which invalidates every handle. The machine keeps running, so all writes remain readable
    /// after a restart, but are still unsynced.
    pub fn kill_process(&self) {
        self.model().kill();
    }

    /// Cuts power during the given operation, numbered from 0 over the disk's lifetime as in
    /// [`OperationCounts::total`]. The operation may take effect fully, partly or not at all.
    pub fn cut_power_at_operation(&self, operation: u64) {
        self.model().crash_at = Some(operation);
    }

    /// Cuts power to the whole machine during the given effect, which may happen fully, partly or not at all. Disk and
    /// network operations then block until the host is dropped.
    pub fn cut_power_at_effect(&self, effect: u64) {
        self.model().halt_at = Some(effect);
    }

    /// Returns true if [`SimDisk::cut_power_at_effect`] has halted the machine.
    #[must_use]
    pub fn has_lost_power(&self) -> bool {
        self.model().has_halted
    }

    /// Records an outgoing message, which counts as an effect like a write. Returns false if power is off or is cut
    /// now.
    #[must_use]
    pub fn record_send(&self, kind: &str) -> bool {
        let mut model = self.model();
        model.is_alive(self.life) && model.record_send(kind)
    }

    /// Returns the machine's externally visible effects so far.
    #[must_use]
    pub fn effects(&self) -> MachineEffects {
        self.model().effects.clone()
    }

    /// Cancels all pending faults from [`SimDisk::cut_power_at_operation`], [`SimDisk::cut_power_at_effect`],
    /// [`SimDisk::fail_next`] and [`SimDisk::fail_after`].
    pub fn clear_planned_faults(&self) {
        let mut model = self.model();
        model.crash_at = None;
        model.halt_at = None;
        model.armed.clear();
    }

    /// Returns a handle for the next boot and invalidates all earlier ones. Without a preceding power cut, no data is
    /// lost, as in a process restart.
    #[must_use]
    pub fn restart(&self) -> Self {
        let life = self.model().restart();
        Self {
            model: Arc::clone(&self.model),
            life,
        }
    }

    /// True while this handle can do I/O.
    #[must_use]
    pub fn is_alive(&self) -> bool {
        self.model().is_alive(self.life)
    }

    /// Returns the report of the last power cut, if any.
    #[must_use]
    pub fn last_crash(&self) -> Option<CrashReport> {
        self.model().last_crash
    }

    /// Sets the faults to inject from now on.
    pub fn set_faults(&self, faults: DiskFaults) {
        self.model().faults = faults;
    }

    /// Sets the capacity in bytes, allocated in blocks of 4096, or removes the limit. A write that exceeds it stores
    /// what fits and fails with `StorageFull`.
    pub fn set_capacity(&self, bytes: Option<u64>) {
        self.model().capacity = bytes;
    }

    /// Bytes in use, in whole blocks.
    #[must_use]
    pub fn used_bytes(&self) -> u64 {
        self.model().used_bytes()
    }

    /// Fails the next operation of this kind once, optionally only on `path`. A rename is matched by the temporary
    /// file's path, so pass `None` for it.
    pub fn fail_next(&self, operation: DiskOperation, path: Option<&Path>) {
        self.model().armed.push(PlannedError {
            operation,
            path: path.map(Path::to_owned),
            skip: 0,
        });
    }

    /// Fails one operation of this kind, on any file, after `skip` more have succeeded.
    pub fn fail_after(&self, operation: DiskOperation, skip: u64) {
        self.model().armed.push(PlannedError {
            operation,
            path: None,
            skip,
        });
    }

    /// Flips a bit of a file's synced content: bit 0 is the lowest one of the first byte.
    /// False if the file has no such bit.
    pub fn flip_bit(&self, path: &Path, bit: u64) -> bool {
        self.model().flip_bit(path, bit)
    }

    /// Flips a bit somewhere in the synced content of this file, or of any, drawn from the seed.
    pub fn flip_random_bit(&self, path: Option<&Path>) -> Option<FlippedBit> {
        self.model().flip_random_bit(path)
    }

    /// Operations so far, by kind.
    #[must_use]
    pub fn operations(&self) -> OperationCounts {
        self.model().operations.clone()
    }

    /// Returns counts of the faults triggered so far.
    #[must_use]
    pub fn coverage(&self) -> FaultCoverage {
        self.model().coverage
    }

    /// Returns every file's current content, sorted by path, for use by test oracles.
    #[must_use]
    pub fn files(&self) -> Vec<(PathBuf, Vec<u8>)> {
        self.model().files()
    }

    /// Returns a backup of all synced data.
    #[must_use]
    pub fn image(&self) -> DiskImage {
        self.model().image()
    }

    /// Replaces the disk's content with `image`, to simulate a rollback or, with [`DiskImage::default`], a wipe.
    /// Invalidates every handle.
    pub fn set_image(&self, image: &DiskImage) {
        self.model().set_image(image);
    }

    fn model(&self) -> MutexGuard<'_, DiskModel> {
        self.model.lock()
    }

    fn live(&self) -> io::Result<MutexGuard<'_, DiskModel>> {
        let mut model = self.model();
        model.check_alive(self.life)?;
        Ok(model)
    }
}

#[async_trait]
impl Disk for SimDisk {
    fn read(&self, path: &Path) -> io::Result<Vec<u8>> {
        let mut model = self.live()?;
        let file = model.file_at(path)?;
        let length = model.length(file);
        if length > READ_LEN_MAX {
            return Err(io::ErrorKind::FileTooLarge.into());
        }
        model.read(path, file, 0, length)
    }

    fn open_read(&self, path: &Path) -> io::Result<Box<dyn io::Read + Send>> {
        let mut model = self.live()?;
        let file = model.file_at(path)?;
        model.open(file);
        drop(model);
        Ok(Box::new(FileReader::new(self.clone(), file, path)))
    }

    fn write_atomic(&self, path: &Path, content: &[u8], mode: u32) -> io::Result<()> {
        if path.file_name().is_none() {
            return Err(io::ErrorKind::InvalidInput.into());
        }
        let mut model = self.live()?;
        model.parent_exists(path)?;
        let temporary = model.temporary_beside(path);
        let written = write_new(&mut model, &temporary, content, mode)
            .and_then(|()| model.rename(&temporary, path));
        if let Err(error) = written {
            model.remove_temporary(&temporary);
            return Err(error);
        }
        model.perform(path, DiskChange::SyncNames)
    }

    fn append(&self, path: &Path, content: &[u8]) -> io::Result<()> {
        let mut model = self.live()?;
        let file = model.open_or_create(path)?;
        let offset = model.length(file);
        model.perform(path, DiskChange::write(file, offset, content))?;
        model.perform(path, DiskChange::Sync { file })?;
        if offset == 0 {
            model.perform(path, DiskChange::SyncNames)?;
        }
        Ok(())
    }

    fn length(&self, path: &Path) -> io::Result<u64> {
        let model = self.live()?;
        Ok(model.length(model.file_at(path)?))
    }

    fn read_from(&self, path: &Path, offset: u64, length_max: u64) -> io::Result<Vec<u8>> {
        let mut model = self.live()?;
        let file = model.file_at(path)?;
        model.read(path, file, offset, length_max)
    }

    fn truncate(&self, path: &Path, length: u64) -> io::Result<()> {
        let mut model = self.live()?;
        let file = model.file_at(path)?;
        if model.length(file) > length {
            model.perform(path, DiskChange::SetLength { file, length })?;
            model.perform(path, DiskChange::Sync { file })?;
        }
        Ok(())
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        let mut model = self.live()?;
        model.file_at(from)?;
        model.parent_exists(to)?;
        model.rename(from, to)?;
        model.perform(to, DiskChange::SyncNames)
    }

    fn create_dir_all(&self, path: &Path, mode: u32) -> io::Result<()> {
        let mut model = self.live()?;
        for folder in model.missing_folders(path)? {
            let mode = if folder == path {
                mode
            } else {
                MODE_PARENT_DIRECTORY
            };
            let change = NameChange::Folder(folder.clone(), mode);
            model.perform(&folder, DiskChange::Name(change))?;
            model.perform(&folder, DiskChange::SyncNames)?;
        }
        Ok(())
    }

    fn exists(&self, path: &Path) -> io::Result<bool> {
        Ok(self.live()?.exists(path))
    }

    fn remove_file(&self, path: &Path) -> io::Result<()> {
        let mut model = self.live()?;
        model.file_at(path)?;
        let change = NameChange::Remove(path.to_owned());
        model.perform(path, DiskChange::Name(change))?;
        model.perform(path, DiskChange::SyncNames)
    }

    fn list(&self, path: &Path) -> io::Result<Vec<String>> {
        self.live()?.list(path)
    }

    fn file_status(&self, path: &Path) -> io::Result<FileStatus> {
        Ok(FileStatus {
            version: format!("{:?}", self.live()?.file_at(path)?),
            is_alias: false,
        })
    }

    fn permission_bits(&self, path: &Path) -> io::Result<u32> {
        self.live()?.mode(path)
    }

    fn lock_exclusive(&self, path: &Path) -> io::Result<Box<dyn DiskLock>> {
        let mut model = self.live()?;
        model.open_or_create(path)?;
        let id = model.take_lock(LockKind::File, path)?;
        drop(model);
        Ok(Box::new(HeldLock::new(
            self.clone(),
            LockKind::File,
            path,
            id,
        )))
    }

    fn open_store(&self, path: &Path) -> io::Result<Box<dyn StoreBackend>> {
        let mut model = self.live()?;
        let file = model.open_or_create(path)?;
        if model.length(file) == 0 {
            model.perform(path, DiskChange::SyncNames)?;
        }
        let id = model.take_lock(LockKind::Store, path)?;
        model.open_store(file);
        drop(model);
        let held = HeldLock::new(self.clone(), LockKind::Store, path, id);
        Ok(Box::new(SimStore::new(self.clone(), file, path, held)))
    }

    async fn run_blocking(&self, work: Box<dyn FnOnce() + Send>) {
        let delay = self.model().draw_delay();
        if let Some(delay) = delay {
            tokio::time::sleep(delay).await;
        }
        work();
        let has_halted = {
            let model = self.model();
            model.has_halted && !model.is_alive(self.life)
        };
        if has_halted {
            std::future::pending::<()>().await;
        }
    }
}

fn write_new(model: &mut DiskModel, path: &Path, content: &[u8], mode: u32) -> io::Result<()> {
    let file = model.create(path, mode)?;
    model.perform(path, DiskChange::write(file, 0, content))?;
    model.perform(path, DiskChange::Sync { file })
}
