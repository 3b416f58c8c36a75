//! Starts the services, background jobs and listeners of a server.
//!
//! Connections and streams belong to the `serving` tasks, which stop first. Everything else belongs to the server's own
//! tasks.

use std::path::Path;
use std::sync::{Arc, Mutex};

use axum::Router;
use mintmark_audit::committed::CommittedLog;
use mintmark_audit::{AuditLog, checkpoint, web, witnesses};
use mintmark_consensus::Consensus;
use mintmark_runtime::drain::{DrainWatch, drain};
use mintmark_runtime::readiness::Readiness;
use mintmark_runtime::task::Tasks;
use mintmark_vault::kek::KekError;
use tokio::sync::mpsc;

use super::error::StartError;
use super::jobs::OwnServerRecord;
use super::listeners::{ClientListeners, ServeOptions, api_tls};
use super::own_svid_renewal;
use super::peer_credentials::update_peer_credentials;
use super::startup::ServerStartup;
use super::{RunningServer, detection, jobs, sinks};
use crate::api::routes::build_routes;
use crate::approval_page::approval_router;
use crate::authority::upstream::{UpstreamSetting, watch};
use crate::backup::schedule;
use crate::cluster::{format, other_epochs, reconcile};
use crate::config::Config;
use crate::federation::configured::begin_configured_federations;
use crate::federation::endpoint::{describe_endpoint, start_bundle_endpoint};
use crate::federation::settings::BundleEndpointConfig;
use crate::health;
use crate::openid::spawn_openid_listener;
use crate::publication::job::start_publication;
use crate::server_context::{ServerContext, ServerResources};
use crate::site_policy::{CURRENT_EXECUTABLE_PATH, PolicyEvaluator};
use crate::status_page;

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
            identity_files: place,
            vault,
            peers,
            mut listeners,
            tasks,
            ..
        } = self;
        let (trigger, watch) = drain();
        let serving = Tasks::new();
        let readiness = Readiness::new();
        let http_address = listeners.http_address();
        let openid_listener = listeners.take_openid_listener();
        let bundle_endpoint_address = listeners.bundle_endpoint_address();
        let (peer_listener, front) = listeners.take_peer_listener();
        let peer_tls = peers.server_tls()?;
        let (own_consensus, own_drain) = (consensus.clone(), watch.clone());
        let priority_tasks = tasks.on(host.priority_executor());
        priority_tasks.spawn("peer listener", async move {
            own_consensus
                .serve_peers(peer_listener, Some(peer_tls), own_drain)
                .await;
        });
        let leaves = Arc::new(CommittedLog::new(consensus.clone()));
        let leaves_folder = place.raft_folder();
        let audit =
            AuditLog::start(&host, leaves, place.data_dir(), &leaves_folder, &tasks).await?;
        audit.start_lost_leaf_replacement(&consensus, &tasks);
        let upstream = config.upstream(&host);
        let resources = ServerResources {
            server_pods: config.server_pod_verifier(&host),
            host,
            consensus,
            vault,
            audit,
            upstream: upstream.clone(),
            attestation: &config.attestation,
            sign_in: config.sign_in.clone(),
            limits: config.limits.requests,
            policy_evaluator: PolicyEvaluator::new(Path::new(CURRENT_EXECUTABLE_PATH)),
            bundle_fetching: config.federation.fetch_settings.clone(),
            bundle_endpoint: describe_endpoint(&config, bundle_endpoint_address.as_deref()),
        };
        let parts = ServerContext::start(resources, &tasks, &serving);
        if let UpstreamSetting::Authority(upstream) = upstream {
            let watching = watch::watch_upstream(parts.clone(), parts.rotation.clone(), upstream);
            tasks.spawn("upstream authority", watching);
        }
        let place = Arc::new(Mutex::new(place));
        let showing = update_peer_credentials(parts.clone(), Arc::clone(&place), peers.clone());
        tasks.spawn("peer certificate", showing);
        if let Some(listener) = openid_listener {
            let settings = config.openid.as_ref();
            spawn_openid_listener(&parts, listener, settings, &watch, &serving)?;
        }
        let kek_fault = spawn_jobs(&parts, &config, &record, &readiness, &tasks);
        let pages = front_pages(&parts, &readiness, &config);
        let offered = config.federation.bundle_endpoint.as_ref();
        serve_front(front, pages, &parts, offered, &readiness, &watch, &serving)?;
        Ok(RunningServer {
            api_address: record.api_address,
            peer_address: record.peer_address,
            http_address,
            bundle_endpoint_address,
            admin_socket: config.listen.admin_socket.clone(),
            readiness,
            context: Box::new(parts),
            drain: trigger,
            serving,
            tasks,
            kek_fault,
            peers,
            _place: place,
        })
    }
}

/// Builds the HTTP routes of the status page, the approval pages and the public audit log.
fn front_pages(context: &ServerContext, readiness: &Readiness, config: &Config) -> Router {
    let access = (&config.listen).into();
    let status = status_page::status_page_router(context.clone(), readiness.clone(), access);
    let status_and_log_router = status.merge(approval_router(context.clone()));
    status_and_log_router.merge(web::audit_log_router(
        context.into(),
        config.listen.audit_tiles,
    ))
}

fn spawn_jobs(
    context: &ServerContext,
    config: &Arc<Config>,
    record: &OwnServerRecord,
    readiness: &Readiness,
    tasks: &Tasks,
) -> mpsc::Receiver<KekError> {
    let (fatal, kek_fault) = mpsc::channel(1);
    let consensus = &context.consensus;
    checkpoint::start_signing_checkpoints(
        &context.host,
        consensus.clone(),
        Arc::clone(&context.keyring),
        tasks,
    );
    let hashes = context.audit.hashes().clone();
    witnesses::start_cosigning(&context.host, consensus.clone(), hashes, tasks);
    sinks::start_audit_sinks(context, config, &context.own_svid, tasks);
    detection::start_detection(context, config.detections_dir.as_deref(), tasks);
    start_publication(&config.publication, context, tasks);
    if let Some(kubernetes) = &config.kubernetes {
        kubernetes.start(context, tasks);
    }
    reconcile::start_reconciling_members(consensus.clone(), tasks);
    let refreshing = context
        .bundle_refresher
        .clone()
        .run(tasks.cancellation_token());
    tasks.spawn("bundles of others", refreshing);
    let domains = config.federation.domains.clone();
    let beginning = begin_configured_federations(context.clone(), domains);
    tasks.spawn("configured federations", beginning);
    format::start_format_upgrade_job(consensus.clone(), tasks);
    if let Some(backup) = config.backup.clone() {
        tasks.spawn(
            "backups",
            schedule::run_scheduled_backups(context.clone(), backup),
        );
    }
    let (quorum, authority) = (
        readiness.add_condition("quorum"),
        readiness.add_condition("authority"),
    );
    tasks.spawn(
        "unseal",
        jobs::unseal_when_kek_appears(context.clone(), fatal),
    );
    tasks.spawn(
        "own record",
        jobs::update_server_record(context.clone(), record.clone()),
    );
    let x509pop = config.attestation.x509pop.as_ref();
    let prefix = x509pop.and_then(|settings| settings.svid_prefix().map(str::to_owned));
    tasks.spawn(
        "SVID prefix",
        jobs::record_svid_prefix(context.clone(), prefix),
    );
    let settings = jobs::log_config_drift(context.clone(), Arc::clone(config));
    tasks.spawn("settings", settings);
    let quorum = jobs::watch_quorum(context.clone(), readiness.clone(), quorum);
    tasks.spawn("quorum readiness", quorum);
    let authority = jobs::watch_authorities(context.clone(), authority);
    tasks.spawn("authority readiness", authority);
    let gate = readiness.add_condition("clock");
    let clock = jobs::watch_clock(context.clone(), readiness.clone(), gate);
    tasks.spawn("clock readiness", clock);
    tasks.spawn(
        "hold",
        jobs::watch_issuance_hold(context.clone(), readiness.clone()),
    );
    tasks.spawn(
        "other epochs",
        other_epochs::watch_for_other_epochs(context.clone()),
    );
    tasks.spawn(
        "gauges",
        jobs::update_gauges(context.clone(), config.data_dir.clone()),
    );
    tasks.spawn(
        "health",
        health::report_health(context.clone(), config.data_dir.clone()),
    );
    kek_fault
}

fn serve_front(
    client_listeners: ClientListeners,
    status_and_log_router: Router,
    context: &ServerContext,
    offered: Option<&BundleEndpointConfig>,
    readiness: &Readiness,
    drain_watch: &DrainWatch,
    serving: &Tasks,
) -> Result<(), StartError> {
    let own_svid = context.own_svid.clone();
    let tls = api_tls(&context.host, context.consensus.clone(), own_svid.clone())?;
    let gate = readiness.add_condition("own svid");
    serving.spawn(
        "own svid",
        own_svid_renewal::keep_own_svid_fresh(context.clone(), own_svid, gate),
    );
    let (routes, health) = build_routes(context)?;
    let ending = serving.cancellation_token().cancelled_owned();
    let telling = async move |is_ready| health.set_serving(is_ready).await;
    serving.spawn("health", readiness.clone().report_changes(ending, telling));
    let bundle_endpoint = offered.zip(context.bundle_endpoint.as_ref());
    let bundle_endpoint = bundle_endpoint
        .map(|(offered, endpoint)| start_bundle_endpoint(context, offered, &endpoint.url))
        .transpose()?;
    let serve_options = ServeOptions {
        host: context.host.clone(),
        routes,
        tls,
        metrics: context.metrics.clone(),
        readiness: readiness.clone(),
        status_and_log_router,
        bundle_endpoint,
        drain: drain_watch.clone(),
    };
    client_listeners.serve(serve_options, serving);
    Ok(())
}
