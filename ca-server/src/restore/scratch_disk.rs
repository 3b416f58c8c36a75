//! A disk on which a dry run can set up a server without changing any file.
//!
//! Writes stay in memory, but fail if the real location is not writable. The directories that an operator empties before
//! a restore appear empty, so a dry run cannot depend on a file that will be gone.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::{fmt, io};

use async_trait::async_trait;
use mintmark_identity::secret::SecretBytes;
use mintmark_runtime::disk::{Disk, DiskLock, MODE_SECRET, StoreBackend};
use parking_lot::Mutex;

pub(super) struct ScratchDisk {
    real: Arc<dyn Disk>,
    emptied: [PathBuf; 2],
    written: Mutex<BTreeMap<PathBuf, SecretBytes>>,
}

impl fmt::Debug for ScratchDisk {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("ScratchDisk").field(&self.emptied).finish()
    }
}

#[derive(Debug)]
struct NoLock;

impl DiskLock for NoLock {}

impl ScratchDisk {
    pub fn new(real: Arc<dyn Disk>, emptied: [PathBuf; 2]) -> Self {
        Self {
            real,
            emptied,
            written: Mutex::default(),
        }
    }

    fn is_emptied(&self, path: &Path) -> bool {
        self.emptied.iter().any(|dir| path.starts_with(dir))
    }

    fn is_written(&self, path: &Path) -> bool {
        self.written.lock().contains_key(path)
    }

    fn real_disk_for(&self, path: &Path) -> io::Result<&dyn Disk> {
        if self.is_emptied(path) {
            return Err(io::ErrorKind::NotFound.into());
        }
        Ok(&*self.real)
    }
}

/// Returns the nearest path at or above `path` that exists, even as a dangling link.
pub(super) fn existing_ancestor<'a>(disk: &dyn Disk, path: &'a Path) -> &'a Path {
    let exists = |path: &&Path| disk.exists(path).unwrap_or(true) || disk.link_target(path).is_ok();
    path.ancestors().find(exists).unwrap_or(Path::new("."))
}

#[async_trait]
impl Disk for ScratchDisk {
    fn read(&self, path: &Path) -> io::Result<Vec<u8>> {
        match self.written.lock().get(path) {
            Some(content) => Ok(content.expose().to_vec()),
            None => self.real_disk_for(path)?.read(path),
        }
    }

    fn open_read(&self, path: &Path) -> io::Result<Box<dyn io::Read + Send>> {
        Ok(Box::new(io::Cursor::new(self.read(path)?)))
    }

    fn write_atomic(&self, path: &Path, content: &[u8], _: u32) -> io::Result<()> {
        let parent = path.parent().unwrap_or(path);
        // The restore creates the emptied directories and their parents.
        let is_created = self.emptied.iter().any(|dir| dir.starts_with(parent));
        let checked = if is_created {
            existing_ancestor(&*self.real, parent)
        } else {
            parent
        };
        self.real.check_writable(checked)?;
        self.written
            .lock()
            .insert(path.to_owned(), content.to_vec().into());
        Ok(())
    }

    fn create_dir_all(&self, path: &Path, _: u32) -> io::Result<()> {
        self.real
            .check_writable(existing_ancestor(&*self.real, path))
    }

    fn exists(&self, path: &Path) -> io::Result<bool> {
        Ok(self.is_written(path) || (!self.is_emptied(path) && self.real.exists(path)?))
    }

    fn permission_bits(&self, path: &Path) -> io::Result<u32> {
        if self.is_written(path) {
            return Ok(MODE_SECRET);
        }
        self.real_disk_for(path)?.permission_bits(path)
    }

    fn mode_if_exposed(&self, path: &Path) -> io::Result<Option<u32>> {
        if self.is_written(path) {
            return Ok(None);
        }
        self.real_disk_for(path)?.mode_if_exposed(path)
    }

    fn lock_exclusive(&self, _: &Path) -> io::Result<Box<dyn DiskLock>> {
        Ok(Box::new(NoLock))
    }

    fn append(&self, _: &Path, _: &[u8]) -> io::Result<()> {
        Err(io::ErrorKind::Unsupported.into())
    }

    fn remove_file(&self, _: &Path) -> io::Result<()> {
        Err(io::ErrorKind::Unsupported.into())
    }

    fn list(&self, _: &Path) -> io::Result<Vec<String>> {
        Err(io::ErrorKind::Unsupported.into())
    }

    fn open_store(&self, _: &Path) -> io::Result<Box<dyn StoreBackend>> {
        Err(io::ErrorKind::Unsupported.into())
    }

    async fn run_blocking(&self, work: Box<dyn FnOnce() + Send>) {
        self.real.run_blocking(work).await;
    }
}
