//! Descriptions of the commands that create and end delegations.

use mintmark_governance::role::Permission;
use mintmark_proto::mintmark::audit::v1::Leaf;
use mintmark_proto::mintmark::raft::v1::{CreateDelegation, EndDelegation};

use crate::State;
use crate::core::after_restore::AfterRestore;
use crate::core::apply_context::{ApplyContext, leaf_with_subject};
use crate::core::command::{Apply, Needs, ReplicatedCommand, Review, Rules, Sender};
use crate::core::format::{FORMAT_GUARDS, FORMAT_RELEASE_0_3};

impl ReplicatedCommand for CreateDelegation {
    const APPLY: Apply<Self> = State::create_delegation;

    fn rules(&self) -> Rules<'_> {
        let min_format = match self.entry_ids.is_empty() {
            true => FORMAT_RELEASE_0_3,
            false => FORMAT_GUARDS,
        };
        Rules {
            min_format,
            senders: vec![Sender::Server],
            permission: Needs::InAnyScope(Permission::RegisterTemporarily),
            review: Review::Exempt,
            after_restore: AfterRestore::TakesNothingAway,
        }
    }

    fn audit_event(&self, context: &ApplyContext<'_>) -> Leaf {
        leaf_with_subject(context, "delegation.create", self.program.clone())
    }
}

impl ReplicatedCommand for EndDelegation {
    const APPLY: Apply<Self> = State::end_delegation;

    fn rules(&self) -> Rules<'_> {
        Rules {
            min_format: FORMAT_RELEASE_0_3,
            senders: vec![Sender::Server],
            permission: Needs::InAnyScope(Permission::Read),
            review: Review::Exempt,
            after_restore: AfterRestore::EndsWithEpoch,
        }
    }

    fn audit_event(&self, context: &ApplyContext<'_>) -> Leaf {
        leaf_with_subject(context, "delegation.end", self.program.clone())
    }
}
