//! The [age](https://age-encryption.org/v1) file format, used with X25519 recipients for backups and with a passphrase
//! for key files.
//!
//! Any age implementation can decrypt these files. Plaintext is returned only after its chunk is authenticated, and
//! truncation is detected at the end of the file. `docs/decisions/0004` explains why this is not a dependency.

mod header;
mod keys;
pub mod passphrase;
mod stream;

use std::io;

use aws_lc_rs::hkdf::{HKDF_SHA256, Salt};
use thiserror::Error;
use zeroize::Zeroizing;

pub use self::keys::{AgeIdentity, AgeKeyError, AgeRecipient};
pub use self::stream::{Decryptor, Encryptor};

/// Length of all keys except the file key.
const KEY_BYTES: usize = 32;
/// Length of the file key.
const FILE_KEY_BYTES: usize = 16;

/// An error decrypting an age file.
#[derive(Debug, Error)]
pub enum AgeError {
    /// The file does not start with an age header.
    #[error("it is not a file that was encrypted with age")]
    NotAgeFile,
    /// The header is malformed.
    #[error("its head is damaged: {0}")]
    InvalidHeader(&'static str),
    /// None of the identities is a recipient.
    #[error("it is not encrypted for this key")]
    NoMatchingKey,
    /// The file is encrypted with a passphrase.
    #[error("it is encrypted with a passphrase, not for a key")]
    NeedsPassphrase,
    /// The file is encrypted to a key.
    #[error("it is encrypted for a key, not with a passphrase")]
    NeedsKey,
    /// The passphrase is incorrect.
    #[error("the passphrase is wrong")]
    WrongPassphrase,
    /// The scrypt work factor would require too much memory.
    #[error("its passphrase needs a work factor of {0}, and more than {max} is refused", max = passphrase::SCRYPT_WORK_FACTOR_MAX)]
    WorkFactorTooHigh(u32),
    /// The payload is corrupt or truncated.
    #[error("it is damaged or cut off after {0} bytes of content")]
    DamagedAfterBytes(u64),
    /// The cryptographic library failed.
    #[error("the cryptographic library refused")]
    CryptoFailure,
    /// Reading the file failed.
    #[error("it cannot be read")]
    Io(#[from] io::Error),
}

/// Derives a key with HKDF-SHA-256, the format's only general-purpose KDF.
fn derive(secret: &[u8], salt: &[u8], info: &[u8]) -> Result<Zeroizing<[u8; KEY_BYTES]>, AgeError> {
    let mut key = Zeroizing::new([0; KEY_BYTES]);
    let extracted = Salt::new(HKDF_SHA256, salt).extract(secret);
    extracted
        .expand(&[info], HKDF_SHA256)
        .and_then(|okm| okm.fill(key.as_mut_slice()))
        .map_err(|_| AgeError::CryptoFailure)?;
    Ok(key)
}

#[cfg(test)]
mod tests;
