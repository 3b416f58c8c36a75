//! The key that signs the checkpoints of the audit log.
//!
//! Always: each epoch has a key and a log of its own.
//!
//! Not here: signing (`mintmark_vault::keyring`), and which log is the current one, which the replicated state says.

use mintmark_identity::entropy::{draw_bytes, draw_secret};
use mintmark_identity::secret::SecretBytes;
use mintmark_identity::trust_domain::TrustDomain;
use mintmark_proto::mintmark::state::v1::{LogKey, VaultRecord};
use mintmark_runtime::host::Host;
use mintmark_tlog::note::{NoteSigner, SignError};
use thiserror::Error;

/// Name of the vault record that holds the key.
const VAULT_RECORD: &str = "log-key";
/// Bytes of an Ed25519 seed.
const SEED_BYTES: usize = 32;

/// A key could not be made.
#[derive(Debug, Error)]
#[error("a log key cannot be made")]
pub struct LogKeyError(#[from] SignError);

/// Makes the key of an epoch's log. `seal` encrypts a vault record of this name.
///
/// # Errors
/// When it cannot be made or sealed.
pub fn generate_log_key<E: From<LogKeyError>>(
    host: &Host,
    trust_domain: &TrustDomain,
    epoch: u64,
    seal: impl Fn(&str, &[u8]) -> Result<VaultRecord, E>,
) -> Result<(LogKey, VaultRecord), E> {
    let entropy = host.entropy.as_ref();
    // Two logs of one trust domain never share an origin, whoever made them.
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
