//! The disk seam: whole files, and the backend of a `redb` store.
//!
//! Responsible for the few file operations that daemons need. Always holds: what
//! [`Disk::write_atomic`] and [`Disk::append`] acknowledged survives a power cut; a reader of an
//! atomically written file sees the old or the new content, never a part. A simulated disk may
//! lose or tear whatever was *not* acknowledged, and nothing else. Not here: what the files mean.

use std::error::Error;
use std::fmt;
use std::io;
use std::ops::Bound;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use async_trait::async_trait;
use redb::{BackendError, StorageBackend};

pub(crate) mod os;

pub use self::os::OsDisk;

/// Mode of a file that only its owner may read: keys, sealed state.
pub const MODE_SECRET: u32 = 0o600;
/// Mode of a file that everybody may read: bundles, certificates.
pub const MODE_PUBLIC: u32 = 0o644;
/// Mode of a folder that only its owner may enter.
pub const MODE_DIRECTORY: u32 = 0o700;
/// Mode of folders on the way to one: something else below them may be for everybody.
pub const MODE_PARENT_DIRECTORY: u32 = 0o755;
/// Bits of a mode that let others than the owner in.
const MODE_GROUP_AND_OTHERS: u32 = 0o077;
/// The one of them that lets a group read.
const MODE_GROUP_READ: u32 = 0o040;

/// Longest file [`Disk::read`] returns, so that a wrong path (a device, a core dump) cannot
/// exhaust memory. State lives in stores, so files read whole are small.
pub const READ_LEN_MAX: u64 = 256 * 1024 * 1024;

/// The owner of a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FileOwner {
    /// Numeric user id.
    pub uid: u32,
    /// Numeric group id.
    pub gid: u32,
}

/// A folder that others can change.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct InsecureFolder {
    /// Where it is.
    pub path: PathBuf,
    /// Whether it belongs to another user. If not, others than its owner may write to it.
    pub is_owned_by_other_user: bool,
}

/// A file that another user may have made.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct UntrustedFile {
    /// What it holds.
    pub content: Vec<u8>,
    /// The number of the user that owns it.
    pub owner_uid: u32,
}

/// How large a file system is.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DiskSpace {
    /// Bytes that can still be written without special rights.
    pub free_bytes: u64,
    /// Bytes in all, used or not.
    pub total_bytes: u64,
}

/// Whether an error, or one of its causes, says that there is no room on the disk. What was written before is whole then:
/// nothing is damaged.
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

/// What the system said. `redb` does not name it as the cause of its own errors.
fn system_error<'e>(error: &'e (dyn Error + 'static)) -> Option<&'e io::Error> {
    let shared = error.downcast_ref::<Arc<redb::Error>>();
    let of_store = shared.map_or_else(|| error.downcast_ref(), |shared| Some(&**shared));
    match of_store {
        Some(redb::Error::Io(error)) => Some(error),
        _ => error.downcast_ref(),
    }
}

/// Whole-file operations, locks and stores. The calls block; they are short, or are made from
/// [`Disk::run_blocking`].
#[async_trait]
pub trait Disk: Send + Sync + fmt::Debug {
    /// The whole content.
    ///
    /// # Errors
    /// `NotFound`, `PermissionDenied`, `FileTooLarge` beyond [`READ_LEN_MAX`].
    fn read(&self, path: &Path) -> io::Result<Vec<u8>>;

    /// Opens a file to read it piece by piece (a workload's executable, say).
    ///
    /// # Errors
    /// `NotFound`, `PermissionDenied`.
    fn open_read(&self, path: &Path) -> io::Result<Box<dyn io::Read + Send>>;

    /// Replaces the content in one step and makes it durable, with exactly this mode.
    ///
    /// # Errors
    /// The old content is there then, or the new one if only making it durable failed; never a
    /// part. Temporary files never stay behind a running process.
    fn write_atomic(&self, path: &Path, content: &[u8], mode: u32) -> io::Result<()>;

    /// The same for a file that belongs to another user. Simulated disks have one user.
    ///
    /// # Errors
    /// As [`Self::write_atomic`]; `PermissionDenied` when this process may not give files away.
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

    /// Appends and makes it durable; creates the file with [`MODE_SECRET`].
    ///
    /// # Errors
    /// The file may then end with a part of `content`.
    fn append(&self, path: &Path, content: &[u8]) -> io::Result<()>;

    /// Number of bytes of a file, of any size.
    ///
    /// # Errors
    /// `NotFound`, `PermissionDenied`.
    fn length(&self, path: &Path) -> io::Result<u64> {
        io::copy(&mut self.open_read(path)?, &mut io::sink())
    }

    /// At most `length_max` bytes of a file of any size, from `offset` on: fewer where it ends.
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

    /// Cuts a file down to `length` bytes, durably; a shorter one is left as it is.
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

    /// Gives a file another name in the same file system, durably; what had that name is gone. Simulated disks do not.
    ///
    /// # Errors
    /// `NotFound`, `PermissionDenied`.
    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        let _ = (from, to);
        Err(io::ErrorKind::Unsupported.into())
    }

    /// Makes `path` a link to `target`, in one step also where something lies there already. Simulated disks have none.
    ///
    /// # Errors
    /// What the system says.
    fn replace_with_link(&self, path: &Path, target: &Path) -> io::Result<()> {
        let _ = (path, target);
        Err(io::ErrorKind::Unsupported.into())
    }

    /// Where a link leads; None for everything that is not a link.
    ///
    /// # Errors
    /// `NotFound`, `PermissionDenied`.
    fn link_target(&self, path: &Path) -> io::Result<Option<PathBuf>> {
        self.permission_bits(path).map(|_| None)
    }

    /// A folder, at the path or on the way to it, that others than root and this process's user can change: they can put
    /// links there that lead anywhere.
    fn find_insecure_folder(&self, path: &Path) -> Option<InsecureFolder> {
        let _ = path;
        None
    }

    /// Whether a folder is the root of a volume, as containers get them.
    fn is_volume_root(&self, folder: &Path) -> bool {
        let _ = folder;
        false
    }

    /// Reads a small file that another user may have made, and tells who owns it. Waits for nobody, and takes regular files
    /// with one name only; a link at the path itself is followed only if `follow_symlinks` says so. Simulated disks have one user.
    ///
    /// # Errors
    /// As [`Self::read`]; `InvalidInput` for what is no such file.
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
        })
    }

    /// The owner of a file or folder. Simulated disks do not know.
    ///
    /// # Errors
    /// `NotFound`, `Unsupported`.
    fn owner(&self, path: &Path) -> io::Result<FileOwner> {
        let _ = path;
        Err(io::ErrorKind::Unsupported.into())
    }

    /// Gives a folder and all that lies in it to another user. Links stay as they are, and so do files that have another
    /// name elsewhere: what they lead to is not the folder's.
    ///
    /// # Errors
    /// `NotFound`, `PermissionDenied`, `Unsupported`.
    fn change_owner(&self, folder: &Path, owner: FileOwner) -> io::Result<()> {
        let _ = (folder, owner);
        Err(io::ErrorKind::Unsupported.into())
    }

    /// Lets containers use what is made in a folder from now on, where SELinux would forbid it. Other machines, and
    /// simulated disks, have no such labels.
    ///
    /// # Errors
    /// `NotFound`, `PermissionDenied`.
    fn label_for_containers(&self, folder: &Path) -> io::Result<()> {
        let _ = folder;
        Ok(())
    }

    /// Creates a folder with `mode`, and what is missing of the way to it with [`MODE_PARENT_DIRECTORY`]; what exists is left as it
    /// is.
    ///
    /// # Errors
    /// `AlreadyExists` (or `NotADirectory`) when a file is in the way.
    fn create_dir_all(&self, path: &Path, mode: u32) -> io::Result<()>;

    /// True if something is at the path.
    ///
    /// # Errors
    /// When the system cannot tell, for example without permission on the folder.
    fn exists(&self, path: &Path) -> io::Result<bool>;

    /// Removes an empty folder. Simulated disks keep theirs.
    ///
    /// # Errors
    /// `NotFound`, `DirectoryNotEmpty`.
    fn remove_folder(&self, path: &Path) -> io::Result<()> {
        let _ = path;
        Err(io::ErrorKind::Unsupported.into())
    }

    /// Whether the path is a file that gives the same content each time it is read; a pipe gives it once.
    fn is_file(&self, path: &Path) -> bool {
        self.exists(path).unwrap_or(false)
    }

    /// Removes a file, durably.
    ///
    /// # Errors
    /// `NotFound` when there is none.
    fn remove_file(&self, path: &Path) -> io::Result<()>;

    /// The names in a folder, sorted; names that are not UTF-8 are not ours and are left out.
    ///
    /// # Errors
    /// `NotFound`, `NotADirectory`.
    fn list(&self, path: &Path) -> io::Result<Vec<String>>;

    /// The permission bits.
    ///
    /// # Errors
    /// `NotFound`.
    fn permission_bits(&self, path: &Path) -> io::Result<u32>;

    /// The mode of a file that others than its owner may use. None if it is private, as a secret has to be.
    ///
    /// # Errors
    /// As [`Self::permission_bits`].
    fn mode_if_exposed(&self, path: &Path) -> io::Result<Option<u32>> {
        let mode = self.permission_bits(path)?;
        Ok((mode & MODE_GROUP_AND_OTHERS != 0).then_some(mode))
    }

    /// Whether a file belongs to root or to this process's user. Simulated disks have one user.
    ///
    /// # Errors
    /// As [`Self::permission_bits`].
    fn has_trusted_owner(&self, path: &Path) -> io::Result<bool> {
        self.permission_bits(path).map(|_| true)
    }

    /// As [`Self::mode_if_exposed`], for a key that several services share: its owner may let a group read it, as Debian does
    /// with `ssl-cert`. Another user's group may have any members.
    ///
    /// # Errors
    /// As [`Self::permission_bits`].
    fn shared_key_mode_if_exposed(&self, path: &Path) -> io::Result<Option<u32>> {
        let Some(mode) = self.mode_if_exposed(path)? else {
            return Ok(None);
        };
        let is_for_group =
            mode & MODE_GROUP_AND_OTHERS == MODE_GROUP_READ && self.has_trusted_owner(path)?;
        Ok((!is_for_group).then_some(mode))
    }

    /// Warns when others may read a secret that is used once or replaced soon. Anything that has to stay secret for longer
    /// is refused instead.
    fn warn_if_exposed(&self, path: &Path) {
        if let Ok(Some(mode)) = self.mode_if_exposed(path) {
            let path = path.display();
            tracing::warn!(
                "{path} has mode {mode:o}, so others may read the secret in it: chmod 600 {path}"
            );
        }
    }

    /// How much room the file system of a path has. Simulated disks do not tell.
    ///
    /// # Errors
    /// `NotFound`, `Unsupported`.
    fn space(&self, path: &Path) -> io::Result<DiskSpace> {
        let _ = path;
        Err(io::ErrorKind::Unsupported.into())
    }

    /// Takes the exclusive lock of a file (created if missing) until the returned value is
    /// dropped or the process ends.
    ///
    /// # Errors
    /// `WouldBlock` when another process, or this one, holds it.
    fn lock_exclusive(&self, path: &Path) -> io::Result<Box<dyn DiskLock>>;

    /// Opens (or creates, mode [`MODE_SECRET`]) the file of a store, for
    /// `redb::Builder::create_with_backend`.
    ///
    /// # Errors
    /// As for opening a file for reading and writing.
    fn open_store(&self, path: &Path) -> io::Result<Box<dyn StoreBackend>>;

    /// Runs work that may block. The machine's disk uses a thread for it, a simulated one runs
    /// it in place. Prefer [`run`](trait.Disk.html#method.run), which returns a value.
    async fn run_blocking(&self, work: Box<dyn FnOnce() + Send>);
}

impl dyn Disk + '_ {
    /// Runs blocking work (see [`Disk::run_blocking`]) and returns its value.
    ///
    /// # Errors
    /// When the work panicked or the runtime is going away.
    pub async fn run<R, F>(&self, work: F) -> io::Result<R>
    where
        R: Send + 'static,
        F: FnOnce() -> R + Send + 'static,
    {
        let (send, receive) = tokio::sync::oneshot::channel();
        self.run_blocking(Box::new(move || {
            // The receiver is gone only if this call was cancelled; nobody wants the value then.
            let _ = send.send(work());
        }))
        .await;
        receive
            .await
            .map_err(|_| io::Error::other("blocking work did not finish"))
    }
}

/// An exclusive lock; dropping it releases the lock.
pub trait DiskLock: Send + Sync + fmt::Debug {}

/// A `redb` storage backend behind a box, so that a simulated disk can provide it.
pub trait StoreBackend: StorageBackend {}

impl<T: StorageBackend> StoreBackend for T {}

// Explicit delegation: a default body here would silently turn locking off.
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
