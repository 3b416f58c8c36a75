//! Parses a request within fixed limits, without any cryptography.

use std::time::Duration;

use mintmark_proto::istio::auth::IstioCertificateRequest;
use prost_types::value::Kind;
use rustls_pki_types::CertificateSigningRequestDer;
use rustls_pki_types::pem::PemObject as _;

use crate::ProxyError;

/// The metadata key that a node proxy uses to specify the requested identity.
const IDENTITY_KEY: &str = "ImpersonatedIdentity";
const CLUSTER_LEN_MAX: usize = 253;
/// Minimum TTL. Shorter TTLs are rounded up, because proxies renew halfway through the validity period, which includes
/// the backdated portion.
const TTL_MIN: Duration = Duration::from_secs(60);

/// A well-formed request. It does not implement `Debug`, because it contains a token.
pub struct ProxyRequest<'a> {
    pub(crate) token: &'a str,
    pub(crate) cluster: &'a str,
    /// `None` means the caller's own identity.
    pub(crate) identity: Option<&'a str>,
    pub(crate) ttl_max: Duration,
    /// Not yet verified.
    pub csr: CertificateSigningRequestDer<'static>,
}

impl<'a> ProxyRequest<'a> {
    /// `header` returns the value of a request header.
    ///
    /// # Errors
    /// Fails if a header is missing or a field is malformed.
    pub fn parse(
        header: impl Fn(&'static str) -> Option<&'a str>,
        message: &'a IstioCertificateRequest,
    ) -> Result<Self, ProxyError> {
        let token = header("authorization").and_then(|value| value.strip_prefix("Bearer "));
        let token = token.map(str::trim).filter(|token| !token.is_empty());
        let token = token.ok_or(ProxyError::Token("the request has no bearer token"))?;
        let cluster = header("clusterid").filter(|name| name.len() <= CLUSTER_LEN_MAX);
        let cluster = cluster.ok_or_else(|| {
            let problem = "must name the cluster: set Istio's multiCluster.clusterName";
            ProxyError::invalid("the header ClusterID", problem)
        })?;
        let metadata = message.metadata.as_ref();
        let identity = metadata.and_then(|metadata| metadata.fields.get(IDENTITY_KEY));
        let identity = match identity.map(|value| &value.kind) {
            None => None,
            Some(Some(Kind::StringValue(id))) => Some(id.as_str()).filter(|id| !id.is_empty()),
            Some(_) => return Err(ProxyError::invalid(IDENTITY_KEY, "is not a string")),
        };
        let csr = CertificateSigningRequestDer::from_pem_slice(message.csr.as_bytes());
        let csr =
            csr.map_err(|_| ProxyError::invalid("csr", "is not a PEM CERTIFICATE REQUEST"))?;
        let ttl_max = match u64::try_from(message.validity_duration) {
            Ok(0) | Err(_) => Duration::MAX,
            Ok(seconds) => Duration::from_secs(seconds).max(TTL_MIN),
        };
        Ok(Self {
            token,
            cluster,
            identity,
            ttl_max,
            csr,
        })
    }
}
