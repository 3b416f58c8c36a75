//! Records the progress and findings of detection rules, and the lockouts that they impose.
//!
//! Each finding is recorded once, even across leader changes. Each lockout applies to a single operator and lasts for
//! [`LOCKOUT_DURATION`]. Rules can impose at most [`LOCKOUTS_MAX`] lockouts in that period, so that a false positive
//! cannot cause an outage. The rules are in `mintmark_audit::detection`.

use std::time::Duration;

use mintmark_governance::operator::OperatorId;
use mintmark_identity::clock::Timestamp;
use mintmark_proto::mintmark::audit::v1::Leaf;
use mintmark_proto::mintmark::raft::v1::actor::Kind;
use mintmark_proto::mintmark::raft::v1::{CommandResult, RecordFindings, WithholdAccess};
use mintmark_proto::mintmark::state::v1 as wire;

use crate::State;
use crate::core::after_restore::{AfterRestore, Withdrawal};
use crate::core::apply_context::{ApplyContext, leaf_with_subject};
use crate::core::command::{Apply, Needs, ReplicatedCommand, Review, Rules, Sender};
use crate::core::format::FORMAT_RELEASE_0_3;
use crate::core::refusals::{CommandRefusal, Decision};
use crate::governance::operators::operator_leaf_subject;

/// How long a lockout lasts.
pub const LOCKOUT_DURATION: Duration = Duration::from_hours(1);
/// Maximum number of lockouts within that period.
pub const LOCKOUTS_MAX: usize = 3;
/// Maximum number of findings per command.
pub const FINDINGS_MAX: usize = 100;

/// The progress of the detection rules through the audit log.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(crate) struct DetectionProgress {
    /// The first leaf that the rules have not processed yet.
    next_leaf: u64,
    withheld: Vec<WithheldAccess>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
struct WithheldAccess {
    operator: OperatorId,
    since: Timestamp,
    /// Whether an admin lifted the lockout. A lifted lockout still counts towards the limit.
    ended: bool,
}

impl WithheldAccess {
    fn until(&self) -> Timestamp {
        self.since.saturating_add(LOCKOUT_DURATION)
    }
}

impl DetectionProgress {
    pub(crate) fn encode(&self) -> Option<wire::Detection> {
        let withheld = self.withheld.iter().map(|one| wire::WithheldAccess {
            operator_id: one.operator.to_string(),
            since_ms: one.since.unix_millis(),
            ended: one.ended,
        });
        (*self != Self::default()).then(|| wire::Detection {
            next_leaf: self.next_leaf,
            withheld: withheld.collect(),
        })
    }

    pub(crate) fn decode(wire: Option<wire::Detection>) -> Option<Self> {
        let wire = wire.unwrap_or_default();
        let withheld = wire.withheld.iter().map(|one| {
            Some(WithheldAccess {
                operator: one.operator_id.parse().ok()?,
                since: Timestamp::from_unix_millis(one.since_ms),
                ended: one.ended,
            })
        });
        Some(Self {
            next_leaf: wire.next_leaf,
            withheld: withheld.collect::<Option<_>>()?,
        })
    }

    /// Returns when the operator's lockout expires, if the operator is locked out.
    pub(crate) fn locked_out_until(
        &self,
        operator: &OperatorId,
        now: Timestamp,
    ) -> Option<Timestamp> {
        let theirs = self.withheld.iter().filter(|one| one.operator == *operator);
        let ends = theirs.filter(|one| !one.ended).map(WithheldAccess::until);
        ends.filter(|end| now < *end).max()
    }

    pub(crate) fn end_lockout(&mut self, operator: &OperatorId) {
        for one in &mut self.withheld {
            one.ended |= one.operator == *operator;
        }
    }

    pub(crate) fn prune(&mut self, now: Timestamp) {
        self.withheld.retain(|one| now < one.until());
    }

    /// Excludes the audit events before this index from detection.
    pub(crate) fn start_at(&mut self, leaf_index: u64) {
        self.next_leaf = leaf_index;
    }
}

impl State {
    fn record_findings(
        &mut self,
        context: &mut ApplyContext<'_>,
        body: &RecordFindings,
    ) -> Decision<CommandResult> {
        self.check_format(FORMAT_RELEASE_0_3)?;
        let (seen, size) = (self.detection.next_leaf, self.audit_size());
        if body.findings.len() > FINDINGS_MAX || body.next_leaf <= seen || body.next_leaf > size {
            // Either another leader has already recorded these findings, or this leader read leaves that were never
            // committed.
            return Err(CommandRefusal::invalid(
                "these audit events were already processed",
            ));
        }
        self.detection.next_leaf = body.next_leaf;
        for finding in &body.findings {
            let leaf = Leaf {
                reason: finding.rule.clone(),
                ..leaf_with_subject(context, "detection.find", finding.party.clone())
            };
            self.append_leaf(context, leaf);
        }
        Ok(CommandResult::default())
    }

    fn withhold_access(
        &mut self,
        context: &mut ApplyContext<'_>,
        body: &WithholdAccess,
    ) -> Decision<CommandResult> {
        self.check_format(FORMAT_RELEASE_0_3)?;
        self.check_governance_enabled()?;
        let id = body.operator_id.parse::<OperatorId>();
        let id = id.map_err(|error| CommandRefusal::invalid(error.to_string()))?;
        let now = context.now;
        let withheld = self.detection.withheld.iter();
        let lately = withheld.filter(|one| now < one.until()).count();
        // The limit does not apply when an operator replays a lockout that was lost in a restore.
        let is_rule = context.actor.kind() != Kind::Local;
        if is_rule && lately >= LOCKOUTS_MAX {
            return Err(CommandRefusal::withheld_often(LOCKOUTS_MAX));
        }
        if !self.operators.end_session(&id, now) {
            return Err(CommandRefusal::no_operator(id));
        }
        self.void_requests_of(&id, now);
        self.detection.withheld.push(WithheldAccess {
            operator: id,
            since: now,
            ended: false,
        });
        let subject = operator_leaf_subject(&body.operator_id);
        let leaf = Leaf {
            reason: body.rule.clone(),
            ..leaf_with_subject(context, "operator.withhold", subject)
        };
        self.append_leaf(context, leaf);
        Ok(CommandResult::default())
    }
}

/// Accessors used by the detection job and for listing operators.
impl State {
    /// Returns the first leaf that the detection rules have not processed.
    #[must_use]
    pub fn detection_next_leaf(&self) -> u64 {
        self.detection.next_leaf
    }

    /// Returns when the operator's lockout expires, if the operator is locked out.
    #[must_use]
    pub fn operator_locked_out_until(&self, id: &OperatorId, now: Timestamp) -> Option<Timestamp> {
        self.detection.locked_out_until(id, now)
    }
}

impl ReplicatedCommand for RecordFindings {
    const APPLY: Apply<Self> = State::record_findings;

    fn rules(&self) -> Rules<'_> {
        Rules {
            min_format: FORMAT_RELEASE_0_3,
            senders: vec![Sender::Server],
            permission: Needs::NoRole,
            review: Review::Exempt,
            after_restore: AfterRestore::TakesNothingAway,
        }
    }

    fn audit_event(&self, context: &ApplyContext<'_>) -> Leaf {
        leaf_with_subject(context, "detection.record", String::new())
    }
}

impl ReplicatedCommand for WithholdAccess {
    const APPLY: Apply<Self> = State::withhold_access;

    fn rules(&self) -> Rules<'_> {
        Rules {
            min_format: FORMAT_RELEASE_0_3,
            senders: vec![Sender::Server],
            permission: Needs::NoRole,
            review: Review::Exempt,
            after_restore: AfterRestore::Replayed(&[Withdrawal::OperatorLockout]),
        }
    }

    fn audit_event(&self, context: &ApplyContext<'_>) -> Leaf {
        leaf_with_subject(
            context,
            "operator.withhold",
            operator_leaf_subject(&self.operator_id),
        )
    }
}
