//! Passes a verified client chain from the TLS handshake to the first request, which rustls has no means to do.
//!
//! The results belong to one immutable set of authorities, so none survives a revocation.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::{Arc, Mutex};

use rustls_pki_types::CertificateDer;

use super::{CertificateHash, certificate_hash};
use crate::svid::x509::VerifiedX509Svid;

/// Bounds the results of connections that send no request. Losing one only costs a second verification.
const RESULTS_MAX: usize = 1024;

pub(super) struct HandshakeResults(Mutex<BTreeMap<ChainHashes, Arc<VerifiedX509Svid>>>);

type ChainHashes = Vec<CertificateHash>;

impl HandshakeResults {
    pub(super) const fn new() -> Self {
        Self(Mutex::new(BTreeMap::new()))
    }

    pub(super) fn insert(&self, chain: &[CertificateDer<'_>], svid: Arc<VerifiedX509Svid>) {
        let key = chain_hashes(chain);
        if let Ok(mut results) = self.0.lock() {
            if results.len() >= RESULTS_MAX {
                results.clear();
            }
            results.insert(key, svid);
        }
    }

    pub(super) fn take(&self, chain: &[CertificateDer<'_>]) -> Option<Arc<VerifiedX509Svid>> {
        let key = chain_hashes(chain);
        self.0.lock().ok()?.remove(&key)
    }
}

fn chain_hashes(chain: &[CertificateDer<'_>]) -> ChainHashes {
    chain.iter().map(|der| certificate_hash(der)).collect()
}

/// A copy starts empty.
impl Clone for HandshakeResults {
    fn clone(&self) -> Self {
        Self::new()
    }
}

/// The results are not part of the authorities' value.
impl PartialEq for HandshakeResults {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

impl Eq for HandshakeResults {}

impl fmt::Debug for HandshakeResults {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("HandshakeResults(..)")
    }
}
