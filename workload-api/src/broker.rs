//! A client of the SPIFFE Broker API, which lets a node proxy or an application platform fetch identities on behalf of
//! other workloads.
//!
//! Each workload gets its own source, which behaves like a source for the current process:
//!
//! ```no_run
//! # async fn example() -> Result<(), Box<dyn std::error::Error>> {
//! use mintmark_workload_api::broker::{Broker, WorkloadReference};
//! use mintmark_workload_api::source::Settings;
//! use mintmark_workload_api::{AllowedPeers, X509Source};
//!
//! let agent = AllowedPeers::only("spiffe://example.org/spire/agent/join_token/node-1".parse()?);
//! let broker = Broker::new(X509Source::from_env().await?, agent, None)?;
//! let workload = broker.workload(WorkloadReference::process(4711)?)?;
//! let identity = X509Source::start(Settings::new(workload)).await?;
//! # Ok(())
//! # }
//! ```
//!
//! A workload's SVIDs are held only by that workload's source and are dropped when the workload exits. The broker's own
//! identity always comes from the Workload API. A broker that updates many workloads at once should stagger those
//! updates itself.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use hyper_util::rt::TokioIo;
use rustls::ClientConfig;
use rustls_pki_types::ServerName;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use tonic::transport::{Channel, Uri};

use crate::client::Client;
use crate::connector::{Connecting, Connector};
use crate::endpoint::EndpointError;
use crate::error::ClientError;
use crate::mutual_tls::{no_server_name, server_name};
use crate::peers::AllowedPeers;
use crate::source::x509::X509Source;

pub mod endpoint;
pub(crate) mod presented_svid;
pub mod reference;

pub use self::endpoint::BrokerEndpoint;
use self::presented_svid::{LastRefusedSerial, PresentedSvid};
pub use self::reference::{ReferenceError, WorkloadReference};

/// Timeout for connecting, including the TLS handshake.
const CONNECT_LIMIT: Duration = Duration::from_secs(10);

/// A client that fetches other workloads' identities from an agent. Clones share their state.
#[derive(Debug, Clone)]
pub struct Broker {
    own_svid_source: X509Source,
    allowed_agents: AllowedPeers,
    endpoint: BrokerEndpoint,
    refused: LastRefusedSerial,
}

impl Broker {
    /// Creates a broker that authenticates with `own_svid_source` and trusts only `allowed_agents`. Without this
    /// restriction, any process listening at the address could serve identities of its choosing.
    ///
    /// If `address` is `None`, it is read from `SPIFFE_BROKER_SOCKET`.
    ///
    /// # Errors
    /// If the address is missing or invalid.
    pub fn new(
        own_svid_source: X509Source,
        allowed_agents: AllowedPeers,
        address: Option<&str>,
    ) -> Result<Self, EndpointError> {
        Ok(Self {
            own_svid_source,
            allowed_agents,
            endpoint: BrokerEndpoint::resolve(address)?,
            refused: LastRefusedSerial::default(),
        })
    }

    /// Returns a connector for this workload's identities. When the workload exits, its source drops them and stops.
    ///
    /// # Errors
    /// [`EndpointError::OtherMachine`] if the workload is a process and the agent may be on another host.
    pub fn workload(&self, workload: WorkloadReference) -> Result<BrokeredWorkload, EndpointError> {
        if workload.is_local() && !self.endpoint.is_local() {
            return Err(EndpointError::OtherMachine);
        }
        let broker = self.clone();
        Ok(BrokeredWorkload { broker, workload })
    }

    async fn connect(&self, workload: &WorkloadReference) -> Result<Client, ClientError> {
        let presented_svid = self.acceptable_svid().await;
        let tls = self
            .own_svid_source
            .mutual_tls(self.allowed_agents.clone())
            .protocols(["h2"]);
        let channel = match tls.client_config() {
            Ok(config) => open(&self.endpoint, Arc::new(config)).await,
            Err(error) => return Err(ClientError::Unavailable(error.to_string())),
        };
        let channel = channel.map_err(|cause| ClientError::NoAgent {
            endpoint: self.endpoint.to_string(),
            cause,
        })?;
        Ok(Client::for_workload(
            channel,
            workload.clone(),
            presented_svid,
        ))
    }

    /// Waits until the broker has an SVID other than the most recently rejected SVID (Broker Endpoint, section 6).
    async fn acceptable_svid(&self) -> PresentedSvid {
        let mut changes = self.own_svid_source.watch();
        loop {
            let serial = self
                .own_svid_source
                .svid()
                .ok()
                .map(|svid| svid.serial().to_owned());
            let is_refused = serial.is_some() && self.refused.matches_serial(&serial);
            if !is_refused || changes.next().await.is_none() {
                let refused = self.refused.clone();
                return PresentedSvid { serial, refused };
            }
        }
    }
}

/// A connector for one brokered workload. Pass it to [`Settings`](crate::source::Settings).
#[derive(Debug, Clone)]
pub struct BrokeredWorkload {
    broker: Broker,
    workload: WorkloadReference,
}

impl Connector for BrokeredWorkload {
    fn connect(&self) -> Connecting<'_> {
        Box::pin(self.broker.connect(&self.workload))
    }
}

#[expect(
    clippy::disallowed_types,
    reason = "applications link this crate without our runtime"
)]
async fn open(
    endpoint: &BrokerEndpoint,
    config: Arc<ClientConfig>,
) -> Result<Channel, tonic::transport::Error> {
    // The connector handles TLS, and the URI's authority is unused.
    let channel =
        tonic::transport::Endpoint::from_static("http://localhost").connect_timeout(CONNECT_LIMIT);
    match endpoint.clone() {
        BrokerEndpoint::Unix(path) => {
            let dial = tower::service_fn(move |_: Uri| {
                let (path, config) = (path.clone(), Arc::clone(&config));
                async move {
                    secure(
                        tokio::net::UnixStream::connect(path).await?,
                        no_server_name(),
                        config,
                    )
                    .await
                }
            });
            channel.connect_with_connector(dial).await
        }
        BrokerEndpoint::Tcp(address) => {
            let dial = tower::service_fn(move |_: Uri| {
                let (address, config) = (address.clone(), Arc::clone(&config));
                let name = server_name(&address);
                async move { secure(tokio::net::TcpStream::connect(address).await?, name, config).await }
            });
            channel.connect_with_connector(dial).await
        }
    }
}

async fn secure<S: AsyncRead + AsyncWrite + Unpin>(
    stream: S,
    name: ServerName<'static>,
    config: Arc<ClientConfig>,
) -> io::Result<TokioIo<TlsStream<S>>> {
    let stream = TlsConnector::from(config).connect(name, stream).await?;
    Ok(TokioIo::new(stream))
}
