//! Cluster membership: joining, reconciling the Raft membership, and comparing this server with its cluster.
//!
//! A server joins with a token that admits a single key. It bootstraps trust from a statement signed by the
//! trust-domain key, which the operator has pinned. The replicated state defines the set of servers, and the Raft
//! membership is reconciled to match.

pub mod config_drift;
pub mod join;
pub mod other_epochs;
pub mod reconcile;
pub mod surplus_servers;
