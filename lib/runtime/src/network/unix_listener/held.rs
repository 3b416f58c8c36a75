//! A listener whose socket the service manager holds while the daemon restarts.

use std::io;
use std::os::fd::{AsFd as _, AsRawFd as _, OwnedFd};
use std::path::Path;

use nix::sys::socket::{UnixAddr, getsockname, listen};

use super::{BindError, SocketFile, SocketWatch, UnixListener, create_parent};
use crate::network::SocketPermissions;
use crate::platform::LISTEN_BACKLOG_MAX;
use crate::service_manager::socket_store;

impl UnixListener {
    /// Continues on the previous process's socket if `path` still leads to it, and otherwise binds a new one.
    pub(crate) async fn inherit_or_bind(
        path: &Path,
        mode: SocketPermissions,
    ) -> Result<Self, BindError> {
        let inherited = socket_store::take_inherited().into_iter().find(|socket| {
            getsockname::<UnixAddr>(socket.as_raw_fd()).is_ok_and(|name| name.path() == Some(path))
        });
        // A socket keeps its name after its file is deleted, so the name alone proves nothing.
        match (Self::bind(path, mode).await, inherited) {
            (Err(BindError::InUse { .. }), Some(socket)) => {
                let directory = create_parent(path, mode.directory)?;
                Self::adopt(socket, path, SocketPermissions { directory, ..mode }).map_err(
                    |source| BindError::Bind {
                        path: path.to_owned(),
                        source,
                    },
                )
            }
            (bound, _) => {
                let mut listener = bound?;
                listener.store().await;
                Ok(listener)
            }
        }
    }

    #[expect(clippy::disallowed_types, reason = "this is where Unix sockets enter")]
    fn adopt(socket: OwnedFd, path: &Path, mode: SocketPermissions) -> io::Result<Self> {
        // Clients see the credentials of the last process that called `listen`.
        listen(&socket, LISTEN_BACKLOG_MAX)?;
        let socket = std::os::unix::net::UnixListener::from(socket);
        socket.set_nonblocking(true)?;
        let mut file = SocketFile::of(path)?;
        file.is_held = true;
        let mut listener = Self::new(tokio::net::UnixListener::from_std(socket)?, file, mode);
        listener.watch = SocketWatch::new(path).ok();
        Ok(listener)
    }

    /// Passes the socket to the service manager, if there is one that can hold it.
    pub(super) async fn store(&mut self) {
        if socket_store::is_available() {
            self.file.is_held = true;
            socket_store::store(self.listener.as_fd()).await;
        }
    }
}
