//! Peer certificates, which servers use to authenticate to each other as cluster members. A server's certificate is
//! signed by the trust-domain key when the server is admitted.
//!
//! Peer certificates chain only to the trust-domain key, which is not part of any bundle, so an SVID is never accepted
//! as a peer certificate or vice versa. They always require an alternative signature. They do not expire; instead, the
//! committed membership determines which peers are accepted.

use rustls_pki_types::CertificateDer;

use super::authority::CaCertificate;
use super::certificate::Certificate;
use super::prepare::{LeafRequest, PreparedTbs, ProfileError, prepare_leaf};
use super::serial::Serial;
use super::subject::LeafSubject;
use super::verify::{PathAnchor, PathRequirements, Usage, X509SvidError, check_leaf, verify_chain};
use crate::clock::Timestamp;
use crate::spiffe_id::{SpiffeId, SpiffeIdError};
use crate::trust_domain::TrustDomain;
use crate::validity::Validity;

/// The value that RFC 5280 section 4.1.2.5 specifies for "no well-defined expiration date": 9999-12-31T23:59:59Z.
pub const NO_EXPIRY: Timestamp = Timestamp::from_unix_secs(253_402_300_799);

const PREFIX: &str = "/mintmark/peer/";

/// Unlimited validity period for peer certificates and the trust-domain key's certificate. Servers can thus
/// authenticate each other even if their clocks are set back to before the cluster was created.
pub const UNLIMITED_VALIDITY: Validity = Validity {
    not_before: Timestamp::UNIX_EPOCH,
    not_after: NO_EXPIRY,
};

/// Identifies a server as a member of a cluster in a specific epoch.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct PeerName {
    /// The cluster's trust domain.
    pub trust_domain: TrustDomain,
    /// The epoch in which the server was admitted.
    pub epoch: u64,
    /// The server's node ID, which is never reused.
    pub node_id: u64,
}

impl PeerName {
    /// Returns the SPIFFE ID `spiffe://<trust domain>/mintmark/peer/<epoch>/<node id>`.
    ///
    /// # Errors
    /// Does not fail in practice, because the trust domain and path always fit in a SPIFFE ID.
    pub fn spiffe_id(&self) -> Result<SpiffeId, SpiffeIdError> {
        let path = format!("{PREFIX}{}/{}", self.epoch, self.node_id);
        SpiffeId::from_path(&self.trust_domain, &path)
    }

    /// Parses a peer's SPIFFE ID. Returns `None` if the ID is not a peer ID in canonical form.
    #[must_use]
    pub fn parse(id: &SpiffeId) -> Option<Self> {
        let (epoch, node_id) = id.path().strip_prefix(PREFIX)?.split_once('/')?;
        let name = Self {
            trust_domain: id.trust_domain().clone(),
            epoch: epoch.parse().ok()?,
            node_id: node_id.parse().ok()?,
        };
        // "+1" and "01" parse as numbers too, but are not canonical.
        (name.spiffe_id().ok()? == *id).then_some(name)
    }
}

/// Prepares a peer certificate to be signed by the trust-domain key.
///
/// # Errors
/// See [`ProfileError`].
pub fn prepare_peer_certificate(
    name: &PeerName,
    public_key_spki: &[u8],
    serial: Serial,
    validity: Validity,
    trust_domain_certificate: &CaCertificate,
) -> Result<PreparedTbs, ProfileError> {
    let request = LeafRequest {
        // This cannot fail: the trust domain and the path are short enough.
        spiffe_id: name
            .spiffe_id()
            .map_err(|_| ProfileError::SpiffeIdWithoutPath)?,
        public_key_spki: public_key_spki.to_vec(),
        serial,
        validity,
        dns_names: Vec::new(),
        subject: LeafSubject::default(),
    };
    prepare_leaf(&request, trust_domain_certificate)
}

/// Returns how often the server had renewed its key when this certificate was issued.
#[must_use]
pub fn peer_key_generation(certificate: &Certificate<'_>) -> u32 {
    let serial = format!("{:0>32}", certificate.content.serial);
    serial.parse().map_or(0, Serial::peer_generation)
}

/// A verified peer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct VerifiedPeer {
    /// The peer's identity.
    pub name: PeerName,
    /// The peer's key, as a DER SubjectPublicKeyInfo.
    pub public_key_spki: Vec<u8>,
    /// See [`peer_key_generation`].
    pub generation: u32,
    /// The intersection of all the certificates' validity periods. During this period, verifying the same chain against
    /// the same trust-domain keys always yields the same result.
    pub validity: Validity,
}

/// An error verifying a peer certificate.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum PeerCertificateError {
    /// No valid trust-domain key is known.
    #[error("certificate of the trust-domain key is missing or malformed")]
    NoTrustDomainKey,
    /// The chain does not verify.
    #[error("invalid peer certificate")]
    Chain(#[from] X509SvidError),
    /// The certificate's SPIFFE ID is not a peer ID.
    #[error("{0} is not a valid peer name")]
    NotAPeer(SpiffeId),
}

/// Verifies a peer's chain at `now`. `trust_domain_certificates` contains the trust-domain key's certificate and,
/// during a key change, the next key's certificate.
///
/// # Errors
/// See [`PeerCertificateError`].
pub fn verify_peer_certificate(
    chain: &[CertificateDer<'_>],
    trust_domain_certificates: &[Vec<u8>],
    now: Timestamp,
    usage: Usage,
) -> Result<VerifiedPeer, PeerCertificateError> {
    let parse = |der: &Vec<u8>| CaCertificate::parse(der).ok();
    let own: Vec<_> = trust_domain_certificates.iter().filter_map(parse).collect();
    let (leaf, spiffe_id) = check_leaf(chain)?;
    let name =
        PeerName::parse(&spiffe_id).ok_or(PeerCertificateError::NotAPeer(spiffe_id.clone()))?;
    let anchors: Vec<_> = own
        .iter()
        .filter(|authority| authority.trust_domain() == Some(&name.trust_domain))
        .filter_map(|authority| PathAnchor::parse(authority.certificate_der(), false))
        .collect();
    if own.is_empty() {
        return Err(PeerCertificateError::NoTrustDomainKey);
    }
    if anchors.is_empty() {
        return Err(X509SvidError::UnknownAuthority(name.trust_domain).into());
    }
    let demands = PathRequirements {
        now,
        usage,
        require_hybrid: true,
        refuse_tainted: false,
        authorities: None,
    };
    let verified = verify_chain(chain, &leaf, spiffe_id, &anchors, demands)?;
    let mut validity = leaf.content.validity;
    for intermediate in chain.iter().skip(1) {
        let parsed = Certificate::parse(intermediate).map_err(X509SvidError::Intermediate)?;
        validity = validity.intersection(parsed.content.validity);
    }
    let anchors = anchors.iter().map(PathAnchor::validity);
    Ok(VerifiedPeer {
        name,
        public_key_spki: verified.public_key_spki,
        generation: peer_key_generation(&leaf),
        validity: anchors.fold(validity, Validity::intersection),
    })
}
