//! Descriptions of the commands that manage join tokens.

use mintmark_identity::clock::Timestamp;
use mintmark_identity::role::Permission;
use mintmark_proto::mintmark::audit::v1::Leaf;
use mintmark_proto::mintmark::raft::v1::{CommandResult, CreateJoinToken, RevokeJoinToken};

use super::join_token_leaf_subject;
use crate::State;
use crate::after_restore::{AfterRestore, Withdrawal};
use crate::apply_context::{ApplyContext, leaf_with_subject};
use crate::command::{Needs, ReplicatedCommand, Review, ReviewedCommand, Rules, Sender};
use crate::format::{FORMAT_FIRST, FORMAT_GUARDS, FORMAT_NON_VOTERS};
use crate::refusals::Decision;

impl ReplicatedCommand for CreateJoinToken {
    fn rules(&self) -> Rules<'_> {
        let min_format = match self.token.as_ref().is_some_and(|token| token.non_voter) {
            true => FORMAT_NON_VOTERS,
            false => FORMAT_FIRST,
        };
        Rules {
            min_format,
            senders: vec![Sender::Server, Sender::Admin],
            permission: Needs::InAnyScope(Permission::Register),
            review: Review::Required(self),
            after_restore: AfterRestore::TakesNothingAway,
        }
    }

    fn audit_event(&self, context: &ApplyContext<'_>) -> Leaf {
        let token = self.token.as_ref();
        let subject = token.map(|token| join_token_leaf_subject(&token.token_sha256));
        leaf_with_subject(context, "token.create", subject.unwrap_or_default())
    }

    fn apply(&self, state: &mut State, context: &mut ApplyContext<'_>) -> Decision<CommandResult> {
        state.create_join_token(context, self)
    }
}

impl ReviewedCommand for CreateJoinToken {
    fn is_critical(&self, state: &State) -> bool {
        let token = self.token.clone().unwrap_or_default();
        state.gives_power_by(self.alias_entry.iter())
            || state.token_gives_power(&token.alias_spiffe_id, &token.token_sha256)
    }

    fn is_governed_by_policy(&self, _: &State) -> bool {
        true
    }

    fn is_allowed_in_emergency(&self, _: Timestamp) -> bool {
        false
    }

    fn affected_objects(&self, _: &State) -> Decision<Vec<u8>> {
        Ok(Vec::new())
    }

    fn policy_input(&self, _: &State, context: &ApplyContext<'_>) -> Vec<Leaf> {
        vec![self.audit_event(context)]
    }

    fn approver_text(&self) -> Option<Vec<String>> {
        // Requested through `AllowOnce`, which has the text.
        None
    }
}

impl ReplicatedCommand for RevokeJoinToken {
    fn rules(&self) -> Rules<'_> {
        Rules {
            min_format: FORMAT_GUARDS,
            senders: vec![Sender::Server, Sender::Admin],
            permission: Needs::InAnyScope(Permission::Unregister),
            review: Review::Exempt,
            after_restore: AfterRestore::Replayed(&[Withdrawal::EntryDeletion]),
        }
    }

    fn audit_event(&self, context: &ApplyContext<'_>) -> Leaf {
        leaf_with_subject(
            context,
            "token.revoke",
            join_token_leaf_subject(&self.token_sha256),
        )
    }

    fn apply(&self, state: &mut State, context: &mut ApplyContext<'_>) -> Decision<CommandResult> {
        state.revoke_join_token(context, self)
    }
}
