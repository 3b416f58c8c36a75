//! Errors returned by [`super::Consensus`], with a variant for each case that callers handle differently. Errors from
//! opening, proposing and membership changes are defined in their own modules.

use std::sync::Arc;

use thiserror::Error;

use crate::state_digests::Divergence;
use crate::state_machine::StateMachineError;
use crate::store::StoreError;

/// A fatal consensus failure. The process should exit.
#[derive(Debug, Clone, Error)]
pub enum RaftFault {
    #[error("the log can no longer be written")]
    Store(#[from] StoreError),
    /// A peer detected that this member's disk was replaced.
    #[error(
        "the cluster has a different disk on record for this member; remove it and admit it under a new id"
    )]
    DiskWiped,
    /// A peer detected that this member has lost previously acknowledged entries.
    #[error(
        "this member has lost log entries that it had acknowledged; remove it and admit it \
         under a new id"
    )]
    RolledBack,
    /// An operator removed this member from the cluster.
    #[error("this server was removed from the cluster")]
    Removed,
    /// Another member reached a different state from the same log. The stored data is left unchanged.
    #[error("the replicated state differs between members")]
    Diverged(#[source] Divergence),
    /// The log could not be applied.
    #[error("the state can no longer be changed")]
    StateMachine(#[source] Arc<StateMachineError>),
    /// openraft was shut down or stopped for another reason.
    #[error("consensus stopped: {0}")]
    Stopped(String),
}

/// A failure to create a cluster.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum BootstrapError {
    #[error("this member already belongs to a cluster")]
    AlreadyMember,
    #[error("consensus has stopped on this server")]
    Stopped,
}

/// A failure to perform a linearizable read.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
pub enum ReadIndexError {
    #[error("timed out waiting for a leader to confirm that the state is current")]
    NoQuorum,
}
