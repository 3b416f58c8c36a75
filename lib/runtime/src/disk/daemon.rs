//! The disk of a daemon process, on which a stalled file system cannot take threads away from serving.
//!
//! Daemons reread credentials and other small files in many tasks. The rules are therefore enforced here, for every
//! call that a task makes outside [`Disk::run_blocking`]:
//!
//! - The runtime's other tasks move to another thread during the call.
//! - A read fails after [`STALL_TIMEOUT`]. Further reads of that path fail immediately until it returns, so each
//!   stalled path holds one thread.
//! - A write is never abandoned, because it could later overwrite a newer one.
//!
//! Startup does not run in a task, and waits for as long as the disk takes.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};
use std::sync::{Arc, mpsc};
use std::time::Duration;

use async_trait::async_trait;
use mintmark_identity::secret::SecretBytes;
use parking_lot::{Condvar, Mutex};
use tokio::runtime::{Handle, RuntimeFlavor};
use tokio::sync::Semaphore;
use tokio::task::block_in_place;
use tokio::time::Instant;

use super::{
    Device, Disk, DiskLock, DiskSpace, FileOwner, FileStatus, InsecureFolder, StoreBackend,
    UntrustedFile,
};
use crate::task::{is_priority_thread, record_blocking_panic};

/// The time after which a file system that has not responded counts as stalled.
pub const STALL_TIMEOUT: Duration = Duration::from_secs(5);

/// How long a caller waits for a credential that is also in memory. It may need several within one request's deadline.
const REREAD_TIMEOUT: Duration = Duration::from_secs(1);

/// The size limit for the runtime's blocking pool, whose threads start on demand. It exceeds each daemon's limit for
/// disk work, because name resolution and the tasks that are moved away from a blocked thread need the same pool.
pub const BLOCKING_THREADS_MAX: usize = 4608;

thread_local! {
    /// Whether this thread is in [`Disk::run_blocking`], which Tokio also counts as a task.
    static MAY_BLOCK: Cell<bool> = const { Cell::new(false) };
}

fn is_serving_thread() -> bool {
    !MAY_BLOCK.get()
        && tokio::task::try_id().is_some()
        && Handle::try_current()
            .is_ok_and(|handle| handle.runtime_flavor() == RuntimeFlavor::MultiThread)
}

/// Runs work that may block. If the caller is a task, the other tasks continue on another thread.
pub fn without_blocking_other_tasks<T>(work: impl FnOnce() -> T) -> T {
    if is_serving_thread() {
        block_in_place(work)
    } else {
        work()
    }
}

/// Resets [`MAY_BLOCK`] even after a panic, because a pool thread can later become a worker.
struct BlockingScope;

impl BlockingScope {
    fn enter() -> Self {
        MAY_BLOCK.set(true);
        Self
    }
}

impl Drop for BlockingScope {
    fn drop(&mut self) {
        MAY_BLOCK.set(false);
    }
}

/// The running reads, at most one per path.
#[derive(Debug, Default)]
struct RunningReads {
    deadlines: Mutex<BTreeMap<PathBuf, Instant>>,
    finished: Condvar,
}

struct ReadPermit {
    reads: Arc<RunningReads>,
    path: PathBuf,
}

impl RunningReads {
    /// Waits for the running read of `path`. Returns `None` if that read, or the caller, passes its deadline.
    fn acquire(self: &Arc<Self>, path: &Path, deadline: Instant) -> Option<ReadPermit> {
        let mut deadlines = self.deadlines.lock();
        while let Some(running) = deadlines.get(path) {
            let left = deadline
                .min(*running)
                .checked_duration_since(Instant::now())?;
            self.finished.wait_for(&mut deadlines, left);
        }
        deadlines.insert(path.to_owned(), deadline);
        Some(ReadPermit {
            reads: Arc::clone(self),
            path: path.to_owned(),
        })
    }
}

impl Drop for ReadPermit {
    fn drop(&mut self) {
        self.reads.deadlines.lock().remove(&self.path);
        self.reads.finished.notify_all();
    }
}

/// A [`Disk`] whose calls never block a runtime's other tasks.
#[derive(Debug)]
pub struct DaemonDisk {
    disk: Arc<dyn Disk>,
    threads: Arc<Semaphore>,
    reads: Arc<RunningReads>,
    read_timeout: Duration,
    credentials: Mutex<BTreeMap<PathBuf, SecretBytes>>,
}

impl DaemonDisk {
    /// Wraps `disk`. [`Disk::run_blocking`] uses at most `threads_max` of the [`BLOCKING_THREADS_MAX`].
    #[must_use]
    pub fn new(disk: Arc<dyn Disk>, threads_max: usize) -> Self {
        Self {
            disk,
            threads: Arc::new(Semaphore::new(threads_max)),
            reads: Arc::default(),
            read_timeout: STALL_TIMEOUT,
            credentials: Mutex::default(),
        }
    }

    fn read_with_timeout<T: Send + 'static>(
        &self,
        path: &Path,
        read: impl FnOnce(&dyn Disk, &Path) -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        if !is_serving_thread() {
            return read(&*self.disk, path);
        }
        self.read_on_other_thread(path, self.read_timeout, read)
    }

    fn read_on_other_thread<T: Send + 'static>(
        &self,
        path: &Path,
        timeout: Duration,
        read: impl FnOnce(&dyn Disk, &Path) -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        let Ok(runtime) = Handle::try_current() else {
            return read(&*self.disk, path);
        };
        let deadline = Instant::now() + timeout;
        let result = without_blocking_other_tasks(|| {
            let permit = self.reads.acquire(path, deadline)?;
            let (disk, (send, receive)) = (Arc::clone(&self.disk), mpsc::sync_channel(1));
            runtime.spawn_blocking(move || {
                let result = catch_unwind(AssertUnwindSafe(|| read(&*disk, &permit.path)));
                drop(permit);
                // The receiver is gone after a timeout.
                let _ = send.send(result);
            });
            let outcome = receive.recv_timeout(deadline - Instant::now()).ok()?;
            Some(outcome.unwrap_or_else(|panic| {
                record_blocking_panic(&*panic);
                Err(io::Error::other("the read panicked"))
            }))
        });
        result.unwrap_or_else(|| {
            Err(io::Error::new(
                io::ErrorKind::TimedOut,
                "the file system is not responding",
            ))
        })
    }
}

struct OpenFile(Box<dyn io::Read + Send>);

impl io::Read for OpenFile {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        without_blocking_other_tasks(|| self.0.read(buffer))
    }
}

macro_rules! with_timeout {
    ($(fn $name:ident(path: &Path $(, $argument:ident: $type:ty)*) -> $result:ty;)*) => {$(
        fn $name(&self, path: &Path, $($argument: $type),*) -> $result {
            self.read_with_timeout(path, move |disk, path| disk.$name(path, $($argument),*))
        }
    )*};
}

macro_rules! to_completion {
    ($(fn $name:ident($($argument:ident: $type:ty),*) -> $result:ty;)*) => {$(
        fn $name(&self, $($argument: $type),*) -> $result {
            without_blocking_other_tasks(|| self.disk.$name($($argument),*))
        }
    )*};
}

#[async_trait]
impl Disk for DaemonDisk {
    with_timeout! {
        fn read(path: &Path) -> io::Result<Vec<u8>>;
        fn read_from(path: &Path, offset: u64, length_max: u64) -> io::Result<Vec<u8>>;
        fn read_untrusted_file(path: &Path, length_max: u64, follow_symlinks: bool) -> io::Result<UntrustedFile>;
        fn length(path: &Path) -> io::Result<u64>;
        fn allocated_bytes(path: &Path) -> io::Result<u64>;
        fn link_target(path: &Path) -> io::Result<Option<PathBuf>>;
        fn file_status(path: &Path) -> io::Result<FileStatus>;
        fn owner(path: &Path) -> io::Result<FileOwner>;
        fn exists(path: &Path) -> io::Result<bool>;
        fn list(path: &Path) -> io::Result<Vec<String>>;
        fn permission_bits(path: &Path) -> io::Result<u32>;
        fn has_trusted_owner(path: &Path) -> io::Result<bool>;
        fn check_writable(path: &Path) -> io::Result<()>;
        fn space(path: &Path) -> io::Result<DiskSpace>;
    }

    to_completion! {
        fn write_atomic(path: &Path, content: &[u8], mode: u32) -> io::Result<()>;
        fn append(path: &Path, content: &[u8]) -> io::Result<()>;
        fn remove_file(path: &Path) -> io::Result<()>;
        fn create_atomic(path: &Path, content: &[u8], mode: u32) -> io::Result<()>;
        fn write_atomic_with_owner(owner: FileOwner, path: &Path, content: &[u8], mode: u32) -> io::Result<()>;
        fn truncate(path: &Path, length: u64) -> io::Result<()>;
        fn rename(from: &Path, to: &Path) -> io::Result<()>;
        fn replace_with_link(path: &Path, target: &Path) -> io::Result<()>;
        fn change_owner(folder: &Path, owner: FileOwner) -> io::Result<()>;
        fn label_for_containers(folder: &Path) -> io::Result<()>;
        fn create_dir_all(path: &Path, mode: u32) -> io::Result<()>;
        fn remove_folder(path: &Path) -> io::Result<()>;
        fn lock_exclusive(path: &Path) -> io::Result<Box<dyn DiskLock>>;
        fn open_device(path: &Path) -> io::Result<Box<dyn Device>>;
        fn open_store(path: &Path) -> io::Result<Box<dyn StoreBackend>>;
        fn find_insecure_folder(path: &Path) -> Option<InsecureFolder>;
        fn is_volume_root(folder: &Path) -> bool;
    }

    fn read_credential(&self, path: &Path) -> io::Result<Vec<u8>> {
        let is_known = self.credentials.lock().contains_key(path);
        let read = if is_known {
            self.read_on_other_thread(path, REREAD_TIMEOUT, |disk, path| disk.read(path))
        } else {
            self.read(path)
        };
        let mut credentials = self.credentials.lock();
        match read {
            Ok(content) => {
                credentials.insert(path.to_owned(), SecretBytes::new(content.clone()));
                Ok(content)
            }
            Err(error) if error.kind() == io::ErrorKind::TimedOut => credentials
                .get(path)
                .map(|last| last.expose().to_vec())
                .ok_or(error),
            Err(error) => {
                credentials.remove(path);
                Err(error)
            }
        }
    }

    fn open_read(&self, path: &Path) -> io::Result<Box<dyn io::Read + Send>> {
        let file = self.read_with_timeout(path, |disk, path| disk.open_read(path))?;
        Ok(Box::new(OpenFile(file)))
    }

    fn is_file(&self, path: &Path) -> bool {
        let is_file = self.read_with_timeout(path, |disk, path| Ok(disk.is_file(path)));
        is_file.unwrap_or(false)
    }

    async fn run_blocking(&self, work: Box<dyn FnOnce() + Send>) {
        // Raft has its own pool, and must not queue behind requests.
        let permit = if is_priority_thread() {
            None
        } else {
            Arc::clone(&self.threads).acquire_owned().await.ok()
        };
        // The thread owns the permit, because a cancelled request does not stop its work.
        let work = move || {
            let _held = (permit, BlockingScope::enter());
            work();
        };
        self.disk.run_blocking(Box::new(work)).await;
    }
}

#[cfg(test)]
mod tests;
