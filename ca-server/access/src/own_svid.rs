//! The SVIDs for `spiffe://<trust domain>/spire/server` that this server presents to callers.

use std::sync::Arc;

use mintmark_identity::clock::Timestamp;
use mintmark_identity::svid::x509::X509Svid;
use mintmark_identity::tls::SvidSource;
use parking_lot::RwLock;

#[derive(Debug, Clone, Default)]
pub struct OwnSvid {
    /// The latest classical SVID from each authority, oldest first. The API listener presents the newest.
    classical: Arc<RwLock<Vec<IssuedSvid>>>,
    post_quantum: Arc<RwLock<Option<Arc<X509Svid>>>>,
}

/// An SVID and the authority that signed it.
#[derive(Debug, Clone)]
pub struct IssuedSvid {
    pub svid: Arc<X509Svid>,
    pub authority_id: String,
}

impl SvidSource for OwnSvid {
    fn svid(&self) -> Option<Arc<X509Svid>> {
        let all = self.classical.read();
        all.last().map(|issued| Arc::clone(&issued.svid))
    }

    fn post_quantum_svid(&self) -> Option<Arc<X509Svid>> {
        self.post_quantum.read().clone()
    }
}

impl OwnSvid {
    pub fn set_post_quantum(&self, svid: Option<X509Svid>) {
        *self.post_quantum.write() = svid.map(Arc::new);
    }

    pub fn set(&self, svid: X509Svid, authority_id: String, now: Timestamp) {
        let mut all = self.classical.write();
        all.retain(|old| old.authority_id != authority_id && now < old.svid.validity().not_after);
        let svid = Arc::new(svid);
        all.push(IssuedSvid { svid, authority_id });
    }

    /// Returns the latest SVID from each authority, oldest first.
    #[must_use]
    pub fn by_authority(&self) -> Vec<IssuedSvid> {
        let all = self.classical.read();
        all.clone()
    }
}
