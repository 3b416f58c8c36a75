//! Judging the other side's certificates.
//!
//! Responsible for: rustls's two verifier traits over the one decision of `svid::x509`.
//! Always holds: chain first, authorisation last; the handshake signature is checked against
//! the same leaf; nothing is remembered between handshakes.
//! Not here: the rules themselves.

use std::sync::Arc;
use std::time::Duration;

use rustls::client::danger::{ServerCertVerified, ServerCertVerifier};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{CertificateError, DistinguishedName, Error, OtherError};
use rustls_pki_types::{CertificateDer, ServerName, UnixTime};

use super::{
    Authorizer, BundleTrustPolicy, ClientAuth, ClusterAuthoritiesPolicy, TrustDomainKeySource,
};
use crate::bundle::BundleSet;
use crate::clock::Timestamp;
use crate::spiffe_id::SpiffeId;
use crate::svid::x509::peer_certificate::{PeerCertificateError, verify_peer_certificate};
use crate::svid::x509::verify::{
    Usage, X509SvidError, verify_x509_svid, verify_x509_svid_with_policy,
};
use crate::tls13_signatures;

/// Why the other side was turned away; found inside the [`rustls::Error`].
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum PeerRejected {
    /// Its chain is nobody's X.509-SVID.
    #[error("peer did not present a valid X.509-SVID")]
    Svid(#[from] X509SvidError),
    /// Its chain is not that of a peer server.
    #[error("peer is not a server of this cluster")]
    NotClusterServer(#[from] PeerCertificateError),
    /// It is who it says, and not welcome.
    #[error("{0} is not authorized here")]
    Unauthorized(SpiffeId),
}

/// How the other side is judged.
#[derive(Debug)]
#[non_exhaustive]
pub enum PeerVerification {
    /// As workloads judge each other.
    Bundles(BundleTrustPolicy),
    /// As servers, agents and operators' tools judge each other.
    Cluster(ClusterAuthoritiesPolicy),
    /// As servers judge their peers in the cluster.
    TrustDomainKey {
        /// What their certificates lead up to.
        trust_domain_key: Arc<dyn TrustDomainKeySource>,
        /// Who may be there.
        authorizer: Authorizer,
    },
}

impl PeerVerification {
    fn verify(
        &self,
        chain: &[CertificateDer<'_>],
        now: Timestamp,
        usage: Usage,
    ) -> Result<(), PeerRejected> {
        let (id, authorizer) = match self {
            Self::Bundles(trust) => {
                let bundles = trust.bundles.bundles();
                let svid =
                    verify_x509_svid_with_policy(chain, &bundles, now, usage, &trust.policy)?;
                (svid.spiffe_id, &trust.authorizer)
            }
            Self::Cluster(peers) => {
                let svid = match peers.trust.cluster_authorities() {
                    Some(trust) => trust.verify(chain, now, usage)?,
                    None => verify_x509_svid(chain, &BundleSet::new(), now, usage)?,
                };
                (svid.spiffe_id, &peers.authorizer)
            }
            Self::TrustDomainKey {
                trust_domain_key,
                authorizer,
            } => {
                let certificates = trust_domain_key.trust_domain_certificates();
                let peer = verify_peer_certificate(chain, &certificates, now, usage)?;
                let id = peer.name.spiffe_id().map_err(X509SvidError::SpiffeId)?;
                (id, authorizer)
            }
        };
        if authorizer.allows(&id) {
            Ok(())
        } else {
            Err(PeerRejected::Unauthorized(id))
        }
    }
}

#[derive(Debug)]
pub(super) struct ChainVerifier {
    pub(super) trust: PeerVerification,
    pub(super) client_auth: ClientAuth,
}

impl ChainVerifier {
    fn verify(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
        usage: Usage,
    ) -> Result<(), Error> {
        let mut chain = Vec::with_capacity(intermediates.len().saturating_add(1));
        chain.push(CertificateDer::from(leaf.as_ref()));
        chain.extend(
            intermediates
                .iter()
                .map(|der| CertificateDer::from(der.as_ref())),
        );
        let now = Timestamp::UNIX_EPOCH.saturating_add(Duration::from_secs(now.as_secs()));
        self.trust.verify(&chain, now, usage).map_err(into_rustls)
    }
}

/// Keeps our reason inside the error, but for what has an alert of its own that helps the other
/// side more.
fn into_rustls(refusal: PeerRejected) -> Error {
    let error = match &refusal {
        PeerRejected::Svid(X509SvidError::Expired { .. }) => CertificateError::Expired,
        PeerRejected::Svid(
            X509SvidError::UnknownAuthority(_) | X509SvidError::ForeignAuthority { .. },
        ) => CertificateError::UnknownIssuer,
        PeerRejected::Unauthorized(_) => CertificateError::ApplicationVerificationFailure,
        _ => CertificateError::Other(OtherError(Arc::new(refusal))),
    };
    Error::InvalidCertificate(error)
}

impl ServerCertVerifier for ChainVerifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        _server_name: &ServerName<'_>,
        _ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        self.verify(end_entity, intermediates, now, Usage::Server)?;
        Ok(ServerCertVerified::assertion())
    }

    tls13_signatures!();
}

impl ClientCertVerifier for ChainVerifier {
    fn client_auth_mandatory(&self) -> bool {
        self.client_auth == ClientAuth::Required
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        // Bundles change, and clients have one identity anyway.
        &[]
    }

    fn verify_client_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        self.verify(end_entity, intermediates, now, Usage::Client)?;
        Ok(ClientCertVerified::assertion())
    }

    tls13_signatures!();
}
