//! What a server listens on.
//!
//! Always: everything is bound before anything is made or changed, so that a port in use leaves the data
//! as they were; the private socket is for its own user only.
//!
//! Not here: what is served (`api::routes`, `mintmark_consensus`).

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use mintmark_consensus::Consensus;
use mintmark_identity::svid::x509::VerificationPolicy;
use mintmark_identity::tls::{Authorizer, BundleTrustPolicy, ClientAuth, server_config};
use mintmark_runtime::drain::DrainWatch;
use mintmark_runtime::grpc::{ConnectionLimits, GrpcLimits, GrpcServer};
use mintmark_runtime::hardening::{open_files_max, tcp_connections_within};
use mintmark_runtime::host::Host;
use mintmark_runtime::http::{HttpServer, probe_router};
use mintmark_runtime::network::{Address, Listener, SocketPermissions};
use mintmark_runtime::readiness::Readiness;
use mintmark_runtime::task::Tasks;
use mintmark_runtime::tls::ServerConfigSource;
use tonic::service::Routes;

use super::error::StartError;
use super::own_svid_renewal::CurrentBundle;
use crate::api::routes::API_REQUEST_BYTES_MAX;
use crate::config::Config;
use crate::config::limits::{CONNECTIONS, ListenerLimits};
use crate::metrics::Metrics;
use crate::own_svid::OwnSvid;

/// A connection this old is drained: agents then spread over the servers again.
const CONNECTION_AGE: Duration = Duration::from_secs(30 * 60);
/// Interval of the server's own pings. They only reclaim the connections of agents that have vanished: agents detect a dead
/// server with their own. Pings are all that an idle fleet costs.
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(50);
/// Calls at one time on one connection of an agent.
const STREAMS_MAX: u32 = 256;
/// What an agent may send ahead: a full batch in a few round trips, and not a MiB for each of thousands.
const HTTP2_WINDOW_BYTES: u32 = 256 * 1024;
/// Bytes of requests that one connection may have under way: several of the largest.
const REQUEST_BYTES_MAX: usize = 8 * API_REQUEST_BYTES_MAX;

/// Everything that is bound.
pub struct Listeners {
    api: Box<dyn Listener>,
    peer: Box<dyn Listener>,
    admin: Box<dyn Listener>,
    http: Option<Box<dyn Listener>>,
    openid: Option<Box<dyn Listener>>,
    /// Of the bundle endpoint.
    federation: Option<Box<dyn Listener>>,
    limits: ListenerLimits,
}

impl Listeners {
    /// Binds everything that the configuration names.
    ///
    /// # Errors
    /// The first that cannot be bound.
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

    /// Where the API is reached.
    #[must_use]
    pub fn api_address(&self, config: &Config) -> String {
        advertised(config.listen.advertise_api.as_ref(), self.api.as_ref())
    }

    /// Where the peers' port is reached.
    #[must_use]
    pub fn peer_address(&self, config: &Config) -> String {
        advertised(config.listen.advertise_peer.as_ref(), self.peer.as_ref())
    }

    /// Where probes and metrics are reached.
    #[must_use]
    pub fn http_address(&self) -> Option<String> {
        self.http.as_ref().map(|listener| listener.local_address())
    }

    /// Takes the port at which services outside read documents.
    pub fn take_openid_listener(&mut self) -> Option<Box<dyn Listener>> {
        self.openid.take()
    }

    /// Where the bundle endpoint listens.
    #[must_use]
    pub fn bundle_endpoint_address(&self) -> Option<String> {
        let listener = self.federation.as_ref();
        listener.map(|listener| listener.local_address())
    }

    /// Takes the peers' port, which is served before the rest.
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

/// The listeners that callers use.
pub struct ClientListeners {
    api: Box<dyn Listener>,
    admin: Box<dyn Listener>,
    http: Option<Box<dyn Listener>>,
    federation: Option<Box<dyn Listener>>,
    limits: ListenerLimits,
}

/// What the front serves.
pub struct ServeOptions {
    pub host: Host,
    pub routes: Routes,
    /// TLS of the TCP listener.
    pub tls: ServerConfigSource,
    pub metrics: Metrics,
    /// What is not ready yet.
    pub readiness: Readiness,
    /// The status page, and the audit log for everybody.
    pub status_and_log_router: Router,
    /// Shows the trust bundle to other trust domains.
    pub bundle_endpoint: Option<HttpServer>,
    pub drain: DrainWatch,
}

impl ClientListeners {
    /// Serves until the drain.
    pub fn serve(self, serve_options: ServeOptions, tasks: &Tasks) {
        let ServeOptions {
            host,
            routes,
            tls,
            metrics,
            readiness,
            status_and_log_router,
            bundle_endpoint,
            drain,
        } = serve_options;
        let limits = GrpcLimits {
            max_concurrent_streams: STREAMS_MAX,
            flow_control_window_bytes: HTTP2_WINDOW_BYTES,
            keep_alive_interval: KEEP_ALIVE_INTERVAL,
            connections: ConnectionLimits {
                max_connection_age: Some(CONNECTION_AGE),
                max_request_bytes_per_connection: REQUEST_BYTES_MAX,
                ..connection_limits(&self.limits)
            },
            ..GrpcLimits::default()
        };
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
        if let Some((server, listener)) = bundle_endpoint.zip(self.federation) {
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

/// The configured connection limits, as far as the open-file limit allows.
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

/// TLS of the API: the server's own SVID; a client may show one, which then must verify.
///
/// # Errors
/// Never in practice.
pub fn api_tls(
    host: &Host,
    consensus: Consensus,
    own_svid: OwnSvid,
) -> Result<ServerConfigSource, StartError> {
    let trust = BundleTrustPolicy {
        bundles: Arc::new(CurrentBundle::new(consensus)),
        policy: VerificationPolicy::default(),
        authorizer: Authorizer::any(),
    };
    let clock = Arc::clone(&host.clock);
    let config = Arc::new(server_config(
        clock,
        Arc::new(own_svid),
        trust,
        ClientAuth::Optional,
    )?);
    Ok(Arc::new(move || Arc::clone(&config)))
}
