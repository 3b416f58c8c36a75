//! The server's lifecycle.
//!
//! Before making any changes, startup checks the directories, addresses, keys and finally the log. The returned
//! [`RunningServer`] owns all running components. Dropping it does not stop the server; call
//! [`RunningServer::shutdown`] to stop request handling, jobs and consensus.

mod assemble;
pub(crate) mod create_cluster;
mod detection;
pub mod error;
pub mod founding_marker;
mod gauges;
pub(crate) mod identity_files;
mod issuance_monitor;
mod jobs;
mod kek;
mod listeners;
pub(crate) mod own_svid_renewal;
mod peer_credentials;
mod peer_key_retention;
mod peer_tls;
mod process;
mod server_pod;
mod sinks;
mod startup;
mod upstream;

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use ca_server_api::cluster::removal;
use ca_server_api::metrics::Metrics;
use futures_util::future::LocalBoxFuture;
use mintmark_audit::AuditLog;
use mintmark_consensus::{Consensus, RaftFault};
use mintmark_fanout::PushStreams;
use mintmark_runtime::drain::{DrainTrigger, DrainWatch};
use mintmark_runtime::error_text::describe_with_causes;
use mintmark_runtime::host::Host;
use mintmark_runtime::readiness::Readiness;
use mintmark_runtime::task::Tasks;
use mintmark_signer::authority::rotation::AuthorityRotation;
use mintmark_signer::kek::KekError;
use parking_lot::Mutex;
use tokio::sync::mpsc;

use self::error::{RunError, StartError};
use self::identity_files::IdentityFiles;
pub use self::identity_files::{delete_former_membership, vault_file, was_admitted};
use self::jobs::OwnServerRecord;
use self::peer_tls::PeerTls;
pub use self::process::{load_file, parse_config, run_with_config_file};
use self::server_pod::{ServerPod, discover_join_config};
use self::startup::ServerStartup;
use crate::config::checked::JoinSecret;
use crate::config::{Config, JoinConfig};

/// Time allowed for running requests at shutdown.
pub const DRAIN_GRACE: Duration = Duration::from_secs(5);
/// Time allowed for the other servers' requests after that. They retry with the next leader.
const PEER_DRAIN_GRACE: Duration = Duration::from_secs(1);
/// Time allowed for tasks to exit after that.
const TASKS_GRACE: Duration = Duration::from_secs(5);

/// Entry point for starting a server.
#[derive(Debug, Clone, Copy)]
pub struct Server;

#[derive(Debug)]
pub struct RunningServer {
    api_address: String,
    peer_address: String,
    http_address: Option<String>,
    bundle_endpoint_address: Option<String>,
    admin_socket: PathBuf,
    readiness: Readiness,
    host: Host,
    consensus: Consensus,
    audit: AuditLog,
    metrics: Metrics,
    push_streams: PushStreams,
    rotation: AuthorityRotation,
    drain: DrainTrigger,
    /// Starts after `drain`, because a follower needs the leader's entries to finish its requests.
    peer_drain: DrainTrigger,
    /// Connections and streams, cancelled when draining starts.
    serving: Tasks,
    /// Jobs and consensus, stopped last.
    tasks: Tasks,
    kek_fault: mpsc::Receiver<KekError>,
    peers: PeerTls,
    /// Holds the lock on the data directory.
    _identity_files: Arc<Mutex<IdentityFiles>>,
}

impl Server {
    /// Starts a server, which creates a cluster, joins one, or resumes as an existing member. Returns once the server
    /// is listening, which may be before it is ready.
    ///
    /// # Errors
    /// Returns an error if startup fails, in which case nothing is left running.
    pub fn start(
        host: Host,
        config: Config,
    ) -> LocalBoxFuture<'static, Result<RunningServer, StartError>> {
        Box::pin(async move {
            let tasks = Tasks::new();
            match Box::pin(start(host, config, tasks.clone())).await {
                Ok(server) => Ok(server),
                Err(error) => {
                    tasks.shutdown(TASKS_GRACE).await;
                    Err(error)
                }
            }
        })
    }
}

async fn start(host: Host, config: Config, tasks: Tasks) -> Result<RunningServer, StartError> {
    founding_marker::refuse_second_founding(&*host.disk, &config)?;
    let mut startup = ServerStartup::prepare(host, config, tasks).await?;
    let record = OwnServerRecord {
        name: startup.config.name.clone(),
        peer_address: startup.listeners.peer_address(&startup.config),
        api_address: startup.listeners.api_address(&startup.config),
    };
    if startup.identity_files.membership().is_none() {
        let join = choose_join(&startup.host, &startup.config).await?;
        if let Some(join) = join {
            startup.join_cluster(&join, &record).await?;
        }
    }
    let peers = startup.peers.clone();
    let consensus = startup.open_consensus(&record).await?;
    let own = consensus.clone();
    let started = async {
        startup.create_cluster_if_needed(&own, &record).await?;
        founding_marker::mark_generated_config(&*startup.host.disk, &startup.config);
        startup.start_services(own, record).await
    };
    match started.await {
        Ok(server) => Ok(server),
        Err(error) => {
            consensus.shutdown().await;
            peers.detach_consensus();
            Err(error)
        }
    }
}

/// Determines how a new server joins a cluster. Returns `None` if the server should create a new cluster.
async fn choose_join(host: &Host, config: &Config) -> Result<Option<JoinConfig>, StartError> {
    let is_missing = |join: &JoinConfig| match &join.token {
        JoinSecret::File(path) => !host.disk.exists(path).unwrap_or(true),
        _ => false,
    };
    let runs_in_pod = config.runs_in_stateful_set();
    match config.join.clone() {
        // Fall back to the pod's own token.
        Some(join) if runs_in_pod && is_missing(&join) => discover_join_config(host, config).await,
        Some(join) => Ok(Some(join)),
        None => discover_join_config(host, config).await,
    }
}

impl RunningServer {
    /// Returns the `host:port` at which agents reach this server.
    #[must_use]
    pub fn api_address(&self) -> &str {
        &self.api_address
    }

    /// Returns the `host:port` at which other servers reach this one.
    #[must_use]
    pub fn peer_address(&self) -> &str {
        &self.peer_address
    }

    /// Returns the `host:port` of the probes and metrics.
    #[must_use]
    pub fn http_address(&self) -> Option<&str> {
        self.http_address.as_deref()
    }

    /// Returns the `host:port` of the bundle endpoint.
    #[must_use]
    pub fn bundle_endpoint_address(&self) -> Option<&str> {
        self.bundle_endpoint_address.as_deref()
    }

    #[must_use]
    pub fn admin_socket(&self) -> &PathBuf {
        &self.admin_socket
    }

    #[must_use]
    pub fn host(&self) -> &Host {
        &self.host
    }

    #[must_use]
    pub fn consensus(&self) -> &Consensus {
        &self.consensus
    }

    #[must_use]
    pub fn metrics(&self) -> &Metrics {
        &self.metrics
    }

    #[must_use]
    pub fn push_streams(&self) -> &PushStreams {
        &self.push_streams
    }

    #[must_use]
    pub fn rotation(&self) -> &AuthorityRotation {
        &self.rotation
    }

    /// Returns the tasks that serve connections and streams.
    #[must_use]
    pub fn serving_tasks(&self) -> &Tasks {
        &self.serving
    }

    /// Waits until the server can issue SVIDs, which requires a quorum, active authorities and its own SVID. A sealed
    /// server never becomes ready.
    pub async fn wait_until_ready(&self) {
        self.readiness.wait_until_ready().await;
    }

    /// Returns the readiness conditions that are not met yet.
    #[must_use]
    pub fn unmet_conditions(&self) -> Vec<&'static str> {
        self.readiness.pending_conditions()
    }

    /// Waits for a fatal failure.
    pub async fn wait_for_failure(&mut self) -> RunError {
        let fault = self.consensus.clone();
        let hashes = self.audit.hashes().clone();
        tokio::select! {
            fault = fault.wait_for_failure() => RunError::Consensus(fault),
            () = removal::wait_until_server_removed(&fault, fault.node_id()) => RunError::Consensus(RaftFault::Removed),
            fault = hashes.wait_for_failure() => RunError::Consensus(RaftFault::Store(fault)),
            Some(error) = self.kek_fault.recv() => RunError::Kek(error),
            panic = self.tasks.wait_for_panic() => RunError::Task {
                name: panic.name,
                message: panic.message,
            },
            panic = self.serving.wait_for_panic() => RunError::Task {
                name: panic.name,
                message: panic.message,
            },
        }
    }

    /// Shuts down gracefully: stops accepting calls, waits up to `grace` for in-flight calls to finish, stops the jobs,
    /// and flushes consensus state to disk.
    pub async fn shutdown(self, grace: Duration) {
        self.drain.start(grace);
        // Cancel streams now, since they would outlive any grace period. The agents fail over to other servers.
        self.serving.cancellation_token().cancel();
        if !self.drain.wait_until_finished().await {
            tracing::warn!("some requests were interrupted");
        }
        let left = self.serving.shutdown(TASKS_GRACE).await;
        self.peer_drain.start(grace.min(PEER_DRAIN_GRACE));
        self.peer_drain.wait_until_finished().await;
        self.consensus.shutdown().await;
        self.peers.detach_consensus();
        let also = self.tasks.shutdown(TASKS_GRACE).await;
        if !left.is_empty() || !also.is_empty() {
            tracing::warn!(?left, ?also, "aborted tasks that did not stop in time");
        }
    }
}

/// Runs a server until `drain` starts or it fails. `on_started` receives the readiness handle.
///
/// # Errors
/// Returns the startup or runtime failure.
pub async fn run(
    host: Host,
    config: Config,
    drain: DrainWatch,
    on_started: impl FnOnce(&Readiness),
) -> Result<(), RunError> {
    let pod = ServerPod::new(&host, &config);
    let mut server = Server::start(host, config).await?;
    on_started(&server.readiness);
    tracing::info!(
        api = server.api_address(),
        peer = server.peer_address(),
        admin_socket = %server.admin_socket().display(),
        http = server.http_address(),
        bundle_endpoint = server.bundle_endpoint_address(),
        "server started"
    );
    let ended = tokio::select! {
        () = drain.wait_for_start() => Ok(()),
        error = server.wait_for_failure() => Err(error),
    };
    if let Err(error) = &ended {
        tracing::error!(error = %describe_with_causes(error), "fatal error; the server is stopping");
    }
    let has_left = match (&pod, &ended) {
        (Some(pod), Ok(())) => pod.leave_if_surplus(&server.consensus).await,
        (Some(pod), Err(RunError::Consensus(RaftFault::Removed))) => {
            pod.is_former_member(&server.consensus).await
        }
        _ => false,
    };
    let own = server.drain.clone();
    let ending = server.shutdown(DRAIN_GRACE);
    own.run_within_outer_drain(&drain, ending).await;
    if let Some(pod) = pod.filter(|_| has_left) {
        pod.delete_cluster_data();
    }
    ended
}
