//! Generates the key that signs audit log checkpoints.
//!
//! Each epoch has its own key and its own log. The replicated state records the current one, and
//! `mintmark_vault::keyring` signs with it.

use mintmark_identity::entropy::{draw_bytes, draw_secret};
use mintmark_identity::secret::SecretBytes;
use mintmark_identity::trust_domain::TrustDomain;
use mintmark_proto::mintmark::state::v1::{LogKey, VaultRecord};
use mintmark_runtime::host::Host;
use mintmark_tlog::note::{NoteSigner, SignError};
use thiserror::Error;

/// Name of the vault record that holds the key.
const VAULT_RECORD: &str = "log-key";
/// Length of an Ed25519 seed.
const SEED_BYTES: usize = 32;

/// An error generating a log key.
#[derive(Debug, Error)]
#[error("a log key cannot be made")]
pub struct LogKeyError(#[from] SignError);

/// Generates the log key of an epoch. `seal` encrypts it as a vault record with the given name.
///
/// # Errors
/// If the key cannot be generated or sealed.
pub fn generate_log_key<E: From<LogKeyError>>(
    host: &Host,
    trust_domain: &TrustDomain,
    epoch: u64,
    seal: impl Fn(&str, &[u8]) -> Result<VaultRecord, E>,
) -> Result<(LogKey, VaultRecord), E> {
    let entropy = host.entropy.as_ref();
    // The random suffix keeps origins unique, even if two clusters start the same epoch of one trust domain.
    let suffix = hex::encode(draw_bytes::<4>(entropy));
    let origin = format!("{trust_domain}/audit/{epoch}-{suffix}");
    let seed: SecretBytes = draw_secret(entropy, SEED_BYTES);
    let public_key = public_key(&origin, seed.expose()).map_err(LogKeyError)?;
    let key = LogKey {
        public_key,
        origin,
        vault_record: VAULT_RECORD.to_owned(),
    };
    Ok((key, seal(VAULT_RECORD, seed.expose())?))
}

fn public_key(origin: &str, seed: &[u8]) -> Result<Vec<u8>, SignError> {
    let seed: &[u8; SEED_BYTES] = seed.try_into().map_err(|_| SignError::InvalidSeed)?;
    let signer = NoteSigner::from_seed(origin, seed)?;
    Ok(signer.verifier().public_key().to_vec())
}
