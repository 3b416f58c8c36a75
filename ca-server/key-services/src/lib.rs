//! Clients for key management services and HSMs.
//!
//! A [`KeyConfig`] identifies a key in any backend, and opens it as a [`KeyService`]. Backends never create, rotate or
//! delete keys. They also never retry; callers back off according to a [`RetrySchedule`].

pub mod aws;
pub mod azure;
mod config;
mod error;
pub mod gcp;
mod key;
mod lifetime;
pub mod pkcs11;
mod retry;
mod secret_file;
#[cfg(any(test, feature = "testing"))]
pub mod testing;
pub mod vault;

pub use self::config::{KeyConfig, KeyContext};
pub use self::error::{ErrorKind, KeyServiceError};
pub use self::key::{KeyService, PublicKey, SignatureAlgorithm, Wrapped, ecdsa_der_from_fixed};
pub use self::lifetime::{CredentialLifetime, Expiry};
pub use self::retry::RetrySchedule;
