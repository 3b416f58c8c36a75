//! Issues the credentials of a joining server: its peer certificate, and the data key wrapped to its vault.
//!
//! Both credentials are issued for the keys in the server's committed record, so they can be created only after
//! `apply()` has admitted the server and recorded the admission in the audit log. A server also certifies its own next
//! peer key here, as part of the command that records it.

use std::sync::Arc;

use mintmark_identity::key_manager::KeyAlgorithm;
use mintmark_identity::svid::x509::VerifiedCsr;
use mintmark_identity::svid::x509::peer_certificate::PeerName;
use mintmark_identity::trust_domain::TrustDomain;
use mintmark_proto::mintmark::raft::v1::RenewPeerKey;
use mintmark_proto::mintmark::state::v1::WrappedDataKey;
use mintmark_state::State;

use crate::vault::keyring::{Keyring, KeyringError, SealedTrustDomainKey};
use crate::vault::wrap::VaultPublicKey;

/// Issues credentials to admitted servers.
#[derive(Debug, Clone)]
pub struct AdmissionKeys(pub(crate) Arc<Keyring>);

/// The credentials of an admitted server, and the cluster for which they are valid.
#[derive(Debug)]
pub struct ServerCredentials {
    pub cluster_id: [u8; 16],
    pub epoch: u64,
    pub trust_domain: TrustDomain,
    pub trust_domain_key_certificate: Vec<u8>,
    pub peer_certificate: Vec<u8>,
    pub wrapped_data_key: WrappedDataKey,
}

/// The inputs of an admission, read from one state.
struct AdmissionDraft {
    cluster_id: [u8; 16],
    epoch: u64,
    trust_domain: TrustDomain,
    key: SealedTrustDomainKey,
    data_key: WrappedDataKey,
}

impl AdmissionKeys {
    /// Checks that the vault has the keys needed to admit a server, so that a join token is not wasted on an admission
    /// that would fail.
    ///
    /// # Errors
    /// If there is no cluster yet, or this server has no data key.
    pub fn check(&self) -> Result<(), KeyringError> {
        self.0.consensus.read(|state| self.draft(state)).map(drop)
    }

    /// Issues the credentials of server `node_id`.
    ///
    /// # Errors
    /// If that server was not admitted with `peer_key` or is being removed, or this server is sealed.
    pub fn credentials_for(
        &self,
        node_id: u64,
        peer_key: &VerifiedCsr,
    ) -> Result<ServerCredentials, KeyringError> {
        let (draft, recipient) = self.0.consensus.read(|state| {
            let server = state
                .server(node_id)
                .filter(|server| server.peer_spki_sha256 == peer_key.spki_sha256())
                .filter(|server| !server.leaving && server.peer_key_renewal.is_none())
                .ok_or(KeyringError::NotAdmitted { node_id })?;
            Ok::<_, KeyringError>((self.draft(state)?, server.vault_public_key.clone()))
        })?;
        let entropy = &*self.0.host.entropy;
        let data_key = self.0.vault.data_key(&draft.cluster_id, &draft.data_key)?;
        let recipient = VaultPublicKey::parse(&recipient)?;
        let wrapped_data_key = data_key.wrap(node_id, &recipient, entropy)?;
        let name = PeerName {
            trust_domain: draft.trust_domain,
            epoch: draft.epoch,
            node_id,
        };
        let key = self.0.trust_domain_key(&draft.key)?;
        Ok(ServerCredentials {
            peer_certificate: key.certify_peer(&name, peer_key.public_key_spki(), 0, entropy)?,
            cluster_id: draft.cluster_id,
            epoch: draft.epoch,
            trust_domain: name.trust_domain,
            trust_domain_key_certificate: draft.key.certificate,
            wrapped_data_key,
        })
    }

    /// Certifies this server's next peer key, and returns the command that records it.
    ///
    /// # Errors
    /// If this server is not a member, or is sealed.
    pub fn renew_own_key(&self, peer_key: &VerifiedCsr) -> Result<RenewPeerKey, KeyringError> {
        let node_id = self.0.node_id();
        let (draft, last) = self.0.consensus.read(|state| {
            let server = state
                .server(node_id)
                .ok_or(KeyringError::NotAdmitted { node_id })?;
            Ok::<_, KeyringError>((self.draft(state)?, server.peer_key_renewal.clone()))
        })?;
        let generation = last.unwrap_or_default().generation.saturating_add(1);
        let name = PeerName {
            trust_domain: draft.trust_domain,
            epoch: draft.epoch,
            node_id,
        };
        let key = self.0.trust_domain_key(&draft.key)?;
        let spki = peer_key.public_key_spki();
        Ok(RenewPeerKey {
            generation,
            spki_sha256: peer_key.spki_sha256().to_vec(),
            certificate: key.certify_peer(&name, spki, generation, &*self.0.host.entropy)?,
            post_quantum: KeyAlgorithm::from_spki(spki) == Some(KeyAlgorithm::MlDsa65),
            trust_domain_key_pin: key.pin()?.to_vec(),
        })
    }

    fn draft(&self, state: &State) -> Result<AdmissionDraft, KeyringError> {
        let missing = || KeyringError::NotInitialized;
        let own_id = self.0.node_id();
        Ok(AdmissionDraft {
            cluster_id: state.cluster_id().ok_or_else(missing)?,
            epoch: state.epoch(),
            trust_domain: state.trust_domain().ok_or_else(missing)?.clone(),
            key: SealedTrustDomainKey::find(state, own_id)?,
            data_key: state.wrapped_data_key(own_id).ok_or_else(missing)?.clone(),
        })
    }
}
