//! The in-memory server that unit tests use, and tests of the crate as a whole.

pub(crate) mod fixture;
mod module_cycles;
