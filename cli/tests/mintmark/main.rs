//! The command as it is installed, and the documents that speak of it.

mod apply;
mod closed_pipe;
mod hybrid;
mod links;
mod mint;
mod offline;
mod server_process;
mod unusable_input;
mod witness;
