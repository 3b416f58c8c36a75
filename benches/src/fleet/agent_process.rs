//! An agent as a real process of the binary under test, with one workload that keeps a Workload API stream open.
//!
//! Latency is measured on this agent, so that it includes a real disk and socket, and does not depend on how the generator
//! was built.

use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use mintmark_workload_api::client::Client;
use mintmark_workload_api::endpoint::Endpoint;
use tokio::sync::watch;

use super::agent_view::{AgentHandle, AgentView};
use crate::TRUST_DOMAIN;
use crate::admin::{entry, join_token_agent_id};
use crate::cluster::Cluster;
use crate::daemon::Daemon;

pub struct AgentProcess {
    pub daemon: Daemon,
    pub handle: AgentHandle,
}

/// The selector of the workload, which is this process.
pub fn workload_selector() -> String {
    format!(
        "unix:uid:{}",
        std::fs::metadata("/proc/self").unwrap().uid()
    )
}

impl AgentProcess {
    /// Starts the agent, and waits until the workload has its one SVID.
    pub async fn start(cluster: &Cluster) -> Result<Self> {
        let admin = cluster.admin();
        let token = admin.create_join_token(None).await?;
        let pin = admin.status().await?.trust_domain_key_pin;
        let id = join_token_agent_id(TRUST_DOMAIN, &token);
        let workload = format!("spiffe://{TRUST_DOMAIN}/workload");
        let entries = [entry(&workload, &id, &workload_selector())];
        admin.create_entries(&entries).await?;
        let directory = cluster.directory().join("agent");
        let servers = [cluster.servers[0].endpoints.api.clone()];
        let config = agent_config(&directory, &servers, &pin) + &format!("join_token = {token:?}");
        let arguments = ["agent", "run", "--config"];
        let daemon = Daemon::start(&cluster.binary, &arguments, &directory, &config)?;
        let (views, view) = watch::channel(AgentView::default());
        tokio::spawn(follow_workload(directory, views));
        let handle = AgentHandle { id, view };
        let served = handle.wait_until(|view| view.svids > 0);
        let served = tokio::time::timeout(Duration::from_secs(30), served).await;
        served.with_context(|| format!("the agent serves no SVID: {}", daemon.log_tail()))??;
        Ok(Self { daemon, handle })
    }
}

/// An agent's configuration, without its evidence.
pub fn agent_config(directory: &Path, servers: &[String], pin: &[u8]) -> String {
    let (dir, pin) = (directory.display(), hex::encode(pin));
    format!(
        r#"trust_domain = "{TRUST_DOMAIN}"
server_addresses = {servers:?}
trust_domain_key = "{pin}"
data_dir = "{dir}/data"
keys_dir = "{dir}/keys"
cache_key_dir = "{dir}/run"
socket_path = "{dir}/public/api.sock"
admin_socket_path = "{dir}/private/admin.sock"
"#
    )
}

pub fn workload_endpoint(directory: &Path) -> Result<Endpoint> {
    Ok(format!("unix://{}/public/api.sock", directory.display()).parse()?)
}

/// Acts as a workload of the agent in `directory`, for as long as the view has a receiver.
pub async fn follow_workload(directory: PathBuf, views: watch::Sender<AgentView>) -> Result<()> {
    let endpoint = workload_endpoint(&directory)?;
    let started = Instant::now();
    while !views.is_closed() {
        // The agent may not listen yet, or may have no identity for the workload yet.
        let _ = Box::pin(follow_stream(&endpoint, &views)).await;
        // Backs off, so that thousands of waiting workloads do not slow their agents down.
        let pause = started.elapsed() / 10;
        tokio::time::sleep(pause.clamp(Duration::from_millis(50), Duration::from_secs(2))).await;
    }
    Ok(())
}

async fn follow_stream(endpoint: &Endpoint, views: &watch::Sender<AgentView>) -> Result<()> {
    let mut client = Client::connect(endpoint).await?;
    let mut stream = client.watch_x509().await?;
    loop {
        let identities = stream.next().await?.identities;
        views.send_modify(|view| {
            view.svids = identities.len();
            let ids = identities.iter().map(|one| one.spiffe_id.to_string());
            view.identities = ids.collect();
            let authorities = identities.iter().flat_map(|one| &one.bundle);
            view.x509_authorities = authorities.cloned().collect();
        });
    }
}
