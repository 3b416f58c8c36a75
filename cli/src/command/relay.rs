//! `mintmark relay`: connects standard input and output to an admin socket, for `kubectl mintmark`
//! (`kubectl/tunnel.rs`).
//!
//! Nothing is written until the connection is established, and the output then starts with [`CONNECTED_MARKER`].

use std::os::fd::AsFd;
use std::path::PathBuf;

use clap::Args;
use mintmark_cli_common::context::Context;
use mintmark_client::failure::Failure;
use mintmark_proto::code;
use tokio::io::{AsyncWriteExt as _, copy, split};
use tokio::net::unix::pipe::{Receiver, Sender};

/// Signals that all following output comes from the daemon.
pub const CONNECTED_MARKER: &[u8; 9] = b"connected";

#[derive(Debug, Args)]
pub struct RelayArgs {
    /// Admin socket of a local daemon.
    socket: PathBuf,
}

/// Relays data until the daemon closes the connection. The daemon does so once the input reaches EOF.
pub async fn run(args: RelayArgs, context: &Context) -> Result<(), Failure> {
    let RelayArgs { socket } = args;
    let failed = |error: &std::io::Error| {
        let what = format!("cannot connect to {}", socket.display());
        Failure::new(code::SOCKET_UNREACHABLE, what).with_cause(error)
    };
    // Avoid tokio's stdin, which would keep the process alive until more input arrives.
    let ends = || -> std::io::Result<_> {
        let input = std::io::stdin().as_fd().try_clone_to_owned()?;
        let output = std::io::stdout().as_fd().try_clone_to_owned()?;
        Ok((
            Receiver::from_owned_fd(input)?,
            Sender::from_owned_fd(output)?,
        ))
    };
    let (mut input, mut output) = ends().map_err(|error| failed(&error))?;
    let connected = context.host.network.connect_unix(&socket).await;
    let daemon = connected.map_err(|error| failed(&error))?;
    let greeted = output.write_all(CONNECTED_MARKER).await;
    greeted.map_err(|error| failed(&error))?;
    let (mut from_daemon, mut to_daemon) = split(daemon);
    let asking = async {
        // Ignore connection errors, which are handled by the protocol endpoints.
        let _ = copy(&mut input, &mut to_daemon).await;
        let _ = to_daemon.shutdown().await;
        std::future::pending().await
    };
    tokio::select! {
        _ = copy(&mut from_daemon, &mut output) => Ok(()),
        ended = asking => ended,
    }
}
