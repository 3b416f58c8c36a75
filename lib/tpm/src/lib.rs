//! Node attestation by TPM 2.0 endorsement key (EK), for agents and servers.
//!
//! The agent sends [`Evidence`]. The server responds with a [`Challenge`] containing a secret encrypted to the EK,
//! which only the agent's [`Tpm`] can decrypt. The server does not need a TPM.

#![allow(
    missing_docs,
    reason = "only this repository uses the crate: comments say what a name cannot"
)]

pub mod certificate;
mod connection;
mod credential;
mod device;
mod error;
mod key;
mod message;
#[cfg(any(test, feature = "testing"))]
pub mod testing;

pub use self::connection::parse_response;
pub use self::device::{DEFAULT_DEVICE, Tpm, TpmSettings};
pub use self::error::TpmError;
pub use self::key::{AttestationKey, EndorsementKey, KeyType};
pub use self::message::{Challenge, Evidence, Malformed};

use mintmark_identity::node_attestors::AttestorKind;

/// The name of the attestation method. It matches the name used by the SPIRE plugin `spire-tpm-plugin`.
pub const METHOD: &str = AttestorKind::Tpm.name();
