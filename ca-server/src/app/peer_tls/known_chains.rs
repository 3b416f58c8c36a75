//! Caches verified peer certificate chains, one per member.
//!
//! Every heartbeat carries the connection's certificate, and verifying it would cost more than the rest of the message.
//!
//! A cache hit is equivalent to verifying the chain again, because it requires an identical chain, identical
//! trust-domain keys, and a time within every certificate's validity period. Membership is still checked against the
//! state on every call.

use std::collections::BTreeMap;
use std::sync::Arc;

use mintmark_consensus::NodeId;
use mintmark_identity::clock::Timestamp;
use mintmark_identity::svid::x509::peer_certificate::VerifiedPeer;
use parking_lot::RwLock;
use rustls_pki_types::CertificateDer;

#[derive(Debug)]
struct CachedChain {
    chain: Vec<CertificateDer<'static>>,
    trust_domain_keys: Arc<Vec<Vec<u8>>>,
    peer: Arc<VerifiedPeer>,
}

/// The last valid chain of each member.
#[derive(Debug, Default)]
pub(super) struct VerifiedChainCache(RwLock<BTreeMap<NodeId, CachedChain>>);

impl VerifiedChainCache {
    /// Returns the cached result for this chain at `now`. `None` is a cache miss, not a rejection.
    pub fn find(
        &self,
        node: NodeId,
        chain: &[CertificateDer<'static>],
        trust_domain_keys: &Arc<Vec<Vec<u8>>>,
        now: Timestamp,
    ) -> Option<Arc<VerifiedPeer>> {
        let known = self.0.read();
        let known = known.get(&node)?;
        let is_same = Arc::ptr_eq(&known.trust_domain_keys, trust_domain_keys)
            && known.chain == chain
            && known.peer.validity.contains(now);
        is_same.then(|| Arc::clone(&known.peer))
    }

    /// Caches a verified chain. The caller must have checked that it belongs to `node`.
    pub fn insert(
        &self,
        node: NodeId,
        chain: &[CertificateDer<'static>],
        trust_domain_keys: Arc<Vec<Vec<u8>>>,
        peer: VerifiedPeer,
    ) {
        let known = CachedChain {
            chain: chain.to_vec(),
            trust_domain_keys,
            peer: Arc::new(peer),
        };
        let mut all = self.0.write();
        all.insert(node, known);
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests")]

    use mintmark_identity::svid::x509::peer_certificate::PeerName;
    use mintmark_identity::trust_domain::TrustDomain;
    use mintmark_identity::validity::Validity;

    use super::*;

    const fn at(seconds: i64) -> Timestamp {
        Timestamp::from_unix_secs(seconds)
    }

    fn peer(node_id: NodeId) -> VerifiedPeer {
        VerifiedPeer {
            name: PeerName {
                trust_domain: TrustDomain::parse("example.org").unwrap(),
                epoch: 1,
                node_id,
            },
            public_key_spki: vec![7],
            generation: 0,
            validity: Validity {
                not_before: at(100),
                not_after: at(200),
            },
        }
    }

    fn chain(certificates: &[&[u8]]) -> Vec<CertificateDer<'static>> {
        let certificates = certificates.iter();
        certificates
            .map(|der| CertificateDer::from(der.to_vec()))
            .collect()
    }

    #[test]
    fn only_what_verifying_again_would_accept_is_known() {
        let known = VerifiedChainCache::default();
        let keys = Arc::new(vec![vec![1]]);
        let good = chain(&[b"leaf"]);
        assert!(known.find(2, &good, &keys, at(150)).is_none());
        known.insert(2, &good, Arc::clone(&keys), peer(2));
        assert_eq!(*known.find(2, &good, &keys, at(150)).unwrap(), peer(2));

        let successor = Arc::new(vec![vec![1], vec![2]]);
        let table = [
            ("another member", 3, good.clone(), &keys, at(150)),
            ("another leaf", 2, chain(&[b"leaf2"]), &keys, at(150)),
            (
                "a longer chain",
                2,
                chain(&[b"leaf", b"ca"]),
                &keys,
                at(150),
            ),
            ("no chain", 2, Vec::new(), &keys, at(150)),
            ("other keys", 2, good.clone(), &successor, at(150)),
            ("too early", 2, good.clone(), &keys, at(99)),
            ("too late", 2, good.clone(), &keys, at(201)),
        ];
        for (what, node, chain, keys, now) in table {
            assert!(known.find(node, &chain, keys, now).is_none(), "{what}");
        }
    }

    #[test]
    fn of_each_member_the_last_good_chain_is_known() {
        let known = VerifiedChainCache::default();
        let keys = Arc::new(vec![vec![1]]);
        let (first, second) = (chain(&[b"first"]), chain(&[b"second"]));
        known.insert(2, &first, Arc::clone(&keys), peer(2));
        known.insert(2, &second, Arc::clone(&keys), peer(2));
        assert!(known.find(2, &first, &keys, at(150)).is_none());
        assert!(known.find(2, &second, &keys, at(150)).is_some());
    }
}
