//! A rustls certificate resolver that presents the source's current SVID.
//!
//! Each handshake gets the chain and key of a single SVID. Without an SVID no certificate is presented, and the peer
//! decides whether to continue.

use std::sync::Arc;

use rustls::SignatureScheme;
use rustls::client::ResolvesClientCert;
use rustls::server::{ClientHello, ResolvesServerCert};
use rustls::sign::CertifiedKey;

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
    fn resolve(&self, _client_hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        self.current()
    }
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
