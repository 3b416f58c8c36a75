//! Records refusals that a server decided without the log, such as a failed authentication.

use mintmark_proto::mintmark::audit::v1::Leaf;
use mintmark_proto::mintmark::raft::v1::{CommandResult, RecordDenial};

use crate::State;
use crate::audit::DECISION_DENIED;
use crate::core::after_restore::AfterRestore;
use crate::core::apply_context::{ApplyContext, leaf_with_subject};
use crate::core::command::{Needs, ReplicatedCommand, Review, Rules, Sender};
use crate::core::format::FORMAT_FIRST;
use crate::core::refusals::Decision;

impl State {
    fn record_denial(
        &mut self,
        context: &mut ApplyContext<'_>,
        body: &RecordDenial,
    ) -> Decision<CommandResult> {
        let leaf = Leaf {
            action: body.action.clone(),
            subject: body.subject.clone(),
            decision: DECISION_DENIED.to_owned(),
            reason: body.reason.clone(),
            ..Leaf::default()
        };
        self.append_leaf(context, leaf);
        Ok(CommandResult::default())
    }
}

impl ReplicatedCommand for RecordDenial {
    fn rules(&self) -> Rules<'_> {
        Rules {
            min_format: FORMAT_FIRST,
            senders: vec![
                Sender::Server,
                Sender::FormerlyAdmin,
                Sender::AnyAgent,
                Sender::Unauthenticated,
            ],
            permission: Needs::NoRole,
            review: Review::Exempt,
            after_restore: AfterRestore::TakesNothingAway,
        }
    }

    fn audit_event(&self, context: &ApplyContext<'_>) -> Leaf {
        leaf_with_subject(context, &self.action, self.subject.clone())
    }

    fn apply(&self, state: &mut State, context: &mut ApplyContext<'_>) -> Decision<CommandResult> {
        state.record_denial(context, self)
    }
}
