//! Descriptions of the commands that replace authorities.

use mintmark_identity::clock::Timestamp;
use mintmark_proto::mintmark::audit::v1::{Change, Leaf};
use mintmark_proto::mintmark::raft::v1::{
    Actor, CommandResult, ControlReplacement, ReplaceAuthorities,
};

use super::refused_replacement_leaf;
use crate::State;
use crate::audit::changes::{Fields, created};
use crate::authority_kind_name;
use crate::core::after_restore::AfterRestore;
use crate::core::apply_context::{ApplyContext, leaf_with_subject};
use crate::core::command::{Needs, ReplicatedCommand, Review, ReviewedCommand, Rules, Sender};
use crate::core::format::FORMAT_AUTHORITY_REPLACEMENT;
use crate::core::refusals::Decision;

impl ReplicatedCommand for ReplaceAuthorities {
    fn rules(&self) -> Rules<'_> {
        Rules {
            min_format: FORMAT_AUTHORITY_REPLACEMENT,
            senders: vec![Sender::Server, Sender::FormerlyAdmin],
            permission: Needs::NoRole,
            review: Review::Required(self),
            after_restore: AfterRestore::TakesNothingAway,
        }
    }

    fn audit_event(&self, context: &ApplyContext<'_>) -> Leaf {
        leaf_with_subject(context, "replacement.start", String::new())
    }

    fn apply(&self, state: &mut State, context: &mut ApplyContext<'_>) -> Decision<CommandResult> {
        state.replace_authorities(context, self)
    }
}

impl ReviewedCommand for ReplaceAuthorities {
    fn is_critical(&self, _: &State) -> bool {
        true
    }

    fn is_governed_by_policy(&self, _: &State) -> bool {
        false
    }

    fn is_allowed_in_emergency(&self, _: Timestamp) -> bool {
        true
    }

    fn affected_objects(&self, _: &State) -> Decision<Vec<u8>> {
        Ok(Vec::new())
    }

    fn changes(&self, _: &State, _: &Actor) -> Vec<Change> {
        let fields = Fields::default()
            .list("kinds", self.kinds().map(authority_kind_name))
            .flag("keep_old", self.keep_old);
        vec![created("replacement.start", "", fields)]
    }
}

impl ReplicatedCommand for ControlReplacement {
    fn rules(&self) -> Rules<'_> {
        Rules {
            min_format: FORMAT_AUTHORITY_REPLACEMENT,
            senders: vec![Sender::Server, Sender::FormerlyAdmin],
            permission: Needs::NoRole,
            review: Review::Required(self),
            after_restore: AfterRestore::TakesNothingAway,
        }
    }

    fn audit_event(&self, context: &ApplyContext<'_>) -> Leaf {
        refused_replacement_leaf(context, self)
    }

    fn apply(&self, state: &mut State, context: &mut ApplyContext<'_>) -> Decision<CommandResult> {
        state.control_replacement(context, self)
    }
}

impl ReviewedCommand for ControlReplacement {
    fn is_critical(&self, _: &State) -> bool {
        true
    }

    fn is_governed_by_policy(&self, _: &State) -> bool {
        false
    }

    fn is_allowed_in_emergency(&self, _: Timestamp) -> bool {
        true
    }

    fn affected_objects(&self, _: &State) -> Decision<Vec<u8>> {
        Ok(Vec::new())
    }

    fn changes(&self, _: &State, _: &Actor) -> Vec<Change> {
        // The audit action already identifies the operation, and the command has no other fields.
        Vec::new()
    }
}
