//! Starts the services, background jobs and listeners of a server.
//!
//! Connections and streams belong to the `serving` tasks, which stop first. Everything else belongs to the server's own
//! tasks.

use std::path::Path;
use std::sync::Arc;

use axum::Router;
use ca_server_api::cluster::format;
use ca_server_api::{
    Components, GuardedApprovals, ServerResources, ServiceSettings, StatusReader, build_routes,
    prune_terminated_agents,
};
use mintmark_access::site_policy::{CURRENT_EXECUTABLE_PATH, PolicyEvaluator};
use mintmark_audit::archive::Archive;
use mintmark_audit::committed::CommittedLog;
use mintmark_audit::{AuditLog, checkpoint, web, witnesses};
use mintmark_backup::schedule::BackupScheduler;
use mintmark_consensus::Consensus;
use mintmark_federation::configured::begin_configured_federations;
use mintmark_federation::endpoint::{BundleEndpointServer, describe_endpoint};
use mintmark_k8s::KubernetesClient;
use mintmark_kubernetes::clusters::Clusters;
use mintmark_kubernetes::publication::job::start_publication;
use mintmark_kubernetes::{Controllers, PodIssuer, spawn_while_leading};
use mintmark_pages::{PageAccess, StatusSources, approval_router, status_page_router};
use mintmark_runtime::drain::{DrainWatch, drain};
use mintmark_runtime::host::Host;
use mintmark_runtime::process_health::ProcessHealth;
use mintmark_runtime::readiness::Readiness;
use mintmark_runtime::task::Tasks;
use mintmark_signer::Vault;
use mintmark_signer::authority::upstream::watch::watch_upstream;
use mintmark_signer::kek::KekError;
use parking_lot::Mutex;
use tokio::sync::mpsc;

use super::error::StartError;
use super::gauges::GaugeSampler;
use super::identity_files::IdentityFiles;
use super::issuance_monitor::IssuanceMonitor;
use super::jobs::OwnServerRecord;
use super::listeners::{ClientListeners, ServeOptions, api_tls};
use super::own_svid_renewal::{OwnSvidTarget, keep_own_svid_fresh};
use super::peer_credentials::PeerCredentialsJob;
use super::peer_tls::PeerTls;
use super::startup::ServerStartup;
use super::{RunningServer, detection, jobs, kek, sinks};
use crate::cluster::other_epochs::watch_for_other_epochs;
use crate::cluster::reconcile;
use crate::cluster::surplus_servers::ServerPodReconciler;
use crate::config::{Config, ListenConfig};
use crate::expiries::configured_files;
use crate::health::HealthReporter;
use crate::openid::spawn_openid_listener;

impl ServerStartup {
    /// Starts the jobs and the listeners.
    pub(super) async fn start_services(
        self,
        consensus: Consensus,
        record: OwnServerRecord,
    ) -> Result<RunningServer, StartError> {
        let Self {
            host,
            config,
            identity_files,
            vault,
            peers,
            mut listeners,
            tasks,
            ..
        } = self;
        let (trigger, watch) = drain();
        let readiness = Readiness::new();
        let http_address = listeners.http_address();
        let openid_listener = listeners.take_openid_listener();
        let bundle_endpoint_address = listeners.bundle_endpoint_address();
        let (peer_listener, client_listeners) = listeners.take_peer_listener();
        let peer_tls = peers.server_tls()?;
        let (own_consensus, (peer_drain, own_drain)) = (consensus.clone(), drain());
        let priority_tasks = tasks.on(host.priority_executor());
        priority_tasks.spawn("peer listener", async move {
            own_consensus
                .serve_peers(peer_listener, Some(peer_tls), own_drain)
                .await;
        });
        let server =
            start_components(&host, &consensus, vault, &identity_files, &config, &tasks).await?;
        let identity_files = Arc::new(Mutex::new(identity_files));
        if let Some(listener) = openid_listener {
            spawn_openid_listener(&server, listener, config.openid.as_ref(), &watch)?;
        }
        start_audit_jobs(&server, &config, &tasks);
        start_integrations(&server, &config, &tasks);
        let kek_fault =
            start_cluster_jobs(&server, &config, &record, &identity_files, &peers, &tasks);
        start_monitoring(&server, &config, &tasks);
        let address = bundle_endpoint_address.as_deref();
        serve_clients(
            &server,
            &config,
            client_listeners,
            address,
            &readiness,
            &watch,
        )?;
        Ok(RunningServer {
            api_address: record.api_address,
            peer_address: record.peer_address,
            http_address,
            bundle_endpoint_address,
            admin_socket: config.listen.admin_socket.clone(),
            readiness,
            host,
            consensus,
            audit: server.audit,
            metrics: server.metrics,
            push_streams: server.push_streams,
            rotation: server.signer.rotation,
            drain: trigger,
            peer_drain,
            serving: server.serving,
            tasks,
            kek_fault,
            peers,
            _identity_files: identity_files,
        })
    }
}

async fn start_components(
    host: &Host,
    consensus: &Consensus,
    vault: Box<Vault>,
    identity_files: &IdentityFiles,
    config: &Config,
    tasks: &Tasks,
) -> Result<Components, StartError> {
    let archive = Archive::open(
        host,
        config.audit_archive.as_ref(),
        identity_files.data_dir(),
    );
    // The configuration check has already validated these settings.
    let archive = archive.map_err(|error| StartError::Internal(error.to_string()))?;
    let leaves = Arc::new(CommittedLog::new(consensus.clone()).with_archive(archive.clone()));
    let (data_dir, raft_dir) = (identity_files.data_dir(), identity_files.raft_folder());
    let audit = AuditLog::start(host, leaves, data_dir, &raft_dir, tasks).await?;
    let audit = audit.with_archive(archive);
    audit.start_lost_leaf_replacement(consensus, tasks);
    let resources = ServerResources {
        host: host.clone(),
        consensus: consensus.clone(),
        vault: *vault,
        audit,
        upstream: config.upstream(host),
        limits: config.limits.requests,
        policy_evaluator: PolicyEvaluator::new(Path::new(CURRENT_EXECUTABLE_PATH)),
        bundle_fetching: config.federation.fetch_settings.clone(),
        kubernetes: Clusters::new(
            host,
            consensus,
            config.kubernetes.as_ref(),
            &config.attestation.k8s_psat,
        ),
    };
    Ok(Components::start(resources, tasks, tasks.sibling()))
}

fn start_audit_jobs(server: &Components, config: &Arc<Config>, tasks: &Tasks) {
    let consensus = || server.consensus.clone();
    checkpoint::start_signing_checkpoints(consensus(), server.signer.log_key.clone(), tasks);
    let hashes = server.audit.hashes().clone();
    witnesses::start_cosigning(&server.host, consensus(), hashes, tasks);
    sinks::start_audit_sinks(server, config, tasks);
    server.audit.start_archive(&server.host, consensus(), tasks);
    detection::start_detection(server, config.detections_dir.as_deref(), tasks);
}

/// Starts the jobs for Kubernetes, federation and scheduled backups.
fn start_integrations(server: &Components, config: &Config, tasks: &Tasks) {
    let (host, consensus) = (&server.host, &server.consensus);
    let stop = || server.serving.cancellation_token();
    let publication = &server.metrics.publication;
    start_publication(&config.publication, host, consensus, publication, tasks);
    if let Some(settings) = &config.kubernetes
        && let Some(servers) = settings.servers.clone()
    {
        let api = KubernetesClient::new(host.clone(), settings.access.clone());
        let reconciler = ServerPodReconciler::new(server.guard.clone(), api, servers);
        spawn_while_leading(
            tasks,
            "server pods",
            consensus.clone(),
            stop(),
            reconciler,
            |job| Box::pin(job.run()),
        );
    }
    let metrics = server.metrics.clone();
    let controllers = Controllers {
        host: host.clone(),
        consensus: consensus.clone(),
        clusters: server.kubernetes.clone(),
        issuer: PodIssuer {
            issuer: Arc::clone(&server.signer.issuer),
            count_issued: Arc::new(move |was_signed| metrics.count_issued("x509", was_signed)),
        },
        metrics: publication.clone(),
        failures: server.job_failures.clone(),
        tasks: tasks.clone(),
    };
    tasks.spawn_supervised("Kubernetes controllers", move || controllers.run());
    let refresher = server.bundle_refresher.clone();
    let shutdown = tasks.cancellation_token();
    tasks.spawn_supervised("bundles of others", move || refresher.run(shutdown));
    tasks.spawn_supervised("configured federations", {
        let host = host.clone();
        let consensus = consensus.clone();
        let token = stop();
        let domains = config.federation.domains.clone();
        move || begin_configured_federations(host, consensus, token, domains)
    });
    if let Some(backup) = config.backup.clone() {
        let job = BackupScheduler {
            source: server.backup_source(),
            audit_search: server.audit.search().clone(),
            job_failures: server.job_failures.clone(),
            metrics: server.metrics.scheduled_backups.clone(),
            config: backup,
            data_dir: config.data_dir.clone(),
        };
        tasks.spawn_supervised("backups", move || job.run());
    }
}

/// Starts the jobs that maintain this server's cluster membership. The returned channel receives an error if the KEK is
/// incorrect.
fn start_cluster_jobs(
    server: &Components,
    config: &Arc<Config>,
    record: &OwnServerRecord,
    identity_files: &Arc<Mutex<IdentityFiles>>,
    peers: &PeerTls,
    tasks: &Tasks,
) -> mpsc::Receiver<KekError> {
    let consensus = || server.consensus.clone();
    let rotation = || server.signer.rotation.clone();
    let stop = || server.serving.cancellation_token();
    let data_dir = config.data_dir.clone();
    let job = watch_upstream(rotation(), server.job_failures.clone(), data_dir, stop());
    tasks.spawn("upstream authority", job);
    tasks.spawn_supervised("upstream credentials", {
        let host = server.host.clone();
        let config = Arc::clone(config);
        let rotation = rotation();
        let token = stop();
        move || super::upstream::keep_credentials(host, config, rotation, token)
    });
    let job = PeerCredentialsJob {
        host: server.host.clone(),
        consensus: consensus(),
        identity_files: Arc::clone(identity_files),
        peers: peers.clone(),
        signer: server.signer.admission.clone(),
        failures: server.job_failures.clone(),
        next_key: None,
    };
    tasks.spawn("peer certificate", job.run(stop()));
    reconcile::start_reconciling_members(consensus(), tasks);
    format::start_format_upgrade_job(consensus(), tasks);
    let (fatal, kek_fault) = mpsc::channel(1);
    let (seal, disk) = (server.signer.seal.clone(), Arc::clone(&server.host.disk));
    let job = jobs::unseal_when_kek_appears(seal, disk, rotation(), fatal, stop());
    tasks.spawn("unseal", job);
    let (host, keeper) = (server.host.clone(), server.signer.kek.clone());
    let job = kek::keep_kek(host, keeper, Arc::clone(config), rotation(), stop());
    tasks.spawn("key services", job);
    let job = jobs::update_server_record(consensus(), record.clone(), stop());
    tasks.spawn("own record", job);
    let x509pop = config.attestation.x509pop.as_ref();
    let prefix = x509pop.and_then(|settings| settings.svid_prefix().map(str::to_owned));
    let allow_list = config.attestation.allow_list();
    let job = jobs::record_attestation(consensus(), prefix, allow_list, stop());
    tasks.spawn("attestation settings", job);
    tasks.spawn_supervised("settings", {
        let consensus = consensus();
        let config = Arc::clone(config);
        let token = stop();
        move || jobs::log_config_drift(consensus, config, token)
    });
    kek_fault
}

/// Starts the jobs that update the gauges and the health report.
fn start_monitoring(server: &Components, config: &Arc<Config>, tasks: &Tasks) {
    let consensus = || server.consensus.clone();
    let stop = || server.serving.cancellation_token();
    tasks.spawn_supervised("other epochs", {
        let host = server.host.clone();
        let consensus = consensus();
        let epochs = server.other_epochs.clone();
        let failures = server.job_failures.clone();
        let token = stop();
        move || watch_for_other_epochs(host, consensus, epochs, failures, token)
    });
    let process = ProcessHealth::new(tasks);
    process.register(&server.metrics.registry(), server.host.clock.now());
    let files = configured_files(config, &*server.host.disk);
    process.expiries.watch_files(&server.host, files, tasks);
    let gauges = GaugeSampler {
        host: server.host.clone(),
        consensus: consensus(),
        audit: server.audit.clone(),
        seal: server.signer.seal.clone(),
        rotation: server.signer.rotation.clone(),
        push_streams: server.push_streams.clone(),
        other_epochs: server.other_epochs.clone(),
        metrics: server.metrics.clone(),
        data_dir: config.data_dir.clone(),
    };
    let token = stop();
    tasks.spawn_supervised("gauges", move || gauges.run(token));
    let health = HealthReporter {
        process,
        host: server.host.clone(),
        consensus: consensus(),
        audit: server.audit.clone(),
        seal: server.signer.seal.clone(),
        push_streams: server.push_streams.clone(),
        job_failures: server.job_failures.clone(),
        metrics: server.metrics.clone(),
        data_dir: config.data_dir.clone(),
        work_queue: server.guard.admission.queue().clone(),
    };
    let token = stop();
    tasks.spawn_supervised("health", move || health.run(token));
}

fn start_issuance_monitor(server: &Components, status: StatusReader, readiness: &Readiness) {
    let monitor = IssuanceMonitor {
        admission: server.guard.admission.clone(),
        issuer: Arc::clone(&server.signer.issuer),
        own_svid: server.own_svid.clone(),
        status,
        push_streams: server.push_streams.clone(),
        metrics: server.metrics.clone(),
        readiness: readiness.clone(),
    };
    let stop = server.serving.cancellation_token();
    let job = monitor.run(readiness.add_condition("start"), stop);
    server.serving.spawn("issuance monitor", job);
}

/// Builds the HTTP routes of the status page, the approval pages and the public audit log.
fn page_routes(
    server: &Components,
    status: StatusReader,
    listen: &ListenConfig,
    readiness: &Readiness,
) -> Router {
    let push_streams = server.push_streams.clone();
    let sources = StatusSources {
        clock: Arc::clone(&server.host.clock),
        consensus: server.consensus.clone(),
        audit: server.audit.clone(),
        readiness: readiness.clone(),
        live_status: Box::new(move || (status.status(), push_streams.open_stream_count())),
    };
    let addresses = [&listen.http, &listen.advertise_api, &listen.advertise_peer];
    let addresses = addresses.into_iter().flatten();
    let access = PageAccess {
        audience: listen.status_page,
        host_names: addresses.map(|address| address.host().to_owned()).collect(),
    };
    let gate = GuardedApprovals {
        guard: server.guard.clone(),
        rotation: server.signer.rotation.clone(),
    };
    status_page_router(sources, access)
        .merge(approval_router(server.consensus.clone(), gate))
        .merge(web::audit_log_router(
            server.published_log(),
            listen.audit_tiles,
        ))
}

/// Serves the API, the admin socket, the HTTP listener and the bundle endpoint.
fn serve_clients(
    server: &Components,
    config: &Config,
    listeners: ClientListeners,
    bundle_endpoint_address: Option<&str>,
    readiness: &Readiness,
    drain: &DrainWatch,
) -> Result<(), StartError> {
    let (host, serving) = (&server.host, &server.serving);
    let tls = api_tls(host, server.consensus.clone(), server.own_svid.clone())?;
    let renewal = keep_own_svid_fresh(
        host.clone(),
        server.consensus.clone(),
        Arc::clone(&server.signer.issuer),
        server.metrics.clone(),
        OwnSvidTarget {
            own_svid: server.own_svid.clone(),
            dns_names: config
                .istio
                .iter()
                .flat_map(|istio| istio.dns_names.clone())
                .collect(),
        },
        serving.cancellation_token(),
    );
    serving.spawn("own svid", renewal);
    let federation = &config.federation;
    let endpoint = describe_endpoint(federation, &config.trust_domain, bundle_endpoint_address);
    let services = server.services(ServiceSettings {
        attestation: &config.attestation,
        server_pods: config.server_pod_verifier(host),
        sign_in: config.sign_in.clone(),
        bundle_endpoint: endpoint.clone(),
    });
    serving.spawn_supervised("terminated agents", {
        let consensus = server.consensus.clone();
        let attestors = services.agent.attestors.clone();
        let clock = Arc::clone(&host.clock);
        let failures = server.job_failures.clone();
        let token = serving.cancellation_token();
        move || prune_terminated_agents(consensus, attestors, clock, failures, token)
    });
    let status = services.cluster.status.clone();
    start_issuance_monitor(server, status.clone(), readiness);
    let pages = page_routes(server, status, &config.listen, readiness);
    let (mut routes, health) = build_routes(services)?;
    if let Some(settings) = &config.istio {
        routes = server.istio_service(settings).add_to(routes);
    }
    let stopped = serving.cancellation_token().cancelled_owned();
    let report = async move |is_ready| health.set_serving(is_ready).await;
    serving.spawn("health", readiness.clone().report_changes(stopped, report));
    let endpoint_server = bundle_endpoint_server(server, serving);
    let enabled = federation.bundle_endpoint.as_ref().zip(endpoint);
    let bundle_endpoint =
        enabled.map(|(settings, endpoint)| endpoint_server.start(settings, &endpoint.url));
    let options = ServeOptions {
        host: host.clone(),
        routes,
        tls,
        metrics: server.metrics.clone(),
        readiness: readiness.clone(),
        work_queue: server.guard.admission.queue().clone(),
        status_and_log_router: pages,
        bundle_endpoint: bundle_endpoint.transpose()?,
        drain: drain.clone(),
    };
    listeners.serve(options, serving);
    Ok(())
}

fn bundle_endpoint_server(server: &Components, serving: &Tasks) -> BundleEndpointServer {
    let (guard, statements) = (server.guard.clone(), server.signer.statements.clone());
    BundleEndpointServer {
        host: server.host.clone(),
        consensus: server.consensus.clone(),
        own_svid: server.own_svid.clone(),
        job_failures: server.job_failures.clone(),
        tasks: serving.clone(),
        // Callers are unauthenticated, so they share signatures.
        sign_statement: Arc::new(move |nonce| {
            let statements = statements.clone();
            Box::pin(async move { statements.sign_in_batch(nonce).await.ok() })
        }),
        is_fresh: Arc::new(move || guard.check_fresh().is_ok()),
    }
}
