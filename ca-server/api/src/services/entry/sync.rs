//! `SyncAuthorizedEntries`: incremental polling of the entries that an agent may serve. Pushed updates are in `fanout`.
//!
//! Up to [`FULL_ENTRIES_MAX`] entries are sent in full if they fit into one message. Otherwise the server sends pages
//! of revisions, followed by the current version of each entry that the agent requests. As in SPIRE, IDs that the agent
//! may not serve are omitted. The agent is authorized again before every page. Pages stay within the message limit of
//! gRPC clients, and each is built only after the previous one was sent.

use std::iter;
use std::sync::Arc;

use async_stream::try_stream;
use mintmark_access::Caller;
use mintmark_identity::clock::Timestamp;
use mintmark_identity::entry::{EntryId, RegistrationEntry};
use mintmark_identity::spiffe_id::SpiffeId;
use mintmark_proto::convert::entry::entry_to_spire;
use mintmark_proto::spire::entry::{
    EntryRevision, SyncAuthorizedEntriesRequest, SyncAuthorizedEntriesResponse,
};
use mintmark_proto::spire::types::EntryMask;
use mintmark_state::State;
use prost::Message;
use tokio_stream::StreamExt;
use tonic::codegen::BoxStream;
use tonic::{Status, Streaming};

use crate::request::RequestGuard;
use crate::request::error::ApiError;
use crate::request::stream_caller::StreamCaller;

/// Maximum number of entries in a full response or in one page. SPIRE uses the same limit.
const FULL_ENTRIES_MAX: usize = 500;
/// Maximum number of revisions per page, at about 60 bytes each.
const REVISIONS_MAX: usize = 5_000;
/// Approximate size limit of a page. gRPC clients accept 4 MiB by default.
const PAGE_BYTES_MAX: usize = 2 * 1024 * 1024;

pub(super) type ResponseStream = BoxStream<SyncAuthorizedEntriesResponse>;

/// The lazily built pages of one response.
type ResponsePages = Box<dyn Iterator<Item = SyncAuthorizedEntriesResponse> + Send>;

pub(super) fn sync_authorized_entries(
    guard: RequestGuard,
    mut stream_caller: StreamCaller,
    caller: Caller,
    agent: SpiffeId,
    mut requests: Streaming<SyncAuthorizedEntriesRequest>,
) -> ResponseStream {
    let stream = try_stream! {
        let first = requests.next().await.transpose()?;
        let first = first.ok_or_else(|| ApiError::invalid("request", "is missing"))?;
        if !first.ids.is_empty() {
            Err(ApiError::invalid("ids", "are not allowed in the first message"))?;
        }
        let mask = first.output_mask;
        // The slot is held until the agent has read the response, which limits it to one response at a time.
        let mut slot = guard.acquire_query_slot(&caller).await;
        guard.admission.admit_sync(&agent).await.map_err(ApiError::from)?;
        guard.check_fresh()?;
        let look = |state: &State, now| slot.run_timed(|| authorized_entries(state, &agent, now));
        let found = stream_caller.read(&guard, look).await?;
        for page in opening(found, mask) {
            // Time may have passed while a slow reader consumed the previous page.
            stream_caller.check(&guard).await?;
            yield page;
        }
        drop(slot);
        while let Some(request) = requests.next().await.transpose()? {
            if request.output_mask.is_some() {
                Err(ApiError::invalid("output_mask", "is allowed only in the first message"))?;
            }
            let mut slot = guard.acquire_query_slot(&caller).await;
            guard.check_fresh()?;
            let mut found = Vec::new();
            for ids in each_once(request.ids).chunks(FULL_ENTRIES_MAX) {
                let look = |state: &State, now| slot.run_timed(|| wanted(state, &agent, ids, now));
                found.extend(stream_caller.read(&guard, look).await?);
            }
            for page in entry_pages(found, mask) {
                stream_caller.check(&guard).await?;
                yield page;
            }
        }
    };
    let stream: ResponseStream = Box::pin(stream.map(|item: Result<_, Status>| item));
    stream
}

/// Returns the entries that an agent may serve, in ID order. Callers convert them after releasing the state lock.
pub(super) fn authorized_entries(
    state: &State,
    agent: &SpiffeId,
    now: Timestamp,
) -> Vec<Arc<RegistrationEntry>> {
    let authorized = state.authorized_entries(agent, now).into_iter();
    authorized
        .filter_map(|entry| state.entry_arc(&entry.id))
        .collect()
}

fn each_once(mut ids: Vec<String>) -> Vec<String> {
    ids.sort_unstable();
    ids.dedup();
    ids
}

/// Returns the entries among `ids` that the agent may serve.
fn wanted(
    state: &State,
    agent: &SpiffeId,
    ids: &[String],
    now: Timestamp,
) -> Vec<Arc<RegistrationEntry>> {
    let ids = ids.iter().filter_map(|id| EntryId::parse(id.as_str()).ok());
    let entries = ids.filter_map(|id| state.entry_arc(&id));
    entries
        .filter(|entry| state.is_authorized(agent, entry, now))
        .collect()
}

/// Builds the initial response: all entries if they fit, otherwise their revisions.
fn opening(authorized: Vec<Arc<RegistrationEntry>>, mask: Option<EntryMask>) -> ResponsePages {
    if authorized.len() <= FULL_ENTRIES_MAX {
        let entries = authorized
            .iter()
            .map(|entry| entry_to_spire(entry, mask.as_ref()));
        let whole = SyncAuthorizedEntriesResponse {
            entries: entries.collect(),
            ..Default::default()
        };
        if whole.encoded_len() <= PAGE_BYTES_MAX {
            return Box::new(iter::once(whole));
        }
    }
    let revision = |entry: Arc<RegistrationEntry>| EntryRevision {
        id: entry.id.to_string(),
        revision_number: i64::try_from(entry.revision).unwrap_or(i64::MAX),
        created_at: entry.created_at.unix_secs(),
    };
    let revisions = authorized.into_iter().map(revision);
    Box::new(pages(revisions, REVISIONS_MAX, |entry_revisions, more| {
        SyncAuthorizedEntriesResponse {
            entry_revisions,
            more,
            ..Default::default()
        }
    }))
}

/// Builds the response to a request for specific entries.
fn entry_pages(found: Vec<Arc<RegistrationEntry>>, mask: Option<EntryMask>) -> ResponsePages {
    let entries = found
        .into_iter()
        .map(move |entry| entry_to_spire(&entry, mask.as_ref()));
    Box::new(pages(entries, FULL_ENTRIES_MAX, |entries, more| {
        SyncAuthorizedEntriesResponse {
            entries,
            more,
            ..Default::default()
        }
    }))
}

/// Lazily splits records into pages. Yields at least one page, which is empty only if there are no records.
fn pages<T: Message, P>(
    records: impl Iterator<Item = T>,
    count_max: usize,
    page: impl Fn(Vec<T>, bool) -> P,
) -> impl Iterator<Item = P> {
    let mut records = records.peekable();
    let mut is_over = false;
    iter::from_fn(move || {
        if is_over {
            return None;
        }
        let (mut part, mut bytes) = (Vec::new(), 0_usize);
        let mut fits = |part: &Vec<T>, record: &T| {
            bytes = bytes.saturating_add(record.encoded_len());
            part.is_empty() || (part.len() < count_max && bytes <= PAGE_BYTES_MAX)
        };
        while let Some(record) = records.next_if(|record| fits(&part, record)) {
            part.push(record);
        }
        is_over = records.peek().is_none();
        Some(page(part, !is_over))
    })
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, clippy::indexing_slicing, reason = "tests")]

    use mintmark_proto::mintmark::raft::v1::{BanAgent, CreateEntries, command};
    use mintmark_proto::mintmark::state::v1 as state;

    use super::*;
    use crate::testing::{START_TIME, TestServer};

    #[test]
    fn pages_say_whether_more_follow() {
        let cut = |lengths: &[usize], size| {
            let records: Vec<String> = lengths.iter().map(|length| "x".repeat(*length)).collect();
            let cut = |part: Vec<String>, more| (part.len(), more);
            pages(records.into_iter(), size, cut).collect::<Vec<_>>()
        };
        assert_eq!(cut(&[], 2), [(0, false)]);
        assert_eq!(cut(&[1, 1], 2), [(2, false)]);
        assert_eq!(cut(&[1, 1, 1], 2), [(2, true), (1, false)]);
        let half = PAGE_BYTES_MAX / 2;
        assert_eq!(cut(&[half, half, 1], 9), [(1, true), (2, false)]);
        assert_eq!(
            cut(&[1, PAGE_BYTES_MAX + 1, 1], 9),
            [(1, true), (1, true), (1, false)]
        );
    }

    /// Sets up an agent with the given number of entries, plus one entry of another agent.
    async fn agent_with(entries: usize, long: usize) -> (TestServer, SpiffeId) {
        let fixture = TestServer::new().await;
        let agent = fixture.join("a", &[]).await;
        let selector = |kind: &str| state::Selector {
            kind: kind.into(),
            value: "v".repeat(long),
        };
        let entry = |number: usize| state::Entry {
            id: format!("e{number:05}"),
            spiffe_id: format!("spiffe://example.org/e{number}"),
            parent_id: agent.to_string(),
            selectors: ["k", "l"].map(selector).to_vec(),
            ..state::Entry::default()
        };
        let mut all: Vec<_> = (0..entries).map(entry).collect();
        all.push(state::Entry {
            parent_id: "spiffe://example.org/spire/agent/join_token/other".into(),
            ..entry(99_999)
        });
        for part in all.chunks(100) {
            let body = CreateEntries {
                entries: part.to_vec(),
            };
            let result = fixture.apply(command::Body::CreateEntries(body)).await;
            assert!(
                result.items.iter().all(|item| item.refusal == 0),
                "{result:?}"
            );
        }
        (fixture, agent)
    }

    fn ids(page: &SyncAuthorizedEntriesResponse) -> Vec<String> {
        page.entries.iter().map(|entry| entry.id.clone()).collect()
    }

    /// Returns the initial response.
    fn opened(
        fixture: &TestServer,
        agent: &SpiffeId,
        mask: Option<EntryMask>,
    ) -> Vec<SyncAuthorizedEntriesResponse> {
        let found = |state: &State| authorized_entries(state, agent, START_TIME);
        opening(fixture.consensus.read(found), mask).collect()
    }

    /// Returns the response to a request for these IDs.
    fn answered(
        fixture: &TestServer,
        agent: &SpiffeId,
        ids: &[String],
        mask: Option<EntryMask>,
    ) -> Vec<SyncAuthorizedEntriesResponse> {
        let ids = each_once(ids.to_vec());
        let found = |state: &State| wanted(state, agent, &ids, START_TIME);
        entry_pages(fixture.consensus.read(found), mask).collect()
    }

    #[tokio::test(start_paused = true)]
    async fn few_entries_come_whole_and_many_as_revisions_first() {
        let (fixture, agent) = agent_with(FULL_ENTRIES_MAX, 1).await;
        let whole = opened(&fixture, &agent, None);
        assert_eq!(
            (whole.len(), whole[0].entries.len(), whole[0].more),
            (1, FULL_ENTRIES_MAX, false)
        );
        assert!(whole[0].entry_revisions.is_empty());

        let (fixture, agent) = agent_with(FULL_ENTRIES_MAX + 1, 1).await;
        let revisions = opened(&fixture, &agent, None);
        assert_eq!(revisions.len(), 1);
        assert!(revisions[0].entries.is_empty());
        assert_eq!(revisions[0].entry_revisions.len(), FULL_ENTRIES_MAX + 1);
        let asked: Vec<String> = ["e00003", "e99999", "none", "e00001", "e00003"]
            .map(str::to_owned)
            .to_vec();
        let answer = answered(&fixture, &agent, &asked, None);
        assert_eq!(answer.len(), 1);
        assert_eq!(
            ids(&answer[0]),
            ["e00001", "e00003"],
            "only its own, each once"
        );
        let all: Vec<String> = revisions[0]
            .entry_revisions
            .iter()
            .map(|revision| revision.id.clone())
            .collect();
        let answer = answered(&fixture, &agent, &all, None);
        let pages: Vec<_> = answer
            .iter()
            .map(|page| (page.entries.len(), page.more))
            .collect();
        assert_eq!(pages, [(FULL_ENTRIES_MAX, true), (1, false)]);

        let agent_id = agent.to_string();
        fixture
            .apply(command::Body::BanAgent(BanAgent { agent_id }))
            .await;
        let banned = answered(&fixture, &agent, &all, None);
        assert_eq!((banned.len(), banned[0].entries.len()), (1, 0));
    }

    #[tokio::test(start_paused = true)]
    async fn entries_that_do_not_fit_into_a_message_come_in_pages() {
        let (fixture, agent) = agent_with(FULL_ENTRIES_MAX, 4_096).await;
        let mask = EntryMask {
            selectors: true,
            ..EntryMask::default()
        };
        let opened = opened(&fixture, &agent, Some(mask));
        assert_eq!(opened.len(), 1);
        assert!(opened[0].entries.is_empty() && opened[0].encoded_len() < PAGE_BYTES_MAX);
        let asked: Vec<String> = (0..FULL_ENTRIES_MAX)
            .map(|number| format!("e{number:05}"))
            .collect();
        let pages = answered(&fixture, &agent, &asked, Some(mask));
        assert!(
            pages
                .iter()
                .all(|page| page.encoded_len() < PAGE_BYTES_MAX + 8_192)
        );
        assert_eq!(pages.iter().flat_map(ids).collect::<Vec<_>>(), asked);
    }
}
