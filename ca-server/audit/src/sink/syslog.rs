//! A receiver that sends each event's document as a syslog message (RFC 5424) over TLS (RFC 5425).
//!
//! Syslog has no acknowledgements, so each batch uses its own connection. A batch is considered delivered if the
//! receiver closes the connection after the sender does, and the receiver's host has acknowledged all data. Otherwise,
//! the batch is resent.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use mintmark_identity::tls::{SvidSource, client_certificate_resolver};
use mintmark_runtime::host::Host;
use mintmark_runtime::network::Address;
use mintmark_runtime::tls;
use mintmark_runtime::tls::failure::{TrustSource, explain_tls_failure};
use mintmark_runtime::tls::web::third_party_config;
use rustls::ClientConfig;
use rustls_pki_types::ServerName;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use super::endpoint::load_root_certificates;
use super::remote::{DeliveryError, RecordReceiver};
use super::view::SinkRecord;
use super::{SinkError, failed};

/// Timeout per batch, from connecting until the receiver closes the connection.
const TIMEOUT: Duration = Duration::from_secs(30);
/// The `log audit` facility, shifted into place for the priority value.
const AUDIT: u8 = 13 * 8;
/// Severities (RFC 5424 section 6.2.1).
const NOTICE: u8 = 5;
const WARNING: u8 = 4;
/// Maximum length of MSGID.
const MESSAGE_ID_MAX: usize = 32;

/// Sends leaves to a syslog server over TLS.
#[derive(Debug)]
pub struct SyslogReceiver {
    pub host: Host,
    pub address: Address,
    /// The name that the receiver's certificate must be valid for.
    pub tls_server_name: ServerName<'static>,
    /// PEM file with the CAs that the receiver is verified against.
    pub ca_file: PathBuf,
    /// The server's SVID, if it is presented as a client certificate.
    pub client_svid: Option<Arc<dyn SvidSource>>,
    /// The HOSTNAME field of each message.
    pub sender_hostname: String,
}

#[async_trait]
impl RecordReceiver for SyslogReceiver {
    async fn deliver(&self, _log: &str, records: &[SinkRecord]) -> Result<(), DeliveryError> {
        // Syslog cannot reject individual messages, so every error is temporary.
        let config = self.tls().map_err(DeliveryError::Temporary)?;
        let messages: String = records.iter().map(|record| self.frame(record)).collect();
        let sending = tokio::time::timeout(TIMEOUT, self.send(config, messages.as_bytes()));
        let sent = sending.await.unwrap_or_else(|_| {
            let message = "timed out waiting for it to read all data and close the connection";
            Err(io::Error::new(io::ErrorKind::TimedOut, message))
        });
        sent.map_err(|error| DeliveryError::Temporary(self.failed(error)))
    }
}

impl SyslogReceiver {
    fn tls(&self) -> Result<ClientConfig, SinkError> {
        let roots = load_root_certificates(&*self.host.disk, &self.ca_file)?;
        let config = third_party_config(&self.host, &self.address, Some(roots));
        let mut config = config.map_err(|error| failed(&self.ca_file, error))?;
        if let Some(svid) = &self.client_svid {
            if svid.svid().is_none() {
                return Err(self.failed("this server has no SVID to authenticate with yet"));
            }
            config.client_auth_cert_resolver = client_certificate_resolver(Arc::clone(svid));
        }
        Ok(config)
    }

    async fn send(&self, config: ClientConfig, messages: &[u8]) -> io::Result<()> {
        let (stream, arrival) = self
            .host
            .network
            .connect_with_delivery_tracker(&self.address)
            .await?;
        let name = self.tls_server_name.clone();
        let mut stream = tls::connect(stream, Arc::new(config), name, TIMEOUT)
            .await
            .map_err(|error| {
                explain_tls_failure(error, &self.host, &self.address, TrustSource::Configured)
            })?
            .stream;
        stream.write_all(messages).await?;
        stream.shutdown().await?;
        match stream.read(&mut [0; 1]).await {
            Ok(0) => {}
            // Some receivers close the connection without a TLS close_notify.
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => {}
            Ok(_) => {
                let message = "it sent a response, so it is not a syslog receiver";
                return Err(io::Error::new(io::ErrorKind::InvalidData, message));
            }
            Err(error) => return Err(error),
        }
        arrival.wait_until_delivered().await
    }

    /// Formats a message with its length prefix.
    fn frame(&self, record: &SinkRecord) -> String {
        let severity = if record.is_denied { WARNING } else { NOTICE };
        let priority = AUDIT.saturating_add(severity);
        let (time, server) = (&record.time, &self.sender_hostname);
        let id: String = record.action.chars().take(MESSAGE_ID_MAX).collect();
        let message = format!(
            "<{priority}>1 {time} {server} mintmark - {id} - {}",
            record.json
        );
        format!("{} {message}", message.len())
    }

    fn failed(&self, source: impl Into<Box<dyn std::error::Error + Send + Sync>>) -> SinkError {
        SinkError::Failed {
            resource: format!("the syslog receiver {}", self.address),
            source: source.into(),
        }
    }
}
