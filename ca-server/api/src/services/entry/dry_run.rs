//! Dry runs of entry changes and any accompanying changes to other objects.
//!
//! A dry run applies the same validation, policy and `apply()` rules as a real change, but to a copy of the state.

mod other_changes;

use std::collections::BTreeMap;
use std::sync::Arc;

use mintmark_access::site_policy::PolicyVerdict;
use mintmark_access::{Caller, Permit};
use mintmark_governance::role::Permission;
use mintmark_proto::convert::entry::default_update_mask;
use mintmark_proto::mintmark::cluster::v1::check_entries_request::Step;
use mintmark_proto::mintmark::cluster::v1::check_entries_response as response;
use mintmark_proto::mintmark::cluster::v1::other_change::Stage;
use mintmark_proto::mintmark::cluster::v1::{CheckEntriesRequest, CheckEntriesResponse};
use mintmark_proto::mintmark::raft::v1::actor::Kind;
use mintmark_proto::mintmark::raft::v1::command::Body;
use mintmark_proto::mintmark::raft::v1::{
    Actor, CreateEntries, DeleteEntries, ItemResult, Refusal, UpdateEntries,
};
use mintmark_proto::mintmark::state::v1::Entry;
use mintmark_proto::spire::types;
use mintmark_state::State;
use prost::Message;

use self::other_changes::OtherChanges;
use super::batch::{EntryIdSource, ItemOutcome, check_batch_size, merge, parts, sort};
use super::{EntryService, parse_id};
use crate::request::error::ApiError;
use crate::request::query_limiter::QuerySlot;
use crate::request::{RequestGuard, check_accepted};

/// Maximum number of parents whose agents are returned.
const PARENTS_MAX: usize = 64;
const REMAINING_PUTS: Step = Step {
    create: u32::MAX,
    update: u32::MAX,
    delete: 0,
};

impl EntryService {
    /// Returns the results that the batch methods would return. `agents_of` finds the agents that would serve an entry.
    pub(in crate::services) async fn dry_run(
        &self,
        caller: &Caller,
        permit: &Permit,
        request: &CheckEntriesRequest,
        agents_of: impl Fn(&State, &Entry) -> Option<Vec<String>> + Send,
    ) -> Result<CheckEntriesResponse, ApiError> {
        let counts = [
            request.create.len(),
            request.update.len(),
            request.delete.len(),
            request.others.len(),
            request.steps.len(),
        ];
        counts.into_iter().try_for_each(check_batch_size)?;
        let separately = request.separately;
        let mut rehearsal = Rehearsal::new(&self.0, caller, permit).await;
        let mut other_results = vec![response::Result::default(); request.others.len()];
        let mut others = OtherChanges {
            changes: &request.others,
            results: &mut other_results,
            caller,
            permit,
        };
        Box::pin(others.try_stage(Stage::First, &[], &mut rehearsal)).await;
        let ids = EntryIdSource {
            now: self.0.host.clock.now(),
            entropy: self.0.host.entropy.as_ref(),
            idempotency_key: None,
            prefix: "",
        };
        let created = request.create.iter().enumerate().map(|(position, bytes)| {
            let entry = self.requested(permit, &decode(bytes)?, || ids.id_at(position))?;
            Ok((&entry).into())
        });
        let mut created = Vec::from_iter(created).into_iter();
        let updated = request.update.iter().map(|bytes| {
            let update = decode(bytes)?;
            self.updated(permit, &update, Some(&default_update_mask(&update)))
        });
        let mut updated = Vec::from_iter(updated).into_iter();
        let deleted = request
            .delete
            .iter()
            .map(|id| parse_id(id).map(|id| id.to_string()));
        let mut deleted = Vec::from_iter(deleted).into_iter();
        let create = |entries| Body::CreateEntries(CreateEntries { entries });
        let update = |updates| Body::UpdateEntries(UpdateEntries { updates });
        let delete = |ids| Body::DeleteEntries(DeleteEntries { ids });
        let (mut outcomes, mut updates, mut deletions) = (Vec::new(), Vec::new(), Vec::new());
        for step in request.steps.iter().chain([&REMAINING_PUTS]) {
            let items = created.by_ref().take(step.create as usize).collect();
            outcomes.extend(rehearsal.try_items(items, separately, create).await?);
            let items = updated.by_ref().take(step.update as usize).collect();
            updates.extend(rehearsal.try_items(items, separately, update).await?);
            let items = deleted.by_ref().take(step.delete as usize).collect();
            deletions.extend(rehearsal.try_items(items, false, delete).await?);
        }
        outcomes.extend(updates);
        let accepted = Vec::from_iter(outcomes.iter().filter_map(|(outcome, _)| match outcome {
            ItemOutcome::Decided(item) if item.refusal() == Refusal::Unspecified => {
                item.entry.as_ref()
            }
            _ => None,
        }));
        Box::pin(others.try_stage(Stage::AfterUpdates, &accepted, &mut rehearsal)).await;
        deletions.extend(
            rehearsal
                .try_items(deleted.collect(), false, delete)
                .await?,
        );
        Box::pin(others.try_stage(Stage::Last, &[], &mut rehearsal)).await;

        Ok(CheckEntriesResponse {
            results: outcomes.iter().chain(&deletions).map(to_wire).collect(),
            other_results,
            parents: rehearsal.parents_of(&accepted, agents_of),
            needs_approval: rehearsal.needs_approval,
            is_read_only: rehearsal.is_read_only,
        })
    }
}

fn to_wire((outcome, needs_approval): &(ItemOutcome, Option<bool>)) -> response::Result {
    let types::Status { code, message } = outcome.status();
    response::Result {
        code,
        message,
        needs_approval: *needs_approval,
    }
}

fn decode(bytes: &[u8]) -> Result<types::Entry, ApiError> {
    types::Entry::decode(bytes).map_err(|error| ApiError::invalid("entry", error))
}

/// A command that the policy allows.
struct AdmittedCommand {
    actor: Actor,
    body: Body,
    needs_approval: bool,
}

struct Rehearsal<'a> {
    guard: &'a RequestGuard,
    /// Held for the whole dry run, to limit each caller to one copy of the state at a time.
    slot: QuerySlot,
    state: State,
    actor: Actor,
    needs_approval: bool,
    is_read_only: bool,
}

impl<'a> Rehearsal<'a> {
    async fn new(guard: &'a RequestGuard, caller: &Caller, permit: &Permit) -> Self {
        let mut slot = guard.acquire_query_slot(caller).await;
        let state = guard.copy_state(&mut slot).await;
        // An auditor who is reviewing a change needs to know whether it is valid, so a permission error would not be
        // useful.
        let is_read_only = permit.view(&state).is_unrestricted()
            && [Permission::RegisterTemporarily, Permission::RevokeAccess]
                .into_iter()
                .all(|one| permit.permitted_scopes(&state, one).is_nowhere());
        let mut actor = permit.proposer().actor;
        if is_read_only {
            actor = Actor {
                kind: Kind::Local.into(),
                ..Actor::default()
            };
        }
        Self {
            guard,
            slot,
            state,
            actor,
            needs_approval: false,
            is_read_only,
        }
    }

    /// Returns the outcome of each item and, if the item got that far, whether it needs approval.
    async fn try_items<T: Message + Clone>(
        &mut self,
        items: Vec<Result<T, ApiError>>,
        separately: bool,
        body: impl Fn(Vec<T>) -> Body + Send,
    ) -> Result<Vec<(ItemOutcome, Option<bool>)>, ApiError> {
        let (acceptable, places) = sort(items);
        let (mut decided, mut approvals) = (Vec::new(), Vec::new());
        for part in parts(acceptable) {
            let size = if separately { 1 } else { part.len() };
            // An evaluation starts a process, so it covers the whole part. Each entry is one event.
            let whole = body(part.clone());
            let verdicts = self.policy_verdicts(&whole).await;
            let (mut verdicts, mut commands) = (verdicts.chunks(size), Vec::new());
            // As in a real batch, all items are admitted before the first one changes the state.
            for items in part.chunks(size) {
                let verdicts = verdicts.next().unwrap_or_default();
                commands.push(self.admit(body(items.to_vec()), verdicts));
                tokio::task::yield_now().await;
            }
            for command in commands {
                let needs_approval = command.as_ref().ok().map(|one| one.needs_approval);
                match command.and_then(|one| self.apply(&one)) {
                    Ok(items) => {
                        decided.extend(items.into_iter().map(Box::new).map(ItemOutcome::Decided))
                    }
                    Err(error) => {
                        let error = Arc::new(error);
                        decided.extend((0..size).map(|_| ItemOutcome::Failed(Arc::clone(&error))));
                    }
                }
                approvals.resize(decided.len(), needs_approval);
                tokio::task::yield_now().await;
            }
        }
        let mut approvals = approvals.into_iter();
        let approvals = Vec::from_iter(places.iter().map(|error| match error {
            Some(_) => None,
            None => approvals.next().flatten(),
        }));
        Ok(merge(places, decided)?.into_iter().zip(approvals).collect())
    }

    fn parents_of(
        &mut self,
        entries: &[&Entry],
        agents_of: impl Fn(&State, &Entry) -> Option<Vec<String>>,
    ) -> Vec<response::Parent> {
        let by_parent = BTreeMap::from_iter(entries.iter().map(|entry| (&entry.parent_id, *entry)));
        let parents = by_parent
            .into_iter()
            .take(PARENTS_MAX)
            .filter_map(|(id, entry)| {
                let agents = self.slot.run_timed(|| agents_of(&self.state, entry))?;
                Some(response::Parent {
                    id: id.clone(),
                    agents,
                })
            });
        parents.collect()
    }

    async fn policy_verdicts(&self, body: &Body) -> Vec<PolicyVerdict> {
        let guard = self.guard;
        Box::pin(guard.preview_site_policy(&self.actor, body, &self.state)).await
    }

    fn admit(
        &mut self,
        body: Body,
        verdicts: &[PolicyVerdict],
    ) -> Result<AdmittedCommand, ApiError> {
        let (state, mut actor) = (&self.state, self.actor.clone());
        if !verdicts.is_empty() {
            actor.policy_revision = state.policy().revision;
            actor.policy_approvals = self.guard.required_approvals(verdicts)?;
            self.guard.check_can_await_approval(&actor, &body)?;
        }
        let now = self.guard.host.clock.now();
        if let Some(format) = state.format_for_guards(&actor, &body, now) {
            self.guard.check_cluster_format(format)?;
        }
        Ok(AdmittedCommand {
            needs_approval: self.slot.run_timed(|| state.needs_approval(&actor, &body)),
            actor,
            body,
        })
    }

    fn apply(&mut self, command: &AdmittedCommand) -> Result<Vec<ItemResult>, ApiError> {
        let now = self.guard.host.clock.now();
        let result = self
            .slot
            .run_timed(|| self.state.rehearse(&command.actor, &command.body, now));
        check_accepted(&result)?;
        self.needs_approval |= command.needs_approval;
        Ok(result.items)
    }
}
