//! The page that lists changes from the audit log.

use std::collections::BTreeMap;

use mintmark_client::failure::Failure;
use mintmark_html::table::{Cell, Table};
use mintmark_identity::clock::Timestamp;
use mintmark_identity::spiffe_id::SpiffeId;
use mintmark_proto::mintmark::audit::v1::{Leaf, SearchRequest};
use mintmark_proto::mintmark::signin::v1::ListNamesRequest;
use mintmark_proto::mintmark::signin::v1::sign_in_client::SignInClient;
use mintmark_verifier::search::{CHANGE_ACTIONS, parse_serial, search_leaves};
use mintmark_verifier::server::audit_client;
use tonic::transport::Channel;

use super::operator::OperatorConnection;
use super::page_content::{PageContent, page_url, short_id};

/// Number of events per page.
const PAGE_SIZE: usize = 50;
/// Maximum number of events that one command appends with the same timestamp. The next page may have to skip that many.
const SAME_TIME_MAX: usize = 1_000;
/// The filter and position of the page.
#[derive(Debug, Default)]
pub struct ChangesQuery {
    /// A SPIFFE ID, or the ID of an entry, an operator or a certificate.
    pub about: String,
    pub include_issuances: bool,
    /// The time and index of the last event on the previous page.
    pub older_than: Option<(i64, u64)>,
}

impl ChangesQuery {
    fn to_search(&self) -> SearchRequest {
        let actions = match self.include_issuances {
            true => Vec::new(),
            false => CHANGE_ACTIONS.map(str::to_owned).to_vec(),
        };
        let limit = match self.older_than {
            Some(_) => PAGE_SIZE.saturating_add(SAME_TIME_MAX),
            None => PAGE_SIZE,
        };
        let search = SearchRequest {
            actions,
            // Events with the same timestamp may continue on the next page.
            until_ms: self
                .older_than
                .map_or(0, |(time, _)| time.saturating_add(1)),
            limit: u64::try_from(limit).unwrap_or(u64::MAX).saturating_add(1),
            from_end: true,
            ..SearchRequest::default()
        };
        let about = self.about.trim().to_owned();
        match SpiffeId::parse(&about) {
            Ok(id) if id.is_agent() => SearchRequest {
                agent: about,
                ..search
            },
            Ok(_) => SearchRequest {
                spiffe_id: about,
                ..search
            },
            Err(_) => SearchRequest {
                entry_id: about,
                ..search
            },
        }
    }
}

/// Lists the most recent changes, optionally for one subject.
pub async fn list_changes(
    connection: &OperatorConnection,
    channel: &Channel,
    query: &ChangesQuery,
) -> Result<PageContent, Failure> {
    let mut search = query.to_search();
    let mut leaves = find(connection, channel, &search, query.older_than).await?;
    let serial = parse_serial(&query.about);
    if leaves.is_empty()
        && !search.entry_id.is_empty()
        && let Some(serial) = serial
    {
        search = SearchRequest {
            entry_id: String::new(),
            actions: Vec::new(),
            serial,
            ..search
        };
        leaves = find(connection, channel, &search, query.older_than).await?;
    }
    let next = leaves.get(PAGE_SIZE).is_some();
    leaves.truncate(PAGE_SIZE);
    let names = operator_names(channel).await;
    let rows = leaves.iter().map(|leaf| row(leaf, &names)).collect();
    let mut links = Vec::new();
    let all = |with: &str, older_than: &str| {
        let parameters = [
            ("about", query.about.as_str()),
            ("issued", with),
            ("before", older_than),
        ];
        let given = parameters
            .into_iter()
            .filter(|(_, value)| !value.is_empty());
        page_url("changes", &given.collect::<Vec<_>>())
    };
    let issued = if query.include_issuances { "yes" } else { "" };
    if let Some(last) = leaves.last().filter(|_| next) {
        let older_than = format!("{}-{}", last.time_ms, last.index);
        links.push(("Older", all(issued, &older_than)));
    }
    links.push(match query.include_issuances {
        true => ("Hide issued SVIDs", all("", "")),
        false => ("Show issued SVIDs", all("yes", "")),
    });
    Ok(PageContent {
        summary: String::new(),
        tables: vec![Table {
            heading: "",
            columns: vec!["What", "When", "By", "In the log"],
            rows,
            empty_message: "No matching audit events are visible to you.",
        }],
        links,
        command: connection.command(&command(&search)),
    })
}

/// Returns the matching events, newest first, with one extra if there is another page.
async fn find(
    connection: &OperatorConnection,
    channel: &Channel,
    search: &SearchRequest,
    older_than: Option<(i64, u64)>,
) -> Result<Vec<Leaf>, Failure> {
    let mut leaves = Vec::new();
    let take = |leaf: Leaf| {
        if leaves.len() <= PAGE_SIZE && older_than.is_none_or(|(_, number)| leaf.index < number) {
            leaves.push(leaf);
        }
        Ok(())
    };
    search_leaves(
        audit_client(channel),
        search.clone(),
        connection.consistency,
        take,
    )
    .await?;
    Ok(leaves)
}

fn command(search: &SearchRequest) -> Vec<&str> {
    let mut words = vec!["audit", "list"];
    for (flag, value) in [
        ("--spiffe-id", &search.spiffe_id),
        ("--agent", &search.agent),
        ("--entry", &search.entry_id),
    ] {
        if !value.is_empty() {
            words.extend([flag, value.as_str()]);
        }
    }
    if !search.actions.is_empty() {
        words.push("--changes");
    }
    words.extend(["--latest", "50"]);
    words
}

fn row(leaf: &Leaf, names: &BTreeMap<String, String>) -> Vec<Cell> {
    let number = leaf.index.to_string();
    let entry = leaf
        .entry
        .as_ref()
        .filter(|entry| !entry.spiffe_id.is_empty());
    let subject = entry.map_or(&leaf.subject, |entry| &entry.spiffe_id);
    let is_denied = leaf.decision == mintmark_state::DECISION_DENIED;
    let mut what = format!("{} {}", leaf.action, short_id(subject));
    if is_denied {
        what.push_str(&format!(" was denied: {}", leaf.reason));
    }
    let what = Cell::from(what).needs_attention_if(is_denied);
    let what = match SpiffeId::parse(subject) {
        Ok(id) if !id.is_reserved() => what.with_link(page_url("identity", &[("id", id.as_str())])),
        _ => what,
    };
    vec![
        what,
        Cell::from(Timestamp::from_unix_millis(leaf.time_ms)),
        Cell::from(describe_actor(&leaf.actor, names)),
        Cell::from(format!("leaf {number}")).with_link(page_url("leaf", &[("number", &number)])),
    ]
}

/// Describes an actor, by name if it is known.
pub fn describe_actor(actor: &str, names: &BTreeMap<String, String>) -> String {
    let operator = SpiffeId::parse(actor).ok().and_then(|id| id.operator());
    let name = operator.and_then(|id| names.get(&id.to_string()));
    match (name, actor) {
        (Some(name), _) => name.clone(),
        (None, "local") => "a local administrator".to_owned(),
        (None, "nobody") => "an unauthenticated caller, such as a new node".to_owned(),
        (None, actor) => short_id(actor),
    }
}

/// Fetches the operators' names, or none if the caller may not see them.
pub async fn operator_names(channel: &Channel) -> BTreeMap<String, String> {
    let mut client = SignInClient::new(channel.clone());
    let listed = client.list_names(ListNamesRequest {}).await;
    let names = listed.map_or_else(|_| Default::default(), |listed| listed.into_inner().names);
    names.into_iter().collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_subject_is_a_workload_an_agent_or_an_entry() {
        let search = |about: &str| {
            let about = about.to_owned();
            let query = ChangesQuery {
                about,
                ..ChangesQuery::default()
            };
            command(&query.to_search()).join(" ")
        };
        let web = "spiffe://example.org/web";
        assert_eq!(
            search(web),
            format!("audit list --spiffe-id {web} --changes --latest 50")
        );
        let agent = "spiffe://example.org/spire/agent/join_token/a";
        assert_eq!(
            search(agent),
            format!("audit list --agent {agent} --changes --latest 50")
        );
        assert_eq!(
            search("6f1c"),
            "audit list --entry 6f1c --changes --latest 50"
        );
        assert_eq!(search(""), "audit list --changes --latest 50");
    }

    #[test]
    fn the_next_page_begins_where_the_last_one_ended() {
        let query = ChangesQuery {
            older_than: Some((5_000, 70)),
            ..ChangesQuery::default()
        };
        let search = query.to_search();
        assert_eq!(search.until_ms, 5_001, "others may have the same time");
        assert!(search.from_end && search.limit > 1_000);
    }

    #[test]
    fn an_operator_is_called_by_name_where_that_is_known() {
        let id = "0123456789abcdef0123456789abcdef";
        let names = BTreeMap::from([(id.to_owned(), "ada".to_owned())]);
        let operator = format!("spiffe://example.org/mintmark/operator/{id}");
        assert_eq!(describe_actor(&operator, &names), "ada");
        assert_eq!(
            describe_actor(&operator, &BTreeMap::new()),
            short_id(&operator)
        );
        assert_eq!(describe_actor("local", &names), "a local administrator");
    }
}
