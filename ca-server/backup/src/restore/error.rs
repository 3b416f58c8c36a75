//! The error of starting a new epoch.

use mintmark_consensus::store::StoreError;
use mintmark_signer::KeyringError;
use thiserror::Error;

/// An error turning a restored state into the data of a new server.
#[derive(Debug, Error)]
pub enum NewEpochError {
    #[error("the new data cannot be written")]
    Store(#[from] StoreError),
    #[error("the cluster's keys cannot be opened")]
    Keys(#[from] KeyringError),
    /// The state is unusable, or refused a command.
    #[error("the new epoch cannot begin: {0}")]
    Refused(String),
}
