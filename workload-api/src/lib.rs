//! SPIFFE identities for Rust services: mutual TLS and JWT authentication, with keys that rotate automatically.
//!
//! The library gets its certificates and tokens (*SVIDs*) and the trusted roots (*bundles*) from a local agent, through the SPIFFE
//! Workload API. It works with Mintmark's agent and SPIRE's, and runs on tokio.
//!
//! # Set up
//!
//! Register your workload with the CA, and set `SPIFFE_ENDPOINT_SOCKET` to the agent's address, such as
//! `unix:///tmp/spire-agent/public/api.sock`. For development, `mintmark dev` starts an agent and prints its address.
//!
//! | Feature | Provides |
//! |--|--|
//! | `axum` | [`MutualTls::bind`], and the extractors [`PeerId`] and [`PeerJwt`] |
//! | `tonic` | [`MutualTls::bind`], [`MutualTls::channel`], [`PeerId::of`] and [`PeerJwt::of`] |
//! | `reqwest` | [`MutualTls::http_client`] |
//! | `testing` | [A fake agent](testing) for your tests |
//! | `aws-lc-rs` (default) | TLS by AWS-LC, with post-quantum key exchange and ML-DSA |
//!
//! **If your application uses rustls with ring, set `default-features = false`,** because rustls has no default provider when two are
//! enabled. TLS then uses your application's provider, and panics if there is none. AWS-LC still verifies certificates and tokens.
//!
//! [`types`] re-exports the types of other crates that appear in signatures.
//!
//! # Authorize peers
//!
//! Every server and client must state whom it accepts. Clients send the host name (SNI) for proxies that route by it, but never check it.
//!
//! ```
//! use mintmark_workload_api::AllowedPeers;
//!
//! let one = AllowedPeers::only("spiffe://example.org/web".parse()?);
//! let namespace = AllowedPeers::under("spiffe://example.org/ns/payments".parse()?);
//! let partners = AllowedPeers::members_of_any(["a.example".parse()?, "b.example".parse()?]);
//! let own = "example.org".parse()?;
//! let probes = AllowedPeers::matching(move |id| id.is_member_of(&own) && id.path().ends_with("/probe"));
//!
//! let all = one.or(namespace).or(partners).or(probes);
//! assert!(all.admits(&"spiffe://example.org/ns/payments/sa/api".parse()?));
//! assert!(!all.admits(&"spiffe://example.org/ns/payments-test".parse()?));
//! # anyhow::Ok(())
//! ```
//!
//! To accept another trust domain, the workload's registration entry must also federate with it.
//!
//! # HTTP with axum and reqwest
//!
//! ```no_run
//! use axum::{Router, routing::get};
//! use mintmark_workload_api::{AllowedPeers, PeerId, X509Source};
//!
//! # async fn example() -> anyhow::Result<()> {
//! let clients = AllowedPeers::under("spiffe://example.org/ns/payments".parse()?);
//! let tls = X509Source::from_env().await?.mutual_tls(clients);
//! let app = Router::new().route("/", get(async |PeerId(id)| format!("hello, {id}")));
//! tls.bind("0.0.0.0:8443").await?.serve(app).await;
//! # Ok(()) }
//! ```
//!
//! [`Server`](adapters::Server) also has an idle timeout, graceful shutdown with a deadline, and axum's `ConnectInfo<SocketAddr>`.
//! This client calls it:
//!
//! ```no_run
//! # use mintmark_workload_api::{AllowedPeers, X509Source};
//! # async fn example() -> anyhow::Result<()> {
//! let web = AllowedPeers::only("spiffe://example.org/web".parse()?);
//! let client = X509Source::from_env().await?.mutual_tls(web).http_client()?;
//! let greeting = client.get("https://web:8443/").send().await?.text().await?;
//! # Ok(()) }
//! ```
//!
//! [`HttpClient`](adapters::HttpClient) sends reqwest's requests and returns its responses, but manages the connections itself. If you
//! need a `reqwest::Client`, for redirects, proxies or cookies, pass [`MutualTls::client_config`] to its `tls_backend_preconfigured`.
//! That method needs reqwest's `rustls` feature. Also set `https_only(true)`, or an `http` URL or redirect bypasses authentication.
//! A revocation does not close that client's open connections.
//!
//! # gRPC with tonic
//!
//! ```no_run
//! use mintmark_workload_api::{MutualTls, PeerId};
//! use tonic::{Request, Response, Status, service::Routes};
//! # use tonic_health::pb::{HealthCheckRequest, health_client::HealthClient};
//!
//! # async fn example(tls: MutualTls) -> anyhow::Result<()> {
//! # let (_, health_server) = tonic_health::server::health_reporter();
//! // The server:
//! tls.bind("0.0.0.0:8443").await?.serve(Routes::new(health_server)).await;
//!
//! // One of its methods:
//! async fn greet(request: Request<()>) -> Result<Response<String>, Status> {
//!     Ok(Response::new(format!("hello, {}", PeerId::of(&request)?)))
//! }
//!
//! // The client:
//! let mut client = HealthClient::new(tls.channel("https://web:8443")?);
//! client.check(HealthCheckRequest::default()).await?;
//! # Ok(()) }
//! ```
//!
//! Wrap `Routes` in Tower layers for timeouts and concurrency limits. Like tonic's server, this one turns their errors into statuses,
//! enforces the caller's deadline, and does not limit concurrent streams. `Routes::into_axum_router` lets HTTP and gRPC share a port.
//!
//! # Other protocols
//!
//! [`MutualTls::listen`] and [`MutualTls::connect`] return byte streams. [`MutualTls::server_config`] and
//! [`MutualTls::client_config`] return rustls configurations for other libraries.
//!
//! ```no_run
//! # use tokio::io::AsyncWriteExt;
//! # async fn example(tls: mintmark_workload_api::MutualTls) -> anyhow::Result<()> {
//! let mut connection = tls.supervised().connect("queue:5671").await?;
//! connection.write_all(b"hello").await?;
//! connection.retiring().await; // time to open a new connection
//! # Ok(()) }
//! ```
//!
//! # Rotation and revocation
//!
//! Every handshake uses the latest SVID and bundles, with TLS 1.3 and without session resumption. The adapters, and
//! [supervised](MutualTls::supervised) streams, also act on open connections:
//!
//! | Event | The connection |
//! |--|--|
//! | It has used 70% to 90% of the time until either SVID expires | Retires |
//! | This process gets an SVID under another root, as it does before a planned revocation | Retires |
//! | The peer still uses the root that this process has just left | Retires after a second |
//! | The peer's SVID expires | Closes |
//! | The peer's root leaves the bundle, or the agent has denied this process for five seconds | Retires, and closes within a second |
//! | An SVID is renewed, or the agent restarts or denies this process briefly | Stays open |
//!
//! When a connection retires, running requests continue, and new ones use a new connection. A request fails if it is still running
//! when the connection closes, so **clients must be able to reopen long-lived streams**. The channel reports this as `Unavailable`.
//! A handler can end its stream in time by waiting for the request extension [`Retiring`](adapters::Retiring).
//!
//! `mintmark authority rotate` revokes the old root as early as five seconds after the last renewal. Requests of up to two seconds finish,
//! even if the peer uses another library. They get only half a second if such a peer is in another trust domain, or renews over ten minutes
//! after this process (one minute, if this process was due for renewal anyway). With `--keep-old`, no request is cut.
//!
//! # JWTs
//!
//! Use JWT-SVIDs when a proxy terminates TLS between the caller and the service. Anyone who holds a token can use it until it expires,
//! so give each service its own audience.
//!
//! ```no_run
//! use axum::{Router, routing::get};
//! use mintmark_workload_api::{AllowedPeers, AttachJwtLayer, Audience, JwtSource, PeerJwt, RequireJwtLayer};
//!
//! # async fn example(tls: mintmark_workload_api::MutualTls) -> anyhow::Result<()> {
//! let (tokens, audience) = (JwtSource::from_env().await?, Audience::new(["web"])?);
//!
//! // The server:
//! let orders = AllowedPeers::only("spiffe://example.org/orders".parse()?);
//! let hello = async |PeerJwt(token)| format!("{} of {:?}", token.spiffe_id, token.claims.get("team"));
//! let app: Router = Router::new()
//!     .route("/", get(hello))
//!     .layer(RequireJwtLayer::new(tokens.clone(), audience.clone(), orders));
//!
//! // The clients:
//! let jwt = AttachJwtLayer::new(tokens, audience);
//! let http = tls.http_client()?.with_jwt(jwt.clone());
//! let grpc = tls.channel("https://web:8443")?.with_jwt(jwt.clone());
//!
//! // Any other client, for each request:
//! let authorization = jwt.header_value().await?;
//! # Ok(()) }
//! ```
//!
//! Both are Tower layers, so they also work without the adapters, such as in tonic's `Server::layer`. [`RequireJwtLayer`] verifies
//! tokens locally, once at the start of each request. [`AttachJwtLayer`] refreshes its token on use, and keeps it while the agent is
//! unavailable, until it is about to expire. A request without a cached token waits five seconds for the agent to return.
//! A federated trust domain chooses its own claims, so check `spiffe_id` before you rely on one.
//!
//! # Several identities
//!
//! A process gets one SVID for each matching registration entry, and uses the first. Select another with [`X509Source::with_hint`]
//! and [`AttachJwtLayer::with_hint`]. A proxy can fetch the identities of other workloads through the [`broker`] module.
//!
//! # Outages and diagnostics
//!
//! A source waits up to 30 seconds for its first update. Afterwards it reconnects automatically, and serves its last SVID until that
//! expires. Create one source per process, and clone it.
//!
//! | To | Use |
//! |--|--|
//! | Change the address, timeout or backoff | [`source::Settings`] |
//! | Check health | [`X509Source::svid`] and [`X509Source::problem`] |
//! | React to updates | [`X509Source::watch`] |
//! | Make single calls to the agent | [`client`] |
//! | See why a peer was rejected | A `tracing` subscriber. Failed handshakes and invalid tokens are logged at the debug level |
#![cfg_attr(
    not(all(
        feature = "axum",
        feature = "tonic",
        feature = "reqwest",
        feature = "testing"
    )),
    allow(
        rustdoc::broken_intra_doc_links,
        reason = "the guide covers all features"
    )
)]

pub mod adapters;
pub mod authorization;
pub mod backoff;
pub mod broker;
pub mod client;
pub mod connector;
pub mod endpoint;
pub mod error;
pub mod jwt_layers;
pub mod limits;
pub mod mutual_tls;
mod peers;
pub mod source;
#[cfg(feature = "testing")]
pub mod testing;
pub mod types;

pub use mintmark_identity::spiffe_id::SpiffeId;
pub use mintmark_identity::svid::jwt::Audience;
pub use mintmark_identity::trust_domain::TrustDomain;
pub use rustls;

#[cfg(any(feature = "axum", feature = "tonic"))]
pub use crate::adapters::{PeerId, PeerJwt};
pub use crate::error::Error;
pub use crate::jwt_layers::{AttachJwtLayer, RequireJwtLayer};
pub use crate::mutual_tls::{Connection, Listener, MutualTls};
pub use crate::peers::AllowedPeers;
/// The name of [`AllowedPeers`] in release 0.3.
pub use crate::peers::AllowedPeers as Peers;
pub use crate::source::jwt::JwtSource;
pub use crate::source::x509::X509Source;

#[cfg(doctest)]
#[doc = include_str!("../README.md")]
struct Readme;
