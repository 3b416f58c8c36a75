//! Mutual TLS authentication between servers.
//!
//! A peer presents a certificate that contains its node ID and is signed by the trust-domain key. The peer is accepted
//! only if it appears in the replicated server list with the same key. An unlisted node is accepted only if its ID is
//! newer than the list, so removed servers cannot reconnect.
//!
//! A server whose list may be outdated also accepts a key of a later generation than the listed one. Otherwise it could
//! not receive the log entries that record that key.

mod known_chains;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use mintmark_consensus::{Consensus, NodeId, PeerAuth};
use mintmark_identity::clock::Clock;
use mintmark_identity::key_manager::spki_sha256;
use mintmark_identity::secret::SecretBytes;
use mintmark_identity::svid::x509::peer_certificate::{
    PeerName, VerifiedPeer, verify_peer_certificate,
};
use mintmark_identity::svid::x509::{Usage, X509Svid};
use mintmark_identity::tls::{
    Authorizer, SvidSource, TlsConfigError, TrustDomainKeySource, peer_client_config,
    peer_server_config,
};
use mintmark_runtime::tls::{ClientConfigSource, ServerConfigSource};
use mintmark_state::State;
use parking_lot::{RwLock, RwLockReadGuard};
use rustls::ClientConfig;
use rustls_pki_types::CertificateDer;

use self::known_chains::VerifiedChainCache;

/// The time between two steps of a peer key renewal.
pub(super) const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// An older state may lack a peer's current key. This is less than the time between recording a key and presenting it.
const CURRENT_STATE_AGE_MAX: Duration = CHECK_INTERVAL.saturating_sub(Duration::from_millis(100));

/// A peer certificate and the trust-domain key certificates, in DER.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct PeerCredentials {
    /// This server's peer certificate.
    pub certificate: Vec<u8>,
    /// The current key's certificate, followed by the other key's certificate during a key replacement.
    pub trust_domain_certificates: Vec<Vec<u8>>,
}

/// This server's peer credentials and authentication. Clones share state.
#[derive(Debug, Clone)]
pub struct PeerTls(Arc<Inner>);

#[derive(Debug)]
struct Inner {
    clock: Arc<dyn Clock>,
    own: RwLock<OwnCredentials>,
    /// Consensus also holds this value, so the cycle must be broken at shutdown.
    consensus: RwLock<Option<Consensus>>,
    known_chains: VerifiedChainCache,
    /// Number of credential changes.
    changes: AtomicU64,
    /// Number of keys that each server has retired.
    retired_keys: RwLock<BTreeMap<NodeId, u32>>,
    /// The server and generation of the last key that was newer than a current state.
    unrecorded_key: RwLock<Option<(NodeId, u32)>>,
    /// A client configuration that rejects every server.
    refusing: Arc<ClientConfig>,
}

/// Empty credentials and trust anchors, used before the server has joined a cluster.
#[derive(Debug)]
struct NoIdentity;

impl SvidSource for NoIdentity {
    fn svid(&self) -> Option<Arc<X509Svid>> {
        None
    }
}

impl TrustDomainKeySource for NoIdentity {
    fn trust_domain_certificates(&self) -> Arc<Vec<Vec<u8>>> {
        Arc::default()
    }
}

#[derive(Debug, Default)]
struct OwnCredentials {
    svid: Option<Arc<X509Svid>>,
    certificate: Vec<u8>,
    trust_domain_keys: Arc<Vec<Vec<u8>>>,
}

impl PeerTls {
    /// Creates an instance without credentials.
    ///
    /// # Errors
    /// Fails if TLS cannot be configured, which does not happen in practice.
    pub fn new(clock: Arc<dyn Clock>) -> Result<Self, TlsConfigError> {
        let nobody: Arc<dyn SvidSource> = Arc::new(NoIdentity);
        let no_keys: Arc<dyn TrustDomainKeySource> = Arc::new(NoIdentity);
        let refusing = Authorizer::new(|_| false);
        let refusing = peer_client_config(Arc::clone(&clock), nobody, no_keys, refusing)?;
        Ok(Self(Arc::new(Inner {
            clock,
            own: RwLock::default(),
            consensus: RwLock::default(),
            known_chains: VerifiedChainCache::default(),
            changes: AtomicU64::new(0),
            retired_keys: RwLock::default(),
            unrecorded_key: RwLock::default(),
            refusing: Arc::new(refusing),
        })))
    }

    /// Sets the certificate to present from now on, and the keys used to verify peer certificates.
    ///
    /// # Errors
    /// Fails if the certificate is invalid.
    pub fn set_credentials(
        &self,
        peer_credentials: PeerCredentials,
        private_key: SecretBytes,
    ) -> Result<(), String> {
        let chain = vec![CertificateDer::from(peer_credentials.certificate.clone())];
        let svid = X509Svid::new(chain, private_key).map_err(|error| error.to_string())?;
        let mut own = self.0.own.write();
        *own = OwnCredentials {
            svid: Some(Arc::new(svid)),
            certificate: peer_credentials.certificate,
            trust_domain_keys: Arc::new(peer_credentials.trust_domain_certificates),
        };
        self.0.changes.fetch_add(1, Ordering::Release);
        Ok(())
    }

    /// Takes note of the keys that servers have retired, so that connections authenticated with them are replaced.
    pub fn record_retired_keys(&self, state: &State) {
        let retired = state.servers().filter_map(|server| {
            let last = server.peer_key_renewal.as_ref()?;
            let pending = u32::from(!last.previous_spki_sha256.is_empty());
            Some((server.node_id, last.generation.saturating_sub(pending)))
        });
        *self.0.retired_keys.write() = retired.collect();
    }

    /// The certificates that this server presents now.
    #[must_use]
    pub fn credentials(&self) -> PeerCredentials {
        let own = self.own();
        PeerCredentials {
            certificate: own.certificate.clone(),
            trust_domain_certificates: own.trust_domain_keys.to_vec(),
        }
    }

    fn own(&self) -> RwLockReadGuard<'_, OwnCredentials> {
        self.0.own.read()
    }

    /// Attaches the consensus instance that provides the server list.
    pub fn attach_consensus(&self, consensus: Consensus) {
        *self.0.consensus.write() = Some(consensus);
    }

    /// Releases the consensus instance after it has stopped.
    pub fn detach_consensus(&self) {
        *self.0.consensus.write() = None;
    }

    /// Builds the TLS configuration of the peer port.
    ///
    /// # Errors
    /// Does not fail in practice.
    pub fn server_tls(&self) -> Result<ServerConfigSource, TlsConfigError> {
        let (identity, keys) = (Arc::new(self.clone()), Arc::new(self.clone()));
        let authorizer = Authorizer::new(|id| PeerName::parse(id).is_some());
        let clock = Arc::clone(&self.0.clock);
        let config = Arc::new(peer_server_config(clock, identity, keys, authorizer)?);
        Ok(Arc::new(move || Arc::clone(&config)))
    }

    fn consensus(&self) -> Option<Consensus> {
        let consensus = self.0.consensus.read();
        consensus.clone()
    }

    fn counts(&self, peer: &VerifiedPeer) -> bool {
        // There is no server list before the log is open, and nothing is served after it closes.
        let Some(consensus) = self.consensus() else {
            return true;
        };
        let node = peer.name.node_id;
        let is_listed = |state: &State| may_speak(state, node, &peer.public_key_spki);
        if consensus.read(is_listed) {
            return true;
        }
        // The state is read again after its age, because it may have caught up meanwhile.
        let is_current = has_current_state(&consensus);
        consensus.read(|state| {
            is_listed(state) || (!is_current && is_unrecorded(state, node, peer.generation))
        })
    }

    /// Call this only for outgoing connections. A removed server may still have the trust-domain key, and must not be
    /// able to suspend the cluster by connecting to it.
    fn note_unrecorded_key(&self, peer: &VerifiedPeer) {
        let node = peer.name.node_id;
        let is_lost = |state: &State| {
            is_unrecorded(state, node, peer.generation)
                && peer.name.epoch == state.epoch()
                && !state.may_trust_domain_key_be_exposed()
        };
        let current = self.consensus().filter(has_current_state);
        if current.is_some_and(|consensus| consensus.read(is_lost)) {
            *self.0.unrecorded_key.write() = Some((node, peer.generation));
        }
    }

    /// Returns a server that presented a key whose renewal the state lacks. Servers present only committed keys, so a
    /// disk was reverted. That server cannot report the loss itself, because the two sides refuse each other's keys.
    pub fn server_with_lost_renewal(&self, state: &State) -> Option<NodeId> {
        let (node, generation) = (*self.0.unrecorded_key.read())?;
        is_unrecorded(state, node, generation).then_some(node)
    }
}

fn has_current_state(consensus: &Consensus) -> bool {
    let age = consensus.state_age();
    age.is_some_and(|age| age <= CURRENT_STATE_AGE_MAX)
}

fn is_unrecorded(state: &State, node: NodeId, presented: u32) -> bool {
    generation(state, node).is_some_and(|known| presented > known)
}

fn may_speak(state: &State, node: NodeId, spki: &[u8]) -> bool {
    let Some(server) = state.server(node) else {
        return !is_gone(state, node);
    };
    let (key, last) = (spki_sha256(spki), server.peer_key_renewal.as_ref());
    server.peer_spki_sha256 == key || last.is_some_and(|last| last.previous_spki_sha256 == key)
}

/// Returns how often a listed server has renewed its key.
fn generation(state: &State, node: NodeId) -> Option<u32> {
    let last = state.server(node)?.peer_key_renewal.as_ref();
    Some(last.map_or(0, |last| last.generation))
}

/// Whether a server had this id and was removed.
fn is_gone(state: &State, node: NodeId) -> bool {
    state.server(node).is_none() && node < state.next_server_id()
}

impl SvidSource for PeerTls {
    fn svid(&self) -> Option<Arc<X509Svid>> {
        self.own().svid.clone()
    }
}

impl TrustDomainKeySource for PeerTls {
    fn trust_domain_certificates(&self) -> Arc<Vec<Vec<u8>>> {
        Arc::clone(&self.own().trust_domain_keys)
    }

    fn accepts_server(&self, peer: &VerifiedPeer) -> bool {
        self.note_unrecorded_key(peer);
        let known = self
            .consensus()
            .and_then(|consensus| consensus.read(|state| generation(state, peer.name.node_id)));
        // Only a server that has renewed its key can have a retired one.
        known.unwrap_or(0) == 0 || self.counts(peer)
    }
}

impl PeerAuth for PeerTls {
    fn authorize(&self, node: NodeId, certificates: &[CertificateDer<'static>]) -> bool {
        let keys = self.trust_domain_certificates();
        let now = self.0.clock.now();
        let known = &self.0.known_chains;
        if let Some(peer) = known.find(node, certificates, &keys, now) {
            return self.counts(&peer);
        }
        match verify_peer_certificate(certificates, &keys, now, Usage::Either) {
            Ok(peer) => {
                let is_member = peer.name.node_id == node && self.counts(&peer);
                if is_member {
                    known.insert(node, certificates, keys, peer);
                }
                is_member
            }
            Err(error) => {
                tracing::debug!(node, %error, "rejected a peer certificate");
                false
            }
        }
    }

    fn is_known_member(&self, node: NodeId) -> bool {
        let consensus = self.consensus();
        consensus.is_some_and(|consensus| consensus.read(|state| state.server(node).is_some()))
    }

    fn was_removed(&self, node: NodeId) -> bool {
        let consensus = self.consensus();
        consensus.is_some_and(|consensus| consensus.read(|state| is_gone(state, node)))
    }

    fn credentials_version(&self, node: NodeId) -> u64 {
        let retired = self.0.retired_keys.read().get(&node).copied().unwrap_or(0);
        self.0
            .changes
            .load(Ordering::Acquire)
            .saturating_add(retired.into())
    }

    fn client_tls(&self, node: NodeId) -> Option<ClientConfigSource> {
        let (identity, keys) = (Arc::new(self.clone()), Arc::new(self.clone()));
        let authorizer =
            Authorizer::new(move |id| PeerName::parse(id).is_some_and(|name| name.node_id == node));
        let clock = Arc::clone(&self.0.clock);
        let config = match peer_client_config(clock, identity, keys, authorizer) {
            Ok(config) => Arc::new(config),
            Err(error) => {
                // Refuse to connect rather than fall back to plaintext.
                tracing::error!(%error, "cannot set up TLS between servers");
                Arc::clone(&self.0.refusing)
            }
        };
        Some(Arc::new(move || Arc::clone(&config)))
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests")]

    use mintmark_proto::mintmark::raft::v1::{
        Actor, AdmitServer, Command, ForgetServer, InitializeCluster, RemoveServer, actor, command,
    };
    use mintmark_proto::mintmark::state::v1::{LogKey, Server, Settings, TrustDomainKey};
    use mintmark_state::COMMAND_VERSION;
    use mintmark_tlog::note::NoteSigner;

    use super::*;

    fn spki(node: u8) -> Vec<u8> {
        vec![node; 8]
    }

    fn server(node: u8) -> Server {
        Server {
            incarnation: vec![node; 16],
            peer_spki_sha256: spki_sha256(&spki(node)).to_vec(),
            ..Server::default()
        }
    }

    fn apply(state: &mut State, index: u64, body: command::Body) {
        let actor = Actor {
            kind: actor::Kind::Local.into(),
            ..Actor::default()
        };
        let command = Command {
            version: COMMAND_VERSION,
            actor: Some(actor),
            body: Some(body),
            ..Command::default()
        };
        let result = state.apply(index, &command).result;
        assert_eq!(result.refusal, 0, "{}", result.detail);
    }

    fn admit(node: u8) -> command::Body {
        command::Body::AdmitServer(AdmitServer {
            server: Some(server(node)),
            ..AdmitServer::default()
        })
    }

    /// Servers 1 to 3.
    fn three() -> State {
        let origin = "example.org/audit/1";
        let signer = NoteSigner::from_seed(origin, &[7; 32]).unwrap();
        let initialize = InitializeCluster {
            trust_domain: "example.org".into(),
            cluster_id: vec![9; 16],
            settings: Some(Settings {
                ca_ttl_seconds: 86_400,
                x509_svid_ttl_seconds: 3_600,
                jwt_svid_ttl_seconds: 300,
                agent_svid_ttl_seconds: 3_600,
                ..Settings::default()
            }),
            trust_domain_key: Some(TrustDomainKey {
                certificate: vec![1],
                spki_sha256: vec![4; 32],
                vault_record: "tdk".into(),
            }),
            log_key: Some(LogKey {
                public_key: signer.verifier().public_key().to_vec(),
                origin: origin.into(),
                vault_record: "log".into(),
            }),
            first_server: Some(Server {
                node_id: 1,
                ..server(1)
            }),
            epoch: 1,
            ..InitializeCluster::default()
        };
        let mut state = State::new();
        apply(&mut state, 1, command::Body::InitializeCluster(initialize));
        apply(&mut state, 2, admit(2));
        apply(&mut state, 3, admit(3));
        state
    }

    #[test]
    fn a_removed_server_never_counts_again_whichever_its_id_was() {
        for removed in [2_u8, 3] {
            let mut state = three();
            let node_id = u64::from(removed);
            assert!(may_speak(&state, node_id, &spki(removed)));
            let remove = command::Body::RemoveServer(RemoveServer {
                node_id,
                ..RemoveServer::default()
            });
            apply(&mut state, 4, remove);
            // Its vote may be needed until the membership has changed.
            assert!(may_speak(&state, node_id, &spki(removed)), "{removed}");
            assert!(!is_gone(&state, node_id), "{removed}");
            let forget = command::Body::ForgetServer(ForgetServer { node_id });
            apply(&mut state, 5, forget);
            assert!(!may_speak(&state, node_id, &spki(removed)), "{removed}");
            apply(&mut state, 6, admit(4));
            assert!(!may_speak(&state, node_id, &spki(removed)), "{removed}");
            assert!(is_gone(&state, node_id), "{removed}");
            assert!(!is_gone(&state, 5), "{removed}");
        }
    }

    #[test]
    fn a_server_counts_with_its_own_key_and_one_admitted_later_than_known_here_counts() {
        let state = three();
        assert!(may_speak(&state, 2, &spki(2)));
        assert!(!may_speak(&state, 2, &spki(3)), "another's key");
        assert!(may_speak(&state, 4, &spki(4)), "not applied here yet");
        assert!(may_speak(&State::new(), 1, &spki(1)), "an empty log");
    }
}
