//! The cluster's signing authorities: their keys, their lifecycle and the keys that protect them.
//!
//! An authority belongs to the cluster, not to a server. Its state is replicated, and its key is stored encrypted in
//! the replicated vault. This module generates keys and proposes changes. `mintmark_state` defines the allowed
//! transitions, `mintmark_identity::rotation` their schedule, and `issuance` signs with the result.

mod data_key;
pub mod lifecycle;
pub mod rotation;
pub mod statement;
mod trust_domain_key_change;
pub mod upstream;
