//! Delegations, which allow a workload to obtain tokens on a user's behalf for a single service and a limited time.
//!
//! Only the user can create a delegation, and only to a workload within the scope of one of their roles. The delegation
//! ends when the user loses that role or their session ends. A restore ends all sessions, so it cannot revive a
//! delegation.
//!
//! Since format 7, a delegation is bound to specific entries, because anyone who may register workloads in the scope
//! could create another entry with the same SPIFFE ID. Deleting or moving an entry removes its delegations, and
//! `privilege` protects the entry's ancestors. `issuance` authorizes the workload's own identity.

mod commands;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use mintmark_governance::operator::{Operator, OperatorId};
use mintmark_governance::permitted_scopes::PermittedScopes;
use mintmark_governance::role::Permission;
use mintmark_identity::clock::Timestamp;
use mintmark_identity::entry::{EntryId, RegistrationEntry};
use mintmark_identity::spiffe_id::SpiffeId;
use mintmark_identity::svid::jwt::Audience;
use mintmark_proto::mintmark::audit::v1::Leaf;
use mintmark_proto::mintmark::exchange::v1 as wire;
use mintmark_proto::mintmark::raft::v1::actor::Kind;
use mintmark_proto::mintmark::raft::v1::intent::Subject;
use mintmark_proto::mintmark::raft::v1::{
    CommandResult, CreateDelegation, EndDelegation, Intent, Refusal,
};

use crate::State;
use crate::audit::changes::{Fields, diff};
use crate::core::apply_context::{ApplyContext, leaf_with_subject};
use crate::core::format::{FORMAT_GUARDS, FORMAT_RELEASE_0_3};
use crate::core::multimap::SortedMultimap;
use crate::core::refusals::{CommandRefusal, Decision};
use crate::entries::RegistrationEntries;
use crate::governance::operators::Operators;
use crate::governance::rights::TRIAL_ENTRY_TTL_MAX;

/// Maximum number of delegations per user.
pub const DELEGATIONS_PER_PERSON_MAX: usize = 100;
/// Maximum number of entries that one delegation is bound to.
const ENTRIES_PER_DELEGATION_MAX: usize = 1_000;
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
    /// The entries whose workloads can obtain tokens. Empty before format 7, where any entry for `program` qualifies.
    entry_ids: BTreeSet<EntryId>,
}

impl Delegation {
    fn fields(&self) -> Fields {
        Fields::default()
            .text("audience", &self.audience)
            .list("until", [self.until])
            .list("entry_ids", &self.entry_ids)
    }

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
            entry_ids: self.entry_ids.iter().map(ToString::to_string).collect(),
        }
    }
}

/// The delegations of each user who has any.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(crate) struct Delegations {
    by_person: BTreeMap<OperatorId, Vec<Delegation>>,
    by_entry: SortedMultimap<EntryId, OperatorId>,
}

impl Delegations {
    fn of_operator(&self, id: &OperatorId) -> &[Delegation] {
        self.by_person.get(id).map_or(&[], Vec::as_slice)
    }

    fn people(&self) -> Vec<OperatorId> {
        self.by_person.keys().copied().collect()
    }

    fn push(&mut self, id: OperatorId, delegation: Delegation) {
        for entry in &delegation.entry_ids {
            self.by_entry.insert(entry, &id);
        }
        self.by_person.entry(id).or_default().push(delegation);
    }

    fn take(&mut self, id: &OperatorId) -> Vec<Delegation> {
        let own = self.by_person.remove(id).unwrap_or_default();
        for entry in own.iter().flat_map(|one| &one.entry_ids) {
            self.by_entry.remove(entry, id);
        }
        own
    }

    /// Keeps the user's delegations that match `keep`, and returns the number removed.
    fn retain(&mut self, id: &OperatorId, keep: impl Fn(&Delegation) -> bool) -> usize {
        let gone = self.of_operator(id).iter().filter(|one| !keep(one)).count();
        if gone > 0 {
            for one in self.take(id).into_iter().filter(keep) {
                self.push(*id, one);
            }
        }
        gone
    }

    pub(crate) fn encode(&self) -> Vec<wire::Delegation> {
        let all = self.by_person.iter();
        all.flat_map(|(id, own)| own.iter().map(|one| one.to_wire(id)))
            .collect()
    }

    pub(crate) fn decode(wire: &[wire::Delegation]) -> Option<Self> {
        let mut all = Self::default();
        for one in wire {
            let entry_ids = one.entry_ids.iter().map(|id| EntryId::parse(&**id).ok());
            let delegation = Delegation {
                program: SpiffeId::parse(&one.program).ok()?,
                audience: one.audience.clone(),
                until: Timestamp::from_unix_millis(one.until_ms),
                signed_in_at: Timestamp::from_unix_millis(one.signed_in_at_ms),
                entry_ids: entry_ids.collect::<Option<_>>()?,
            };
            all.push(one.operator_id.parse().ok()?, delegation);
        }
        Some(all)
    }

    /// Removes an entry from all delegations, and deletes any delegation that has no entries left.
    pub(crate) fn unbind_delegations(&mut self, entry: &EntryId) {
        let people: Vec<_> = self.by_entry.get(entry).copied().collect();
        for id in people {
            for mut one in self.take(&id) {
                one.entry_ids.remove(entry);
                if !one.entry_ids.is_empty() {
                    self.push(id, one);
                }
            }
        }
    }
}

impl RegistrationEntries {
    /// Returns the workload's eligible entries. Temporary entries are only included if there are no others, because any
    /// developer in the scope could have created one in advance.
    fn default_entries(
        &self,
        program: &SpiffeId,
        now: Timestamp,
        is_eligible: impl Fn(&RegistrationEntry) -> bool,
    ) -> BTreeSet<EntryId> {
        let trial_end = now.saturating_add(TRIAL_ENTRY_TTL_MAX);
        let is_temporary =
            |entry: &RegistrationEntry| entry.expires_at.is_some_and(|end| end <= trial_end);
        let entries = || self.with_spiffe_id(program);
        let has_lasting = entries().any(|entry| !is_temporary(entry));
        let chosen = entries().filter(|entry| !(has_lasting && is_temporary(entry)));
        let chosen = chosen.filter(|entry| is_eligible(entry));
        chosen.map(|entry| entry.id.clone()).collect()
    }
}

impl Operators {
    /// Returns the user who sent the command.
    fn acting_person(&self, context: &ApplyContext<'_>) -> Decision<&Operator> {
        let actor = Some(context.actor).filter(|actor| actor.kind() == Kind::Operator);
        let id = actor.and_then(|actor| SpiffeId::parse(&actor.spiffe_id).ok()?.operator());
        let operator = id.and_then(|id| self.get(&id));
        let person = operator.filter(|operator| operator.person_selector().is_some());
        person.ok_or_else(CommandRefusal::only_people_approve)
    }
}

impl State {
    fn create_delegation(
        &mut self,
        context: &mut ApplyContext<'_>,
        body: &CreateDelegation,
    ) -> Decision<CommandResult> {
        self.check_format(FORMAT_RELEASE_0_3)?;
        let person = self.operators.acting_person(context)?;
        let id = person.id;
        let delegation = self.acceptable_delegation(context, person, body)?;
        let is_same = |one: &Delegation| one.is_for(&body.program, &body.audience);
        let others = self.delegations.of_operator(&id).iter();
        let others = others.filter(|one| one.is_live(person, context.now) && !is_same(one));
        if others.count() >= DELEGATIONS_PER_PERSON_MAX {
            return Err(CommandRefusal::delegations_full(DELEGATIONS_PER_PERSON_MAX));
        }
        let before = self
            .delegations
            .of_operator(&id)
            .iter()
            .find(|one| is_same(one));
        let (before, after) = (before.map(Delegation::fields), delegation.fields());
        self.delegations.retain(&id, |one| !is_same(one));
        self.delegations.push(id, delegation);
        let leaf = Leaf {
            change: Some(diff("delegation.create", "", before, Some(after))),
            ..leaf_with_subject(context, "delegation.create", body.program.clone())
        };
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
                "the delegation's expiry is in the past",
            ));
        }
        Ok(Delegation {
            entry_ids: self.entries_to_bind(context, &program, &body.entry_ids)?,
            program,
            audience: body.audience.clone(),
            until,
            signed_in_at: person.signed_in_at,
        })
    }

    /// Returns the entries that the user specified, or the default entries otherwise.
    fn entries_to_bind(
        &self,
        context: &ApplyContext<'_>,
        program: &SpiffeId,
        named: &[String],
    ) -> Decision<BTreeSet<EntryId>> {
        if self.format_version() < FORMAT_GUARDS {
            return Ok(BTreeSet::new());
        }
        // The parent may be outside the user's scope, for example if it is a node name shared by all teams.
        let is_eligible =
            |entry: &RegistrationEntry| entry.spiffe_id == *program && entry.is_live(context.now);
        let find = |id: &String| {
            let entry = EntryId::parse(&**id).ok().and_then(|id| self.entry(&id));
            let entry = entry.filter(|entry| is_eligible(entry));
            entry
                .map(|entry| entry.id.clone())
                .ok_or_else(|| CommandRefusal::not_entry_of_program(id, program))
        };
        let ids = match named {
            [] => self
                .entries
                .default_entries(program, context.now, is_eligible),
            named => named.iter().map(find).collect::<Decision<_>>()?,
        };
        match ids.len() {
            0 => Err(CommandRefusal::no_program(program)),
            1..=ENTRIES_PER_DELEGATION_MAX => Ok(ids),
            _ => Err(CommandRefusal::too_many_delegated_entries(
                program,
                ENTRIES_PER_DELEGATION_MAX,
            )),
        }
    }

    /// Binds delegations from earlier formats to entries as if they had just been created, and removes any that have no
    /// entry or role.
    pub(crate) fn bind_delegations_to_entries(&mut self, now: Timestamp) {
        for id in self.delegations.people() {
            for mut one in self.delegations.take(&id) {
                one.entry_ids = self
                    .entries
                    .default_entries(&one.program, now, |entry| entry.is_live(now));
                if (1..=ENTRIES_PER_DELEGATION_MAX).contains(&one.entry_ids.len()) {
                    self.delegations.push(id, one);
                }
            }
        }
        self.end_delegations_without_role(now);
    }

    /// Removes delegations that are no longer covered by any of the user's roles, so that granting a role later does
    /// not revive them.
    pub(crate) fn end_delegations_without_role(&mut self, now: Timestamp) {
        for id in self.delegations.people() {
            self.end_own_delegations_without_role(&id, now);
        }
    }

    pub(crate) fn end_own_delegations_without_role(&mut self, id: &OperatorId, now: Timestamp) {
        if self.format_version() < FORMAT_GUARDS || self.delegations.of_operator(id).is_empty() {
            return;
        }
        let reach = self.delegable_scopes(id, now);
        self.delegations
            .retain(id, |one| reach.contains_id(&one.program));
    }

    fn delegable_scopes(&self, id: &OperatorId, now: Timestamp) -> PermittedScopes {
        let domain = self.trust_domain();
        let roles = domain.map(|domain| self.roles_by_id(&SpiffeId::operator_id(domain, id), now));
        let roles = roles.unwrap_or_default();
        roles.scopes_for(Permission::RegisterTemporarily)
    }

    fn end_delegation(
        &mut self,
        context: &mut ApplyContext<'_>,
        body: &EndDelegation,
    ) -> Decision<CommandResult> {
        self.check_format(FORMAT_RELEASE_0_3)?;
        let id = self.operators.acting_person(context)?.id;
        let is_meant = |one: &Delegation| match body.audience.as_str() {
            "" => one.program.as_str() == body.program,
            audience => one.is_for(&body.program, audience),
        };
        let ended = self
            .delegations
            .of_operator(&id)
            .iter()
            .filter(|one| is_meant(one));
        let before = Fields::default().list("audience", ended.map(|one| &one.audience));
        if self.delegations.retain(&id, |one| !is_meant(one)) == 0 {
            return Err(CommandRefusal::no_delegation(&body.program));
        }
        let leaf = Leaf {
            change: Some(diff("delegation.end", "", Some(before), None)),
            ..leaf_with_subject(context, "delegation.end", body.program.clone())
        };
        self.append_leaf(context, leaf);
        Ok(CommandResult::default())
    }

    /// Rejects a delegated token unless the user has a live delegation for it and still has a role that covers the
    /// workload.
    pub(crate) fn check_delegation(
        &self,
        now: Timestamp,
        intent: &Intent,
        program: &SpiffeId,
    ) -> Decision<()> {
        if self.is_delegated(now, intent, program).unwrap_or(false) {
            return Ok(());
        }
        let person = &intent.on_behalf_of;
        let detail = format!("{person} has not delegated to {program} for this service");
        Err(CommandRefusal::new(Refusal::NotAuthorized, detail))
    }

    fn is_delegated(&self, now: Timestamp, intent: &Intent, program: &SpiffeId) -> Option<bool> {
        let id = SpiffeId::parse(&intent.on_behalf_of).ok()?;
        let person = self.operator(&id.operator()?)?;
        let entry = match &intent.subject {
            Some(Subject::Entry(subject)) => EntryId::parse(&*subject.id).ok(),
            _ => None,
        };
        let is_asked = |one: &Delegation| {
            let audience = Audience::new([one.audience.as_str()]);
            let hash = audience.map(|audience| audience.sha256().to_vec());
            one.program == *program
                && hash.is_ok_and(|hash| hash == intent.audience_sha256)
                && (one.entry_ids.is_empty()
                    || entry.as_ref().is_some_and(|id| one.entry_ids.contains(id)))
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
    pub(crate) fn prune_delegations(&mut self, now: Timestamp) {
        for id in self.delegations.people() {
            let person = self.operators.get(&id);
            let is_live = |one: &Delegation| person.is_some_and(|person| one.is_live(person, now));
            self.delegations.retain(&id, is_live);
        }
        self.end_delegations_without_role(now);
    }

    /// Returns the users with a live delegation that applies to this entry.
    pub(crate) fn delegators_of(&self, entry: &RegistrationEntry) -> Vec<&OperatorId> {
        if self.format_version() < FORMAT_GUARDS {
            return self.delegators_to(&entry.spiffe_id).collect();
        }
        let is_bound = |one: &Delegation| one.entry_ids.contains(&entry.id);
        let people = self.delegations.by_entry.get(&entry.id);
        people
            .filter(|id| self.live_delegations(id).any(is_bound))
            .collect()
    }

    /// Iterates over the entries to which a live delegation applies, each with its user.
    pub(crate) fn delegated_entries(&self) -> impl Iterator<Item = (&EntryId, &OperatorId)> {
        self.delegations.by_person.keys().flat_map(|id| {
            let entries = self.live_delegations(id).flat_map(|one| {
                let same_id_entries = self.entries.with_spiffe_id(&one.program);
                let unbound = same_id_entries.take_while(|_| one.entry_ids.is_empty());
                one.entry_ids.iter().chain(unbound.map(|entry| &entry.id))
            });
            entries.map(move |entry| (entry, id))
        })
    }

    /// Iterates over the users with a live delegation to this SPIFFE ID.
    pub(crate) fn delegators_to(&self, program: &SpiffeId) -> impl Iterator<Item = &OperatorId> {
        let people = self.delegations.by_person.keys();
        people.filter(move |id| self.live_delegations(id).any(|one| one.program == *program))
    }

    /// Returns the user's delegations that were live as of the last command.
    fn live_delegations(&self, id: &OperatorId) -> impl Iterator<Item = &Delegation> {
        let person = self.operators.get(id);
        let own = self.delegations.of_operator(id).iter();
        own.filter(move |one| person.is_some_and(|person| one.is_live(person, self.now)))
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
        let reach = self.delegable_scopes(id, now);
        let live = own.filter(|one| one.is_live(person, now) && reach.contains_id(&one.program));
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
