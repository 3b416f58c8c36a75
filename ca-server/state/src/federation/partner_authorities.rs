//! Truncated hashes of a partner's authorities, for use in audit events, which are too small to hold the bundle itself.
//!
//! A restore uses these hashes to determine which authorities the partner has removed since the backup was taken.

use mintmark_identity::bundle::{Bundle, BundleCertificate, JwtAuthority};
use sha2::{Digest as _, Sha256};

/// Maximum number of hashes per audit event. After a restore, any further authorities are dropped until the next fetch.
const HASHES_MAX: usize = 16;
/// Length of each truncated hash. To keep a removed authority trusted, an attacker would need a second preimage for a
/// hash of this length.
const HASH_LENGTH: usize = 8;

fn short_hash(parts: &[&[u8]]) -> Vec<u8> {
    let mut hasher = Sha256::new();
    for part in parts {
        hasher.update(Sha256::digest(part));
    }
    hasher.finalize().into_iter().take(HASH_LENGTH).collect()
}

fn certificate_hash(authority: &BundleCertificate) -> Vec<u8> {
    short_hash(&[b"x509", &authority.certificate])
}

fn key_hash(kind: &[u8], authority: &JwtAuthority) -> Vec<u8> {
    let kid = authority.kid().as_bytes();
    short_hash(&[kind, kid, authority.public_key_spki()])
}

/// Returns the hashes of the first authorities in the bundle. X.509 authorities come first, because they are needed to
/// authenticate the endpoint, from which the remaining authorities can be refetched.
pub(crate) fn authority_hashes(bundle: &Bundle) -> Vec<Vec<u8>> {
    let x509 = bundle.all_x509_authorities().map(certificate_hash);
    let jwt = bundle.jwt.iter().map(|one| key_hash(b"jwt", one));
    let wit = bundle.wit.iter().map(|one| key_hash(b"wit", one));
    x509.chain(jwt).chain(wit).take(HASHES_MAX).collect()
}

/// Filters the bundle to the authorities whose hash is in `hashes`.
#[must_use]
pub fn with_authorities_among(bundle: &Bundle, hashes: &[Vec<u8>]) -> Bundle {
    let mut kept = bundle.clone();
    let is_listed = |hash: Vec<u8>| hashes.contains(&hash);
    kept.x509.retain(|one| is_listed(certificate_hash(one)));
    kept.post_quantum
        .retain(|one| is_listed(certificate_hash(one)));
    kept.jwt.retain(|one| is_listed(key_hash(b"jwt", one)));
    kept.wit.retain(|one| is_listed(key_hash(b"wit", one)));
    kept
}
