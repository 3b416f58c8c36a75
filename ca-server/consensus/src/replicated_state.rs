//! What consensus needs of the state it replicates.
//!
//! Responsible for: the seam between the log and the state machine. Always holds: apply
//! is a function of the state, the index and the command alone. Not here: the state of
//! a trust domain (`mintmark_state`), which is the one real implementation; the tests of
//! this module bring a small one.

use std::error::Error;

use mintmark_proto::mintmark::raft::v1 as pb;
use mintmark_state::{FORMAT_COMPACT_AUDIT_LOG, State, StatePosition};

/// What a command did.
#[derive(Debug, Clone, Default)]
pub struct AppliedCommand {
    /// For whoever proposed it.
    pub result: pb::CommandResult,
    /// Audit leaves that it appended, in order.
    pub leaves: Vec<Vec<u8>>,
    /// Index of the first of them.
    pub first_leaf_index: u64,
}

/// A replicated state machine.
pub trait ReplicatedState: Sized + Send + Sync + 'static {
    /// The state before the first command.
    fn initial() -> Self;

    /// False for a command that only a newer server knows how to apply.
    fn is_known_command(command: &pb::Command) -> bool;

    /// Applies the command with this number. Numbers rise by one and are never used
    /// twice; they are the same on every member.
    fn apply(&mut self, index: u64, command: &pb::Command) -> AppliedCommand;

    /// The whole state, so that equal states have equal bytes.
    fn encode(&self) -> Vec<u8>;

    /// The state that [`ReplicatedState::encode`] wrote.
    ///
    /// # Errors
    /// When the bytes are not a state.
    fn decode(bytes: &[u8]) -> Result<Self, Box<dyn Error + Send + Sync>>;

    /// Position of the last applied command.
    fn position(&self) -> StatePosition;

    /// Number of audit leaves.
    fn audit_size(&self) -> u64;

    /// Root of the audit tree (RFC 6962).
    fn audit_root(&self) -> [u8; 32];

    /// Whether every release that can decode this state also reads the compact layout of the audit log.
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

    fn apply(&mut self, index: u64, command: &pb::Command) -> AppliedCommand {
        let applied = Self::apply(self, index, command);
        AppliedCommand {
            result: applied.result,
            leaves: applied.leaves,
            first_leaf_index: applied.first_leaf_index,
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

    fn allows_compact_audit_log(&self) -> bool {
        self.format_version() >= FORMAT_COMPACT_AUDIT_LOG
    }
}
