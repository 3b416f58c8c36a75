//! Implements rustls's client and server certificate verifiers on top of `svid::x509`.
//!
//! The chain is verified first and the peer is authorized last. The handshake signature is checked against the same
//! leaf, and no handshake relies on an earlier one.

use std::sync::Arc;
use std::time::Duration;

use rustls::client::danger::{ServerCertVerified, ServerCertVerifier};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{CertificateError, DistinguishedName, Error, OtherError, SignatureScheme};
use rustls_pki_types::{CertificateDer, ServerName, UnixTime};

use super::{
    Authorizer, BundleTrustPolicy, ClientAuth, ClusterAuthoritiesPolicy, ClusterAuthoritiesSource,
    TrustDomainKeySource,
};
use crate::bundle::BundleSet;
use crate::clock::Timestamp;
use crate::spiffe_id::SpiffeId;
use crate::svid::x509::peer_certificate::{PeerCertificateError, verify_peer_certificate};
use crate::svid::x509::verify::{
    Usage, X509SvidError, verify_x509_svid, verify_x509_svid_with_policy,
};
use crate::tls13_signatures;

/// The reason why a peer was rejected, wrapped in the [`rustls::Error`].
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum PeerRejected {
    /// The peer's chain is not a valid X.509-SVID.
    #[error("peer did not present a valid X.509-SVID")]
    Svid(#[from] X509SvidError),
    /// The peer's chain does not belong to a server of this cluster.
    #[error("peer is not a server of this cluster")]
    NotClusterServer(#[from] PeerCertificateError),
    /// The peer is authenticated but not authorized.
    #[error("{0} is not authorized here")]
    Unauthorized(SpiffeId),
}

/// How a peer is verified.
#[derive(Debug)]
#[non_exhaustive]
pub enum PeerVerification {
    /// Verify against trust bundles, as workloads do.
    Bundles(BundleTrustPolicy),
    /// Verifies against the cluster's own authorities. Used between servers, agents and operator tools.
    Cluster(ClusterAuthoritiesPolicy),
    /// Accepts every client that chains to the cluster's bundle, so that one with a revoked authority can be told why it
    /// is rejected. The server must authenticate requests with `ClusterAuthorities::verify_client`.
    ApiClients(Arc<dyn ClusterAuthoritiesSource>),
    /// Verifies against the trust-domain key. Used between the servers of a cluster.
    TrustDomainKey {
        /// The trust anchors for peer certificates.
        trust_domain_key: Arc<dyn TrustDomainKeySource>,
        /// The allowed peers.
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
            Self::ApiClients(source) => return Ok(verify_api_client(&**source, chain, now)?),
            Self::TrustDomainKey {
                trust_domain_key,
                authorizer,
            } => {
                let certificates = trust_domain_key.trust_domain_certificates();
                let peer = verify_peer_certificate(chain, &certificates, now, usage)?;
                let id = peer.name.spiffe_id().map_err(X509SvidError::SpiffeId)?;
                if matches!(usage, Usage::Server) && !trust_domain_key.accepts_server(&peer) {
                    return Err(PeerRejected::Unauthorized(id));
                }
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

fn verify_api_client(
    source: &dyn ClusterAuthoritiesSource,
    chain: &[CertificateDer<'_>],
    now: Timestamp,
) -> Result<(), X509SvidError> {
    let bundles = match source.cluster_authorities() {
        Some(trust) => match trust.verify_client_handshake(chain, now) {
            Err(X509SvidError::ForeignAuthority { .. }) => {
                BundleSet::from_iter([Arc::clone(trust.bundle())])
            }
            verified => return verified.map(drop),
        },
        None => BundleSet::new(),
    };
    verify_x509_svid(chain, &bundles, now, Usage::Client).map(drop)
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

/// Wraps our reason in the rustls error, unless a specific TLS alert would be more useful to the peer.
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

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        if let PeerVerification::Cluster(servers) = &self.trust
            && let Some(trust) = servers.trust.cluster_authorities()
            && trust.is_post_quantum()
        {
            return vec![SignatureScheme::ML_DSA_65];
        }
        ClientCertVerifier::supported_verify_schemes(self)
    }

    tls13_signatures!(verification);
}

impl ClientCertVerifier for ChainVerifier {
    fn client_auth_mandatory(&self) -> bool {
        self.client_auth == ClientAuth::Required
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        // Send no CA hints, because bundles change and clients have only one identity anyway.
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
