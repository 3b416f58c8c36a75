//! Descriptions of the commands that move an authority through its life cycle.

use mintmark_identity::clock::Timestamp;
use mintmark_proto::mintmark::approval::v1 as approval;
use mintmark_proto::mintmark::approval::v1::allow_once::Action as Allowed;
use mintmark_proto::mintmark::audit::v1::{AuthorityChange, Change, Leaf};
use mintmark_proto::mintmark::raft::v1::{
    ActivateAuthority, Actor, PrepareAuthority, ProveAuthority, PublishAuthority, RetireAuthority,
    RevokeAuthority, TaintAuthority,
};

use crate::State;
use crate::audit::changes::{Fields, created};
use crate::core::after_restore::{AfterRestore, Withdrawal};
use crate::core::apply_context::{ApplyContext, leaf_with_subject};
use crate::core::command::{
    Apply, Needs, ReplicatedCommand, Review, ReviewedCommand, Rules, Sender, When,
};
use crate::core::format::{FORMAT_AUTHORITY_REPLACEMENT, FORMAT_FIRST, authorities_format};
use crate::core::refusals::{CommandRefusal, Decision};

impl ReplicatedCommand for PrepareAuthority {
    const APPLY: Apply<Self> = State::prepare_authority;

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
}

impl ReviewedCommand for PrepareAuthority {
    const CRITICAL: When<Self> = When::Always;
    const GOVERNED_BY_POLICY: When<Self> = When::Always;
    const ALLOWED_IN_EMERGENCY: When<Self, Timestamp> = When::Never;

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
    const APPLY: Apply<Self> = State::prove_authority;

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
}

impl ReplicatedCommand for PublishAuthority {
    const APPLY: Apply<Self> = State::publish_authority;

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
}

impl ReplicatedCommand for ActivateAuthority {
    const APPLY: Apply<Self> = State::activate_authority;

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
}

impl ReplicatedCommand for RetireAuthority {
    const APPLY: Apply<Self> = State::retire_authority;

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
}

impl ReplicatedCommand for TaintAuthority {
    const APPLY: Apply<Self> = State::taint_authority;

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
}

impl ReviewedCommand for TaintAuthority {
    const CRITICAL: When<Self> = When::Always;
    const GOVERNED_BY_POLICY: When<Self> = When::Never;
    const ALLOWED_IN_EMERGENCY: When<Self, Timestamp> = When::Always;

    fn affected_objects(&self, state: &State) -> Decision<Vec<u8>> {
        authority_status(state, &self.authority_id)
    }

    fn changes(&self, _: &State, _: &Actor) -> Vec<Change> {
        let fields = Fields::default().number("spread_seconds", self.spread_seconds);
        vec![created("authority.taint", &self.authority_id, fields)]
    }
}

impl ReplicatedCommand for RevokeAuthority {
    const APPLY: Apply<Self> = State::revoke_authority;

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
}

impl ReviewedCommand for RevokeAuthority {
    const CRITICAL: When<Self> = When::Always;
    const GOVERNED_BY_POLICY: When<Self> = When::Never;
    const ALLOWED_IN_EMERGENCY: When<Self, Timestamp> = When::Always;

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
