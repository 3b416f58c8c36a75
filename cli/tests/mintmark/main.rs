//! The command as it is installed, and the documents that speak of it.

mod apply;
#[cfg(target_os = "linux")]
#[path = "../../../chaos-tests/tests/clean_environment.rs"]
mod clean_environment;
mod closed_pipe;
mod hybrid;
mod links;
mod mint;
mod offline;
mod server_process;
mod unusable_input;
mod witness;
