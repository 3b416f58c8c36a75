//! The tests of whole clusters that `cargo test` runs. The slow ones are in the package `slow-tests`.

mod bugs;
mod clean_environment;
mod fuzz_seeds;
mod kubernetes;
mod node_certificates;
mod processes;
mod simulated;
