//! The interface between the log and the replicated state.
//!
//! `apply` must depend only on the state, the index and the command. `mintmark_state` is the production implementation;
//! tests use a smaller one.

use std::error::Error;

use mintmark_proto::mintmark::raft::v1 as pb;
use mintmark_state::{FORMAT_COMPACT_AUDIT_LOG, State, StatePosition};
use mintmark_tlog::Frontier;

/// The outcome of applying a command.
#[derive(Debug, Clone, Default)]
pub struct AppliedCommand {
    /// Returned to the proposer.
    pub result: pb::CommandResult,
    /// Audit leaves that it appended, in order.
    pub leaves: Vec<Vec<u8>>,
    /// Index of the first appended leaf.
    pub first_leaf_index: u64,
}

/// A replicated state machine.
pub trait ReplicatedState: Sized + Send + Sync + 'static {
    /// The state before the first command.
    fn initial() -> Self;

    /// Returns false if the command can only be applied by a newer server.
    fn is_known_command(command: &pb::Command) -> bool;

    /// Returns the minimum format required to write this actor's command to the log.
    fn min_format(actor: &pb::Actor, body: &pb::command::Body) -> u32;

    /// Returns the format that all members use. It never decreases.
    fn format_version(&self) -> u32;

    /// Applies the command with the given index. Indexes are consecutive, are never reused, and are the same on every
    /// member.
    fn apply(&mut self, index: u64, command: &pb::Command) -> AppliedCommand;

    /// Returns true if the command that was just applied at position `before` gives background jobs nothing to do.
    fn was_routine(&self, command: &pb::Command, _before: StatePosition) -> bool {
        matches!(command.body, Some(pb::command::Body::IssueBatch(_)))
    }

    /// Encodes the whole state deterministically.
    fn encode(&self) -> Vec<u8>;

    /// Decodes the output of [`ReplicatedState::encode`].
    ///
    /// # Errors
    /// Fails if the bytes are not a valid state.
    fn decode(bytes: &[u8]) -> Result<Self, Box<dyn Error + Send + Sync>>;

    /// Position of the last applied command.
    fn position(&self) -> StatePosition;

    /// Number of audit leaves.
    fn audit_size(&self) -> u64;

    /// Root of the audit tree (RFC 6962).
    fn audit_root(&self) -> [u8; 32];

    /// Number of leaves at the start of the audit tree that members no longer keep. It never decreases.
    fn released_size(&self) -> u64;

    /// Frontier of the released leaves.
    fn released_frontier(&self) -> Frontier;

    /// Whether every release that can decode this state also supports the compact audit log layout.
    fn allows_compact_audit_log(&self) -> bool {
        false
    }
}

impl ReplicatedState for State {
    fn initial() -> Self {
        Self::new()
    }

    fn is_known_command(command: &pb::Command) -> bool {
        mintmark_state::is_known_command(command)
    }

    fn min_format(actor: &pb::Actor, body: &pb::command::Body) -> u32 {
        mintmark_state::min_format(actor, body)
    }

    fn format_version(&self) -> u32 {
        Self::format_version(self)
    }

    fn apply(&mut self, index: u64, command: &pb::Command) -> AppliedCommand {
        let applied = Self::apply(self, index, command);
        AppliedCommand {
            result: applied.result,
            leaves: applied.leaves,
            first_leaf_index: applied.first_leaf_index,
        }
    }

    fn was_routine(&self, command: &pb::Command, before: StatePosition) -> bool {
        let log = self.change_log();
        match command.body {
            Some(pb::command::Body::SignCheckpoint(_)) => true,
            // A batch can also supersede an agent's SVID.
            Some(pb::command::Body::IssueBatch(_)) => {
                self.events_after(before)
                    .is_ok_and(|mut all| all.next().is_none())
                    && log
                        .changes_since(before)
                        .is_ok_and(|mut all| all.next().is_none())
                    && log
                        .svid_updates_since(before)
                        .is_ok_and(|mut all| all.next().is_none())
            }
            _ => false,
        }
    }

    fn encode(&self) -> Vec<u8> {
        Self::encode(self)
    }

    fn decode(bytes: &[u8]) -> Result<Self, Box<dyn Error + Send + Sync>> {
        Ok(Self::decode(bytes)?)
    }

    fn position(&self) -> StatePosition {
        self.position()
    }

    fn audit_size(&self) -> u64 {
        Self::audit_size(self)
    }

    fn audit_root(&self) -> [u8; 32] {
        Self::audit_root(self)
    }

    fn released_size(&self) -> u64 {
        self.released_prefix().size()
    }

    fn released_frontier(&self) -> Frontier {
        self.released_prefix().frontier()
    }

    fn allows_compact_audit_log(&self) -> bool {
        self.format_version() >= FORMAT_COMPACT_AUDIT_LOG
    }
}
