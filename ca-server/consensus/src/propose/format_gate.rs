//! Keeps commands out of the log until the cluster's format allows them.
//!
//! Refusing them in `apply()` would be too late: a server of the previous release stops at a command that it does not
//! know, and could never replay that log after a rollback. The proposer checks, because the leader may be older, and
//! the leader checks forwarded commands, because the proposer may be older.

use std::sync::Arc;

use mintmark_proto::mintmark::raft::v1 as pb;
use mintmark_state::{FORMAT_FIRST, newer_format_needed_message};
use thiserror::Error;

use super::ProposeOutcome;
use crate::replicated_state::ReplicatedState;
use crate::state_machine::StateMachine;

/// A command needs a newer format than the cluster has.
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

    /// Checks that the cluster has this format. The local state may lag, so a refusal is final only after `catch_up`,
    /// whose error is returned as the outer one.
    pub async fn check<E>(
        &self,
        needed: u32,
        catch_up: impl Future<Output = Result<(), E>>,
    ) -> Result<Result<(), FormatTooOld>, E> {
        // Most commands are of the first format, and need not wait for the state's lock.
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
    /// Reports the refusal as the result of a command that changed nothing, which followers of every release pass on to
    /// their caller. They have all applied index 0, so they do not wait.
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
