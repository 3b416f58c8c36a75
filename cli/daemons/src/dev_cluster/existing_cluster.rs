//! Read-only inspection of a development cluster: whether a directory contains one, and which daemons are running.

use std::path::Path;
use std::time::Duration;

use mintmark_client::dev_endpoints;
use mintmark_client::failure::Failure;
use mintmark_client::notice::print_note;
use mintmark_client::shell::quote_path;
use mintmark_proto::code;
use mintmark_runtime::host::Host;
use tokio::time::Instant;

use super::layout::{AGENT_NAME, DevClusterSpec, DevDirectory};

const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Time within which the daemons exit after `mintmark dev` is killed.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(15);
/// How long to wait during startup before printing the reason for the delay.
const SILENCE_MAX: Duration = Duration::from_secs(2);

/// A cluster created by `mintmark dev --dir DIR`.
#[derive(Debug)]
pub struct ExistingDevCluster {
    pub layout: DevDirectory,
    spec: DevClusterSpec,
}

impl ExistingDevCluster {
    /// Returns the cluster in this directory, if any.
    pub fn find(directory: &Path, host: &Host) -> Option<Self> {
        let root = std::path::absolute(directory).ok()?;
        let layout = DevDirectory::new(root).ok()?;
        let spec = layout.read_spec(&*host.disk).ok()??;
        Some(Self { layout, spec })
    }

    /// Returns the command that starts the whole cluster.
    pub(crate) fn start_command(&self) -> String {
        dev_endpoints::start_command(self.layout.root())
    }

    /// Returns the command that creates a new join token for the agent. If `mintmark dev` is running, it handles the
    /// remaining steps.
    pub(crate) fn new_token_command(&self) -> String {
        format!(
            "mintmark token create --spiffe-id spiffe://{}/node/dev --write {}",
            self.spec.trust_domain,
            quote_path(&self.layout.join_token_path(AGENT_NAME))
        )
    }

    /// Returns true if `mintmark dev` is running. It is the only process that restarts the daemons.
    pub(crate) fn is_supervisor_running(&self, host: &Host) -> bool {
        host.disk
            .exists(&self.layout.endpoints_path())
            .unwrap_or(false)
    }

    /// Returns true if none of the daemons accept connections. A daemon is considered running if connecting to it fails
    /// with a permission error.
    pub(crate) async fn is_stopped(&self, host: &Host) -> bool {
        find_running(&self.layout, &self.spec, host).await.is_none()
    }
}

/// Returns the first daemon that is running in the directory.
async fn find_running<'a>(
    layout: &DevDirectory,
    spec: &'a DevClusterSpec,
    host: &Host,
) -> Option<&'a str> {
    let servers = spec.servers.iter().map(|server| &*server.name);
    for name in servers.chain([AGENT_NAME]) {
        match host.network.connect_unix(&layout.admin_socket(name)).await {
            Err(error) if error.kind() != std::io::ErrorKind::PermissionDenied => {}
            _ => return Some(name),
        }
    }
    None
}

/// Waits for the daemons from a previous run to exit, so that they are not mistaken for newly started daemons. A
/// manually started daemon does not exit automatically.
pub(crate) async fn wait_for_previous_daemons_to_exit(
    layout: &DevDirectory,
    spec: &DevClusterSpec,
    host: &Host,
) -> Result<(), Failure> {
    let (began, mut is_told) = (Instant::now(), false);
    while let Some(name) = find_running(layout, spec, host).await {
        let waited = began.elapsed();
        if waited > SHUTDOWN_TIMEOUT {
            let what = format!("cannot use {}", layout.root().display());
            let command = match name {
                AGENT_NAME => "`mintmark agent run`",
                _ => "`mintmark server run`",
            };
            return Err(Failure::new(code::DEV_DIR_UNUSABLE, what)
                .with_reason(format!("{name} is already running on it"))
                .with_next_step(format!("stop it: it was started manually with {command}")));
        }
        if waited > SILENCE_MAX && !is_told {
            is_told = true;
            print_note(&format!("waiting for {name} from a previous run to exit"));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::os::unix::net::UnixListener;

    use super::super::layout::DevServerSpec;
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_daemon_that_somebody_started_by_hand_is_named_and_one_that_ends_is_waited_for() {
        let (folder, host) = (tempfile::tempdir().unwrap(), Host::os());
        let layout = DevDirectory::new(folder.path().to_owned()).unwrap();
        let server = DevServerSpec {
            name: "server-1".to_owned(),
            api: String::new(),
            peer: String::new(),
            http: String::new(),
            bundle_endpoint: String::new(),
        };
        let spec = DevClusterSpec {
            version: 1,
            trust_domain: "demo.test".to_owned(),
            servers: vec![server],
            shape: None,
        };
        layout.write_spec(&*host.disk, &spec).unwrap();
        let cluster = ExistingDevCluster::find(folder.path(), &host).unwrap();
        assert!(cluster.is_stopped(&host).await);

        let socket = layout.admin_socket("server-1");
        let admin = socket.parent().unwrap();
        host.disk.create_dir_all(admin, 0o700).unwrap();
        let listener = UnixListener::bind(&socket).unwrap();
        assert!(!cluster.is_stopped(&host).await);
        let refused = wait_for_previous_daemons_to_exit(&layout, &spec, &host).await;
        let refused = refused.unwrap_err().to_string();
        assert!(
            refused.contains("server-1 is already running on it"),
            "{refused}"
        );

        drop(listener);
        wait_for_previous_daemons_to_exit(&layout, &spec, &host)
            .await
            .unwrap();
        assert!(ExistingDevCluster::find(admin, &host).is_none());
    }
}
