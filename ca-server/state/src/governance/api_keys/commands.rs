//! Descriptions of the commands that manage API keys.

use mintmark_governance::role::Permission;
use mintmark_identity::clock::Timestamp;
use mintmark_proto::mintmark::approval::v1 as approval;
use mintmark_proto::mintmark::approval::v1::allow_once::Action as Allowed;
use mintmark_proto::mintmark::audit::v1::{Change, Leaf};
use mintmark_proto::mintmark::raft::v1::{Actor, CreateApiKey, RevokeApiKey, RotateApiKey};

use super::api_key_leaf_subject;
use crate::State;
use crate::core::after_restore::{AfterRestore, Withdrawal};
use crate::core::apply_context::{ApplyContext, leaf_with_subject};
use crate::core::command::{
    Apply, Needs, ReplicatedCommand, Review, ReviewedCommand, Rules, Sender, When,
};
use crate::core::format::{FORMAT_GRANTS, FORMAT_GUARDS};
use crate::core::refusals::Decision;

impl ReplicatedCommand for CreateApiKey {
    const APPLY: Apply<Self> = State::create_api_key;

    fn rules(&self) -> Rules<'_> {
        Rules {
            min_format: FORMAT_GRANTS,
            senders: vec![Sender::Server, Sender::Admin],
            permission: Needs::Everywhere(Permission::GrantPrivileges),
            review: Review::Required(self),
            after_restore: AfterRestore::TakesNothingAway,
        }
    }

    fn audit_event(&self, context: &ApplyContext<'_>) -> Leaf {
        let id = self.key.as_ref().map_or("", |key| &key.id);
        leaf_with_subject(context, "key.create", api_key_leaf_subject(id))
    }
}

impl ReviewedCommand for CreateApiKey {
    const CRITICAL: When<Self> = When::If(|body, state| {
        state.new_key_gives_privileges(body.key.as_ref().map(|key| key.id.as_str()))
    });
    const GOVERNED_BY_POLICY: When<Self> =
        When::If(|_, state| state.format_version() >= FORMAT_GUARDS);
    const ALLOWED_IN_EMERGENCY: When<Self, Timestamp> = When::Never;

    fn affected_objects(&self, _: &State) -> Decision<Vec<u8>> {
        Ok(Vec::new())
    }

    fn changes(&self, state: &State, actor: &Actor) -> Vec<Change> {
        let derived = approval::CreateKey {
            label: self.key.clone().unwrap_or_default().label,
            life_seconds: 0,
        };
        state.carried_out_changes(actor, Allowed::CreateKey(derived))
    }
}

impl ReplicatedCommand for RotateApiKey {
    const APPLY: Apply<Self> = State::rotate_api_key;

    fn rules(&self) -> Rules<'_> {
        Rules {
            min_format: FORMAT_GRANTS,
            senders: vec![Sender::Server, Sender::Admin],
            permission: Needs::Everywhere(Permission::GrantPrivileges),
            review: Review::Required(self),
            after_restore: AfterRestore::Replayed(&[Withdrawal::KeyRotation]),
        }
    }

    fn audit_event(&self, context: &ApplyContext<'_>) -> Leaf {
        leaf_with_subject(context, "key.rotate", api_key_leaf_subject(&self.id))
    }
}

impl ReviewedCommand for RotateApiKey {
    const CRITICAL: When<Self> = When::If(|body, state| state.key_gives_privileges(&body.id));
    const GOVERNED_BY_POLICY: When<Self> = When::Always;
    const ALLOWED_IN_EMERGENCY: When<Self, Timestamp> = When::Never;

    fn affected_objects(&self, _: &State) -> Decision<Vec<u8>> {
        Ok(Vec::new())
    }

    fn changes(&self, state: &State, actor: &Actor) -> Vec<Change> {
        let derived = approval::RotateKey {
            id: self.id.clone(),
            ..Default::default()
        };
        state.carried_out_changes(actor, Allowed::RotateKey(derived))
    }
}

impl ReplicatedCommand for RevokeApiKey {
    const APPLY: Apply<Self> = State::revoke_api_key;

    fn rules(&self) -> Rules<'_> {
        Rules {
            min_format: FORMAT_GRANTS,
            senders: vec![Sender::Server, Sender::Admin],
            permission: Needs::Everywhere(Permission::RevokeAccess),
            review: Review::Exempt,
            after_restore: AfterRestore::Replayed(&[Withdrawal::KeyRevocation]),
        }
    }

    fn audit_event(&self, context: &ApplyContext<'_>) -> Leaf {
        leaf_with_subject(context, "key.revoke", api_key_leaf_subject(&self.id))
    }
}
