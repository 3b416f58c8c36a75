//! Computes a command's changes for each consumer: the site policy, approvers and the audit log.

use std::collections::BTreeSet;

use mintmark_governance::approval::RequestId;
use mintmark_governance::grant::Grant;
use mintmark_identity::entry::RegistrationEntry;
use mintmark_identity::spiffe_id::SpiffeId;
use mintmark_proto::mintmark::approval::v1::action_request::State as RequestState;
use mintmark_proto::mintmark::approval::v1::{ActionRequest, AllowOnce};
use mintmark_proto::mintmark::audit::v1::{Change, ChangeList};
use mintmark_proto::mintmark::raft::v1::Actor;
use mintmark_proto::mintmark::raft::v1::command::Body;
use prost::Message as _;

use super::allowed::allowed_action;
use super::execution::requester;
use super::{audit_action_and_subject, decode_action, is_remote};
use crate::State;
use crate::audit::changes::{
    LEADS_TO, LEADS_TO_TRUNCATED, PRIVILEGES, REACHED_BY, SECRETS, entry_from_fields, is_relation,
    values_after,
};
use crate::core::apply_context::ApplyContext;
use crate::core::command::reviewed;
use crate::core::event::Event;
use crate::core::format::{FORMAT_FUTURE_NODES, FORMAT_GUARDS};
use crate::governance::grants::Grants;
use crate::governance::privilege::Holder;
use crate::governance::privilege::future_nodes::ReturningNode;
use crate::governance::privilege::relations::Budget;

impl Grants {
    fn requested_grant(&self, action: &Body) -> Option<Grant> {
        match action {
            Body::PutGrant(body) => body.grant.as_ref()?.try_into().ok(),
            Body::ConfirmGrant(body) => self.get(&body.id.parse().ok()?).cloned(),
            _ => None,
        }
    }

    /// Returns the SPIFFE IDs to which an action grants a role or the `admin` or `downstream` flag.
    fn promoted_ids(&self, action: &Body) -> Vec<SpiffeId> {
        let entries: Vec<_> = match action {
            Body::CreateEntries(body) => body.entries.iter().collect(),
            Body::UpdateEntries(body) => body.updates.iter().flat_map(|one| &one.entry).collect(),
            _ => Vec::new(),
        };
        let marked = entries
            .into_iter()
            .filter(|one| one.admin || one.downstream);
        let mut ids: Vec<_> = marked
            .filter_map(|one| SpiffeId::parse(&one.spiffe_id).ok())
            .collect();
        if let Some(grant) = self.requested_grant(action) {
            // No entry can have an operator's ID.
            ids.extend(
                grant
                    .holder_spiffe_ids()
                    .filter(|id| id.operator().is_none()),
            );
        }
        ids
    }
}

impl State {
    /// Returns what a command would change. This is the input to the site policy.
    #[must_use]
    pub fn changes_of(&self, actor: &Actor, body: &Body) -> Vec<Change> {
        let changes = reviewed(body).map(|command| command.changes(self, actor));
        let mut changes = changes.unwrap_or_default();
        if is_remote(actor) && self.format_version() >= FORMAT_FUTURE_NODES {
            self.add_future_nodes(&mut changes, body);
        }
        for change in &mut changes {
            self.tokens.withhold_tokens(change);
        }
        changes
    }

    /// Lists the future nodes of each change that leads to a privilege or defines a node alias. Other entries are
    /// skipped, because each of them would repeat its parent's list in the audit log.
    fn add_future_nodes(&self, changes: &mut [Change], body: &Body) {
        let (grant, mut budget) = (self.grants.requested_grant(body), Budget::default());
        let mut bytes = 0;
        for change in changes {
            let mut gains = [PRIVILEGES, SECRETS, LEADS_TO_TRUNCATED].into_iter();
            let is_privileged = gains.any(|field| !values_after(change, field).is_empty());
            let entry = changed_entry(change).filter(|one| {
                is_privileged || one.admin || one.downstream || one.parent_id.is_server()
            });
            if entry.is_some() || grant.is_some() {
                let nodes = self.future_nodes_of(entry.as_slice(), grant.as_ref(), &mut budget);
                change.fields.extend(nodes.to_field(&mut bytes));
            }
        }
    }

    /// Returns the changes that the audit events of a command must record, if it is accepted.
    pub(crate) fn changes_for_audit(&self, context: &ApplyContext<'_>, body: &Body) -> Vec<Change> {
        if self.format_version() < FORMAT_GUARDS {
            return Vec::new();
        }
        let actor = context.actor;
        let mut changes = self.changes_of(actor, body);
        // Use the fields from the request, because the policy was evaluated against the state at the time of the
        // request.
        let request = context
            .approval
            .and_then(|one| self.action_request(&one.request));
        for (change, judged) in changes
            .iter_mut()
            .zip(request.map(signed_changes).unwrap_or_default())
        {
            if change.action == judged.action {
                change.fields = judged.fields;
            }
        }
        if is_remote(actor) && !changes.is_empty() && self.is_governed_by_policy(body) {
            // The policy evaluates a restore confirmation as a whole, rather than the individual revocations that it
            // replays.
            let action = allowed_action(actor);
            let judged = action.is_some().then_some(AllowOnce { action });
            let judged = judged.as_ref().map(|one| audit_action_and_subject(one).0);
            for change in &mut changes {
                change.governed = judged.is_none_or(|action| action == change.action);
            }
        }
        changes.retain(|change| change.governed || !change.fields.is_empty());
        changes
    }

    /// Returns the changes that approvers review and sign. Approving an identity also approves everyone who can obtain
    /// it, so these parties are listed in a final item that has no action.
    pub(super) fn changes_for_approvers(&self, actor: &Actor, action: &Body) -> ChangeList {
        if self.format_version() < FORMAT_GUARDS {
            return ChangeList::default();
        }
        let mut changes = self.changes_of(actor, action);
        let entries = changed_entries(&changes);
        let grant = self.grants.requested_grant(action);
        if !entries.is_empty() || grant.is_some() {
            changes.push(Change {
                fields: self
                    .sources_of(&entries, grant.as_ref())
                    .into_iter()
                    .collect(),
                ..Change::default()
            });
        }
        ChangeList { changes }
    }

    /// Returns true if the action's current effects do not exceed what the approvers reviewed.
    ///
    /// The sets of sources, secrets and privileges may shrink. The set of identities that have none of these may also
    /// grow, because workloads are routinely added and removed on every node, and each is checked when its own entry is
    /// created.
    pub(super) fn is_as_approved(&self, request: &ActionRequest, action: &Body) -> bool {
        // Requests from before format 7 have no diff.
        if request.changes.is_empty() {
            return true;
        }
        let signed = signed_changes(request);
        let current = self
            .changes_for_approvers(&requester(request), action)
            .changes;
        let is_covered = |(now, then): (&Change, &Change)| {
            let own = |change: &Change| {
                let fields = change.fields.iter().filter(|one| !is_relation(&one.field));
                fields.cloned().collect::<Vec<_>>()
            };
            // The last item covers the sources of all changes, and also exists in requests from format 7.
            let may_grow =
                |field: &str| field == LEADS_TO || field == REACHED_BY && !now.action.is_empty();
            let mut relations = now
                .fields
                .iter()
                .filter(|one| is_relation(&one.field) && !may_grow(&one.field));
            (&now.action, &now.subject, own(now)) == (&then.action, &then.subject, own(then))
                && relations.all(|field| {
                    let seen = values_after(then, &field.field);
                    field.unchanged.iter().all(|value| seen.contains(value))
                })
        };
        signed.len() == current.len() && current.iter().zip(&signed).all(is_covered)
    }

    /// Voids open requests that grant an identity a role or a privileged flag as soon as a command creates a new way to
    /// obtain that identity. Checking at the last approval would be too late, because the entry could be deleted by
    /// then while its SVID would still receive the role.
    pub(crate) fn void_requests_reached_anew(&mut self, context: &mut ApplyContext<'_>) {
        let changed = context.events.iter().filter_map(|event| match event {
            Event::EntryChanged(id) => self.entry(id),
            _ => None,
        });
        let mut changed = changed.peekable();
        if self.format_version() < FORMAT_GUARDS || changed.peek().is_none() {
            return;
        }
        let open = self.approvals.requests.iter();
        let open = open.filter(|(_, one)| one.state() == RequestState::Open);
        let open = open.filter_map(|(id, one)| Some((*id, one, decode_action(&one.action)?)));
        let open =
            open.map(|(id, one, action)| (id, one, self.grants.promoted_ids(&action), action));
        let open: Vec<_> = open.filter(|(_, _, ids, _)| !ids.is_empty()).collect();
        if open.is_empty() {
            return;
        }
        let (mut budget, mut reached) = (Budget::default(), BTreeSet::new());
        let mut gains = changed.flat_map(|one| self.gains_of(Holder::Identity(&one.spiffe_id)));
        let is_complete = gains.all(|gain| {
            reached.extend(gain.id);
            budget.spend(1)
        });
        drop(gains);
        let affected = open.into_iter().filter(|(_, request, ids, action)| {
            (!is_complete || ids.iter().any(|id| reached.contains(id)))
                && !self.is_as_approved(request, action)
        });
        let affected: Vec<RequestId> = affected.map(|(id, ..)| id).collect();
        self.void_requests(context, affected);
    }

    /// Voids the open requests whose access more nodes can obtain, after a command has allowed nodes to attest.
    /// Approvers do not see bans or used identity documents, so a `returning` node voids every request that it reaches.
    pub(crate) fn void_requests_with_new_nodes(
        &mut self,
        context: &mut ApplyContext<'_>,
        returning: Option<ReturningNode<'_>>,
    ) {
        if self.format_version() < FORMAT_FUTURE_NODES {
            return;
        }
        let mut affected = Vec::new();
        for (id, request) in &self.approvals.requests {
            let is_open = request.state() == RequestState::Open;
            let Some(action) = decode_action(&request.action).filter(|_| is_open) else {
                continue;
            };
            let entries = changed_entries(&signed_changes(request));
            let grant = self.grants.requested_grant(&action);
            let is_affected = match returning {
                _ if entries.is_empty() && grant.is_none() => false,
                Some(node) => self
                    .future_nodes_of(&entries, grant.as_ref(), &mut Budget::unlimited())
                    .include(node),
                None => !self.is_as_approved(request, &action),
            };
            affected.extend(is_affected.then_some(*id));
        }
        self.void_requests(context, affected);
    }

    fn void_requests(&mut self, context: &mut ApplyContext<'_>, affected: Vec<RequestId>) {
        // These audit events must not refer to the approval that this command used.
        let approval = context.approval.take();
        for id in affected {
            self.void_request(context, &id);
        }
        context.approval = approval;
    }
}

fn changed_entry(change: &Change) -> Option<RegistrationEntry> {
    RegistrationEntry::try_from(&entry_from_fields(change, values_after)?).ok()
}

fn changed_entries(changes: &[Change]) -> Vec<RegistrationEntry> {
    changes.iter().filter_map(changed_entry).collect()
}

fn signed_changes(request: &ActionRequest) -> Vec<Change> {
    let list = ChangeList::decode(&*request.changes);
    list.unwrap_or_default().changes
}
