//! Delegations, with which a user lets a workload obtain tokens on their behalf for one service and a limited time.
//!
//! Only the user can create a delegation, and only to a workload within the scope of one of their roles. It ends with
//! that role or with their session. A restore ends all sessions, so it cannot revive an ended delegation. `issuance`
//! authorizes the workload's own identity.

mod commands;

use std::collections::BTreeMap;
use std::time::Duration;

use mintmark_identity::clock::Timestamp;
use mintmark_identity::entry::RegistrationEntry;
use mintmark_identity::operator::{Operator, OperatorId};
use mintmark_identity::role::Permission;
use mintmark_identity::spiffe_id::SpiffeId;
use mintmark_identity::svid::jwt::Audience;
use mintmark_proto::mintmark::exchange::v1 as wire;
use mintmark_proto::mintmark::raft::v1::actor::Kind;
use mintmark_proto::mintmark::raft::v1::{
    CommandResult, CreateDelegation, EndDelegation, Intent, Refusal,
};

use super::State;
use super::apply_context::{ApplyContext, leaf_with_subject};
use super::format::FORMAT_WITHDRAWALS;
use super::refusals::{CommandRefusal, Decision};

/// Maximum number of delegations per user.
pub const DELEGATIONS_PER_PERSON_MAX: usize = 100;
/// Maximum TTL of a delegated token. It bounds how long the token is usable after the delegation ends.
pub const DELEGATED_TOKEN_TTL_MAX: Duration = Duration::from_mins(5);

/// One user's delegation to one workload.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Delegation {
    program: SpiffeId,
    audience: String,
    until: Timestamp,
    /// The start of the user's session.
    signed_in_at: Timestamp,
}

impl Delegation {
    fn is_live(&self, person: &Operator, now: Timestamp) -> bool {
        now < self.until && person.is_active(now) && person.signed_in_at == self.signed_in_at
    }

    fn is_for(&self, program: &str, audience: &str) -> bool {
        self.program.as_str() == program && self.audience == audience
    }

    fn to_wire(&self, operator: &OperatorId) -> wire::Delegation {
        wire::Delegation {
            operator_id: operator.to_string(),
            program: self.program.to_string(),
            audience: self.audience.clone(),
            until_ms: self.until.unix_millis(),
            signed_in_at_ms: self.signed_in_at.unix_millis(),
        }
    }
}

/// The delegations of each user who has any.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(super) struct Delegations(BTreeMap<OperatorId, Vec<Delegation>>);

impl Delegations {
    fn of_operator(&self, id: &OperatorId) -> &[Delegation] {
        self.0.get(id).map(Vec::as_slice).unwrap_or_default()
    }

    /// Keeps the user's delegations that match `keep`, and returns the number removed.
    fn retain(&mut self, id: &OperatorId, keep: impl Fn(&Delegation) -> bool) -> usize {
        let Some(own) = self.0.get_mut(id) else {
            return 0;
        };
        let before = own.len();
        own.retain(keep);
        let gone = before.saturating_sub(own.len());
        if own.is_empty() {
            self.0.remove(id);
        }
        gone
    }

    pub(super) fn encode(&self) -> Vec<wire::Delegation> {
        let all = self.0.iter();
        all.flat_map(|(id, own)| own.iter().map(|one| one.to_wire(id)))
            .collect()
    }

    pub(super) fn decode(wire: &[wire::Delegation]) -> Option<Self> {
        let mut all = Self::default();
        for one in wire {
            let own = all.0.entry(one.operator_id.parse().ok()?).or_default();
            own.push(Delegation {
                program: SpiffeId::parse(&one.program).ok()?,
                audience: one.audience.clone(),
                until: Timestamp::from_unix_millis(one.until_ms),
                signed_in_at: Timestamp::from_unix_millis(one.signed_in_at_ms),
            });
        }
        Some(all)
    }
}

impl State {
    pub(super) fn create_delegation(
        &mut self,
        context: &mut ApplyContext<'_>,
        body: &CreateDelegation,
    ) -> Decision<CommandResult> {
        self.check_format(FORMAT_WITHDRAWALS)?;
        let person = self.acting_person(context)?;
        let id = person.id;
        let delegation = self.acceptable_delegation(context, person, body)?;
        let is_same = |one: &Delegation| one.is_for(&body.program, &body.audience);
        let others = self.delegations.of_operator(&id).iter();
        let others = others.filter(|one| one.is_live(person, context.now) && !is_same(one));
        if others.count() >= DELEGATIONS_PER_PERSON_MAX {
            return Err(CommandRefusal::delegations_full(DELEGATIONS_PER_PERSON_MAX));
        }
        self.delegations.retain(&id, |one| !is_same(one));
        self.delegations.0.entry(id).or_default().push(delegation);
        let leaf = leaf_with_subject(context, "delegation.create", body.program.clone());
        self.append_leaf(context, leaf);
        Ok(CommandResult::default())
    }

    fn acceptable_delegation(
        &self,
        context: &ApplyContext<'_>,
        person: &Operator,
        body: &CreateDelegation,
    ) -> Decision<Delegation> {
        let program = SpiffeId::parse(&body.program);
        let program = program.map_err(|error| CommandRefusal::invalid(error.to_string()))?;
        let audience = Audience::new([body.audience.as_str()]);
        audience.map_err(|error| CommandRefusal::invalid(error.to_string()))?;
        let reach = context.roles.scopes_for(Permission::RegisterTemporarily);
        let is_live = |entry: &RegistrationEntry| entry.is_live(context.now);
        let is_served = self.entries.with_spiffe_id(&program).any(is_live);
        if !reach.contains_id(&program) || !is_served {
            return Err(CommandRefusal::no_program(&program));
        }
        let until = match body.until_ms {
            0 => person.session_until,
            until => person.session_until.min(Timestamp::from_unix_millis(until)),
        };
        if until <= context.now {
            return Err(CommandRefusal::invalid(
                "the delegation would have ended already",
            ));
        }
        Ok(Delegation {
            program,
            audience: body.audience.clone(),
            until,
            signed_in_at: person.signed_in_at,
        })
    }

    pub(super) fn end_delegation(
        &mut self,
        context: &mut ApplyContext<'_>,
        body: &EndDelegation,
    ) -> Decision<CommandResult> {
        self.check_format(FORMAT_WITHDRAWALS)?;
        let id = self.acting_person(context)?.id;
        let is_meant = |one: &Delegation| match body.audience.as_str() {
            "" => one.program.as_str() == body.program,
            audience => one.is_for(&body.program, audience),
        };
        if self.delegations.retain(&id, |one| !is_meant(one)) == 0 {
            return Err(CommandRefusal::no_delegation(&body.program));
        }
        let leaf = leaf_with_subject(context, "delegation.end", body.program.clone());
        self.append_leaf(context, leaf);
        Ok(CommandResult::default())
    }

    /// Returns the user who sent the command.
    fn acting_person(&self, context: &ApplyContext<'_>) -> Decision<&Operator> {
        let actor = Some(context.actor).filter(|actor| actor.kind() == Kind::Operator);
        let id = actor.and_then(|actor| SpiffeId::parse(&actor.spiffe_id).ok()?.operator());
        let operator = id.and_then(|id| self.operator(&id));
        let person = operator.filter(|operator| operator.person_selector().is_some());
        person.ok_or_else(CommandRefusal::only_people_approve)
    }

    /// Rejects a delegated token unless the user has a live delegation for it and still has a role that covers the
    /// workload.
    pub(super) fn check_delegation(
        &self,
        now: Timestamp,
        intent: &Intent,
        program: &SpiffeId,
    ) -> Decision<()> {
        if self.is_delegated(now, intent, program).unwrap_or(false) {
            return Ok(());
        }
        let person = &intent.on_behalf_of;
        let detail = format!("{person} does not let {program} act for them at this service");
        Err(CommandRefusal::new(Refusal::NotAuthorized, detail))
    }

    fn is_delegated(&self, now: Timestamp, intent: &Intent, program: &SpiffeId) -> Option<bool> {
        let id = SpiffeId::parse(&intent.on_behalf_of).ok()?;
        let person = self.operator(&id.operator()?)?;
        let is_asked = |one: &Delegation| {
            let audience = Audience::new([one.audience.as_str()]);
            let hash = audience.map(|audience| audience.sha256().to_vec());
            one.program == *program && hash.is_ok_and(|hash| hash == intent.audience_sha256)
        };
        let own = self.delegations.of_operator(&person.id).iter();
        let mut live = own.filter(|one| one.is_live(person, now));
        let reach = self.roles_by_id(&id, now);
        let reach = reach.scopes_for(Permission::RegisterTemporarily);
        let is_member = id.is_member_of(self.trust_domain()?);
        let ends_in_time = intent.not_after_ms <= person.session_until.unix_millis();
        Some(is_member && ends_in_time && reach.contains_id(program) && live.any(is_asked))
    }

    /// Removes delegations that have ended.
    pub(super) fn prune_delegations(&mut self, now: Timestamp) {
        let operators = &self.operators;
        self.delegations.0.retain(|id, own| {
            let person = operators.get(id);
            own.retain(|one| person.is_some_and(|person| one.is_live(person, now)));
            !own.is_empty()
        });
    }
}

/// Read access to delegations.
impl State {
    /// Returns the user's live delegations.
    #[must_use]
    pub fn delegations_of(&self, id: &OperatorId, now: Timestamp) -> Vec<wire::Delegation> {
        let Some(person) = self.operator(id) else {
            return Vec::new();
        };
        let own = self.delegations.of_operator(id).iter();
        let live = own.filter(|one| one.is_live(person, now));
        live.map(|one| one.to_wire(id)).collect()
    }

    /// Returns true if an accepted intent is not delegated, or its delegation is still valid.
    #[must_use]
    pub fn is_still_delegated(&self, intent: &Intent, now: Timestamp) -> bool {
        let program = SpiffeId::parse(&intent.spiffe_id);
        intent.on_behalf_of.is_empty()
            || program.is_ok_and(|program| self.check_delegation(now, intent, &program).is_ok())
    }
}
