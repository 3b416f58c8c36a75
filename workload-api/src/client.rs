//! A low-level client for the Workload API.
//!
//! Every request carries the security header, and every response is validated before it is returned (SPIFFE Workload
//! API, sections 4 and 5).

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use hyper_util::rt::TokioIo;
use mintmark_identity::secret::SecretBytes;
use mintmark_identity::spiffe_id::SpiffeId;
use mintmark_identity::trust_domain::TrustDomain;
use tonic::metadata::MetadataValue;
use tonic::transport::{Channel, Uri};

use self::service::Service;
use crate::broker::presented_svid::PresentedSvid;
use crate::broker::reference::WorkloadReference;
use crate::endpoint::Endpoint;
use crate::error::ClientError;

pub mod jwt;
mod service;
pub mod x509;

/// Response parsers, exposed only for the fuzzer and its seeds.
#[doc(hidden)]
pub mod answers {
    pub use super::jwt::{claims, jwt_bundles, token};
    pub use super::x509::{update, x509_bundles};
}

const CONNECT_LIMIT: Duration = Duration::from_secs(5);
/// Detects a dead remote host within a minute. This uses TCP keepalives because gRPC servers that allow one ping every
/// five minutes treat more frequent pings as abuse.
const PROBE_AFTER: Duration = Duration::from_secs(30);
const PROBE_INTERVAL: Duration = Duration::from_secs(10);
const PROBES: u32 = 3;
/// Timeout for unary calls. Streams have no timeout, because an agent sends nothing until it has issued the identity.
const ANSWER_LIMIT: Duration = Duration::from_secs(30);
/// Maximum length of a hint in bytes (Workload API, section 8).
const HINT_MAX: usize = 1_024;
/// Maximum message size, enough for a thousand ML-DSA SVIDs with their bundles during a CA rotation.
const MESSAGE_MAX: usize = 48 * 1024 * 1024;
const _: () = assert!(mintmark_proto::size_limits::RESPONSE_BYTES_MAX <= MESSAGE_MAX);

/// An interceptor that sets `workload.spiffe.io: true` on every request (Workload Endpoint, section 3).
#[derive(Debug, Clone, Copy)]
pub struct SecurityHeader;

impl tonic::service::Interceptor for SecurityHeader {
    fn call(
        &mut self,
        mut request: tonic::Request<()>,
    ) -> Result<tonic::Request<()>, tonic::Status> {
        request
            .metadata_mut()
            .insert("workload.spiffe.io", MetadataValue::from_static("true"));
        Ok(request)
    }
}

/// A connection to a Workload API. Clones share it.
#[derive(Debug, Clone)]
pub struct Client {
    service: Service,
}

impl Client {
    /// Connects to the local agent.
    ///
    /// # Errors
    /// [`ClientError::NoAgent`] if the connection fails, or [`ClientError::NotLocal`] for a remote `tcp` address.
    pub async fn connect(endpoint: &Endpoint) -> Result<Self, ClientError> {
        check_local(endpoint)?;
        Self::connect_unencrypted(endpoint).await
    }

    /// Connects to any address, including a remote one. Private keys are sent in plaintext, so use this only on a
    /// network that encrypts its traffic.
    ///
    /// # Errors
    /// [`ClientError::NoAgent`] if the connection fails.
    pub async fn connect_unencrypted(endpoint: &Endpoint) -> Result<Self, ClientError> {
        let channel = connect(endpoint)
            .await
            .map_err(|cause| ClientError::NoAgent {
                endpoint: endpoint.to_string(),
                cause,
            })?;
        Ok(Self::over(channel))
    }

    /// Creates a client from an existing channel, such as a simulated one.
    pub fn over(channel: Channel) -> Self {
        let service = Service::workload_api(channel);
        Self { service }
    }

    /// Creates a client that acts for another workload over a connection to a Broker API.
    pub(crate) fn for_workload(
        channel: Channel,
        workload: WorkloadReference,
        presented_svid: PresentedSvid,
    ) -> Self {
        let service = Service::broker_api(channel, workload, presented_svid);
        Self { service }
    }
}

fn check_local(endpoint: &Endpoint) -> Result<(), ClientError> {
    if endpoint.is_local() {
        return Ok(());
    }
    Err(ClientError::NotLocal {
        endpoint: endpoint.to_string(),
    })
}

#[expect(
    clippy::disallowed_types,
    reason = "applications link this crate without our runtime; a simulator passes its own channel"
)]
async fn connect(endpoint: &Endpoint) -> Result<Channel, tonic::transport::Error> {
    match endpoint {
        Endpoint::Tcp(address) => {
            tonic::transport::Endpoint::from_shared(format!("http://{address}"))?
                .connect_timeout(CONNECT_LIMIT)
                .tcp_keepalive(Some(PROBE_AFTER))
                .tcp_keepalive_interval(Some(PROBE_INTERVAL))
                .tcp_keepalive_retries(Some(PROBES))
                .connect()
                .await
        }
        Endpoint::Unix(path) => {
            let path = path.clone();
            // The URI's authority is unused, because the connector already has the socket path.
            tonic::transport::Endpoint::from_static("http://localhost")
                .connect_timeout(CONNECT_LIMIT)
                .connect_with_connector(tower::service_fn(move |_: Uri| {
                    let path = path.clone();
                    async move {
                        tokio::net::UnixStream::connect(path)
                            .await
                            .map(TokioIo::new)
                    }
                }))
                .await
        }
    }
}

/// Awaits a unary call with a timeout.
async fn answer<T>(call: impl Future<Output = Result<T, ClientError>>) -> Result<T, ClientError> {
    let answer = tokio::time::timeout(ANSWER_LIMIT, call).await;
    answer.unwrap_or(Err(ClientError::Timeout(ANSWER_LIMIT)))
}

/// Keeps only the first entry for each hint (Workload API, sections 5.2.1 and 6.2.1), and all entries without a hint.
fn first_of_each_hint<T>(entries: Vec<T>, hint: impl Fn(&T) -> &str) -> Vec<T> {
    let mut seen = BTreeSet::new();
    entries
        .into_iter()
        .filter(|entry| hint(entry).is_empty() || seen.insert(hint(entry).to_owned()))
        .collect()
}

fn checked_hint(hint: String) -> Result<String, ClientError> {
    if hint.len() > HINT_MAX {
        let reason = format!("has {} bytes, more than {HINT_MAX}", hint.len());
        return Err(ClientError::malformed("hint", reason));
    }
    Ok(hint)
}

/// The DER-encoded X.509 authorities of one trust domain.
pub type X509Authorities = Vec<Vec<u8>>;

/// Splits concatenated DER certificates.
pub(crate) fn split_der(field: &'static str, bytes: &[u8]) -> Result<Vec<Vec<u8>>, ClientError> {
    let mut certificates = Vec::new();
    let mut rest = bytes;
    while !rest.is_empty() {
        let length = der_length(rest)
            .filter(|length| *length <= rest.len())
            .ok_or_else(|| ClientError::malformed(field, "not a sequence of DER certificates"))?;
        let (one, tail) = rest.split_at(length);
        certificates.push(one.to_vec());
        rest = tail;
    }
    Ok(certificates)
}

/// Length of the DER SEQUENCE at the start of `bytes`, header included.
fn der_length(bytes: &[u8]) -> Option<usize> {
    let (&tag, rest) = bytes.split_first()?;
    if tag != 0x30 {
        return None;
    }
    let (&first, rest) = rest.split_first()?;
    if first < 0x80 {
        return Some(usize::from(first).saturating_add(2));
    }
    let count = usize::from(first & 0x7f);
    if count == 0 || count > 4 {
        return None;
    }
    let content = rest
        .get(..count)?
        .iter()
        .fold(0_usize, |sum, byte| (sum << 8) | usize::from(*byte));
    content.checked_add(2)?.checked_add(count)
}

fn authorities(
    field: &'static str,
    bundles: &BTreeMap<String, Vec<u8>>,
) -> Result<BTreeMap<TrustDomain, X509Authorities>, ClientError> {
    bundles
        .iter()
        .map(|(id, der)| Ok((trust_domain(field, id)?, split_der(field, der)?)))
        .collect()
}

/// Bundles are keyed by the SPIFFE ID of their trust domain.
fn trust_domain(field: &'static str, id: &str) -> Result<TrustDomain, ClientError> {
    let id: SpiffeId = id
        .parse()
        .map_err(|e| ClientError::malformed_spiffe_id(field, &e))?;
    if id.has_path() {
        return Err(ClientError::malformed(
            field,
            format!("{id} is not a trust domain"),
        ));
    }
    Ok(id.trust_domain().clone())
}

fn private_key(bytes: Vec<u8>) -> Result<SecretBytes, ClientError> {
    if bytes.is_empty() {
        return Err(ClientError::malformed("x509_svid_key", "is empty"));
    }
    Ok(SecretBytes::new(bytes))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_agent_on_another_machine_is_refused_before_anything_is_sent() {
        let check = |address: &str| check_local(&address.parse().unwrap());
        assert!(check("unix:///run/x.sock").is_ok() && check("tcp://127.0.0.1:80").is_ok());
        let refused = check("tcp://192.0.2.1:80").unwrap_err();
        assert!(!refused.is_retryable() && !refused.is_no_identity());
        assert!(refused.to_string().contains("unencrypted"), "{refused}");
    }

    #[test]
    fn concatenated_certificates_are_split_at_their_lengths() {
        let one = [0x30, 0x02, 1, 2];
        let mut long = vec![0x30, 0x82, 0x01, 0x00];
        long.extend([7_u8; 256]);
        let joined = [&one[..], &long, &one].concat();
        let parts = split_der("f", &joined).unwrap();
        assert_eq!(parts, vec![one.to_vec(), long, one.to_vec()]);
        assert!(split_der("f", &[]).unwrap().is_empty());
    }

    #[test]
    fn wla_n7_pem_or_cut_off_bytes_are_refused() {
        for bytes in [
            &b"-----BEGIN CERTIFICATE-----"[..],
            &[0x30, 0x05, 1],
            &[0x30],
            &[0x30, 0x80, 0, 0],
            &[0x30, 0x85, 1, 1, 1, 1, 1],
        ] {
            assert!(split_der("f", bytes).is_err(), "{bytes:?}");
        }
    }
}
