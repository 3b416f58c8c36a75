//! Tests that span the server and its API.

mod module_cycles;
mod removal;
