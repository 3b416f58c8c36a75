//! The authorities that the cluster trusts to authenticate its own servers, agents and operators.
//!
//! [`ClusterAuthorities`] checks which authority signed the leaf. A [`Bundle`] is not sufficient for that: it is meant
//! for workloads, and with an upstream CA it contains only the root, which may also have issued intermediates to
//! others. Certificate validation itself is in `svid::x509::verify`.

mod handshake_results;

use std::collections::BTreeSet;
use std::sync::Arc;

use rustls_pki_types::CertificateDer;
use serde::Serialize;
use sha2::{Digest, Sha256};

use self::handshake_results::HandshakeResults;
use crate::bundle::document::{
    BundleDocumentJson, DocumentError, SkippedKey, parse_object, to_json,
};
use crate::bundle::{Bundle, BundleSet};
use crate::clock::Timestamp;
use crate::json::JsonNode;
use crate::svid::x509::verify::{verify_allowing_slow_clock, verify_signed_by};
use crate::svid::x509::{Usage, VerificationPolicy, VerifiedX509Svid, X509SvidError};
use crate::trust_domain::TrustDomain;

/// The document member that lists the authorities. A reader that ignores it sees an ordinary bundle document.
const AUTHORITIES_MEMBER: &str = "mintmark_authorities";
/// The document member that is present while servers must authenticate with ML-DSA.
const POST_QUANTUM_MEMBER: &str = "mintmark_post_quantum";

/// SHA-256 of an entire DER certificate. Key identifiers are not used because they are chosen by whoever creates the
/// certificate.
pub(crate) type CertificateHash = [u8; 32];

pub(crate) fn certificate_hash(der: &[u8]) -> CertificateHash {
    Sha256::digest(der).into()
}

/// The authorities that a trust domain's servers, agents and operator tools trust when authenticating each other.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ClusterAuthorities {
    bundle: Arc<Bundle>,
    /// `None` if the bundle's source did not list the authorities.
    authorities: Option<Arc<BTreeSet<CertificateHash>>>,
    post_quantum: bool,
    handshakes: HandshakeResults,
}

#[derive(Serialize)]
struct DocumentWithAuthorities {
    #[serde(flatten)]
    bundle: BundleDocumentJson,
    #[serde(skip_serializing_if = "Option::is_none")]
    mintmark_authorities: Option<Vec<String>>,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    mintmark_post_quantum: bool,
}

impl ClusterAuthorities {
    /// Trusts SVIDs signed by these DER-encoded authorities, which must chain to the bundle.
    pub fn new<'a>(bundle: Arc<Bundle>, authorities: impl IntoIterator<Item = &'a [u8]>) -> Self {
        let authorities = authorities.into_iter().map(certificate_hash).collect();
        Self {
            bundle,
            authorities: Some(Arc::new(authorities)),
            post_quantum: false,
            handshakes: HandshakeResults::new(),
        }
    }

    /// Trusts every SVID that verifies against the bundle.
    ///
    /// Used for bundles from an operator-supplied file or a 0.2 server, neither of which identifies the cluster's own
    /// authorities. If the bundle contains an upstream root, every intermediate under that root is trusted.
    #[must_use]
    pub const fn trusting_whole_bundle(bundle: Arc<Bundle>) -> Self {
        Self {
            bundle,
            authorities: None,
            post_quantum: false,
            handshakes: HandshakeResults::new(),
        }
    }

    /// Sets whether servers must authenticate with ML-DSA.
    #[must_use]
    pub const fn with_post_quantum(mut self, post_quantum: bool) -> Self {
        self.post_quantum = post_quantum;
        self
    }

    /// Returns true if servers must authenticate with ML-DSA, and issue ML-DSA SVIDs to their clients.
    ///
    /// The requirement is part of the bundle document, so only a newer, authenticated bundle can lift it.
    #[must_use]
    pub fn is_post_quantum(&self) -> bool {
        self.post_quantum || self.bundle.x509.is_empty() && !self.bundle.post_quantum.is_empty()
    }

    /// Returns the bundle that is served to workloads.
    #[must_use]
    pub const fn bundle(&self) -> &Arc<Bundle> {
        &self.bundle
    }

    /// Returns a copy with the same authorities but a different bundle.
    #[must_use]
    pub fn with_bundle(&self, bundle: Arc<Bundle>) -> Self {
        Self {
            bundle,
            authorities: self.authorities.clone(),
            post_quantum: self.post_quantum,
            handshakes: HandshakeResults::new(),
        }
    }

    /// Returns true if both trust the same authorities for servers and for clients, regardless of their bundles.
    #[must_use]
    pub fn has_same_authorities(&self, other: &Self) -> bool {
        self.authorities == other.authorities && self.post_quantum == other.post_quantum
    }

    /// Returns true if a client's `chain`, which `earlier` verified up to the anchor `anchor_id`, relies on nothing that
    /// has been removed since. A taint makes no difference. The caller must check the validity period.
    #[must_use]
    pub fn still_trusts(
        &self,
        earlier: &Self,
        chain: &[CertificateDer<'_>],
        anchor_id: &str,
    ) -> bool {
        let (Some(listed), Some(listed_earlier)) = (&self.authorities, &earlier.authorities) else {
            return false;
        };
        let removed: Vec<_> = listed_earlier.difference(listed).collect();
        let is_removed =
            |der: &[u8]| !removed.is_empty() && removed.contains(&&certificate_hash(der));
        // An upstream root can have several certificates that contribute to one path, so all of them must remain.
        let anchors = earlier.bundle.all_x509_authorities();
        let mut used = anchors
            .filter(|anchor| chain.len() > 1 || anchor.id() == anchor_id)
            .peekable();
        self.bundle.trust_domain == earlier.bundle.trust_domain
            && !chain.iter().skip(1).any(|der| is_removed(der.as_ref()))
            && used.peek().is_some()
            && used.all(|anchor| {
                let mut own = self.bundle.all_x509_authorities();
                own.any(|one| one.certificate == anchor.certificate)
                    && !is_removed(&anchor.certificate)
            })
    }

    /// Returns true if the two have at least one trusted authority in common. If both list their authorities, merely
    /// sharing an upstream CA's root does not count.
    #[must_use]
    pub fn shares_authority_with(&self, other: &Self) -> bool {
        match (&self.authorities, &other.authorities) {
            (Some(own), Some(others)) => !own.is_disjoint(others),
            _ => {
                let others = &other.bundle.x509;
                let mut own = self.bundle.x509.iter();
                own.any(|one| {
                    others
                        .iter()
                        .any(|other| other.certificate == one.certificate)
                })
            }
        }
    }

    /// Verifies a peer's certificate chain, leaf first.
    ///
    /// # Errors
    /// Fails if the chain is not a valid X.509-SVID or was not issued by this cluster.
    pub fn verify(
        &self,
        chain: &[CertificateDer<'_>],
        now: Timestamp,
        usage: Usage,
    ) -> Result<VerifiedX509Svid, X509SvidError> {
        // Clients may remain classical, because older agents and SPIRE's agents have no other keys.
        let bundle = if usage == Usage::Server && self.post_quantum {
            Arc::new(self.bundle.post_quantum_only())
        } else {
            Arc::clone(&self.bundle)
        };
        let bundles = BundleSet::from_iter([bundle]);
        let policy = VerificationPolicy::default();
        let authorities = self.authorities.as_deref();
        verify_signed_by(authorities, chain, &bundles, now, usage, &policy)
    }

    /// Verifies a client's chain during a TLS handshake, and keeps the result for [`Self::verify_client`].
    ///
    /// # Errors
    /// As for [`Self::verify`].
    pub fn verify_client_handshake(
        &self,
        chain: &[CertificateDer<'_>],
        now: Timestamp,
    ) -> Result<Arc<VerifiedX509Svid>, X509SvidError> {
        let svid = Arc::new(self.verify(chain, now, Usage::Client)?);
        self.handshakes.insert(chain, Arc::clone(&svid));
        Ok(svid)
    }

    /// Verifies a client's chain, unless its handshake has verified it against these authorities and it is still valid.
    ///
    /// # Errors
    /// As for [`Self::verify`].
    pub fn verify_client(
        &self,
        chain: &[CertificateDer<'_>],
        now: Timestamp,
    ) -> Result<Arc<VerifiedX509Svid>, X509SvidError> {
        match self.handshakes.take(chain) {
            Some(svid) if svid.chain_validity.contains(now) => Ok(svid),
            _ => self.verify(chain, now, Usage::Client).map(Arc::new),
        }
    }

    /// Verifies an SVID that this node will present to servers, tolerating a validity period that starts slightly in
    /// the future.
    ///
    /// # Errors
    /// If servers would reject the SVID.
    pub fn verify_own_svid(
        &self,
        chain: &[CertificateDer<'_>],
        now: Timestamp,
    ) -> Result<VerifiedX509Svid, X509SvidError> {
        verify_allowing_slow_clock(now, |now| self.verify(chain, now, Usage::Either))
    }

    /// Parses a bundle document with an optional list of authorities.
    ///
    /// # Errors
    /// If the document as a whole is invalid.
    pub fn from_document(
        trust_domain: &TrustDomain,
        document: &[u8],
    ) -> Result<(Self, Vec<SkippedKey>), DocumentError> {
        let (bundle, skipped) = Bundle::from_document(trust_domain, document)?;
        let object = parse_object(document)?;
        let read = |node: &JsonNode| <CertificateHash as hex::FromHex>::from_hex(node.text()?).ok();
        let authorities = object.get(AUTHORITIES_MEMBER).map(|listed| match listed {
            JsonNode::Array(hashes) => Arc::new(hashes.iter().filter_map(read).collect()),
            // Fail closed: a malformed list trusts no authority.
            _ => Arc::default(),
        });
        let bundle = Arc::new(bundle);
        let trust = Self {
            bundle,
            authorities,
            post_quantum: object.get(POST_QUANTUM_MEMBER).is_some(),
            handshakes: HandshakeResults::new(),
        };
        Ok((trust, skipped))
    }

    /// Writes the bundle document with an extra member that lists the authorities.
    #[must_use]
    pub fn to_document(&self) -> Vec<u8> {
        let listed = self.authorities.as_ref();
        to_json(&DocumentWithAuthorities {
            bundle: (&*self.bundle).into(),
            mintmark_authorities: listed.map(|all| all.iter().map(hex::encode).collect()),
            mintmark_post_quantum: self.post_quantum,
        })
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests")]

    use super::*;

    #[test]
    fn a_document_keeps_who_is_listed_and_others_read_it_as_a_bundle() {
        let domain = TrustDomain::parse("example.org").unwrap();
        let mut bundle = Bundle::empty(domain.clone());
        bundle.sequence = Some(7);
        let bundle = Arc::new(bundle);
        let listing = ClusterAuthorities::new(Arc::clone(&bundle), [&b"one"[..], b"two"]);
        let silent = ClusterAuthorities::trusting_whole_bundle(Arc::clone(&bundle));
        let strict = listing.clone().with_post_quantum(true);
        assert!(!strict.has_same_authorities(&listing));
        for trust in [&listing, &silent, &strict] {
            let document = trust.to_document();
            let (read, skipped) = ClusterAuthorities::from_document(&domain, &document).unwrap();
            assert!(skipped.is_empty());
            assert_eq!(read, *trust);
            let (plain, _) = Bundle::from_document(&domain, &document).unwrap();
            assert_eq!(plain, *bundle);
        }
        assert_eq!(silent.to_document(), bundle.to_document());
        assert!(!listing.has_same_authorities(&silent));
        let overlapping = ClusterAuthorities::new(Arc::clone(&bundle), [&b"two"[..], b"three"]);
        let foreign = ClusterAuthorities::new(Arc::clone(&bundle), [&b"four"[..]]);
        assert!(listing.shares_authority_with(&overlapping));
        assert!(!listing.shares_authority_with(&foreign));
    }

    #[test]
    fn a_list_that_cannot_be_read_names_nobody() {
        let domain = TrustDomain::parse("example.org").unwrap();
        let nobody = ClusterAuthorities::new(Arc::new(Bundle::empty(domain.clone())), []);
        for list in ["7", "null", "[]", "[\"zz\", 1, \"00\"]"] {
            let document = format!("{{\"keys\": [], \"mintmark_authorities\": {list}}}");
            let (read, _) =
                ClusterAuthorities::from_document(&domain, document.as_bytes()).unwrap();
            assert_eq!(read, nobody, "{list}");
        }
    }
}
