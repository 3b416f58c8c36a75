//! Descriptions of the commands that move an authority through its life cycle.

use mintmark_identity::clock::Timestamp;
use mintmark_proto::mintmark::approval::v1 as approval;
use mintmark_proto::mintmark::approval::v1::allow_once::Action as Allowed;
use mintmark_proto::mintmark::audit::v1::{AuthorityChange, Change, Leaf};
use mintmark_proto::mintmark::raft::v1::{
    ActivateAuthority, Actor, CommandResult, PrepareAuthority, ProveAuthority, PublishAuthority,
    RetireAuthority, RevokeAuthority, TaintAuthority,
};

use crate::State;
use crate::audit::changes::{Fields, created};
use crate::core::after_restore::{AfterRestore, Withdrawal};
use crate::core::apply_context::{ApplyContext, leaf_with_subject};
use crate::core::command::{Needs, ReplicatedCommand, Review, ReviewedCommand, Rules, Sender};
use crate::core::format::{FORMAT_AUTHORITY_REPLACEMENT, FORMAT_FIRST, authorities_format};
use crate::core::refusals::{CommandRefusal, Decision};

impl ReplicatedCommand for PrepareAuthority {
    fn rules(&self) -> Rules<'_> {
        Rules {
            min_format: authorities_format(&self.authority),
            senders: vec![Sender::Server, Sender::FormerlyAdmin],
            permission: Needs::NoRole,
            review: Review::Required(self),
            after_restore: AfterRestore::TakesNothingAway,
        }
    }

    fn audit_event(&self, context: &ApplyContext<'_>) -> Leaf {
        let id = self
            .authority
            .as_ref()
            .map_or("", |authority| &authority.id);
        refused_authority_leaf(context, "authority.prepare", id)
    }

    fn apply(&self, state: &mut State, context: &mut ApplyContext<'_>) -> Decision<CommandResult> {
        state.prepare_authority(context, self)
    }
}

impl ReviewedCommand for PrepareAuthority {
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

    fn changes(&self, state: &State, actor: &Actor) -> Vec<Change> {
        let kind = self.authority.as_ref().map_or(0, |one| one.kind);
        let derived = approval::PrepareAuthority { kind };
        state.carried_out_changes(actor, Allowed::PrepareAuthority(derived))
    }
}

impl ReplicatedCommand for ProveAuthority {
    fn rules(&self) -> Rules<'_> {
        Rules {
            min_format: FORMAT_FIRST,
            senders: vec![Sender::Server],
            permission: Needs::NoRole,
            review: Review::Exempt,
            after_restore: AfterRestore::TakesNothingAway,
        }
    }

    fn audit_event(&self, context: &ApplyContext<'_>) -> Leaf {
        refused_authority_leaf(context, "authority.prove", &self.authority_id)
    }

    fn apply(&self, state: &mut State, context: &mut ApplyContext<'_>) -> Decision<CommandResult> {
        state.prove_authority(context, self)
    }
}

impl ReplicatedCommand for PublishAuthority {
    fn rules(&self) -> Rules<'_> {
        Rules {
            min_format: FORMAT_FIRST,
            senders: vec![Sender::Server, Sender::FormerlyAdmin],
            permission: Needs::NoRole,
            review: Review::Exempt,
            after_restore: AfterRestore::TakesNothingAway,
        }
    }

    fn audit_event(&self, context: &ApplyContext<'_>) -> Leaf {
        refused_authority_leaf(context, "authority.publish", &self.authority_id)
    }

    fn apply(&self, state: &mut State, context: &mut ApplyContext<'_>) -> Decision<CommandResult> {
        state.publish_authority(context, self)
    }
}

impl ReplicatedCommand for ActivateAuthority {
    fn rules(&self) -> Rules<'_> {
        Rules {
            min_format: FORMAT_FIRST,
            senders: vec![Sender::Server, Sender::FormerlyAdmin],
            permission: Needs::NoRole,
            review: Review::Exempt,
            after_restore: AfterRestore::TakesNothingAway,
        }
    }

    fn audit_event(&self, context: &ApplyContext<'_>) -> Leaf {
        refused_authority_leaf(context, "authority.activate", &self.authority_id)
    }

    fn apply(&self, state: &mut State, context: &mut ApplyContext<'_>) -> Decision<CommandResult> {
        state.activate_authority(context, self)
    }
}

impl ReplicatedCommand for RetireAuthority {
    fn rules(&self) -> Rules<'_> {
        Rules {
            min_format: FORMAT_FIRST,
            senders: vec![Sender::Server, Sender::FormerlyAdmin],
            permission: Needs::NoRole,
            review: Review::Exempt,
            after_restore: AfterRestore::TakesNothingAway,
        }
    }

    fn audit_event(&self, context: &ApplyContext<'_>) -> Leaf {
        refused_authority_leaf(context, "authority.retire", &self.authority_id)
    }

    fn apply(&self, state: &mut State, context: &mut ApplyContext<'_>) -> Decision<CommandResult> {
        state.retire_authority(context, self)
    }
}

impl ReplicatedCommand for TaintAuthority {
    fn rules(&self) -> Rules<'_> {
        let min_format = match self.spread_seconds {
            0 => FORMAT_FIRST,
            _ => FORMAT_AUTHORITY_REPLACEMENT,
        };
        Rules {
            min_format,
            senders: vec![Sender::Server, Sender::FormerlyAdmin],
            permission: Needs::NoRole,
            review: Review::Required(self),
            after_restore: AfterRestore::Replayed(&[Withdrawal::AuthorityTaint]),
        }
    }

    fn audit_event(&self, context: &ApplyContext<'_>) -> Leaf {
        refused_authority_leaf(context, "authority.taint", &self.authority_id)
    }

    fn apply(&self, state: &mut State, context: &mut ApplyContext<'_>) -> Decision<CommandResult> {
        state.taint_authority(context, self)
    }
}

impl ReviewedCommand for TaintAuthority {
    fn is_critical(&self, _: &State) -> bool {
        true
    }

    fn is_governed_by_policy(&self, _: &State) -> bool {
        false
    }

    fn is_allowed_in_emergency(&self, _: Timestamp) -> bool {
        true
    }

    fn affected_objects(&self, state: &State) -> Decision<Vec<u8>> {
        authority_status(state, &self.authority_id)
    }

    fn changes(&self, _: &State, _: &Actor) -> Vec<Change> {
        let fields = Fields::default().number("spread_seconds", self.spread_seconds);
        vec![created("authority.taint", &self.authority_id, fields)]
    }
}

impl ReplicatedCommand for RevokeAuthority {
    fn rules(&self) -> Rules<'_> {
        Rules {
            min_format: FORMAT_FIRST,
            senders: vec![Sender::Server, Sender::FormerlyAdmin],
            permission: Needs::NoRole,
            review: Review::Required(self),
            after_restore: AfterRestore::Replayed(&[Withdrawal::AuthorityRevocation]),
        }
    }

    fn audit_event(&self, context: &ApplyContext<'_>) -> Leaf {
        refused_authority_leaf(context, "authority.revoke", &self.authority_id)
    }

    fn apply(&self, state: &mut State, context: &mut ApplyContext<'_>) -> Decision<CommandResult> {
        state.revoke_authority(context, self)
    }
}

impl ReviewedCommand for RevokeAuthority {
    fn is_critical(&self, _: &State) -> bool {
        true
    }

    fn is_governed_by_policy(&self, _: &State) -> bool {
        false
    }

    fn is_allowed_in_emergency(&self, _: Timestamp) -> bool {
        true
    }

    fn affected_objects(&self, state: &State) -> Decision<Vec<u8>> {
        authority_status(state, &self.authority_id)
    }

    fn changes(&self, _: &State, _: &Actor) -> Vec<Change> {
        vec![created(
            "authority.revoke",
            &self.authority_id,
            Fields::default(),
        )]
    }
}

fn refused_authority_leaf(context: &ApplyContext<'_>, action: &str, id: &str) -> Leaf {
    Leaf {
        authority: Some(AuthorityChange {
            authority_id: id.to_owned(),
            ..AuthorityChange::default()
        }),
        ..leaf_with_subject(context, action, id.to_owned())
    }
}

fn authority_status(state: &State, id: &str) -> Decision<Vec<u8>> {
    let authority = state
        .authority(id)
        .ok_or_else(CommandRefusal::no_authority)?;
    let phase = u8::try_from(authority.state).unwrap_or_default();
    Ok(vec![phase, authority.tainted.into()])
}
