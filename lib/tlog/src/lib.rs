//! A Merkle transparency log: tree hashing, compact frontiers, proofs, tiles and signed checkpoints.
//!
//! Hashing follows RFC 6962 with SHA-256. Tiles follow C2SP tlog-tiles, and checkpoints are C2SP tlog-checkpoint inside
//! a C2SP signed-note with Ed25519. Witnesses use C2SP tlog-witness, and policies C2SP tlog-policy.
//!
//! The crate performs no I/O and reads nodes through a trait. Leaves are opaque; the audit log of `ca-server` defines
//! their contents.

pub mod checked_tiles;
pub mod checkpoint;
pub mod cosignature;
pub mod key;
pub mod note;
pub mod offline;
pub mod prefix;
pub mod proof;
pub mod tile;
pub mod tree;
pub mod witness;
pub mod witness_policy;

pub use checkpoint::Checkpoint;
pub use proof::{
    HashReader, consistency_proof, inclusion_proof, root_at_size, verify_consistency,
    verify_inclusion,
};
pub use tree::{CompletedNode, Frontier, Hash, leaf_hash, node_hash};
