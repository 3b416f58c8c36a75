//! Replays lost denials against an offline state. A restore does this before writing the state to disk, while a dry run
//! operates on a copy.
//!
//! Each step is a command that goes through `apply()` and produces its audit event, as if it came from the Raft log.

use mintmark_identity::clock::Timestamp;
use mintmark_proto::mintmark::raft::v1::command::Body;
use mintmark_proto::mintmark::raft::v1::{
    Actor, BeginEpoch, Command, CommandResult, RaiseFormat, Refusal, RemoveServer, actor,
};

use super::denials::{DenialReplayStep, LostDenial, PendingDenials, Remedy, ReplayOutcome};
use super::error::NewEpochError;
use mintmark_state::{COMMAND_VERSION, FORMAT_NEWEST, State};

/// The state after replaying lost denials.
#[derive(Debug)]
pub struct Replay {
    pub state: State,
    /// The audit leaves that the replay appended.
    pub leaves: Vec<Vec<u8>>,
    /// Number of denials that have taken effect or will take effect when the epoch starts.
    pub replayed_count: usize,
    /// The denials that were not replayed exactly, each with its remedy.
    pub manual_denials: Vec<LostDenial>,
    pending: PendingDenials,
    now: Timestamp,
}

impl Replay {
    fn new(state: State, now: Timestamp) -> Self {
        Self {
            now,
            state,
            leaves: Vec::new(),
            replayed_count: 0,
            manual_denials: Vec::new(),
            pending: PendingDenials::default(),
        }
    }

    /// Replays the denials for a cluster that will continue with a single server. The state is first upgraded to the
    /// newest format, since no older build needs to read it.
    ///
    /// # Errors
    /// If the format cannot be upgraded.
    pub fn in_newest_format(
        state: State,
        denials: &[LostDenial],
        now: Timestamp,
    ) -> Result<Self, NewEpochError> {
        let mut replay = Self::new(state, now);
        if replay.state.format_version() < FORMAT_NEWEST {
            let format = FORMAT_NEWEST;
            replay.demand(Body::RaiseFormat(RaiseFormat { format }))?;
        }
        replay.replay_all(denials);
        Ok(replay)
    }

    /// Replays the denials as `cluster confirm-restore` would.
    #[must_use]
    pub fn in_current_format(state: State, denials: &[LostDenial], now: Timestamp) -> Self {
        let mut replay = Self::new(state, now);
        replay.replay_all(denials);
        replay
    }

    /// Starts the new epoch, which applies the deferred denials, and resets cluster time if it is ahead.
    ///
    /// # Errors
    /// If the command is refused.
    pub fn begin_epoch(&mut self, mut epoch: BeginEpoch) -> Result<(), NewEpochError> {
        if epoch.only_server.is_some() && self.state.is_time_ahead_of(self.now) {
            epoch.reset_time_ms = Some(self.now.unix_millis());
        }
        // The trust-domain key is replaced when a compromised server has left. The epoch drops its record instead.
        let drops_compromise =
            epoch.only_server.is_some() && self.state.servers().any(|server| server.compromised);
        self.demand(Body::BeginEpoch(self.pending.add_to(epoch)))?;
        if drops_compromise {
            // No server has ID 0, so this removes no member.
            self.demand(Body::RemoveServer(RemoveServer {
                node_id: 0,
                compromised: true,
            }))?;
        }
        Ok(())
    }

    fn replay_all(&mut self, denials: &[LostDenial]) {
        let now = self.now.max(self.state.last_command_time());
        for denial in denials {
            let mut remedy = Remedy::Unspecified;
            let outcome = match self.pending.replay_step(denial, &self.state, now) {
                DenialReplayStep::Command(body) => ReplayOutcome::from(&self.apply(body)),
                DenialReplayStep::Deferred => ReplayOutcome::Applied,
                DenialReplayStep::NothingToReplay => ReplayOutcome::NotNeeded,
                DenialReplayStep::NeedsOperator(attempts) => {
                    for (attempt, body) in attempts {
                        if ReplayOutcome::from(&self.apply(body)) == ReplayOutcome::Applied {
                            remedy = attempt;
                            break;
                        }
                    }
                    ReplayOutcome::Refused
                }
            };
            match outcome {
                ReplayOutcome::Applied => {
                    self.replayed_count = self.replayed_count.saturating_add(1);
                }
                ReplayOutcome::NotNeeded => {}
                ReplayOutcome::Refused => self.manual_denials.push(denial.to_report(remedy)),
            }
        }
        for body in self.pending.entry_deletion_commands().collect::<Vec<_>>() {
            self.apply(body);
        }
    }

    fn apply(&mut self, body: Body) -> CommandResult {
        let command = Command {
            version: COMMAND_VERSION,
            time_ms: self.now.unix_millis(),
            actor: Some(Actor {
                kind: actor::Kind::Local.into(),
                ..Actor::default()
            }),
            body: Some(body),
            ..Command::default()
        };
        let index = self.state.position().index.saturating_add(1);
        let applied = self.state.apply(index, &command);
        self.leaves.extend(applied.leaves);
        applied.result
    }

    fn demand(&mut self, body: Body) -> Result<(), NewEpochError> {
        let result = self.apply(body);
        match result.refusal() {
            Refusal::Unspecified => Ok(()),
            _ => Err(NewEpochError::Refused(result.detail)),
        }
    }
}
