//! The cluster as a whole: its servers, its format and its settings.
//!
//! Responsible for: tokens that admit servers, admission itself, removing servers, keeping the Raft
//! membership in line with the replicated state, and what operators change for all servers at once. Always: a server joins with a token that
//! admits one key, and learns whom to trust from a statement signed by the trust-domain key, which
//! its operator has pinned; the state decides who is a server, and Raft's membership follows. Not
//! here: replication (`mintmark_consensus`), keys at rest (`mintmark_vault`).

pub mod admission;
pub mod commit_probe;
pub mod format;
pub mod join;
pub mod other_epochs;
pub mod reconcile;
pub mod removal;
pub mod settings;
pub mod witnesses;
