//! A small replicated state: it collects names and writes a leaf for each.

use std::error::Error;

use mintmark_proto::mintmark::raft::v1 as pb;
use mintmark_state::StatePosition;
use mintmark_tlog::{Frontier, leaf_hash};
use prost::Message;

use crate::replicated_state::{AppliedCommand, ReplicatedState};

/// The name that raises the format from 1 to 2.
pub const RAISES_FORMAT: &str = "raise the format";
/// The name that raises the format far enough for the log's journal.
pub const ENABLES_JOURNAL: &str = "enable the journal";
/// A name that format 1 does not allow.
pub const NEEDS_FORMAT_2: &str = "new feature";
/// The name that releases the leaves of all earlier names.
pub const RELEASES: &str = "release";

/// Names in the order of their commands.
#[derive(Debug, Default, Clone, PartialEq)]
pub struct Names {
    pub index: u64,
    pub names: Vec<String>,
    pub time_ms: i64,
    keys: Vec<Vec<u8>>,
    frontier: Frontier,
    released: u64,
}

impl Names {
    /// As if the first leaf had been another one.
    pub fn corrupt_tree(&mut self) {
        self.frontier = Frontier::new();
        self.frontier.push(leaf_hash(b"rot"));
        for name in self.names.iter().skip(1) {
            self.frontier.push(leaf_hash(name.as_bytes()));
        }
    }

    /// Corrupts a name whose leaf is no longer compared.
    pub fn corrupt_name(&mut self) {
        self.names[0].push_str(" with rot");
    }
}

/// The command that adds a name.
pub fn add(name: &str) -> pb::command::Body {
    pb::command::Body::RecordDenial(pb::RecordDenial {
        subject: name.to_owned(),
        ..Default::default()
    })
}

impl ReplicatedState for Names {
    fn initial() -> Self {
        Self::default()
    }

    fn is_known_command(command: &pb::Command) -> bool {
        command.version <= 1
    }

    fn min_format(_: &pb::Actor, body: &pb::command::Body) -> u32 {
        if *body == add(NEEDS_FORMAT_2) { 2 } else { 1 }
    }

    fn format_version(&self) -> u32 {
        if self.names.iter().any(|name| name == ENABLES_JOURNAL) {
            return mintmark_state::FORMAT_LOG_JOURNAL;
        }
        let is_raised = self.names.iter().any(|name| name == RAISES_FORMAT);
        if is_raised { 2 } else { 1 }
    }

    fn apply(&mut self, index: u64, command: &pb::Command) -> AppliedCommand {
        assert_eq!(index, self.index + 1, "every command is applied once");
        self.index = index;
        self.time_ms = self.time_ms.max(command.time_ms);
        let Some(pb::command::Body::RecordDenial(denial)) = &command.body else {
            return AppliedCommand::default();
        };
        assert_ne!(denial.subject, "panic", "a poisoned command");
        if !command.idempotency_key.is_empty() && self.keys.contains(&command.idempotency_key) {
            return AppliedCommand {
                result: pb::CommandResult {
                    replayed: true,
                    ..Default::default()
                },
                ..AppliedCommand::default()
            };
        }
        self.keys.push(command.idempotency_key.clone());
        self.names.push(denial.subject.clone());
        let leaf = denial.subject.clone().into_bytes();
        let first_leaf_index = self.frontier.size();
        if denial.subject == RELEASES {
            self.released = first_leaf_index;
        }
        self.frontier.push(leaf_hash(&leaf));
        AppliedCommand {
            result: pb::CommandResult {
                detail: denial.subject.clone(),
                first_leaf_index,
                ..Default::default()
            },
            leaves: vec![leaf],
            first_leaf_index,
        }
    }

    fn encode(&self) -> Vec<u8> {
        let denials = self.names.iter().zip(&self.keys);
        pb::CommandBatch {
            commands: denials
                .map(|(name, key)| pb::Command {
                    idempotency_key: key.clone(),
                    body: Some(add(name)),
                    time_ms: self.time_ms,
                    proposer: self.index,
                    ..Default::default()
                })
                .collect(),
        }
        .encode_to_vec()
    }

    fn decode(bytes: &[u8]) -> Result<Self, Box<dyn Error + Send + Sync>> {
        let mut state = Self::default();
        for command in pb::CommandBatch::decode(bytes)?.commands {
            state.index = command.proposer;
            state.time_ms = command.time_ms;
            let Some(pb::command::Body::RecordDenial(denial)) = command.body else {
                return Err("no name".into());
            };
            if denial.subject == RELEASES {
                state.released = state.frontier.size();
            }
            state.frontier.push(leaf_hash(denial.subject.as_bytes()));
            state.names.push(denial.subject);
            state.keys.push(command.idempotency_key);
        }
        Ok(state)
    }

    fn position(&self) -> StatePosition {
        StatePosition {
            epoch: 1,
            index: self.index,
        }
    }

    fn audit_size(&self) -> u64 {
        self.frontier.size()
    }

    fn audit_root(&self) -> [u8; 32] {
        self.frontier.root()
    }

    fn released_size(&self) -> u64 {
        self.released
    }

    fn released_frontier(&self) -> Frontier {
        let mut frontier = Frontier::new();
        for name in &self.names[..self.released as usize] {
            frontier.push(leaf_hash(name.as_bytes()));
        }
        frontier
    }
}
