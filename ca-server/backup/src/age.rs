//! The [age](https://age-encryption.org/v1) file format, used with public keys for backups and with a passphrase
//! for key files. This module adds input limits and specific error messages to the `age` crate.
//!
//! `age` obtains file keys and nonces from the operating system instead of the host's `Entropy`, and adds a header
//! stanza of random length. A file's contents and size are therefore not reproducible, and seeded simulations must not
//! depend on them. They never affect the replicated state.

mod error;
mod keys;
pub mod passphrase;
mod stream;

pub use self::error::AgeError;
pub(crate) use self::keys::encryptor;
pub use self::keys::{AgeIdentity, AgeKeyError, AgeRecipient, check_not_mixed};
pub use self::stream::Decryptor;

#[cfg(test)]
mod tests;
