//! The directory layout and persistent spec of a development cluster.
//!
//! The spec (trust domain, ports and number of servers) is written before any daemon starts, so that a restarted
//! cluster uses the same addresses that are recorded in its log.

use std::path::{Path, PathBuf};

use mintmark_client::dev_endpoints::{ENDPOINTS_FILE, SPEC_FILE};
use mintmark_client::failure::Failure;
use mintmark_proto::code;
use mintmark_runtime::disk::Disk;
use serde::{Deserialize, Serialize};

use super::cluster_options::ClusterOptions;

/// Name of the agent. All other daemons are servers.
pub const AGENT_NAME: &str = "agent";
pub(crate) const LOGS_DIRECTORY: &str = "log";
/// Maximum length of a Unix socket path on Linux, excluding the terminating NUL.
const SOCKET_PATH_MAX: usize = 107;

/// The settings fixed when a cluster is first created.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DevClusterSpec {
    /// File format version.
    pub version: u32,
    pub trust_domain: String,
    /// The servers in order of creation.
    pub servers: Vec<DevServerSpec>,
    /// The cluster's options, or `None` if the directory predates this field.
    #[serde(default)]
    pub shape: Option<ClusterOptions>,
}

/// One server in the spec.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DevServerSpec {
    /// Name of the server and of its directory.
    pub name: String,
    /// gRPC address for agents and clients.
    pub api: String,
    /// The address that other servers connect to.
    pub peer: String,
    /// Address for health probes and metrics.
    pub http: String,
    /// Address of the bundle endpoint. Empty if the directory predates this field.
    #[serde(default)]
    pub bundle_endpoint: String,
}

/// The directory of a development cluster.
#[derive(Debug, Clone)]
pub struct DevDirectory {
    root: PathBuf,
}

impl DevDirectory {
    /// Creates a layout under `root`, which must be short enough for Unix socket paths.
    pub(crate) fn new(root: PathBuf) -> Result<Self, Failure> {
        let layout = Self { root };
        let longest = layout.admin_socket("server-10");
        let length = longest.as_os_str().len();
        if length > SOCKET_PATH_MAX {
            return Err(Failure::new(
                code::DEV_PATH_TOO_LONG,
                format!("a socket path would be {length} bytes long"),
            )
            .with_reason(format!(
                "{} exceeds the Linux limit of {SOCKET_PATH_MAX} bytes",
                longest.display()
            ))
            .with_next_step("choose a shorter path with --dir"));
        }
        Ok(layout)
    }

    pub(crate) fn root(&self) -> &Path {
        &self.root
    }

    pub(crate) fn spec_path(&self) -> PathBuf {
        self.root.join(SPEC_FILE)
    }

    /// Returns the file that lists addresses and sockets for scripts.
    pub(crate) fn endpoints_path(&self) -> PathBuf {
        self.root.join(ENDPOINTS_FILE)
    }

    /// Returns the PEM trust bundle file for scripts.
    pub(crate) fn bundle_path(&self) -> PathBuf {
        self.root.join("bundle.pem")
    }

    /// Returns a daemon's data directory, which is encrypted and safe to copy.
    pub(crate) fn data_dir(&self, daemon: &str) -> PathBuf {
        self.root.join("data").join(daemon)
    }

    /// Returns the directory of the keys that decrypt a daemon's data. It is kept separate from the data.
    pub(crate) fn keys_dir(&self, daemon: &str) -> PathBuf {
        self.root.join("keys").join(daemon)
    }

    pub(crate) fn config_path(&self, daemon: &str) -> PathBuf {
        self.root.join("config").join(format!("{daemon}.toml"))
    }

    /// Removes a daemon's configuration, data and keys, so that the next daemon with this name starts fresh.
    pub(crate) fn remove_daemon_data(&self, daemon: &str, disk: &dyn Disk) -> std::io::Result<()> {
        // Remove the configuration first, since it marks the daemon as existing.
        disk.remove_file(&self.config_path(daemon))?;
        clear(disk, &self.data_dir(daemon))?;
        clear(disk, &self.keys_dir(daemon))
    }

    pub fn join_token_path(&self, daemon: &str) -> PathBuf {
        self.root.join("config").join(format!("{daemon}.token"))
    }

    pub(crate) fn log_path(&self, daemon: &str) -> PathBuf {
        self.root.join(LOGS_DIRECTORY).join(format!("{daemon}.log"))
    }

    /// Returns the agent's socket for the Workload API and SDS, to which any user can connect.
    pub(crate) fn workload_socket(&self) -> PathBuf {
        self.root.join("public").join("api.sock")
    }

    pub(crate) fn admin_socket(&self, daemon: &str) -> PathBuf {
        self.root.join("admin").join(format!("{daemon}.sock"))
    }

    /// Reads the spec from a previous run, if any.
    pub(crate) fn read_spec(&self, disk: &dyn Disk) -> Result<Option<DevClusterSpec>, Failure> {
        let path = self.spec_path();
        let bytes = match disk.read(&path) {
            Ok(bytes) => bytes,
            Err(e) if e.kind() == std::io::ErrorKind::NotFound => return Ok(None),
            Err(e) if e.kind() == std::io::ErrorKind::NotADirectory => {
                let what = format!("{} is a file", self.root.display());
                return Err(Failure::new(code::DEV_DIR_UNUSABLE, what).with_next_step(
                    "specify a directory with --dir; it is created if it does not exist",
                ));
            }
            Err(e) => return Err(unreadable(&path, &e)),
        };
        let plan: DevClusterSpec =
            serde_json::from_slice(&bytes).map_err(|e| unreadable(&path, &e))?;
        if plan.version != 1 || plan.servers.is_empty() {
            return Err(Failure::new(
                code::DEV_PLAN_INVALID,
                format!("{} was written by a different version", path.display()),
            )
            .with_next_step("use another directory, or the version that created this one"));
        }
        Ok(Some(plan))
    }

    pub(crate) fn write_spec(&self, disk: &dyn Disk, plan: &DevClusterSpec) -> Result<(), Failure> {
        write_json(disk, &self.spec_path(), plan)
    }
}

/// Recursively removes all files in a directory.
fn clear(disk: &dyn Disk, directory: &Path) -> std::io::Result<()> {
    for name in disk.list(directory)? {
        let path = directory.join(name);
        match disk.remove_file(&path) {
            Ok(()) => {}
            Err(_) if disk.list(&path).is_ok() => clear(disk, &path)?,
            Err(error) => return Err(error),
        }
    }
    Ok(())
}

/// Writes a world-readable JSON file.
pub(crate) fn write_json<T: Serialize>(
    disk: &dyn Disk,
    path: &Path,
    value: &T,
) -> Result<(), Failure> {
    let failed = |e: &dyn std::error::Error| {
        Failure::new(
            code::DEV_WRITE_FAILED,
            format!("cannot write {}", path.display()),
        )
        .with_cause(e)
    };
    let mut text = serde_json::to_vec_pretty(value).map_err(|e| failed(&e))?;
    text.push(b'\n');
    disk.write_atomic(path, &text, 0o644)
        .map_err(|e| failed(&e))
}

pub(crate) fn unusable(path: &Path, cause: &std::io::Error) -> Failure {
    Failure::new(
        code::DEV_DIR_UNUSABLE,
        format!("cannot use {}", path.display()),
    )
    .with_cause(cause)
}

fn unreadable(path: &Path, cause: &dyn std::error::Error) -> Failure {
    Failure::new(
        code::DEV_PLAN_INVALID,
        format!("cannot read {}", path.display()),
    )
    .with_cause(cause)
    .with_next_step("choose another directory with --dir")
}
