//! An error starting a new epoch.

use mintmark_consensus::store::StoreError;
use mintmark_signer::KeyringError;
use thiserror::Error;

/// An error that occurred while initializing a new server's data from a restored state.
#[derive(Debug, Error)]
pub enum NewEpochError {
    #[error("cannot write the restored data")]
    Store(#[from] StoreError),
    #[error("cannot decrypt the cluster's keys")]
    Keys(#[from] KeyringError),
    /// The state is unusable, or refused a command.
    #[error("cannot start the new epoch: {0}")]
    Refused(String),
}
