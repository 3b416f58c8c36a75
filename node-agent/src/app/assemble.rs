//! Wires the agent's components together and spawns their tasks. All components are constructed before any is spawned.

use std::sync::Arc;

use mintmark_identity::{entropy::draw_u64, tls::ClusterAuthoritiesSource};
use mintmark_runtime::{
    Host,
    caller_log::CallerLogLimiter,
    disk::DiskLock,
    drain::DrainWatch,
    process_health::ProcessHealth,
    rate::RateLimiter,
    readiness::Readiness,
    task::{Tasks, periodic::LoopWaker},
};
use tokio::sync::{Mutex, mpsc, oneshot, watch};

use super::{StartError, open::StartupResources};
use crate::{
    agent_context::AgentContext,
    agent_svid::{
        AgentSvidManager, FatalAgentError, post_quantum::PostQuantumSwitch,
        refusal::CurrentServerRefusal, store::StoredIdentity, superseded::SupersededSvidWatch,
    },
    cache::{AgentCache, jwt_svids::JwtSvidCache},
    config::Config,
    connection::{Command, ServerClient},
    connection_task::{ConnectionTask, Connector, Dialer},
    health::HealthMonitor,
    issuer::{SvidIssuer, counting_issuer::CountingIssuer},
    local_api::{LocalApiState, StreamLimiter},
    log_check::{AuditLogCheckQueue, AuditLogChecker, PendingAuditLogChecks},
    metrics::Metrics,
    node_report::NodeReporter,
    pinning::PinnedTrustDomainKey,
    remote_issuer::{BackgroundSlot, RemoteIssuer},
    rotation::SvidRotation,
    server_tls::{self, ClientTls, OwnSvid},
    sync::UpdateStream,
    trust::ServerTrust,
    workload::WorkloadAttestors,
};

/// The parts that only the background tasks use.
pub(super) struct PendingJobs {
    log_checks: PendingAuditLogChecks,
    connection_commands: mpsc::UnboundedReceiver<Command>,
    connector: Connector,
}

impl AgentContext {
    pub(super) fn new(
        host: &Host,
        config: &Config,
        opened: &StartupResources,
        workload_attestors: WorkloadAttestors,
        drain: DrainWatch,
        tasks: &Tasks,
    ) -> Result<(Self, PendingJobs), StartError> {
        let metrics = Arc::new(Metrics::default());
        let mut state = opened.state.clone();
        state.node_jitter_seed = draw_u64(host.entropy.as_ref());
        let (cache, own) = (AgentCache::new(state), OwnSvid::default());
        let (servers, connection_commands) =
            ServerClient::new(opened.addresses.clone(), Arc::clone(&metrics));
        let (audit_log_checks, pending_log_checks) = AuditLogCheckQueue::new(
            Arc::clone(&host.entropy),
            cache.clone(),
            Arc::clone(&metrics),
        );
        let background_slot = BackgroundSlot::new(cache.clone(), Arc::clone(&host.clock));
        let issuer: Arc<dyn SvidIssuer> = Arc::new(CountingIssuer {
            issuer: RemoteIssuer {
                servers: servers.clone(),
                cache: cache.clone(),
                host: host.clone(),
                audit_log_checks: audit_log_checks.clone(),
                retry_hints: Default::default(),
                background_slot: background_slot.clone(),
                token_retry_hints: Default::default(),
            },
            metrics: Arc::clone(&metrics),
        });
        let surface = LocalApiState {
            node_reporter: NodeReporter::new(
                &*host.entropy,
                opened.pinned_trust_domain_key.server_clock.clone(),
                Arc::clone(&workload_attestors.recent_problem),
                opened.storage.watch(),
                ProcessHealth::new(tasks),
            ),
            host: host.clone(),
            cache: cache.clone(),
            jwt_svid_cache: JwtSvidCache::new(
                config.limits.jwt_svids,
                cache.clone(),
                tasks.clone(),
            ),
            issuer,
            token_rate_limiter: Arc::new(RateLimiter::new(config.limits.jwt_svid_issuance_rate())),
            caller_log_limiter: CallerLogLimiter::default(),
            workload_attestors,
            streams: StreamLimiter::new(config.limits.streams_per_uid, metrics.streams.clone()),
            push_splay: config.push_splay,
            started_at: tokio::time::Instant::now(),
            drain,
            metrics: Arc::clone(&metrics),
        };
        let core = Self {
            local_api: surface,
            cache,
            saved_cache_position: opened.cache_writer.watch_saved_cache_position(),
            storage: opened.storage.clone(),
            own_svid: own,
            server_refusal: CurrentServerRefusal::default(),
            servers,
            connected: watch::Sender::new(false),
            csi_registered: watch::Sender::new(false),
            background_slot,
            metrics,
            started_at: host.clock.now(),
            audit_log_checks,
        };
        // Calls that queued during a restart arrive as soon as a listener serves, and fail without the agent's SVID.
        let svid_version = core.present_stored_svid(opened.identity.as_ref());
        core.servers.set_svid_version(svid_version);
        let jobs = PendingJobs {
            log_checks: pending_log_checks,
            connection_commands,
            connector: core.connector(config, opened)?,
        };
        Ok((core, jobs))
    }

    fn connector(
        &self,
        config: &Config,
        opened: &StartupResources,
    ) -> Result<Connector, StartError> {
        let (host, domain) = (&self.local_api.host, &config.trust_domain);
        let trust: Arc<dyn ClusterAuthoritiesSource> = Arc::new(opened.trust.clone());
        let (clock, own) = (Arc::clone(&host.clock), self.own_svid.clone());
        Ok(Connector {
            updates: UpdateStream {
                host: host.clone(),
                trust_domain: domain.clone(),
                cache: self.cache.clone(),
                servers: self.servers.clone(),
                own_svid: self.own_svid.clone(),
                saved_cache_position: self.saved_cache_position.clone(),
                saved_bundle_sequence: opened.trust.watch_saved_bundle_sequence(),
                trust: opened.trust.clone(),
                pinned_trust_domain_key: opened.pinned_trust_domain_key.clone(),
                superseded_svid_version: watch::Sender::new(0),
                next_stream: Default::default(),
                node_reporter: self.local_api.node_reporter.clone(),
                metrics: Arc::clone(&self.metrics),
            },
            dialer: Dialer::new(Arc::clone(&host.network)),
            unverified_tls: ClientTls(server_tls::unverified_server_tls(Arc::clone(&clock))?),
            verified_tls: ClientTls(server_tls::verified_server_tls(clock, own, trust, domain)?),
        })
    }

    /// Starts all background tasks other than the listeners.
    pub(super) fn start_jobs(
        &self,
        opened: StartupResources,
        jobs: PendingJobs,
        config: &Config,
        tasks: &Tasks,
        readiness: &Readiness,
    ) -> (Box<dyn DiskLock>, oneshot::Receiver<FatalAgentError>) {
        let StartupResources {
            lock,
            store,
            identity: own_svid,
            trust,
            pinned_trust_domain_key: pinning,
            attestor,
            cache_writer,
            state: _,
            addresses: _,
            storage: _,
        } = opened;
        let host = &self.local_api.host;
        let shown = self.servers.svid_version();
        let rotation_waker = LoopWaker::new();
        let superseded = jobs.connector.updates.superseded_svid_version.subscribe();
        let connections = ConnectionTask {
            connector: jobs.connector,
            server_refusal: self.server_refusal.clone(),
            rotation_waker: rotation_waker.clone(),
            connected: self.connected.clone(),
        };
        let rotation = self.rotation(config, rotation_waker);
        let cache_writer = cache_writer.run(
            self.cache.clone(),
            self.own_svid.clone(),
            tasks.cancellation_token(),
        );
        let agent_svid = AgentSvidManager {
            host: host.clone(),
            trust_domain: config.trust_domain.clone(),
            store,
            attestor,
            evidence: config.evidence.clone(),
            server_refusal: self.server_refusal.clone(),
            own_svid: self.own_svid.clone(),
            servers: self.servers.clone(),
            trust: trust.clone(),
            pinned_trust_domain_key: pinning.clone(),
            cache: self.cache.clone(),
            last_svid_version: shown,
            superseded_svid_watch: SupersededSvidWatch::new(superseded),
            recertified_serial: None,
            background_slot: self.background_slot.clone(),
            connected: self.connected.subscribe(),
            post_quantum: PostQuantumSwitch::new(config, &trust),
            audit_log_checks: self.audit_log_checks.clone(),
            metrics: Arc::clone(&self.metrics),
        };
        let health = HealthMonitor::new(self, rotation.needs_svids.subscribe(), readiness);
        health.start(self.servers.watch_svid_version(), tasks);
        let (failed, failure) = oneshot::channel();
        let stop = tasks.cancellation_token();
        tasks.spawn("agent svid", async move {
            if let Err(error) = agent_svid.run(own_svid, stop).await {
                // The receiver is dropped only during shutdown.
                let _ = failed.send(error);
            }
        });
        spawn_until_stopped(
            tasks,
            "connections",
            connections.run(jobs.connection_commands),
        );
        tasks.spawn("rotation", rotation.run(tasks.cancellation_token()));
        tasks.spawn("cache", cache_writer);
        self.start_log_checks(pinning.clone(), jobs.log_checks, tasks);
        self.start_trust_tasks(trust, pinning, readiness, tasks);
        (lock, failure)
    }

    /// Starts the tasks that track the trust bundle and save the signed statement used for recovery after a server
    /// restore.
    fn start_trust_tasks(
        &self,
        trust: ServerTrust,
        pinned_trust_domain_key: PinnedTrustDomainKey,
        readiness: &Readiness,
        tasks: &Tasks,
    ) {
        let entropy = Arc::clone(&self.local_api.host.entropy);
        let following = trust.follow_cache(entropy, self.cache.clone(), tasks.cancellation_token());
        tasks.spawn("trust", following);
        spawn_until_stopped(
            tasks,
            "addresses",
            self.servers.addresses.clone().save_changes(),
        );
        let (cache, servers) = (self.cache.clone(), self.servers.clone());
        let saving =
            pinned_trust_domain_key.save_statements(cache, servers, self.connected.subscribe());
        spawn_until_stopped(tasks, "statements", saving);
        let gate = readiness.add_condition("first update");
        let mut states = self.cache.watch();
        spawn_until_stopped(tasks, "first update", async move {
            if states
                .wait_for(|state| state.position.is_some())
                .await
                .is_ok()
            {
                gate.complete();
            }
        });
    }

    /// Starts checking issued SVIDs against the audit log.
    fn start_log_checks(
        &self,
        pinned_trust_domain_key: PinnedTrustDomainKey,
        pending_log_checks: PendingAuditLogChecks,
        tasks: &Tasks,
    ) {
        let lookup = AuditLogChecker {
            servers: self.servers.clone(),
            pinned_trust_domain_key,
            audit_log_checks: self.audit_log_checks.clone(),
            log_key: Mutex::default(),
        };
        let checker = Arc::new(lookup);
        let pending = Arc::new(Mutex::new(pending_log_checks));
        let stop = tasks.cancellation_token();
        tasks.spawn_supervised("receipts", move || async move {
            checker.run(&mut *pending.lock().await, stop).await;
        });
    }

    /// Presents the stored SVID to servers unless it has expired. Returns its version, or 0.
    fn present_stored_svid(&self, identity: Option<&StoredIdentity>) -> u64 {
        let now = self.local_api.host.clock.now();
        let holds = identity.filter(|own| own.svid.validity().not_after >= now);
        self.own_svid.set(holds.map(|own| Arc::clone(&own.svid)));
        u64::from(holds.is_some())
    }

    fn rotation(&self, config: &Config, rotation_waker: LoopWaker) -> SvidRotation {
        SvidRotation {
            host: self.local_api.host.clone(),
            cache: self.cache.clone(),
            jwt_svid_cache: self.local_api.jwt_svid_cache.clone(),
            issuer: Arc::clone(&self.local_api.issuer),
            metrics: Arc::clone(&self.metrics),
            cache_limit: config.limits.x509_svids,
            loop_waker: rotation_waker,
            // Until the first plan is computed, assume that any cached entries need SVIDs.
            needs_svids: watch::Sender::new(!self.cache.current().entries.is_empty()),
        }
    }
}

pub(super) fn spawn_until_stopped(
    tasks: &Tasks,
    name: &'static str,
    task: impl Future<Output = ()> + Send + 'static,
) {
    let (stop, task) = (tasks.cancellation_token(), Box::pin(task));
    tasks.spawn(name, async move {
        stop.run_until_cancelled(task).await;
    });
}
