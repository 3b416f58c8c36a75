//! Descriptions of the commands that manage and release secrets.

use mintmark_governance::role::Permission;
use mintmark_identity::clock::Timestamp;
use mintmark_identity::entry::EntryId;
use mintmark_proto::mintmark::audit::v1::{Change, Leaf};
use mintmark_proto::mintmark::raft::v1::{
    Actor, ChangeSecretAccess, CreateSecret, DeleteSecret, ReleaseSecret, UpdateSecret,
};

use super::{secret_access_action, secret_access_leaf_subject, secret_leaf_subject};
use crate::State;
use crate::audit::changes::objects::entry_fields;
use crate::audit::changes::{Fields, SECRETS, created};
use crate::core::after_restore::{AfterRestore, Withdrawal};
use crate::core::apply_context::{ApplyContext, leaf_with_subject};
use crate::core::command::{
    Apply, Needs, ReplicatedCommand, Review, ReviewedCommand, Rules, Sender, When,
};
use crate::core::format::FORMAT_RELEASE_0_3;
use crate::core::refusals::Decision;

impl ReplicatedCommand for CreateSecret {
    const APPLY: Apply<Self> = State::create_secret;

    fn rules(&self) -> Rules<'_> {
        Rules {
            min_format: FORMAT_RELEASE_0_3,
            senders: vec![Sender::Server, Sender::Admin],
            permission: Needs::InAnyScope(Permission::Register),
            review: Review::Exempt,
            after_restore: AfterRestore::TakesNothingAway,
        }
    }

    fn audit_event(&self, context: &ApplyContext<'_>) -> Leaf {
        let name = self.secret.as_ref().map_or("", |secret| &secret.name);
        leaf_with_subject(context, "secret.create", secret_leaf_subject(name))
    }
}

impl ReplicatedCommand for UpdateSecret {
    const APPLY: Apply<Self> = State::update_secret;

    fn rules(&self) -> Rules<'_> {
        Rules {
            min_format: FORMAT_RELEASE_0_3,
            senders: vec![Sender::Server, Sender::Admin],
            permission: Needs::InAnyScope(Permission::Register),
            review: Review::Exempt,
            after_restore: AfterRestore::Replayed(&[Withdrawal::SecretRotation]),
        }
    }

    fn audit_event(&self, context: &ApplyContext<'_>) -> Leaf {
        let action = match self.value {
            Some(_) => "secret.rotate",
            None => "secret.update",
        };
        leaf_with_subject(context, action, secret_leaf_subject(&self.name))
    }
}

impl ReplicatedCommand for DeleteSecret {
    const APPLY: Apply<Self> = State::delete_secret;

    fn rules(&self) -> Rules<'_> {
        Rules {
            min_format: FORMAT_RELEASE_0_3,
            senders: vec![Sender::Server, Sender::Admin],
            permission: Needs::InAnyScope(Permission::Unregister),
            review: Review::Exempt,
            after_restore: AfterRestore::Replayed(&[Withdrawal::SecretDeletion]),
        }
    }

    fn audit_event(&self, context: &ApplyContext<'_>) -> Leaf {
        leaf_with_subject(context, "secret.delete", secret_leaf_subject(&self.name))
    }
}

impl ReplicatedCommand for ChangeSecretAccess {
    const APPLY: Apply<Self> = State::change_secret_access;

    fn rules(&self) -> Rules<'_> {
        Rules {
            min_format: FORMAT_RELEASE_0_3,
            senders: vec![Sender::Server, Sender::Admin],
            permission: Needs::InAnyScope(match self.allow {
                true => Permission::Register,
                false => Permission::Unregister,
            }),
            review: Review::Required(self),
            after_restore: AfterRestore::Replayed(&[Withdrawal::SecretWithdrawal]),
        }
    }

    fn audit_event(&self, context: &ApplyContext<'_>) -> Leaf {
        let subject = secret_access_leaf_subject(&self.name, &self.entry_id);
        leaf_with_subject(context, secret_access_action(self.allow), subject)
    }
}

impl ReviewedCommand for ChangeSecretAccess {
    const CRITICAL: When<Self> = When::Never;
    const GOVERNED_BY_POLICY: When<Self> = When::If(|body, _| body.allow);
    const ALLOWED_IN_EMERGENCY: When<Self, Timestamp> = When::Never;

    fn affected_objects(&self, _: &State) -> Decision<Vec<u8>> {
        Ok(Vec::new())
    }

    fn changes(&self, state: &State, _: &Actor) -> Vec<Change> {
        if !self.allow {
            return Vec::new();
        }
        let subject = secret_access_leaf_subject(&self.name, &self.entry_id);
        let mut change = created(secret_access_action(true), subject, Fields::default());
        let id = EntryId::parse(&*self.entry_id).ok();
        let entry = id.and_then(|id| state.entry(&id));
        let entry = entry.map(|entry| entry_fields(&entry.into()));
        let context = entry
            .unwrap_or_default()
            .text("entry_id", &self.entry_id)
            .text(SECRETS, &self.name);
        change.fields.extend(context.into_context());
        vec![change]
    }
}

impl ReplicatedCommand for ReleaseSecret {
    const APPLY: Apply<Self> = State::release_secret;

    fn rules(&self) -> Rules<'_> {
        // `check_secret_release` checks that the agent serves the entry.
        Rules {
            min_format: FORMAT_RELEASE_0_3,
            senders: vec![Sender::Server, Sender::AnyAgent],
            permission: Needs::NoRole,
            review: Review::Exempt,
            after_restore: AfterRestore::TakesNothingAway,
        }
    }

    fn audit_event(&self, context: &ApplyContext<'_>) -> Leaf {
        leaf_with_subject(context, "secret.release", secret_leaf_subject(&self.name))
    }
}
