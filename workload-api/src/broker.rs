//! Identities of other workloads, for a program that acts on their behalf: a node's proxy, or an application platform
//! (SPIFFE Broker API).
//!
//! Each workload has a source of its own, which works as one for this process does:
//!
//! ```no_run
//! # async fn example() -> Result<(), Box<dyn std::error::Error>> {
//! use mintmark_workload_api::broker::{Broker, WorkloadReference};
//! use mintmark_workload_api::source::Settings;
//! use mintmark_workload_api::{Peers, X509Source};
//!
//! let agent = Peers::only("spiffe://example.org/spire/agent/join_token/node-1".parse()?);
//! let broker = Broker::new(X509Source::from_env().await?, agent, None)?;
//! let workload = broker.workload(WorkloadReference::process(4711)?)?;
//! let identity = X509Source::start(Settings::new(workload)).await?;
//! # Ok(())
//! # }
//! ```
//!
//! Always holds: what an agent sends for one workload is held by that workload's source alone, and dropped when the
//! workload ends; the own identity comes from the Workload API and never from here. Not here: what is done with the
//! identities: a broker that changes many workloads at once should spread that itself.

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
use crate::peers::Peers;
use crate::source::x509::X509Source;

pub mod endpoint;
pub(crate) mod presented_svid;
pub mod reference;

pub use self::endpoint::BrokerEndpoint;
use self::presented_svid::{LastRefusedSerial, PresentedSvid};
pub use self::reference::{ReferenceError, WorkloadReference};

/// How long connecting may take, the handshake included.
const CONNECT_LIMIT: Duration = Duration::from_secs(10);

/// A program that fetches identities of workloads from an agent. Clones are the same one.
#[derive(Debug, Clone)]
pub struct Broker {
    own_svid_source: X509Source,
    allowed_agents: Peers,
    endpoint: BrokerEndpoint,
    refused: LastRefusedSerial,
}

impl Broker {
    /// One that shows the identity of this source, and believes these agents only: whoever else answered there could hand
    /// out identities of its own. Without an address, `SPIFFE_BROKER_SOCKET` counts.
    ///
    /// # Errors
    /// When there is no valid address.
    pub fn new(
        own_svid_source: X509Source,
        allowed_agents: Peers,
        address: Option<&str>,
    ) -> Result<Self, EndpointError> {
        Ok(Self {
            own_svid_source,
            allowed_agents,
            endpoint: BrokerEndpoint::resolve(address)?,
            refused: LastRefusedSerial::default(),
        })
    }

    /// Where a source gets the identities of this workload. When the workload has ended, the source drops them and ends.
    ///
    /// # Errors
    /// [`EndpointError::OtherMachine`] for a process when the agent may be on another machine.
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

    /// Waits until there is another own SVID than the one that was refused (Broker Endpoint, section 6).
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

/// A workload as one broker knows it: give it to [`Settings`](crate::source::Settings).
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
    // TLS is ours, and the authority is not used for anything.
    let channel =
        tonic::transport::Endpoint::from_static("http://localhost").connect_timeout(CONNECT_LIMIT);
    match endpoint.clone() {
        BrokerEndpoint::Unix(path) => {
            let dial = tower::service_fn(move |_: Uri| {
                let (path, config) = (path.clone(), Arc::clone(&config));
                async move { secure(tokio::net::UnixStream::connect(path).await?, config).await }
            });
            channel.connect_with_connector(dial).await
        }
        BrokerEndpoint::Tcp(address) => {
            let dial = tower::service_fn(move |_: Uri| {
                let (address, config) = (address.clone(), Arc::clone(&config));
                async move { secure(tokio::net::TcpStream::connect(address).await?, config).await }
            });
            channel.connect_with_connector(dial).await
        }
    }
}

async fn secure<S: AsyncRead + AsyncWrite + Unpin>(
    stream: S,
    config: Arc<ClientConfig>,
) -> io::Result<TokioIo<TlsStream<S>>> {
    // A name has to be given. Nobody reads it: SPIFFE IDs count, and it is not sent.
    let name = ServerName::from(std::net::IpAddr::from([127, 0, 0, 1]));
    let stream = TlsConnector::from(config).connect(name, stream).await?;
    Ok(TokioIo::new(stream))
}
