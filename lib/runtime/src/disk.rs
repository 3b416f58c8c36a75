//! The disk abstraction: the whole-file operations that daemons need, and the backend of a `redb` store.
//!
//! Data acknowledged by [`Disk::write_atomic`] or [`Disk::append`] survives a power loss. A reader of an atomically
//! written file sees the old or the new contents, never a mix. A simulated disk may lose or tear only writes that were
//! *not* acknowledged.

use std::error::Error;
use std::fmt;
use std::io;
use std::ops::Bound;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use async_trait::async_trait;
use redb::{BackendError, StorageBackend};

mod daemon;
pub(crate) mod os;

pub use self::daemon::{
    BLOCKING_THREADS_MAX, DaemonDisk, STALL_TIMEOUT, without_blocking_other_tasks,
};
pub use self::os::OsDisk;

/// Mode of a file that only its owner may read, such as keys and sealed state.
pub const MODE_SECRET: u32 = 0o600;
/// Mode of a world-readable file, such as bundles and certificates.
pub const MODE_PUBLIC: u32 = 0o644;
/// Mode of a directory that only its owner may access.
pub const MODE_DIRECTORY: u32 = 0o700;
/// Mode of intermediate directories, which may also contain public files.
pub const MODE_PARENT_DIRECTORY: u32 = 0o755;
/// The permission bits for group and others.
const MODE_GROUP_AND_OTHERS: u32 = 0o077;
/// The group's read permission.
const MODE_GROUP_READ: u32 = 0o040;

/// Maximum file size for [`Disk::read`], so that a wrong path (a device, a core dump) cannot exhaust memory. State is
/// kept in stores, so files that are read whole are small.
pub const READ_LEN_MAX: u64 = 256 * 1024 * 1024;

/// The owner of a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FileOwner {
    /// The user ID.
    pub uid: u32,
    /// The group ID.
    pub gid: u32,
}

/// A directory that other users can modify.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct InsecureFolder {
    /// The directory's path.
    pub path: PathBuf,
    /// Whether the directory is owned by another user. If false, it is writable by its group or by others.
    pub is_owned_by_other_user: bool,
}

/// A file that another user may have created.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct UntrustedFile {
    /// The file's contents.
    pub content: Vec<u8>,
    /// The user ID of the file's owner.
    pub owner_uid: u32,
    /// The time of the last write, in seconds since the Unix epoch. Simulated disks do not record it.
    pub modified_unix_secs: Option<i64>,
}

/// The result of [`Disk::file_status`].
#[derive(Clone, Debug)]
pub struct FileStatus {
    /// Changes when the file is written again, even with the same contents.
    pub version: String,
    /// Whether the path is a symbolic link or mount point, so that the contents are not stored in its directory.
    pub is_alias: bool,
}

/// The capacity of a file system.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DiskSpace {
    /// Bytes available to unprivileged users.
    pub free_bytes: u64,
    /// Total size in bytes.
    pub total_bytes: u64,
    /// The device number, which is the same for all mounts of a file system.
    pub device: u64,
}

/// Returns true if an error or one of its causes means that the disk is full. Earlier writes are intact in that case.
#[must_use]
pub fn is_disk_full(error: &(dyn Error + 'static)) -> bool {
    let mut causes = std::iter::successors(Some(error), |error| (*error).source());
    causes.any(|cause| {
        let kind = system_error(cause).map(io::Error::kind);
        matches!(
            kind,
            Some(io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
        )
    })
}

/// Extracts the I/O error, which `redb` does not expose as the source of its own errors.
fn system_error<'e>(error: &'e (dyn Error + 'static)) -> Option<&'e io::Error> {
    let shared = error.downcast_ref::<Arc<redb::Error>>();
    let of_store = shared.map_or_else(|| error.downcast_ref(), |shared| Some(&**shared));
    match of_store {
        Some(redb::Error::Io(error)) => Some(error),
        _ => error.downcast_ref(),
    }
}

/// Whole-file operations, locks and stores. The calls block, so they must either be short or run in
/// [`Disk::run_blocking`]. [`DaemonDisk`] limits the effect of a short call that stalls.
#[async_trait]
pub trait Disk: Send + Sync + fmt::Debug {
    /// Reads a whole file.
    ///
    /// # Errors
    /// `NotFound`, `PermissionDenied`, or `FileTooLarge` beyond [`READ_LEN_MAX`].
    fn read(&self, path: &Path) -> io::Result<Vec<u8>>;

    /// Reads a small file that is reread for each use, such as a token or a certificate. While its file system is stalled,
    /// a [`DaemonDisk`] returns the previous contents. Deleting the file still withdraws the credential.
    ///
    /// # Errors
    /// As for [`Self::read`].
    fn read_credential(&self, path: &Path) -> io::Result<Vec<u8>> {
        self.read(path)
    }

    /// Opens a file for streaming reads, such as a workload's executable.
    ///
    /// # Errors
    /// `NotFound`, `PermissionDenied`.
    fn open_read(&self, path: &Path) -> io::Result<Box<dyn io::Read + Send>>;

    /// Opens a character device for reading and writing, or connects to the Unix socket of its emulator. Unsupported on
    /// simulated disks.
    ///
    /// # Errors
    /// `NotFound`, `PermissionDenied`, or `InvalidInput` for any other type of file.
    fn open_device(&self, path: &Path) -> io::Result<Box<dyn Device>> {
        let _ = path;
        Err(io::ErrorKind::Unsupported.into())
    }

    /// Replaces a file atomically and durably, with exactly this mode.
    ///
    /// # Errors
    /// After an error, the file has its old contents, or the new contents if only the sync failed, but never a mix.
    /// Temporary files are left behind only if the process dies.
    fn write_atomic(&self, path: &Path, content: &[u8], mode: u32) -> io::Result<()>;

    /// Like `write_atomic`, but does not replace an existing file.
    ///
    /// # Errors
    /// As for [`Self::write_atomic`], and `AlreadyExists`.
    fn create_atomic(&self, path: &Path, content: &[u8], mode: u32) -> io::Result<()> {
        if self.exists(path)? {
            return Err(io::ErrorKind::AlreadyExists.into());
        }
        self.write_atomic(path, content, mode)
    }

    /// Like `write_atomic`, for a file owned by another user. Simulated disks have a single user.
    ///
    /// # Errors
    /// As for [`Self::write_atomic`], and `PermissionDenied` if this process may not change a file's owner.
    fn write_atomic_with_owner(
        &self,
        owner: FileOwner,
        path: &Path,
        content: &[u8],
        mode: u32,
    ) -> io::Result<()> {
        let _ = owner;
        self.write_atomic(path, content, mode)
    }

    /// Appends durably, creating the file with [`MODE_SECRET`] if necessary.
    ///
    /// # Errors
    /// After an error, the file may end with a part of `content`.
    fn append(&self, path: &Path, content: &[u8]) -> io::Result<()>;

    /// Returns the length of a file of any size.
    ///
    /// # Errors
    /// `NotFound`, `PermissionDenied`.
    fn length(&self, path: &Path) -> io::Result<u64> {
        io::copy(&mut self.open_read(path)?, &mut io::sink())
    }

    /// Returns the space that a file occupies, which is less than its length if it is sparse, as stores are.
    ///
    /// # Errors
    /// `NotFound`, `PermissionDenied`.
    fn allocated_bytes(&self, path: &Path) -> io::Result<u64> {
        self.length(path)
    }

    /// Reads up to `length_max` bytes at `offset` from a file of any size.
    ///
    /// # Errors
    /// `NotFound`, `PermissionDenied`.
    fn read_from(&self, path: &Path, offset: u64, length_max: u64) -> io::Result<Vec<u8>> {
        let mut file = self.open_read(path)?;
        io::copy(&mut io::Read::take(&mut file, offset), &mut io::sink())?;
        let mut content = Vec::new();
        io::Read::read_to_end(&mut io::Read::take(file, length_max), &mut content)?;
        Ok(content)
    }

    /// Durably truncates a file to `length` bytes. A shorter file is left unchanged.
    ///
    /// # Errors
    /// `NotFound`, `PermissionDenied`.
    fn truncate(&self, path: &Path, length: u64) -> io::Result<()> {
        if self.length(path)? <= length {
            return Ok(());
        }
        let kept = self.read_from(path, 0, length)?;
        self.write_atomic(path, &kept, self.permission_bits(path)?)
    }

    /// Durably renames a file within a file system, replacing the destination.
    ///
    /// # Errors
    /// `NotFound`, `PermissionDenied`.
    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        let _ = (from, to);
        Err(io::ErrorKind::Unsupported.into())
    }

    /// Atomically makes `path` a symbolic link to `target`, replacing any existing file. Unsupported on simulated
    /// disks.
    ///
    /// # Errors
    /// Any I/O error.
    fn replace_with_link(&self, path: &Path, target: &Path) -> io::Result<()> {
        let _ = (path, target);
        Err(io::ErrorKind::Unsupported.into())
    }

    /// Returns the target of a symbolic link, or `None` if the path is not one.
    ///
    /// # Errors
    /// `NotFound`, `PermissionDenied`.
    fn link_target(&self, path: &Path) -> io::Result<Option<PathBuf>> {
        self.permission_bits(path).map(|_| None)
    }

    /// Identifies the file that `path` refers to.
    ///
    /// # Errors
    /// `NotFound`, `PermissionDenied`, `Unsupported`.
    fn file_status(&self, _path: &Path) -> io::Result<FileStatus> {
        Err(io::ErrorKind::Unsupported.into())
    }

    /// Finds a directory at or above `path` that users other than root and this process's user can modify. Such a user
    /// could plant symbolic links there.
    fn find_insecure_folder(&self, path: &Path) -> Option<InsecureFolder> {
        let _ = path;
        None
    }

    /// Returns true if the directory is the root of a mounted volume, as in a container.
    fn is_volume_root(&self, folder: &Path) -> bool {
        let _ = folder;
        false
    }

    /// Reads a small file that another user may have created, along with its owner. It never waits for a writer, and
    /// accepts only regular files with a single hard link. A symbolic link at `path` itself is followed only if
    /// `follow_symlinks` is set. Simulated disks have a single user.
    ///
    /// # Errors
    /// As for [`Self::read`], and `InvalidInput` for any other kind of file.
    fn read_untrusted_file(
        &self,
        path: &Path,
        length_max: u64,
        follow_symlinks: bool,
    ) -> io::Result<UntrustedFile> {
        let _ = follow_symlinks;
        let content = self.read_from(path, 0, length_max)?;
        Ok(UntrustedFile {
            content,
            owner_uid: 0,
            modified_unix_secs: None,
        })
    }

    /// Returns the owner of a file or directory. Unsupported on simulated disks.
    ///
    /// # Errors
    /// `NotFound`, `Unsupported`.
    fn owner(&self, path: &Path) -> io::Result<FileOwner> {
        let _ = path;
        Err(io::ErrorKind::Unsupported.into())
    }

    /// Recursively changes the owner of a directory. Symbolic links and files with other hard links are skipped,
    /// because their targets may be outside the directory.
    ///
    /// # Errors
    /// `NotFound`, `PermissionDenied`, `Unsupported`.
    fn change_owner(&self, folder: &Path, owner: FileOwner) -> io::Result<()> {
        let _ = (folder, owner);
        Err(io::ErrorKind::Unsupported.into())
    }

    /// Sets a directory's SELinux label so that containers can use the files that are later created in it. Does nothing
    /// without SELinux or on simulated disks.
    ///
    /// # Errors
    /// `NotFound`, `PermissionDenied`.
    fn label_for_containers(&self, folder: &Path) -> io::Result<()> {
        let _ = folder;
        Ok(())
    }

    /// Creates a directory with `mode`, and any missing parents with [`MODE_PARENT_DIRECTORY`]. Existing directories
    /// are left unchanged.
    ///
    /// # Errors
    /// `AlreadyExists` or `NotADirectory` if a file is in the way.
    fn create_dir_all(&self, path: &Path, mode: u32) -> io::Result<()>;

    /// Returns true if the path exists.
    ///
    /// # Errors
    /// Fails if existence cannot be determined, for example without permission to access the parent directory.
    fn exists(&self, path: &Path) -> io::Result<bool>;

    /// Removes an empty directory. Unsupported on simulated disks.
    ///
    /// # Errors
    /// `NotFound`, `DirectoryNotEmpty`.
    fn remove_folder(&self, path: &Path) -> io::Result<()> {
        let _ = path;
        Err(io::ErrorKind::Unsupported.into())
    }

    /// Returns true if the path is a file that can be read repeatedly, unlike a pipe.
    fn is_file(&self, path: &Path) -> bool {
        self.exists(path).unwrap_or(false)
    }

    /// Durably removes a file.
    ///
    /// # Errors
    /// `NotFound` if it does not exist.
    fn remove_file(&self, path: &Path) -> io::Result<()>;

    /// Lists the names in a directory, sorted. Names that are not UTF-8 are omitted, since Mintmark creates none.
    ///
    /// # Errors
    /// `NotFound`, `NotADirectory`.
    fn list(&self, path: &Path) -> io::Result<Vec<String>>;

    /// Returns a file's permission bits.
    ///
    /// # Errors
    /// `NotFound`.
    fn permission_bits(&self, path: &Path) -> io::Result<u32>;

    /// Returns a file's mode if its group or others have access, or `None` if the file is private enough to hold a
    /// secret.
    ///
    /// # Errors
    /// As for [`Self::permission_bits`].
    fn mode_if_exposed(&self, path: &Path) -> io::Result<Option<u32>> {
        let mode = self.permission_bits(path)?;
        Ok((mode & MODE_GROUP_AND_OTHERS != 0).then_some(mode))
    }

    /// Returns true if root or this process's user owns the file. Simulated disks have a single user.
    ///
    /// # Errors
    /// As for [`Self::permission_bits`].
    fn has_trusted_owner(&self, path: &Path) -> io::Result<bool> {
        self.permission_bits(path).map(|_| true)
    }

    /// Like [`Self::mode_if_exposed`], for a key that several services share. Group read access is allowed, as with
    /// Debian's `ssl-cert`, but only if the owner is trusted: another user's group could have any members.
    ///
    /// # Errors
    /// As for [`Self::permission_bits`].
    fn shared_key_mode_if_exposed(&self, path: &Path) -> io::Result<Option<u32>> {
        let Some(mode) = self.mode_if_exposed(path)? else {
            return Ok(None);
        };
        let is_for_group =
            mode & MODE_GROUP_AND_OTHERS == MODE_GROUP_READ && self.has_trusted_owner(path)?;
        Ok((!is_for_group).then_some(mode))
    }

    /// Warns if other users can read a single-use or short-lived secret. Exposed long-lived secrets are rejected
    /// instead.
    fn warn_if_exposed(&self, path: &Path) {
        if let Ok(Some(mode)) = self.mode_if_exposed(path) {
            let path = path.display();
            tracing::warn!(
                "{path} has mode {mode:o}, so other users can read the secret in it: chmod 600 {path}"
            );
        }
    }

    /// Checks that this process may write to a file or directory, without writing. Simulated disks have a single user.
    ///
    /// # Errors
    /// `NotFound`, `PermissionDenied`, `ReadOnlyFilesystem`.
    fn check_writable(&self, path: &Path) -> io::Result<()> {
        let _ = path;
        Ok(())
    }

    /// Returns the capacity of the file system that contains `path`. Unsupported on simulated disks.
    ///
    /// # Errors
    /// `NotFound`, `Unsupported`.
    fn space(&self, path: &Path) -> io::Result<DiskSpace> {
        let _ = path;
        Err(io::ErrorKind::Unsupported.into())
    }

    /// Locks a file exclusively, creating it if necessary, until the returned value is dropped or the process exits.
    ///
    /// # Errors
    /// `WouldBlock` if this or another process holds the lock.
    fn lock_exclusive(&self, path: &Path) -> io::Result<Box<dyn DiskLock>>;

    /// Opens a store's file for `redb::Builder::create_with_backend`, creating it with [`MODE_SECRET`] if necessary.
    ///
    /// # Errors
    /// Any error from opening the file for reading and writing.
    fn open_store(&self, path: &Path) -> io::Result<Box<dyn StoreBackend>>;

    /// Runs work that may block: on a thread for the OS disk, or inline for a simulated one. Prefer
    /// [`run`](trait.Disk.html#method.run), which returns a value.
    async fn run_blocking(&self, work: Box<dyn FnOnce() + Send>);
}

impl dyn Disk + '_ {
    /// Runs blocking work (see [`Disk::run_blocking`]) and returns its value.
    ///
    /// # Errors
    /// Fails if the work panicked or the runtime is shutting down.
    pub async fn run<R, F>(&self, work: F) -> io::Result<R>
    where
        R: Send + 'static,
        F: FnOnce() -> R + Send + 'static,
    {
        let (send, receive) = tokio::sync::oneshot::channel();
        self.run_blocking(Box::new(move || {
            // The receiver is gone only if this call was cancelled, so the value is not needed.
            let _ = send.send(work());
        }))
        .await;
        receive
            .await
            .map_err(|_| io::Error::other("blocking task did not finish"))
    }
}

/// An exclusive lock; dropping it releases the lock.
pub trait DiskLock: Send + Sync + fmt::Debug {}

/// An open device. Reads and writes block.
pub trait Device: io::Read + io::Write + Send {}

impl<T: io::Read + io::Write + Send> Device for T {}

/// A `redb` storage backend that can be boxed, so that a simulated disk can provide one.
pub trait StoreBackend: StorageBackend {}

impl<T: StorageBackend> StoreBackend for T {}

// Delegate every method explicitly: a default implementation would silently disable locking.
impl StorageBackend for Box<dyn StoreBackend> {
    fn len(&self) -> io::Result<u64> {
        (**self).len()
    }
    fn read(&self, offset: u64, out: &mut [u8]) -> io::Result<()> {
        (**self).read(offset, out)
    }
    fn set_len(&self, len: u64) -> io::Result<()> {
        (**self).set_len(len)
    }
    fn sync_data(&self) -> io::Result<()> {
        (**self).sync_data()
    }
    fn write(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        (**self).write(offset, data)
    }
    fn close(&self) -> io::Result<()> {
        (**self).close()
    }
    fn try_lock_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<bool, BackendError> {
        (**self).try_lock_range(start, end)
    }
    fn try_lock_shared_range(
        &self,
        start: Bound<u64>,
        end: Bound<u64>,
    ) -> Result<bool, BackendError> {
        (**self).try_lock_shared_range(start, end)
    }
    fn lock_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<(), BackendError> {
        (**self).lock_range(start, end)
    }
    fn lock_shared_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<(), BackendError> {
        (**self).lock_shared_range(start, end)
    }
    fn unlock_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<(), BackendError> {
        (**self).unlock_range(start, end)
    }
    fn query_lock_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<bool, BackendError> {
        (**self).query_lock_range(start, end)
    }
}
