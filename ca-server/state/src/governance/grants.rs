//! Stores grants and looks them up by a caller's selectors.
//!
//! No grants exist until governance is enabled, and the first grant is always an admin grant. The last admin grant can
//! be revoked only through the admin socket, so an operator cannot lock everyone out. Roles are enforced in `rights`,
//! and sign-ins are recorded in `operators`.

mod commands;
mod diffs;

use std::collections::BTreeMap;

use mintmark_governance::grant::{Grant, GrantId};
use mintmark_governance::role::OperatorRole;
use mintmark_identity::clock::Timestamp;
use mintmark_identity::selector::{Selector, Selectors};
use mintmark_proto::mintmark::audit::v1::{GrantChange, Leaf};
use mintmark_proto::mintmark::raft::v1::actor::Kind;
use mintmark_proto::mintmark::raft::v1::{
    CommandResult, ConfirmGrant, EnableGovernance, EndGrant, PutGrant,
};
use mintmark_proto::mintmark::state::v1 as wire;
use mintmark_proto::mintmark::state::v1::Snapshot;

use crate::State;
use crate::audit::changes::diff;
use crate::audit::message_sha256;
use crate::core::apply_context::{ApplyContext, leaf_with_subject};
use crate::core::event::Event;
use crate::core::format::{FORMAT_GRANTS, FORMAT_RELEASE_0_3};
use crate::core::multimap::SortedMultimap;
use crate::core::refusals::{CommandRefusal, Decision};
use crate::core::snapshot::SnapshotError;

/// Maximum number of grants per cluster.
pub const GRANTS_MAX: usize = 10_000;

/// Maximum number of expired grants removed per pruning pass, since each removal appends an audit event.
const PRUNED_GRANTS_MAX: usize = 1_000;

#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(crate) struct Grants {
    by_id: BTreeMap<GrantId, Grant>,
    /// Grants are indexed by their first selector only. This is sufficient because a holder must match all of a grant's
    /// selectors.
    by_first: SortedMultimap<Selector, GrantId>,
    /// When governance was enabled.
    governance_enabled_at: Option<Timestamp>,
}

impl Grants {
    pub(crate) fn get(&self, id: &GrantId) -> Option<&Grant> {
        self.by_id.get(id)
    }

    pub(crate) fn iter(&self) -> impl ExactSizeIterator<Item = &Grant> {
        self.by_id.values()
    }

    /// Returns the live grants of a caller with these selectors.
    pub(super) fn held_by(
        &self,
        caller_selectors: &Selectors,
        now: Timestamp,
    ) -> impl Iterator<Item = &Grant> {
        let under_first = caller_selectors
            .iter()
            .flat_map(|first| self.by_first.get(first));
        under_first
            .filter_map(|id| self.by_id.get(id))
            .filter(move |grant| grant.is_live(now) && grant.is_held_by(caller_selectors))
    }

    /// Returns the grants that match these selectors, including those that are overdue or not pruned yet.
    pub(super) fn matching(&self, caller_selectors: &Selectors) -> Vec<&Grant> {
        let firsts = caller_selectors.iter();
        let ids = firsts.flat_map(|first| self.by_first.get(first));
        let grants = ids.filter_map(|id| self.by_id.get(id));
        grants
            .filter(|grant| grant.is_held_by(caller_selectors))
            .collect()
    }

    /// Stores a grant and returns the previous grant, if any.
    fn put(&mut self, grant: Grant) -> Option<Grant> {
        let old = self.remove(&grant.id);
        if let Some(first) = grant.who.first() {
            self.by_first.insert(first, &grant.id);
        }
        self.by_id.insert(grant.id, grant);
        old
    }

    fn remove(&mut self, id: &GrantId) -> Option<Grant> {
        let old = self.by_id.remove(id)?;
        if let Some(first) = old.who.first() {
            self.by_first.remove(first, id);
        }
        Some(old)
    }

    /// Returns true if removing this grant would leave the cluster without an admin, either now or at any time before
    /// the grant expires.
    fn is_last_admin(&self, grant: &Grant, now: Timestamp) -> bool {
        let admits = |one: &Grant| one.role == OperatorRole::Admin && one.is_live(now);
        let mut others = self.iter().filter(|one| one.id != grant.id);
        admits(grant) && !others.any(|one| admits(one) && one.outlasts(grant))
    }

    pub(crate) fn decode(snapshot: &Snapshot) -> Result<Self, SnapshotError> {
        let mut decoded = Self {
            governance_enabled_at: (snapshot.governed_since_ms != 0)
                .then(|| Timestamp::from_unix_millis(snapshot.governed_since_ms)),
            ..Self::default()
        };
        for wire in &snapshot.grants {
            let grant = Grant::try_from(wire).map_err(|_| SnapshotError::InvalidRecord("grant"))?;
            let checked = grant.validate();
            checked.map_err(|_| SnapshotError::InvalidRecord("grant"))?;
            decoded.put(grant);
        }
        Ok(decoded)
    }

    /// Refuses to remove the last admin grant, except through the admin socket.
    fn check_admins_left(&self, context: &ApplyContext<'_>, grant: &Grant) -> Decision<()> {
        if context.actor.kind() == Kind::Local || !self.is_last_admin(grant, context.now) {
            return Ok(());
        }
        Err(CommandRefusal::last_admin())
    }
}

impl State {
    fn enable_governance(
        &mut self,
        context: &mut ApplyContext<'_>,
        body: &EnableGovernance,
    ) -> Decision<CommandResult> {
        self.check_format(FORMAT_GRANTS)?;
        if self.grants.governance_enabled_at.is_some() {
            return Err(CommandRefusal::governance_enabled());
        }
        let mut first = self.acceptable_grant(context, body.first.as_ref())?;
        if first.role != OperatorRole::Admin {
            return Err(CommandRefusal::invalid(
                "the first grant must be an admin's",
            ));
        }
        first.created_at = context.now;
        self.grants.governance_enabled_at = Some(context.now);
        self.store_grant(context, "governance.enable", first);
        Ok(CommandResult::default())
    }

    fn put_grant(
        &mut self,
        context: &mut ApplyContext<'_>,
        body: &PutGrant,
    ) -> Decision<CommandResult> {
        self.check_governance_enabled()?;
        let mut grant = self.acceptable_grant(context, body.grant.as_ref())?;
        let old = self.grants.get(&grant.id);
        if old.is_none() && self.grants.by_id.len() >= GRANTS_MAX {
            return Err(CommandRefusal::grants_full(GRANTS_MAX));
        }
        let keeps = |old: &Grant| {
            grant.role == OperatorRole::Admin && grant.who == old.who && grant.outlasts(old)
        };
        if let Some(old) = old.filter(|old| !keeps(old)) {
            self.grants.check_admins_left(context, old)?;
        }
        grant.created_at = old.map_or(context.now, |old| old.created_at);
        if let Some(old) = old.filter(|_| self.format_version() >= FORMAT_RELEASE_0_3) {
            self.approvals.record_grant_change(old, &grant, context.now);
        }
        let action = match old {
            Some(_) => "grant.update",
            None => "grant.create",
        };
        self.store_grant(context, action, grant);
        Ok(CommandResult::default())
    }

    fn end_grant(
        &mut self,
        context: &mut ApplyContext<'_>,
        body: &EndGrant,
    ) -> Decision<CommandResult> {
        self.check_governance_enabled()?;
        let id = body.id.parse::<GrantId>();
        let id = id.map_err(|error| CommandRefusal::invalid(error.to_string()))?;
        let Some(grant) = self.grants.get(&id) else {
            return Err(CommandRefusal::no_grant(id));
        };
        self.grants.check_admins_left(context, grant)?;
        self.drop_grant(context, &id, "");
        self.end_delegations_without_role(context.now);
        Ok(CommandResult::default())
    }

    /// Confirms a reviewed grant until its next review. A grant that was revoked concurrently is not restored.
    fn confirm_grant(
        &mut self,
        context: &mut ApplyContext<'_>,
        body: &ConfirmGrant,
    ) -> Decision<CommandResult> {
        self.check_format(FORMAT_RELEASE_0_3)?;
        self.check_governance_enabled()?;
        let id = body.id.parse::<GrantId>();
        let id = id.map_err(|error| CommandRefusal::invalid(error.to_string()))?;
        let Some(old) = self.grants.get(&id) else {
            return Err(CommandRefusal::no_grant(id));
        };
        if old.until.is_some_and(|end| end <= context.now) {
            return Err(CommandRefusal::grant_over(id));
        }
        let (action, new) = confirmed_grant(old, body);
        if !new.is_live(context.now) {
            return Err(CommandRefusal::invalid("the next review must be after now"));
        }
        if !new.outlasts(old) {
            self.grants.check_admins_left(context, old)?;
        }
        self.approvals.record_grant_change(old, &new, context.now);
        self.store_grant(context, action, new);
        Ok(CommandResult::default())
    }

    /// Removes expired grants. A grant with an overdue review is kept so that it can still be confirmed.
    pub(crate) fn prune_grants(&mut self, context: &mut ApplyContext<'_>) {
        let has_ended = |grant: &&Grant| grant.until.is_some_and(|end| end <= context.now);
        let ended = self.grants.iter().filter(has_ended).map(|grant| grant.id);
        for id in ended.take(PRUNED_GRANTS_MAX).collect::<Vec<_>>() {
            self.drop_grant(context, &id, "expired");
        }
    }

    /// Parses and validates a grant.
    fn acceptable_grant(
        &self,
        context: &ApplyContext<'_>,
        wire: Option<&wire::Grant>,
    ) -> Decision<Grant> {
        let wire = wire.ok_or_else(|| CommandRefusal::invalid("the command has no grant"))?;
        let grant =
            Grant::try_from(wire).map_err(|error| CommandRefusal::invalid(error.full_message()))?;
        let checked = grant.validate();
        checked.map_err(|error| CommandRefusal::invalid(error.to_string()))?;
        let domain = self.require_trust_domain()?;
        if let Some(id) = grant
            .holder_spiffe_ids()
            .find(|id| !id.is_member_of(domain))
        {
            let detail = format!("{id} is not in trust domain {domain}");
            return Err(CommandRefusal::invalid(detail));
        }
        if !grant.is_live(context.now) {
            return Err(CommandRefusal::invalid(
                "the grant would have ended already",
            ));
        }
        Ok(grant)
    }

    fn store_grant(&mut self, context: &mut ApplyContext<'_>, action: &str, grant: Grant) {
        let leaf = grant_leaf(context, action, &grant);
        // Also run this before storing the grant, so that a new grant cannot revive a delegation whose role has lapsed.
        self.end_delegations_without_role(context.now);
        self.grants.put(grant);
        context.emit(Event::PrivilegesChanged);
        self.end_delegations_without_role(context.now);
        self.append_leaf(context, leaf);
    }

    fn drop_grant(&mut self, context: &mut ApplyContext<'_>, id: &GrantId, reason: &str) {
        self.approvals.forget_grant(id);
        if let Some(old) = self.grants.remove(id) {
            context.emit(Event::PrivilegesChanged);
            let before = self.operators.grant_fields(&wire::Grant::from(&old));
            let leaf = Leaf {
                reason: reason.to_owned(),
                change: Some(diff("grant.end", "", Some(before), None)),
                ..grant_leaf(context, "grant.end", &old)
            };
            self.append_leaf(context, leaf);
        }
    }

    pub(crate) fn check_governance_enabled(&self) -> Decision<()> {
        self.check_format(FORMAT_GRANTS)?;
        if self.grants.governance_enabled_at.is_some() {
            return Ok(());
        }
        Err(CommandRefusal::not_governed())
    }
}

/// Returns the audit action and the resulting grant for a confirmation. Setting the first review date, or an earlier
/// date, shortens the grant. Such a change is logged as an update, so that it is replayed after a restore.
fn confirmed_grant(old: &Grant, body: &ConfirmGrant) -> (&'static str, Grant) {
    let new = Grant {
        review_by: Some(Timestamp::from_unix_millis(body.review_by_ms)),
        ..old.clone()
    };
    match new.outlasts(old) {
        true => ("grant.confirm", new),
        false => ("grant.update", new),
    }
}

fn grant_leaf(context: &ApplyContext<'_>, action: &str, grant: &Grant) -> Leaf {
    let wire = wire::Grant::from(grant);
    Leaf {
        grant: Some(GrantChange {
            role: grant.role.name().to_owned(),
            grant_sha256: message_sha256(&wire),
            scope: wire.scope,
            until_ms: wire.until_ms,
            review_by_ms: wire.review_by_ms,
        }),
        ..leaf_with_subject(context, action, grant_leaf_subject(&wire.id))
    }
}

pub(crate) fn grant_leaf_subject(id: &str) -> String {
    format!("grant/{id}")
}

/// Read access to grants.
impl State {
    /// Returns the time at which governance was enabled, or `None` if it is not enabled, in which case there are no
    /// grants.
    #[must_use]
    pub fn governance_enabled_at(&self) -> Option<Timestamp> {
        self.grants.governance_enabled_at
    }

    /// Returns the grant with this ID.
    #[must_use]
    pub fn grant(&self, id: &GrantId) -> Option<&Grant> {
        self.grants.get(id)
    }

    /// Iterates over all grants, ordered by ID.
    pub fn grants(&self) -> impl ExactSizeIterator<Item = &Grant> {
        self.grants.iter()
    }
}
