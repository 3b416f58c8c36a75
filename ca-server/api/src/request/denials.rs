//! Audits requests that are denied before a command is proposed. Rejected commands and intents are audited by
//! `apply()`.
//!
//! The first denials of each kind are recorded immediately, and subsequent denials are summarized once a minute so that
//! a caller cannot flood the log. Events are written by a background task, so denying a request never blocks on the
//! log. Input from unauthenticated callers is never recorded, because it may be a mistyped secret.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use mintmark_access::{AccessDenied, Action, Caller, CallerIdentity};
use mintmark_consensus::Consensus;
use mintmark_events::document::summary_reason;
use mintmark_proto::mintmark::raft::v1::{Actor, RecordDenial, Refusal, actor, command};
use mintmark_runtime::request_log;
use mintmark_runtime::task::Tasks;
use mintmark_state::{State, refusal_code};
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::mpsc;

use super::admin_socket_uses::AdminSocketUseRecorder;

/// The period over which denials of one kind are summarized.
const AGGREGATION_WINDOW: Duration = Duration::from_secs(60);
/// Maximum number of distinct denial kinds per period, counted separately for authenticated and unauthenticated
/// callers. Any additional kinds are combined into a single summary.
const KINDS_MAX: usize = 32;
/// Maximum number of targets that are recorded as individual events, per kind and period.
const TARGETS_MAX: usize = 8;
/// Maximum number of denials waiting to be recorded. Only authenticated callers have targets.
const QUEUE_MAX: usize = KINDS_MAX * (TARGETS_MAX + 1);

/// The object of a denied request.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct DenialTarget {
    /// The subject that the audit event would have if the request were accepted.
    pub subject: String,
    /// The ID and SPIFFE ID of the entry involved, if any.
    pub entry: Option<(String, String)>,
}

/// The key by which denials are aggregated.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
struct DenialGroup {
    /// Whether the caller was unauthenticated.
    is_unauthenticated: bool,
    action: String,
    subject: String,
    reason: &'static str,
}

impl DenialGroup {
    fn leaf(&self, target: Option<DenialTarget>) -> RecordDenial {
        let plain = RecordDenial {
            action: self.action.clone(),
            subject: self.subject.clone(),
            reason: self.reason.to_owned(),
            ..RecordDenial::default()
        };
        let Some(DenialTarget { subject, entry }) = target else {
            return plain;
        };
        let (entry_id, spiffe_id) = entry.unwrap_or_default();
        RecordDenial {
            requester: self.subject.clone(),
            subject,
            entry_id,
            spiffe_id,
            ..plain
        }
    }

    fn summary(&self, more: u64) -> RecordDenial {
        RecordDenial {
            reason: summary_reason(self.reason, more),
            ..self.leaf(None)
        }
    }
}

/// The denials of one kind in the current period.
#[derive(Debug, Default)]
struct Repeats {
    /// The targets that were recorded as individual events.
    recorded: BTreeSet<Option<DenialTarget>>,
    /// The number of denials that were not recorded individually.
    more: u64,
}

/// The number of repeats of each kind of denial in the current period.
#[derive(Debug, Default)]
struct DenialCounts {
    kinds: BTreeMap<DenialGroup, Repeats>,
    /// Denials of kinds beyond the limit.
    others: u64,
}

impl DenialCounts {
    /// Counts a denial. Returns true if it must be recorded now.
    fn count(&mut self, kind: &DenialGroup, target: Option<&DenialTarget>) -> bool {
        let alike = |known: &&DenialGroup| known.is_unauthenticated == kind.is_unauthenticated;
        if !self.kinds.contains_key(kind) && self.kinds.keys().filter(alike).count() >= KINDS_MAX {
            self.others = self.others.saturating_add(1);
            return false;
        }
        let repeats = self.kinds.entry(kind.clone()).or_default();
        let is_new =
            repeats.recorded.len() < TARGETS_MAX && repeats.recorded.insert(target.cloned());
        repeats.more = repeats.more.saturating_add(u64::from(!is_new));
        is_new
    }

    /// Returns the summary events for the period.
    fn leaves(self) -> Vec<(bool, RecordDenial)> {
        let repeated = self.kinds.into_iter().filter(|(_, one)| one.more > 0);
        let mut leaves: Vec<_> = repeated
            .map(|(kind, one)| (kind.is_unauthenticated, kind.summary(one.more)))
            .collect();
        if self.others > 0 {
            let others = RecordDenial {
                action: "denials.others".to_owned(),
                reason: format!("{} of other kinds within a minute", self.others),
                ..RecordDenial::default()
            };
            leaves.push((true, others));
        }
        leaves
    }
}

/// Records denials in the audit log.
#[derive(Debug, Clone)]
pub struct DenialRecorder {
    consensus: Consensus,
    queue: mpsc::Sender<(bool, RecordDenial)>,
    denial_counts: Arc<Mutex<DenialCounts>>,
    /// Records uses of the admin socket, which are not denials but are audited for the same reason.
    pub admin_socket_uses: AdminSocketUseRecorder,
}

impl DenialRecorder {
    /// Starts the writer task.
    #[must_use]
    pub fn start(consensus: Consensus, node_id: u64, tasks: &Tasks) -> Self {
        let (queue, refusals) = mpsc::channel(QUEUE_MAX);
        let sums = Arc::default();
        let writer = DenialWriter {
            consensus: consensus.clone(),
            node_id,
            denial_counts: Arc::clone(&sums),
        };
        let admin_socket_uses = AdminSocketUseRecorder::start(writer.consensus.clone(), tasks);
        tasks.spawn("denials", writer.run(refusals, tasks.cancellation_token()));
        Self {
            consensus,
            queue,
            denial_counts: sums,
            admin_socket_uses,
        }
    }

    /// Records an authorization failure. Callers without a valid identity are only counted by the
    /// rate limits, because their denials carry little information.
    pub fn record(&self, caller: &Caller, action: Action, denied: &AccessDenied) {
        let (CallerIdentity::Svid { id, .. } | CallerIdentity::ClassicalSvid { id, .. }) =
            caller.identity()
        else {
            return;
        };
        self.note(&DenialGroup {
            is_unauthenticated: false,
            action: action.name().to_owned(),
            subject: id.to_string(),
            reason: denied.reason(),
        });
    }

    /// Records that an agent was denied a secret for one of its workloads.
    pub fn record_secret_denial(&self, caller: &Caller, target: DenialTarget) {
        let kind = DenialGroup {
            is_unauthenticated: false,
            action: "secret.release".to_owned(),
            subject: caller.rate_limit_key(),
            reason: refusal_code(Refusal::NotAuthorized),
        };
        self.note_with_target(&kind, target);
    }

    /// Records a denial by the site policy. `action` is the command's audit action.
    pub fn record_policy_denial(&self, requester: &str, action: &str, target: DenialTarget) {
        let kind = DenialGroup {
            is_unauthenticated: false,
            action: action.to_owned(),
            subject: requester.to_owned(),
            reason: "policy",
        };
        self.note_with_target(&kind, target);
    }

    /// Records that the state rejected an unauthenticated caller's command. `action` is the command's audit action, and
    /// `subject` must not contain any of the caller's secrets.
    pub fn record_anonymous_refusal(
        &self,
        caller: &Caller,
        action: &str,
        subject: String,
        kind: Refusal,
    ) {
        let reason = refusal_code(kind);
        if request_log::may_log_about_caller() {
            tracing::info!(
                source = caller.source(),
                action,
                reason,
                "denied an unauthenticated caller"
            );
        }
        self.note(&DenialGroup {
            is_unauthenticated: true,
            action: action.to_owned(),
            subject,
            reason,
        });
    }

    fn note(&self, kind: &DenialGroup) {
        self.enqueue(kind, None);
    }

    fn note_with_target(&self, kind: &DenialGroup, target: DenialTarget) {
        let is_supported = self.consensus.read(State::records_detailed_denials);
        self.enqueue(kind, is_supported.then_some(target));
    }

    fn enqueue(&self, kind: &DenialGroup, target: Option<DenialTarget>) {
        if !lock(&self.denial_counts).count(kind, target.as_ref()) {
            return;
        }
        let denial = (kind.is_unauthenticated, kind.leaf(target.clone()));
        if self.queue.try_send(denial).is_err() {
            // The writer's queue is full, so count this denial in the summary instead.
            lock(&self.denial_counts).count(kind, target.as_ref());
        }
    }
}

fn lock(denial_counts: &Mutex<DenialCounts>) -> MutexGuard<'_, DenialCounts> {
    // No critical section can leave the counts inconsistent.
    denial_counts.lock()
}

struct DenialWriter {
    consensus: Consensus,
    node_id: u64,
    denial_counts: Arc<Mutex<DenialCounts>>,
}

impl DenialWriter {
    async fn run(
        self,
        mut refusals: mpsc::Receiver<(bool, RecordDenial)>,
        token: tokio_util::sync::CancellationToken,
    ) {
        let mut period = tokio::time::interval(AGGREGATION_WINDOW);
        period.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        loop {
            let due = tokio::select! {
                biased;
                () = token.cancelled() => return,
                refusal = refusals.recv() => match refusal {
                    Some(refusal) => vec![refusal],
                    None => return,
                },
                _ = period.tick() => std::mem::take(&mut *lock(&self.denial_counts)).leaves(),
            };
            for (is_unauthenticated, refusal) in due {
                self.write(is_unauthenticated, refusal).await;
            }
        }
    }

    async fn write(&self, is_unauthenticated: bool, refusal: RecordDenial) {
        let (kind, node_id) = if is_unauthenticated {
            (actor::Kind::Nobody, 0)
        } else {
            (actor::Kind::Server, self.node_id)
        };
        let actor = Actor {
            kind: kind.into(),
            node_id,
            ..Actor::default()
        };
        let body = command::Body::RecordDenial(refusal);
        if let Err(error) = self.consensus.propose(body, actor, None).await {
            tracing::warn!(%error, "cannot record a denial in the audit log");
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, clippy::indexing_slicing, reason = "tests")]

    use super::*;

    fn kind(is_unauthenticated: bool, subject: usize) -> DenialGroup {
        DenialGroup {
            is_unauthenticated,
            action: "agent.attest".to_owned(),
            subject: subject.to_string(),
            reason: "token_unknown",
        }
    }

    #[test]
    fn the_first_refusal_is_written_and_the_others_are_counted() {
        let mut sums = DenialCounts::default();
        assert!(sums.count(&kind(true, 1), None));
        assert!(!sums.count(&kind(true, 1), None));
        assert!(!sums.count(&kind(true, 1), None));
        assert!(sums.count(&kind(true, 2), None));
        let leaves = sums.leaves();
        assert_eq!(leaves.len(), 1, "one came twice more, the other never");
        assert_eq!(leaves[0].1.reason, "token_unknown (2 more within a minute)");
    }

    #[test]
    fn many_targets_of_one_caller_share_a_summary_and_one_kind() {
        let mut sums = DenialCounts::default();
        let target = |number: usize| DenialTarget {
            subject: number.to_string(),
            entry: None,
        };
        let counted = (0..200).map(|n| sums.count(&kind(false, 1), Some(&target(n / 2))));
        assert_eq!(counted.filter(|is_new| *is_new).count(), TARGETS_MAX);
        assert!(sums.count(&kind(false, 2), Some(&target(0))));
        let leaves = sums.leaves();
        assert_eq!(leaves, [(false, kind(false, 1).summary(192))]);
    }

    #[test]
    fn anonymous_denials_are_bounded_and_leave_room_for_others() {
        let mut sums = DenialCounts::default();
        let refused = (0..10_000).map(|number| sums.count(&kind(true, number), None));
        assert_eq!(refused.filter(|is_first| *is_first).count(), KINDS_MAX);
        assert!(
            sums.count(&kind(false, 1), None),
            "an agent that is banned, say"
        );
        let leaves = sums.leaves();
        assert_eq!(leaves.len(), 1);
        assert_eq!(
            leaves[0].1.reason,
            format!("{} of other kinds within a minute", 10_000 - KINDS_MAX)
        );
    }
}
