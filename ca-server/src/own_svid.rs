//! This server's current SVID for `spiffe://<trust domain>/spire/server`, renewed by `app::own_svid_renewal`.

use std::sync::{Arc, PoisonError, RwLock};

use mintmark_identity::svid::x509::X509Svid;
use mintmark_identity::tls::SvidSource;

/// The SVID that the API listener presents.
#[derive(Debug, Clone, Default)]
pub struct OwnSvid(Arc<RwLock<Option<Arc<X509Svid>>>>);

impl SvidSource for OwnSvid {
    fn svid(&self) -> Option<Arc<X509Svid>> {
        self.0
            .read()
            .unwrap_or_else(PoisonError::into_inner)
            .clone()
    }
}

impl OwnSvid {
    pub(crate) fn set(&self, svid: X509Svid) {
        *self.0.write().unwrap_or_else(PoisonError::into_inner) = Some(Arc::new(svid));
    }
}
