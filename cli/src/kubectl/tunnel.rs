//! Tunnels to the admin sockets of daemons in pods through `kubectl exec`.
//!
//! Every connection runs the user's own kubectl, so the user's Kubernetes permissions apply regardless of the
//! authentication method.

use std::io;
use std::path::Path;
use std::pin::Pin;
use std::process::Stdio;
use std::task::{Context, Poll};

use mintmark_cli_common::kubectl::Kubectl;
use mintmark_runtime::network::{Address, BoxStream, Listener, Network, SocketPermissions};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, Join, ReadBuf, join};
use tokio::process::{Child, ChildStdin, ChildStdout};

use super::installation::DaemonPod;
use crate::command::relay::CONNECTED_MARKER;

/// Admin socket paths in the chart's server and agent pods.
pub const SERVER_SOCKET: &str = "/var/lib/mintmark/data/private/admin.sock";
pub const AGENT_SOCKET: &str = "/run/mintmark/agent/admin.sock";

impl KubectlNetwork {
    async fn relay(&self, pod: &DaemonPod, socket: &Path) -> io::Result<KubectlConnection> {
        let mut command = self.kubectl.command();
        let DaemonPod {
            namespace,
            name,
            kind,
            ..
        } = pod;
        command.args(["exec", "-i", "-n", namespace, name, "-c", kind.name()]);
        command.args(["--", "mintmark", "relay"]).arg(socket);
        command.stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut child = command.stderr(Stdio::piped()).spawn()?;
        let pipes = (child.stdin.take(), child.stdout.take(), child.stderr.take());
        let (Some(stdin), Some(mut stdout), Some(mut stderr)) = pipes else {
            return Err(io::ErrorKind::BrokenPipe.into());
        };
        let mut greeting = [0; CONNECTED_MARKER.len()];
        let greeted = stdout.read_exact(&mut greeting).await;
        if greeted.is_err() || greeting != *CONNECTED_MARKER {
            let _ = child.start_kill();
            let mut said = String::new();
            let _ = stderr.read_to_string(&mut said).await;
            return Err(io::Error::other(said.trim().to_owned()));
        }
        Ok(KubectlConnection {
            pipes: join(stdout, stdin),
            _kubectl: child,
        })
    }
}

/// A network implementation that can connect only to the admin sockets of an installation's daemons.
#[derive(Debug)]
pub struct KubectlNetwork {
    pub kubectl: Kubectl,
    pub server: DaemonPod,
    /// The agent that the command targets, if any.
    pub agent: Option<DaemonPod>,
}

#[tonic::async_trait]
impl Network for KubectlNetwork {
    async fn connect(&self, _address: &Address) -> io::Result<BoxStream> {
        Err(io::ErrorKind::Unsupported.into())
    }

    async fn listen(&self, _address: &Address) -> io::Result<Box<dyn Listener>> {
        Err(io::ErrorKind::Unsupported.into())
    }

    async fn connect_unix(&self, path: &Path) -> io::Result<BoxStream> {
        let pod = match path == Path::new(AGENT_SOCKET) {
            true => self.agent.as_ref(),
            false => Some(&self.server),
        };
        let pod = pod.ok_or(io::ErrorKind::NotFound)?;
        Ok(Box::new(self.relay(pod, path).await?))
    }

    async fn listen_unix(
        &self,
        _path: &Path,
        _mode: SocketPermissions,
    ) -> io::Result<Box<dyn Listener>> {
        Err(io::ErrorKind::Unsupported.into())
    }
}

/// A connection to a daemon, which lasts as long as its kubectl process.
struct KubectlConnection {
    pipes: Join<ChildStdout, ChildStdin>,
    _kubectl: Child,
}

impl AsyncRead for KubectlConnection {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.pipes).poll_read(context, buffer)
    }
}

impl AsyncWrite for KubectlConnection {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.pipes).poll_write(context, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.pipes).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.pipes).poll_shutdown(context)
    }
}
