//! Commits intents to the replicated log in batches.
//!
//! Always: a [`Committed`] is made here and nowhere else, after this server applied the command that
//! accepted the intent; it is not `Clone` and is never written down. On a busy server, intents wait at most
//! [`BATCH_WAIT_MAX`] for others to share their command. On an idle one they do not wait.
//!
//! Not here: the decision (`state::issuance`), the signature (`release`).

use std::collections::VecDeque;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;
use mintmark_consensus::{AppliedProposal, Consensus, ProposeError};
use mintmark_proto::mintmark::raft::v1::{
    Actor, CommandResult, Intent, IssueBatch, ItemResult, Refusal, command,
};
use mintmark_runtime::boot_instant::BootInstant;
use mintmark_runtime::task::Tasks;
use thiserror::Error;
use tokio::sync::{mpsc, oneshot};
use tokio::time::Instant;

use super::prepared::PreparedSvid;

/// Most intents in one command: a command is one log record, and 256 are about 80 KiB.
pub const BATCH_INTENTS_MAX: usize = 256;
/// Longest wait for more intents.
pub const BATCH_WAIT_MAX: Duration = Duration::from_millis(3);
/// How often other tasks have their turn before a command is made: a connection reads a request, and the request
/// is prepared. On a busy server fewer commands carry the same intents; on an idle one this takes microseconds.
const YIELDS_BEFORE_BATCH: usize = 3;
/// With fewer callers at once, a server is not busy, and a command is made as soon as the last one has ended.
const BUSY_CALLERS_MIN: usize = 4;
/// Commands under way at once; more would only queue in front of the disk.
const IN_FLIGHT_MAX: usize = 8;
/// Requests that may wait to be put into a command; beyond, callers are refused.
const QUEUE_MAX: usize = 1024;

/// Where a leaf stands in the audit log.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LeafPosition {
    /// Epoch of the log.
    pub epoch: u64,
    /// Index of the leaf.
    pub index: u64,
}

/// Something whose intent was accepted by `apply()` on this server.
#[derive(Debug)]
#[must_use = "an accepted intent that is not signed stays a leaf without an SVID"]
pub struct Committed<P> {
    prepared: P,
    leaf: LeafPosition,
    accepted_at: BootInstant,
}

impl<P: PreparedSvid> Committed<P> {
    /// What was agreed to.
    #[must_use]
    pub fn prepared(&self) -> &P {
        &self.prepared
    }

    /// Its place in the audit log.
    #[must_use]
    pub fn leaf(&self) -> LeafPosition {
        self.leaf
    }

    /// When this server learned of it.
    #[must_use]
    pub fn accepted_at(&self) -> BootInstant {
        self.accepted_at
    }

    /// As if `apply()` had accepted it.
    #[cfg(test)]
    pub(super) fn accepted(prepared: P, accepted_at: BootInstant) -> Self {
        Self {
            prepared,
            leaf: LeafPosition { epoch: 1, index: 0 },
            accepted_at,
        }
    }

    /// Uses it up.
    pub(super) fn into_prepared(self) -> P {
        self.prepared
    }
}

/// Why an intent was not committed.
#[derive(Debug, Clone, Error)]
pub enum CommitError {
    /// `apply()` refused it; a leaf says so, unless it was stale.
    #[error("refused: {detail}")]
    Refused {
        /// On what ground.
        kind: Refusal,
        /// Explanation of the refusal.
        detail: String,
    },
    /// The command was not accepted by the log, or its fate is unknown.
    #[error("the cluster did not take the request")]
    Propose(#[source] ProposeError),
    /// Too much is waiting.
    #[error("too many requests are waiting")]
    Overloaded,
    /// The server is shutting down.
    #[error("the server is shutting down")]
    ShuttingDown,
    /// The result does not fit the command.
    #[error("the replicated state gave {result_count} results for {intent_count} intents")]
    ResultCountMismatch {
        /// Intents in the command.
        intent_count: usize,
        /// Number of results received.
        result_count: usize,
    },
}

/// Intents of one caller that travel together.
struct IntentGroup {
    actor: Option<Actor>,
    intents: Vec<Intent>,
    reply: oneshot::Sender<Result<IntentGroupResult, CommitError>>,
}

struct IntentGroupResult {
    epoch: u64,
    items: Vec<ItemResult>,
}

/// Hands intents to the log.
#[derive(Debug, Clone)]
pub struct IntentBatcher {
    consensus: Consensus,
    queue: mpsc::Sender<IntentGroup>,
}

impl IntentBatcher {
    /// Starts the task that makes commands of intents.
    #[must_use]
    pub fn start(consensus: Consensus, node_id: u64, tasks: &Tasks) -> Self {
        let (queue, jobs) = mpsc::channel(QUEUE_MAX);
        let worker = BatchWorker {
            consensus: consensus.clone(),
            node_id,
            jobs,
            token: tasks.cancellation_token(),
        };
        tasks.spawn("issuance batches", worker.run());
        Self { consensus, queue }
    }

    /// Commits what was prepared, in order. `actor` is set when the leaves must name somebody else
    /// than this server and the requesting agent.
    pub async fn commit<P: PreparedSvid>(
        &self,
        actor: Option<Actor>,
        prepared: Vec<P>,
    ) -> Vec<Result<Committed<P>, CommitError>> {
        let mut prepared = VecDeque::from(prepared);
        let mut waiting = Vec::new();
        while !prepared.is_empty() {
            let part: Vec<P> = prepared
                .drain(..prepared.len().min(BATCH_INTENTS_MAX))
                .collect();
            let intents = part.iter().map(|one| one.intent().clone()).collect();
            let (reply, result) = oneshot::channel();
            let job = IntentGroup {
                actor: actor.clone(),
                intents,
                reply,
            };
            let sent = self.queue.try_send(job).map_err(|error| match error {
                mpsc::error::TrySendError::Full(_) => CommitError::Overloaded,
                mpsc::error::TrySendError::Closed(_) => CommitError::ShuttingDown,
            });
            waiting.push((part, sent.map(|()| result)));
        }
        let mut outcomes = Vec::new();
        for (part, result) in waiting {
            let result = match result {
                Ok(result) => result.await.unwrap_or(Err(CommitError::ShuttingDown)),
                Err(error) => Err(error),
            };
            outcomes.extend(pair(part, result, self.consensus.now()));
        }
        outcomes
    }
}

/// Joins what was prepared with what the state said to each.
fn pair<P: PreparedSvid>(
    part: Vec<P>,
    result: Result<IntentGroupResult, CommitError>,
    accepted_at: BootInstant,
) -> Vec<Result<Committed<P>, CommitError>> {
    match result {
        Err(error) => part.iter().map(|_| Err(error.clone())).collect(),
        Ok(result) => part
            .into_iter()
            .zip(result.items)
            .map(|(prepared, item)| match item.refusal() {
                Refusal::Unspecified => {
                    let leaf = LeafPosition {
                        epoch: result.epoch,
                        index: item.leaf_index,
                    };
                    Ok(Committed {
                        prepared,
                        leaf,
                        accepted_at,
                    })
                }
                refusal => Err(CommitError::Refused {
                    kind: refusal,
                    detail: item.detail,
                }),
            })
            .collect(),
    }
}

struct BatchWorker {
    consensus: Consensus,
    node_id: u64,
    jobs: mpsc::Receiver<IntentGroup>,
    token: tokio_util::sync::CancellationToken,
}

/// Each command ends with the number of callers that it had.
type InFlight = FuturesUnordered<BoxFuture<'static, usize>>;

/// How many callers there were when the last command ended: those that it answered, and those that waited for the next.
#[derive(Debug, Clone, Copy)]
struct RecentLoad {
    callers: usize,
    at: Instant,
}

impl RecentLoad {
    /// Whether more callers are likely to come soon after the one that has waited `since`. Each command costs a sync of
    /// every server's disk, and more processor time than an SVID, so it pays to wait for them.
    fn expects_more(self, waiting: usize, since: Instant) -> bool {
        self.callers >= BUSY_CALLERS_MIN
            && waiting < self.callers
            && since < self.at + BATCH_WAIT_MAX
    }
}

impl BatchWorker {
    async fn run(mut self) {
        let mut in_flight = InFlight::new();
        let mut pending: VecDeque<IntentGroup> = VecDeque::new();
        let mut since: Option<Instant> = None;
        let mut load: Option<RecentLoad> = None;
        loop {
            let idle = in_flight.is_empty();
            let more_expected = load
                .zip(since)
                .is_some_and(|(load, since)| load.expects_more(pending.len(), since));
            let waited = since.is_some_and(|since| since.elapsed() >= BATCH_WAIT_MAX);
            let full =
                pending.iter().map(|job| job.intents.len()).sum::<usize>() >= BATCH_INTENTS_MAX;
            // If nothing is under way and nobody is expected, waiting would only add latency. Otherwise it makes fewer
            // and larger commands.
            let is_due = (idle && !more_expected) || waited || full;
            if !pending.is_empty() && in_flight.len() < IN_FLIGHT_MAX && is_due {
                for _ in 0..YIELDS_BEFORE_BATCH {
                    tokio::task::yield_now().await;
                    self.take_waiting(&mut pending);
                }
                in_flight.push(self.propose(next_batch(&mut pending)));
                // Those that did not fit have waited already.
                since = since.filter(|_| !pending.is_empty());
                continue;
            }
            let deadline = since.map(|since| since + BATCH_WAIT_MAX);
            tokio::select! {
                biased;
                () = self.token.cancelled() => break,
                // A full batch takes nothing more in, so that the queue fills up and callers are told to slow down.
                job = self.jobs.recv(), if !full => match job {
                    Some(job) => {
                        pending.push_back(job);
                        self.take_waiting(&mut pending);
                        since = since.or_else(|| Some(Instant::now()));
                    }
                    None => break,
                },
                Some(answered) = in_flight.next(), if !idle => {
                    let callers = answered.saturating_add(pending.len());
                    load = Some(RecentLoad { callers, at: Instant::now() });
                }
                () = sleep_until(deadline), if in_flight.len() < IN_FLIGHT_MAX => {}
            }
        }
        // What was proposed may be applied; its callers still want to know.
        while in_flight.next().await.is_some() {}
    }

    /// Takes what else is there already, so that a burst becomes one command.
    fn take_waiting(&mut self, pending: &mut VecDeque<IntentGroup>) {
        let mut intents: usize = pending.iter().map(|job| job.intents.len()).sum();
        while intents < BATCH_INTENTS_MAX {
            let Ok(job) = self.jobs.try_recv() else { break };
            intents = intents.saturating_add(job.intents.len());
            pending.push_back(job);
        }
    }

    fn propose(&self, batch: Vec<IntentGroup>) -> BoxFuture<'static, usize> {
        let consensus = self.consensus.clone();
        let server = Actor::server(self.node_id);
        let actor = batch
            .first()
            .and_then(|job| job.actor.clone())
            .unwrap_or(server);
        Box::pin(async move {
            let intents: Vec<Intent> = batch
                .iter()
                .flat_map(|job| job.intents.iter().cloned())
                .collect();
            let sent = intents.len();
            let body = command::Body::IssueBatch(IssueBatch { intents });
            let result = consensus.propose(body, actor, None).await;
            let callers = batch.len();
            distribute(batch, sent, result);
            callers
        })
    }
}

async fn sleep_until(deadline: Option<Instant>) {
    match deadline {
        Some(deadline) => tokio::time::sleep_until(deadline).await,
        None => std::future::pending().await,
    }
}

/// Takes jobs off the front that fit into one command and have the same actor.
fn next_batch(pending: &mut VecDeque<IntentGroup>) -> Vec<IntentGroup> {
    let mut batch: Vec<IntentGroup> = Vec::new();
    let mut intents = 0_usize;
    while let Some(job) = pending.front() {
        let total = intents.saturating_add(job.intents.len());
        let same_actor = batch.first().is_none_or(|first| first.actor == job.actor);
        if !batch.is_empty() && (total > BATCH_INTENTS_MAX || !same_actor) {
            break;
        }
        intents = total;
        batch.extend(pending.pop_front());
    }
    batch
}

/// Gives each job its part of the result. A caller that has gone is not an error.
fn distribute(batch: Vec<IntentGroup>, sent: usize, result: Result<AppliedProposal, ProposeError>) {
    let result = match result {
        Ok(proposed) => check(proposed.result, sent),
        Err(error) => Err(CommitError::Propose(error)),
    };
    match result {
        Err(error) => {
            for job in batch {
                let _ = job.reply.send(Err(error.clone()));
            }
        }
        Ok(result) => {
            let mut items = result.items.into_iter();
            for job in batch {
                let part = items.by_ref().take(job.intents.len()).collect();
                let _ = job.reply.send(Ok(IntentGroupResult {
                    epoch: result.epoch,
                    items: part,
                }));
            }
        }
    }
}

fn check(result: CommandResult, sent: usize) -> Result<CommandResult, CommitError> {
    if result.refusal() != Refusal::Unspecified {
        return Err(CommitError::Refused {
            kind: result.refusal(),
            detail: result.detail,
        });
    }
    if result.items.len() != sent {
        return Err(CommitError::ResultCountMismatch {
            intent_count: sent,
            result_count: result.items.len(),
        });
    }
    Ok(result)
}

#[cfg(test)]
mod tests;
