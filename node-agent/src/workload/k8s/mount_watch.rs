//! Detects that a container may have started, from changes to the node's mount table, proc_pid_mounts(5).
//!
//! The kubelet has no watch API, but a runtime mounts a root file system for each container.

use std::{io, os::fd::OwnedFd, time::Duration};

use futures_util::{
    StreamExt as _,
    stream::{self, BoxStream},
};
use rustix::fs::{Mode, OFlags, open};
use tokio::io::{Interest, unix::AsyncFd};

/// The runtime may have its own mount namespace. The agent's table then still shows the volumes of new pods.
const MOUNT_TABLES: [&str; 2] = ["/proc/1/mounts", "/proc/self/mounts"];
const FALLBACK_INTERVAL: Duration = Duration::from_secs(30);

/// Yields after the mounts have changed, or periodically if they cannot be watched.
pub fn mount_changes() -> BoxStream<'static, ()> {
    let watches: io::Result<Vec<_>> = MOUNT_TABLES.into_iter().map(watch).collect();
    match watches {
        Ok(watches) => stream::select_all(watches).boxed(),
        Err(error) => {
            tracing::info!(%error, "cannot watch the node's mounts; polling the kubelet for new containers");
            stream::repeat(FALLBACK_INTERVAL)
                .then(tokio::time::sleep)
                .boxed()
        }
    }
}

fn watch(path: &str) -> io::Result<BoxStream<'static, ()>> {
    let file = open(path, OFlags::RDONLY | OFlags::CLOEXEC, Mode::empty())?;
    #[expect(
        deprecated,
        reason = "it is sound for an owned descriptor, and its successor is unsafe"
    )]
    let table = AsyncFd::with_interest(file, Interest::READABLE)?;
    Ok(stream::unfold(table, next_change).boxed())
}

async fn next_change(table: AsyncFd<OwnedFd>) -> Option<((), AsyncFd<OwnedFd>)> {
    // The file is always readable, but Tokio's readiness is edge-triggered, and each change is an edge.
    table.readable().await.ok()?.clear_ready();
    Some(((), table))
}

#[cfg(test)]
mod tests {
    use std::process::Stdio;

    use tokio::{
        io::{AsyncReadExt as _, AsyncWriteExt as _},
        process::Command,
        time::timeout,
    };

    use super::*;

    #[tokio::test]
    #[ignore = "needs user and mount namespaces"]
    async fn each_mount_is_reported_and_an_unchanged_table_is_quiet() {
        let script = "echo; while read -r line; do mount -n -t tmpfs none /tmp; echo; done";
        let mut runtime = Command::new("unshare")
            .args(["--map-root-user", "--mount", "sh", "-ec", script])
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .kill_on_drop(true)
            .spawn()
            .unwrap();
        let mut input = runtime.stdin.take().unwrap();
        let mut output = runtime.stdout.take().unwrap();
        output.read_u8().await.unwrap();
        let mut changes = watch(&format!("/proc/{}/mounts", runtime.id().unwrap())).unwrap();
        for _ in 0..3 {
            input.write_all(b"\n").await.unwrap();
            output.read_u8().await.unwrap();
            assert_eq!(
                timeout(Duration::from_secs(10), changes.next()).await,
                Ok(Some(()))
            );
            assert!(
                timeout(Duration::from_millis(100), changes.next())
                    .await
                    .is_err()
            );
        }
    }
}
