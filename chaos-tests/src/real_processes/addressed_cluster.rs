//! A cluster whose daemons have addresses of their own, set up as an operator would: a file for each daemon,
//! a token for each that joins.

use std::net::Ipv4Addr;
use std::path::Path;

use serde_json::json;

use super::cluster::{DaemonCluster, WAIT_MAX, short_temporary_directory};
use super::wait;

/// The trust domain of every site.
pub(super) const TRUST_DOMAIN: &str = "site.test";
/// The agent, and the name of its files.
const AGENT: &str = "agent";
const API_PORT: u16 = 8081;
const PEER_PORT: u16 = 8082;

#[derive(Debug, Clone)]
pub struct PlannedServer {
    pub name: String,
    /// Its machine's address.
    pub address: Ipv4Addr,
}

/// The directory of a site, nothing in it but folders and `endpoints.json`. No daemon runs.
pub fn create_directory(binary: &Path, servers: &[PlannedServer]) -> DaemonCluster {
    let servers = servers
        .iter()
        .map(|PlannedServer { name, address }| ServerAddresses {
            name: name.clone(),
            api: format!("{address}:{API_PORT}"),
            peer: format!("{address}:{PEER_PORT}"),
        });
    create_directory_with(binary, &servers.collect::<Vec<_>>())
}

/// A server to be, with whole addresses.
#[derive(Debug, Clone)]
pub(super) struct ServerAddresses {
    pub name: String,
    pub api: String,
    /// Where other servers reach it.
    pub peer: String,
}

/// The same for servers with addresses of any kind.
pub(super) fn create_directory_with(binary: &Path, servers: &[ServerAddresses]) -> DaemonCluster {
    let temporary = short_temporary_directory();
    let root = temporary.path();
    for folder in ["public", "admin", "config", "log", "data", "keys"] {
        std::fs::create_dir(root.join(folder)).unwrap();
    }
    let endpoints = json!({
        "version": 1,
        "trust_domain": TRUST_DOMAIN,
        "workload_socket": format!("unix://{}", root.join("public/api.sock").display()),
        "agent_admin_socket": root.join("admin/agent.sock"),
        "bundle": root.join("bundle.pem"),
        "workload_spiffe_id": format!("spiffe://{TRUST_DOMAIN}/workload"),
        "node_alias": format!("spiffe://{TRUST_DOMAIN}/node/dev"),
        "agent_pid": 0,
        "servers": servers.iter().map(|server| json!({
            "name": server.name,
            "api": server.api,
            "peer": server.peer,
            "admin_socket": root.join("admin").join(format!("{}.sock", server.name)),
            "http": "",
            "pid": 0,
        })).collect::<Vec<_>>(),
    });
    std::fs::write(root.join("endpoints.json"), endpoints.to_string()).unwrap();
    DaemonCluster::from_directory(binary, temporary)
}

/// Starts the daemons of a site: the first server makes the cluster, the others join it, the agent attests,
/// and this user gets an entry. SVIDs of workloads live as long as `x509_ttl` says.
///
/// # Panics
/// When the cluster does not come to stand.
pub fn start_cluster(cluster: &mut DaemonCluster, servers: &[PlannedServer], x509_ttl: &str) {
    let first = &servers[0];
    let sections = format!("[ttl]\nx509_svid = \"{x509_ttl}\"\n[settings]\ndevelopment = true");
    for server in servers {
        configure_server(cluster, server, first, &sections, &[]);
        join_server(cluster, &server.name);
    }
    start_agent(cluster);
}

/// Writes a server's configuration with additional TOML `sections`. Every server except `first` gets a join token from
/// `first`, which is created with `token_flags`.
pub fn configure_server(
    cluster: &DaemonCluster,
    server: &PlannedServer,
    first: &PlannedServer,
    sections: &str,
    token_flags: &[&str],
) {
    let join = (server.name != first.name).then(|| invite(cluster, first, token_flags));
    let text = server_file(cluster.directory(), server, sections, join.as_ref());
    write_config(cluster, &server.name, &text);
}

/// Starts a server and waits until it votes.
pub fn join_server(cluster: &mut DaemonCluster, name: &str) {
    cluster.start(name);
    wait::wait_until("a server joins", WAIT_MAX, || {
        let status = cluster.run_json_on(Some(name), &["cluster", "status"])?;
        let members = status["members"].as_array()?.clone();
        members
            .iter()
            .any(|one| one["name"] == name && one["voter"] == true)
            .then_some(())
    });
}

/// Adds an agent that serves this user.
pub(super) fn start_agent(cluster: &mut DaemonCluster) {
    configure_agent(cluster);
    cluster.start_new_agent(AGENT);
    cluster.create_workload_entry();
    cluster.start_workload();
}

/// Writes the configuration from which [`DaemonCluster::prepare_agent`] derives that of each agent.
pub fn configure_agent(cluster: &DaemonCluster) {
    let status = cluster.run_json_until_success(None, &["cluster", "status"]);
    let pin = status["trust_domain_key_pin"].as_str().unwrap().to_owned();
    let servers = cluster.endpoints().servers.iter();
    let addresses: Vec<String> = servers.map(|one| format!("\"{}\"", one.api)).collect();
    let text = agent_file(cluster.directory(), &addresses, &pin);
    write_config(cluster, AGENT, &text);
}

struct Invitation {
    address: String,
    token: String,
    pin: String,
}

fn invite(cluster: &DaemonCluster, first: &PlannedServer, flags: &[&str]) -> Invitation {
    let arguments = [&["token", "server"], flags].concat();
    let made = cluster.run_json_until_success(Some(&first.name), &arguments);
    let text = |name: &str| made[name].as_str().unwrap().to_owned();
    Invitation {
        address: format!("{}:{API_PORT}", first.address),
        token: text("token"),
        pin: text("pin"),
    }
}

fn write_config(cluster: &DaemonCluster, name: &str, text: &str) {
    let file = format!("config/{name}.toml");
    std::fs::write(cluster.directory().join(file), text).unwrap();
}

fn server_file(
    root: &Path,
    server: &PlannedServer,
    sections: &str,
    join: Option<&Invitation>,
) -> String {
    let PlannedServer { name, address } = server;
    let root = root.display();
    let join = join.map_or_else(String::new, |join| {
        let Invitation {
            address,
            token,
            pin,
        } = join;
        format!("[join]\naddress = \"{address}\"\ntoken = \"{token}\"\npin = \"{pin}\"\n")
    });
    format!(
        r#"trust_domain = "{TRUST_DOMAIN}"
name = "{name}"
data_dir = "{root}/data/{name}"
keys_dir = "{root}/keys/{name}"
[listen]
api = "{address}:{API_PORT}"
peer = "{address}:{PEER_PORT}"
admin_socket = "{root}/admin/{name}.sock"
{sections}
{join}"#
    )
}

fn agent_file(root: &Path, addresses: &[String], pin: &str) -> String {
    let root = root.display();
    format!(
        r#"trust_domain = "{TRUST_DOMAIN}"
server_addresses = [{}]
data_dir = "{root}/data/agent"
keys_dir = "{root}/keys/agent"
socket_path = "{root}/public/api.sock"
admin_socket_path = "{root}/admin/agent.sock"
join_token_file = "{root}/config/agent.token"
trust_domain_key = "{pin}"
"#,
        addresses.join(", ")
    )
}
