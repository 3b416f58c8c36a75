//! The `DIR/endpoints.json` file, which scripts and `mintmark` commands use to discover a development cluster.

use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use crate::shell::quote_path;

/// The file that holds the [`Endpoints`] while the cluster is running.
pub const ENDPOINTS_FILE: &str = "endpoints.json";
/// The file that describes the cluster, whether it is running or not.
pub const SPEC_FILE: &str = "dev.json";

/// Returns the command that starts the development cluster in a directory.
pub fn start_command(directory: &Path) -> String {
    format!("mintmark dev --dir {}", quote_path(directory))
}

/// The addresses and paths of a cluster. Fields may be added but never renamed.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Endpoints {
    /// File format version.
    pub version: u32,
    pub trust_domain: String,
    /// Workload API address, as in `SPIFFE_ENDPOINT_SOCKET`.
    pub workload_socket: String,
    pub agent_admin_socket: PathBuf,
    /// Trust bundle in PEM.
    pub bundle: PathBuf,
    /// SPIFFE ID registered for the user who started the cluster.
    pub workload_spiffe_id: String,
    /// SPIFFE ID of the node, used as the parent of entries.
    pub node_alias: String,
    pub agent_pid: u32,
    pub servers: Vec<ServerEndpoint>,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct ServerEndpoint {
    pub name: String,
    /// gRPC address.
    pub api: String,
    /// The address that other servers connect to.
    pub peer: String,
    pub admin_socket: PathBuf,
    /// Address for health probes and metrics.
    pub http: String,
    pub pid: u32,
}
