//! The steps of a restore that work on a state and its stores. `ca_server::restore` applies them to a data directory.
//!
//! Access that was removed in the lost period, according to a copy of the audit log, is removed again before the new
//! server starts. `mintmark_state` defines what a new epoch changes.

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
