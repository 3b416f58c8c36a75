//! Error types for age files.

use std::io;

use age::DecryptError;
use thiserror::Error;

/// Maximum scrypt work factor (log2) accepted for decryption: 1 GiB of memory.
pub(super) const SCRYPT_WORK_FACTOR_MAX: u8 = 20;

/// An error encrypting or decrypting an age file.
#[derive(Debug, Error)]
pub enum AgeError {
    /// The file does not start with an age header.
    #[error("it is not an age-encrypted file")]
    NotAgeFile,
    /// The header is malformed.
    #[error("its header is corrupt: {0}")]
    InvalidHeader(&'static str),
    /// None of the identities is a recipient.
    #[error("it is not encrypted for this key")]
    NoMatchingKey,
    /// The file is encrypted with a passphrase.
    #[error("it is encrypted with a passphrase, not a key")]
    NeedsPassphrase,
    /// The file is encrypted to a key.
    #[error("it is encrypted with a key, not a passphrase")]
    NeedsKey,
    /// The passphrase is incorrect.
    #[error("the passphrase is wrong")]
    WrongPassphrase,
    /// The scrypt work factor would require too much memory.
    #[error("its scrypt work factor is {0}, but the maximum is {SCRYPT_WORK_FACTOR_MAX}")]
    WorkFactorTooHigh(u32),
    /// The payload is corrupt or truncated.
    #[error("it is corrupt or truncated after {0} bytes of content")]
    DamagedAfterBytes(u64),
    /// The cryptographic library failed.
    #[error("a cryptographic operation failed")]
    CryptoFailure,
    /// Reading the file failed.
    #[error("it cannot be read")]
    Io(#[from] io::Error),
}

impl From<DecryptError> for AgeError {
    fn from(error: DecryptError) -> Self {
        match error {
            DecryptError::UnknownFormat => Self::NotAgeFile,
            DecryptError::NoMatchingKeys => Self::NoMatchingKey,
            // An X25519 identity reports `NoMatchingKeys` instead.
            DecryptError::DecryptionFailed => Self::WrongPassphrase,
            DecryptError::ExcessiveWork { required, .. } => {
                Self::WorkFactorTooHigh(required.into())
            }
            DecryptError::InvalidMac => Self::InvalidHeader("its MAC does not match"),
            DecryptError::Io(error) if error.kind() == io::ErrorKind::UnexpectedEof => {
                Self::DamagedAfterBytes(0)
            }
            DecryptError::Io(error) => Self::Io(error),
            _ => Self::InvalidHeader("it is malformed"),
        }
    }
}
