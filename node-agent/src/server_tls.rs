//! The agent's TLS 1.3 configurations for connecting to servers.
//!
//! The regular configuration verifies the server and presents the agent's SVID, if any, using the current identity,
//! trust bundle and time for each handshake. The unverified configuration skips verification, and is used to fetch
//! signed statements. `connection_task::connect` verifies such a connection afterwards.

use std::sync::Arc;

use arc_swap::ArcSwapOption;
use mintmark_identity::{
    clock::Clock,
    spiffe_id::SpiffeId,
    svid::x509::X509Svid,
    tls::{
        Authorizer, ClusterAuthoritiesPolicy, ClusterAuthoritiesSource, SvidSource, TlsConfigError,
        mtls_client_config, unverified_client::unverified_client_config,
    },
    trust_domain::TrustDomain,
};
use mintmark_runtime::tls::ClientConfigSource;

/// The agent's own SVID, as presented in TLS. Empty before attestation.
#[derive(Clone, Debug, Default)]
pub struct OwnSvid(Arc<ArcSwapOption<X509Svid>>);

impl OwnSvid {
    /// Sets the SVID for subsequent handshakes.
    pub fn set(&self, svid: Option<Arc<X509Svid>>) {
        self.0.store(svid);
    }
}

impl SvidSource for OwnSvid {
    fn svid(&self) -> Option<Arc<X509Svid>> {
        self.0.load_full()
    }
}

/// Wrapper for a TLS configuration, which does not implement `Debug`.
#[derive(Clone)]
pub struct ClientTls(pub ClientConfigSource);

impl std::fmt::Debug for ClientTls {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("ClientTls")
    }
}

/// Builds the normal configuration, which requires the peer to be a server of this trust domain.
///
/// # Errors
/// Fails if rustls rejects the configuration, which does not happen in practice.
pub fn verified_server_tls(
    clock: Arc<dyn Clock>,
    own_svid: OwnSvid,
    trust: Arc<dyn ClusterAuthoritiesSource>,
    domain: &TrustDomain,
) -> Result<ClientConfigSource, TlsConfigError> {
    let servers = ClusterAuthoritiesPolicy {
        trust,
        authorizer: Authorizer::exactly(SpiffeId::server_id(domain)),
    };
    let config = Arc::new(mtls_client_config(clock, Arc::new(own_svid), servers)?);
    Ok(Arc::new(move || Arc::clone(&config)))
}

/// Builds a configuration that accepts any server. Never send secrets over it, and trust only signed data received from
/// it.
///
/// # Errors
/// Fails if rustls rejects the configuration, which does not happen in practice.
pub fn unverified_server_tls(clock: Arc<dyn Clock>) -> Result<ClientConfigSource, TlsConfigError> {
    let config = Arc::new(unverified_client_config(clock)?);
    Ok(Arc::new(move || Arc::clone(&config)))
}
