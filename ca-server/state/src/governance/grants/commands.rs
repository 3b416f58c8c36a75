//! Descriptions of the commands that grant roles.

use mintmark_governance::grant::Grant;
use mintmark_governance::role::Permission;
use mintmark_identity::clock::Timestamp;
use mintmark_proto::mintmark::audit::v1::{Change, Leaf};
use mintmark_proto::mintmark::raft::v1::{
    Actor, ConfirmGrant, EnableGovernance, EndGrant, PutGrant,
};
use mintmark_proto::mintmark::state::v1 as pb;
use prost::Message as _;

use super::{confirmed_grant, grant_leaf_subject};
use crate::State;
use crate::core::after_restore::{AfterRestore, Withdrawal};
use crate::core::apply_context::{ApplyContext, leaf_with_subject};
use crate::core::command::{
    Apply, Needs, ReplicatedCommand, Review, ReviewedCommand, Rules, Sender, When,
};
use crate::core::format::{FORMAT_GRANTS, FORMAT_RELEASE_0_3};
use crate::core::refusals::Decision;
use crate::governance::approvals::ELEVATION_MAX;

impl ReplicatedCommand for PutGrant {
    const APPLY: Apply<Self> = State::put_grant;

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
}

impl ReviewedCommand for PutGrant {
    const CRITICAL: When<Self> = When::If(|body, state| !state.grants.only_narrows(body));
    const GOVERNED_BY_POLICY: When<Self> = Self::CRITICAL;
    const ALLOWED_IN_EMERGENCY: When<Self, Timestamp> = When::If(|body, now| {
        let latest = now.saturating_add(ELEVATION_MAX);
        parsed_grant(body).is_some_and(|grant| grant.until.is_some_and(|end| end <= latest))
    });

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
    const APPLY: Apply<Self> = State::end_grant;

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
}

impl ReplicatedCommand for ConfirmGrant {
    const APPLY: Apply<Self> = State::confirm_grant;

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
}

impl ReviewedCommand for ConfirmGrant {
    const CRITICAL: When<Self> = When::Always;
    const GOVERNED_BY_POLICY: When<Self> = When::Always;
    const ALLOWED_IN_EMERGENCY: When<Self, Timestamp> = When::Never;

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
    const APPLY: Apply<Self> = State::enable_governance;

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
