//! Descriptions of the commands that replace authorities.

use mintmark_identity::clock::Timestamp;
use mintmark_proto::mintmark::audit::v1::{Change, Leaf};
use mintmark_proto::mintmark::raft::v1::{Actor, ControlReplacement, ReplaceAuthorities};

use super::refused_replacement_leaf;
use crate::audit::changes::{Fields, created};
use crate::core::after_restore::AfterRestore;
use crate::core::apply_context::{ApplyContext, leaf_with_subject};
use crate::core::command::{
    Apply, Needs, ReplicatedCommand, Review, ReviewedCommand, Rules, Sender, When,
};
use crate::core::format::{FORMAT_AUTHORITY_REPLACEMENT, FORMAT_ROTATION_DEADLINES};
use crate::core::refusals::Decision;
use crate::{State, authority_kind_name};

impl ReplicatedCommand for ReplaceAuthorities {
    const APPLY: Apply<Self> = State::replace_authorities;

    fn rules(&self) -> Rules<'_> {
        Rules {
            min_format: match self.deadline_seconds {
                0 => FORMAT_AUTHORITY_REPLACEMENT,
                _ => FORMAT_ROTATION_DEADLINES,
            },
            senders: vec![Sender::Server, Sender::FormerlyAdmin],
            permission: Needs::NoRole,
            review: Review::Required(self),
            after_restore: AfterRestore::TakesNothingAway,
        }
    }

    fn audit_event(&self, context: &ApplyContext<'_>) -> Leaf {
        leaf_with_subject(context, "replacement.start", String::new())
    }
}

impl ReviewedCommand for ReplaceAuthorities {
    const CRITICAL: When<Self> = When::Always;
    const GOVERNED_BY_POLICY: When<Self> = When::Never;
    const ALLOWED_IN_EMERGENCY: When<Self, Timestamp> = When::Always;

    fn affected_objects(&self, _: &State) -> Decision<Vec<u8>> {
        Ok(Vec::new())
    }

    fn changes(&self, _: &State, _: &Actor) -> Vec<Change> {
        let fields = Fields::default()
            .list("kinds", self.kinds().map(authority_kind_name))
            .flag("keep_old", self.keep_old)
            .number("deadline_seconds", self.deadline_seconds);
        vec![created("replacement.start", "", fields)]
    }
}

impl ReplicatedCommand for ControlReplacement {
    const APPLY: Apply<Self> = State::control_replacement;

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
}

impl ReviewedCommand for ControlReplacement {
    const CRITICAL: When<Self> = When::Always;
    const GOVERNED_BY_POLICY: When<Self> = When::Never;
    const ALLOWED_IN_EMERGENCY: When<Self, Timestamp> = When::Always;

    fn affected_objects(&self, _: &State) -> Decision<Vec<u8>> {
        Ok(Vec::new())
    }

    fn changes(&self, _: &State, _: &Actor) -> Vec<Change> {
        // The audit action already identifies the operation, and the command has no other fields.
        Vec::new()
    }
}
