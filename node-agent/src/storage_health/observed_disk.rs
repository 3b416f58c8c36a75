//! The agent's [`Disk`]: routes operations on state files through [`StateFiles`], and forwards all others.

use std::{
    io,
    path::{Path, PathBuf},
};

use async_trait::async_trait;
use mintmark_runtime::disk::{
    Device, Disk, DiskLock, DiskSpace, FileOwner, InsecureFolder, StoreBackend, UntrustedFile,
};

use super::state_files::{Content, StateFiles};

macro_rules! forward {
    ($(fn $name:ident($($argument:ident: $type:ty),*) -> $result:ty;)*) => {$(
        fn $name(&self, $($argument: $type),*) -> $result {
            self.disk.$name($($argument),*)
        }
    )*};
}

#[async_trait]
impl Disk for StateFiles {
    fn read(&self, path: &Path) -> io::Result<Vec<u8>> {
        if self.is_state_file(path) {
            self.load(path)
        } else {
            self.disk.read(path)
        }
    }

    fn write_atomic(&self, path: &Path, content: &[u8], mode: u32) -> io::Result<()> {
        if self.is_state_file(path) {
            self.store(path, Content::new(content, mode))
        } else if path == self.cache_file {
            self.observe(path, || self.disk.write_atomic(path, content, mode))
        } else {
            self.disk.write_atomic(path, content, mode)
        }
    }

    fn append(&self, path: &Path, content: &[u8]) -> io::Result<()> {
        if path == self.cache_file {
            self.observe(path, || self.disk.append(path, content))
        } else {
            self.disk.append(path, content)
        }
    }

    /// Removing a state file that does not exist succeeds.
    fn remove_file(&self, path: &Path) -> io::Result<()> {
        if self.is_state_file(path) {
            self.store(path, Content::Absent)
        } else if path == self.cache_file {
            self.check_not_displaced()?;
            self.disk.remove_file(path)
        } else {
            self.disk.remove_file(path)
        }
    }

    async fn run_blocking(&self, work: Box<dyn FnOnce() + Send>) {
        self.disk.run_blocking(work).await;
    }

    forward! {
        fn allocated_bytes(path: &Path) -> io::Result<u64>;
        fn change_owner(folder: &Path, owner: FileOwner) -> io::Result<()>;
        fn check_writable(path: &Path) -> io::Result<()>;
        fn create_atomic(path: &Path, content: &[u8], mode: u32) -> io::Result<()>;
        fn create_dir_all(path: &Path, mode: u32) -> io::Result<()>;
        fn exists(path: &Path) -> io::Result<bool>;
        fn find_insecure_folder(path: &Path) -> Option<InsecureFolder>;
        fn has_trusted_owner(path: &Path) -> io::Result<bool>;
        fn is_file(path: &Path) -> bool;
        fn is_volume_root(folder: &Path) -> bool;
        fn label_for_containers(folder: &Path) -> io::Result<()>;
        fn length(path: &Path) -> io::Result<u64>;
        fn link_target(path: &Path) -> io::Result<Option<PathBuf>>;
        fn list(path: &Path) -> io::Result<Vec<String>>;
        fn lock_exclusive(path: &Path) -> io::Result<Box<dyn DiskLock>>;
        fn open_device(path: &Path) -> io::Result<Box<dyn Device>>;
        fn open_read(path: &Path) -> io::Result<Box<dyn io::Read + Send>>;
        fn open_store(path: &Path) -> io::Result<Box<dyn StoreBackend>>;
        fn owner(path: &Path) -> io::Result<FileOwner>;
        fn permission_bits(path: &Path) -> io::Result<u32>;
        fn read_credential(path: &Path) -> io::Result<Vec<u8>>;
        fn read_from(path: &Path, offset: u64, length_max: u64) -> io::Result<Vec<u8>>;
        fn read_untrusted_file(path: &Path, length_max: u64, follow_symlinks: bool) -> io::Result<UntrustedFile>;
        fn remove_folder(path: &Path) -> io::Result<()>;
        fn rename(from: &Path, to: &Path) -> io::Result<()>;
        fn replace_with_link(path: &Path, target: &Path) -> io::Result<()>;
        fn space(path: &Path) -> io::Result<DiskSpace>;
        fn truncate(path: &Path, length: u64) -> io::Result<()>;
        fn write_atomic_with_owner(owner: FileOwner, path: &Path, content: &[u8], mode: u32) -> io::Result<()>;
    }
}
