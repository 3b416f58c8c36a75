//! The leader's job that runs the detection rules as the log grows.
//!
//! This job never blocks issuance or any other operation. Its progress is replicated together with its findings, so the
//! next leader resumes at the same point and each finding is recorded once. The state machine limits the responses that
//! a finding can trigger.

use std::sync::Arc;
use std::time::Duration;

use mintmark_consensus::{Consensus, ProposeError, RaftRole};
use mintmark_governance::operator::OperatorId;
use mintmark_identity::clock::Timestamp;
use mintmark_identity::spiffe_id::SpiffeId;
use mintmark_proto::mintmark::audit::v1::Leaf;
use mintmark_proto::mintmark::raft::v1::command::Body;
use mintmark_proto::mintmark::raft::v1::{
    Actor, Finding as FindingRecord, RecordFindings, Refusal, WithholdAccess,
};
use mintmark_runtime::error_text::describe_with_causes;
use mintmark_runtime::task::periodic::PeriodicSchedule;
use mintmark_state::{FINDINGS_MAX, FORMAT_RELEASE_0_3, State};
use mintmark_tlog::tile::TILE_WIDTH;
use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;
use prost::Message as _;
use thiserror::Error;

use crate::tail::{
    CHUNK_BYTES_MAX, CHUNK_LEAVES_MAX, CommittedLeaves, LeavesError, read_when_stored,
};
use mintmark_events::detection::event::LeafEvent;
use mintmark_events::detection::rule::DetectionRule;
use mintmark_events::detection::{Finding, SuspiciousActivityDetector};
use mintmark_events::document::{DocumentError, decode_leaf_at};

/// How often new events are processed.
pub const DETECTION_PERIOD: Duration = Duration::from_secs(5);
/// Progress is recorded after this many events without a finding.
const PROGRESS_INTERVAL_LEAVES: u64 = 10_000;
/// Maximum number of past events that a new leader replays to rebuild the rules' windows.
const LOOK_BACK_MAX: u64 = 100_000;

/// The time of each rule's last finding.
#[derive(Debug, Clone, Default)]
pub struct DetectionMetrics(Family<RuleLabels, Gauge>);

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct RuleLabels {
    rule: String,
    level: &'static str,
}

impl DetectionMetrics {
    /// Registers the metrics.
    pub fn register(&self, registry: &mut Registry) {
        registry.register(
            "detection_last_finding_timestamp_seconds",
            "Time of a detection rule's last match while this server was the leader, in Unix seconds",
            self.0.clone(),
        );
    }

    fn note(&self, finding: &Finding, now: Timestamp) {
        let labels = RuleLabels {
            rule: finding.rule.clone(),
            level: finding.level,
        };
        self.0.get_or_create_owned(&labels).set(now.unix_secs());
    }
}

/// An error in a detection run, which is retried.
#[derive(Debug, Error)]
enum DetectionError {
    #[error("cannot read the audit log")]
    Leaves(#[from] LeavesError),
    #[error("cannot read the audit log")]
    Document(#[from] DocumentError),
    #[error("cannot record the findings")]
    Propose(#[from] ProposeError),
    #[error("the findings were rejected: {0}")]
    Refused(String),
}

/// Runs the rules over the log while this server is the leader.
#[derive(Debug, Clone)]
pub struct DetectionJob {
    pub consensus: Consensus<State>,
    pub leaves: Arc<dyn CommittedLeaves>,
    pub rules: Vec<DetectionRule>,
    pub metrics: DetectionMetrics,
}

/// The detector's state since this server became the leader.
struct DetectionState {
    detector: SuspiciousActivityDetector,
    next: u64,
}

impl DetectionJob {
    /// Runs until the schedule ends.
    pub async fn run(self, mut schedule: PeriodicSchedule) {
        let mut watched = None;
        while schedule.next().await {
            let is_due = self.consensus.role() == RaftRole::Leader
                && self.consensus.read(State::format_version) >= FORMAT_RELEASE_0_3;
            if !is_due {
                watched = None;
            } else if let Err(error) = self.look(&mut watched).await {
                let error = describe_with_causes(&error);
                tracing::debug!(error, "failed to evaluate detection rules; retrying");
                watched = None;
            }
        }
    }

    /// Processes all new events.
    async fn look(&self, watched: &mut Option<DetectionState>) -> Result<(), DetectionError> {
        let recorded = self.consensus.read(State::detection_next_leaf);
        let recorded = recorded.max(self.leaves.first_local());
        if watched.is_none() {
            *watched = Some(self.catch_up(recorded).await?);
        }
        let Some(log) = watched else { return Ok(()) };
        let mut recorded = recorded;
        while log.next < self.leaves.head().size {
            let mut found = Vec::new();
            for leaf in self.read(log.next, self.leaves.head().size).await? {
                found.extend(log.observe(&leaf)?);
                if found.len() >= FINDINGS_MAX / 2 {
                    break;
                }
            }
            if !found.is_empty() || log.next.saturating_sub(recorded) >= PROGRESS_INTERVAL_LEAVES {
                self.record(log.next, found).await?;
                recorded = log.next;
            }
        }
        // Servers release events only up to the recorded progress, so a window needs it for every tile.
        let window = |state: &State| state.settings().map_or(0, |one| one.keep_local_seconds);
        if log.next / TILE_WIDTH > recorded / TILE_WIDTH && self.consensus.read(window) > 0 {
            self.record(log.next, Vec::new()).await?;
        }
        Ok(())
    }

    /// Rebuilds the rules' windows from past events, discarding the findings, which are already recorded.
    async fn catch_up(&self, recorded: u64) -> Result<DetectionState, DetectionError> {
        let mut detector = SuspiciousActivityDetector::new(self.rules.clone());
        let memory = detector.longest_lookback();
        let oldest = recorded.saturating_sub(LOOK_BACK_MAX);
        let oldest = oldest.max(self.leaves.first_local());
        let mut start = recorded;
        // Double the step each time, to minimize the number of events that are read twice.
        let mut step = CHUNK_LEAVES_MAX;
        let last_time = self.time_of(recorded.saturating_sub(1).max(oldest)).await?;
        while start > oldest {
            start = start.saturating_sub(step).max(oldest);
            step = step.saturating_mul(2);
            if self.time_of(start).await? < last_time.saturating_sub(memory) {
                break;
            }
        }
        while start < recorded {
            for leaf in self.read(start, recorded).await? {
                detector.observe(&LeafEvent::from(decode_leaf_at(start, &leaf)?));
                start = start.saturating_add(1);
            }
        }
        Ok(DetectionState {
            detector,
            next: recorded,
        })
    }

    async fn read(&self, start: u64, end: u64) -> Result<Vec<bytes::Bytes>, LeavesError> {
        let end = end.min(start.saturating_add(CHUNK_LEAVES_MAX));
        read_when_stored(&*self.leaves, start, end, CHUNK_BYTES_MAX).await
    }

    async fn time_of(&self, index: u64) -> Result<Timestamp, LeavesError> {
        let read = self.read(index, index.saturating_add(1)).await?;
        let leaf = read.first().and_then(|leaf| Leaf::decode(&**leaf).ok());
        let millis = leaf.map_or(0, |leaf| leaf.time_ms);
        Ok(Timestamp::from_unix_millis(millis))
    }

    /// Applies lockouts and then records the findings. In this order, the next leader reapplies the lockouts if this
    /// server fails between the two steps.
    async fn record(&self, next_leaf: u64, found: Vec<Finding>) -> Result<(), DetectionError> {
        for finding in found.iter().filter(|one| one.locks_out_operator) {
            self.withhold(finding).await?;
        }
        let findings = found
            .iter()
            .take(FINDINGS_MAX)
            .map(|finding| FindingRecord {
                rule: finding.rule.clone(),
                party: finding.party.clone(),
            });
        let body = Body::RecordFindings(RecordFindings {
            next_leaf,
            findings: findings.collect(),
        });
        if let Some(refusal) = self.propose(body).await? {
            return Err(DetectionError::Refused(refusal));
        }
        let now = self.consensus.read(State::last_command_time);
        for finding in found {
            let (rule, level, leaf) = (&finding.rule, finding.level, finding.leaf);
            let (party, title) = (&finding.party, &finding.title);
            if matches!(level, "informational" | "low") {
                tracing::info!(rule, level, leaf, party, "detection rule matched: {title}");
            } else {
                tracing::warn!(rule, level, leaf, party, "detection rule matched: {title}");
            }
            self.metrics.note(&finding, now);
        }
        Ok(())
    }

    async fn withhold(&self, finding: &Finding) -> Result<(), DetectionError> {
        let (rule, party) = (&finding.rule, &finding.party);
        let Some(operator) = operator_in(party) else {
            tracing::warn!(rule, party, "a detection rule can lock out only operators");
            return Ok(());
        };
        let body = Body::WithholdAccess(WithholdAccess {
            operator_id: operator.to_string(),
            rule: rule.clone(),
        });
        if let Some(why) = self.propose(body).await? {
            tracing::warn!(rule, party, why, "failed to lock out an operator");
        }
        Ok(())
    }

    /// Proposes a command, and returns the reason if the state machine rejects it.
    async fn propose(&self, body: Body) -> Result<Option<String>, ProposeError> {
        let actor = Actor::server(self.consensus.node_id());
        let result = self.consensus.propose(body, actor, None).await?.result;
        Ok((result.refusal() != Refusal::Unspecified).then_some(result.detail))
    }
}

impl DetectionState {
    fn observe(&mut self, leaf: &[u8]) -> Result<Vec<Finding>, DocumentError> {
        let event = LeafEvent::from(decode_leaf_at(self.next, leaf)?);
        self.next = self.next.saturating_add(1);
        Ok(self.detector.observe(&event))
    }
}

/// Parses an operator from a SPIFFE ID or from `operator/ID`.
fn operator_in(party: &str) -> Option<OperatorId> {
    match party.strip_prefix("operator/") {
        Some(id) => id.parse().ok(),
        None => SpiffeId::parse(party).ok()?.operator(),
    }
}
