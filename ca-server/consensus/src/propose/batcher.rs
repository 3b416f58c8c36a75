//! Batches queued commands into log entries and assigns their timestamps.
//!
//! - The next entry is submitted when the previous one is durable locally, so commands accumulate while the disk is
//!   busy. Under sustained load, bulk commands also wait for each other ([`GroupCommit`]).
//! - Entries are only timestamped using a clock that is known to be in sync.
//! - An entry that openraft rejects before it reaches the log is reported as refused.
//! - If openraft never reports the outcome of an entry, later entries are not blocked.

use std::sync::Arc;

use mintmark_identity::clock::Timestamp;
use mintmark_proto::mintmark::raft::v1 as pb;
use mintmark_runtime::task::Tasks;
use openraft::error::{ClientWriteError, RaftError};
use tokio::sync::{Semaphore, mpsc, oneshot, watch};

use self::backlog::{Backlog, bulk_size, is_crowd};
use super::{PendingCommand, ProposeOutcome};
use crate::batch::{LogBatch, WriteStage};
use crate::clocks::MemberClocks;
use crate::group_commit::GroupCommit;
use crate::state_machine::ApplyProgress;
use crate::type_config::{NodeId, Raft};

mod backlog;

/// Maximum number of entries that have been written but not yet applied. This covers several round trips.
const UNAPPLIED_MAX: usize = 32;

/// Writes the leader's proposals.
pub struct ProposalBatcher {
    /// Handle of the Raft library.
    pub raft: Raft,
    /// Spawns the tasks that wait for results.
    pub tasks: Tasks,
    /// Time of commands.
    pub clocks: MemberClocks,
    /// Commands queued for the next batch.
    pub pending: mpsc::Receiver<PendingCommand>,
    /// The progress of the state machine.
    pub progress: watch::Receiver<ApplyProgress>,
}

impl ProposalBatcher {
    /// Writes batches until all proposers are dropped or the process shuts down.
    pub async fn run(mut self) {
        let unapplied = Arc::new(Semaphore::new(UNAPPLIED_MAX));
        let token = self.tasks.cancellation_token();
        let mut last_time_ms = i64::MIN;
        let mut backlog = Backlog::default();
        let mut group = GroupCommit::default();
        loop {
            // A leader that has lost its followers cannot apply entries. Without this limit, it would fill its log with
            // entries that may turn out to be void.
            let permit = Arc::clone(&unapplied).acquire_owned();
            let Ok(permit) = backlog.receive_until(&mut self.pending, permit).await else {
                return;
            };
            if backlog.is_empty() {
                tokio::select! {
                    first = self.pending.recv() => match first {
                        Some(first) => backlog.push(first),
                        None => return,
                    },
                    () = token.cancelled() => return,
                }
            }
            backlog.receive_group(&mut self.pending, &group).await;
            // Read the time and clock state together. If the clock jumps afterwards, the next read detects it.
            let (time, state) = self.clocks.read_time();
            // Report the commands as not accepted so that the proposers retry, by which time another server may be the
            // leader.
            if !state.is_good() {
                refuse_all(backlog.take_all(), &not_accepted(None));
                continue;
            }
            // The clock may have been set back a little since the last entry.
            last_time_ms = last_time_ms.max(time.unix_millis());
            let gathered = backlog.next_entry(Timestamp::from_unix_millis(last_time_ms));
            if gathered.is_empty() {
                continue;
            }
            let (callers, size) = (gathered.len(), bulk_size(&gathered));
            let is_crowd = is_crowd(&gathered);
            let (commands, verdicts) = stamp(gathered, last_time_ms);
            let (batch, mut stage) = LogBatch::for_proposal(&commands);
            let (done, mut finished) = oneshot::channel::<()>();
            let overtaken = overtaken(self.progress.clone());
            let decided = decide(self.raft.clone(), batch, stage.clone(), verdicts, overtaken);
            self.tasks.spawn_isolated("raft batch", async move {
                decided.await;
                drop((permit, done));
            });
            let written = async {
                tokio::select! {
                    // In either case, the disk is ready for the next entry.
                    _ = stage.wait_for(|stage| *stage == WriteStage::Durable) => {}
                    _ = &mut finished => {}
                }
            };
            backlog.receive_until(&mut self.pending, written).await;
            match size.zip(backlog.bulk_size()) {
                _ if is_crowd => group.record_crowd(),
                Some((size, queued)) => group.record(callers + backlog.len(), size + queued),
                None => group.record_early(),
            }
        }
    }
}

fn stamp(
    gathered: Vec<PendingCommand>,
    time_ms: i64,
) -> (pb::CommandBatch, Vec<oneshot::Sender<ProposeOutcome>>) {
    let (commands, verdicts) = gathered
        .into_iter()
        .map(|pending| {
            let mut command = pending.command;
            command.time_ms = time_ms;
            (command, pending.verdict)
        })
        .unzip();
    (pb::CommandBatch { commands }, verdicts)
}

/// Waits until a snapshot is installed. The Raft library reports no result for entries that a
/// snapshot supersedes.
fn overtaken(mut progress: watch::Receiver<ApplyProgress>) -> impl Future<Output = ()> {
    let before = progress.borrow().snapshots_installed;
    async move {
        let installed = progress.wait_for(|now| now.snapshots_installed != before);
        if installed.await.is_err() {
            std::future::pending().await
        }
    }
}

/// Writes the batch, waits until it is applied or `overtaken`, and notifies all proposers.
async fn decide(
    raft: Raft,
    batch: LogBatch,
    stage: watch::Receiver<WriteStage>,
    verdicts: Vec<oneshot::Sender<ProposeOutcome>>,
    overtaken: impl Future<Output = ()>,
) {
    let written = tokio::select! {
        biased;
        written = raft.client_write(batch) => written,
        () = overtaken => {
            tracing::warn!("a snapshot superseded a batch; its outcome is unknown");
            refuse_all(verdicts, &ProposeOutcome::Unknown);
            return;
        }
    };
    let untouched = *stage.borrow() == WriteStage::Waiting;
    match written {
        Ok(written) => {
            let log_index = written.log_id.index;
            for (verdict, result) in verdicts.into_iter().zip(written.data.0) {
                answer(
                    verdict,
                    match result {
                        Some(result) => ProposeOutcome::Committed {
                            log_index,
                            result: Box::new(result),
                        },
                        // The command was void because it was proposed for a different term.
                        None => not_accepted(None),
                    },
                );
            }
        }
        // openraft returns this error both when it never accepted the entry and when a new leader truncated it. Only
        // the log can distinguish the two cases.
        Err(RaftError::APIError(ClientWriteError::ForwardToLeader(to))) if untouched => {
            refuse_all(verdicts, &not_accepted(to.leader_id));
        }
        Err(RaftError::Fatal(_)) if untouched => refuse_all(verdicts, &ProposeOutcome::Stopped),
        Err(error) => {
            tracing::warn!(%error, "the outcome of a batch is unknown");
            refuse_all(verdicts, &ProposeOutcome::Unknown);
        }
    }
}

fn not_accepted(leader: Option<NodeId>) -> ProposeOutcome {
    ProposeOutcome::NotAccepted { leader }
}

fn refuse_all(
    verdicts: impl IntoIterator<Item = oneshot::Sender<ProposeOutcome>>,
    verdict: &ProposeOutcome,
) {
    for waiting in verdicts {
        answer(waiting, verdict.clone());
    }
}

fn answer(waiting: oneshot::Sender<ProposeOutcome>, verdict: ProposeOutcome) {
    // A proposer that stopped waiting has already reported the outcome as unknown.
    let _ = waiting.send(verdict);
}
