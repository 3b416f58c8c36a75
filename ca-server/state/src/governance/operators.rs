//! Records sign-ins and suspends operators.
//!
//! Signing in requires a matching grant and is denied while the operator is suspended. A suspension lasts until an
//! admin lifts it. `ca-server` authenticates sign-ins, and `rights` enforces roles.

mod commands;

use std::collections::BTreeMap;
use std::time::Duration;

use mintmark_governance::grant::spiffe_id_selector;
use mintmark_governance::operator::{Operator, OperatorId};
use mintmark_identity::clock::Timestamp;
use mintmark_identity::selector::Selectors;
use mintmark_identity::spiffe_id::SpiffeId;
use mintmark_proto::mintmark::raft::v1::{CommandResult, PutOperator, SetOperatorState};
use mintmark_proto::mintmark::state::v1::Snapshot;

use crate::State;
use crate::core::apply_context::{ApplyContext, ISSUANCE_CLOCK_SKEW_MAX, leaf_with_subject};
use crate::core::format::FORMAT_RELEASE_0_3;
use crate::core::refusals::{CommandRefusal, Decision};
use crate::core::snapshot::SnapshotError;

/// Maximum number of stored operators.
pub const OPERATORS_MAX: usize = 100_000;

/// Operators are removed after this long without a session, unless they are suspended.
const INACTIVE_OPERATOR_RETENTION: Duration = Duration::from_hours(90 * 24);

#[derive(Debug, Clone, PartialEq, Default)]
pub(crate) struct Operators(BTreeMap<OperatorId, Operator>);

impl Operators {
    /// Ends an operator's session. Returns false if the operator is unknown.
    pub(crate) fn end_session(&mut self, id: &OperatorId, now: Timestamp) -> bool {
        let Some(operator) = self.0.get_mut(id) else {
            return false;
        };
        operator.session_until = operator.session_until.min(now);
        true
    }

    pub(crate) fn get(&self, id: &OperatorId) -> Option<&Operator> {
        self.0.get(id)
    }

    pub(super) fn remove(&mut self, id: &OperatorId) {
        self.0.remove(id);
    }

    pub(crate) fn decode(snapshot: &Snapshot) -> Result<Self, SnapshotError> {
        let mut decoded = Self::default();
        for wire in &snapshot.operators {
            let operator =
                Operator::try_from(wire).map_err(|_| SnapshotError::InvalidRecord("operator"))?;
            decoded.0.insert(operator.id, operator);
        }
        Ok(decoded)
    }

    /// Ends all sessions, because a restore may have undone revocations.
    pub(crate) fn end_all_sessions(&mut self, now: Timestamp) {
        for operator in self.0.values_mut() {
            operator.session_until = operator.session_until.min(now);
        }
    }

    /// Ends all sessions except that of the operator with this SPIFFE ID.
    pub(crate) fn end_other_sessions(&mut self, spiffe_id: &str, now: Timestamp) {
        let spared = SpiffeId::parse(spiffe_id).ok();
        let spared = spared.as_ref().and_then(SpiffeId::operator);
        for (_, operator) in self.0.iter_mut().filter(|(id, _)| Some(**id) != spared) {
            operator.session_until = operator.session_until.min(now);
        }
    }

    /// Ends the sessions of all users of the identity provider.
    pub(crate) fn end_sso_sessions(&mut self, now: Timestamp) {
        let operators = self.0.values_mut();
        for operator in operators.filter(|one| one.person_selector().is_some()) {
            operator.session_until = operator.session_until.min(now);
        }
    }

    /// Removes operators who have been inactive for a long time. A removed operator who signs in again is treated as
    /// new.
    pub(crate) fn prune(&mut self, now: Timestamp) {
        self.0.retain(|_, operator| {
            operator.suspended
                || now
                    < operator
                        .session_until
                        .saturating_add(INACTIVE_OPERATOR_RETENTION)
        });
    }

    pub(super) fn iter(&self) -> impl ExactSizeIterator<Item = &Operator> {
        self.0.values()
    }
}

impl State {
    fn put_operator(
        &mut self,
        context: &mut ApplyContext<'_>,
        body: &PutOperator,
    ) -> Decision<CommandResult> {
        let mut operator = self.check_sign_in(body, context.now)?;
        let old = self.operators.0.get(&operator.id);
        if let Some(old) = old
            .filter(|old| old.session_key_sha256.is_none() && operator.session_key_sha256.is_none())
            && self.format_version() >= FORMAT_RELEASE_0_3
        {
            // Another job with the same API key may have a secret that expires later.
            operator.session_until = operator.session_until.max(old.session_until);
        }
        let is_same = old.is_some_and(|old| old.signed_in_at == operator.signed_in_at);
        let action = if is_same {
            "operator.renew"
        } else {
            "operator.sign-in"
        };
        let subject = operator_leaf_subject(&operator.id.to_string());
        let id = operator.id;
        self.operators.0.insert(id, operator);
        self.end_own_delegations_without_role(&id, context.now);
        self.append_leaf(context, leaf_with_subject(context, action, subject));
        Ok(CommandResult::default())
    }

    /// Validates a sign-in without changing the state.
    pub(crate) fn check_sign_in(&self, body: &PutOperator, now: Timestamp) -> Decision<Operator> {
        self.check_governance_enabled()?;
        let wire = body.operator.as_ref();
        let wire = wire.ok_or_else(|| CommandRefusal::invalid("the command has no operator"))?;
        let operator = Operator::try_from(wire)
            .map_err(|error| CommandRefusal::invalid(error.full_message()))?;
        let operator = Operator {
            suspended: false,
            ..operator
        };
        let old = self.operators.0.get(&operator.id);
        if old.is_some_and(|old| old.suspended) {
            return Err(CommandRefusal::operator_suspended());
        }
        if let Some(until) = self.detection.locked_out_until(&operator.id, now) {
            return Err(CommandRefusal::operator_withheld(until));
        }
        let checked = operator.validate();
        checked.map_err(|error| CommandRefusal::invalid(error.to_string()))?;
        if operator.signed_in_at > now.saturating_add(ISSUANCE_CLOCK_SKEW_MAX)
            || operator.session_until <= now
        {
            return Err(CommandRefusal::invalid("the session is not one of now"));
        }
        self.operators.check_session_renewal(&operator)?;
        self.api_keys.check_api_key_use(&operator, now)?;
        let id = SpiffeId::operator_id(self.require_trust_domain()?, &operator.id);
        // An entry may predate the reservation of that path.
        if self.entries.with_spiffe_id(&id).next().is_some() {
            return Err(CommandRefusal::entry_has_operator_id(id));
        }
        let shown = operator_selectors(&id, &operator);
        if self.grants.held_by(&shown, now).next().is_none() {
            return Err(CommandRefusal::no_grant_matches());
        }
        if let (None, Some(person)) = (old, operator.person_selector()) {
            let is_known = |one: &Operator| one.selectors.contains(person);
            if self.operators.0.values().any(is_known) {
                return Err(CommandRefusal::person_is_operator());
            }
        }
        if old.is_none() && self.operators.0.len() >= OPERATORS_MAX {
            return Err(CommandRefusal::operators_full(OPERATORS_MAX));
        }
        Ok(operator)
    }

    fn set_operator_state(
        &mut self,
        context: &mut ApplyContext<'_>,
        body: &SetOperatorState,
    ) -> Decision<CommandResult> {
        self.check_governance_enabled()?;
        let id = body.id.parse::<OperatorId>();
        let id = id.map_err(|error| CommandRefusal::invalid(error.to_string()))?;
        let Some(operator) = self.operators.0.get_mut(&id) else {
            return Err(CommandRefusal::no_operator(id));
        };
        operator.suspended = body.suspended;
        if body.suspended {
            // Whoever comes back has to sign in again.
            operator.session_until = operator.session_until.min(context.now);
            self.void_requests_of(&id, context.now);
        } else {
            self.detection.end_lockout(&id);
        }
        let subject = operator_leaf_subject(&body.id);
        self.append_leaf(
            context,
            leaf_with_subject(context, operator_state_action(body), subject),
        );
        Ok(CommandResult::default())
    }
}

/// Returns an operator's selectors from the last sign-in, plus the selector for the operator's SVID.
pub(crate) fn operator_selectors(id: &SpiffeId, operator: &Operator) -> Selectors {
    let evidence = operator.selectors.iter().cloned();
    evidence.chain(spiffe_id_selector(id)).collect()
}

pub(crate) fn operator_leaf_subject(id: &str) -> String {
    format!("operator/{id}")
}

/// Returns the audit action for a change to an operator's state.
pub(crate) fn operator_state_action(body: &SetOperatorState) -> &'static str {
    if body.suspended {
        "operator.suspend"
    } else {
        "operator.resume"
    }
}

/// Read access to operators.
impl State {
    /// Returns the operator with this ID.
    #[must_use]
    pub fn operator(&self, id: &OperatorId) -> Option<&Operator> {
        self.operators.0.get(id)
    }

    /// Iterates over all operators, ordered by ID.
    pub fn operators(&self) -> impl ExactSizeIterator<Item = &Operator> {
        self.operators.iter()
    }
}
