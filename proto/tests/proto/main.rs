//! Integration tests of the wire formats and their conversions.

mod bootstrap;
mod codes;
mod convert;
mod convert_bundle;
mod fuzz_seeds;
mod wire;
