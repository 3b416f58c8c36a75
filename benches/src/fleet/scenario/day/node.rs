//! The servers and nodes of the fleet.

use std::cell::{Cell, RefCell};
use std::fs::Permissions;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use futures_util::future::join_all;
use mintmark_identity::bundle::BundleSet;
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until};

use super::mix::{Mix, PODS_PER_NODE};
use super::pod::Pod;
use super::workload;
use crate::agent_session::Evidence;
use crate::cluster::Cluster;
use crate::daemon::Daemon;
use crate::fleet::agent_process::agent_config;
use crate::fleet::agent_view::{AgentHandle, AgentView};
use crate::fleet::agents::record_failure;
use crate::fleet::latencies::SharedLatencies;
use crate::fleet::polling_agent::{PollingAgent, PollingCounts};
use crate::fleet::process_pool::{ProcessPool, install};
use crate::fleet::settings::Settings;
use crate::node_ca::NodeCertificate;
use crate::node_network::NodeNetwork;
use crate::{TRUST_DOMAIN, spire};

pub struct Deployment {
    // Fields are dropped in order: the agents end before their servers.
    pub measured_agents: RefCell<Vec<Daemon>>,
    /// `None` for SPIRE.
    pub pool: Option<Arc<ProcessPool>>,
    pub cluster: Cluster,
    pub mix: Mix,
    pub patience: Duration,
    pub workload_program: PathBuf,
    pub polling_counts: Arc<PollingCounts>,
    /// Replacement pods that have received their SVID.
    pub replaced_pods: Cell<usize>,
    pub pod_starts: SharedLatencies,
    /// Failed calls of workloads, and failed changes of their entries.
    pub pod_calls: SharedLatencies,
    polls: SharedLatencies,
    pin: Vec<u8>,
    bundles: Arc<BundleSet>,
}

impl Deployment {
    pub async fn start(binary: &Path, mix: Mix, settings: &Settings) -> Result<Self> {
        let mut cluster = Cluster::new(binary)?;
        // Workloads run as other users.
        std::fs::set_permissions(cluster.directory(), Permissions::from_mode(0o755))?;
        // The programs are copied, because a build may replace them during the ramp.
        let workload_program = cluster.directory().join("workload");
        if mix.measured_nodes > 0 {
            workload::install(&workload_program).await?;
        }
        let pool = if mix.is_spire {
            ensure!(
                mix.measured_nodes == 0 || spire::agent_binary(binary).exists(),
                "put spire-agent beside spire-server, or pass --measured-agents 0"
            );
            None
        } else {
            cluster.binary = cluster.directory().join("mintmark");
            let copied = std::fs::copy(binary, &cluster.binary);
            copied.with_context(|| format!("cannot copy {}", binary.display()))?;
            let pool = ProcessPool::new(&cluster.binary)?;
            pool.check_capacity(mix.nodes)?;
            Some(pool)
        };
        cluster.add_voters(settings.servers.into()).await?;
        let pin = if mix.is_spire {
            Vec::new()
        } else {
            cluster.admin().status().await?.trust_domain_key_pin
        };
        let bundles = cluster.admin().bundles().await?;
        Ok(Self {
            measured_agents: RefCell::default(),
            pool,
            cluster,
            mix,
            patience: settings.patience(),
            workload_program,
            polling_counts: Arc::default(),
            replaced_pods: Cell::new(0),
            pod_starts: SharedLatencies::default(),
            pod_calls: SharedLatencies::default(),
            polls: SharedLatencies::default(),
            pin,
            bundles,
        })
    }

    pub fn outcomes(&self) -> [(&'static str, &SharedLatencies); 3] {
        [
            ("pod_start", &self.pod_starts),
            ("pod_call", &self.pod_calls),
            ("poll", &self.polls),
        ]
    }

    fn start_agent(&self, number: usize, certificate: NodeCertificate) -> Result<Agent> {
        let servers = Vec::from_iter(self.cluster.endpoints().into_iter().map(|one| one.api));
        let id = certificate.agent_id.clone();
        let evidence = Evidence::Certificate(Box::new(certificate));
        if self.mix.is_measured(number) {
            let directory = self.cluster.directory().join(format!("node-{number}"));
            let daemon = self.start_daemon(&directory, &servers, &evidence)?;
            self.measured_agents.borrow_mut().push(daemon);
            return Ok(Agent::Measured(directory));
        }
        let (views, view) = watch::channel(AgentView::default());
        let handle = AgentHandle { id, view };
        if let Some(pool) = &self.pool {
            let (directory, agent) =
                pool.prepare(&servers, &self.pin, &evidence, "", views.clone())?;
            tokio::spawn(async move { record_failure(agent.await, &views) });
            return Ok(Agent::Pooled(handle, directory));
        }
        let agent = PollingAgent {
            network: NodeNetwork::with_own_address(),
            api: servers[0].clone(),
            bundles: Arc::clone(&self.bundles),
            evidence,
            polls: self.polls.clone(),
            counts: Arc::clone(&self.polling_counts),
            starts_aged: true,
        };
        tokio::spawn(async move { record_failure(agent.run(&views).await, &views) });
        Ok(Agent::Emulated(handle))
    }

    fn start_daemon(
        &self,
        directory: &Path,
        servers: &[String],
        evidence: &Evidence,
    ) -> Result<Daemon> {
        std::fs::create_dir_all(directory)?;
        std::fs::set_permissions(directory, Permissions::from_mode(0o755))?;
        let (binary, attestation) = (&self.cluster.binary, install(evidence, directory)?);
        if self.mix.is_spire {
            let config = spire::agent_config(directory, servers[0].parse()?);
            Daemon::start(
                &spire::agent_binary(binary),
                &["run", "-config"],
                directory,
                &config,
            )
        } else {
            let config = agent_config(directory, servers, &self.pin) + attestation.as_str();
            Daemon::start(binary, &["agent", "run", "--config"], directory, &config)
        }
    }
}

/// A running agent. The paths are the directories of agent processes.
pub enum Agent {
    /// An unmodified process, whose pods are processes too.
    Measured(PathBuf),
    /// A Mintmark process, for which the generator acts as all pods.
    Pooled(AgentHandle, PathBuf),
    /// The requests of a SPIRE agent.
    Emulated(AgentHandle),
}

pub struct Node {
    number: usize,
    certificate: NodeCertificate,
    pods: Vec<Pod>,
}

impl Node {
    /// Creates the certificates of all nodes, and the entries of the pods that start with them.
    pub async fn register_all(deployment: &Deployment) -> Result<Vec<Self>> {
        let (cluster, mix) = (&deployment.cluster, &deployment.mix);
        let mut nodes = Vec::new();
        for number in 0..mix.nodes {
            let certificate = cluster
                .node_ca
                .issue(TRUST_DOMAIN, &format!("node-{number}"))?;
            let pods = number * PODS_PER_NODE..(number + 1) * PODS_PER_NODE;
            let pods = Vec::from_iter(pods.map(|pod| Pod::new(pod, &certificate.agent_id)));
            nodes.push(Self {
                number,
                certificate,
                pods,
            });
        }
        let pods = nodes.iter_mut().flat_map(|node| &mut node.pods);
        let pods = Vec::from_iter(pods.filter(|pod| mix.late_start(pod.number).is_none()));
        let entries = Vec::from_iter(pods.iter().map(|pod| pod.entry(mix)));
        let ids = cluster.admin().create_entries(&entries).await?;
        for (pod, id) in pods.into_iter().zip(ids) {
            pod.entry_ids = vec![id];
        }
        Ok(nodes)
    }

    /// Starts at the node's time in the ramp. Returns only if its agent cannot be started.
    pub async fn run(self, deployment: &Deployment, origin: Instant) {
        sleep_until(origin + deployment.mix.node_start(self.number)).await;
        match deployment.start_agent(self.number, self.certificate) {
            Ok(agent) => {
                let pods = self.pods.into_iter();
                join_all(pods.map(|pod| pod.run(deployment, &agent, origin))).await;
            }
            Err(error) => deployment.pod_starts.record(Err(error)),
        }
    }
}
