//! The files in a backup directory, and the space that they may use.
//!
//! Each backup has a hidden manifest, which is durable before the backup gets its final name. Clusters can share a
//! directory: another cluster's files are neither counted nor deleted. All calls block.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use mintmark_runtime::disk::Disk;

use super::retention::{Inventory, Manifest, StoredBackup};
use crate::file::PARTIAL_SUFFIX;
use crate::names::BackupNames;

/// Backups leave this much of the data volume free, or twice the size of a backup if that is more.
const RESERVE_BYTES: u64 = 256 << 20;
/// The reserve is at most this fraction of the volume.
const RESERVE_DIVISOR: u64 = 8;

/// The space on the file system of a backup directory.
#[derive(Debug, Clone, Copy)]
pub(super) struct Space {
    pub free_bytes: u64,
    /// The part that is reserved for the server's data, or 0 if the data is on another volume.
    pub reserved_bytes: u64,
}

#[derive(Debug, Clone)]
pub(super) struct BackupDirectory {
    pub disk: Arc<dyn Disk>,
    pub path: PathBuf,
    pub data_dir: PathBuf,
}

impl BackupDirectory {
    /// Runs blocking work on the directory.
    pub async fn run<R: Send + 'static>(
        &self,
        work: impl FnOnce(&Self) -> R + Send + 'static,
    ) -> io::Result<R> {
        let directory = self.clone();
        self.disk.run(move || work(&directory)).await
    }

    pub fn list(&self) -> io::Result<Vec<String>> {
        match self.disk.list(&self.path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
            listed => listed,
        }
    }

    pub fn inspect(&self, names: Vec<String>, naming: &BackupNames) -> Inventory {
        let (mut backups, mut unreadable) = (Vec::new(), Vec::new());
        for name in names {
            let Some(made_at) = naming.parse_time(&name) else {
                continue;
            };
            match (
                self.read_manifest(&name),
                self.disk.length(&self.path.join(&name)),
            ) {
                (Ok(manifest), Ok(bytes)) => backups.push(StoredBackup {
                    name,
                    made_at,
                    bytes,
                    manifest,
                }),
                // Another server has just deleted it.
                (_, Err(error)) if error.kind() == io::ErrorKind::NotFound => {}
                _ => unreadable.push(name),
            }
        }
        Inventory::new(backups, unreadable)
    }

    fn manifest_path(&self, name: &str) -> PathBuf {
        self.path.join(format!(".{name}.json"))
    }

    fn read_manifest(&self, name: &str) -> io::Result<Manifest> {
        match self.disk.read(&self.manifest_path(name)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Manifest::default()),
            read => Ok(serde_json::from_slice(&read?)?),
        }
    }

    pub fn write_manifest(&self, name: &str, manifest: &Manifest) -> io::Result<()> {
        let path = self.manifest_path(name);
        if self.disk.exists(&path)? {
            self.disk.remove_file(&path)?;
        }
        // Nothing reads it before the backup is renamed, and an atomic write could leave a temporary file behind.
        self.disk.append(&path, &serde_json::to_vec(manifest)?)
    }

    /// Deletes a backup, and returns the bytes that this freed.
    pub fn remove(&self, backup: &StoredBackup) -> u64 {
        let path = self.path.join(&backup.name);
        if let Err(error) = self.disk.remove_file(&path) {
            tracing::warn!(path = %path.display(), %error, "failed to remove an old backup");
            return 0;
        }
        // Otherwise `remove_leftovers` deletes it.
        let _ = self.disk.remove_file(&self.manifest_path(&backup.name));
        backup.bytes
    }

    /// Deletes partial files that no current member may be writing, and the manifests of missing backups.
    pub fn remove_leftovers(&self, naming: &BackupNames) {
        let files = self.list().unwrap_or_default();
        for file in &files {
            let described = file
                .strip_prefix('.')
                .and_then(|rest| rest.strip_suffix(".json"));
            let missing = described.filter(|name| !files.iter().any(|file| file == name));
            let name = file.strip_suffix(PARTIAL_SUFFIX).or(missing);
            if name.is_some_and(|name| naming.has_no_other_writer(name)) {
                // The next backup retries.
                let _ = self.disk.remove_file(&self.path.join(file));
            }
        }
    }

    /// Returns `None` if the file system does not report its size.
    pub fn space(&self, backup_bytes: u64) -> Option<Space> {
        let own = self
            .disk
            .space(&self.path)
            .ok()
            .filter(|own| own.total_bytes > 0)?;
        let data = self.disk.space(&self.data_dir);
        // Subvolumes of one pool have different device numbers.
        let is_shared =
            data.is_ok_and(|data| data.device == own.device || data.free_bytes == own.free_bytes);
        let reserve = RESERVE_BYTES
            .max(backup_bytes.saturating_mul(2))
            .min(own.total_bytes / RESERVE_DIVISOR);
        Some(Space {
            free_bytes: own.free_bytes,
            reserved_bytes: if is_shared { reserve } else { 0 },
        })
    }
}
