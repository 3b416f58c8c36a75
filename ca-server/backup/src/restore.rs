//! The restore steps that operate on a state and its stores. `ca_server::restore` applies them to a data directory.
//!
//! If a copy of the audit log shows that access was revoked after the backup was taken, the access is revoked again
//! before the new server starts. `mintmark_state` defines what changes in a new epoch.

pub mod archive;
pub mod denials;
mod error;
mod examine;
pub mod log_copy;
pub mod new_epoch;
pub mod replay;
pub mod salvage;

pub use self::error::NewEpochError;
pub use self::examine::{ExaminedBackup, examine_backup};
pub use self::new_epoch::RestoreReport;
