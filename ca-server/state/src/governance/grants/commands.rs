//! Descriptions of the commands that grant roles.

use mintmark_governance::grant::Grant;
use mintmark_governance::role::Permission;
use mintmark_identity::clock::Timestamp;
use mintmark_proto::mintmark::audit::v1::{Change, Leaf};
use mintmark_proto::mintmark::raft::v1::{
    Actor, CommandResult, ConfirmGrant, EnableGovernance, EndGrant, PutGrant,
};
use mintmark_proto::mintmark::state::v1 as pb;
use prost::Message as _;

use super::{confirmed_grant, grant_leaf_subject};
use crate::State;
use crate::core::after_restore::{AfterRestore, Withdrawal};
use crate::core::apply_context::{ApplyContext, leaf_with_subject};
use crate::core::command::{Needs, ReplicatedCommand, Review, ReviewedCommand, Rules, Sender};
use crate::core::format::{FORMAT_GRANTS, FORMAT_RELEASE_0_3};
use crate::core::refusals::Decision;
use crate::governance::approvals::ELEVATION_MAX;

impl ReplicatedCommand for PutGrant {
    fn rules(&self) -> Rules<'_> {
        Rules {
            min_format: FORMAT_GRANTS,
            senders: vec![Sender::Server, Sender::Admin],
            permission: Needs::Everywhere(Permission::GrantPrivileges),
            review: Review::Required(self),
            after_restore: AfterRestore::Replayed(&[Withdrawal::GrantUpdate]),
        }
    }

    fn audit_event(&self, context: &ApplyContext<'_>) -> Leaf {
        let id = self.grant.as_ref().map_or("", |grant| &grant.id);
        leaf_with_subject(context, "grant.create", grant_leaf_subject(id))
    }

    fn apply(&self, state: &mut State, context: &mut ApplyContext<'_>) -> Decision<CommandResult> {
        state.put_grant(context, self)
    }
}

impl ReviewedCommand for PutGrant {
    fn is_critical(&self, state: &State) -> bool {
        !state.only_narrows(self)
    }

    fn is_governed_by_policy(&self, state: &State) -> bool {
        self.is_critical(state)
    }

    fn is_allowed_in_emergency(&self, now: Timestamp) -> bool {
        let latest = now.saturating_add(ELEVATION_MAX);
        parsed_grant(self).is_some_and(|grant| grant.until.is_some_and(|end| end <= latest))
    }

    fn affected_objects(&self, state: &State) -> Decision<Vec<u8>> {
        let id = self.grant.as_ref().map_or("", |grant| &grant.id);
        Ok(encoded_grant(state, id))
    }

    fn changes(&self, state: &State, _: &Actor) -> Vec<Change> {
        let change = parsed_grant(self).map(|new| {
            let action = match state.grant(&new.id) {
                Some(_) => "grant.update",
                None => "grant.create",
            };
            state.grant_change(action, &pb::Grant::from(&new))
        });
        change.into_iter().collect()
    }
}

impl ReplicatedCommand for EndGrant {
    fn rules(&self) -> Rules<'_> {
        Rules {
            min_format: FORMAT_GRANTS,
            senders: vec![Sender::Server, Sender::Admin],
            permission: Needs::Everywhere(Permission::RevokeAccess),
            review: Review::Exempt,
            after_restore: AfterRestore::Replayed(&[Withdrawal::GrantEnd]),
        }
    }

    fn audit_event(&self, context: &ApplyContext<'_>) -> Leaf {
        leaf_with_subject(context, "grant.end", grant_leaf_subject(&self.id))
    }

    fn apply(&self, state: &mut State, context: &mut ApplyContext<'_>) -> Decision<CommandResult> {
        state.end_grant(context, self)
    }
}

impl ReplicatedCommand for ConfirmGrant {
    fn rules(&self) -> Rules<'_> {
        Rules {
            min_format: FORMAT_RELEASE_0_3,
            senders: vec![Sender::Server, Sender::Admin],
            permission: Needs::Everywhere(Permission::GrantPrivileges),
            review: Review::Required(self),
            after_restore: AfterRestore::Replayed(&[Withdrawal::GrantUpdate]),
        }
    }

    fn audit_event(&self, context: &ApplyContext<'_>) -> Leaf {
        leaf_with_subject(context, "grant.confirm", grant_leaf_subject(&self.id))
    }

    fn apply(&self, state: &mut State, context: &mut ApplyContext<'_>) -> Decision<CommandResult> {
        state.confirm_grant(context, self)
    }
}

impl ReviewedCommand for ConfirmGrant {
    fn is_critical(&self, _: &State) -> bool {
        true
    }

    fn is_governed_by_policy(&self, _: &State) -> bool {
        true
    }

    fn is_allowed_in_emergency(&self, _: Timestamp) -> bool {
        false
    }

    fn affected_objects(&self, state: &State) -> Decision<Vec<u8>> {
        Ok(encoded_grant(state, &self.id))
    }

    fn changes(&self, state: &State, _: &Actor) -> Vec<Change> {
        let Some(old) = self.id.parse().ok().and_then(|id| state.grant(&id)) else {
            return Vec::new();
        };
        let (action, new) = confirmed_grant(old, self);
        vec![state.grant_change(action, &pb::Grant::from(&new))]
    }
}

impl ReplicatedCommand for EnableGovernance {
    fn rules(&self) -> Rules<'_> {
        Rules {
            min_format: FORMAT_GRANTS,
            senders: vec![Sender::Server],
            permission: Needs::NoRole,
            review: Review::Exempt,
            after_restore: AfterRestore::TakesNothingAway,
        }
    }

    fn audit_event(&self, context: &ApplyContext<'_>) -> Leaf {
        let id = self.first.as_ref().map_or("", |grant| &grant.id);
        leaf_with_subject(context, "governance.enable", grant_leaf_subject(id))
    }

    fn apply(&self, state: &mut State, context: &mut ApplyContext<'_>) -> Decision<CommandResult> {
        state.enable_governance(context, self)
    }
}

fn parsed_grant(command: &PutGrant) -> Option<Grant> {
    Grant::try_from(command.grant.as_ref()?).ok()
}

fn encoded_grant(state: &State, id: &str) -> Vec<u8> {
    let grant = id.parse().ok().and_then(|id| state.grant(&id));
    grant
        .map(pb::Grant::from)
        .unwrap_or_default()
        .encode_to_vec()
}
