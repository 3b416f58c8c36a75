//! Key handling for a restore, which runs offline and starts a new epoch with a single server.
//!
//! [`RestoredKeys`] takes its [`Vault`] by value, so it cannot be built from the shared vault of a running server. It
//! wraps data keys only to that vault.

use mintmark_identity::entropy::Entropy;
use mintmark_identity::svid::x509::VerifiedCsr;
use mintmark_identity::svid::x509::peer_certificate::PeerName;
use mintmark_proto::mintmark::backup::v1 as backup;
use mintmark_proto::mintmark::state::v1::{LogKey, VaultRecord, WrappedDataKey};
use mintmark_state::State;

use crate::audit_log_key::{generate_log_key, next_epoch};
use crate::vault::keyring::{KeyringError, restored_trust_domain_key};
use crate::vault::seal::SealKey;
use crate::vault::{DataKey, Vault, VaultError};

/// The data keys of a restored state, and the vault of the server that will run it.
#[derive(Debug)]
pub struct RestoredKeys {
    vault: Vault,
    /// The keys by version.
    keys: Vec<(u32, SealKey)>,
}

impl RestoredKeys {
    /// Takes the data keys from the header of a decrypted backup.
    ///
    /// # Errors
    /// If a key has the wrong length.
    pub fn from_backup(vault: Vault, keys: &[backup::DataKey]) -> Result<Self, KeyringError> {
        let parse = |backup::DataKey { version, key }: &backup::DataKey| {
            let malformed = VaultError::MalformedDataKey { version: *version };
            Ok((*version, SealKey::from_slice(key).ok_or(malformed)?))
        };
        let keys = keys.iter().map(parse).collect::<Result<_, VaultError>>()?;
        Ok(Self { vault, keys })
    }

    /// Unwraps the data keys of a cluster's last remaining server.
    ///
    /// # Errors
    /// If the vault is sealed, or a key was not wrapped to it.
    pub fn from_survivor(
        vault: Vault,
        cluster_id: &[u8],
        wrapped: &[WrappedDataKey],
    ) -> Result<Self, KeyringError> {
        let unwrap = |wrapped| {
            vault
                .data_key(cluster_id, wrapped)
                .map(|one| (one.version, one.key))
        };
        let keys = wrapped.iter().map(unwrap).collect::<Result<_, _>>()?;
        Ok(Self { vault, keys })
    }

    /// Returns the peer certificate and wrapped data keys of server `node_id` for the next epoch.
    ///
    /// # Errors
    /// Fails if the state's trust-domain key cannot be decrypted with the data keys.
    pub fn credentials_for(
        &self,
        state: &State,
        node_id: u64,
        peer_key: &VerifiedCsr,
        entropy: &dyn Entropy,
    ) -> Result<(Vec<u8>, Vec<WrappedDataKey>), KeyringError> {
        let (trust_domain, epoch) = next_epoch(state)?;
        let name = PeerName {
            trust_domain,
            epoch,
            node_id,
        };
        let data_keys = self.data_keys(state);
        let key = restored_trust_domain_key(state, &data_keys)?;
        let certificate = key.certify_peer(&name, peer_key.public_key_spki(), 0, entropy)?;
        let wrap = |key: &DataKey| key.wrap(node_id, self.vault.public_key(), entropy);
        let wrapped = data_keys.iter().map(wrap).collect::<Result<_, _>>()?;
        Ok((certificate, wrapped))
    }

    /// Generates the audit log key for the next epoch.
    ///
    /// # Errors
    /// If the state has no cluster, or there is no data key.
    pub fn next_log_key(
        &self,
        state: &State,
        entropy: &dyn Entropy,
    ) -> Result<(LogKey, VaultRecord), KeyringError> {
        let (trust_domain, epoch) = next_epoch(state)?;
        let data_keys = self.data_keys(state).into_iter();
        let newest = data_keys.max_by_key(|key| key.version);
        let newest = newest.ok_or(KeyringError::NoWrappedDataKey)?;
        generate_log_key(&trust_domain, epoch, &newest, entropy)
    }

    fn data_keys(&self, state: &State) -> Vec<DataKey> {
        let bind = |(version, key): &(u32, SealKey)| DataKey {
            cluster_id: state.cluster_id().unwrap_or_default().to_vec(),
            version: *version,
            key: key.clone(),
        };
        self.keys.iter().map(bind).collect()
    }
}
