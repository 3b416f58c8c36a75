//! The server's listeners.
//!
//! All listeners are bound before anything is created or modified, so a port conflict leaves the data untouched. The
//! admin socket is restricted to the server's user.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use ca_server_api::ReplicatedTrust;
use ca_server_api::metrics::Metrics;
use mintmark_access::own_svid::OwnSvid;
use mintmark_consensus::Consensus;
use mintmark_identity::tls::{ClientAuth, PeerVerification, server_config};
use mintmark_proto::size_limits::{
    CREDENTIAL_REQUEST_BYTES_MAX, RESPONSE_BYTES_MAX, STATEMENT_METHODS,
    STATEMENT_REQUEST_BYTES_MAX,
};
use mintmark_proto::urgency::BACKGROUND_WAIT_MAX;
use mintmark_runtime::drain::DrainWatch;
use mintmark_runtime::grpc::{
    AnonymousClientLimits, ClosePolicy, ConnectionLimits, GrpcLimits, GrpcServer,
};
use mintmark_runtime::hardening::{open_files_max, tcp_connections_within};
use mintmark_runtime::host::Host;
use mintmark_runtime::http::{HttpServer, probe_router};
use mintmark_runtime::network::{Address, Listener, SocketPermissions};
use mintmark_runtime::readiness::Readiness;
use mintmark_runtime::task::Tasks;
use mintmark_runtime::tls::ServerConfigSource;
use mintmark_runtime::work_queue::WorkQueue;
use tonic::service::Routes;

use super::error::StartError;
use crate::config::Config;
use crate::config::limits::{CONNECTIONS, ListenerLimits};

/// Maximum connection age, which rebalances agents across servers.
const CONNECTION_AGE: Duration = Duration::from_secs(30 * 60);
/// Interval between server keep-alive pings. These only clean up connections from vanished agents, since agents send
/// their own pings to detect a dead server. With the timeout and the rounding of both timers, that takes under a minute.
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(46);
/// Maximum concurrent calls per agent connection.
const STREAMS_MAX: u32 = 256;
/// Flow-control window size. Large enough to transfer a full batch in a few round trips, without reserving 1 MiB for
/// each of thousands of agents.
const HTTP2_WINDOW_BYTES: u32 = 256 * 1024;
/// Bytes in flight per connection: the largest response, and several of the largest requests.
const CONNECTION_BYTES_MAX: usize = 2 * RESPONSE_BYTES_MAX;
/// The same without a certificate: a statement in each direction.
const ANONYMOUS_CONNECTION_BYTES_MAX: usize = 2 * STATEMENT_REQUEST_BYTES_MAX;
/// The unary methods whose requests can be parked, and their deadline.
const PARKING_METHODS: [&str; 3] = [
    "/mintmark.agent.v1.Agent/IssueX509",
    "/mintmark.agent.v1.Agent/IssueJwt",
    "/mintmark.agent.v1.Agent/ProveIssuance",
];
const PARKING_DEADLINE: Duration = BACKGROUND_WAIT_MAX.saturating_add(Duration::from_secs(30));

pub struct Listeners {
    api: Box<dyn Listener>,
    peer: Box<dyn Listener>,
    admin: Box<dyn Listener>,
    http: Option<Box<dyn Listener>>,
    openid: Option<Box<dyn Listener>>,
    /// The bundle endpoint.
    federation: Option<Box<dyn Listener>>,
    limits: ListenerLimits,
}

impl Listeners {
    /// Binds all configured listeners.
    ///
    /// # Errors
    /// Returns the first bind failure.
    pub async fn bind(host: &Host, config: &Config) -> Result<Self, StartError> {
        let listen = &config.listen;
        let http = match &listen.http {
            Some(address) => Some(tcp(host, address).await?),
            None => None,
        };
        let openid = match &config.openid {
            Some(openid) => Some(tcp(host, &openid.address).await?),
            None => None,
        };
        let federation = match &config.federation.bundle_endpoint {
            Some(endpoint) => Some(tcp(host, &endpoint.listen).await?),
            None => None,
        };
        Ok(Self {
            api: tcp(host, &listen.api).await?,
            peer: host
                .priority_executor()
                .scope_async(tcp(host, &listen.peer))
                .await?,
            admin: unix(host, &listen.admin_socket).await?,
            http,
            openid,
            federation,
            limits: config.limits.listener,
        })
    }

    /// Returns the advertised API address.
    #[must_use]
    pub fn api_address(&self, config: &Config) -> String {
        advertised(config.listen.advertise_api.as_ref(), self.api.as_ref())
    }

    /// Returns the advertised peer address.
    #[must_use]
    pub fn peer_address(&self, config: &Config) -> String {
        advertised(config.listen.advertise_peer.as_ref(), self.peer.as_ref())
    }

    /// Returns the address of the probes and metrics.
    #[must_use]
    pub fn http_address(&self) -> Option<String> {
        self.http.as_ref().map(|listener| listener.local_address())
    }

    /// Takes the listener for OpenID discovery.
    pub fn take_openid_listener(&mut self) -> Option<Box<dyn Listener>> {
        self.openid.take()
    }

    #[must_use]
    pub fn bundle_endpoint_address(&self) -> Option<String> {
        let listener = self.federation.as_ref();
        listener.map(|listener| listener.local_address())
    }

    /// Takes the peer listener, which is served before the others.
    #[must_use]
    pub fn take_peer_listener(self) -> (Box<dyn Listener>, ClientListeners) {
        (
            self.peer,
            ClientListeners {
                api: self.api,
                admin: self.admin,
                http: self.http,
                federation: self.federation,
                limits: self.limits,
            },
        )
    }
}

fn advertised(configured: Option<&Address>, listener: &dyn Listener) -> String {
    configured.map_or_else(|| listener.local_address(), ToString::to_string)
}

async fn tcp(host: &Host, address: &Address) -> Result<Box<dyn Listener>, StartError> {
    host.network
        .listen(address)
        .await
        .map_err(|source| StartError::Listen {
            address: address.to_string(),
            source,
        })
}

async fn unix(host: &Host, path: &Path) -> Result<Box<dyn Listener>, StartError> {
    let bound = host
        .network
        .listen_unix(path, SocketPermissions::PRIVATE)
        .await;
    bound.map_err(|source| StartError::Listen {
        address: path.display().to_string(),
        source,
    })
}

/// The client-facing listeners.
pub struct ClientListeners {
    api: Box<dyn Listener>,
    admin: Box<dyn Listener>,
    http: Option<Box<dyn Listener>>,
    federation: Option<Box<dyn Listener>>,
    limits: ListenerLimits,
}

/// The services and settings of the client-facing listeners.
pub struct ServeOptions {
    pub host: Host,
    pub routes: Routes,
    /// TLS configuration for the TCP listener.
    pub tls: ServerConfigSource,
    pub metrics: Metrics,
    pub readiness: Readiness,
    /// Orders the handshakes of the API and of the bundle endpoint together with requests.
    pub work_queue: WorkQueue,
    /// The status page and the public audit log.
    pub status_and_log_router: Router,
    /// Serves the trust bundle to other trust domains.
    pub bundle_endpoint: Option<HttpServer>,
    pub drain: DrainWatch,
}

impl ClientListeners {
    /// Serves until draining starts.
    pub fn serve(self, serve_options: ServeOptions, tasks: &Tasks) {
        let ServeOptions {
            host,
            routes,
            tls,
            metrics,
            readiness,
            work_queue,
            status_and_log_router,
            bundle_endpoint,
            drain,
        } = serve_options;
        let limits = api_limits(&self.limits, work_queue.clone());
        if let Some(reachable) = self.admin.watch_socket_file() {
            let readiness = readiness.clone();
            tasks.spawn(
                "admin socket",
                readiness.follow_condition("admin socket", reachable),
            );
        }
        let api = GrpcServer::new(routes.clone(), Arc::clone(&host.entropy))
            .with_limits(limits)
            .with_tls(tls)
            .with_close_policy(close_while_not_ready(readiness.clone()))
            .with_metrics(metrics.api_listener.clone());
        let admin = GrpcServer::new(routes, Arc::clone(&host.entropy))
            .with_metrics(metrics.admin_listener.clone());
        for (name, server, listener) in [
            ("api listener", api, self.api),
            ("admin listener", admin, self.admin),
        ] {
            let (own_tasks, drain) = (tasks.clone(), drain.clone());
            tasks.spawn(name, async move {
                server.serve(listener, &own_tasks, drain).await
            });
        }
        if let Some((mut server, listener)) = bundle_endpoint.zip(self.federation) {
            server.limits.work_queue = Some(work_queue);
            let (own_tasks, drain) = (tasks.clone(), drain.clone());
            tasks.spawn("bundle endpoint", async move {
                server.serve(listener, &own_tasks, drain).await;
            });
        }
        if let Some(listener) = self.http {
            let router = probe_router(readiness, drain.clone(), metrics.registry())
                .merge(status_and_log_router);
            let own_tasks = tasks.clone();
            tasks.spawn("http listener", async move {
                HttpServer::new(router)
                    .serve(listener, &own_tasks, drain)
                    .await;
            });
        }
    }
}

fn api_limits(configured: &ListenerLimits, work_queue: WorkQueue) -> GrpcLimits {
    let large_methods = STATEMENT_METHODS
        .iter()
        .map(|path| (*path, STATEMENT_REQUEST_BYTES_MAX));
    GrpcLimits {
        max_concurrent_streams: STREAMS_MAX,
        flow_control_window_bytes: HTTP2_WINDOW_BYTES,
        keep_alive_interval: KEEP_ALIVE_INTERVAL,
        slow_methods: PARKING_METHODS.map(|path| (path, PARKING_DEADLINE)).into(),
        connections: ConnectionLimits {
            work_queue: Some(work_queue),
            max_connection_age: Some(CONNECTION_AGE),
            max_request_bytes_per_connection: CONNECTION_BYTES_MAX,
            max_bytes_per_anonymous_connection: ANONYMOUS_CONNECTION_BYTES_MAX,
            ..connection_limits(configured)
        },
        anonymous_clients: AnonymousClientLimits {
            max_message_size: CREDENTIAL_REQUEST_BYTES_MAX,
            large_methods: large_methods.collect(),
            ..AnonymousClientLimits::default()
        },
        ..GrpcLimits::default()
    }
}

/// A load balancer stops routing new connections to a server that is not ready, but keeps the existing ones. Istio's
/// proxies and SPIRE's agents retry on their connection, so the server must close it.
///
/// Our own agents make none of these calls. They keep their push stream until they have found another server.
fn close_while_not_ready(readiness: Readiness) -> ClosePolicy {
    const PATH_PREFIXES: [&str; 4] = [
        "/istio.v1.auth.",
        "/spire.api.server.svid.",
        "/spire.api.server.entry.v1.Entry/GetAuthorizedEntries",
        "/spire.api.server.entry.v1.Entry/SyncAuthorizedEntries",
    ];
    Arc::new(move |path: &str| {
        PATH_PREFIXES.iter().any(|prefix| path.starts_with(prefix)) && !readiness.is_ready()
    })
}

/// Returns the configured connection limits, capped by the open-file limit.
fn connection_limits(configured: &ListenerLimits) -> ConnectionLimits {
    let open_files = open_files_max();
    let room = match open_files {
        0 => usize::MAX,
        known => tcp_connections_within(known),
    };
    let expected = ConnectionLimits::default().max_connections;
    if room < configured.connections.unwrap_or(expected) {
        tracing::warn!(
            limit = open_files,
            connections = room,
            "the open-file limit allows fewer connections than `{CONNECTIONS}`: raise it (LimitNOFILE= in systemd)"
        );
    }
    configured.resolve(room)
}

/// Builds the API's TLS configuration. The server presents its own SVID. A client certificate is optional, but must
/// verify if presented. A handshake grants no access: `request::caller` authenticates each request.
///
/// # Errors
/// Does not fail in practice.
pub fn api_tls(
    host: &Host,
    consensus: Consensus,
    own_svid: OwnSvid,
) -> Result<ServerConfigSource, StartError> {
    let trust = PeerVerification::ApiClients(Arc::new(ReplicatedTrust(consensus)));
    let clock = Arc::clone(&host.clock);
    let config = Arc::new(server_config(
        clock,
        Arc::new(own_svid),
        trust,
        ClientAuth::Optional,
    )?);
    Ok(Arc::new(move || Arc::clone(&config)))
}
