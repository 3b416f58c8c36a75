//! Identifies the caller of a request.
//!
//! - A caller that connects through the admin socket is treated as the local administrator.
//! - Over TCP, the client certificate must chain to one of the cluster's own unrevoked authorities. Permissions are
//!   always based on the current state, not on the state at the time of the handshake.
//! - A chain is verified once per connection, and again if one of its authorities is removed. A rejected chain is reverified
//!   at most once per second. Verification never runs while the state lock is held.

use std::sync::Arc;
use std::time::Duration;

use mintmark_identity::clock::Timestamp;
use mintmark_identity::cluster_trust::ClusterAuthorities;
use mintmark_identity::svid::x509::{VerifiedX509Svid, X509SvidError};
use mintmark_runtime::grpc::ConnectionInfo;
use mintmark_runtime::network::ConnectionPeer;

use crate::permit::{CallerRights, operator_key_hash};
use crate::{Caller, svid_status};
use mintmark_state::State;

/// A connection's peer identity, verified against the authorities that the cluster trusted at the time.
#[derive(Debug, Clone)]
pub struct ConnectionIdentity {
    trust: Option<Arc<ClusterAuthorities>>,
    unresolved_caller: UnresolvedCaller,
}

#[derive(Debug, Clone)]
enum UnresolvedCaller {
    /// A caller that does not need to be looked up in the state.
    Caller(Caller),
    /// A caller with a verified X.509-SVID, and the caller's address.
    Svid(Arc<VerifiedX509Svid>, String),
}

/// The result of verifying a chain, cached for later requests on its connection.
struct CachedIdentity {
    trust: Option<Arc<ClusterAuthorities>>,
    /// Set if verification succeeded.
    svid: Option<Arc<VerifiedX509Svid>>,
    /// The most recent rejection and its time. A rejection may be transient if it was caused by an incorrect clock.
    refused: Option<(Caller, Timestamp)>,
}

impl CachedIdentity {
    /// Returns the SVID if verifying it against `trust` would succeed again.
    fn valid_svid(
        &self,
        trust: &ClusterAuthorities,
        info: &ConnectionInfo,
        now: Timestamp,
    ) -> Option<Arc<VerifiedX509Svid>> {
        let (earlier, svid) = self.trust.as_ref().zip(self.svid.as_ref())?;
        let is_trusted = trust.still_trusts(earlier, &info.peer_certificates, &svid.anchor_id);
        (is_trusted && svid.chain_validity.contains(now)).then(|| Arc::clone(svid))
    }
}

/// How long a rejection is cached.
const REFUSAL_CACHE_TTL: Duration = Duration::from_secs(1);

impl ConnectionIdentity {
    /// Verifies a connection's peer against `trust`.
    #[must_use]
    pub fn from_connection(
        trust: Option<Arc<ClusterAuthorities>>,
        info: Option<&ConnectionInfo>,
        now: Timestamp,
    ) -> Self {
        let unresolved_caller = UnresolvedCaller::authenticate(trust.as_ref(), info, now);
        Self {
            trust,
            unresolved_caller,
        }
    }

    /// Returns the connection's cached result, provided that reverifying against the same authorities would produce the
    /// same result.
    #[must_use]
    pub fn cached(info: Option<&ConnectionInfo>, now: Timestamp) -> Option<Self> {
        let info = info?;
        let known = info.cache.get::<CachedIdentity>()?;
        let ConnectionPeer::Tcp(address) = &info.peer else {
            return None;
        };
        let source = address.ip().to_string();
        let holds = |svid: &&Arc<VerifiedX509Svid>| svid.chain_validity.contains(now);
        let is_recent = |(_, at): &&(Caller, Timestamp)| {
            *at <= now && now < at.saturating_add(REFUSAL_CACHE_TTL)
        };
        let unresolved_caller = if let Some(svid) = known.svid.as_ref().filter(holds) {
            UnresolvedCaller::Svid(Arc::clone(svid), source)
        } else {
            let (caller, _) = known.refused.as_ref().filter(is_recent)?;
            UnresolvedCaller::Caller(caller.clone())
        };
        let trust = known.trust.clone();
        Some(Self {
            trust,
            unresolved_caller,
        })
    }

    /// Returns true if the cluster's authorities are unchanged. The list is rebuilt on every change, so a revocation is
    /// never missed.
    #[must_use]
    pub fn is_current(&self, state: &State) -> bool {
        match (&self.trust, state.cluster_authorities()) {
            (Some(by), Some(now)) => Arc::ptr_eq(by, &now),
            (None, None) => true,
            _ => false,
        }
    }

    /// When the caller's SVID expires, or `None` if the caller did not present a valid SVID.
    #[must_use]
    pub fn svid_expiry(&self) -> Option<Timestamp> {
        match &self.unresolved_caller {
            UnresolvedCaller::Caller(_) => None,
            UnresolvedCaller::Svid(svid, _) => Some(svid.validity.not_after),
        }
    }

    /// Returns true if the caller presented a valid SVID under an ML-DSA root.
    #[must_use]
    pub fn is_post_quantum(&self) -> bool {
        matches!((&self.unresolved_caller, &self.trust), (UnresolvedCaller::Svid(svid, _), Some(trust))
            if svid_status::is_post_quantum(svid, trust))
    }

    /// Returns the caller's SVID, if it verified.
    #[must_use]
    pub fn into_svid(self) -> Option<Arc<VerifiedX509Svid>> {
        match self.unresolved_caller {
            UnresolvedCaller::Svid(svid, _) => Some(svid),
            UnresolvedCaller::Caller(_) => None,
        }
    }

    /// Resolves the caller against the current state.
    #[must_use]
    pub fn caller(&self, state: &State, now: Timestamp) -> Caller {
        match &self.unresolved_caller {
            UnresolvedCaller::Caller(caller) => caller.clone(),
            UnresolvedCaller::Svid(svid, source) => {
                let end = svid.validity.not_after;
                // An agent's expiry is reported as an `AgentDenial` instead.
                if now >= end && !svid.spiffe_id.is_agent() {
                    return Caller::with_expired_svid(
                        format!("it expired at {end}"),
                        source.clone(),
                    );
                }
                let id = &svid.spiffe_id;
                if !self.is_post_quantum() && svid_status::needs_post_quantum(id, state, now) {
                    let denial = svid_status::ban_or_eviction(id, state);
                    return Caller::with_classical_svid(id.clone(), denial, source.clone());
                }
                Caller::verified(svid, rights_of(svid, state, now), source.clone())
            }
        }
    }
}

impl UnresolvedCaller {
    fn authenticate(
        trust: Option<&Arc<ClusterAuthorities>>,
        info: Option<&ConnectionInfo>,
        now: Timestamp,
    ) -> Self {
        let Some(info) = info else {
            return Self::Caller(Caller::anonymous("unknown".to_owned()));
        };
        let source = match &info.peer {
            ConnectionPeer::Unix(_) => return Self::Caller(Caller::local()),
            ConnectionPeer::Tcp(address) => address.ip().to_string(),
        };
        if info.peer_certificates.is_empty() {
            return Self::Caller(Caller::anonymous(source));
        }
        let Some(trust) = trust else {
            return Self::Caller(Caller::with_expired_svid(
                "the cluster is not initialized".to_owned(),
                source,
            ));
        };
        let known = info.cache.get::<CachedIdentity>();
        let verified = match known
            .as_ref()
            .and_then(|known| known.valid_svid(trust, info, now))
        {
            Some(svid) => Ok(svid),
            None => trust.verify_client(&info.peer_certificates, now),
        };
        match verified {
            Ok(svid) => {
                info.cache.set(Arc::new(CachedIdentity {
                    trust: Some(Arc::clone(trust)),
                    svid: Some(Arc::clone(&svid)),
                    refused: None,
                }));
                Self::Svid(svid, source)
            }
            Err(error) => {
                let why = error.to_string();
                let caller = match error {
                    X509SvidError::ForeignAuthority { .. } => {
                        Caller::with_untrusted_svid(why, source)
                    }
                    _ => Caller::with_expired_svid(why, source),
                };
                let by_same = |known: &Arc<CachedIdentity>| {
                    let before = known.trust.as_ref();
                    before.is_some_and(|before| Arc::ptr_eq(before, trust))
                };
                info.cache.set(Arc::new(CachedIdentity {
                    trust: Some(Arc::clone(trust)),
                    svid: known.filter(by_same).and_then(|known| known.svid.clone()),
                    refused: Some((caller.clone(), now)),
                }));
                Self::Caller(caller)
            }
        }
    }
}

/// Looks up the rights of a verified SVID in the state.
fn rights_of(svid: &VerifiedX509Svid, state: &State, now: Timestamp) -> CallerRights {
    let id = &svid.spiffe_id;
    let mut entries = state.entries_by_spiffe_id(id);
    CallerRights {
        admin: entries.any(|entry| entry.admin && entry.is_live(now)),
        agent: id
            .is_agent()
            .then(|| svid_status::check_agent_svid(svid, state, now)),
        roles: svid_status::operator_roles(id, operator_key_hash(svid).as_ref(), state, now),
        approvals_enabled: state.approval_rule().is_some(),
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests")]

    use mintmark_identity::bundle::BundleCertificate;
    use mintmark_proto::mintmark::state::v1::AuthorityKind;
    use mintmark_runtime::serve::ConnectionCache;
    use mintmark_state::testing::TestCluster;

    use super::*;

    #[test]
    fn the_requirement_applies_to_a_connection_that_was_verified_earlier() {
        use mintmark_proto::mintmark::raft::v1::{ChangeSettings, RaiseFormat, command::Body};
        use mintmark_proto::mintmark::state::v1::{Entry, PqMode};
        use mintmark_state::testing::{entry, local_actor, server_actor, settings};

        let mut cluster = TestCluster::with_authorities();
        cluster.accept(
            server_actor(1),
            Body::RaiseFormat(RaiseFormat { format: 9 }),
        );
        cluster.create(Entry {
            admin: true,
            ..entry("e1", "/node", "/a", &["unix:uid:1"])
        });
        let svid = Arc::new(crate::tests::svid("spiffe://example.org/a"));
        let open = ConnectionIdentity {
            trust: cluster.state.cluster_authorities(),
            unresolved_caller: UnresolvedCaller::Svid(svid, String::new()),
        };
        for is_required in [false, true, false] {
            let mut settings = settings();
            settings.set_pq(PqMode::Full);
            settings.require_post_quantum = is_required;
            let change = ChangeSettings {
                settings: Some(settings),
                expected_revision: 0,
            };
            cluster.accept(local_actor(), Body::ChangeSettings(change));
            let caller = open.caller(&cluster.state, Timestamp::from_unix_secs(30));
            let denied = crate::decide(&caller, crate::Action::MintX509Svid).err();
            assert_eq!(
                denied.map(|denied| denied.reason()),
                is_required.then_some("classical_key")
            );
        }
    }

    #[test]
    fn a_verified_chain_is_reused_until_it_expires_or_its_own_authority_is_removed() {
        let cluster = TestCluster::with_authorities();
        let roots = [0, 1].map(|key| cluster.authority("x", AuthorityKind::X509, key).certificate);
        let (own, other) = (roots[0].as_slice(), roots[1].as_slice());
        let (leaf, issuer) = (b"leaf".as_slice(), b"intermediate".as_slice());
        let anchor = |der: &[u8]| BundleCertificate::parse(der).unwrap();
        let trust = |anchors: &[&[u8]], listed: &[&[u8]]| {
            let mut bundle = Arc::unwrap_or_clone(cluster.state.trust_bundle().unwrap());
            bundle.x509 = anchors.iter().copied().map(anchor).collect();
            ClusterAuthorities::new(Arc::new(bundle), listed.iter().copied())
        };
        let known = CachedIdentity {
            trust: Some(Arc::new(trust(&[own, other], &[own, other, issuer]))),
            svid: Some(Arc::new(VerifiedX509Svid {
                anchor_id: anchor(own).id().to_owned(),
                ..crate::tests::svid("spiffe://example.org/a")
            })),
            refused: None,
        };
        let is_reused = |chain: &[&[u8]], trust: &ClusterAuthorities, second| {
            let info = ConnectionInfo {
                peer: ConnectionPeer::Tcp("127.0.0.1:1".parse().unwrap()),
                peer_certificates: chain.iter().map(|der| der.to_vec().into()).collect(),
                tls_exporter: None,
                cache: ConnectionCache::default(),
            };
            known
                .valid_svid(trust, &info, Timestamp::from_unix_secs(second))
                .is_some()
        };
        assert!(is_reused(&[leaf], &trust(&[own], &[own]), 30));
        assert!(!is_reused(&[leaf], &trust(&[own], &[own]), 61));
        assert!(!is_reused(&[leaf], &trust(&[other], &[own, other]), 30));
        assert!(!is_reused(&[leaf], &trust(&[own, other], &[other]), 30));
        let (chain, all) = ([leaf, issuer], [own, other, issuer]);
        assert!(is_reused(&chain, &trust(&[own, other], &all), 30));
        assert!(!is_reused(&chain, &trust(&[own, other], &[own, other]), 30));
        assert!(!is_reused(&chain, &trust(&[other], &all), 30));
    }
}
