//! rustls configurations for TLS with X.509-SVIDs.
//!
//! Certificates are verified solely by `svid::x509::verify`; host names and addresses are ignored. The SVID, bundles
//! and time are read on every handshake, so rotation needs no new configuration or listener. Only TLS 1.3 is enabled,
//! and X25519MLKEM768 is the preferred key exchange. Resumption and tickets are disabled, because a resumed session
//! would bypass the verifier. Clients still send the host name (SNI), because proxies that pass TLS through route by it.

mod current_svid;
pub mod unverified_client;
mod verifier;

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use rustls::client::{ResolvesClientCert, Resumption};
use rustls::crypto::CryptoProvider;
use rustls::server::{NoServerSessionStorage, ResolvesServerCert};
use rustls::time_provider::TimeProvider;
use rustls::version::TLS13;
use rustls::{ClientConfig, NamedGroup, ServerConfig};
use rustls_pki_types::UnixTime;

use crate::bundle::BundleSet;
use crate::clock::Clock;
use crate::cluster_trust::ClusterAuthorities;
use crate::spiffe_id::SpiffeId;
use crate::svid::x509::peer_certificate::VerifiedPeer;
use crate::svid::x509::verify::VerificationPolicy;
use crate::svid::x509::x509_svid::X509Svid;

use current_svid::CurrentSvid;
use verifier::ChainVerifier;

pub use verifier::{PeerRejected, PeerVerification};

/// Supplies the local SVID. Queried on every handshake.
pub trait SvidSource: Send + Sync + fmt::Debug {
    /// The SVID to present now, if there is one.
    fn svid(&self) -> Option<Arc<X509Svid>>;

    /// The SVID that a server presents instead to a client that accepts only ML-DSA-65.
    fn post_quantum_svid(&self) -> Option<Arc<X509Svid>> {
        None
    }
}

/// Supplies the trust bundles. Queried on every handshake.
pub trait BundleSource: Send + Sync + fmt::Debug {
    /// Returns the current trust bundles.
    fn bundles(&self) -> Arc<BundleSet>;
}

/// Supplies the authorities that the cluster trusts. Queried on every handshake.
pub trait ClusterAuthoritiesSource: Send + Sync + fmt::Debug {
    /// Returns the currently trusted authorities, or `None` if they are not known yet.
    fn cluster_authorities(&self) -> Option<Arc<ClusterAuthorities>>;
}

/// Supplies the certificates of the trust-domain key. Queried on every handshake between servers.
pub trait TrustDomainKeySource: Send + Sync + fmt::Debug {
    /// Returns the DER certificates: normally one, and two during a key rotation.
    fn trust_domain_certificates(&self) -> Arc<Vec<Vec<u8>>>;

    /// Returns false if the server that was dialled presents a key that is no longer its own. Callers are checked on
    /// every request instead.
    fn accepts_server(&self, _peer: &VerifiedPeer) -> bool {
        true
    }
}

impl SvidSource for Arc<X509Svid> {
    fn svid(&self) -> Option<Arc<X509Svid>> {
        Some(Self::clone(self))
    }
}

impl BundleSource for Arc<BundleSet> {
    fn bundles(&self) -> Arc<BundleSet> {
        Self::clone(self)
    }
}

impl ClusterAuthoritiesSource for Arc<ClusterAuthorities> {
    fn cluster_authorities(&self) -> Option<Arc<ClusterAuthorities>> {
        Some(Self::clone(self))
    }
}

impl TrustDomainKeySource for Arc<Vec<Vec<u8>>> {
    fn trust_domain_certificates(&self) -> Arc<Vec<Vec<u8>>> {
        Self::clone(self)
    }
}

/// Decides which authenticated peers are allowed.
#[derive(Clone)]
pub struct Authorizer(Arc<dyn Fn(&SpiffeId) -> bool + Send + Sync>);

impl Authorizer {
    /// Allows the peers that `is_allowed` accepts. It is called after all other verification.
    #[must_use]
    pub fn new(is_allowed: impl Fn(&SpiffeId) -> bool + Send + Sync + 'static) -> Self {
        Self(Arc::new(is_allowed))
    }

    /// Allows every peer with a valid SVID.
    #[must_use]
    pub fn any() -> Self {
        Self::new(|_| true)
    }

    /// Allows only this identity.
    #[must_use]
    pub fn exactly(id: SpiffeId) -> Self {
        Self::new(move |other| *other == id)
    }

    /// Returns true if this identity is allowed.
    #[must_use]
    pub fn allows(&self, id: &SpiffeId) -> bool {
        (self.0)(id)
    }
}

impl fmt::Debug for Authorizer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Authorizer(..)")
    }
}

/// Whether a server requires a client certificate.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ClientAuth {
    /// The certificate is optional, but must verify if presented.
    Optional,
    /// Clients without a certificate are rejected.
    Required,
}

/// Verifies a peer's SVID against trust bundles.
#[derive(Debug, Clone)]
pub struct BundleTrustPolicy {
    /// The trusted bundles.
    pub bundles: Arc<dyn BundleSource>,
    /// Additional verification requirements.
    pub policy: VerificationPolicy,
    /// The allowed peers.
    pub authorizer: Authorizer,
}

/// Verifies a peer by the authority that signed its SVID. Used between servers, agents and operator tools.
#[derive(Debug, Clone)]
pub struct ClusterAuthoritiesPolicy {
    /// The authorities that the cluster trusts.
    pub trust: Arc<dyn ClusterAuthoritiesSource>,
    /// The allowed peers.
    pub authorizer: Authorizer,
}

impl From<BundleTrustPolicy> for PeerVerification {
    fn from(trust: BundleTrustPolicy) -> Self {
        Self::Bundles(trust)
    }
}

impl From<ClusterAuthoritiesPolicy> for PeerVerification {
    fn from(peers: ClusterAuthoritiesPolicy) -> Self {
        Self::Cluster(peers)
    }
}

/// An error building a TLS configuration.
#[derive(Debug, thiserror::Error)]
#[error("invalid TLS configuration")]
pub struct TlsConfigError(#[from] rustls::Error);

/// Builds a server configuration that presents an SVID and requests one from the client.
///
/// # Errors
/// [`TlsConfigError`], which does not happen in practice.
pub fn server_config(
    clock: Arc<dyn Clock>,
    identity: Arc<dyn SvidSource>,
    trust: impl Into<PeerVerification>,
    client_auth: ClientAuth,
) -> Result<ServerConfig, TlsConfigError> {
    server(clock, identity, trust.into(), client_auth)
}

/// Builds a server configuration without client authentication, for public data such as a trust bundle.
///
/// # Errors
/// [`TlsConfigError`], which does not happen in practice.
pub fn public_server_config(
    clock: Arc<dyn Clock>,
    certificate: Arc<dyn ResolvesServerCert>,
) -> Result<ServerConfig, TlsConfigError> {
    let builder = ServerConfig::builder_with_details(crypto_provider(), time_provider(clock));
    let mut config = builder
        .with_protocol_versions(&[&TLS13])?
        .with_no_client_auth()
        .with_cert_resolver(certificate);
    config.send_tls13_tickets = 0;
    config.session_storage = Arc::new(NoServerSessionStorage {});
    Ok(config)
}

/// Returns a resolver that presents the current SVID, for server configurations built elsewhere.
#[must_use]
pub fn server_certificate_resolver(identity: Arc<dyn SvidSource>) -> Arc<dyn ResolvesServerCert> {
    Arc::new(CurrentSvid::new(identity))
}

/// Builds a client configuration that presents an SVID and requires one from the server.
///
/// # Errors
/// [`TlsConfigError`], which does not happen in practice.
pub fn mtls_client_config(
    clock: Arc<dyn Clock>,
    identity: Arc<dyn SvidSource>,
    trust: impl Into<PeerVerification>,
) -> Result<ClientConfig, TlsConfigError> {
    client(clock, Some(identity), trust.into())
}

/// Builds a configuration for a client that has no identity yet and requires an SVID from the server.
///
/// # Errors
/// [`TlsConfigError`], which does not happen in practice.
pub fn tls_client_config(
    clock: Arc<dyn Clock>,
    trust: impl Into<PeerVerification>,
) -> Result<ClientConfig, TlsConfigError> {
    client(clock, None, trust.into())
}

/// Builds a server configuration that accepts only other servers of the cluster. Both sides use hybrid certificates
/// that chain to the trust-domain key.
///
/// # Errors
/// [`TlsConfigError`], which does not happen in practice.
pub fn peer_server_config(
    clock: Arc<dyn Clock>,
    identity: Arc<dyn SvidSource>,
    trust_domain_key: Arc<dyn TrustDomainKeySource>,
    authorizer: Authorizer,
) -> Result<ServerConfig, TlsConfigError> {
    let trust = PeerVerification::TrustDomainKey {
        trust_domain_key,
        authorizer,
    };
    server(clock, identity, trust, ClientAuth::Required)
}

/// Builds a client configuration for connecting to another server of the cluster.
///
/// # Errors
/// [`TlsConfigError`], which does not happen in practice.
pub fn peer_client_config(
    clock: Arc<dyn Clock>,
    identity: Arc<dyn SvidSource>,
    trust_domain_key: Arc<dyn TrustDomainKeySource>,
    authorizer: Authorizer,
) -> Result<ClientConfig, TlsConfigError> {
    let trust = PeerVerification::TrustDomainKey {
        trust_domain_key,
        authorizer,
    };
    client(clock, Some(identity), trust)
}

/// Returns a resolver that presents the current SVID to any server that requests a certificate, regardless of how the
/// server is verified. Intended for client configurations built elsewhere.
#[must_use]
pub fn client_certificate_resolver(identity: Arc<dyn SvidSource>) -> Arc<dyn ResolvesClientCert> {
    Arc::new(CurrentSvid::new(identity))
}

/// Returns the crypto provider that our configurations use.
#[cfg(feature = "tls")]
#[must_use]
pub fn crypto_provider() -> Arc<CryptoProvider> {
    // With the feature `prefer-post-quantum`, X25519MLKEM768 comes first.
    Arc::new(rustls::crypto::aws_lc_rs::default_provider())
}

/// Returns the application's default crypto provider.
///
/// # Panics
/// If none is installed and the features of rustls do not select exactly one.
#[cfg(not(feature = "tls"))]
#[must_use]
pub fn crypto_provider() -> Arc<CryptoProvider> {
    // Only a builder derives the default from the features of rustls.
    Arc::clone(ClientConfig::builder().crypto_provider())
}

/// Implements the handshake signature methods that all our verifiers share: TLS 1.3 only, with our crypto provider.
#[macro_export]
macro_rules! tls13_signatures {
    () => {
        $crate::tls13_signatures!(verification);

        fn supported_verify_schemes(&self) -> Vec<::rustls::SignatureScheme> {
            let provider = $crate::tls::crypto_provider();
            provider
                .signature_verification_algorithms
                .supported_schemes()
        }
    };
    (verification) => {
        fn verify_tls12_signature(
            &self,
            _message: &[u8],
            _certificate: &::rustls_pki_types::CertificateDer<'_>,
            _signature: &::rustls::DigitallySignedStruct,
        ) -> Result<::rustls::client::danger::HandshakeSignatureValid, ::rustls::Error> {
            Err(::rustls::PeerIncompatible::Tls12NotOffered.into())
        }

        fn verify_tls13_signature(
            &self,
            message: &[u8],
            certificate: &::rustls_pki_types::CertificateDer<'_>,
            signature: &::rustls::DigitallySignedStruct,
        ) -> Result<::rustls::client::danger::HandshakeSignatureValid, ::rustls::Error> {
            let algorithms = $crate::tls::crypto_provider().signature_verification_algorithms;
            ::rustls::crypto::verify_tls13_signature(message, certificate, signature, &algorithms)
        }
    };
}

/// With our own servers, X25519MLKEM768 is the only key exchange, because every release supports it.
fn provider_for(trust: &PeerVerification) -> Arc<CryptoProvider> {
    let mut provider = crypto_provider();
    let is_own_server = match trust {
        PeerVerification::Cluster(_) | PeerVerification::TrustDomainKey { .. } => true,
        PeerVerification::Bundles(_) | PeerVerification::ApiClients(_) => false,
    };
    if is_own_server {
        let groups = &mut Arc::make_mut(&mut provider).kx_groups;
        groups.retain(|group| group.name() == NamedGroup::X25519MLKEM768);
    }
    provider
}

fn server(
    clock: Arc<dyn Clock>,
    identity: Arc<dyn SvidSource>,
    trust: PeerVerification,
    client_auth: ClientAuth,
) -> Result<ServerConfig, TlsConfigError> {
    let provider = provider_for(&trust);
    let verifier = ChainVerifier { trust, client_auth };
    let mut config = ServerConfig::builder_with_details(provider, time_provider(clock))
        .with_protocol_versions(&[&TLS13])?
        .with_client_cert_verifier(Arc::new(verifier))
        .with_cert_resolver(Arc::new(CurrentSvid::new(identity)));
    config.send_tls13_tickets = 0;
    config.session_storage = Arc::new(NoServerSessionStorage {});
    config.max_early_data_size = 0;
    Ok(config)
}

fn client(
    clock: Arc<dyn Clock>,
    identity: Option<Arc<dyn SvidSource>>,
    trust: PeerVerification,
) -> Result<ClientConfig, TlsConfigError> {
    let provider = provider_for(&trust);
    let verifier = ChainVerifier {
        trust,
        // Unused on the client side.
        client_auth: ClientAuth::Required,
    };
    let builder = ClientConfig::builder_with_details(provider, time_provider(clock))
        .with_protocol_versions(&[&TLS13])?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(verifier));
    let mut config = match identity {
        Some(identity) => builder.with_client_cert_resolver(Arc::new(CurrentSvid::new(identity))),
        None => builder.with_no_client_auth(),
    };
    config.resumption = Resumption::disabled();
    config.enable_early_data = false;
    Ok(config)
}

/// Returns a time provider backed by `clock`, for configurations built elsewhere.
#[must_use]
pub fn time_provider(clock: Arc<dyn Clock>) -> Arc<dyn TimeProvider> {
    Arc::new(ClockTime(clock))
}

#[derive(Debug)]
struct ClockTime(Arc<dyn Clock>);

impl TimeProvider for ClockTime {
    fn current_time(&self) -> Option<UnixTime> {
        // A time before 1970 cannot be represented, so every handshake fails.
        let seconds = u64::try_from(self.0.now().unix_secs()).ok()?;
        Some(UnixTime::since_unix_epoch(Duration::from_secs(seconds)))
    }
}
