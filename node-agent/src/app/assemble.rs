//! Wires the agent's components together and spawns their tasks. All components are constructed before any is spawned.

use std::{sync::Arc, time::Duration};

use mintmark_identity::{entropy::draw_u64, tls::ClusterAuthoritiesSource};
use mintmark_runtime::{
    Host,
    backoff::Backoff,
    caller_log::CallerLogLimiter,
    disk::DiskLock,
    drain::DrainWatch,
    rate::RateLimiter,
    readiness::{PendingCondition, Readiness},
    task::{Tasks, periodic::LoopWaker},
};
use tokio::sync::{Mutex, oneshot, watch};

use super::{StartError, open::StartupResources};
use crate::{
    agent_context::AgentContext,
    agent_svid::{
        AgentSvidManager, FatalAgentError, post_quantum::PostQuantumSwitch,
        refusal::CurrentServerRefusal, store::StoredIdentity, superseded::SupersededSvidWatch,
    },
    cache::{AgentCache, jwt_svids::JwtSvidCache},
    config::Config,
    health::HealthMonitor,
    issuer::{SvidIssuer, counting_issuer::CountingIssuer},
    local_api::{LocalApiState, StreamLimiter},
    log_check::{AuditLogCheckQueue, AuditLogChecker, PendingAuditLogChecks},
    metrics::Metrics,
    node_report::NodeReporter,
    pinning::PinnedTrustDomainKey,
    remote_issuer::RemoteIssuer,
    rotation::SvidRotation,
    server_client::ServerClient,
    server_tls::{self, ClientTls, OwnSvid},
    sync::UpdateStream,
    trust::ServerTrust,
    workload::WorkloadAttestors,
};

/// Backoff limits for fetching the trust-domain key.
const PIN_FETCH_RETRY_FIRST: Duration = Duration::from_secs(1);
const PIN_FETCH_RETRY_MAX: Duration = Duration::from_secs(300);

impl AgentContext {
    pub(super) fn new(
        host: &Host,
        config: &Config,
        opened: &StartupResources,
        workload_attestors: WorkloadAttestors,
        drain: DrainWatch,
    ) -> Result<(Self, PendingAuditLogChecks), StartError> {
        let metrics = Arc::new(Metrics::default());
        let mut state = opened.state.clone();
        state.taint_jitter_seed = draw_u64(host.entropy.as_ref());
        let (cache, own) = (AgentCache::new(state), OwnSvid::default());
        let trust: Arc<dyn ClusterAuthoritiesSource> = Arc::new(opened.trust.clone());
        let clock = Arc::clone(&host.clock);
        let tls = server_tls::verified_server_tls(clock, own.clone(), trust, &config.trust_domain)?;
        let servers = ServerClient::new(
            host,
            Arc::clone(&tls),
            config.server_addresses.clone(),
            Arc::clone(&metrics),
        );
        servers.add_learned_addresses(&opened.state.defaults.servers);
        let (audit_log_checks, pending_log_checks) = AuditLogCheckQueue::new(
            Arc::clone(&host.entropy),
            cache.clone(),
            Arc::clone(&metrics),
        );
        let issuer: Arc<dyn SvidIssuer> = Arc::new(CountingIssuer {
            issuer: RemoteIssuer {
                servers: servers.clone(),
                cache: cache.clone(),
                host: host.clone(),
                audit_log_checks: audit_log_checks.clone(),
                retry_hints: Default::default(),
            },
            metrics: Arc::clone(&metrics),
        });
        let surface = LocalApiState {
            node_reporter: NodeReporter::new(
                &*host.entropy,
                opened.pinned_trust_domain_key.server_clock.clone(),
                Arc::clone(&workload_attestors.recent_problem),
                opened.storage.watch(),
            ),
            host: host.clone(),
            cache: cache.clone(),
            jwt_svid_cache: JwtSvidCache::new(config.limits.jwt_svids),
            issuer,
            token_rate_limiter: Arc::new(RateLimiter::new(config.limits.jwt_svid_issuance_rate())),
            caller_log_limiter: CallerLogLimiter::default(),
            workload_attestors,
            streams: StreamLimiter::new(config.limits.streams_per_uid, metrics.streams.clone()),
            push_splay: config.push_splay,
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
            connected: Arc::new(watch::Sender::new(false)),
            metrics,
            started_at: host.clock.now(),
            audit_log_checks,
            tls: ClientTls(tls),
        };
        Ok((core, pending_log_checks))
    }

    /// Starts all background tasks other than the listeners.
    pub(super) fn start_jobs(
        &self,
        opened: StartupResources,
        pending_log_checks: PendingAuditLogChecks,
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
            storage: _,
        } = opened;
        let host = &self.local_api.host;
        let shown = self.show_kept(own_svid.as_ref());
        let svid_version = watch::Sender::new(shown);
        let rotation_waker = LoopWaker::new();
        let (superseded_svid_version, heard_superseded) = watch::channel(0);
        let updates = UpdateStream {
            host: host.clone(),
            trust_domain: config.trust_domain.clone(),
            cache: self.cache.clone(),
            servers: self.servers.clone(),
            own_svid: self.own_svid.clone(),
            svid_version: svid_version.subscribe(),
            saved_cache_position: cache_writer.watch_saved_cache_position(),
            saved_bundle_sequence: trust.watch_saved_bundle_sequence(),
            superseded_svid_version,
            trust: trust.clone(),
            pinned_trust_domain_key: pinning.clone(),
            last_statement_sent_epoch: 0,
            last_resync_at: None,
            node_reporter: self.local_api.node_reporter.clone(),
            server_refusal: self.server_refusal.clone(),
            rotation_waker: rotation_waker.clone(),
            connected: Arc::clone(&self.connected),
            metrics: Arc::clone(&self.metrics),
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
            tls: self.tls.clone(),
            cache: self.cache.clone(),
            svid_version,
            last_svid_version: shown,
            superseded_svid_watch: SupersededSvidWatch::new(heard_superseded),
            recertified_serial: None,
            post_quantum: PostQuantumSwitch::new(config, &trust),
            audit_log_checks: self.audit_log_checks.clone(),
            metrics: Arc::clone(&self.metrics),
        };
        let health = HealthMonitor::new(self, rotation.needs_svids.subscribe(), readiness);
        health.start(agent_svid.svid_version.subscribe(), tasks);
        let (failed, failure) = oneshot::channel();
        let stop = tasks.cancellation_token();
        tasks.spawn("agent svid", async move {
            if let Err(error) = agent_svid.run(own_svid, stop).await {
                // The receiver is dropped only during shutdown.
                let _ = failed.send(error);
            }
        });
        tasks.spawn("updates", updates.run(tasks.cancellation_token()));
        tasks.spawn("rotation", rotation.run(tasks.cancellation_token()));
        tasks.spawn("cache", cache_writer);
        self.look_up(pinning.clone(), pending_log_checks, tasks);
        self.learn(trust, pinning, readiness, tasks);
        (lock, failure)
    }

    /// Starts the tasks that track the trust bundle and save the signed statement used for recovery after a server
    /// restore.
    fn learn(
        &self,
        trust: ServerTrust,
        pinned_trust_domain_key: PinnedTrustDomainKey,
        readiness: &Readiness,
        tasks: &Tasks,
    ) {
        let entropy = Arc::clone(&self.local_api.host.entropy);
        let following = trust.follow_cache(entropy, self.cache.clone(), tasks.cancellation_token());
        tasks.spawn("trust", following);
        tasks.spawn(
            "servers",
            self.servers.clone().run(tasks.cancellation_token()),
        );
        self.keep_statements(pinned_trust_domain_key.clone(), tasks);
        let gate = readiness.add_condition("first update");
        let first_update = self
            .clone()
            .first_update(gate, pinned_trust_domain_key, tasks.clone());
        tasks.spawn("first update", first_update);
    }

    fn keep_statements(&self, pinned_trust_domain_key: PinnedTrustDomainKey, tasks: &Tasks) {
        let (cache, servers) = (self.cache.clone(), self.servers.clone());
        let keeping =
            pinned_trust_domain_key.save_statements(cache, servers, self.connected.subscribe());
        let stop = tasks.cancellation_token();
        tasks.spawn("statements", async move {
            tokio::select! {
                () = keeping => {}
                () = stop.cancelled() => {}
            }
        });
    }

    /// Starts checking issued SVIDs against the audit log.
    fn look_up(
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
        tasks.spawn(
            "receipts",
            lookup.run(pending_log_checks, tasks.cancellation_token()),
        );
    }

    /// Presents the stored SVID to servers unless it has expired. Returns its version, or 0.
    fn show_kept(&self, identity: Option<&StoredIdentity>) -> u64 {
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

    /// Marks the agent as ready after its first update, and then learns the trust-domain key if none is pinned.
    async fn first_update(
        self,
        pending_condition: PendingCondition,
        pinned_trust_domain_key: PinnedTrustDomainKey,
        tasks: Tasks,
    ) {
        let mut states = self.cache.watch();
        let mut connected = self.connected.subscribe();
        let stop = tasks.cancellation_token();
        // This wait and those below fail only if the sender was dropped, which means that the agent is shutting down.
        tokio::select! {
            known = states.wait_for(|state| state.position.is_some()) => if known.is_err() { return },
            () = stop.cancelled() => return,
        }
        pending_condition.complete();
        let learning = async {
            let mut backoff = Backoff::new(PIN_FETCH_RETRY_FIRST, PIN_FETCH_RETRY_MAX);
            while pinned_trust_domain_key.pin().is_none() {
                if connected.wait_for(|connected| *connected).await.is_err() {
                    return;
                }
                if let Some(server) = self.servers.current() {
                    let seen = self.cache.current().bundle_epoch_and_sequence();
                    pinned_trust_domain_key
                        .learn_pin(self.servers.channel(&server), seen)
                        .await;
                }
                let draw = draw_u64(self.local_api.host.entropy.as_ref());
                tokio::time::sleep(backoff.next_delay(draw)).await;
            }
        };
        stop.run_until_cancelled(learning).await;
    }
}
