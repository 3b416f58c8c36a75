//! Three servers in control groups, and their agent processes.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Result, ensure};
use mintmark_identity::clock::{Clock as _, SystemClock};
use mintmark_proto::spire::types::Entry;
use tokio::task::JoinSet;

use super::node::{ENTRIES_PER_NODE, Node, is_canary, workload_id};
use crate::TRUST_DOMAIN;
use crate::admin::entry;
use crate::agent_session::Evidence;
use crate::cluster::Cluster;
use crate::control_group::ControlGroup;
use crate::fleet::agent_process::workload_selector;
use crate::fleet::agents::probe_address;
use crate::fleet::process_pool::{NICENESS, ProcessPool};
use crate::fleet::scenario::rotation;
use crate::fleet::settings::{Event, Settings};

pub const SERVERS: usize = 3;
/// No SVID with the default TTL renews or expires within a run. The canaries' short-lived SVIDs can expire, and cause about
/// as many requests as the fleet's ordinary renewals would.
const SHORT_TTL_SECONDS: i32 = 60;

pub struct Deployment {
    // Fields are dropped in order: the agents end before their servers.
    workloads: JoinSet<()>,
    pub pool: Arc<ProcessPool>,
    pub cluster: Cluster,
    pub nodes: Vec<Arc<Node>>,
    pub patience: Duration,
    logs: PathBuf,
}

impl Deployment {
    /// Starts the servers and registers the nodes. Their agents start with the enrolment.
    pub async fn start(binary: &Path, settings: &Settings) -> Result<Self> {
        let count = settings.agents.first().copied().unwrap_or(0);
        ensure!(count > 0, "quota needs at least one agent");
        // Otherwise hundreds of busy agents would starve the generator, and delay its requests.
        let group = ControlGroup::create("agents", 1)?;
        let agent_binary = settings.agent_binary.as_deref().unwrap_or(binary);
        let pool = ProcessPool::in_group(agent_binary, Some(group))?;
        pool.check_capacity(count)?;
        let logs = settings
            .logs
            .join(SystemClock.now().unix_millis().to_string());
        std::fs::create_dir_all(&logs)?;
        eprintln!("logs and metrics will be saved in {}", logs.display());
        let mut cluster = Cluster::new(binary)?;
        cluster.uses_control_groups = true;
        cluster.add_voters(SERVERS).await?;
        Ok(Self {
            workloads: JoinSet::new(),
            nodes: register(&cluster, &pool, count).await?,
            pool,
            cluster,
            patience: settings.patience(),
            logs,
        })
    }

    pub async fn trigger(&mut self, event: Event) -> Result<()> {
        match event {
            Event::Enrolment => {
                for node in &self.nodes {
                    // A real node does not wait for the CPU while all other agents process the same update.
                    let niceness = if is_canary(node.number) {
                        -NICENESS
                    } else {
                        NICENESS
                    };
                    self.pool.spawn(&node.directory, niceness)?;
                    self.workloads.spawn(Arc::clone(node).run_workload());
                }
            }
            Event::Rotation => {
                self.nodes.iter().for_each(|node| node.expect_rotation());
                rotation::start(self.cluster.admin()).await?;
            }
            Event::Restart => self.cluster.restart_all()?,
            Event::Loss => {
                let leader = self.cluster.leader().await?;
                self.cluster.servers.remove(leader);
            }
        }
        Ok(())
    }

    pub async fn save_metrics(&self, name: &str) -> Result<()> {
        let mut text = String::new();
        for server in &self.cluster.servers {
            text += &format!("{:#?}\n", server.metrics().await);
        }
        Ok(std::fs::write(
            self.logs.join(format!("{name}.metrics")),
            text,
        )?)
    }
}

impl Drop for Deployment {
    fn drop(&mut self) {
        let save = |directory: &Path, name: &str| {
            // An agent that has not started has no log.
            let _ = std::fs::copy(
                directory.join("output.log"),
                self.logs.join(format!("{name}.log")),
            );
        };
        for name in (1..=SERVERS).map(|number| format!("server-{number}")) {
            save(&self.cluster.directory().join(&name), &name);
        }
        for node in &self.nodes {
            save(&node.directory, &format!("agent-{}", node.number));
        }
    }
}

async fn register(cluster: &Cluster, pool: &ProcessPool, count: usize) -> Result<Vec<Arc<Node>>> {
    let pin = cluster.admin().status().await?.trust_domain_key_pin;
    let servers = Vec::from_iter(cluster.endpoints().into_iter().map(|one| one.api));
    let mut entries = Vec::new();
    let mut nodes = Vec::new();
    for number in 0..count {
        let certificate = cluster
            .node_ca
            .issue(TRUST_DOMAIN, &format!("node-{number}"))?;
        entries.extend(node_entries(number, &certificate.agent_id));
        let evidence = Evidence::Certificate(Box::new(certificate));
        let probes = probe_address()?;
        let config = format!("probes_address = \"{probes}\"\n");
        let directory = pool.write_files(&servers, &pin, &evidence, &config)?;
        nodes.push(Node::new(number, directory, probes));
    }
    let ids = cluster.admin().create_entries(&entries).await?;
    for (node, ids) in nodes.iter().zip(ids.chunks(ENTRIES_PER_NODE)) {
        node.expect_entries(ids);
    }
    Ok(nodes.into_iter().map(Arc::new).collect())
}

fn node_entries(number: usize, agent_id: &str) -> Vec<Entry> {
    let selector = workload_selector();
    let ids = (0..ENTRIES_PER_NODE).map(|service| workload_id(number, service));
    let mut entries = Vec::from_iter(ids.map(|id| entry(&id, agent_id, &selector)));
    if is_canary(number) {
        entries[0].x509_svid_ttl = SHORT_TTL_SECONDS;
    }
    entries
}
