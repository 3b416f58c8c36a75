//! Verifies each SVID as a relying party would, before serving it.
//!
//! A chain is accepted only if it has the expected identity and key and verifies against the bundle. Every
//! [`VerifiedChain`] has passed the shared verifier, `mintmark_identity::svid::x509::verify`.

use mintmark_identity::{
    bundle::BundleSet,
    clock::Timestamp,
    cluster_trust::ClusterAuthorities,
    spiffe_id::SpiffeId,
    svid::x509::{Usage, VerifiedX509Svid, X509SvidError, verify_own_x509_svid},
    validity::Validity,
};
use rustls_pki_types::CertificateDer;

use crate::{cache::state::CachedSvid, csr::KeyWithCsr, issuer::IssueError};

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct VerifiedChain {
    /// The certificates, leaf first.
    pub chain: Vec<Vec<u8>>,
    pub spiffe_id: SpiffeId,
    /// Serial in hex.
    pub serial: String,
    /// The authority that signed the leaf.
    pub authority_id: String,
    /// The bundle authority at which the chain terminates.
    pub anchor_id: String,
    pub validity: Validity,
}

/// Verifies a chain for an identity and a key.
///
/// # Errors
/// Returns an [`IssueError`] that describes the defect.
pub fn verify_chain(
    chain: Vec<Vec<u8>>,
    id: &SpiffeId,
    key: &KeyWithCsr,
    bundles: &BundleSet,
    now: Timestamp,
) -> Result<VerifiedChain, IssueError> {
    let verified = verify(&chain, bundles, now);
    let accepted = judge(chain, key, verified)?;
    if accepted.spiffe_id != *id {
        return Err(bad("is for another identity"));
    }
    Ok(accepted)
}

/// Verifies a chain for the agent's own SVID, without checking its SPIFFE ID.
///
/// # Errors
/// Returns an [`IssueError`] that describes the defect.
pub fn verify_own_chain(
    chain: Vec<Vec<u8>>,
    key: &KeyWithCsr,
    trust: &ClusterAuthorities,
    now: Timestamp,
) -> Result<VerifiedChain, IssueError> {
    let verified = trust.verify_own_svid(&certificates(&chain), now);
    judge(chain, key, verified)
}

fn judge(
    chain: Vec<Vec<u8>>,
    key: &KeyWithCsr,
    verified: Result<VerifiedX509Svid, X509SvidError>,
) -> Result<VerifiedChain, IssueError> {
    let verified = verified.map_err(|error| IssueError::invalid_x509_svid(&error))?;
    if verified.public_key_spki != key.spki {
        return Err(bad("is for another key"));
    }
    Ok(VerifiedChain {
        chain,
        spiffe_id: verified.spiffe_id,
        serial: verified.serial,
        authority_id: verified.authority_id,
        anchor_id: verified.anchor_id,
        validity: verified.validity,
    })
}

/// Returns true if a previously accepted SVID still verifies.
#[must_use]
pub fn still_verifies(svid: &CachedSvid, bundles: &BundleSet, now: Timestamp) -> bool {
    verify(&svid.chain, bundles, now).is_ok()
}

/// Returns the authority that signed the agent's own SVID, provided that servers accept it.
#[must_use]
pub fn own_svid_authority_id(
    chain: &[Vec<u8>],
    trust: &ClusterAuthorities,
    now: Timestamp,
) -> Option<String> {
    let verified = trust.verify_own_svid(&certificates(chain), now);
    verified.ok().map(|verified| verified.authority_id)
}

fn verify(
    chain: &[Vec<u8>],
    bundles: &BundleSet,
    now: Timestamp,
) -> Result<VerifiedX509Svid, X509SvidError> {
    verify_own_x509_svid(&certificates(chain), bundles, now, Usage::Either)
}

fn certificates(chain: &[Vec<u8>]) -> Vec<CertificateDer<'_>> {
    let chain = chain.iter();
    chain
        .map(|der| CertificateDer::from(der.as_slice()))
        .collect()
}

fn bad(what: &str) -> IssueError {
    IssueError::invalid_answer(&format!("the issued SVID {what}"))
}
