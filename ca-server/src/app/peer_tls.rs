//! Mutual TLS authentication between servers.
//!
//! A peer presents a certificate that contains its node ID and is signed by the trust-domain key. The peer is accepted
//! only if it appears in the replicated server list with the same key. An unlisted node is accepted only if its ID is
//! newer than the list, so removed servers cannot reconnect.

mod known_chains;

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use mintmark_consensus::{Consensus, NodeId, PeerAuth};
use mintmark_identity::clock::Clock;
use mintmark_identity::key_manager::spki_sha256;
use mintmark_identity::secret::SecretBytes;
use mintmark_identity::svid::x509::peer_certificate::{PeerName, verify_peer_certificate};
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
    private_key: Option<SecretBytes>,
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
        let svid = X509Svid::new(chain, private_key.clone()).map_err(|error| error.to_string())?;
        let mut own = self.0.own.write();
        *own = OwnCredentials {
            svid: Some(Arc::new(svid)),
            private_key: Some(private_key),
            certificate: peer_credentials.certificate,
            trust_domain_keys: Arc::new(peer_credentials.trust_domain_certificates),
        };
        self.0.changes.fetch_add(1, Ordering::Release);
        Ok(())
    }

    /// Replaces the certificates and keeps the private key.
    ///
    /// # Errors
    /// Fails in the same cases as [`Self::set_credentials`], or if no credentials have been set.
    pub fn update_certificates(&self, peer_credentials: PeerCredentials) -> Result<(), String> {
        let private_key = self.own().private_key.clone();
        self.set_credentials(
            peer_credentials,
            private_key.ok_or("this server has no key yet")?,
        )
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

    fn counts(&self, node: NodeId, spki: &[u8]) -> bool {
        match self.consensus() {
            Some(consensus) => consensus.read(|state| may_speak(state, node, spki)),
            // There is no server list before the log is open, and nothing is served after it closes.
            None => true,
        }
    }
}

fn may_speak(state: &State, node: NodeId, spki: &[u8]) -> bool {
    match state.server(node) {
        Some(server) => server.peer_spki_sha256 == spki_sha256(spki),
        None => !is_gone(state, node),
    }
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
}

impl PeerAuth for PeerTls {
    fn authorize(&self, node: NodeId, certificates: &[CertificateDer<'static>]) -> bool {
        let keys = self.trust_domain_certificates();
        let now = self.0.clock.now();
        let known = &self.0.known_chains;
        if let Some(peer) = known.find(node, certificates, &keys, now) {
            return self.counts(node, &peer.public_key_spki);
        }
        match verify_peer_certificate(certificates, &keys, now, Usage::Either) {
            Ok(peer) => {
                let is_member =
                    peer.name.node_id == node && self.counts(node, &peer.public_key_spki);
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

    fn credentials_version(&self) -> u64 {
        self.0.changes.load(Ordering::Acquire)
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
