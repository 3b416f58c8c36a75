//! The job that collects checkpoint cosignatures from the cluster's witnesses.
//!
//! The leader contacts all witnesses concurrently, at most once every few seconds, and replicates the results so that
//! every server can report them. Issuance never waits for a witness. `mintmark_state::witnesses` defines the policy and
//! the consequences of a missing quorum.

mod client;

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::future::join_all;
use mintmark_consensus::{Consensus, RaftRole};
use mintmark_identity::entropy::draw_u64;
use mintmark_proto::mintmark::raft::v1::record_cosignatures::Absence;
use mintmark_proto::mintmark::raft::v1::{Actor, RecordCosignatures, Refusal, command};
use mintmark_proto::mintmark::state::v1::{WitnessMode, WitnessReport};
use mintmark_runtime::backoff::Backoff;
use mintmark_runtime::error_text::describe_with_causes;
use mintmark_runtime::host::Host;
use mintmark_runtime::task::Tasks;
use mintmark_runtime::task::periodic::{LoopWaker, PeriodicSchedule};
use mintmark_state::State;
use mintmark_tlog::note::SignedNote;
use mintmark_tlog::witness_policy::{PolicyWitness, WitnessPolicy};
use tokio::time::Instant;

use self::client::{CosignError, WitnessClient};
use super::hashes::HashStore;
use super::published::HASH_WAIT_MAX;

/// How often the job checks whether a round is due.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Minimum interval between rounds, since a witness may serve many logs.
const REQUEST_INTERVAL_MIN: Duration = Duration::from_secs(5);
/// How often an idle log is cosigned again, to confirm that the witnesses are available.
const REFRESH_INTERVAL_MAX: Duration = Duration::from_secs(60);
/// A witness that does not respond within this time is considered unavailable.
const ROUND_TIMEOUT: Duration = Duration::from_secs(10);

pub fn start_cosigning(host: &Host, consensus: Consensus, hashes: HashStore, tasks: &Tasks) {
    let host = host.clone();
    let stop = tasks.cancellation_token();
    tasks.spawn_supervised("witnesses", move || {
        let job = CosigningJob {
            host,
            consensus,
            hashes,
            asked: BTreeMap::new(),
            last_round: None,
            is_late: false,
        };
        job.run(PeriodicSchedule::new(
            CHECK_INTERVAL,
            LoopWaker::new(),
            stop,
        ))
    });
}

struct CosigningJob {
    host: Host,
    consensus: Consensus,
    hashes: HashStore,
    /// The witnesses that failed recently, by key.
    asked: BTreeMap<String, FailingWitness>,
    last_round: Option<Instant>,
    /// Whether a missing quorum has been logged.
    is_late: bool,
}

/// The retry state of a witness whose last request failed.
struct FailingWitness {
    backoff: Backoff,
    due: Instant,
    problem: String,
}

/// A checkpoint to be cosigned.
struct CosigningRound {
    policy: WitnessPolicy,
    reports: Vec<WitnessReport>,
    note: String,
    size: u64,
}

/// The current witness status.
struct WitnessSnapshot {
    mode: WitnessMode,
    /// Whether the latest checkpoint is newer than the last checkpoint cosigned by a quorum.
    has_grown: bool,
    limit: Duration,
    missing_for: Duration,
}

impl WitnessSnapshot {
    /// Returns `None` if no witnesses are in use, or there is nothing to cosign.
    fn of(state: &State, host: &Host) -> Option<Self> {
        let missing_for = state.quorum_missing_duration(host.clock.now())?;
        let record = state.witness_status()?;
        let settings = record.settings.as_ref()?;
        Some(Self {
            mode: settings.mode(),
            has_grown: record.quorum_at_ms == 0
                || state.latest_checkpoint()?.size > record.quorum_size,
            limit: Duration::from_secs(settings.limit_seconds),
            missing_for,
        })
    }

    /// Returns the maximum age of the quorum's cosignatures in normal operation.
    fn refresh(&self) -> Duration {
        (self.limit / 4).min(REFRESH_INTERVAL_MAX)
    }

    fn is_due(&self, since: Duration) -> bool {
        let is_missing = self.missing_for > self.refresh();
        let pause = match self.has_grown || is_missing {
            true => REQUEST_INTERVAL_MIN.min(self.refresh()),
            false => self.refresh(),
        };
        since >= pause
    }
}

impl CosigningRound {
    fn of(state: &State) -> Option<Self> {
        let last = state.latest_checkpoint()?;
        Some(Self {
            policy: state.witness_policy()?.clone(),
            reports: state.witness_status()?.witnesses.clone(),
            note: last.note.clone(),
            size: last.size,
        })
    }

    /// Returns the last tree size that a witness is known to have cosigned.
    fn seen_by(&self, witness: &PolicyWitness) -> u64 {
        let mut reports = self.reports.iter();
        let report = reports.find(|report| report.name == witness.name);
        report.map_or(0, |report| report.size)
    }
}

impl CosigningJob {
    async fn run(mut self, mut schedule: PeriodicSchedule) {
        while schedule.next().await {
            if self.consensus.role() != RaftRole::Leader {
                // The current leader tracks failures itself.
                self.asked.clear();
                self.is_late = false;
                continue;
            }
            let host = &self.host;
            let Some(standing) = self
                .consensus
                .read(|state| WitnessSnapshot::of(state, host))
            else {
                continue;
            };
            self.warn(&standing);
            let since = self.last_round.map_or(Duration::MAX, |last| last.elapsed());
            if !standing.is_due(since) {
                continue;
            }
            // A new leader may not have applied its predecessor's cosignatures yet.
            if self.consensus.read_index().await.is_err() {
                continue;
            }
            if let Some(round) = self.consensus.read(CosigningRound::of) {
                self.last_round = Some(Instant::now());
                let recorded = self.hashes.wait_for_size(round.size);
                if tokio::time::timeout(HASH_WAIT_MAX, recorded).await.is_ok() {
                    self.ask(&round, standing.refresh()).await;
                }
            }
        }
    }

    /// Logs once when the quorum is lost, and once when it is restored.
    fn warn(&mut self, witness_snapshot: &WitnessSnapshot) {
        let is_late = witness_snapshot.missing_for > witness_snapshot.limit;
        let was_late = std::mem::replace(&mut self.is_late, is_late);
        let minutes = witness_snapshot.missing_for.as_secs() / 60;
        match (was_late, is_late, witness_snapshot.mode) {
            (false, true, WitnessMode::Strict) => tracing::error!(
                minutes,
                "too few witnesses are cosigning the audit log, so new identities are refused; `mintmark cluster \
                 witnesses` shows which are missing"
            ),
            (false, true, _) => tracing::warn!(
                minutes,
                "too few witnesses are cosigning the audit log; `mintmark cluster witnesses` shows which are \
                 missing"
            ),
            (true, false, _) => tracing::info!("the audit log's witness quorum has recovered"),
            _ => {}
        }
    }

    async fn ask(&mut self, round: &CosigningRound, patience: Duration) {
        let Ok(mut note) = SignedNote::parse(&round.note) else {
            return;
        };
        let now = Instant::now();
        let is_due = |witness: &&PolicyWitness| {
            let failing = self.asked.get(&witness.key.to_string());
            failing.is_none_or(|failing| failing.due <= now)
        };
        let due: Vec<_> = round.policy.witnesses().iter().filter(is_due).collect();
        if due.is_empty() {
            return;
        }
        let asking = due.into_iter().map(|witness| {
            let cosigning = self.cosign(witness, note.clone(), round);
            async move {
                let answer = tokio::time::timeout(ROUND_TIMEOUT, cosigning).await;
                (witness, answer.unwrap_or(Err(CosignError::TimedOut)))
            }
        });
        let answers = join_all(asking).await;
        for (witness, answer) in answers {
            match answer {
                Ok(cosigned) => {
                    self.answered(witness);
                    // Merging cannot fail, since both notes have the same text.
                    let _ = note.merge(&cosigned);
                }
                Err(error) => self.failed(witness, describe_with_causes(&error), patience),
            }
        }
        self.record(round, &note).await;
    }

    async fn cosign(
        &self,
        witness: &PolicyWitness,
        note: SignedNote,
        round: &CosigningRound,
    ) -> Result<SignedNote, CosignError> {
        let url = witness.url.as_deref().unwrap_or_default();
        let client = WitnessClient::new(&self.host, witness.key.clone(), url)?;
        let old = round.seen_by(witness);
        client.cosign(&self.hashes, note, round.size, old).await
    }

    fn answered(&mut self, witness: &PolicyWitness) {
        if self.asked.remove(&witness.key.to_string()).is_some() {
            tracing::info!(
                witness = witness.name,
                "a witness has resumed cosigning the audit log"
            );
        }
    }

    fn failed(&mut self, witness: &PolicyWitness, problem: String, patience: Duration) {
        let key = witness.key.to_string();
        let failing = self.asked.entry(key).or_insert_with(|| FailingWitness {
            backoff: Backoff::new(REQUEST_INTERVAL_MIN, patience.max(REQUEST_INTERVAL_MIN)),
            due: Instant::now(),
            problem: String::new(),
        });
        if failing.problem != problem {
            let witness = &witness.name;
            tracing::warn!(witness, problem, "a witness failed to cosign the audit log");
        }
        let delay = failing.backoff.next_delay(draw_u64(&*self.host.entropy));
        failing.due = Instant::now().checked_add(delay).unwrap_or(failing.due);
        failing.problem = problem;
    }

    /// Proposes the round's results to the log.
    async fn record(&self, round: &CosigningRound, note: &SignedNote) {
        let absences = round.policy.witnesses().iter().filter_map(|witness| {
            let failing = self.asked.get(&witness.key.to_string())?;
            Some(Absence {
                witness: witness.name.clone(),
                problem: failing.problem.clone(),
            })
        });
        let body = command::Body::RecordCosignatures(RecordCosignatures {
            note: note.to_string(),
            absences: absences.collect(),
        });
        let actor = Actor::server(self.consensus.node_id());
        match self.consensus.propose(body, actor, None).await {
            Ok(proposed) => match proposed.result.refusal() {
                Refusal::Unspecified | Refusal::Stale => {}
                _ => tracing::error!(
                    detail = proposed.result.detail,
                    "witness cosignatures were rejected"
                ),
            },
            Err(error) => tracing::debug!(%error, "failed to record cosignatures; retrying"),
        }
    }
}

#[cfg(test)]
mod tests;
