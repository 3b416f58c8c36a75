//! Integration tests of the runtime.
//!
//! `signals` and `umask` change the state of the whole process. No other test in this binary may handle signals or depend on
//! the umask.

mod fuzz_seeds;
mod signals;
mod umask;
