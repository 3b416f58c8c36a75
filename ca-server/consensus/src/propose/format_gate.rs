//! Keeps commands out of the log until the cluster's format allows them.
//!
//! Rejecting them in `apply()` would be too late, because a server running the previous release halts on an unknown
//! command and could never replay the log after a rollback. Both sides perform the check: the proposer because the
//! leader may be older, and the leader, for forwarded commands, because the proposer may be older.

use std::sync::Arc;

use mintmark_proto::mintmark::raft::v1 as pb;
use mintmark_state::{FORMAT_FIRST, newer_format_needed_message};
use thiserror::Error;

use super::ProposeOutcome;
use crate::replicated_state::ReplicatedState;
use crate::state_machine::StateMachine;

/// A command requires a newer format than the cluster currently uses.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
#[error("{}", newer_format_needed_message(*current, *needed))]
pub struct FormatTooOld {
    /// The cluster's format.
    pub current: u32,
    /// The first format that allows the command.
    pub needed: u32,
}

/// Compares commands with the format of this member's state.
#[derive(Clone)]
pub struct FormatGate {
    min_format: fn(&pb::Actor, &pb::command::Body) -> u32,
    current: Arc<dyn Fn() -> u32 + Send + Sync>,
}

impl FormatGate {
    pub fn new<S: ReplicatedState>(machine: StateMachine<S>) -> Self {
        Self {
            min_format: S::min_format,
            current: Arc::new(move || machine.read(S::format_version)),
        }
    }

    /// Returns the first format that allows a forwarded command.
    pub fn needed_by(&self, command: &pb::Command) -> u32 {
        let nobody = pb::Actor::default();
        let actor = command.actor.as_ref().unwrap_or(&nobody);
        let body = command.body.as_ref();
        body.map_or(FORMAT_FIRST, |body| (self.min_format)(actor, body))
    }

    /// Checks that the cluster supports this format. The local state may be stale, so a rejection is final only after
    /// `catch_up` has run. If `catch_up` fails, its error is returned as the outer error.
    pub async fn check<E>(
        &self,
        needed: u32,
        catch_up: impl Future<Output = Result<(), E>>,
    ) -> Result<Result<(), FormatTooOld>, E> {
        // Most commands only require the first format, so avoid taking the state lock for them.
        if needed <= FORMAT_FIRST || needed <= (self.current)() {
            return Ok(Ok(()));
        }
        catch_up.await?;
        let current = (self.current)();
        Ok(match needed <= current {
            true => Ok(()),
            false => Err(FormatTooOld { current, needed }),
        })
    }
}

impl From<FormatTooOld> for ProposeOutcome {
    /// Converts the rejection into a no-op command result, which followers running any release relay to their caller.
    /// Every follower has already applied index 0, so none of them waits.
    fn from(refusal: FormatTooOld) -> Self {
        let result = pb::CommandResult {
            refusal: pb::Refusal::Format.into(),
            detail: refusal.to_string(),
            ..pb::CommandResult::default()
        };
        Self::Committed {
            log_index: 0,
            result: Box::new(result),
        }
    }
}
