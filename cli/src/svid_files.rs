//! SVIDs as files, for programs that do not speak the Workload API.
//!
//! Always: files that belong together are replaced together, and the program that reads them is told afterwards; what
//! fails is tried again while the files before stay in force.
//!
//! Not here: the flags (`command::export`, `command::x509`).

pub mod file_layout;
pub mod file_set;
pub mod pkcs12;
pub mod reload;
pub mod svid_file_updater;
