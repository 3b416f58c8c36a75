//! Commits intents to the replicated log in batches.
//!
//! A `Committed` is created only in this module, after this server has applied the command that accepted the intent. It
//! is not `Clone` and is never stored. Intents are only held back for batching while an earlier command is being
//! committed, on a busy leader ([`GroupCommit`]), or if nobody waits for them. `mintmark_state` decides whether an intent
//! is accepted, and `release` signs the SVID.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::future::{BoxFuture, OptionFuture, join};
use futures_util::stream::FuturesUnordered;
use mintmark_consensus::{Consensus, GroupCommit, ProposeError, RaftRole};
use mintmark_identity::clock::{Clock, Timestamp};
use mintmark_identity::validity::SVID_BACKDATE;
use mintmark_proto::mintmark::raft::v1::{
    Actor, CommandResult, Intent, IssueBatch, ItemResult, Refusal, command,
};
use mintmark_runtime::boot_instant::BootInstant;
use mintmark_runtime::host::Host;
use mintmark_runtime::task::Tasks;
use mintmark_runtime::work_queue::{UNFINISHED_MAX, WorkSlot};
use thiserror::Error;
use tokio::sync::{mpsc, oneshot};
use tokio::time::Instant;

use super::prepared::PreparedSvid;
use mintmark_state::{FORMAT_FIRST, ISSUANCE_CLOCK_SKEW_MAX, State, intent_format};

/// Maximum number of intents per command. Each command is a single log record, and 256 intents take about 80 KiB.
pub const BATCH_INTENTS_MAX: usize = 256;
/// Number of commands proposed within one commit latency under load. Over a WAN, an intent waits to be batched for up
/// to the latency divided by this value.
const PIPELINE_DEPTH: u32 = 16;
/// Minimum interval between two partially filled commands, unless the first command is committed sooner.
const COMMAND_SPACING_MIN: Duration = Duration::from_millis(2);
/// Maximum time to wait for pipeline capacity. `apply()` denies an intent that is 4 to 5 s old when the leader
/// timestamps it.
const INTENT_WAIT_MAX: Duration = Duration::from_secs(2);
/// If the leader sheds an intent that is still valid by this margin according to the local clock, the two clocks are
/// assumed to be skewed.
const CLOCK_FAULT_MARGIN: Duration = Duration::from_secs(2);
/// Number of times that the worker yields before building a command, so that pending requests can be read and prepared.
/// This produces larger batches on a busy server. A lone caller skips it, because each yield polls the network.
const YIELDS_BEFORE_BATCH: usize = 3;
/// Maximum number of intents in flight. This allows 13,000 intents per second at a commit latency of 300 ms.
const IN_FLIGHT_INTENTS_MAX: usize = 4096;
/// Maximum number of commands in flight. The limit is only reached by callers whose intents cannot be batched together.
const IN_FLIGHT_COMMANDS_MAX: usize = 128;
/// Maximum number of requests waiting to be batched. This exceeds the admission control limit, so that there is always
/// room for operator requests.
const QUEUE_MAX: usize = UNFINISHED_MAX + 1024;
/// How long background intents wait for others to share their commit. This is part of [`INTENT_WAIT_MAX`].
const BACKGROUND_DELAY_MAX: Duration = Duration::from_secs(1);
/// The delay also takes at most this fraction of an SVID's lifetime.
const BACKGROUND_DELAY_DIVISOR: u32 = 64;

/// The request was shed. Nothing was issued or logged.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
#[error("{cause}; retry in {} ms", .retry_after.as_millis())]
pub struct Overloaded {
    pub cause: &'static str,
    pub retry_after: Duration,
}

impl Overloaded {
    #[must_use]
    pub const fn new(retry_after: Duration) -> Self {
        let cause = "the server is overloaded";
        Self { cause, retry_after }
    }
}

/// The server's admission control, which determines how long callers should back off under overload.
pub trait LoadShedder: std::fmt::Debug + Send + Sync {
    /// Records that `count` SVIDs were shed, and returns the error for their caller.
    fn shed(&self, count: usize) -> Overloaded;
}

/// The position of an event in the audit log.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LeafPosition {
    /// Epoch of the log.
    pub epoch: u64,
    /// Index of the leaf.
    pub index: u64,
}

/// A prepared SVID whose intent was accepted by `apply()` on this server.
#[derive(Debug)]
#[must_use = "an accepted intent that is not signed stays a leaf without an SVID"]
pub(crate) struct Committed<P> {
    prepared: P,
    leaf: LeafPosition,
    accepted_at: BootInstant,
}

impl<P: PreparedSvid> Committed<P> {
    #[must_use]
    pub fn prepared(&self) -> &P {
        &self.prepared
    }

    #[must_use]
    pub fn leaf(&self) -> LeafPosition {
        self.leaf
    }

    /// Returns when this server applied the intent.
    #[must_use]
    pub fn accepted_at(&self) -> BootInstant {
        self.accepted_at
    }

    /// Creates an accepted intent without committing it, for tests.
    #[cfg(test)]
    pub(super) fn accepted(prepared: P, accepted_at: BootInstant) -> Self {
        Self {
            prepared,
            leaf: LeafPosition { epoch: 1, index: 0 },
            accepted_at,
        }
    }

    pub(super) fn into_prepared(self) -> P {
        self.prepared
    }
}

/// A failure to commit an intent.
#[derive(Debug, Clone, Error)]
pub enum CommitError {
    /// `apply()` denied the intent, with an audit event unless it was stale.
    #[error("refused: {detail}")]
    Refused { kind: Refusal, detail: String },
    /// The command was not accepted by the log, or its outcome is unknown.
    #[error("the cluster did not accept the request")]
    Propose(#[source] ProposeError),
    /// The queue is full, or the intent timed out while waiting. The intent was not written to the log.
    #[error(transparent)]
    Overloaded(Overloaded),
    /// The server is shutting down.
    #[error("the server is shutting down")]
    ShuttingDown,
    /// The number of results does not match the number of intents.
    #[error("the state machine returned {result_count} results for {intent_count} intents")]
    ResultCountMismatch {
        /// Intents in the command.
        intent_count: usize,
        /// Number of results received.
        result_count: usize,
    },
}

/// One caller's intents, which are committed in the same command.
struct IntentGroup {
    actor: Option<Actor>,
    intents: Vec<Intent>,
    queued_at: Instant,
    /// Later than `queued_at` only for background work.
    due_at: Instant,
    reply: oneshot::Sender<Result<IntentGroupResult, CommitError>>,
}

struct IntentGroupResult {
    epoch: u64,
    items: Vec<ItemResult>,
}

/// Proposes intents in batches.
#[derive(Debug, Clone)]
pub(crate) struct IntentBatcher {
    consensus: Consensus,
    shedder: Arc<dyn LoadShedder>,
    queue: mpsc::Sender<IntentGroup>,
}

/// The result of a command, once this server has applied it.
type Proposal = BoxFuture<'static, Result<CommandResult, ProposeError>>;

impl IntentBatcher {
    /// Starts the task that batches intents into commands.
    #[must_use]
    pub fn start(
        consensus: Consensus,
        shedder: Arc<dyn LoadShedder>,
        host: &Host,
        tasks: &Tasks,
    ) -> Self {
        let log = consensus.clone();
        let propose = move |batch, actor: Option<Actor>| -> Proposal {
            let log = log.clone();
            Box::pin(async move {
                let actor = actor.unwrap_or_else(|| Actor::server(log.node_id()));
                let applied = log.propose(command::Body::IssueBatch(batch), actor, None);
                Ok(applied.await?.result)
            })
        };
        Self::start_with(Box::new(propose), consensus, shedder, host, tasks)
    }

    fn start_with(
        propose: Proposer,
        consensus: Consensus,
        shedder: Arc<dyn LoadShedder>,
        host: &Host,
        tasks: &Tasks,
    ) -> Self {
        let (queue, jobs) = mpsc::channel(QUEUE_MAX);
        let worker = BatchWorker {
            propose,
            consensus: consensus.clone(),
            shedder: Arc::clone(&shedder),
            clock: Arc::clone(&host.clock),
            jobs,
            pending: VecDeque::new(),
            pipeline: Pipeline::default(),
            token: tasks.cancellation_token(),
        };
        tasks.spawn("issuance batches", worker.run());
        Self {
            consensus,
            shedder,
            queue,
        }
    }

    /// Commits the prepared SVIDs, in order. `actor` is set if the audit events must record an actor other than this
    /// server or the requesting agent.
    pub async fn commit<P: PreparedSvid>(
        &self,
        actor: Option<Actor>,
        prepared: Vec<P>,
        slot: Option<&mut WorkSlot>,
    ) -> Vec<Result<Committed<P>, CommitError>> {
        let is_background = slot.as_deref().is_some_and(WorkSlot::is_background);
        let committing = self.commit_supported(actor, prepared, is_background);
        join(
            committing,
            OptionFuture::from(slot.map(WorkSlot::yield_cpu)),
        )
        .await
        .0
    }

    /// Commits the intents that the cluster's format supports, and refuses the others.
    async fn commit_supported<P: PreparedSvid>(
        &self,
        actor: Option<Actor>,
        prepared: Vec<P>,
        is_background: bool,
    ) -> Vec<Result<Committed<P>, CommitError>> {
        let format_of = |one: &P| intent_format(one.intent());
        let needed = prepared.iter().map(format_of).max().unwrap_or(FORMAT_FIRST);
        let checked = self.consensus.require_format(needed).await;
        let refusal = match checked {
            Ok(()) => return self.enqueue(actor, prepared, is_background).await,
            Err(ProposeError::Format(refusal)) => CommitError::Refused {
                kind: Refusal::Format,
                detail: refusal.to_string(),
            },
            Err(error) => CommitError::Propose(error),
        };
        // Leave out intents that require a newer cluster format, because they would cause the whole command to be
        // rejected.
        let format = self.consensus.read(State::format_version);
        let is_allowed = |one: &P| format_of(one) <= format;
        let verdicts: Vec<bool> = prepared.iter().map(is_allowed).collect();
        let allowed = prepared.into_iter().filter(is_allowed).collect();
        let mut outcomes = self
            .enqueue(actor, allowed, is_background)
            .await
            .into_iter();
        let outcome = |is_allowed: bool| {
            if is_allowed {
                outcomes.next()
            } else {
                Some(Err(refusal.clone()))
            }
        };
        verdicts.into_iter().filter_map(outcome).collect()
    }

    async fn enqueue<P: PreparedSvid>(
        &self,
        actor: Option<Actor>,
        prepared: Vec<P>,
        is_background: bool,
    ) -> Vec<Result<Committed<P>, CommitError>> {
        let mut prepared = VecDeque::from(prepared);
        let mut waiting = Vec::new();
        while !prepared.is_empty() {
            let part: Vec<P> = prepared
                .drain(..prepared.len().min(BATCH_INTENTS_MAX))
                .collect();
            let intents: Vec<Intent> = part.iter().map(|one| one.intent().clone()).collect();
            let queued_at = Instant::now();
            let delay = if is_background {
                background_delay(&intents)
            } else {
                Duration::ZERO
            };
            let (reply, result) = oneshot::channel();
            let job = IntentGroup {
                actor: actor.clone(),
                intents,
                queued_at,
                due_at: queued_at + delay,
                reply,
            };
            let sent = self.queue.try_send(job).map_err(|error| match error {
                mpsc::error::TrySendError::Full(_) => {
                    CommitError::Overloaded(self.shedder.shed(part.len()))
                }
                mpsc::error::TrySendError::Closed(_) => CommitError::ShuttingDown,
            });
            waiting.push((part, sent.map(|()| result)));
        }
        // The empty queue would keep its allocation until the commit.
        drop(prepared);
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

fn background_delay(intents: &[Intent]) -> Duration {
    let delay_of = |intent: &Intent| {
        let issued_at =
            Timestamp::from_unix_millis(intent.not_before_ms).saturating_add(SVID_BACKDATE);
        Timestamp::from_unix_millis(intent.not_after_ms).since(issued_at) / BACKGROUND_DELAY_DIVISOR
    };
    intents
        .iter()
        .map(delay_of)
        .fold(BACKGROUND_DELAY_MAX, Duration::min)
}

/// Pairs each prepared SVID with the result of its intent.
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

type Proposer = Box<dyn Fn(IssueBatch, Option<Actor>) -> Proposal + Send>;

struct BatchWorker {
    propose: Proposer,
    consensus: Consensus,
    shedder: Arc<dyn LoadShedder>,
    clock: Arc<dyn Clock>,
    jobs: mpsc::Receiver<IntentGroup>,
    /// Taken from `jobs` for the next command, oldest first.
    pending: VecDeque<IntentGroup>,
    pipeline: Pipeline,
    token: tokio_util::sync::CancellationToken,
}

/// The commands that are being committed.
#[derive(Default)]
struct Pipeline {
    /// Each future resolves to its key in `commands`.
    running: FuturesUnordered<BoxFuture<'static, u64>>,
    /// Oldest first.
    commands: BTreeMap<u64, InFlightCommand>,
    next_key: u64,
    /// The most callers that were waiting at once since the pipeline was last empty.
    callers_peak: usize,
    /// Counts callers, whose number is steadier than that of their intents.
    group: GroupCommit,
}

struct InFlightCommand {
    proposed_at: Instant,
    callers: usize,
    intents: usize,
}

impl Pipeline {
    fn has_room(&self) -> bool {
        let intents: usize = self.commands.values().map(|one| one.intents).sum();
        self.commands.len() < IN_FLIGHT_COMMANDS_MAX && intents < IN_FLIGHT_INTENTS_MAX
    }

    /// Returns when to propose a partially filled command, or `None` to propose it immediately. Each command requires a
    /// sync on every server, so intents are batched while a command is being committed. Under load, the in-flight
    /// commands span one commit latency.
    fn next_due(&self) -> Option<Instant> {
        let oldest = self.commands.values().next()?.proposed_at;
        let newest = self.commands.values().next_back()?.proposed_at;
        let spacing = (newest - oldest) / PIPELINE_DEPTH;
        Some(newest + spacing.max(COMMAND_SPACING_MIN))
    }

    fn finish(&mut self, key: u64, pending_callers: usize) {
        let in_flight: usize = self.commands.values().map(|one| one.callers).sum();
        self.callers_peak = self.callers_peak.max(in_flight + pending_callers);
        self.commands.remove(&key);
        if self.commands.is_empty() {
            let callers = std::mem::take(&mut self.callers_peak);
            self.group.record(callers, callers);
        }
    }

    fn push(
        &mut self,
        callers: usize,
        intents: usize,
        commit: impl Future<Output = ()> + Send + 'static,
    ) {
        let key = self.next_key;
        self.next_key = key.wrapping_add(1);
        let command = InFlightCommand {
            proposed_at: Instant::now(),
            callers,
            intents,
        };
        self.commands.insert(key, command);
        self.running.push(Box::pin(async move {
            commit.await;
            key
        }));
    }
}

impl BatchWorker {
    async fn run(mut self) {
        loop {
            let is_full = self.pending_intents() >= BATCH_INTENTS_MAX;
            let wake_at = match self.pending.front() {
                None => None,
                Some(oldest) if !self.pipeline.has_room() => {
                    Some(oldest.queued_at + INTENT_WAIT_MAX)
                }
                Some(_) => match self.next_due() {
                    Some(due) if !is_full && due > Instant::now() => Some(due),
                    _ => {
                        self.propose_pending().await;
                        None
                    }
                },
            };
            // Intents that did not fit into the pipeline need a deadline.
            if wake_at.is_none() && !self.pending.is_empty() {
                continue;
            }
            // Stop receiving while the batch is full, so that the queue stays bounded.
            let has_room = self.pending_intents() < BATCH_INTENTS_MAX;
            tokio::select! {
                biased;
                () = self.token.cancelled() => break,
                Some(key) = self.pipeline.running.next() => {
                    self.pipeline.finish(key, self.pending.len());
                }
                job = self.jobs.recv(), if has_room => match job {
                    Some(job) => {
                        self.pending.push_back(job);
                        self.take_waiting();
                    }
                    None => break,
                },
                () = sleep_until(wake_at) => self.drop_stale(),
            }
        }
        // Commands that were already proposed may still be applied, and their callers are waiting for the results.
        while self.pipeline.running.next().await.is_some() {}
    }

    /// Returns until when to wait for more intents. Background intents join any command that is proposed before then.
    fn next_due(&self) -> Option<Instant> {
        let spaced = self.pipeline.next_due();
        if self.pending_intents() >= GroupCommit::FULL_SIZE {
            return spaced;
        }
        let earliest = self.pending.iter().map(|job| job.due_at).min();
        spaced.or_else(|| self.hold_for_group()).max(earliest)
    }

    /// Returns until when to wait for more callers although the pipeline is empty.
    fn hold_for_group(&self) -> Option<Instant> {
        let due = self.pipeline.group.hold_until(self.pending.len())?;
        // A follower's command waits in the leader's queue instead.
        (self.consensus.role() == RaftRole::Leader).then_some(due)
    }

    fn pending_intents(&self) -> usize {
        self.pending.iter().map(|job| job.intents.len()).sum()
    }

    /// Drains the queue, so that a burst of requests is batched into a single command.
    fn take_waiting(&mut self) {
        let mut intents = self.pending_intents();
        while intents < BATCH_INTENTS_MAX {
            let Ok(job) = self.jobs.try_recv() else { break };
            intents = intents.saturating_add(job.intents.len());
            self.pending.push_back(job);
        }
    }

    /// Drops intents whose callers have disconnected, and sheds intents that have waited too long.
    fn drop_stale(&mut self) {
        let now = Instant::now();
        for job in std::mem::take(&mut self.pending) {
            if job.reply.is_closed() {
                continue;
            }
            if now < job.queued_at + INTENT_WAIT_MAX {
                self.pending.push_back(job);
            } else {
                job.shed(&*self.shedder);
            }
        }
    }

    async fn propose_pending(&mut self) {
        let is_busy = self.pending.len() + self.pipeline.commands.len() > 1
            || self.pipeline.group.has_concurrent_callers();
        if is_busy {
            for _ in 0..YIELDS_BEFORE_BATCH {
                tokio::task::yield_now().await;
                self.take_waiting();
            }
        }
        self.drop_stale();
        while !self.pending.is_empty() && self.pipeline.has_room() {
            let batch = next_batch(&mut self.pending);
            let actor = batch.first().and_then(|job| job.actor.clone());
            let mut intents = Vec::new();
            for job in &batch {
                intents.extend_from_slice(&job.intents);
            }
            let sent = intents.len();
            let proposal = (self.propose)(IssueBatch { intents }, actor);
            let (shedder, clock) = (Arc::clone(&self.shedder), Arc::clone(&self.clock));
            self.pipeline.push(batch.len(), sent, async move {
                let result = proposal.await;
                distribute(batch, sent, result, &*shedder, clock.now());
            });
        }
    }
}

impl IntentGroup {
    /// Returns true if the intents are recent enough to be accepted by a leader whose clock reads approximately `now`.
    fn is_fresh(&self, now: Timestamp) -> bool {
        let latest = now.saturating_add(CLOCK_FAULT_MARGIN);
        let earliest = latest.saturating_sub(SVID_BACKDATE.saturating_add(ISSUANCE_CLOCK_SKEW_MAX));
        self.intents.iter().all(|intent| {
            intent.not_before_ms >= earliest.unix_millis()
                && intent.not_after_ms > latest.unix_millis()
        })
    }

    fn shed(self, shedder: &dyn LoadShedder) {
        let shed = shedder.shed(self.intents.len());
        let _ = self.reply.send(Err(CommitError::Overloaded(shed)));
    }
}

async fn sleep_until(deadline: Option<Instant>) {
    match deadline {
        Some(deadline) => tokio::time::sleep_until(deadline).await,
        None => std::future::pending().await,
    }
}

/// Takes the oldest job, plus any other jobs with the same actor that fit in the same command.
fn next_batch(pending: &mut VecDeque<IntentGroup>) -> Vec<IntentGroup> {
    let mut batch: Vec<IntentGroup> = Vec::new();
    let mut intents = 0_usize;
    for job in std::mem::take(pending) {
        let total = intents.saturating_add(job.intents.len());
        let fits = |first: &IntentGroup| first.actor == job.actor && total <= BATCH_INTENTS_MAX;
        if batch.first().is_none_or(fits) {
            intents = total;
            batch.push(job);
        } else {
            pending.push_back(job);
        }
    }
    batch
}

/// Sends each job its part of the result. It is not an error if a caller has disconnected.
fn distribute(
    batch: Vec<IntentGroup>,
    sent: usize,
    result: Result<CommandResult, ProposeError>,
    shedder: &dyn LoadShedder,
    now: Timestamp,
) {
    let result = match result {
        Ok(result) => check(result, sent),
        // Backing off would not help, so return an error that makes agents fail over to another server. The leader's
        // queue cannot be the cause, because its capacity far exceeds the number of commands that all servers can have
        // in flight.
        Err(ProposeError::Overloaded) if batch.iter().all(|job| job.is_fresh(now)) => {
            Err(CommitError::Refused {
                kind: Refusal::Clock,
                detail: "this server's clock is too far behind the leader's".to_owned(),
            })
        }
        Err(ProposeError::Overloaded) => {
            return batch.into_iter().for_each(|job| job.shed(shedder));
        }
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
