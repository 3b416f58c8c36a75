//! Generates the configuration files for a development cluster. They are regular configuration files that use loopback
//! addresses.

use std::path::Path;

use mintmark_client::failure::Failure;
use mintmark_proto::code;
use serde::Serialize;

use crate::dev_cluster::cluster_options::ClusterOptions;
use crate::dev_cluster::layout::{DevDirectory, DevServerSpec};

/// A server's configuration file.
#[derive(Debug, Serialize)]
struct ServerFile<'a> {
    trust_domain: &'a str,
    name: &'a str,
    data_dir: &'a Path,
    keys_dir: &'a Path,
    listen: Listen<'a>,
    #[serde(skip_serializing_if = "Option::is_none")]
    federation: Option<Federation<'a>>,
    ttl: Ttl,
    settings: Settings<'a>,
    log: Log,
    #[serde(skip_serializing_if = "Option::is_none")]
    join: Option<JoinConfig<'a>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    audit: Option<Audit<'a>>,
}

#[derive(Debug, Serialize)]
struct Listen<'a> {
    api: &'a str,
    peer: &'a str,
    http: &'a str,
    admin_socket: &'a Path,
}

/// Federation settings. Private addresses are needed to reach other development clusters on this machine.
#[derive(Debug, Serialize)]
struct Federation<'a> {
    listen: &'a str,
    private_addresses: bool,
}

#[derive(Debug, Serialize)]
struct Ttl {
    #[serde(skip_serializing_if = "Option::is_none")]
    ca: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    x509_svid: Option<String>,
}

#[derive(Debug, Serialize)]
struct Settings<'a> {
    pq: &'a str,
    development: bool,
}

#[derive(Debug, Serialize)]
struct Log {
    level: &'static str,
}

/// How an additional server joins the cluster.
#[derive(Debug, Clone, Serialize)]
pub struct JoinConfig<'a> {
    /// API address of a member.
    pub address: &'a str,
    pub token_file: &'a Path,
    /// Hash of the trust domain key.
    pub pin: &'a str,
}

#[derive(Debug, Serialize)]
struct Audit<'a> {
    file: [Sink<'a>; 1],
}

#[derive(Debug, Serialize)]
struct Sink<'a> {
    path: &'a Path,
}

/// Renders a server's configuration. The first server also copies the audit log to a file.
pub fn server_config(
    options: ClusterOptions,
    layout: &DevDirectory,
    trust_domain: &str,
    server: &DevServerSpec,
    join: Option<JoinConfig<'_>>,
) -> Result<String, Failure> {
    let audit_file = layout.root().join("audit.jsonl");
    let file = ServerFile {
        trust_domain,
        name: &server.name,
        data_dir: &layout.data_dir(&server.name),
        keys_dir: &layout.keys_dir(&server.name),
        listen: Listen {
            api: &server.api,
            peer: &server.peer,
            http: &server.http,
            admin_socket: &layout.admin_socket(&server.name),
        },
        federation: Some(server.bundle_endpoint.as_str())
            .filter(|listen| !listen.is_empty())
            .map(|listen| Federation {
                listen,
                private_addresses: true,
            }),
        ttl: Ttl {
            ca: options.ca_ttl.map(|ttl| ttl.to_string()),
            x509_svid: Some(options.x509_ttl.to_string()),
        },
        settings: Settings {
            pq: options.pq.as_str(),
            development: true,
        },
        log: Log { level: "info" },
        audit: join.is_none().then_some(Audit {
            file: [Sink { path: &audit_file }],
        }),
        join,
    };
    to_toml(&file)
}

/// The agent's configuration file.
#[derive(Debug, Serialize)]
struct AgentFile<'a> {
    trust_domain: &'a str,
    server_addresses: Vec<&'a str>,
    data_dir: &'a Path,
    keys_dir: &'a Path,
    socket_path: &'a Path,
    admin_socket_path: &'a Path,
    cache_key_dir: &'a Path,
    join_token_file: &'a Path,
    trust_domain_key: &'a str,
}

/// Renders the agent's configuration.
pub fn agent_config(
    layout: &DevDirectory,
    trust_domain: &str,
    servers: &[DevServerSpec],
    token_file: &Path,
    pin: &str,
) -> Result<String, Failure> {
    to_toml(&AgentFile {
        trust_domain,
        server_addresses: servers.iter().map(|server| server.api.as_str()).collect(),
        data_dir: &layout.data_dir("agent"),
        keys_dir: &layout.keys_dir("agent"),
        socket_path: &layout.workload_socket(),
        admin_socket_path: &layout.admin_socket("agent"),
        // Store the cache key with the other keys so that they are all deleted together.
        cache_key_dir: &layout.keys_dir("agent"),
        join_token_file: token_file,
        trust_domain_key: pin,
    })
}

fn to_toml<T: Serialize>(file: &T) -> Result<String, Failure> {
    toml::to_string(file).map_err(|e| {
        Failure::new(code::CONFIG_NOT_WRITTEN, "cannot write the configuration").with_cause(&e)
    })
}
