//! An archive in a directory, which is usually on a network file system.
//!
//! A call to a hung mount cannot be cancelled, and keeps its thread. The store therefore uses only a few of the
//! blocking threads, which Raft needs too.

use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use mintmark_runtime::Host;
use mintmark_runtime::disk::{Disk, MODE_DIRECTORY, MODE_SECRET};
use tokio::sync::{Semaphore, oneshot};

use crate::layout::is_name;
use crate::{Created, OBJECT_BYTES_MAX, ObjectError, ObjectStore};

const THREADS_MAX: usize = 8;
const TIMEOUT: Duration = Duration::from_secs(30);

#[derive(Debug)]
pub(crate) struct DirectoryStore {
    disk: Arc<dyn Disk>,
    root: PathBuf,
    threads: Arc<Semaphore>,
}

impl DirectoryStore {
    pub(crate) fn new(host: &Host, root: &Path) -> Self {
        Self {
            disk: Arc::clone(&host.disk),
            root: root.to_owned(),
            threads: Arc::new(Semaphore::new(THREADS_MAX)),
        }
    }

    async fn run<R: Send + 'static>(
        &self,
        verb: &str,
        path: &str,
        work: impl FnOnce(&dyn Disk, &Path) -> io::Result<R> + Send + 'static,
    ) -> Result<R, ObjectError> {
        if !path.split_terminator('/').all(is_name) {
            return Err(self.error(verb, path, &ErrorKind::InvalidFilename.into()));
        }
        let (disk, file) = (Arc::clone(&self.disk), self.root.join(path));
        let (send, mut receive) = oneshot::channel();
        self.run_limited(Box::new(move || drop(send.send(work(&*disk, &file)))))
            .await;
        let result = receive
            .try_recv()
            .unwrap_or_else(|_| Err(ErrorKind::TimedOut.into()));
        result.map_err(|error| self.error(verb, path, &error))
    }

    /// Returns when the work has finished, or after the timeout.
    async fn run_limited(&self, work: Box<dyn FnOnce() + Send>) {
        let running = async {
            let permit = Arc::clone(&self.threads).acquire_owned().await;
            // The thread owns the permit, so that a timeout does not release it.
            let work = Box::new(move || {
                work();
                drop(permit);
            });
            self.disk.run_blocking(work).await;
        };
        let _ = tokio::time::timeout(TIMEOUT, running).await;
    }

    fn error(&self, verb: &str, path: &str, error: &io::Error) -> ObjectError {
        let text = format!("cannot {verb} {}: {error}", self.root.join(path).display());
        match error.kind() {
            ErrorKind::PermissionDenied => ObjectError::Refused(text),
            _ => ObjectError::Unavailable(text),
        }
    }

    async fn write(
        &self,
        path: &str,
        content: Bytes,
        replaces: bool,
    ) -> Result<Created, ObjectError> {
        let depth = path.split('/').count();
        let work = move |disk: &dyn Disk, file: &Path| {
            // Each level is created separately, because implicit parents would be world-readable.
            let directories: Vec<_> = file.ancestors().skip(1).take(depth).collect();
            for directory in directories.into_iter().rev() {
                disk.create_dir_all(directory, MODE_DIRECTORY)?;
            }
            if replaces {
                return disk
                    .write_atomic(file, &content, MODE_SECRET)
                    .map(|()| Created::New);
            }
            match disk.create_atomic(file, &content, MODE_SECRET) {
                Err(error) if error.kind() == ErrorKind::AlreadyExists => Ok(Created::Exists),
                created => created.map(|()| Created::New),
            }
        };
        self.run("write", path, work).await
    }
}

#[async_trait]
impl ObjectStore for DirectoryStore {
    async fn get(&self, path: &str) -> Result<Option<Bytes>, ObjectError> {
        let work = |disk: &dyn Disk, file: &Path| match disk.read_from(
            file,
            0,
            OBJECT_BYTES_MAX as u64 + 1,
        ) {
            Ok(content) if content.len() > OBJECT_BYTES_MAX => Ok(Some(Bytes::new())),
            Ok(content) => Ok(Some(content.into())),
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
            Err(error) => Err(error),
        };
        self.run("read", path, work).await
    }

    async fn create(&self, path: &str, content: Bytes) -> Result<Created, ObjectError> {
        self.write(path, content, false).await
    }

    async fn replace(&self, path: &str, content: Bytes) -> Result<(), ObjectError> {
        self.write(path, content, true).await.map(drop)
    }

    async fn delete(&self, path: &str) -> Result<(), ObjectError> {
        let depth = path.matches('/').count();
        let work = move |disk: &dyn Disk, file: &Path| {
            if let Err(error) = disk.remove_file(file)
                && error.kind() != ErrorKind::NotFound
            {
                return Err(error);
            }
            // As in a bucket, a directory disappears with its last object.
            let _ = file
                .ancestors()
                .skip(1)
                .take(depth)
                .try_for_each(|directory| disk.remove_folder(directory));
            Ok(())
        };
        self.run("delete", path, work).await
    }

    async fn list_after(
        &self,
        directory: &str,
        after: &str,
        limit: usize,
    ) -> Result<Vec<String>, ObjectError> {
        let after = after.to_owned();
        let work = move |disk: &dyn Disk, directory: &Path| match disk.list(directory) {
            // The filter skips temporary files.
            Ok(names) => Ok(names
                .into_iter()
                .filter(|name| is_name(name) && *name > after)
                .take(limit)
                .collect()),
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(Vec::new()),
            Err(error) => Err(error),
        };
        self.run("list", directory, work).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn abandoned_calls_to_a_hung_mount_keep_only_a_few_threads() {
        let store = DirectoryStore::new(&Host::os(), Path::new("/unused"));
        let mut mount = Vec::new();
        for _ in 0..100 {
            let (recovery, hang) = oneshot::channel::<()>();
            mount.push(recovery);
            let call = store.run("read", "x", move |_, _| Ok(hang.blocking_recv()));
            assert!(futures_util::poll!(Box::pin(call)).is_pending());
        }
        mount.retain(|recovery| !recovery.is_closed());
        assert_eq!(mount.len(), THREADS_MAX);
        drop(mount);
        assert_eq!(store.run("read", "x", |_, _| Ok(7)).await, Ok(7));
    }
}
