//! Creates, verifies and restores backups.

mod archive;
mod create;
mod federation_notice;
mod keygen;
mod lost_denials;
pub(crate) mod manual_steps;
mod open_backup;
mod passphrase;
mod restore;
pub(crate) mod restore_report;
mod server_leaves;

pub use self::create::create;
pub use self::keygen::keygen;
pub use self::lost_denials::LostDenialsArgs;
pub use self::open_backup::{BackupFileArgs, verify};
pub use self::passphrase::NewPassphraseArgs;
pub use self::restore::{RestoreArgs, restore};
pub(crate) use self::restore::{api_key_ids, check_no_server_runs};
