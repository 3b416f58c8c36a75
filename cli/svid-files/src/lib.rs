//! Writes SVIDs to files for services that do not support the Workload API.
//!
//! Related files are replaced atomically, and the service is notified afterwards. Failed updates are retried while the
//! previous files remain in use. The flags are in `command::export` and `command::x509`.

pub mod file_layout;
pub mod file_set;
pub mod pkcs12;
pub mod reload;
pub mod svid_file_updater;
