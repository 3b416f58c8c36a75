//! Generates the keys for a new cluster. The keys never leave this module unsealed.

use mintmark_identity::entropy::Entropy;
use mintmark_identity::svid::x509::VerifiedCsr;
use mintmark_identity::svid::x509::peer_certificate::PeerName;
use mintmark_identity::trust_domain::TrustDomain;
use mintmark_proto::mintmark::state::v1::{
    LogKey, TrustDomainKey as KeyRecord, VaultRecord, WrappedDataKey,
};

use crate::audit_log_key::generate_log_key;
use crate::vault::DataKey;
use crate::vault::keyring::KeyringError;
use crate::vault::trust_domain_key::{TRUST_DOMAIN_KEY_RECORD, TrustDomainKey};
use crate::vault::wrap::VaultPublicKey;

/// The key material for the cluster initialization command.
#[derive(Debug)]
pub struct ClusterKeys {
    pub trust_domain_key: KeyRecord,
    pub log_key: LogKey,
    /// The first server's peer certificate.
    pub peer_certificate: Vec<u8>,
    pub vault_records: Vec<VaultRecord>,
    /// The data key, wrapped to the first server.
    pub wrapped_data_key: WrappedDataKey,
}

/// Generates the keys of epoch 1, for server 1 with `peer_key` and `vault_key`.
///
/// # Errors
/// If the cryptographic library fails.
pub fn generate_cluster_keys(
    trust_domain: &TrustDomain,
    cluster_id: [u8; 16],
    peer_key: &VerifiedCsr,
    vault_key: &VaultPublicKey,
    entropy: &dyn Entropy,
) -> Result<ClusterKeys, KeyringError> {
    let name = PeerName {
        trust_domain: trust_domain.clone(),
        epoch: 1,
        node_id: 1,
    };
    let key = TrustDomainKey::generate(trust_domain, entropy)?;
    let peer_certificate = key.certify_peer(&name, peer_key.public_key_spki(), 0, entropy)?;
    let data_key = DataKey::generate(&cluster_id, 1, entropy);
    let (log_key, log_record) = generate_log_key(trust_domain, name.epoch, &data_key, entropy)?;
    let wrapped_data_key = data_key.wrap(name.node_id, vault_key, entropy)?;
    let key_record = data_key.seal(TRUST_DOMAIN_KEY_RECORD, &key.to_bytes()?, entropy)?;
    Ok(ClusterKeys {
        trust_domain_key: KeyRecord {
            certificate: key.certificate().to_vec(),
            spki_sha256: key.pin()?.to_vec(),
            vault_record: key_record.name.clone(),
        },
        log_key,
        peer_certificate,
        vault_records: vec![key_record, log_record],
        wrapped_data_key,
    })
}
