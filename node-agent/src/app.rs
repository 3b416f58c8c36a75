//! The agent's lifecycle: start, drain and stop.
//!
//! A restarted agent serves from its cache before it contacts a server. All tasks stop when the agent stops. If a
//! problem requires operator action, the agent exits with an error code.

use std::{io, path::PathBuf, sync::Arc, time::Duration};

use mintmark_identity::{
    spiffe_id::SpiffeId,
    tls::{SvidSource, TlsConfigError},
};
use mintmark_runtime::{
    Host,
    disk::DiskLock,
    drain::{DrainTrigger, DrainWatch},
    readiness::Readiness,
    task::Tasks,
    telemetry::LoggingError,
};
use tokio::{
    sync::{oneshot, watch},
    time::Instant,
};

use self::open::open_files;
use crate::{
    agent_context::AgentContext,
    agent_svid::{FatalAgentError, store::IdentityStoreError},
    cache::{cache_file::SavedCachePosition, state::AgentState},
    code,
    config::{Config, LoadError},
    listeners::{ListenError, Listeners},
    storage_health::StorageHealth,
    trust::TrustError,
    workload::WorkloadAttestors,
};

mod assemble;
mod kubernetes;
mod open;
mod process;

pub use self::process::run_with_config_file;

/// How long after a restart a denied agent keeps its sockets open. `mintmark export` reconnects within 5 s.
const RECONNECT_WINDOW: Duration = Duration::from_secs(6);

/// A failure to start the agent.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    #[error("{}: cannot use {}", code::DISK, path.display())]
    Disk {
        path: PathBuf,
        /// The operating system's error.
        source: io::Error,
    },
    #[error("{}: another agent is using {}", code::AGENT_DATA_DIR_FOREIGN, path.display())]
    DataDirInUse { path: PathBuf },
    #[error(
        "{}: the data directory belongs to another trust domain",
        code::AGENT_DATA_DIR_FOREIGN
    )]
    TrustDomainMismatch(#[source] IdentityStoreError),
    #[error("{}: cannot read the agent's identity", code::DISK)]
    Identity(#[source] IdentityStoreError),
    /// There is no way to verify servers.
    #[error("cannot establish trust in the servers")]
    Trust(#[from] TrustError),
    #[error(transparent)]
    Listen(#[from] ListenError),
    #[error("failed to set up TLS")]
    Tls(#[from] TlsConfigError),
}

impl StartError {
    /// Returns the process exit code, following sysexits.h.
    #[must_use]
    pub fn exit_code(&self) -> u8 {
        match self {
            Self::Disk { .. } | Self::Identity(_) => code::DISK.exit_status(),
            Self::DataDirInUse { .. } | Self::TrustDomainMismatch(_) => {
                code::AGENT_DATA_DIR_FOREIGN.exit_status()
            }
            Self::Trust(_) => code::NO_TRUST_ANCHOR.exit_status(),
            Self::Listen(_) => code::AGENT_CANNOT_LISTEN.exit_status(),
            Self::Tls(_) => code::TASK_FAILED.exit_status(),
        }
    }
}

/// A failure that stopped the agent.
#[derive(Debug, thiserror::Error)]
pub enum RunError {
    #[error(transparent)]
    Config(#[from] LoadError),
    /// The logging configuration is invalid.
    #[error("{code}: {0}", code = code::AGENT_CONFIG_INVALID)]
    Log(LoggingError),
    #[error("the agent failed to start")]
    Start(#[from] StartError),
    /// Operator action is required.
    #[error("the agent cannot continue")]
    Agent(#[from] FatalAgentError),
    /// A critical task failed.
    #[error("agent task {task} failed: {message}")]
    Task { task: String, message: String },
}

impl RunError {
    /// Returns the process exit code, following sysexits.h.
    #[must_use]
    pub fn exit_code(&self) -> u8 {
        match self {
            Self::Config(_) | Self::Log(_) => code::AGENT_CONFIG_INVALID.exit_status(),
            Self::Start(error) => error.exit_code(),
            Self::Agent(FatalAgentError::NothingToAttestWith) => {
                code::NOTHING_TO_ATTEST_WITH.exit_status()
            }
            Self::Agent(FatalAgentError::Store(_)) => code::DISK.exit_status(),
            // Bans and evictions have the same status.
            Self::Agent(_) => code::JOIN_TOKEN_REFUSED.exit_status(),
            Self::Task { .. } => code::TASK_FAILED.exit_status(),
        }
    }
}

/// Entry point for starting an agent.
#[derive(Debug)]
pub struct Agent;

pub struct RunningAgent {
    context: AgentContext,
    tasks: Tasks,
    drain: DrainTrigger,
    readiness: Readiness,
    failure: oneshot::Receiver<FatalAgentError>,
    probes: Option<String>,
    grace: Duration,
    /// Set if the agent started with an identity, so that workloads may hold SVIDs from its previous run.
    restarted_at: Option<Instant>,
    _lock: Box<dyn DiskLock>,
}

impl std::fmt::Debug for RunningAgent {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("RunningAgent").finish_non_exhaustive()
    }
}

impl Agent {
    /// Starts an agent, which runs until it is stopped. Workloads are served from the disk cache immediately; see
    /// `RunningAgent::wait_until_ready` for full readiness.
    ///
    /// # Errors
    /// Returns a [`StartError`], in which case nothing is left running.
    pub async fn start(host: Host, config: Config) -> Result<RunningAgent, StartError> {
        let workload_attestors = WorkloadAttestors::from_options(&host, &config.workload);
        Self::start_with_attestors(host, config, workload_attestors).await
    }

    /// Starts an agent with custom workload attestors, for simulations and embedding applications.
    ///
    /// # Errors
    /// Returns a [`StartError`], in which case nothing is left running.
    pub async fn start_with_attestors(
        mut host: Host,
        config: Config,
        workload_attestors: WorkloadAttestors,
    ) -> Result<RunningAgent, StartError> {
        tracing::info!(
            ?config,
            version = env!("CARGO_PKG_VERSION"),
            "starting the node agent"
        );
        let storage = StorageHealth::new(host.disk, &config);
        host.disk = storage.disk();
        let opened = open_files(&host, &config, storage)?;
        let restarted_at = opened.identity.is_some().then(Instant::now);
        let (drain, watch) = mintmark_runtime::drain::drain();
        let (tasks, readiness) = (Tasks::new(), Readiness::new());
        let (core, pending_jobs) = AgentContext::new(
            &host,
            &config,
            &opened,
            workload_attestors,
            watch.clone(),
            &tasks,
        )?;
        let listeners = Listeners::bind(&host, &config).await?;
        let probes = listeners.probes_address();
        // The agent must not report ready until every component has started.
        let starting = readiness.add_condition("start");
        listeners.serve(&core, &config, &tasks, &watch, &readiness)?;
        core.storage.start(&tasks);
        let expiries = &core.local_api.node_reporter.process.expiries;
        expiries.watch_files(&host, crate::expiries::configured_files(&config), &tasks);
        let (lock, failure) = core.start_jobs(opened, pending_jobs, &config, &tasks, &readiness);
        if config.workload.k8s.is_some() {
            kubernetes::start_pod_tasks(&core, &config, &readiness, &tasks);
        }
        starting.complete();
        Ok(RunningAgent {
            context: core,
            tasks,
            drain,
            readiness,
            failure,
            probes,
            grace: config.drain_grace,
            restarted_at,
            _lock: lock,
        })
    }
}

impl RunningAgent {
    /// Waits until the agent has an identity and a complete update, and can serve workloads.
    ///
    /// # Errors
    /// Returns the failure if the agent stops first.
    pub async fn wait_until_ready(&mut self) -> Result<(), RunError> {
        tokio::select! {
            () = self.readiness.wait_until_ready() => Ok(()),
            error = failed(&mut self.failure, &self.tasks) => Err(error),
        }
    }

    /// Waits for a fatal failure.
    pub async fn wait_for_failure(&mut self) -> RunError {
        failed(&mut self.failure, &self.tasks).await
    }

    /// The agent's SPIFFE ID, once it is attested.
    #[must_use]
    pub fn agent_id(&self) -> Option<SpiffeId> {
        self.context
            .own_svid
            .svid()
            .map(|svid| svid.spiffe_id().clone())
    }

    /// Returns the reason and remedy if servers currently reject the agent.
    #[must_use]
    pub fn server_refusal_message(&self) -> Option<String> {
        Some(self.context.server_refusal.get()?.to_string())
    }

    /// Checks and repairs the state directories, and returns the problem that remains.
    pub async fn check_storage(&self) -> Option<String> {
        self.context.storage.check_now().await;
        self.context.storage.watch().borrow().clone()
    }

    /// Returns a snapshot of the agent's state.
    #[must_use]
    pub fn state(&self) -> Arc<AgentState> {
        self.context.cache.current()
    }

    #[must_use]
    pub fn watch_state(&self) -> watch::Receiver<Arc<AgentState>> {
        self.context.cache.watch()
    }

    #[must_use]
    pub fn metrics(&self) -> &crate::metrics::Metrics {
        &self.context.metrics
    }

    /// Watches the position up to which the cache would survive a restart.
    #[must_use]
    pub fn watch_saved_cache_position(&self) -> watch::Receiver<Option<SavedCachePosition>> {
        self.context.saved_cache_position.clone()
    }

    /// Returns the bound address of the probes, with port 0 resolved.
    #[must_use]
    pub fn probes_address(&self) -> Option<&str> {
        self.probes.as_deref()
    }

    /// Applies the reloadable settings (the server addresses). Returns the changed keys that require a restart.
    pub fn reload(&self, config: &Config, running_config: &Config) -> Vec<&'static str> {
        self.context
            .servers
            .addresses
            .set_configured(config.server_addresses.clone());
        needs_restart(config, running_config)
    }

    /// Stops accepting requests, lets running ones finish, and shuts down.
    pub async fn stop(self) {
        self.drain.start(self.grace);
        if !self.drain.wait_until_finished().await {
            tracing::warn!("timed out waiting for requests to finish");
        }
        let aborted = self.tasks.shutdown(Duration::from_secs(5)).await;
        if !aborted.is_empty() {
            tracing::warn!(?aborted, "aborted the remaining tasks");
        }
    }
}

async fn failed(failure: &mut oneshot::Receiver<FatalAgentError>, tasks: &Tasks) -> RunError {
    tokio::select! {
        Ok(error) = failure => RunError::Agent(error),
        panic = tasks.wait_for_panic() => {
            RunError::Task { task: panic.name.to_owned(), message: panic.message }
        }
    }
}

/// Returns the changed keys that are read only at startup.
fn needs_restart(new: &Config, running: &Config) -> Vec<&'static str> {
    // Destructure exhaustively, so that a new field cannot be overlooked.
    let Config {
        trust_domain,
        server_addresses: _,
        data_dir,
        keys_dir,
        cache_key,
        socket_path,
        admin_socket_path,
        evidence,
        trust_bundle_path,
        trust_domain_key,
        probes_address,
        push_splay,
        drain_grace,
        allowed_foreign_jwt_claims: foreign_claims,
        broker,
        limits,
        workload,
        csi,
        sds,
        log_format,
        log_filter: _,
    } = running;
    let differs = [
        ("trust_domain", new.trust_domain != *trust_domain),
        ("data_dir", new.data_dir != *data_dir),
        ("keys_dir", new.keys_dir != *keys_dir),
        ("cache_key_dir", new.cache_key != *cache_key),
        ("socket_path", new.socket_path != *socket_path),
        (
            "admin_socket_path",
            new.admin_socket_path != *admin_socket_path,
        ),
        (new.evidence.key(), new.evidence != *evidence),
        (
            "trust_bundle_path",
            new.trust_bundle_path != *trust_bundle_path,
        ),
        (
            "trust_domain_key",
            new.trust_domain_key != *trust_domain_key,
        ),
        ("probes_address", new.probes_address != *probes_address),
        ("push_splay", new.push_splay != *push_splay),
        ("drain_grace", new.drain_grace != *drain_grace),
        (
            "allowed_foreign_jwt_claims",
            new.allowed_foreign_jwt_claims != *foreign_claims,
        ),
        ("broker", new.broker != *broker),
        ("limits", new.limits != *limits),
        ("workload", new.workload != *workload),
        ("csi", new.csi != *csi),
        ("sds", new.sds != *sds),
        ("log.format", new.log_format != *log_format),
    ];
    differs
        .into_iter()
        .filter(|(_, differs)| *differs)
        .map(|(key, _)| key)
        .collect()
}

/// Runs an agent until `drain` starts or it fails, applying each configuration that `reload` yields. `on_started`
/// receives the readiness handle.
///
/// # Errors
/// See [`RunError`].
pub async fn run<F>(
    host: Host,
    config: Config,
    drain: &DrainWatch,
    on_started: impl FnOnce(&Readiness),
    reload: impl Fn() -> F,
) -> Result<(), RunError>
where
    F: Future<Output = Config>,
{
    let mut agent = Agent::start(host, config.clone()).await?;
    on_started(&agent.readiness);
    let ended = loop {
        tokio::select! {
            () = drain.wait_for_start() => break Ok(()),
            error = failed(&mut agent.failure, &agent.tasks) => break Err(error),
            new = reload() => {
                let restart = agent.reload(&new, &config);
                tracing::info!(needs_restart = ?restart, "configuration reloaded");
            }
        }
    };
    if let Err(error) = &ended {
        let error: &dyn std::error::Error = error;
        tracing::error!(error, "the agent is exiting");
    }
    // Workloads that have not reconnected yet would mistake the denial for an outage, and keep their SVIDs.
    if let Some(restarted_at) = agent
        .restarted_at
        .filter(|_| agent.state().denial.is_some())
    {
        let _ =
            tokio::time::timeout_at(restarted_at + RECONNECT_WINDOW, drain.wait_for_start()).await;
    }
    let own = agent.drain.clone();
    own.run_within_outer_drain(drain, agent.stop()).await;
    ended
}
