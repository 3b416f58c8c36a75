//! Keyword search over entries, and the list of upcoming expirations, as shown by `mintmark ui`.
//!
//! Responses contain only objects that are visible to the caller. The state is scanned in short
//! steps, so that a search over many entries does not block other work.

use mintmark_access::{Caller, Permit, ScopedState};
use mintmark_identity::clock::Timestamp;
use mintmark_identity::entry::{EntryId, RegistrationEntry};
use mintmark_identity::spiffe_id::SpiffeId;
use mintmark_proto::mintmark::cluster::v1 as wire;
use mintmark_proto::mintmark::state::v1::{AttestedNode, Entry};
use mintmark_queries::search_words::{SearchWords, TEXT_MAX, WORDS_MAX};
use mintmark_state::{State, join_token_leaf_subject};
use prost::Message as _;

use crate::request::RequestGuard;
use crate::request::error::ApiError;
use crate::services::filter::PageRequest;

/// Number of entries or agents scanned per step.
pub(super) const RECORDS_PER_SCAN_STEP: usize = 4_000;
/// A page is full once it exceeds this size. A single entry can be as large as a megabyte.
const PAGE_BYTES: usize = 4 * 1024 * 1024;
/// Agents renew their SVIDs after 40 to 48% of the lifetime. An agent that has not renewed after two thirds of the
/// lifetime is offline or unable to renew.
const RENEWAL_OVERDUE_FRACTION: (i64, i64) = (2, 3);
/// Maximum number of expiring items of each kind.
const EXPIRING_MAX: usize = 1_000;

/// A pagination cursor: the last entry returned.
type Position = (SpiffeId, EntryId);

pub(super) fn parse_words(text: &str) -> Result<SearchWords, ApiError> {
    SearchWords::parse(text).ok_or_else(|| {
        let limits = format!("has more than {WORDS_MAX} words or {TEXT_MAX} bytes");
        ApiError::invalid("text", limits)
    })
}

pub(super) fn parse_agent_filter(id: &str) -> Result<Option<SpiffeId>, ApiError> {
    let parsed = (!id.is_empty()).then(|| SpiffeId::parse(id)).transpose();
    parsed.map_err(|error| ApiError::invalid("agent_id", error))
}

/// A parsed search request.
#[derive(Debug)]
pub(super) struct EntrySearch {
    words: SearchWords,
    agent: Option<SpiffeId>,
    page_size: usize,
    after: Option<Position>,
}

impl EntrySearch {
    /// Parses a request.
    ///
    /// # Errors
    /// If the text is too long, or the page token is invalid.
    pub(super) fn from_wire(request: &wire::FindEntriesRequest) -> Result<Self, ApiError> {
        let page = PageRequest::from_wire(request.page_size, &request.page_token)?;
        let after =
            match page.after.as_str() {
                "" => None,
                token => Some(parse_position(token).ok_or_else(|| {
                    ApiError::invalid("page_token", "was not issued by this server")
                })?),
            };
        Ok(Self {
            words: parse_words(&request.text)?,
            agent: parse_agent_filter(&request.agent_id)?,
            page_size: page.size,
            after,
        })
    }

    /// Returns the next page of entries that contain all search terms.
    pub(super) async fn run(
        mut self,
        guard: &RequestGuard,
        caller: &Caller,
        permit: &Permit,
    ) -> wire::FindEntriesResponse {
        let mut page = EntryPage::default();
        let mut after = self.after.clone();
        if let Some(agent) = self.agent.take() {
            let now = guard.host.clock.now();
            let step = |state: &State| {
                let mut entries = permit.view(state).entries_of_agent(&agent, now);
                let after = after.as_ref().map(|(spiffe_id, id)| (spiffe_id, id));
                entries.retain(|entry| Some((&entry.spiffe_id, &entry.id)) > after);
                entries.sort_unstable_by_key(|entry| (&entry.spiffe_id, &entry.id));
                self.fill(&mut page, &entries);
            };
            guard.scan_step(caller, step).await;
            return wire::FindEntriesResponse {
                agent_id: agent.to_string(),
                ..page.into_response()
            };
        }
        loop {
            let step = |state: &State| {
                let view = permit.view(state);
                let (entries, next) =
                    view.next_entries_by_spiffe_id(after.as_ref(), RECORDS_PER_SCAN_STEP);
                self.fill(&mut page, &entries);
                next
            };
            after = guard.scan_step(caller, step).await;
            if after.is_none() || page.has_next {
                return page.into_response();
            }
        }
    }

    /// Adds matching entries until the page is full.
    fn fill(&mut self, page: &mut EntryPage, entries: &[&RegistrationEntry]) {
        for entry in entries.iter().filter(|entry| self.words.match_entry(entry)) {
            if page.entries.len() == self.page_size || page.bytes > PAGE_BYTES {
                page.has_next = true;
                return;
            }
            let entry = Entry::from(*entry);
            page.bytes = page.bytes.saturating_add(entry.encoded_len());
            page.entries.push(entry);
        }
    }
}

/// A page of search results.
#[derive(Debug, Default)]
struct EntryPage {
    entries: Vec<Entry>,
    bytes: usize,
    /// Whether there are more matches after this page.
    has_next: bool,
}

impl EntryPage {
    fn into_response(self) -> wire::FindEntriesResponse {
        let last = self.entries.last().filter(|_| self.has_next);
        let token = last.map(|last| format!("{} {}", last.spiffe_id, last.id));
        wire::FindEntriesResponse {
            next_page_token: token.unwrap_or_default(),
            entries: self.entries,
            agent_id: String::new(),
        }
    }
}

fn parse_position(token: &str) -> Option<Position> {
    let (spiffe_id, entry_id) = token.split_once(' ')?;
    let spiffe_id = SpiffeId::parse(spiffe_id).ok()?;
    Some((spiffe_id, EntryId::parse(entry_id).ok()?))
}

/// Lists the entries, join tokens and overdue agent SVIDs that expire next, soonest first.
pub(super) async fn list_expiring(
    guard: &RequestGuard,
    caller: &Caller,
    permit: &Permit,
    request: &wire::ListExpiringRequest,
) -> Vec<wire::Expiring> {
    let limit = usize::try_from(request.limit).unwrap_or(EXPIRING_MAX);
    let limit = match limit {
        0 => EXPIRING_MAX,
        limit => limit.min(EXPIRING_MAX),
    };
    let now = guard.host.clock.now().unix_millis();
    let since = match request.since_ms {
        0 => now,
        since => since,
    };
    let mut items = guard
        .read_with_query_slot(caller, |state| {
            let view = permit.view(state);
            let mut items = expiring_entries(&view, since, limit);
            items.extend(expiring_tokens(&view, since, limit));
            items
        })
        .await;
    let mut agents: Vec<(i64, SpiffeId)> = Vec::new();
    let mut after = None;
    loop {
        let step = |state: &State| {
            let (next, last) = permit
                .view(state)
                .next_agents(after.as_ref(), RECORDS_PER_SCAN_STEP);
            agents.extend(
                next.into_iter()
                    .filter_map(|agent| late_svid_end(agent, since, now)),
            );
            last
        };
        after = guard.scan_step(caller, step).await;
        agents.sort();
        agents.truncate(limit);
        if after.is_none() {
            break;
        }
    }
    let named = |state: &State| {
        let view = permit.view(state);
        let agents = agents.iter();
        let shown = agents.map(|(end, id)| expiring_agent(&view, *end, id));
        shown.collect::<Vec<_>>()
    };
    items.extend(guard.read_with_query_slot(caller, named).await);
    items.sort_by(|one, other| (one.ends_at_ms, &one.id).cmp(&(other.ends_at_ms, &other.id)));
    items
}

/// Returns the expiry of an agent's SVID if its renewal is overdue, unless it expired before `since`.
fn late_svid_end(agent: &AttestedNode, since: i64, now: i64) -> Option<(i64, SpiffeId)> {
    let end = agent.svid_not_after_ms;
    if agent.banned || end == 0 || end < since {
        return None;
    }
    let begin = agent.last_issued_at_ms.max(agent.attested_at_ms);
    let (part, whole) = RENEWAL_OVERDUE_FRACTION;
    let age = now.saturating_sub(begin).saturating_mul(whole);
    if age < end.saturating_sub(begin).saturating_mul(part) {
        return None;
    }
    Some((end, SpiffeId::parse(&agent.agent_id).ok()?))
}

fn expiring_entries(view: &ScopedState<'_>, since: i64, limit: usize) -> Vec<wire::Expiring> {
    let entries = view.entries_by_expiry();
    let ending = entries.filter_map(|entry| {
        let end = entry.expires_at.map(Timestamp::unix_millis)?;
        (end >= since).then(|| wire::Expiring {
            kind: "entry".to_owned(),
            id: entry.id.to_string(),
            spiffe_id: entry.spiffe_id.to_string(),
            ends_at_ms: end,
        })
    });
    ending.take(limit).collect()
}

fn expiring_tokens(view: &ScopedState<'_>, since: i64, limit: usize) -> Vec<wire::Expiring> {
    let tokens = view.unused_join_tokens();
    let ending = tokens.filter(|token| token.expires_at_ms >= since);
    let shown = ending.map(|token| wire::Expiring {
        kind: "join-token".to_owned(),
        id: join_token_leaf_subject(&token.token_sha256),
        spiffe_id: token.alias_spiffe_id.clone(),
        ends_at_ms: token.expires_at_ms,
    });
    shown.take(limit).collect()
}

fn expiring_agent(view: &ScopedState<'_>, end: i64, id: &SpiffeId) -> wire::Expiring {
    let name = view.node_ids(id).next().map(ToString::to_string);
    wire::Expiring {
        kind: "agent".to_owned(),
        id: id.to_string(),
        spiffe_id: name.unwrap_or_default(),
        ends_at_ms: end,
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests")]

    use mintmark_proto::mintmark::cluster::v1::cluster_server::Cluster as _;
    use mintmark_proto::mintmark::raft::v1::{BanAgent, CreateEntries, CreateJoinToken, command};
    use mintmark_proto::mintmark::state::v1::{JoinToken, Selector};
    use tonic::Code;

    use super::*;
    use crate::services::cluster::ClusterService;
    use crate::testing::{START_TIME, TestServer, local_request};

    fn entry(id: &str, path: &str) -> Entry {
        let selector = |value: &str| Selector {
            kind: "unix".into(),
            value: value.into(),
        };
        Entry {
            id: id.into(),
            spiffe_id: format!("spiffe://example.org{path}"),
            parent_id: "spiffe://example.org/node".into(),
            selectors: vec![selector("uid:1000"), selector(&format!("path:/opt/{id}"))],
            ..Entry::default()
        }
    }

    async fn create(server: &TestServer, entries: Vec<Entry>) {
        let body = command::Body::CreateEntries(CreateEntries { entries });
        let result = server.apply(body).await;
        assert!(result.items.iter().all(|item| item.refusal == 0));
    }

    async fn find(
        service: &ClusterService,
        text: &str,
        size: i32,
        token: &str,
    ) -> (String, String) {
        let asked = wire::FindEntriesRequest {
            text: text.into(),
            page_size: size,
            page_token: token.into(),
            agent_id: String::new(),
        };
        let found = service.find_entries(local_request(asked)).await.unwrap();
        let found = found.into_inner();
        let ids: Vec<String> = found.entries.into_iter().map(|one| one.id).collect();
        (ids.join(" "), found.next_page_token)
    }

    #[tokio::test(start_paused = true)]
    async fn entries_are_found_by_words_and_come_in_the_order_of_their_names() {
        let server = TestServer::new().await;
        let first = vec![
            entry("e1", "/shop/web"),
            entry("e3", "/shop/api"),
            Entry {
                hint: "Zürich".to_owned(),
                ..entry("e2", "/shop/api")
            },
        ];
        // The same identity with other selectors, and more entries than one step looks at.
        let others = (0..RECORDS_PER_SCAN_STEP)
            .map(|number| entry(&format!("x{number}"), &format!("/other/{number}")));
        create(&server, first).await;
        for some in others.collect::<Vec<_>>().chunks(1_000) {
            create(&server, some.to_vec()).await;
        }
        let service = server.services.cluster.clone();
        let all = async |text| find(&service, text, 0, "").await;
        assert_eq!(all("SHOP").await, ("e2 e3 e1".into(), String::new()));
        assert_eq!(all("shop unix:path:/opt/e3").await.0, "e3");
        assert_eq!(all("shop other").await.0, "");
        assert_eq!(all("ZÜRICH").await.0, "e2");

        let (page, token) = find(&service, "shop", 2, "").await;
        assert_eq!(page, "e2 e3");
        assert_eq!(
            find(&service, "shop", 2, &token).await,
            ("e1".into(), String::new())
        );
        let (page, token) = find(&service, "shop", 1, "").await;
        assert_eq!(page, "e2");
        assert_eq!(find(&service, "shop", 1, &token).await.0, "e3");
    }

    #[tokio::test(start_paused = true)]
    async fn entries_are_found_by_their_parent_and_by_the_agent_that_serves_them() {
        let server = TestServer::new().await;
        let agent = server.join("a", &[]).await.to_string();
        let served = |id, path| Entry {
            parent_id: agent.clone(),
            ..entry(id, path)
        };
        let entries = vec![served("e1", "/b"), served("e2", "/a"), entry("e3", "/c")];
        create(&server, entries).await;
        let service = server.services.cluster.clone();
        assert_eq!(find(&service, "/node", 0, "").await.0, "e3");
        let mut request = wire::FindEntriesRequest {
            agent_id: agent.clone(),
            page_size: 1,
            ..wire::FindEntriesRequest::default()
        };
        for id in ["e2", "e1"] {
            let found = service.find_entries(local_request(request.clone())).await;
            let found = found.unwrap().into_inner();
            let ids: Vec<&str> = found.entries.iter().map(|one| &*one.id).collect();
            assert_eq!((ids, &found.agent_id), (vec![id], &agent));
            request.page_token = found.next_page_token;
        }
        assert_eq!(request.page_token, "");
    }

    #[tokio::test(start_paused = true)]
    async fn an_explanation_reports_that_it_stopped_before_the_last_candidate() {
        let server = TestServer::new().await;
        // An entry is a candidate once for each selector that it shares with the workload.
        let selectors: Vec<Selector> = (0..20)
            .map(|group| Selector {
                kind: "unix".into(),
                value: format!("supplementary_gid:{group}"),
            })
            .collect();
        let numbered = |number: usize| Entry {
            selectors: selectors.clone(),
            ..entry(&format!("e{number}"), &format!("/{number}"))
        };
        let count = mintmark_queries::explain::EXAMINED_ENTRIES_MAX / selectors.len();
        for (numbers, truncated) in [(0..count, false), (count..count + 1, true)] {
            create(&server, numbers.map(numbered).collect()).await;
            let request = local_request(wire::ExplainEntriesRequest {
                spiffe_id: String::new(),
                selectors: selectors.clone(),
            });
            let found = server.services.cluster.explain_entries(request).await;
            assert_eq!(found.unwrap().into_inner().truncated, truncated);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_search_that_is_too_long_or_has_a_made_up_token_is_refused() {
        let service = TestServer::new().await.services.cluster.clone();
        let many = "a ".repeat(WORDS_MAX + 1);
        let long = "a".repeat(TEXT_MAX + 1);
        for (text, token) in [(&*many, ""), (&*long, ""), ("a", "x"), ("a", "x y")] {
            let asked = wire::FindEntriesRequest {
                text: text.into(),
                page_token: token.into(),
                ..wire::FindEntriesRequest::default()
            };
            let refused = service
                .find_entries(local_request(asked))
                .await
                .unwrap_err();
            assert_eq!(refused.code(), Code::InvalidArgument);
        }
    }

    #[test]
    fn an_agent_counts_only_if_it_should_have_renewed_and_is_not_banned() {
        let agent = AttestedNode {
            agent_id: "spiffe://example.org/spire/agent/join_token/a".into(),
            last_issued_at_ms: 1_000,
            svid_not_after_ms: 4_000,
            ..AttestedNode::default()
        };
        let end = |agent: &AttestedNode, since, now| {
            late_svid_end(agent, since, now).map(|found| found.0)
        };
        assert_eq!(end(&agent, 0, 2_999), None, "there is time");
        assert_eq!(end(&agent, 0, 3_000), Some(4_000));
        assert_eq!(end(&agent, 4_001, 5_000), None, "too long ago");
        let banned = AttestedNode {
            banned: true,
            ..agent.clone()
        };
        assert_eq!(end(&banned, 0, 3_500), None);
        let waiting = AttestedNode {
            svid_not_after_ms: 0,
            ..agent
        };
        assert_eq!(end(&waiting, 0, 3_500), None);
    }

    #[tokio::test(start_paused = true)]
    async fn what_ends_next_comes_first_and_what_is_over_or_banned_does_not_come() {
        let server = TestServer::new().await;
        let now = START_TIME.unix_secs();
        let ending = |id: &str, seconds: i64| Entry {
            expires_at_seconds: now + seconds,
            ..entry(id, "/web")
        };
        create(
            &server,
            vec![
                ending("late", 9_000),
                entry("never", "/web"),
                ending("soon", 60),
            ],
        )
        .await;
        let token = JoinToken {
            token_sha256: vec![7; 32],
            expires_at_ms: (now + 300) * 1_000,
            alias_spiffe_id: "spiffe://example.org/node/a".into(),
            ..JoinToken::default()
        };
        let body = CreateJoinToken {
            token: Some(token),
            alias_entry: None,
        };
        server.apply(command::Body::CreateJoinToken(body)).await;
        let banned = server.join("used", &[]).await.to_string();
        server
            .apply(command::Body::BanAgent(BanAgent { agent_id: banned }))
            .await;
        let service = server.services.cluster.clone();
        let list = async |limit, since_ms| {
            let asked = wire::ListExpiringRequest { since_ms, limit };
            let items = service.list_expiring(local_request(asked)).await.unwrap();
            let items = items.into_inner().items.into_iter();
            items.map(|one| one.id).collect::<Vec<_>>()
        };
        let token = join_token_leaf_subject(&[7; 32]);
        assert_eq!(list(0, 0).await, ["soon", &token, "late"]);
        assert_eq!(list(1, 0).await, ["soon", &token], "one of each kind");
        assert_eq!(list(0, (now + 301) * 1_000).await, ["late"]);
    }
}
