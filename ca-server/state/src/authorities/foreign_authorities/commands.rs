//! Descriptions of the commands that add foreign authorities to the trust bundle.

use mintmark_governance::role::Permission;
use mintmark_identity::clock::Timestamp;
use mintmark_proto::mintmark::audit::v1::{Change, Leaf};
use mintmark_proto::mintmark::raft::v1::{Actor, AppendAuthorities};

use crate::State;
use crate::audit::changes::created;
use crate::audit::changes::objects::foreign_authority_fields;
use crate::core::after_restore::AfterRestore;
use crate::core::apply_context::{ApplyContext, leaf_with_subject};
use crate::core::command::{
    Apply, Needs, ReplicatedCommand, Review, ReviewedCommand, Rules, Sender, When,
};
use crate::core::format::{FORMAT_RELEASE_0_3, authorities_format};
use crate::core::refusals::Decision;

impl ReplicatedCommand for AppendAuthorities {
    const APPLY: Apply<Self> = State::append_authorities;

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
}

impl ReviewedCommand for AppendAuthorities {
    const CRITICAL: When<Self> = When::Always;
    const GOVERNED_BY_POLICY: When<Self> = When::Always;
    const ALLOWED_IN_EMERGENCY: When<Self, Timestamp> = When::Never;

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
