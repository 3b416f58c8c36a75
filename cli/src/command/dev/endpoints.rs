//! `DIR/endpoints.json`, through which scripts and `mintmark` commands discover a development cluster.

use std::path::PathBuf;

use serde::{Deserialize, Serialize};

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
    /// Address for other servers.
    pub peer: String,
    pub admin_socket: PathBuf,
    /// Address for health probes and metrics.
    pub http: String,
    pub pid: u32,
}
