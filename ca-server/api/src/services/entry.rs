//! SPIRE's `Entry` service.
//!
//! A batch returns one result per item, in order, and an invalid item does not affect the others. An agent can read
//! exactly the entries that it is authorized to serve. The rules for entries are in `mintmark_identity::entry` and
//! `mintmark_state::entries`.

mod batch;
mod dry_run;
mod filter;
mod sync;

use std::sync::Arc;

use mintmark_access::{Action, Caller, Permit};
use mintmark_identity::clock::Timestamp;
use mintmark_identity::entry::{EntryId, RegistrationEntry};
use mintmark_proto::convert::entry::{
    apply_entry_update, entry_from_create_request, entry_to_spire, parse_requested_id,
};
use mintmark_proto::header::{EntryOrigin, ORIGIN_HEADER};
use mintmark_proto::mintmark::raft::v1::actor::Source;
use mintmark_proto::mintmark::raft::v1::{
    CreateEntries, DeleteEntries, Refusal, UpdateEntries, command, update_entries,
};
use mintmark_proto::spire::{entry as wire, types};
use mintmark_queries::certificate_names::check_entry_names;
use mintmark_state::{FORMAT_ENTRY_OWNERS, State};
use tonic::{Request, Response, Status, Streaming};

use self::batch::{EntryIdSource, ItemOutcome, check_batch_size};
use self::filter::EntryFilter;
use super::filter::PageRequest;
use crate::request::error::{ApiError, missing_agent_error};
use crate::request::stream_caller::StreamCaller;
use crate::request::{RequestGuard, parse_idempotency_key};

/// Maximum number of attempts for an update that conflicts with concurrent changes to the same entry.
const ATTEMPTS: u32 = 4;

/// Implements SPIRE's `Entry` service.
#[derive(Debug, Clone)]
pub struct EntryService(pub RequestGuard);

impl wire::entry_server::Entry for EntryService {
    async fn count_entries(
        &self,
        request: Request<wire::CountEntriesRequest>,
    ) -> Result<Response<wire::CountEntriesResponse>, Status> {
        let (caller, permit) = self.0.authorize(&request, Action::CountEntries).await?;
        let filter = EntryFilter::from_count_request(request.get_ref().filter.as_ref())?;
        let mut count = 0_usize;
        self.find(&caller, &permit, &filter, None, |_, found| {
            count = count.saturating_add(found.len());
            true
        })
        .await;
        let count = i32::try_from(count).unwrap_or(i32::MAX);
        Ok(Response::new(wire::CountEntriesResponse { count }))
    }

    async fn list_entries(
        &self,
        request: Request<wire::ListEntriesRequest>,
    ) -> Result<Response<wire::ListEntriesResponse>, Status> {
        let (caller, permit) = self.0.authorize(&request, Action::ListEntries).await?;
        let request = request.get_ref();
        let filter = EntryFilter::from_list_request(request.filter.as_ref())?;
        let page = PageRequest::from_wire(request.page_size, &request.page_token)?;
        let after = (!page.after.is_empty())
            .then(|| EntryId::parse(&page.after))
            .transpose();
        let after = after.map_err(|error| ApiError::invalid("page_token", error))?;
        // Fetch one extra entry to find out whether there is a next page.
        let wanted = page.size.saturating_add(1);
        let mut found: Vec<Arc<RegistrationEntry>> = Vec::new();
        self.find(&caller, &permit, &filter, after, |state, entries| {
            let entries = entries.iter().take(wanted.saturating_sub(found.len()));
            found.extend(entries.filter_map(|entry| state.entry_arc(&entry.id)));
            found.len() < wanted
        })
        .await;
        let mask = request.output_mask.as_ref();
        let found = found.iter().map(Arc::as_ref);
        let (entries, next_page_token) = page.take_page(found, |entry| entry.id.as_str());
        let entries = entries.into_iter().map(|entry| entry_to_spire(entry, mask));
        Ok(Response::new(wire::ListEntriesResponse {
            entries: entries.collect(),
            next_page_token,
        }))
    }

    async fn get_entry(
        &self,
        request: Request<wire::GetEntryRequest>,
    ) -> Result<Response<types::Entry>, Status> {
        let (_, permit) = self.0.authorize(&request, Action::GetEntry).await?;
        let request = request.get_ref();
        let id = parse_id(&request.id)?;
        let mask = request.output_mask.as_ref();
        let found = self.0.consensus.read(|state| {
            let entry = permit.view(state).entry(&id);
            entry.map(|entry| entry_to_spire(entry, mask))
        });
        Ok(Response::new(found.ok_or_else(|| no_entry(&id))?))
    }

    async fn batch_create_entry(
        &self,
        request: Request<wire::BatchCreateEntryRequest>,
    ) -> Result<Response<wire::BatchCreateEntryResponse>, Status> {
        let (_, permit) = self.0.authorize(&request, Action::BatchCreateEntry).await?;
        let key = parse_idempotency_key(&request)?;
        let origin = parse_origin(&request)?;
        let request = request.get_ref();
        check_batch_size(request.entries.len())?;
        let ids = EntryIdSource {
            now: self.0.host.clock.now(),
            entropy: self.0.host.entropy.as_ref(),
            idempotency_key: key,
            prefix: &origin.map_or_else(String::new, |origin| origin.entry_id_prefix()),
        };
        let wanted = request.entries.iter().enumerate();
        let asked = wanted.map(|(position, entry)| {
            let entry = self.requested(&permit, entry, || ids.id_at(position))?;
            Ok((&entry).into())
        });
        let body = |entries| command::Body::CreateEntries(CreateEntries { entries });
        let asked = asked.collect();
        let outcomes = self
            .propose_items(&permit.proposer(), key, asked, body)
            .await?;
        let mask = request.output_mask.as_ref();
        let result = |outcome: ItemOutcome| wire::batch_create_entry_response::Result {
            status: Some(outcome.status()),
            entry: outcome.entry(mask),
        };
        let results = outcomes.into_iter().map(result).collect();
        Ok(Response::new(wire::BatchCreateEntryResponse { results }))
    }

    /// Ignores the idempotency key, because the command depends on the current entry and repeating an update has the
    /// same result.
    async fn batch_update_entry(
        &self,
        request: Request<wire::BatchUpdateEntryRequest>,
    ) -> Result<Response<wire::BatchUpdateEntryResponse>, Status> {
        let (_, permit) = self.0.authorize(&request, Action::BatchUpdateEntry).await?;
        let request = request.get_ref();
        check_batch_size(request.entries.len())?;
        let outcomes = self.update(&permit, request).await?;
        let mask = request.output_mask.as_ref();
        let result = |outcome: ItemOutcome| wire::batch_update_entry_response::Result {
            status: Some(outcome.status()),
            entry: outcome.entry(mask),
        };
        let results = outcomes.into_iter().map(result).collect();
        Ok(Response::new(wire::BatchUpdateEntryResponse { results }))
    }

    async fn batch_delete_entry(
        &self,
        request: Request<wire::BatchDeleteEntryRequest>,
    ) -> Result<Response<wire::BatchDeleteEntryResponse>, Status> {
        let (_, permit) = self.0.authorize(&request, Action::BatchDeleteEntry).await?;
        let key = parse_idempotency_key(&request)?;
        let ids = &request.get_ref().ids;
        check_batch_size(ids.len())?;
        let asked = ids
            .iter()
            .map(|id| parse_id(id).map(|id| id.to_string()))
            .collect();
        let body = |ids| command::Body::DeleteEntries(DeleteEntries { ids });
        let outcomes = self
            .propose_items(&permit.proposer(), key, asked, body)
            .await?;
        let result =
            |(outcome, id): (ItemOutcome, &String)| wire::batch_delete_entry_response::Result {
                status: Some(outcome.status()),
                id: id.clone(),
            };
        let results = outcomes.into_iter().zip(ids).map(result).collect();
        Ok(Response::new(wire::BatchDeleteEntryResponse { results }))
    }

    async fn get_authorized_entries(
        &self,
        request: Request<wire::GetAuthorizedEntriesRequest>,
    ) -> Result<Response<wire::GetAuthorizedEntriesResponse>, Status> {
        let (caller, permit) = self
            .0
            .authorize(&request, Action::GetAuthorizedEntries)
            .await?;
        let agent = permit.agent().ok_or_else(missing_agent_error)?;
        self.0.rate_limit_report(&caller)?;
        // The slot is held while the response is built, so that an agent's concurrent calls are served one at a time.
        let mut slot = self.0.acquire_query_slot(&caller).await;
        self.0
            .admission
            .admit_sync(&agent.id)
            .await
            .map_err(ApiError::from)?;
        // The agent may have been banned while it waited.
        let _permit = self
            .0
            .authorize(&request, Action::GetAuthorizedEntries)
            .await?;
        self.0.check_fresh()?;
        let now = self.0.host.clock.now();
        let look =
            |state: &State| slot.run_timed(|| sync::authorized_entries(state, &agent.id, now));
        let entries = self.0.consensus.read(look);
        let mask = request.get_ref().output_mask.as_ref();
        let entries = entries.iter().map(|entry| entry_to_spire(entry, mask));
        Ok(Response::new(wire::GetAuthorizedEntriesResponse {
            entries: entries.collect(),
        }))
    }

    async fn sync_authorized_entries(
        &self,
        request: Request<Streaming<wire::SyncAuthorizedEntriesRequest>>,
    ) -> Result<Response<sync::ResponseStream>, Status> {
        let (caller, permit) = self
            .0
            .authorize(&request, Action::SyncAuthorizedEntries)
            .await?;
        let agent = permit.agent().ok_or_else(missing_agent_error)?.id.clone();
        self.0.rate_limit_report(&caller)?;
        let stream_caller = StreamCaller::from_request(&request, Action::SyncAuthorizedEntries);
        Ok(Response::new(sync::sync_authorized_entries(
            self.0.clone(),
            stream_caller,
            caller,
            agent,
            request.into_inner(),
        )))
    }
}

impl EntryService {
    /// Scans for matching entries in steps, starting after `after`, until `take` returns false.
    async fn find(
        &self,
        caller: &Caller,
        permit: &Permit,
        filter: &EntryFilter,
        mut after: Option<EntryId>,
        mut take: impl FnMut(&State, &[&RegistrationEntry]) -> bool,
    ) {
        loop {
            let step = |state: &State| {
                let view = permit.view(state);
                let filter = filter.clone().with_current_agent_ids(&view);
                let (found, next) = filter.next_matches(&view, after.as_ref());
                (take(state, &found), next)
            };
            let (should_continue, next) = self.0.scan_step(caller, step).await;
            after = next;
            if !should_continue || after.is_none() {
                return;
            }
        }
    }

    fn requested(
        &self,
        permit: &Permit,
        entry: &types::Entry,
        draw: impl FnOnce() -> Result<EntryId, ApiError>,
    ) -> Result<RegistrationEntry, ApiError> {
        let id = match parse_requested_id(entry)? {
            Some(id) => {
                self.check_may_choose(permit)?;
                id
            }
            None => draw()?,
        };
        // The creation time is later taken from the command.
        let mut entry = entry_from_create_request(entry, id, Timestamp::UNIX_EPOCH)?;
        self.validate(&entry)?;
        self.hide_join_tokens(&mut entry);
        self.drop_unsupported_owner(&mut entry);
        self.check_import(permit, &entry)?;
        Ok(entry)
    }

    /// Enforces the import restrictions, which `apply()` does not check in older cluster formats.
    fn check_import(&self, permit: &Permit, entry: &RegistrationEntry) -> Result<(), ApiError> {
        let Some(import) = permit.import() else {
            return Ok(());
        };
        let checked = self.0.consensus.read(|state| {
            // Scoped roles are already subject to these restrictions, and must not learn about identities outside their
            // scope.
            if !permit.view(state).is_unrestricted() {
                return Ok(());
            }
            state.check_limited_entry(Source::Import, import.allow_roles, entry, None)
        });
        checked.map_err(|detail| ApiError::Refused {
            kind: Refusal::OutOfRole,
            detail,
        })
    }

    /// Only callers with unrestricted scope may choose an ID. Otherwise, a scoped caller could probe for IDs outside
    /// its scope.
    fn check_may_choose(&self, permit: &Permit) -> Result<(), ApiError> {
        let sees_all = self
            .0
            .consensus
            .read(|state| permit.view(state).is_unrestricted());
        if sees_all {
            return Ok(());
        }
        let problem = "requires the scope /; omit it";
        Err(ApiError::invalid("id", problem))
    }

    /// Updates entries, retrying those that were changed concurrently.
    async fn update(
        &self,
        permit: &Permit,
        request: &wire::BatchUpdateEntryRequest,
    ) -> Result<Vec<ItemOutcome>, ApiError> {
        let proposer = &permit.proposer();
        let body = |updates| command::Body::UpdateEntries(UpdateEntries { updates });
        let mask = request.input_mask.as_ref();
        if !request
            .entries
            .iter()
            .all(|entry| self.knows(permit, entry, mask))
        {
            // Another server may have acknowledged an entry, or a revision, that has not been applied here yet. Catch
            // up, so that an acknowledged write is never reported as missing.
            let read = self.0.consensus.read_index().await;
            read.map_err(|_| ApiError::StaleState)?;
        }
        let asked = request.entries.iter();
        let asked = asked
            .map(|entry| self.updated(permit, entry, mask))
            .collect();
        let mut outcomes = self.propose_items(proposer, None, asked, body).await?;
        for _ in 1..ATTEMPTS {
            let mut stale: Vec<(&mut ItemOutcome, &types::Entry)> = outcomes
                .iter_mut()
                .zip(&request.entries)
                .filter(|(outcome, _)| outcome.is_stale())
                .collect();
            if stale.is_empty() {
                break;
            }
            let again = stale.iter().map(|(_, entry)| entry);
            let again = again.map(|entry| self.updated(permit, entry, mask));
            let again = self
                .propose_items(proposer, None, again.collect(), body)
                .await;
            // If the retry fails, keep the previous outcomes, so these items are still reported as stale.
            let Ok(decided) = again else { break };
            for ((outcome, _), decided) in stale.iter_mut().zip(decided) {
                **outcome = decided;
            }
        }
        Ok(outcomes)
    }

    /// Returns true if the entry to update exists in the local state, is visible to the caller, and is at or beyond the
    /// caller's revision. Also returns true if the update has no valid ID.
    fn knows(
        &self,
        permit: &Permit,
        update: &types::Entry,
        mask: Option<&types::EntryMask>,
    ) -> bool {
        let is_there = |id| {
            let base_revision = given_revision(update, mask).unwrap_or_default();
            let is_new_enough = |entry: &RegistrationEntry| entry.revision >= base_revision;
            let consensus = &self.0.consensus;
            consensus.read(|state| permit.view(state).entry(&id).is_some_and(is_new_enough))
        };
        parse_id(&update.id).map_or(true, is_there)
    }

    fn updated(
        &self,
        permit: &Permit,
        update: &types::Entry,
        mask: Option<&types::EntryMask>,
    ) -> Result<update_entries::Update, ApiError> {
        let id = parse_id(&update.id)?;
        let current = self.0.consensus.read(|state| {
            permit
                .view(state)
                .entry(&id)
                .and_then(|_| state.entry_arc(&id))
        });
        let current = current.ok_or_else(|| no_entry(&id))?;
        let mut entry = apply_entry_update(&current, update, mask)?;
        self.validate(&entry)?;
        self.hide_join_tokens(&mut entry);
        self.drop_unsupported_owner(&mut entry);
        self.check_given_revision(&entry, &current, given_revision(update, mask))?;
        // If the entry changes before this command is applied, the update is rejected as stale and retried.
        Ok(update_entries::Update {
            expected_revision: current.revision,
            entry: Some((&entry).into()),
        })
    }

    /// Rejects an update that is based on an older revision and would undo later changes. A no-op update is accepted. A
    /// revision that does not exist yet is also accepted, since it must predate a restore or come from another cluster.
    fn check_given_revision(
        &self,
        wanted: &RegistrationEntry,
        current: &RegistrationEntry,
        base_revision: Option<u64>,
    ) -> Result<(), ApiError> {
        let Some(base_revision) =
            base_revision.filter(|base_revision| *base_revision < current.revision)
        else {
            return Ok(());
        };
        let mut same = current.clone();
        self.hide_join_tokens(&mut same);
        if *wanted == same {
            return Ok(());
        }
        Err(ApiError::EntryChanged {
            id: current.id.clone(),
            revision: current.revision,
            base_revision,
        })
    }

    /// Ignores the owner until the upgrade is finished, as older servers do, so that pipelines keep working.
    fn drop_unsupported_owner(&self, entry: &mut RegistrationEntry) {
        if self.0.consensus.read(State::format_version) < FORMAT_ENTRY_OWNERS {
            entry.owner.clear();
        }
    }

    fn hide_join_tokens(&self, entry: &mut RegistrationEntry) {
        self.0.consensus.read(|state| state.hide_join_tokens(entry));
    }

    /// Rejects an entry up front if it is invalid or cannot be signed. No audit event is recorded.
    fn validate(&self, entry: &RegistrationEntry) -> Result<(), ApiError> {
        self.0.consensus.read(|state| {
            let domain = state
                .trust_domain()
                .ok_or(ApiError::NotReady("the cluster is not initialized"))?;
            entry
                .validate(domain)
                .map_err(|error| ApiError::invalid("entry", error))?;
            check_entry_names(state, entry).map_err(|problem| ApiError::invalid("entry", problem))
        })
    }
}

/// Returns the revision that an update is based on, but only if the mask selects it. SPIRE's clients do not send a
/// mask, and may send an arbitrary revision.
fn given_revision(update: &types::Entry, mask: Option<&types::EntryMask>) -> Option<u64> {
    let counts = mask.is_some_and(|mask| mask.revision_number);
    let base_revision = u64::try_from(update.revision_number).ok();
    base_revision.filter(|base_revision| counts && *base_revision > 0)
}

/// Returns the origin that the request assigns to new entries, if any.
fn parse_origin<T>(request: &Request<T>) -> Result<Option<EntryOrigin>, ApiError> {
    let malformed = || ApiError::invalid(ORIGIN_HEADER, "must be 8 hexadecimal digits");
    let value = request.metadata().get(ORIGIN_HEADER);
    value
        .map(|value| EntryOrigin::from_hex(value.as_bytes()).ok_or_else(malformed))
        .transpose()
}

fn parse_id(text: &str) -> Result<EntryId, ApiError> {
    EntryId::parse(text).map_err(|error| ApiError::invalid("id", error))
}

fn no_entry(id: &EntryId) -> ApiError {
    ApiError::NotFound {
        item_name: format!("entry {id}"),
    }
}

#[cfg(test)]
mod tests;
