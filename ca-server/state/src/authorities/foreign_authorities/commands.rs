//! Descriptions of the commands that add foreign authorities to the trust bundle.

use mintmark_governance::role::Permission;
use mintmark_identity::clock::Timestamp;
use mintmark_proto::mintmark::audit::v1::{Change, Leaf};
use mintmark_proto::mintmark::raft::v1::{Actor, AppendAuthorities, CommandResult};

use crate::State;
use crate::audit::changes::created;
use crate::audit::changes::objects::foreign_authority_fields;
use crate::core::after_restore::AfterRestore;
use crate::core::apply_context::{ApplyContext, leaf_with_subject};
use crate::core::command::{Needs, ReplicatedCommand, Review, ReviewedCommand, Rules, Sender};
use crate::core::format::{FORMAT_RELEASE_0_3, authorities_format};
use crate::core::refusals::Decision;

impl ReplicatedCommand for AppendAuthorities {
    fn rules(&self) -> Rules<'_> {
        Rules {
            min_format: FORMAT_RELEASE_0_3.max(authorities_format(&self.authorities)),
            senders: vec![Sender::Server, Sender::Admin],
            permission: Needs::Everywhere(Permission::GrantPrivileges),
            review: Review::Required(self),
            after_restore: AfterRestore::TakesNothingAway,
        }
    }

    fn audit_event(&self, context: &ApplyContext<'_>) -> Leaf {
        let first = self.authorities.first().map_or("", |one| &one.id);
        leaf_with_subject(context, "authority.append", first.to_owned())
    }

    fn apply(&self, state: &mut State, context: &mut ApplyContext<'_>) -> Decision<CommandResult> {
        state.append_authorities(context, self)
    }
}

impl ReviewedCommand for AppendAuthorities {
    fn is_critical(&self, _: &State) -> bool {
        true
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

    fn changes(&self, _: &State, _: &Actor) -> Vec<Change> {
        let authorities = self.authorities.iter();
        authorities
            .map(|one| created("authority.append", &one.id, foreign_authority_fields(one)))
            .collect()
    }
}
