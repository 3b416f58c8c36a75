//! The agent as a whole: made from a configuration, started, drained, stopped.
//!
//! Responsible for: putting the parts together, in an order in which a restarted agent serves what
//! it had before it speaks to anybody. Always holds: every task belongs to the agent and ends with
//! it; a problem that a person has to solve ends the agent with an error code. Not here: the parts.

use std::{io, path::PathBuf, sync::Arc, time::Duration};

use mintmark_identity::{
    spiffe_id::SpiffeId,
    tls::{SvidSource, TlsConfigError},
};
use mintmark_runtime::{
    Host,
    daemon::EXIT_USAGE,
    disk::DiskLock,
    drain::{DrainTrigger, DrainWatch},
    readiness::Readiness,
    task::Tasks,
    telemetry::LoggingError,
};
use tokio::sync::{oneshot, watch};

use self::open::open_files;
use crate::{
    agent_context::AgentContext,
    agent_svid::{FatalAgentError, store::IdentityStoreError},
    cache::{cache_file::SavedCachePosition, state::AgentState},
    code,
    config::{Config, LoadError},
    listeners::{ListenError, Listeners},
    trust::TrustError,
    workload::WorkloadAttestors,
};

mod assemble;
mod open;
mod process;

pub use self::process::run_with_config_file;

/// Why an agent does not start.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// A directory or file of its own cannot be used.
    #[error("{}: {} cannot be used", code::DISK, path.display())]
    Disk {
        path: PathBuf,
        /// What the system said.
        source: io::Error,
    },
    /// Another agent uses the data directory.
    #[error("{}: another agent uses {}", code::DATA_DIR_FOREIGN, path.display())]
    DataDirInUse { path: PathBuf },
    /// The data directory is not this agent's.
    #[error(
        "{}: the data directory belongs to another trust domain",
        code::DATA_DIR_FOREIGN
    )]
    TrustDomainMismatch(#[source] IdentityStoreError),
    /// The identity on disk cannot be used.
    #[error("{}: the agent's identity cannot be read", code::DISK)]
    Identity(#[source] IdentityStoreError),
    /// Servers could not be verified.
    #[error("no server can be trusted")]
    Trust(#[from] TrustError),
    /// A socket or address cannot be listened on.
    #[error(transparent)]
    Listen(#[from] ListenError),
    /// The TLS library refused.
    #[error("TLS cannot be set up")]
    Tls(#[from] TlsConfigError),
}

impl StartError {
    /// What the process should exit with, after sysexits.h.
    #[must_use]
    pub const fn exit_code(&self) -> u8 {
        match self {
            Self::Disk { .. } | Self::Identity(_) => 73,
            Self::DataDirInUse { .. } | Self::TrustDomainMismatch(_) => 75,
            Self::Trust(_) => 78,
            Self::Listen(_) => 69,
            Self::Tls(_) => 70,
        }
    }
}

/// Why an agent ended.
#[derive(Debug, thiserror::Error)]
pub enum RunError {
    /// The configuration cannot be used.
    #[error(transparent)]
    Config(#[from] LoadError),
    /// The log cannot be written as the configuration says.
    #[error("{code}: {0}", code = code::CONFIG_INVALID)]
    Log(LoggingError),
    /// It did not start.
    #[error("the agent did not start")]
    Start(#[from] StartError),
    /// It ends until somebody does something about it.
    #[error("the agent cannot go on")]
    Agent(#[from] FatalAgentError),
    /// A part of it ended that must not.
    #[error("the task {task} of the agent failed: {message}")]
    Task { task: String, message: String },
}

impl RunError {
    /// What the process should exit with, after sysexits.h.
    #[must_use]
    pub const fn exit_code(&self) -> u8 {
        match self {
            Self::Config(_) | Self::Log(_) => EXIT_USAGE,
            Self::Start(error) => error.exit_code(),
            Self::Agent(FatalAgentError::NothingToAttestWith) => 78,
            Self::Agent(FatalAgentError::Store(_)) => 73,
            Self::Agent(_) => 77,
            Self::Task { .. } => 70,
        }
    }
}

/// An agent, to be started.
#[derive(Debug)]
pub struct Agent;

/// An agent that runs.
pub struct RunningAgent {
    context: AgentContext,
    tasks: Tasks,
    drain: DrainTrigger,
    readiness: Readiness,
    failure: oneshot::Receiver<FatalAgentError>,
    probes: Option<String>,
    grace: Duration,
    _lock: Box<dyn DiskLock>,
}

impl std::fmt::Debug for RunningAgent {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("RunningAgent").finish_non_exhaustive()
    }
}

impl Agent {
    /// Starts an agent: reads what it had, listens, and runs until it is stopped. Workloads are
    /// served at once from what was on disk; see `RunningAgent::wait_until_ready` for the rest.
    ///
    /// # Errors
    /// See [`StartError`]; nothing runs then.
    pub async fn start(host: Host, config: Config) -> Result<RunningAgent, StartError> {
        let workload_attestors = WorkloadAttestors::from_options(&host, &config.workload);
        Self::start_with_attestors(host, config, workload_attestors).await
    }

    /// The same with other workload attestors than those of the configuration: for machines
    /// that are simulated, and for programs that embed an agent and bring their own.
    ///
    /// # Errors
    /// See [`StartError`]; nothing runs then.
    pub async fn start_with_attestors(
        host: Host,
        config: Config,
        workload_attestors: WorkloadAttestors,
    ) -> Result<RunningAgent, StartError> {
        tracing::info!(
            ?config,
            version = env!("CARGO_PKG_VERSION"),
            "starting the node agent"
        );
        let opened = open_files(&host, &config)?;
        let (drain, watch) = mintmark_runtime::drain::drain();
        let (tasks, readiness) = (Tasks::new(), Readiness::new());
        let (core, pending_log_checks) =
            AgentContext::new(&host, &config, &opened, workload_attestors, watch.clone())?;
        let listeners = Listeners::bind(&host, &config).await?;
        let probes = listeners.probes_address();
        // The agent is not ready before every part has started.
        let starting = readiness.add_condition("start");
        listeners.serve(&core, &config, &tasks, &watch, &readiness)?;
        let (lock, failure) =
            core.start_jobs(opened, pending_log_checks, &config, &tasks, &readiness);
        starting.complete();
        Ok(RunningAgent {
            context: core,
            tasks,
            drain,
            readiness,
            failure,
            probes,
            grace: config.drain_grace,
            _lock: lock,
        })
    }
}

impl RunningAgent {
    /// Waits until the agent has an identity, has heard everything from a server once, and can serve
    /// workloads. Ends early, with the reason, when that can never be.
    ///
    /// # Errors
    /// What a person must know.
    pub async fn wait_until_ready(&mut self) -> Result<(), RunError> {
        tokio::select! {
            () = self.readiness.wait_until_ready() => Ok(()),
            error = failed(&mut self.failure, &self.tasks) => Err(error),
        }
    }

    /// Waits until the agent cannot go on.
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

    /// Why servers do not accept the agent, and what to do about it, while they do not.
    #[must_use]
    pub fn server_refusal_message(&self) -> Option<String> {
        Some(self.context.server_refusal.get()?.to_string())
    }

    /// What the agent serves from now.
    #[must_use]
    pub fn state(&self) -> Arc<AgentState> {
        self.context.cache.current()
    }

    /// Follows what the agent serves from.
    #[must_use]
    pub fn watch_state(&self) -> watch::Receiver<Arc<AgentState>> {
        self.context.cache.watch()
    }

    /// Follows up to where a restart would serve the same.
    #[must_use]
    pub fn watch_saved_cache_position(&self) -> watch::Receiver<Option<SavedCachePosition>> {
        self.context.saved_cache_position.clone()
    }

    /// Where the probes are served: the configured port 0 is a real one here.
    #[must_use]
    pub fn probes_address(&self) -> Option<&str> {
        self.probes.as_deref()
    }

    /// Takes over what can change while the agent runs: the servers' addresses. Returns the
    /// keys that need a restart to change.
    pub fn reload(&self, config: &Config, running_config: &Config) -> Vec<&'static str> {
        self.context
            .servers
            .set_configured_addresses(config.server_addresses.clone());
        needs_restart(config, running_config)
    }

    /// Stops: no new requests, time for those that run, then the end.
    pub async fn stop(self) {
        self.drain.start(self.grace);
        if !self.drain.wait_until_finished().await {
            tracing::warn!("some requests did not end in time");
        }
        let aborted = self.tasks.shutdown(Duration::from_secs(5)).await;
        if !aborted.is_empty() {
            tracing::warn!(?aborted, "tasks had to be aborted");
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

/// The keys that differ and are read at the start only.
fn needs_restart(new: &Config, running: &Config) -> Vec<&'static str> {
    // Every field is named, so that a further one cannot be forgotten here.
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

/// Runs an agent until `drain` begins or it cannot go on, and takes over each configuration that `reload`
/// yields. `on_started` learns where to look whether it is ready.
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
        tracing::error!(error, "the agent ends");
    }
    let own = agent.drain.clone();
    own.run_within_outer_drain(drain, agent.stop()).await;
    ended
}
