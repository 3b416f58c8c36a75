//! A rustls certificate resolver that presents the source's current SVID.
//!
//! Each handshake gets the chain and key of a single SVID. Without an SVID no certificate is presented, and the peer
//! decides whether to continue.

use std::sync::Arc;

use rustls::client::ResolvesClientCert;
use rustls::server::{ClientHello, ResolvesServerCert};
use rustls::sign::CertifiedKey;
use rustls::{NamedGroup, SignatureScheme};

use super::SvidSource;

#[derive(Debug)]
pub(super) struct CurrentSvid(Arc<dyn SvidSource>);

impl CurrentSvid {
    pub(super) fn new(source: Arc<dyn SvidSource>) -> Self {
        Self(source)
    }

    fn current(&self) -> Option<Arc<CertifiedKey>> {
        self.0.svid().map(|svid| Arc::clone(svid.certified_key()))
    }
}

impl ResolvesServerCert for CurrentSvid {
    fn resolve(&self, client_hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        if requires_post_quantum(&client_hello)
            && let Some(svid) = self.0.post_quantum_svid()
        {
            return Some(Arc::clone(svid.certified_key()));
        }
        self.current()
    }
}

/// Support for ML-DSA is not enough: release 0.4 and recent Go clients advertise it without trusting its root. rustls
/// selects the client's first key exchange group.
fn requires_post_quantum(hello: &ClientHello<'_>) -> bool {
    hello.signature_schemes() == [SignatureScheme::ML_DSA_65]
        && matches!(hello.named_groups(), Some([NamedGroup::X25519MLKEM768, ..]))
}

impl ResolvesClientCert for CurrentSvid {
    fn resolve(
        &self,
        _root_hint_subjects: &[&[u8]],
        _signature_schemes: &[SignatureScheme],
    ) -> Option<Arc<CertifiedKey>> {
        self.current()
    }

    fn has_certs(&self) -> bool {
        true
    }
}
