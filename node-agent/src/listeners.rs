//! Binds and serves the agent's public, admin, broker and kubelet sockets, and the probe address.
//!
//! All listeners are bound before any of them starts serving, so startup either succeeds or fails as a whole.

use std::{io, sync::Arc};

use mintmark_identity::tls::TlsConfigError;
use mintmark_proto::descriptors;
use mintmark_proto::{
    envoy::service::secret::v3::secret_discovery_service_server::SERVICE_NAME as SDS,
    mintmark::agentadmin::v1::agent_admin_server::SERVICE_NAME as AGENT_ADMIN,
    mintmark::secrets::v1::workload_secrets_server::SERVICE_NAME as WORKLOAD_SECRETS,
    spiffe::broker::api_server::SERVICE_NAME as BROKER_API,
    spiffe::workload::spiffe_workload_api_server::SERVICE_NAME as WORKLOAD_API,
};
use mintmark_runtime::{
    Host,
    drain::DrainWatch,
    grpc::{
        ConnectionLimits, GrpcLimits, GrpcServer, ListenerMetrics, ServiceHealth, with_health,
        with_reflection,
    },
    hardening::cap_connections_to_fd_limit,
    http::{HttpServer, probe_router},
    metrics::Metrics as Registry,
    network::{Listener, SocketPermissions},
    readiness::Readiness,
    task::Tasks,
};
use tonic::service::Routes;

use crate::{
    admin::AgentAdminService,
    agent_context::AgentContext,
    broker_api::{
        BrokerApi,
        guard::{BrokerGuard, broker_tls},
        permissions::BrokerOptions,
    },
    code,
    config::Config,
    csi::{CsiDriver, CsiOptions, pod_sockets::PodSockets},
    metrics,
    sds::SdsService,
    workload::pod_quotas::PodQuotaListener,
    workload_api::{WorkloadApi, token_exchange::token_exchange_router},
    workload_secrets::{SecretFetcher, WorkloadSecretsService},
};

const PUBLIC_SERVICES: [&str; 3] = [WORKLOAD_API, SDS, WORKLOAD_SECRETS];
const ADMIN_SERVICES: [&str; 1] = [AGENT_ADMIN];
const BROKER_SERVICES: [&str; 1] = [BROKER_API];

/// Access is controlled by the directory's permissions. An operator can assign the directory to the brokers' group.
const BROKER_MODE: SocketPermissions = SocketPermissions {
    socket: 0o666,
    directory: 0o700,
};

#[derive(Debug, thiserror::Error)]
#[error("{}: cannot listen on {place}", code::AGENT_CANNOT_LISTEN)]
pub struct ListenError {
    place: String,
    source: io::Error,
}

/// Listeners that are bound but not yet serving.
pub struct Listeners {
    public: Box<dyn Listener>,
    admin: Box<dyn Listener>,
    broker: Option<Box<dyn Listener>>,
    /// For the kubelet.
    csi: Option<(CsiOptions, Box<dyn Listener>)>,
    probes: Option<Box<dyn Listener>>,
}

impl std::fmt::Debug for Listeners {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Listeners").finish_non_exhaustive()
    }
}

impl Listeners {
    /// Binds all listeners.
    ///
    /// # Errors
    /// Returns a [`ListenError`], in which case no listener remains bound.
    pub async fn bind(host: &Host, config: &Config) -> Result<Self, ListenError> {
        let listen = |place: String| move |source: io::Error| ListenError { place, source };
        let network = &host.network;
        let (public, admin) = (&config.socket_path, &config.admin_socket_path);
        let public = network
            .listen_unix_across_restarts(public, SocketPermissions::PUBLIC)
            .await
            .map_err(listen(public.display().to_string()))?;
        let admin = network
            .listen_unix(admin, SocketPermissions::PRIVATE)
            .await
            .map_err(listen(admin.display().to_string()))?;
        let broker = match config.broker.as_ref().map(|broker| &broker.socket_path) {
            Some(path) => Some(
                network
                    .listen_unix(path, BROKER_MODE)
                    .await
                    .map_err(listen(path.display().to_string()))?,
            ),
            None => None,
        };
        let csi = match &config.csi {
            Some(options) => {
                let path = options.socket_path();
                let listener = network.listen_unix(&path, SocketPermissions::PRIVATE).await;
                let listener = listener.map_err(listen(path.display().to_string()))?;
                Some((options.clone(), listener))
            }
            None => None,
        };
        let probes = match &config.probes_address {
            Some(address) => Some(
                network
                    .listen(address)
                    .await
                    .map_err(listen(address.to_string()))?,
            ),
            None => None,
        };
        Ok(Self {
            public,
            admin,
            broker,
            csi,
            probes,
        })
    }

    /// Returns the bound address of the probes.
    #[must_use]
    pub fn probes_address(&self) -> Option<String> {
        self.probes
            .as_ref()
            .map(|listener| listener.local_address())
    }

    /// Serves on all listeners until draining starts.
    ///
    /// # Errors
    /// Fails, without serving anything, if the TLS configuration cannot be built. This does not happen in practice.
    pub fn serve(
        self,
        context: &AgentContext,
        config: &Config,
        tasks: &Tasks,
        drain: &DrainWatch,
        readiness: &Readiness,
    ) -> Result<(), TlsConfigError> {
        let broker = config.broker.as_ref();
        let broker = broker.map(|options| broker_server(options, context, config));
        let (broker, broker_health) = broker.transpose()?.unzip();
        let entropy = Arc::clone(&context.local_api.host.entropy);
        let registry = Registry::new(metrics::METRIC_PREFIX);
        let process = &context.local_api.node_reporter.process;
        process.register(&registry, context.started_at);
        let connections = ListenerMetrics::default();
        registry.register(|registry| {
            context.metrics.register(registry);
            connections.register(registry.sub_registry_with_prefix("workload_api"));
        });
        let (public, public_health) = public_routes(context, config);
        let public = GrpcServer::new(public, Arc::clone(&entropy))
            .with_http1(token_exchange_router(context.local_api.clone()))
            .with_limits(limits(config))
            .with_metrics(connections);
        let (admin, admin_health) = admin_routes(context, config);
        let admin = GrpcServer::new(admin, entropy);
        let ending = drain.clone();
        let telling = readiness.clone().report_changes(
            async move { ending.wait_for_start().await },
            async move |is_ready| {
                public_health.set_serving(is_ready).await;
                admin_health.set_serving(is_ready).await;
                if let Some(health) = &broker_health {
                    health.set_serving(is_ready).await;
                }
            },
        );
        tasks.spawn("health of sockets", telling);
        let sockets = [
            ("socket", Some(&self.public)),
            ("admin socket", Some(&self.admin)),
            ("broker socket", self.broker.as_ref()),
        ];
        for (gate, listener) in sockets {
            let Some(listener) = listener else { continue };
            if let Some(reachable) = listener.watch_socket_file() {
                tasks.spawn(gate, readiness.clone().follow_condition(gate, reachable));
            }
        }
        let mut listener = match self.csi {
            Some((options, csi)) => serve_csi(context, options, csi, self.public, tasks, drain),
            None => self.public,
        };
        if config.workload.k8s.is_some() {
            let attestors = context.local_api.workload_attestors.clone();
            listener = Box::new(PodQuotaListener::new(listener, attestors));
        }
        spawn_grpc("workload api", public, listener, tasks, drain);
        spawn_grpc("admin api", admin, self.admin, tasks, drain);
        if let Some((server, listener)) = broker.zip(self.broker) {
            spawn_grpc("broker api", server, listener, tasks, drain);
        }
        if let Some(listener) = self.probes {
            let router = probe_router(readiness.clone(), drain.clone(), registry);
            let (owner, drain) = (tasks.clone(), drain.clone());
            tasks.spawn("probes", async move {
                HttpServer::new(router).serve(listener, &owner, drain).await;
            });
        }
        Ok(())
    }
}

/// Serves the CSI driver. The returned listener also yields connections to the sockets that the kubelet requests.
fn serve_csi(
    context: &AgentContext,
    options: CsiOptions,
    kubelet: Box<dyn Listener>,
    shared: Box<dyn Listener>,
    tasks: &Tasks,
    drain: &DrainWatch,
) -> Box<dyn Listener> {
    let host = &context.local_api.host;
    let (sockets, listener) = PodSockets::new(host, &options, shared, tasks, drain);
    let restoring = sockets.clone();
    tasks.spawn_supervised("sockets of pods", move || restoring.restore());
    let driver = CsiDriver {
        options,
        sockets,
        registered: context.csi_registered.clone(),
    };
    let server = GrpcServer::new(driver.routes(), Arc::clone(&host.entropy));
    spawn_grpc("csi driver", server, kubelet, tasks, drain);
    Box::new(listener)
}

fn spawn_grpc(
    name: &'static str,
    server: GrpcServer,
    listener: Box<dyn Listener>,
    tasks: &Tasks,
    drain: &DrainWatch,
) {
    let (owner, drain) = (tasks.clone(), drain.clone());
    tasks.spawn(
        name,
        async move { server.serve(listener, &owner, drain).await },
    );
}

/// Average request memory allowed per stream. Most requests are empty, but Envoy's node metadata takes tens of KiB.
const STREAM_BYTES: usize = 32 * 1024;
/// Maximum bytes of requests and unread responses per connection.
const CONNECTION_BYTES: usize = mintmark_proto::size_limits::RESPONSE_BYTES_MAX;
/// Clients are local, so a small flow-control window suffices.
const WINDOW: u32 = 64 * 1024;

/// Derives the public socket's memory limits from the connection and stream limits, since every local user can reach
/// it.
fn limits(config: &Config) -> GrpcLimits {
    let limits = &config.limits;
    let places = cap_connections_to_fd_limit(limits.connections);
    let of_user = limits.connections_per_uid.max(limits.streams_per_uid);
    let bytes = |streams: usize| streams.saturating_mul(STREAM_BYTES);
    // Most clients are not Envoy.
    let all = bytes(limits.connections / 2);
    GrpcLimits {
        flow_control_window_bytes: WINDOW,
        connections: ConnectionLimits {
            max_connections: places,
            // A single user or pod may use at most half of the connections.
            max_connections_per_uid: limits.connections_per_uid.min(places / 2).max(1),
            max_request_bytes: all.max(8 * CONNECTION_BYTES),
            max_request_bytes_per_client: bytes(of_user).max(2 * CONNECTION_BYTES),
            max_request_bytes_per_connection: CONNECTION_BYTES,
            ..ConnectionLimits::default()
        },
        ..GrpcLimits::default()
    }
}

/// Routes for the Workload API, SDS and secrets, plus health and reflection, which need no security header.
fn public_routes(context: &AgentContext, config: &Config) -> (Routes, ServiceHealth) {
    let workload_api = WorkloadApi::service(
        context.local_api.clone(),
        config.allowed_foreign_jwt_claims.clone(),
    );
    let fetcher = SecretFetcher {
        local_api: context.local_api.clone(),
        servers: context.servers.clone(),
    };
    let sds = SdsService::service(fetcher.clone(), config.sds.clone());
    let secrets = WorkloadSecretsService::service(fetcher);
    let routes = Routes::new(workload_api)
        .add_service(sds)
        .add_service(secrets);
    let sets = [
        descriptors::WORKLOAD_API,
        descriptors::ENVOY_SDS,
        descriptors::MINTMARK,
    ];
    described(routes, &sets, &PUBLIC_SERVICES)
}

fn admin_routes(context: &AgentContext, config: &Config) -> (Routes, ServiceHealth) {
    let brokers = config.broker.iter().flat_map(|broker| &broker.brokers);
    let admin = AgentAdminService {
        local_api: context.local_api.clone(),
        own_svid: context.own_svid.clone(),
        server_refusal: context.server_refusal.clone(),
        servers: context.servers.clone(),
        connected: context.connected.subscribe(),
        started_at: context.started_at,
        storage: context.storage.clone(),
        brokers: brokers.map(|broker| broker.spiffe_id.clone()).collect(),
    };
    let routes = Routes::new(admin.service());
    described(routes, &[descriptors::MINTMARK], &ADMIN_SERVICES)
}

/// Builds the broker socket's server. All of its services, including health and reflection, are restricted to brokers.
fn broker_server(
    options: &BrokerOptions,
    context: &AgentContext,
    config: &Config,
) -> Result<(GrpcServer, ServiceHealth), TlsConfigError> {
    let tls = broker_tls(context)?;
    let api = BrokerApi::service(context.local_api.clone(), &config.limits);
    let sets = [descriptors::BROKER_API];
    let (routes, health) = described(Routes::new(api), &sets, &BROKER_SERVICES);
    let routes = BrokerGuard::new(options, context).protect(routes);
    let streams = config.limits.streams_per_broker;
    let limits = GrpcLimits {
        flow_control_window_bytes: WINDOW,
        // A broker uses one connection for all of its workloads, plus health and reflection calls.
        max_concurrent_streams: u32::try_from(streams)
            .unwrap_or(u32::MAX)
            .saturating_add(16),
        ..GrpcLimits::default()
    };
    let entropy = Arc::clone(&context.local_api.host.entropy);
    let server = GrpcServer::new(routes, entropy);
    Ok((server.with_limits(limits).with_tls(tls), health))
}

/// Adds the health and reflection services. The agent keeps serving even if reflection is unavailable.
fn described(
    routes: Routes,
    sets: &[&'static [u8]],
    services: &'static [&'static str],
) -> (Routes, ServiceHealth) {
    let (routes, health) = with_health(routes, services);
    // The decoded descriptors take about 1 MiB for each socket, and most agents never get a reflection request.
    let sets = sets.to_vec();
    let reflection = Arc::new(std::sync::LazyLock::new(move || {
        let routes = with_reflection(Routes::default(), &sets, services).unwrap_or_else(|error| {
            tracing::error!(%error, "no reflection");
            Routes::default()
        });
        routes.into_axum_router()
    }));
    let reflect = axum::routing::any(move |request: axum::extract::Request| {
        let router: &axum::Router = &reflection;
        tonic::codegen::Service::call(&mut router.clone(), request)
    });
    let router = routes
        .into_axum_router()
        .route(
            "/grpc.reflection.v1.ServerReflection/{*rest}",
            reflect.clone(),
        )
        .route("/grpc.reflection.v1alpha.ServerReflection/{*rest}", reflect);
    (router.into(), health)
}
