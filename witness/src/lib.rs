//! A witness, which cosigns the checkpoints of other clusters' audit logs after verifying that they are append-only.
//!
//! A directory must be used by only one process, because two processes with different checkpoints could cosign
//! conflicting histories. See `witness_store` for the state and `cosigner` for the protocol.

mod cosigner;
mod server;
mod witness_store;

pub use self::cosigner::CosignerService;
pub use self::server::Witness;
pub use self::witness_store::WitnessStore;
