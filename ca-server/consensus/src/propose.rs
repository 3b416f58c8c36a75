//! Proposes a command and waits until it is applied locally: batching on the leader, forwarding on followers, and
//! retries.
//!
//! - A command is reported as applied only after this server has applied it.
//! - It is reported as refused only if it was never written to any log, or if the logged command is void. In all other
//!   cases, the outcome is unknown.
//! - It is retried only if it has an idempotency key, or if the first attempt is known to be void.
//!
//! A command targets the leader of a specific term (`Command.term`), and is void if it appears in an entry from any
//! other term. Terms never decrease along the log, so once a server has applied an entry from a later term without
//! seeing the command, the command can never take effect, even if messages are still in flight.

mod batcher;
mod format_gate;

use std::time::Duration;

use futures_util::future::BoxFuture;
use mintmark_proto::mintmark::raft::v1 as pb;
use mintmark_state::StatePosition;
use prost::Message;
use thiserror::Error;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::Instant;

pub use self::batcher::ProposalBatcher;
pub use self::format_gate::{FormatGate, FormatTooOld};
use super::clocks::{ClockOffset, MemberClocks};
use super::config::RaftConfig;
use super::member_addresses::RemoteMember;
use super::peers::{Lane, PeerClients};
use super::state_digests::Divergence;
use super::state_machine::ApplyProgress;
use super::status::StatusWatch;
use super::type_config::NodeId;
use super::waiters::{CommandWaiter, CommandWaiters, LocallyApplied};

/// Maximum number of commands queued for batching. Beyond this limit, callers are told to back off.
const QUEUE_MAX: usize = 1024;
/// Maximum command size. The largest commands, intent batches, use about a tenth of this.
pub const COMMAND_LEN_MAX: usize = 1024 * 1024;
const _: () = assert!(
    mintmark_proto::size_limits::BUNDLE_BYTES_MAX + mintmark_state::ACTION_BYTES_MAX
        < COMMAND_LEN_MAX
);
/// Delay before retrying a proposal. A leader change is detected without waiting for this delay.
const RETRY_PAUSE: Duration = Duration::from_millis(50);
/// Version of the commands that this server writes.
const COMMAND_VERSION: u32 = 1;

/// The reason that a proposal failed.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum ProposeError {
    /// The command may have been applied, or may still be applied later. Retrying with the same idempotency key returns
    /// its result.
    #[error("the outcome of the command is unknown")]
    OutcomeUnknown,
    /// No leader accepted the command in time. It has no effect.
    #[error("the cluster has no leader")]
    NoLeader,
    /// Too many commands are queued. The command has no effect.
    #[error("too many commands are pending")]
    Overloaded,
    /// The command exceeds the log's size limit and had no effect.
    #[error("the command is too long")]
    TooLarge,
    /// The cluster's format does not support the command yet, so it had no effect.
    #[error(transparent)]
    Format(#[from] FormatTooOld),
    /// This server's clock is skewed. The command has no effect.
    #[error("this server's clock is {0}, so it does not propose")]
    ClockSkew(ClockOffset),
    /// Consensus has stopped on this server. The command has no effect.
    #[error("this server is no longer participating in consensus")]
    Stopped,
}

/// A proposed command that has been applied on this server. Each proposal yields one such value.
#[derive(Debug, PartialEq)]
pub struct AppliedProposal {
    /// The result of applying the command.
    pub result: pb::CommandResult,
    /// The state's position after the command.
    pub position: StatePosition,
    /// Prevents construction outside this module.
    minted: Minted,
}

#[derive(Debug, PartialEq)]
struct Minted;

/// The outcome of one attempt.
#[derive(Debug, Clone, PartialEq)]
pub enum ProposeOutcome {
    /// The command was committed and applied on the leader.
    Committed {
        log_index: u64,
        /// The result of applying the command on the leader.
        result: Box<pb::CommandResult>,
    },
    /// The command was not appended to any log.
    NotAccepted {
        /// The likely leader, if known.
        leader: Option<NodeId>,
    },
    /// The command may have been appended to a log.
    Unknown,
    /// The command was not accepted because too many commands are queued.
    Overloaded,
    /// The command was rejected permanently because it is too large.
    TooLarge,
    /// The command was not accepted because consensus has stopped on this server.
    Stopped,
}

/// A command waiting to be batched.
#[derive(Debug)]
pub struct PendingCommand {
    command: pb::Command,
    verdict: oneshot::Sender<ProposeOutcome>,
}

/// Proposes commands. Clones share state.
#[derive(Clone)]
pub struct Proposer {
    own: NodeId,
    queue: mpsc::Sender<PendingCommand>,
    command_waiters: CommandWaiters,
    peers: PeerClients,
    status: StatusWatch,
    progress: watch::Receiver<ApplyProgress>,
    clocks: MemberClocks,
    diverged: watch::Receiver<Option<Divergence>>,
    timeout: Duration,
}

impl Proposer {
    /// Creates a proposer and the queue for the [`ProposalBatcher`].
    #[must_use]
    pub fn new(
        config: &RaftConfig,
        command_waiters: CommandWaiters,
        peers: PeerClients,
        status: StatusWatch,
        progress: watch::Receiver<ApplyProgress>,
        clocks: MemberClocks,
        diverged: watch::Receiver<Option<Divergence>>,
    ) -> (Self, mpsc::Receiver<PendingCommand>) {
        let (queue, pending) = mpsc::channel(QUEUE_MAX);
        let proposer = Self {
            own: config.node_id,
            queue,
            command_waiters,
            peers,
            status,
            progress,
            clocks,
            diverged,
            timeout: config.propose_timeout,
        };
        (proposer, pending)
    }

    /// Proposes a command and waits until it has been applied locally.
    ///
    /// # Errors
    /// See [`ProposeError`].
    pub fn propose(
        &self,
        body: pb::command::Body,
        actor: pb::Actor,
        idempotency_key: Option<[u8; 16]>,
    ) -> BoxFuture<'_, Result<AppliedProposal, ProposeError>> {
        Box::pin(async move {
            // Do not reject the command just because our clock has not been checked yet, since the leader timestamps it
            // with its own clock.
            if let Some(skew) = self.clocks.check().skew() {
                return Err(ProposeError::ClockSkew(skew));
            }
            if self.diverged.borrow().is_some() {
                return Err(ProposeError::Stopped);
            }
            let mut waiting = self.command_waiters.register();
            let command = pb::Command {
                version: COMMAND_VERSION,
                time_ms: 0,
                actor: Some(actor),
                idempotency_key: idempotency_key.map(Vec::from).unwrap_or_default(),
                proposer: self.own,
                ticket: waiting.command_id().to_vec(),
                term: 0,
                body: Some(body),
            };
            if command.encoded_len() > COMMAND_LEN_MAX {
                return Err(ProposeError::TooLarge);
            }
            let deadline = self.deadline();
            let mut attempt = ProposeAttempt {
                proposer: self,
                command,
                deadline,
                snapshots_installed: self.progress.borrow().snapshots_installed,
                may_be_accepted: false,
            };
            match tokio::time::timeout_at(deadline, attempt.drive(&mut waiting)).await {
                Ok(outcome) => outcome,
                Err(_) if attempt.may_be_accepted => Err(ProposeError::OutcomeUnknown),
                Err(_) => Err(ProposeError::NoLeader),
            }
        })
    }

    fn deadline(&self) -> Instant {
        let now = Instant::now();
        now.checked_add(self.peers.extend_timeout(self.timeout))
            .unwrap_or(now)
    }

    /// Handles a command forwarded by another member, and returns the outcome determined by this server as the leader.
    pub async fn propose_forwarded(&self, command: pb::Command) -> ProposeOutcome {
        if command.encoded_len() > COMMAND_LEN_MAX {
            return ProposeOutcome::TooLarge;
        }
        let status = self.status.get();
        // The command is only valid in the term it was proposed for, even if this server has since been re-elected.
        if status.leader != Some(self.own) || status.term != command.term {
            let leader = status.leader;
            return ProposeOutcome::NotAccepted { leader };
        }
        self.enqueue(command).await
    }

    /// Hands the command to the batcher.
    async fn enqueue(&self, command: pb::Command) -> ProposeOutcome {
        if self.diverged.borrow().is_some() {
            return ProposeOutcome::Stopped;
        }
        if self.peers.log_conflicts().current().is_some() {
            return ProposeOutcome::NotAccepted { leader: None };
        }
        let (verdict, decided) = oneshot::channel();
        match self.queue.try_send(PendingCommand { command, verdict }) {
            Ok(()) => decided.await.unwrap_or(ProposeOutcome::Unknown),
            Err(mpsc::error::TrySendError::Full(_)) => ProposeOutcome::Overloaded,
            Err(mpsc::error::TrySendError::Closed(_)) => ProposeOutcome::Stopped,
        }
    }

    async fn forward(
        &self,
        to: &RemoteMember,
        command: &pb::Command,
        deadline: Instant,
    ) -> ProposeOutcome {
        // The leader may not know of the conflict yet.
        if self.peers.log_conflicts().current().is_some() {
            return ProposeOutcome::NotAccepted { leader: None };
        }
        let time = deadline.saturating_duration_since(Instant::now());
        let request = || pb::ProposeRequest {
            command: command.encode_to_vec(),
            deadline_ms: u64::try_from(time.as_millis()).unwrap_or(u64::MAX),
        };
        let answer = self
            .peers
            .call_on(
                Lane::Log,
                to,
                time,
                request,
                |mut client, request| async move { client.propose(request).await },
            )
            .await;
        match answer {
            Ok(answer) => ProposeOutcome::from_pb(answer),
            Err(error) => {
                tracing::debug!(%error, "cannot forward a proposal");
                ProposeOutcome::Unknown
            }
        }
    }
}

/// An in-flight proposal.
struct ProposeAttempt<'a> {
    proposer: &'a Proposer,
    command: pb::Command,
    deadline: Instant,
    /// Number of snapshots installed before the attempt started.
    snapshots_installed: u64,
    may_be_accepted: bool,
}

impl ProposeAttempt<'_> {
    /// Retries until there is an outcome. The caller is responsible for applying a timeout.
    async fn drive(
        &mut self,
        waiting: &mut CommandWaiter,
    ) -> Result<AppliedProposal, ProposeError> {
        loop {
            let next = tokio::select! {
                biased;
                applied = waiting.wait_until_applied() => return Ok(applied.into()),
                next = self.attempt() => next,
            };
            match next {
                AttemptResult::Committed { log_index, result } => {
                    return Ok(self.applied_through(waiting, log_index, result).await);
                }
                AttemptResult::Final(error) => return Err(error),
                AttemptResult::Again => {}
            }
        }
    }

    /// Makes a single proposal attempt, and determines whether it is safe to retry.
    async fn attempt(&mut self) -> AttemptResult {
        let proposer = self.proposer;
        let (leader, term) = proposer.status.wait_for_leader().await;
        self.command.term = term;
        // Until the outcome is known, assume that the command may have been accepted.
        let earlier = std::mem::replace(&mut self.may_be_accepted, true);
        let verdict = tokio::select! {
            biased;
            () = self.voided() => None,
            verdict = self.submit(leader) => Some(verdict),
        };
        match verdict {
            Some(ProposeOutcome::Committed { log_index, result }) => {
                return AttemptResult::Committed { log_index, result };
            }
            // Without an idempotency key, a retry could be applied twice, so wait until the first attempt can no longer
            // take effect.
            Some(ProposeOutcome::Unknown) if self.command.idempotency_key.is_empty() => {
                self.voided().await;
                self.may_be_accepted = false;
            }
            // With an idempotency key, a duplicate just returns the result of the first attempt.
            Some(ProposeOutcome::Unknown) => {}
            None => self.may_be_accepted = false,
            Some(refused) => {
                // This attempt had no effect, but an earlier attempt may still be applied, in which case the rejection
                // is not final.
                self.may_be_accepted = earlier;
                if let Some(error) = refused.final_error().filter(|_| !earlier) {
                    return AttemptResult::Final(error);
                }
            }
        }
        tokio::select! {
            () = proposer.status.wait_for_leader_change() => {}
            () = tokio::time::sleep(RETRY_PAUSE) => {}
        }
        AttemptResult::Again
    }

    /// Waits until the most recent proposal of the command can no longer take effect.
    async fn voided(&self) {
        let mut progress = self.proposer.progress.clone();
        let later = progress.wait_for(|now| {
            let term = now.applied.map_or(0, |applied| applied.leader_id.term);
            // An installed snapshot may have included our command.
            now.snapshots_installed == self.snapshots_installed && term > self.command.term
        });
        if later.await.is_err() {
            std::future::pending().await
        }
    }

    async fn submit(&self, leader: RemoteMember) -> ProposeOutcome {
        let proposer = self.proposer;
        if leader.node == proposer.own {
            proposer.enqueue(self.command.clone()).await
        } else {
            proposer
                .forward(&leader, &self.command, self.deadline)
                .await
        }
    }

    /// Waits until the entry is applied locally. A snapshot that covers the entry provides the
    /// state but no result, so the leader's result is used in that case.
    async fn applied_through(
        &self,
        waiting: &mut CommandWaiter,
        log_index: u64,
        result: Box<pb::CommandResult>,
    ) -> AppliedProposal {
        let mut progress = self.proposer.progress.clone();
        tokio::select! {
            biased;
            applied = waiting.wait_until_applied() => return applied.into(),
            // The sender is the state machine, which lives as long as this server.
            _ = progress.wait_for(|now| now.has_applied(log_index)) => {}
        }
        let position = self.proposer.status.position();
        let applied = waiting.try_result();
        let leaders = || LocallyApplied {
            result: *result,
            position,
        };
        applied.unwrap_or_else(leaders).into()
    }
}

/// The next step after an attempt.
enum AttemptResult {
    Committed {
        log_index: u64,
        result: Box<pb::CommandResult>,
    },
    Final(ProposeError),
    Again,
}

impl From<LocallyApplied> for AppliedProposal {
    fn from(applied: LocallyApplied) -> Self {
        Self {
            result: applied.result,
            position: applied.position,
            minted: Minted,
        }
    }
}

impl ProposeOutcome {
    /// Returns the error if retrying would not help.
    fn final_error(&self) -> Option<ProposeError> {
        match self {
            Self::Overloaded => Some(ProposeError::Overloaded),
            Self::TooLarge => Some(ProposeError::TooLarge),
            Self::Stopped => Some(ProposeError::Stopped),
            Self::Committed { .. } | Self::NotAccepted { .. } | Self::Unknown => None,
        }
    }

    /// For the wire.
    #[must_use]
    pub fn into_pb(self) -> pb::ProposeResponse {
        use pb::propose_response::Outcome;
        let mut answer = pb::ProposeResponse::default();
        let outcome = match self {
            Self::Committed { log_index, result } => {
                answer.log_index = log_index;
                answer.result = result.encode_to_vec();
                Outcome::Applied
            }
            Self::NotAccepted { leader } => {
                answer.leader_id = leader.unwrap_or(0);
                Outcome::NotAccepted
            }
            Self::Stopped => Outcome::NotAccepted,
            Self::Unknown => Outcome::Unknown,
            Self::Overloaded => Outcome::Overloaded,
            Self::TooLarge => Outcome::TooLarge,
        };
        answer.set_outcome(outcome);
        answer
    }

    fn from_pb(answer: pb::ProposeResponse) -> Self {
        use pb::propose_response::Outcome;
        match answer.outcome() {
            Outcome::Applied => match pb::CommandResult::decode(answer.result.as_slice()) {
                Ok(result) => Self::Committed {
                    log_index: answer.log_index,
                    result: Box::new(result),
                },
                Err(_) => Self::Unknown,
            },
            Outcome::NotAccepted => Self::NotAccepted {
                leader: Some(answer.leader_id).filter(|leader| *leader != 0),
            },
            Outcome::Overloaded => Self::Overloaded,
            Outcome::TooLarge => Self::TooLarge,
            Outcome::Unknown | Outcome::Unspecified => Self::Unknown,
        }
    }
}
