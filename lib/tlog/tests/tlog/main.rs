//! Integration tests of the transparency log formats and proofs.

mod cosignature;
mod fuzz_seeds;
mod naive;
mod note;
mod offline;
mod policy;
mod proof;
mod tile;
mod tiled;
mod tree;
mod witness;
