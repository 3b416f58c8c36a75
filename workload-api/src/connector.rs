//! The transport that a source uses to reach the agent.
//!
//! [`Endpoint`] is the standard [`Connector`], and simulators and tests can supply custom implementations. Each call
//! opens a new connection, so a broken connection is never reused.

use std::fmt;
use std::pin::Pin;

use crate::client::Client;
use crate::endpoint::Endpoint;
use crate::error::ClientError;

/// A future that resolves to a connected client.
pub type Connecting<'a> = Pin<Box<dyn Future<Output = Result<Client, ClientError>> + Send + 'a>>;

/// Opens connections to one agent.
pub trait Connector: Send + Sync + fmt::Debug {
    /// Opens a new connection. A source calls this again whenever it loses its connection.
    fn connect(&self) -> Connecting<'_>;
}

impl Connector for Endpoint {
    fn connect(&self) -> Connecting<'_> {
        Box::pin(Client::connect(self))
    }
}

/// A connector that allows the agent to be on another host. Private keys are sent in plaintext, so use this only on a
/// network that encrypts its traffic.
///
/// ```
/// use mintmark_workload_api::connector::UnencryptedConnector;
/// use mintmark_workload_api::source::Settings;
///
/// let settings = Settings::new(UnencryptedConnector("tcp://192.0.2.1:8000".parse()?));
/// # Ok::<(), mintmark_workload_api::endpoint::EndpointError>(())
/// ```
#[derive(Debug, Clone)]
pub struct UnencryptedConnector(pub Endpoint);

/// The name of [`UnencryptedConnector`] in release 0.3.
pub use self::UnencryptedConnector as Unencrypted;

impl Connector for UnencryptedConnector {
    fn connect(&self) -> Connecting<'_> {
        Box::pin(Client::connect_unencrypted(&self.0))
    }
}
