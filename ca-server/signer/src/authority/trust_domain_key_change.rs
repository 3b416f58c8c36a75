//! Generates the next trust-domain key.
//!
//! The key is sealed under a data key that was never known to any removed server. It is distributed with a certificate
//! for each server's current key, so servers do not need to request new certificates.
//! `mintmark_state::State::key_change` determines when a new key is due and how servers switch to it.

use crate::vault::keyring::{Keyring, KeyringError, SealedTrustDomainKey};
use crate::vault::trust_domain_key::{
    TRUST_DOMAIN_KEY_RECORD, TrustDomainKey, TrustDomainKeyError,
};
use mintmark_identity::entropy::Entropy;
use mintmark_identity::svid::x509::certificate::Certificate;
use mintmark_identity::svid::x509::peer_certificate::{PeerName, peer_key_generation};
use mintmark_identity::trust_domain::TrustDomain;
use mintmark_proto::mintmark::raft::v1::{ReplaceTrustDomainKey, command};
use mintmark_proto::mintmark::state::v1::{
    PeerCertificate, TrustDomainKey as KeyRecord, WrappedDataKey,
};

use mintmark_state::{FORMAT_KEY_REVOCATIONS, State};

/// The inputs for a new key, copied out of the state.
#[derive(Debug)]
pub(super) struct TrustDomainKeyDraft {
    trust_domain: TrustDomain,
    epoch: u64,
    cluster_id: [u8; 16],
    data_key: WrappedDataKey,
    /// The current peer certificates of all servers.
    servers: Vec<PeerCertificate>,
    /// The key to revoke, if the format supports that.
    outgoing: Option<SealedTrustDomainKey>,
}

impl TrustDomainKeyDraft {
    /// Collects the inputs.
    ///
    /// # Errors
    /// If the cluster is not initialized, or this server has no data key.
    pub fn from_state(state: &State, node_id: u64) -> Result<Self, KeyringError> {
        let missing = || KeyringError::NotInitialized;
        let data_key = state.wrapped_data_key(node_id);
        let servers = state.servers().map(|server| PeerCertificate {
            node_id: server.node_id,
            certificate: server.peer_certificate.clone(),
        });
        // A draft from a state that has moved on must not revoke the new key: refused commands stay in the Raft log.
        let revokes =
            state.format_version() >= FORMAT_KEY_REVOCATIONS && state.needs_next_trust_domain_key();
        let outgoing = revokes.then(|| SealedTrustDomainKey::find(state, node_id));
        Ok(Self {
            trust_domain: state.trust_domain().ok_or_else(missing)?.clone(),
            epoch: state.epoch(),
            cluster_id: state.cluster_id().ok_or_else(missing)?,
            data_key: data_key.ok_or(KeyringError::NoWrappedDataKey)?.clone(),
            servers: servers.collect(),
            outgoing: outgoing.transpose()?,
        })
    }

    /// Generates the key and builds the command.
    ///
    /// # Errors
    /// If this server is sealed, or a certificate cannot be created.
    pub fn into_command(
        self,
        keyring: &Keyring,
        entropy: &dyn Entropy,
    ) -> Result<command::Body, KeyringError> {
        // Fail before generating a key if this server is sealed.
        let data_key = keyring.vault.data_key(&self.cluster_id, &self.data_key)?;
        let revocation = match &self.outgoing {
            Some(sealed) => Some(keyring.trust_domain_key(sealed)?.revoke()?),
            None => None,
        };
        let key = TrustDomainKey::generate(&self.trust_domain, entropy)?;
        let pin = key.pin()?;
        let certify = |server: &PeerCertificate| -> Result<PeerCertificate, TrustDomainKeyError> {
            let present = Certificate::parse(&server.certificate)
                .map_err(|_| TrustDomainKeyError::UnreadablePeerCertificate(server.node_id))?;
            let name = PeerName {
                trust_domain: self.trust_domain.clone(),
                epoch: self.epoch,
                node_id: server.node_id,
            };
            Ok(PeerCertificate {
                node_id: server.node_id,
                certificate: key.certify_peer(
                    &name,
                    present.parts.tbs.spki,
                    peer_key_generation(&present),
                    entropy,
                )?,
            })
        };
        let certificates: Result<Vec<_>, _> = self.servers.iter().map(certify).collect();
        let name = format!("{TRUST_DOMAIN_KEY_RECORD}/{}", hex::encode(pin));
        let record = data_key.seal(&name, &key.to_bytes()?, entropy)?;
        Ok(command::Body::ReplaceTrustDomainKey(
            ReplaceTrustDomainKey {
                key: Some(KeyRecord {
                    certificate: key.certificate().to_vec(),
                    spki_sha256: pin.to_vec(),
                    vault_record: name,
                }),
                record: Some(record),
                certificates: certificates?,
                revocation,
            },
        ))
    }
}
