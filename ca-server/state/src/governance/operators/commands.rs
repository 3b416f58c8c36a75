//! Descriptions of the commands that sign in and suspend operators.

use mintmark_governance::role::Permission;
use mintmark_identity::clock::Timestamp;
use mintmark_proto::mintmark::audit::v1::{Change, Leaf};
use mintmark_proto::mintmark::raft::v1::{Actor, PutOperator, SetOperatorState};

use super::{operator_leaf_subject, operator_state_action};
use crate::State;
use crate::audit::changes::{Fields, created};
use crate::core::after_restore::{AfterRestore, Withdrawal};
use crate::core::apply_context::{ApplyContext, leaf_with_subject};
use crate::core::command::{
    Apply, Needs, ReplicatedCommand, Review, ReviewedCommand, Rules, Sender, When,
};
use crate::core::format::FORMAT_GRANTS;
use crate::core::refusals::{CommandRefusal, Decision};

impl ReplicatedCommand for PutOperator {
    const APPLY: Apply<Self> = State::put_operator;

    fn rules(&self) -> Rules<'_> {
        Rules {
            min_format: FORMAT_GRANTS,
            senders: vec![Sender::Server, Sender::Unauthenticated],
            permission: Needs::NoRole,
            review: Review::Exempt,
            after_restore: AfterRestore::EndsWithEpoch,
        }
    }

    fn audit_event(&self, context: &ApplyContext<'_>) -> Leaf {
        leaf_with_subject(context, "operator.sign-in", String::new())
    }
}

impl ReplicatedCommand for SetOperatorState {
    const APPLY: Apply<Self> = State::set_operator_state;

    fn rules(&self) -> Rules<'_> {
        Rules {
            min_format: FORMAT_GRANTS,
            senders: vec![Sender::Server, Sender::Admin],
            permission: Needs::Everywhere(match self.suspended {
                true => Permission::RevokeAccess,
                false => Permission::GrantPrivileges,
            }),
            review: Review::Required(self),
            after_restore: AfterRestore::Replayed(&[Withdrawal::OperatorSuspension]),
        }
    }

    fn audit_event(&self, context: &ApplyContext<'_>) -> Leaf {
        leaf_with_subject(
            context,
            operator_state_action(self),
            operator_leaf_subject(&self.id),
        )
    }
}

impl ReviewedCommand for SetOperatorState {
    const CRITICAL: When<Self> = When::If(|body, _| !body.suspended);
    const GOVERNED_BY_POLICY: When<Self> = When::If(|body, _| !body.suspended);
    const ALLOWED_IN_EMERGENCY: When<Self, Timestamp> = When::Never;

    fn affected_objects(&self, state: &State) -> Decision<Vec<u8>> {
        let operator = self.id.parse().ok().and_then(|id| state.operator(&id));
        let operator = operator.ok_or_else(|| CommandRefusal::no_operator(&self.id))?;
        Ok(vec![u8::from(operator.suspended)])
    }

    fn changes(&self, _: &State, _: &Actor) -> Vec<Change> {
        let (action, subject) = (operator_state_action(self), operator_leaf_subject(&self.id));
        vec![created(action, subject, Fields::default())]
    }
}
