//! Adds backups to a directory, and deletes old ones as `retention` allows.
//!
//! A backup is deleted only after its replacement is durable, or to free space. A new backup never uses the space that
//! is reserved for the server's data.

use std::collections::VecDeque;
use std::io;
use std::sync::Arc;

use mintmark_identity::clock::Timestamp;
use mintmark_runtime::disk::MODE_DIRECTORY;

use super::directory::{BackupDirectory, Space};
use super::retention::{Inventory, StoredBackup, total_bytes};
use super::{BackupConfig, ScheduleError};
use crate::create::{BackupChunks, CreateBackupError};
use crate::file::NewBackupFile;
use crate::names::{BackupNames, LegacyBackups};

/// Covers a backup's manifest and the rounding to blocks.
const OVERHEAD_BYTES: u64 = 8 * 1024;

/// The inputs to one pass of the schedule.
pub(super) struct Tick {
    pub naming: BackupNames,
    pub now: Timestamp,
    pub cluster_time: Timestamp,
}

pub(super) struct BackupStore {
    pub config: BackupConfig,
    pub inventory: Inventory,
    pub space: Option<Space>,
    directory: BackupDirectory,
    legacy: Option<LegacyBackups>,
    /// The files that `inventory` describes.
    listed: Vec<String>,
}

impl BackupStore {
    pub fn new(
        config: BackupConfig,
        directory: BackupDirectory,
        legacy: Option<LegacyBackups>,
    ) -> Self {
        Self {
            config,
            inventory: Inventory::default(),
            space: None,
            directory,
            legacy,
            listed: Vec::new(),
        }
    }

    /// Frees the data volume's reserve, and stores a backup if one is due. `start` is awaited only in that case. Returns
    /// true if a new backup is durable.
    pub async fn maintain(
        &mut self,
        tick: &Tick,
        start: impl Future<Output = Result<BackupChunks, ScheduleError>>,
    ) -> Result<bool, ScheduleError> {
        self.refresh(tick).await?;
        let is_short = self
            .space
            .is_some_and(|space| space.free_bytes < space.reserved_bytes);
        if !is_short && !self.inventory.is_due(tick.now, self.config.interval) {
            return Ok(false);
        }
        let naming = tick.naming.clone();
        let prepare = move |directory: &BackupDirectory| {
            directory.remove_leftovers(&naming);
            directory
                .disk
                .create_dir_all(&directory.path, MODE_DIRECTORY)
        };
        self.directory.run(prepare).await??;
        // Deletions must not rely on old lengths.
        self.listed.clear();
        self.refresh(tick).await?;
        let mut budget = Budget {
            space: self.space.unwrap_or(Space {
                free_bytes: u64::MAX,
                reserved_bytes: 0,
            }),
            expendable: self.inventory.expendable(tick.now).into(),
        };
        budget.free(0, &self.directory).await?;
        if !self.inventory.is_due(tick.now, self.config.interval) {
            return Ok(false);
        }
        budget
            .expendable
            .extend(self.inventory.replaceable_latest().cloned());
        budget.check(OVERHEAD_BYTES)?;
        self.write(tick, start, budget).await?;
        self.refresh(tick).await?;
        if self.inventory.is_due(tick.now, self.config.interval) {
            return Err(
                io::Error::other("the new file is missing, truncated or unreadable").into(),
            );
        }
        for old in self.inventory.replaced(self.config.keep_count) {
            self.directory
                .run(move |directory| directory.remove(&old))
                .await?;
        }
        self.refresh(tick).await?;
        Ok(true)
    }

    /// Lists the directory, and opens its files only if their names have changed or some were unreadable.
    pub async fn refresh(&mut self, tick: &Tick) -> io::Result<()> {
        let mut names = Vec::new();
        for name in self.directory.run(BackupDirectory::list).await?? {
            let is_legacy = match &mut self.legacy {
                Some(legacy) => legacy.belongs_to_cluster(&name).await,
                None => false,
            };
            if is_legacy || tick.naming.belongs_to_cluster(&name) {
                names.push(name);
            }
        }
        if names != self.listed || names.is_empty() || !self.inventory.unreadable.is_empty() {
            let (files, naming) = (names.clone(), tick.naming.clone());
            self.inventory = self
                .directory
                .run(move |directory| directory.inspect(files, &naming))
                .await?;
            self.listed = names;
        }
        let bytes = self.latest_bytes();
        self.space = self
            .directory
            .run(move |directory| directory.space(bytes))
            .await?;
        Ok(())
    }

    pub fn latest_bytes(&self) -> u64 {
        self.inventory.latest().map_or(0, |last| last.bytes)
    }

    async fn write(
        &self,
        tick: &Tick,
        start: impl Future<Output = Result<BackupChunks, ScheduleError>>,
        mut budget: Budget,
    ) -> Result<(), ScheduleError> {
        let name = tick.naming.name_at(tick.now);
        let (disk, path) = (&self.directory.disk, self.directory.path.join(&name));
        disk.check_writable(&self.directory.path)?;
        let mut file = NewBackupFile::create(Arc::clone(disk), &path)?;
        let mut manifest =
            self.inventory
                .next_manifest(tick.now, tick.cluster_time, self.config.interval);
        let mut chunks = start.await?;
        loop {
            let chunk = chunks
                .recv()
                .await
                .ok_or(CreateBackupError::Interrupted)??;
            manifest.bytes = manifest.bytes.saturating_add(chunk.data.len() as u64);
            // Delete nothing for a backup that would not fit anyway. Either estimate alone can be far too high.
            let expected = chunk
                .bytes_total
                .min(self.latest_bytes())
                .max(manifest.bytes);
            budget.check(expected.saturating_add(OVERHEAD_BYTES))?;
            let needed = manifest.bytes.saturating_add(OVERHEAD_BYTES);
            budget.free(needed, &self.directory).await?;
            // A deletion may have failed.
            budget.check(needed)?;
            file.write(&chunk.data).await?;
            if chunk.is_last {
                break;
            }
        }
        self.directory
            .run(move |directory| directory.write_manifest(&name, &manifest))
            .await??;
        file.finish().await?;
        tracing::info!(path = %path.display(), "backup made");
        Ok(())
    }
}

/// The space for a new backup. It is measured once, because some file systems report freed space only later.
struct Budget {
    space: Space,
    expendable: VecDeque<StoredBackup>,
}

impl Budget {
    fn shortfall(&self, bytes: u64) -> u64 {
        bytes
            .saturating_add(self.space.reserved_bytes)
            .saturating_sub(self.space.free_bytes)
    }

    /// Fails unless deleting the expendable backups would make room for `bytes`.
    fn check(&self, bytes: u64) -> io::Result<()> {
        if self.shortfall(bytes) <= total_bytes(&self.expendable) {
            return Ok(());
        }
        let mut problem = format!(
            "No space left for another backup: {} bytes are free",
            self.space.free_bytes
        );
        if self.space.reserved_bytes > 0 {
            problem += &format!(
                ", and {} are reserved for the server's data",
                self.space.reserved_bytes
            );
        }
        Err(io::Error::new(io::ErrorKind::StorageFull, problem))
    }

    /// Deletes backups until there is room for `bytes`, or none is expendable.
    async fn free(&mut self, bytes: u64, directory: &BackupDirectory) -> io::Result<()> {
        while self.shortfall(bytes) > 0
            && let Some(old) = self.expendable.pop_front()
        {
            tracing::warn!(name = old.name, "deleting a backup early to free space");
            let freed = directory
                .run(move |directory| directory.remove(&old))
                .await?;
            self.space.free_bytes = self.space.free_bytes.saturating_add(freed);
        }
        Ok(())
    }
}
