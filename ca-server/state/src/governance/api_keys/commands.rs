//! Descriptions of the commands that manage API keys.

use mintmark_governance::role::Permission;
use mintmark_identity::clock::Timestamp;
use mintmark_proto::mintmark::approval::v1 as approval;
use mintmark_proto::mintmark::approval::v1::allow_once::Action as Allowed;
use mintmark_proto::mintmark::audit::v1::{Change, Leaf};
use mintmark_proto::mintmark::raft::v1::{
    Actor, CommandResult, CreateApiKey, RevokeApiKey, RotateApiKey,
};

use super::api_key_leaf_subject;
use crate::State;
use crate::core::after_restore::{AfterRestore, Withdrawal};
use crate::core::apply_context::{ApplyContext, leaf_with_subject};
use crate::core::command::{Needs, ReplicatedCommand, Review, ReviewedCommand, Rules, Sender};
use crate::core::format::{FORMAT_GRANTS, FORMAT_GUARDS};
use crate::core::refusals::Decision;

impl ReplicatedCommand for CreateApiKey {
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

    fn apply(&self, state: &mut State, context: &mut ApplyContext<'_>) -> Decision<CommandResult> {
        state.create_api_key(context, self)
    }
}

impl ReviewedCommand for CreateApiKey {
    fn is_critical(&self, state: &State) -> bool {
        state.new_key_gives_privileges(self.key.as_ref().map(|key| key.id.as_str()))
    }

    fn is_governed_by_policy(&self, state: &State) -> bool {
        state.format_version() >= FORMAT_GUARDS
    }

    fn is_allowed_in_emergency(&self, _: Timestamp) -> bool {
        false
    }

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

    fn apply(&self, state: &mut State, context: &mut ApplyContext<'_>) -> Decision<CommandResult> {
        state.rotate_api_key(context, self)
    }
}

impl ReviewedCommand for RotateApiKey {
    fn is_critical(&self, state: &State) -> bool {
        state.key_gives_privileges(&self.id)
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

    fn changes(&self, state: &State, actor: &Actor) -> Vec<Change> {
        let derived = approval::RotateKey {
            id: self.id.clone(),
            ..Default::default()
        };
        state.carried_out_changes(actor, Allowed::RotateKey(derived))
    }
}

impl ReplicatedCommand for RevokeApiKey {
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

    fn apply(&self, state: &mut State, context: &mut ApplyContext<'_>) -> Decision<CommandResult> {
        state.revoke_api_key(context, self)
    }
}
