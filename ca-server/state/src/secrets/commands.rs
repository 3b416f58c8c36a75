//! Descriptions of the commands that manage and release secrets.

use mintmark_identity::role::Permission;
use mintmark_proto::mintmark::audit::v1::Leaf;
use mintmark_proto::mintmark::raft::v1::{
    ChangeSecretAccess, CommandResult, CreateSecret, DeleteSecret, ReleaseSecret, UpdateSecret,
};

use super::{secret_access_action, secret_access_leaf_subject, secret_leaf_subject};
use crate::State;
use crate::after_restore::{AfterRestore, Withdrawal};
use crate::apply_context::{ApplyContext, leaf_with_subject};
use crate::command::{Needs, ReplicatedCommand, Review, Rules, Sender};
use crate::format::FORMAT_WITHDRAWALS;
use crate::refusals::Decision;

impl ReplicatedCommand for CreateSecret {
    fn rules(&self) -> Rules<'_> {
        Rules {
            min_format: FORMAT_WITHDRAWALS,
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

    fn apply(&self, state: &mut State, context: &mut ApplyContext<'_>) -> Decision<CommandResult> {
        state.create_secret(context, self)
    }
}

impl ReplicatedCommand for UpdateSecret {
    fn rules(&self) -> Rules<'_> {
        Rules {
            min_format: FORMAT_WITHDRAWALS,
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

    fn apply(&self, state: &mut State, context: &mut ApplyContext<'_>) -> Decision<CommandResult> {
        state.update_secret(context, self)
    }
}

impl ReplicatedCommand for DeleteSecret {
    fn rules(&self) -> Rules<'_> {
        Rules {
            min_format: FORMAT_WITHDRAWALS,
            senders: vec![Sender::Server, Sender::Admin],
            permission: Needs::InAnyScope(Permission::Unregister),
            review: Review::Exempt,
            after_restore: AfterRestore::Replayed(&[Withdrawal::SecretDeletion]),
        }
    }

    fn audit_event(&self, context: &ApplyContext<'_>) -> Leaf {
        leaf_with_subject(context, "secret.delete", secret_leaf_subject(&self.name))
    }

    fn apply(&self, state: &mut State, context: &mut ApplyContext<'_>) -> Decision<CommandResult> {
        state.delete_secret(context, self)
    }
}

impl ReplicatedCommand for ChangeSecretAccess {
    fn rules(&self) -> Rules<'_> {
        Rules {
            min_format: FORMAT_WITHDRAWALS,
            senders: vec![Sender::Server, Sender::Admin],
            permission: Needs::InAnyScope(match self.allow {
                true => Permission::Register,
                false => Permission::Unregister,
            }),
            review: Review::Exempt,
            after_restore: AfterRestore::Replayed(&[Withdrawal::SecretWithdrawal]),
        }
    }

    fn audit_event(&self, context: &ApplyContext<'_>) -> Leaf {
        let subject = secret_access_leaf_subject(&self.name, &self.entry_id);
        leaf_with_subject(context, secret_access_action(self.allow), subject)
    }

    fn apply(&self, state: &mut State, context: &mut ApplyContext<'_>) -> Decision<CommandResult> {
        state.change_secret_access(context, self)
    }
}

impl ReplicatedCommand for ReleaseSecret {
    fn rules(&self) -> Rules<'_> {
        // `check_secret_release` checks that the agent serves the entry.
        Rules {
            min_format: FORMAT_WITHDRAWALS,
            senders: vec![Sender::Server, Sender::AnyAgent],
            permission: Needs::NoRole,
            review: Review::Exempt,
            after_restore: AfterRestore::TakesNothingAway,
        }
    }

    fn audit_event(&self, context: &ApplyContext<'_>) -> Leaf {
        leaf_with_subject(context, "secret.release", secret_leaf_subject(&self.name))
    }

    fn apply(&self, state: &mut State, context: &mut ApplyContext<'_>) -> Decision<CommandResult> {
        state.release_secret(context, self)
    }
}
