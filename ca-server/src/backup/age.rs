//! Files in the format of [age](https://age-encryption.org/v1): backups for X25519 recipients, and files of keys that a
//! passphrase protects.
//!
//! Always: a file can be decrypted by every tool that knows the format; content is given out only once its
//! piece was authenticated; a file that was cut off is noticed at its end.
//!
//! Not here: what the content means. Why this is our own code: `docs/decisions/0004`.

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

/// Bytes of every key but the file's own.
const KEY_BYTES: usize = 32;
/// Bytes of the file's own key.
const FILE_KEY_BYTES: usize = 16;

/// Why a file cannot be decrypted.
#[derive(Debug, Error)]
pub enum AgeError {
    /// It does not begin like one.
    #[error("it is not a file that was encrypted with age")]
    NotAgeFile,
    /// Its head breaks the format.
    #[error("its head is damaged: {0}")]
    InvalidHeader(&'static str),
    /// It is for others.
    #[error("it is not encrypted for this key")]
    NoMatchingKey,
    /// It is for whoever knows a passphrase.
    #[error("it is encrypted with a passphrase, not for a key")]
    NeedsPassphrase,
    /// It is for a key.
    #[error("it is encrypted for a key, not with a passphrase")]
    NeedsKey,
    /// The passphrase is another one.
    #[error("the passphrase is wrong")]
    WrongPassphrase,
    /// Trying a passphrase would take too much memory.
    #[error("its passphrase needs a work factor of {0}, and more than {max} is refused", max = passphrase::SCRYPT_WORK_FACTOR_MAX)]
    WorkFactorTooHigh(u32),
    /// Bytes were changed, or the end is missing.
    #[error("it is damaged or cut off after {0} bytes of content")]
    DamagedAfterBytes(u64),
    /// The cryptographic library refuses.
    #[error("the cryptographic library refused")]
    CryptoFailure,
    /// It cannot be read.
    #[error("it cannot be read")]
    Io(#[from] io::Error),
}

/// HKDF with SHA-256, as the format uses it everywhere.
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
