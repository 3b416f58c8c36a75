//! Cluster-wide administration: admitting and removing servers, reconciling the Raft membership, and changing the
//! format and settings.
//!
//! A server joins with a token that admits a single key. It bootstraps trust from a statement signed by the
//! trust-domain key, which the operator has pinned. The replicated state defines the set of servers, and the Raft
//! membership is reconciled to match.

pub mod admission;
pub mod commit_probe;
pub mod format;
pub mod join;
pub mod other_epochs;
pub mod reconcile;
pub mod removal;
pub mod settings;
pub mod surplus_servers;
pub mod witnesses;
