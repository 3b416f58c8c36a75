//! An in-memory copy of the agent's state files, with the outcome of the latest operation on each.
//!
//! - Operations on a file are serialized, so a repair never overwrites newer content.
//! - Reads return only content that was loaded or durably written.
//! - Nothing is written once another agent is known to have taken over the data directory.
//! - Files that the operator provides are never tracked, even if they are in a state directory.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use mintmark_identity::secret::SecretBytes;
use mintmark_runtime::disk::{
    Disk, DiskLock, MODE_DIRECTORY, MODE_SECRET, STALL_TIMEOUT, without_blocking_other_tasks,
};
use parking_lot::Mutex;
use tokio::{sync::Notify, time::Instant};

use super::CACHE_FILE;
use crate::config::{AttestationEvidence, CacheKeyLocation, Config};

#[derive(Clone, Debug)]
pub(super) enum Content {
    Absent,
    Present { bytes: Arc<SecretBytes>, mode: u32 },
}

impl Content {
    pub(super) fn new(bytes: &[u8], mode: u32) -> Self {
        let bytes = Arc::new(SecretBytes::new(bytes.to_vec()));
        Self::Present { bytes, mode }
    }
}

#[derive(Debug, Default)]
struct PathState {
    /// Held during I/O, unlike the lock on all paths.
    io_lock: Arc<Mutex<()>>,
    saved: Option<Content>,
    /// The content of the latest write, if that failed.
    unsaved: Option<Content>,
    busy_since: Option<Instant>,
    error: Option<String>,
}

#[derive(Debug)]
pub(super) struct StateFiles {
    pub(super) disk: Arc<dyn Disk>,
    /// Notified when an operation starts or ends.
    pub(super) changed: Notify,
    /// The cache is too large to copy, so its writer repairs it.
    pub(super) cache_file: PathBuf,
    lock_file: PathBuf,
    lock: Mutex<Option<Box<dyn DiskLock>>>,
    directories: Vec<PathBuf>,
    operator_files: Vec<PathBuf>,
    is_loading: AtomicBool,
    /// Whether another agent locked the data directory after the original lock file was deleted.
    is_displaced: AtomicBool,
    paths: Mutex<BTreeMap<PathBuf, PathState>>,
}

/// Releases the lock on drop, even if its file has been recreated.
#[derive(Debug)]
struct DataDirLock(Arc<StateFiles>);

impl DiskLock for DataDirLock {}

impl Drop for DataDirLock {
    fn drop(&mut self) {
        *self.0.lock.lock() = None;
    }
}

/// Stands in for the lock of a running agent until it is acquired again.
#[derive(Debug)]
struct ReleasedLock;

impl DiskLock for ReleasedLock {}

impl StateFiles {
    pub(super) fn new(disk: Arc<dyn Disk>, config: &Config) -> Self {
        let mut directories = vec![config.data_dir.clone(), config.keys_dir.clone()];
        if let CacheKeyLocation::Directory(directory) = &config.cache_key {
            directories.push(directory.clone());
        }
        let mut operator_files = Vec::from_iter(config.trust_bundle_path.clone());
        if let AttestationEvidence::JoinTokenFile(path) = &config.evidence {
            operator_files.push(path.clone());
        }
        Self {
            disk,
            changed: Notify::new(),
            cache_file: config.data_dir.join(CACHE_FILE),
            lock_file: config.data_dir.join("lock"),
            lock: Mutex::default(),
            directories,
            operator_files,
            is_loading: AtomicBool::new(true),
            is_displaced: AtomicBool::new(false),
            paths: Mutex::default(),
        }
    }

    pub(super) fn lock_data_dir(self: &Arc<Self>) -> io::Result<Box<dyn DiskLock>> {
        *self.lock.lock() = Some(self.disk.lock_exclusive(&self.lock_file)?);
        Ok(Box::new(DataDirLock(Arc::clone(self))))
    }

    /// Stops tracking newly read files. After startup, those are the operator's, such as a node certificate.
    pub(super) fn finish_loading(&self) {
        self.is_loading.store(false, Ordering::Relaxed);
    }

    pub(super) fn is_state_file(&self, path: &Path) -> bool {
        let is_parent = |directory: &PathBuf| path.parent() == Some(directory);
        self.directories.iter().any(is_parent)
            && path != self.cache_file
            && !self.operator_files.iter().any(|file| file == path)
    }

    fn with_state<T>(&self, path: &Path, access: impl FnOnce(&mut PathState) -> T) -> T {
        access(self.paths.lock().entry(path.to_owned()).or_default())
    }

    pub(super) fn load(&self, path: &Path) -> io::Result<Vec<u8>> {
        match self.with_state(path, |state| state.saved.clone()) {
            Some(Content::Present { bytes, .. }) => return Ok(bytes.expose().to_vec()),
            Some(Content::Absent) => return Err(io::ErrorKind::NotFound.into()),
            None => {}
        }
        let read = self.disk.read(path);
        if self.is_loading.load(Ordering::Relaxed) {
            let saved = match &read {
                Ok(bytes) => {
                    let mode = self.disk.permission_bits(path).unwrap_or(MODE_SECRET);
                    Some(Content::new(bytes, mode))
                }
                Err(error) => (error.kind() == io::ErrorKind::NotFound).then_some(Content::Absent),
            };
            self.with_state(path, |state| state.saved = saved);
        }
        read
    }

    /// Runs an operation exclusively, and records its duration and outcome.
    pub(super) fn observe(
        &self,
        path: &Path,
        operation: impl FnOnce() -> io::Result<()>,
    ) -> io::Result<()> {
        let io_lock = self.with_state(path, |state| Arc::clone(&state.io_lock));
        without_blocking_other_tasks(|| {
            let _exclusive = io_lock.lock();
            self.with_state(path, |state| state.busy_since = Some(Instant::now()));
            self.changed.notify_one();
            let result = self.check_not_displaced().and_then(|()| operation());
            self.with_state(path, |state| {
                state.busy_since = None;
                state.error = result.as_ref().err().map(ToString::to_string);
            });
            self.changed.notify_one();
            result
        })
    }

    /// Writes or removes a file. After a failure, each check retries it.
    pub(super) fn store(&self, path: &Path, content: Content) -> io::Result<()> {
        self.observe(path, || self.apply(path, content))
    }

    fn apply(&self, path: &Path, content: Content) -> io::Result<()> {
        let result = match &content {
            Content::Present { bytes, mode } => self.disk.write_atomic(path, bytes.expose(), *mode),
            Content::Absent => match self.disk.remove_file(path) {
                Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
                removed => removed,
            },
        };
        self.with_state(path, |state| {
            state.unsaved = Some(content);
            if result.is_ok() {
                state.saved = state.unsaved.take();
            }
        });
        result
    }

    /// Restores the directories, the lock and the files. Failures are available from [`Self::problem`].
    pub(super) fn check_and_repair(&self) {
        let is_expected = |state: &PathState| {
            state.unsaved.is_some() || matches!(state.saved, Some(Content::Present { .. }))
        };
        let files: Vec<PathBuf> = {
            let paths = self.paths.lock();
            let expected = paths.iter().filter(|(_, state)| is_expected(state));
            expected.map(|(path, _)| path.clone()).collect()
        };
        let attempt = |path: &Path, repair: fn(&Self, &Path) -> io::Result<()>| {
            // A check that stalled may outlive its agent.
            if self.lock.lock().is_some() {
                let _ = self.observe(path, || repair(self, path));
            }
        };
        let parents = files.iter().chain([&self.lock_file]);
        for directory in BTreeSet::from_iter(parents.filter_map(|file| file.parent())) {
            attempt(directory, Self::repair_directory);
        }
        attempt(&self.lock_file, Self::repair_lock);
        for file in &files {
            attempt(file, Self::repair_file);
        }
    }

    fn repair_directory(&self, path: &Path) -> io::Result<()> {
        self.disk.create_dir_all(path, MODE_DIRECTORY)?;
        self.disk.check_writable(path)
    }

    /// Opens the lock file as the next start will. Locking it succeeds only if the original file was deleted.
    fn repair_lock(&self, path: &Path) -> io::Result<()> {
        match self.disk.lock_exclusive(path) {
            Ok(new) => {
                self.replace_lock(new);
                Ok(())
            }
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => Ok(()),
            Err(error) => Err(error),
        }
    }

    fn replace_lock(&self, new: Box<dyn DiskLock>) {
        if let Some(held) = self.lock.lock().as_mut() {
            *held = new;
        }
    }

    /// Checks that the lock file is locked by this agent and not by a successor, which only releasing it can show.
    fn confirm_lock(&self) -> io::Result<()> {
        self.replace_lock(Box::new(ReleasedLock));
        match self.disk.lock_exclusive(&self.lock_file) {
            Ok(new) => self.replace_lock(new),
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                self.is_displaced.store(true, Ordering::Relaxed);
            }
            Err(error) => return Err(error),
        }
        self.check_not_displaced()
    }

    pub(super) fn check_not_displaced(&self) -> io::Result<()> {
        if self.is_displaced.load(Ordering::Relaxed) {
            return Err(io::Error::other(
                "a newer agent has taken over the data directory, so stop the older one",
            ));
        }
        Ok(())
    }

    fn repair_file(&self, path: &Path) -> io::Result<()> {
        match self.with_state(path, |state| (state.unsaved.clone(), state.saved.clone())) {
            (Some(unsaved), _) => self.apply(path, unsaved),
            (None, Some(Content::Present { bytes, mode })) => {
                let found = self.disk.read(path).map(SecretBytes::new);
                if !found.is_ok_and(|found| found.expose() == bytes.expose()) {
                    self.confirm_lock()?;
                    self.apply(path, Content::Present { bytes, mode })?;
                    tracing::warn!(path = %path.display(), "restored a missing or damaged file from memory");
                }
                Ok(())
            }
            (None, _) => Ok(()),
        }
    }

    /// Describes the first problem. A directory sorts before its files, whose problems it usually causes.
    pub(super) fn problem(&self, now: Instant) -> Option<String> {
        self.paths.lock().iter().find_map(|(path, state)| {
            let path = path.display();
            if state
                .busy_since
                .is_some_and(|since| now - since >= STALL_TIMEOUT)
            {
                let seconds = STALL_TIMEOUT.as_secs();
                return Some(format!(
                    "cannot write {path}: the file system has not responded for over {seconds} s"
                ));
            }
            let error = state.error.as_ref()?;
            Some(format!("cannot write {path}: {error}"))
        })
    }

    /// Returns the time after which the next running operation counts as stalled.
    pub(super) fn time_until_stalled(&self, now: Instant) -> Option<Duration> {
        let paths = self.paths.lock();
        let started = paths.values().filter_map(|state| state.busy_since);
        let left = started.map(|since| STALL_TIMEOUT.saturating_sub(now - since));
        left.filter(|left| !left.is_zero()).min()
    }
}
