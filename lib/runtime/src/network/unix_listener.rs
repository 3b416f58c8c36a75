//! Binds Unix sockets safely, and identifies their peers as a [`UnixPeer`](crate::unix::UnixPeer).
//!
//! Binding only ever removes a stale socket that has no listener. When a listener is dropped, it removes its socket
//! file unless the file has been replaced or the service manager holds the socket. A socket file that is removed while
//! in use is recreated.

use std::fmt;
use std::io;
use std::os::unix::fs::{FileTypeExt, MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::pin::Pin;
use std::time::Duration;

use async_trait::async_trait;
use nix::fcntl::OFlag;
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio::time::{Interval, MissedTickBehavior, interval};

use super::socket_watch::SocketWatch;
use crate::disk::os::create_directories;
use crate::disk::{Disk, OsDisk, without_blocking_other_tasks};
use crate::error_text::describe_with_causes;
use crate::network::{self, BoxStream, Listener, SocketPermissions};
use crate::platform;
use crate::unix::peer::peer_of_socket;

mod held;

/// Maximum length of a Unix socket path, in bytes.
pub const SOCKET_PATH_LEN_MAX: usize = platform::SOCKET_PATH_LEN_MAX;

/// The listen backlog, which the system caps at its own maximum. All of a node's clients may queue during a restart.
const BACKLOG: u32 = 65_535;

/// An error binding a Unix socket. Every message includes the path.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum BindError {
    /// The path is too long for a socket address.
    #[error("socket path is {length} bytes long; the limit is {SOCKET_PATH_LEN_MAX}: {}", path.display())]
    PathTooLong {
        /// The requested path.
        path: PathBuf,
        /// Its length in bytes.
        length: usize,
    },
    /// The socket's directory could not be created.
    #[error("cannot create the socket directory {}", path.display())]
    CreateDirectory {
        /// The directory that should contain the socket.
        path: PathBuf,
        /// The underlying I/O error.
        source: io::Error,
    },
    /// The path exists and is not a socket, so it is left alone.
    #[error("{} already exists and is not a socket", path.display())]
    NotASocket {
        /// The requested path.
        path: PathBuf,
    },
    /// Another process is listening on the path.
    #[error("another process is listening on {}", path.display())]
    InUse {
        /// The requested path.
        path: PathBuf,
    },
    /// A stale socket could not be examined or removed.
    #[error("cannot replace the socket {}", path.display())]
    RemoveStaleSocket {
        /// The requested path.
        path: PathBuf,
        /// The underlying I/O error.
        source: io::Error,
    },
    /// The socket could not be bound or its mode could not be set.
    #[error("cannot listen on the socket {}", path.display())]
    Bind {
        /// The requested path.
        path: PathBuf,
        /// The underlying I/O error.
        source: io::Error,
    },
}

impl BindError {
    /// Returns the closest [`io::ErrorKind`].
    #[must_use]
    pub fn kind(&self) -> io::ErrorKind {
        match self {
            Self::PathTooLong { .. } => io::ErrorKind::InvalidInput,
            Self::NotASocket { .. } => io::ErrorKind::AlreadyExists,
            Self::InUse { .. } => io::ErrorKind::AddrInUse,
            Self::CreateDirectory { source, .. }
            | Self::RemoveStaleSocket { source, .. }
            | Self::Bind { source, .. } => source.kind(),
        }
    }
}

/// A Unix socket listener that reports the credentials of its peers.
pub struct UnixListener {
    #[expect(clippy::disallowed_types, reason = "this is where Unix sockets enter")]
    listener: tokio::net::UnixListener,
    file: SocketFile,
    mode: SocketPermissions,
    /// The timer for checking that the socket file still exists.
    check_timer: Interval,
    /// Suspends the timer while the file is untouched. Pod volumes have none, since they could exhaust the node's
    /// inotify instances.
    watch: Option<SocketWatch>,
    /// The running check, which is stored here because `accept` can be cancelled.
    check: Option<SocketCheck>,
    reachable: watch::Sender<bool>,
    /// Whether it was bound by [`UnixListener::bind_in_existing_directory`].
    is_in_volume: bool,
}

/// Yields the outcome of binding again, or `None` if the socket file is intact.
type SocketCheck = Pin<Box<dyn Future<Output = Option<Result<UnixListener, BindError>>> + Send>>;

/// The minimum interval between checks that the socket file still exists.
const SOCKET_CHECK_INTERVAL: Duration = Duration::from_secs(1);

impl UnixListener {
    /// Binds `path` and sets the socket's mode, creating missing parent directories.
    ///
    /// # Errors
    /// See [`BindError`]. Directories may have been created and a stale socket removed, but nothing else is changed.
    pub async fn bind(path: &Path, mode: SocketPermissions) -> Result<Self, BindError> {
        let length = path.as_os_str().len();
        if length > SOCKET_PATH_LEN_MAX {
            return Err(BindError::PathTooLong {
                path: path.to_owned(),
                length,
            });
        }
        // Remember the actual mode of an existing directory, because other users may rely on it for their own sockets.
        let directory = create_parent(path, mode.directory)?;
        let mut listener =
            Self::bind_address(path, path, SocketPermissions { directory, ..mode }).await?;
        listener.watch = SocketWatch::new(path).ok();
        Ok(listener)
    }

    /// Binds a socket in a directory that clients mount as a volume at another path, so `path` may exceed the length of
    /// a socket address. The directory must exist and is never recreated.
    ///
    /// # Errors
    /// As for [`Self::bind`].
    pub async fn bind_in_existing_directory(
        path: &Path,
        mode: SocketPermissions,
    ) -> Result<Self, BindError> {
        let failed = |source| BindError::Bind {
            path: path.to_owned(),
            source,
        };
        let (Some(folder), Some(name)) = (path.parent(), path.file_name()) else {
            return Err(failed(io::ErrorKind::InvalidInput.into()));
        };
        // The pinned path is always short, regardless of the length of the real path.
        let (_handle, pinned) = platform::pin_file(folder, OFlag::O_DIRECTORY).map_err(failed)?;
        let address = pinned.join(name);
        let mut listener = Self::bind_address(path, &address, mode).await?;
        listener.is_in_volume = true;
        Ok(listener)
    }

    /// Binds the socket at `path`, using `address` as an equivalent path for the socket calls.
    async fn bind_address(
        path: &Path,
        address: &Path,
        mode: SocketPermissions,
    ) -> Result<Self, BindError> {
        remove_stale(path, address).await?;
        let failed = |source| BindError::Bind {
            path: path.to_owned(),
            source,
        };
        // Set the mode between `bind` and `listen`, so that no client can connect before it applies.
        let socket = tokio::net::UnixSocket::new_stream().map_err(failed)?;
        socket.bind(address).map_err(|source| {
            if source.kind() == io::ErrorKind::AddrInUse {
                in_use(path)
            } else {
                failed(source)
            }
        })?;
        let file = SocketFile::of(path).map_err(failed)?;
        std::fs::set_permissions(path, std::fs::Permissions::from_mode(mode.socket))
            .map_err(failed)?;
        let listener = socket.listen(BACKLOG).map_err(failed)?;
        Ok(Self::new(listener, file, mode))
    }

    #[expect(clippy::disallowed_types, reason = "this is where Unix sockets enter")]
    fn new(listener: tokio::net::UnixListener, file: SocketFile, mode: SocketPermissions) -> Self {
        let mut check_timer = interval(SOCKET_CHECK_INTERVAL);
        check_timer.set_missed_tick_behavior(MissedTickBehavior::Delay);
        Self {
            listener,
            file,
            mode,
            check_timer,
            watch: None,
            check: None,
            reachable: watch::Sender::new(true),
            is_in_volume: false,
        }
    }

    /// Recreates the socket if it was removed, for example by a `/tmp` cleaner or by a service manager whose units
    /// share a directory. The file system may stall, so this runs on blocking threads while connections are accepted.
    fn start_check(&self) -> SocketCheck {
        let (path, id) = (self.file.path.clone(), self.file.id);
        let (mode, is_in_volume) = (self.mode, self.is_in_volume);
        let is_held = self.file.is_held;
        Box::pin(async move {
            let checked = path.clone();
            let is_there = <dyn Disk>::run(&OsDisk, move || is_same_file(&checked, id));
            // Binding is a separate step, so that it does not start after the listener was dropped.
            if is_there.await.unwrap_or(true) {
                return None;
            }
            let mut rebound = Self::bind_on_blocking_thread(path, mode, is_in_volume).await;
            if is_held && let Ok(listener) = &mut rebound {
                listener.store().await;
            }
            Some(rebound)
        })
    }

    pub(super) async fn bind_on_blocking_thread(
        path: PathBuf,
        mode: SocketPermissions,
        is_in_volume: bool,
    ) -> Result<Self, BindError> {
        let (runtime, target) = (Handle::current(), path.clone());
        let bind = move || {
            if is_in_volume {
                runtime.block_on(Self::bind_in_existing_directory(&target, mode))
            } else {
                runtime.block_on(Self::bind(&target, mode))
            }
        };
        let bound = <dyn Disk>::run(&OsDisk, bind).await;
        bound.map_err(|source| BindError::Bind { path, source })?
    }

    fn finish_check(&mut self, rebound: Option<Result<Self, BindError>>) {
        self.check = None;
        let Some(again) = rebound else {
            // The socket may have been temporarily unreachable.
            self.reachable
                .send_if_modified(|reachable| !std::mem::replace(reachable, true));
            return;
        };
        let path = &self.file.path;
        match again {
            Ok(again) => {
                tracing::warn!(path = %path.display(), "the socket was removed; recreated it");
                self.listener = again.listener;
                self.watch = again.watch;
                std::mem::replace(&mut self.file, again.file).forget();
                self.reachable.send_replace(true);
            }
            Err(error) => {
                let was_reachable = self.reachable.send_replace(false);
                if was_reachable {
                    tracing::error!(error = %describe_with_causes(&error), "the socket was removed and cannot be recreated");
                }
            }
        }
    }
}

/// Creates the parent directory if it is missing, and returns its actual mode.
fn create_parent(path: &Path, mode: u32) -> Result<u32, BindError> {
    let Some(parent) = path
        .parent()
        .filter(|parent| !parent.as_os_str().is_empty())
    else {
        return Ok(mode);
    };
    create_directories(parent, mode).map_err(|source| BindError::CreateDirectory {
        path: parent.to_owned(),
        source,
    })?;
    let Ok(found) = std::fs::metadata(parent) else {
        return Ok(mode);
    };
    let mode = found.mode() & 0o7777;
    if is_exposed(mode, found.uid(), nix::unistd::geteuid().as_raw()) {
        let (path, mode) = (parent.display(), format!("{mode:o}"));
        tracing::warn!(%path, mode, "other users can replace the socket in this directory");
    }
    Ok(mode)
}

/// Returns true if any user other than the current user or root could replace a socket in a directory with this mode
/// and owner.
fn is_exposed(mode: u32, owner: u32, own: u32) -> bool {
    let foreign = owner != own && owner != 0;
    foreign || (mode & 0o022 != 0 && mode & 0o1000 == 0)
}

/// Removes a stale socket. A socket is only considered stale if connecting to it is refused.
async fn remove_stale(path: &Path, address: &Path) -> Result<(), BindError> {
    let stale = |source| BindError::RemoveStaleSocket {
        path: path.to_owned(),
        source,
    };
    let metadata = match std::fs::symlink_metadata(path) {
        Ok(metadata) => metadata,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        Err(error) => return Err(stale(error)),
    };
    if !metadata.file_type().is_socket() {
        return Err(BindError::NotASocket {
            path: path.to_owned(),
        });
    }
    #[expect(clippy::disallowed_types, reason = "this is where Unix sockets enter")]
    let answer = tokio::net::UnixStream::connect(address).await;
    match answer {
        // A full backlog (`WouldBlock`) also means that there is a listener.
        Ok(_) => Err(in_use(path)),
        Err(error) if error.kind() == io::ErrorKind::WouldBlock => Err(in_use(path)),
        Err(error) if error.kind() == io::ErrorKind::ConnectionRefused => {
            remove_file(path).map_err(stale)
        }
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        Err(error) => Err(stale(error)),
    }
}

fn in_use(path: &Path) -> BindError {
    BindError::InUse {
        path: path.to_owned(),
    }
}

#[expect(
    clippy::disallowed_methods,
    reason = "sockets are files of this module"
)]
fn remove_file(path: &Path) -> io::Result<()> {
    std::fs::remove_file(path)
}

#[async_trait]
impl Listener for UnixListener {
    async fn accept(&mut self) -> io::Result<(BoxStream, network::ConnectionPeer)> {
        loop {
            let is_checking = self.check.is_some();
            let check = self.check.as_mut();
            // Nothing reports when the path of an unreachable socket becomes free.
            let is_reachable = *self.reachable.borrow();
            let watch = self.watch.as_mut().filter(|_| is_reachable);
            let (stream, _) = tokio::select! {
                accepted = self.listener.accept() => accepted?,
                () = wait_for_check(watch, &mut self.check_timer), if !is_checking => {
                    self.check = Some(self.start_check());
                    continue;
                }
                rebound = async { check?.await }, if is_checking => {
                    self.finish_check(rebound);
                    continue;
                }
            };
            match peer_of_socket(&stream) {
                Ok(peer) => return Ok((Box::new(stream), network::ConnectionPeer::Unix(peer))),
                // Resource exhaustion is a local problem, so return the error and let the caller back off.
                Err(error) if is_exhaustion(&error) => return Err(error),
                // Any other error is specific to this peer. Drop the connection, since peers without credentials are
                // not served.
                Err(error) => tracing::debug!(%error, "peer credentials unavailable"),
            }
        }
    }

    fn local_address(&self) -> String {
        self.file.path.display().to_string()
    }

    fn watch_socket_file(&self) -> Option<watch::Receiver<bool>> {
        Some(self.reachable.subscribe())
    }
}

/// Waits until the socket file should be checked. Cancel safe.
async fn wait_for_check(mut watch: Option<&mut SocketWatch>, timer: &mut Interval) {
    if let Some(watch) = &mut watch {
        watch.wait_until_due().await;
    }
    timer.tick().await;
    if let Some(watch) = watch {
        watch.record_check();
    }
}

fn is_exhaustion(error: &io::Error) -> bool {
    use nix::errno::Errno;
    error.raw_os_error().is_some_and(|code| {
        matches!(
            Errno::from_raw(code),
            Errno::EMFILE | Errno::ENFILE | Errno::ENOMEM
        )
    })
}

impl fmt::Debug for UnixListener {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("UnixListener")
            .field("path", &self.file.path)
            .finish_non_exhaustive()
    }
}

/// The socket's directory entry, which is removed on drop if it is still the original.
struct SocketFile {
    path: PathBuf,
    /// The device and inode numbers.
    id: (u64, u64),
    /// Whether the service manager keeps the socket open, so that the file must outlive this process.
    is_held: bool,
}

fn is_same_file(path: &Path, id: (u64, u64)) -> bool {
    std::fs::symlink_metadata(path).is_ok_and(|found| (found.dev(), found.ino()) == id)
}

impl SocketFile {
    fn of(path: &Path) -> io::Result<Self> {
        let metadata = std::fs::symlink_metadata(path)?;
        Ok(Self {
            path: path.to_owned(),
            id: (metadata.dev(), metadata.ino()),
            is_held: false,
        })
    }

    /// Disables removal on drop, since another file may have reused the inode number.
    fn forget(mut self) {
        self.path = PathBuf::new();
    }
}

impl Drop for SocketFile {
    fn drop(&mut self) {
        without_blocking_other_tasks(|| {
            if !self.is_held && is_same_file(&self.path, self.id) {
                // Best effort: the next bind detects a leftover socket as stale.
                let _ = remove_file(&self.path);
            }
        });
    }
}

#[cfg(test)]
mod tests;
