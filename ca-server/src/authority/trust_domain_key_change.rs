//! Making the next trust-domain key.
//!
//! Always: it is sealed under a data key that no removed server has had, and comes with a certificate for the
//! present key of every server, so no server has to ask for one.
//!
//! Not here: when it is due, and how servers change over to it (`mintmark_state::State::key_change`).

use mintmark_identity::entropy::Entropy;
use mintmark_identity::svid::x509::certificate::Certificate;
use mintmark_identity::svid::x509::peer_certificate::PeerName;
use mintmark_identity::trust_domain::TrustDomain;
use mintmark_proto::mintmark::raft::v1::{ReplaceTrustDomainKey, command};
use mintmark_proto::mintmark::state::v1::{
    PeerCertificate, TrustDomainKey as KeyRecord, WrappedDataKey,
};
use mintmark_vault::keyring::{Keyring, KeyringError};
use mintmark_vault::trust_domain_key::{
    TRUST_DOMAIN_KEY_RECORD, TrustDomainKey, TrustDomainKeyError,
};

use super::statement::trust_domain_pin;
use crate::state::State;

/// What it is made from; copied out of the state.
#[derive(Debug)]
pub struct TrustDomainKeyDraft {
    trust_domain: TrustDomain,
    epoch: u64,
    cluster_id: [u8; 16],
    data_key: WrappedDataKey,
    /// The present certificates of all servers.
    servers: Vec<PeerCertificate>,
}

impl TrustDomainKeyDraft {
    /// Reads the state.
    ///
    /// # Errors
    /// When there is no cluster, or this server has no part in its vault.
    pub fn from_state(state: &State, node_id: u64) -> Result<Self, KeyringError> {
        let missing = || KeyringError::NotInitialized;
        let data_key = state.wrapped_data_key(node_id);
        let servers = state.servers().map(|server| PeerCertificate {
            node_id: server.node_id,
            certificate: server.peer_certificate.clone(),
        });
        Ok(Self {
            trust_domain: state.trust_domain().ok_or_else(missing)?.clone(),
            epoch: state.epoch(),
            cluster_id: state.cluster_id().ok_or_else(missing)?,
            data_key: data_key.ok_or(KeyringError::NoWrappedDataKey)?.clone(),
            servers: servers.collect(),
        })
    }

    /// Makes the key.
    ///
    /// # Errors
    /// When this server is sealed, or a certificate cannot be made.
    pub fn into_command(
        self,
        keyring: &Keyring,
        entropy: &dyn Entropy,
    ) -> Result<command::Body, KeyringError> {
        // A sealed server finds out before it makes a key in vain.
        keyring.data_key(&self.cluster_id, &self.data_key)?;
        let key = TrustDomainKey::generate(&self.trust_domain, entropy)?;
        let pin =
            trust_domain_pin(key.certificate()).map_err(|_| TrustDomainKeyError::NotHybrid)?;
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
                certificate: key.certify_peer(&name, present.parts.tbs.spki, entropy)?,
            })
        };
        let certificates: Result<Vec<_>, _> = self.servers.iter().map(certify).collect();
        let name = format!("{TRUST_DOMAIN_KEY_RECORD}/{}", hex::encode(pin));
        let bytes = key.key().to_bytes().map_err(TrustDomainKeyError::Key)?;
        let record =
            keyring.seal_record(&self.cluster_id, &self.data_key, &name, &bytes, entropy)?;
        Ok(command::Body::ReplaceTrustDomainKey(
            ReplaceTrustDomainKey {
                key: Some(KeyRecord {
                    certificate: key.certificate().to_vec(),
                    spki_sha256: pin.to_vec(),
                    vault_record: name,
                }),
                record: Some(record),
                certificates: certificates?,
            },
        ))
    }
}
