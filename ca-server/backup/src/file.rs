//! Writes a backup file atomically.
//!
//! The file is written under a temporary name and is removed if it is never completed. It is accessible only to its
//! owner.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use mintmark_runtime::disk::Disk;

/// Size of the write buffer. The buffer is large because every write blocks on disk I/O.
const BUFFERED_BYTES_MAX: usize = 8 * 1024 * 1024;

/// File name suffix of an incomplete backup.
pub(crate) const PARTIAL_SUFFIX: &str = ".part";

/// A backup file that is renamed to its final name on completion.
#[derive(Debug)]
pub struct NewBackupFile {
    disk: Arc<dyn Disk>,
    path: PathBuf,
    partial: PathBuf,
    waiting: Vec<u8>,
    is_whole: bool,
}

impl NewBackupFile {
    /// Creates the file under a temporary name.
    ///
    /// # Errors
    /// Returns `AlreadyExists` if `path` exists, since the existing file may be the only backup.
    pub fn create(disk: Arc<dyn Disk>, path: &Path) -> io::Result<Self> {
        if disk.exists(path)? {
            return Err(io::ErrorKind::AlreadyExists.into());
        }
        let mut partial = path.as_os_str().to_owned();
        partial.push(PARTIAL_SUFFIX);
        let partial = PathBuf::from(partial);
        if disk.exists(&partial)? {
            disk.remove_file(&partial)?;
        }
        Ok(Self {
            disk,
            path: path.to_owned(),
            partial,
            waiting: Vec::new(),
            is_whole: false,
        })
    }

    /// Appends to the backup.
    ///
    /// # Errors
    /// Any I/O error.
    pub async fn write(&mut self, data: &[u8]) -> io::Result<()> {
        self.waiting.extend_from_slice(data);
        if self.waiting.len() < BUFFERED_BYTES_MAX {
            return Ok(());
        }
        self.flush().await
    }

    async fn flush(&mut self) -> io::Result<()> {
        let (disk, partial) = (Arc::clone(&self.disk), self.partial.clone());
        let waiting = std::mem::take(&mut self.waiting);
        let written = move || disk.append(&partial, &waiting);
        self.disk.run(written).await?
    }

    /// Flushes the file and renames it to its final name.
    ///
    /// # Errors
    /// Any I/O error.
    pub async fn finish(mut self) -> io::Result<()> {
        self.flush().await?;
        self.disk.rename(&self.partial, &self.path)?;
        self.is_whole = true;
        Ok(())
    }
}

impl Drop for NewBackupFile {
    fn drop(&mut self) {
        if !self.is_whole {
            // The file may not have been created yet.
            let _ = self.disk.remove_file(&self.partial);
        }
    }
}

#[cfg(test)]
mod tests {
    use mintmark_runtime::disk::{MODE_SECRET, OsDisk};

    use super::*;

    #[tokio::test]
    async fn what_a_killed_process_left_gives_way_to_the_next_backup() {
        let folder = tempfile::tempdir().unwrap();
        let [file, partial] =
            ["cluster.age", "cluster.age.part"].map(|name| folder.path().join(name));
        OsDisk
            .write_atomic(&partial, b"half a backup", MODE_SECRET)
            .unwrap();
        let mut backup = NewBackupFile::create(Arc::new(OsDisk), &file).unwrap();
        backup.write(b"whole").await.unwrap();
        backup.finish().await.unwrap();
        assert_eq!(OsDisk.read(&file).unwrap(), b"whole");
        assert!(!OsDisk.exists(&partial).unwrap());
    }
}
