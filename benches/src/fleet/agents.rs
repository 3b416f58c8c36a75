//! A cluster with a growing fleet of agents: embedded ones or processes for Mintmark, and polling ones for SPIRE.

use std::net::{Ipv4Addr, SocketAddr, TcpListener};
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering::Relaxed};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, anyhow, ensure};
use futures_util::future::BoxFuture;
use futures_util::{FutureExt as _, StreamExt as _, TryStreamExt as _, stream};
use mintmark_identity::statement::TrustDomainKeyPin;
use mintmark_runtime::network::Address;
use tokio::runtime::{Handle, Runtime};
use tokio::sync::watch;

use super::agent_process::{AgentProcess, workload_selector};
use super::agent_view::{AgentHandle, AgentView};
use super::embedded_agent::EmbeddedAgent;
use super::latencies::{Latencies, SharedLatencies};
use super::open_loop::open_loop;
use super::polling_agent::{POLL_INTERVAL, PollingAgent};
use super::process_pool::ProcessPool;
use super::settings::Settings;
use super::usage::{Sample, Usage};
use crate::TRUST_DOMAIN;
use crate::admin::{entry, join_token_agent_id};
use crate::agent_session::Evidence;
use crate::cluster::Cluster;
use crate::metrics::Metrics;
use crate::node_network::NodeNetwork;

/// Entries that belong to each node alone. Agents hold their SVIDs even without a workload.
pub const OWN_ENTRIES: usize = 2;
/// The parent of entries that all agents share.
pub const ALL_NODES: &str = "spiffe://example.org/all-nodes";

pub struct Fleet {
    /// Started on first use.
    pub agent_process: Option<AgentProcess>,
    /// Created on first use, with `--agent-processes`.
    pub processes: Option<Arc<ProcessPool>>,
    pub cluster: Cluster,
    pub settings: Settings,
    pub agents: Vec<AgentHandle>,
    /// The agents' periodic requests: renewals for Mintmark, and polls for SPIRE.
    pub background: SharedLatencies,
    /// Memory of the servers before the first agent.
    pub empty_resident_mib: f64,
    nodes_named: usize,
    /// Where the agent processes serve their metrics.
    probe_addresses: Vec<SocketAddr>,
}

impl Fleet {
    pub async fn new(cluster: Cluster, settings: &Settings) -> Self {
        Self {
            agent_process: None,
            processes: None,
            empty_resident_mib: Sample::take(&cluster).await.resident_mib(),
            cluster,
            settings: settings.clone(),
            agents: Vec::new(),
            background: SharedLatencies::default(),
            nodes_named: 0,
            probe_addresses: Vec::new(),
        }
    }

    /// Starts `count` more agents, and measures the time until each has the SVIDs of its own entries.
    ///
    /// Their credentials and entries are created before the measurement. The agents run until the runtime shuts down.
    pub async fn enrol(&mut self, count: usize) -> Result<(Latencies, Usage)> {
        self.enrol_on(Handle::current(), count).await
    }

    /// Enrols agents and then switches them off. They are not added to `agents`.
    pub async fn enrol_offline(&mut self, count: usize) -> Result<()> {
        let runtime = Runtime::new()?;
        let (handle, online) = (runtime.handle().clone(), self.agents.len());
        // A runtime cannot be dropped in a task, so a thread owns it until this function ends or is cancelled.
        let (_running, ended) = std::sync::mpsc::channel::<()>();
        std::thread::spawn(move || {
            let _ = ended.recv();
            drop(runtime);
        });
        let (latencies, _) = self.enrol_on(handle, count).await?;
        ensure!(latencies.failures() == 0, "some agents did not enrol");
        self.settle().await;
        self.agents.truncate(online);
        Ok(())
    }

    async fn enrol_on(&mut self, runtime: Handle, count: usize) -> Result<(Latencies, Usage)> {
        let agents = self.prepare(count).await?;
        self.agents.extend(agents.iter().map(|one| one.0.clone()));
        let start = Sample::take(&self.cluster).await;
        let rate = self.settings.enrol_rate.unwrap_or(f64::INFINITY);
        let patience = self.settings.patience();
        let enrolled = open_loop(agents, rate, patience, move |(handle, agent)| {
            runtime.spawn(agent);
            async move { handle.wait_until(|view| view.svids >= OWN_ENTRIES).await }
        });
        Ok((enrolled.await, start.until_now(&self.cluster).await))
    }

    /// Creates credentials and entries for new nodes, and returns the former with the agent IDs.
    async fn register(&mut self, count: usize) -> Result<Vec<(String, Evidence)>> {
        let first = self.nodes_named;
        self.nodes_named += count;
        let nodes = stream::iter(first..first + count).map(|number| self.credential(number));
        let nodes: Vec<(String, Evidence)> = nodes.buffered(64).try_collect().await?;
        let (mut entries, selector) = (Vec::new(), workload_selector());
        for (number, (agent_id, _)) in (first..).zip(&nodes) {
            entries.extend((0..OWN_ENTRIES).map(|service| {
                let id = format!("spiffe://{TRUST_DOMAIN}/node-{number}/service-{service}");
                entry(&id, agent_id, &selector)
            }));
        }
        self.cluster.admin().create_entries(&entries).await?;
        if self.cluster.is_spire() {
            self.settle().await;
        }
        Ok(nodes)
    }

    async fn credential(&self, number: usize) -> Result<(String, Evidence)> {
        if self.settings.shared_name {
            let token = self.cluster.admin().create_join_token(Some(ALL_NODES));
            let token = token.await?;
            let id = join_token_agent_id(TRUST_DOMAIN, &token);
            return Ok((id, Evidence::JoinToken(token)));
        }
        let name = format!("node-{number}");
        let node = self.cluster.node_ca.issue(TRUST_DOMAIN, &name)?;
        Ok((node.agent_id.clone(), Evidence::Certificate(Box::new(node))))
    }

    /// Registers nodes, and returns their agents as futures that have not started yet.
    pub async fn prepare(
        &mut self,
        count: usize,
    ) -> Result<Vec<(AgentHandle, BoxFuture<'static, ()>)>> {
        if self.settings.agent_processes && !self.cluster.is_spire() {
            let pool = self
                .processes
                .take()
                .map_or_else(|| ProcessPool::new(&self.cluster.binary), Ok)?;
            self.processes.insert(pool).check_capacity(count)?;
        }
        let nodes = self.register(count).await?;
        let admin = self.cluster.admin();
        let bundles = admin.bundles().await?;
        let pin: Option<TrustDomainKeyPin> = if self.cluster.is_spire() {
            None
        } else {
            let pin = admin.status().await?.trust_domain_key_pin;
            Some(pin.try_into().map_err(|_| anyhow!("malformed pin"))?)
        };
        let mut servers = Vec::new();
        for server in &self.cluster.servers {
            servers.push(Address::parse(&server.endpoints.api)?);
        }
        let prepare = |(id, evidence): (String, Evidence)| {
            let network = if self.settings.one_address {
                NodeNetwork::with_shared_address()
            } else {
                NodeNetwork::with_own_address()
            };
            let (views, view) = watch::channel(AgentView::default());
            let agent = if let (Some(pool), Some(pin)) = (&self.processes, pin) {
                let servers = Vec::from_iter(servers.iter().map(Address::to_string));
                let probes = probe_address()?;
                self.probe_addresses.push(probes);
                let config = format!("probes_address = \"{probes}\"\n");
                let (_, agent) = pool.prepare(&servers, &pin, &evidence, &config, views.clone())?;
                async move { record_failure(agent.await, &views) }.boxed()
            } else if let Some(pin) = pin {
                let agent = EmbeddedAgent {
                    network,
                    servers: servers.clone(),
                    pin,
                    evidence,
                    renewals: self.background.clone(),
                };
                async move { record_failure(agent.run(&views).await, &views) }.boxed()
            } else {
                let agent = PollingAgent {
                    network,
                    api: servers[0].to_string(),
                    bundles: bundles.clone(),
                    evidence,
                    polls: self.background.clone(),
                    counts: Arc::default(),
                    starts_aged: false,
                };
                async move { record_failure(agent.run(&views).await, &views) }.boxed()
            };
            Ok((AgentHandle { id, view }, agent))
        };
        nodes.into_iter().map(prepare).collect()
    }

    /// An agent that shows which identities its workload has.
    pub async fn observed_agent(&mut self) -> Result<AgentHandle> {
        if self.cluster.is_spire() {
            return self.agents.first().cloned().context("there is no agent");
        }
        if self.agent_process.is_none() {
            self.agent_process = Some(AgentProcess::start(&self.cluster).await?);
        }
        Ok(self.agent_process.as_ref().unwrap().handle.clone())
    }

    /// Measures, from now, when each agent meets the condition.
    pub async fn wait_for_each(
        &self,
        condition: impl Fn(&AgentView) -> bool + Copy + Send + Sync + 'static,
    ) -> Latencies {
        let wait = move |agent: AgentHandle| async move { agent.wait_until(condition).await };
        let patience = self.settings.patience();
        open_loop(self.agents.clone(), f64::INFINITY, patience, wait).await
    }

    /// Waits until the work that enrolments defer has ended, and returns the usage during that time.
    pub async fn warm_up(&self) -> Usage {
        let start = Sample::take(&self.cluster).await;
        if let Some(seconds) = self.settings.warm_up_seconds {
            tokio::time::sleep(Duration::from_secs(seconds)).await;
        } else if !self.cluster.is_spire() {
            // Agents spread their proofs over 180 ms for each agent in the fleet, up to three minutes.
            let limit = Duration::from_millis(8_000 + 180 * self.agents.len().min(1_000) as u64);
            if self.processes.is_some() {
                let _ = tokio::time::timeout(limit, wait_for_proofs(&self.probe_addresses)).await;
            } else {
                tokio::time::sleep(limit).await;
            }
        }
        start.until_now(&self.cluster).await
    }

    /// Waits until the servers have committed nothing for a while, but at most half a minute.
    pub async fn settle(&self) {
        if self.cluster.is_spire() {
            // It reloads its entries at this interval.
            return tokio::time::sleep(POLL_INTERVAL + Duration::from_secs(1)).await;
        }
        let (started, mut last) = (Instant::now(), None);
        while started.elapsed() < Duration::from_secs(30) {
            let applied = Some(self.cluster.metric("raft_applied_index").await);
            if std::mem::replace(&mut last, applied) == applied {
                return;
            }
            tokio::time::sleep(Duration::from_secs(2)).await;
        }
    }

    /// Agents that have an update stream, according to the servers.
    pub async fn connected(&self) -> f64 {
        self.cluster.metric("agent_push_streams").await
    }
}

/// Waits until each agent process has found its first SVID in the audit log. Polling the servers would add to their cost.
pub async fn wait_for_proofs(probe_addresses: &[SocketAddr]) {
    let has_proof = |metrics: Metrics| metrics.get("agent_svids_in_log_total") >= Some(1.0);
    for address in probe_addresses {
        while !Metrics::scrape(*address).await.is_ok_and(has_proof) {
            tokio::time::sleep(Duration::from_millis(250)).await;
        }
    }
}

/// A free port on a new loopback address. On a shared address, agents that have not started yet could get the same port.
pub fn probe_address() -> Result<SocketAddr> {
    static NEXT: AtomicU32 = AtomicU32::new(Ipv4Addr::new(127, 32, 0, 1).to_bits());
    let address = Ipv4Addr::from(NEXT.fetch_add(1, Relaxed));
    Ok(TcpListener::bind((address, 0))?.local_addr()?)
}

pub fn record_failure(outcome: Result<()>, views: &watch::Sender<AgentView>) {
    views.send_modify(|view| view.failure = outcome.err().map(|error| format!("{error:#}")));
}
