//! The key that signs audit log checkpoints. Each epoch has its own key and its own log.
//!
//! The key signs only the log size and root hash that this server has applied, never caller-supplied data.

use std::sync::Arc;

use aws_lc_rs::hmac;
use mintmark_identity::entropy::{Entropy, draw_bytes, draw_secret};
use mintmark_identity::secret::SecretBytes;
use mintmark_identity::trust_domain::TrustDomain;
use mintmark_proto::mintmark::state::v1::{Checkpoint as SignedCheckpoint, LogKey, VaultRecord};
use mintmark_state::State;
use mintmark_tlog::checkpoint::Checkpoint;
use mintmark_tlog::note::{NoteSigner, SignError};

use crate::vault::DataKey;
use crate::vault::keyring::{Keyring, KeyringError, LOG_KEY_RECORD, RecordKind, SealedRecord};

/// Length of an Ed25519 seed.
const SEED_BYTES: usize = 32;
/// Domain separator for deriving the key used to mask SPIFFE IDs.
const ID_HIDING_CONTEXT: &[u8] = b"mintmark: SPIFFE IDs hidden in copies of the audit log";

/// Provides access to the audit log's key.
#[derive(Debug, Clone)]
pub struct AuditLogKey(pub(crate) Arc<Keyring>);

impl AuditLogKey {
    /// Signs a checkpoint for the current state of the log.
    ///
    /// # Errors
    /// If there is no cluster yet, or this server is sealed.
    pub fn sign_checkpoint(&self) -> Result<SignedCheckpoint, KeyringError> {
        let (checkpoint, seed) = self.open()?;
        let note = note_signer(&checkpoint.origin, &seed)?.sign(&checkpoint.to_text());
        Ok(SignedCheckpoint {
            size: checkpoint.size,
            root: checkpoint.root.to_vec(),
            note: note.map_err(KeyringError::LogKey)?.to_string(),
            signed_at_ms: self.0.host.clock.now().unix_millis(),
        })
    }

    /// Derives the key that sinks use to mask SPIFFE IDs. The key is the same on all servers, and changes with each
    /// epoch.
    ///
    /// # Errors
    /// If there is no cluster yet, or this server is sealed.
    pub fn id_hiding_key(&self) -> Result<hmac::Key, KeyringError> {
        let (_, seed) = self.open()?;
        let seed = hmac::Key::new(hmac::HMAC_SHA256, seed.expose());
        let derived = hmac::sign(&seed, ID_HIDING_CONTEXT);
        Ok(hmac::Key::new(hmac::HMAC_SHA256, derived.as_ref()))
    }

    /// Generates the key for the next epoch, and returns the sealed key along with the epoch number.
    ///
    /// # Errors
    /// If there is no cluster yet, or this server is sealed.
    pub fn generate_for_next_epoch(&self) -> Result<(LogKey, VaultRecord, u64), KeyringError> {
        let data_key = self.0.newest_data_key()?;
        let (trust_domain, epoch) = self.0.consensus.read(next_epoch)?;
        let (key, record) =
            generate_log_key(&trust_domain, epoch, &data_key, &*self.0.host.entropy)?;
        Ok((key, record, epoch))
    }

    /// Returns the current checkpoint and the seed of its key.
    fn open(&self) -> Result<(Checkpoint, SecretBytes), KeyringError> {
        let (checkpoint, sealed) = self.0.consensus.read(|state| {
            let key = state.log_key().ok_or(KeyringError::NotInitialized)?;
            let checkpoint = Checkpoint {
                origin: key.origin.clone(),
                size: state.audit_size(),
                root: state.audit_root(),
            };
            let sealed = SealedRecord::find(state, self.0.node_id(), &key.vault_record)?;
            Ok::<_, KeyringError>((checkpoint, sealed))
        })?;
        Ok((checkpoint, self.0.open(RecordKind::LogKey, &sealed)?))
    }
}

/// Returns the trust domain and the number of the next epoch.
pub(crate) fn next_epoch(state: &State) -> Result<(TrustDomain, u64), KeyringError> {
    let trust_domain = state.trust_domain().ok_or(KeyringError::NotInitialized)?;
    Ok((trust_domain.clone(), state.epoch().saturating_add(1)))
}

/// Generates the log key of an epoch, and seals it under `data_key`.
pub(crate) fn generate_log_key(
    trust_domain: &TrustDomain,
    epoch: u64,
    data_key: &DataKey,
    entropy: &dyn Entropy,
) -> Result<(LogKey, VaultRecord), KeyringError> {
    // The random suffix keeps origins unique, even if two clusters start the same epoch of one trust domain.
    let suffix = hex::encode(draw_bytes::<4>(entropy));
    let origin = format!("{trust_domain}/audit/{epoch}-{suffix}");
    let seed: SecretBytes = draw_secret(entropy, SEED_BYTES);
    let signer = note_signer(&origin, &seed)?;
    let key = LogKey {
        public_key: signer.verifier().public_key().to_vec(),
        origin,
        vault_record: LOG_KEY_RECORD.to_owned(),
    };
    Ok((key, data_key.seal(LOG_KEY_RECORD, seed.expose(), entropy)?))
}

fn note_signer(origin: &str, seed: &SecretBytes) -> Result<NoteSigner, KeyringError> {
    let seed = seed.expose().try_into().map_err(|_| SignError::InvalidSeed);
    seed.and_then(|seed| NoteSigner::from_seed(origin, seed))
        .map_err(KeyringError::LogKey)
}
