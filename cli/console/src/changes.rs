//! The audit log page, and tables of audit events on other pages.

use std::cmp::Reverse;

use futures_util::future::try_join_all;
use mintmark_cli_common::short_ids::shorten_ids;
use mintmark_client::connect::send_request;
use mintmark_client::consistency::Consistency;
use mintmark_client::failure::Failure;
use mintmark_html::table::{Cell, Table};
use mintmark_identity::clock::Timestamp;
use mintmark_proto::mintmark::audit::v1::{Gap, GapKind, Leaf, SearchRequest};
use mintmark_proto::spire::bundle::GetBundleRequest;
use mintmark_proto::spire::bundle::bundle_client::BundleClient;
use mintmark_records::leaf::DECISION_DENIED;
use mintmark_verifier::gaps::{describe_gap, summarize_gaps};
use mintmark_verifier::search::search_leaves;
use mintmark_verifier::server::{audit_client, fetch_log_info};
use tonic::transport::Channel;

use super::event_filter::{ACTOR_LABELS, Directory, command_arguments};
use super::event_names::EventNames;
use super::operator::{OperatorConnection, OperatorNames, operator_name};
use super::page_content::{Field, PageContent, Query, event_url, page_url, short_id};

/// Number of events per page.
const PAGE_SIZE: usize = 50;
/// Maximum number of events that one command appends with the same timestamp. Fetching the next page may require
/// skipping up to this many events.
const SAME_TIME_MAX: usize = 1_000;

pub const FIELDS: &[Field] = &[
    Field::text("about", "Subject", "SPIFFE ID, entry ID, serial or action"),
    Field::text("actor", "Actor", "Name or SPIFFE ID"),
    Field::text("since", "From", "24h or 2027-01-15"),
    Field::text("until", "Until", "1h or 2027-01-31"),
    Field::checkbox("issued", "Include issuance"),
    Field::checkbox("archive", "Search the archive"),
];

/// Events that match a filter, newest first.
#[derive(Debug)]
pub struct Events {
    pub leaves: Vec<Leaf>,
    pub gaps: Vec<Gap>,
    pub has_more: bool,
    names: EventNames,
    /// The search that found the most events.
    search: SearchRequest,
}

impl Events {
    pub async fn find(
        connection: &OperatorConnection,
        channel: &Channel,
        query: &Query,
        limit: usize,
    ) -> Result<Self, Failure> {
        let (trust_domain, operators) = tokio::join!(
            fetch_trust_domain(channel),
            connection.operator_names(channel)
        );
        let directory = Directory {
            trust_domain: trust_domain?,
            operators,
        };
        let searches = directory.searches(query, connection.now())?;
        let before = parse_position(query.get("before"));
        // After a reset of the clock, older events can have later times.
        let is_chronological = before.is_none()
            || fetch_log_info(&audit_client(channel), Consistency::Local)
                .await?
                .clock_resets
                .is_empty();
        let runs = searches.iter().map(|search| {
            let mut page = page_request(search, before, limit);
            if !is_chronological {
                page.until_ms = search.until_ms;
            }
            Box::pin(run_search(connection, channel, page, before))
        });
        let (results, gaps): (Vec<_>, Vec<_>) = try_join_all(runs).await?.into_iter().unzip();
        let best = searches.into_iter().zip(&results);
        let best = best.min_by_key(|(_, leaves)| Reverse(leaves.len()));
        let search = best.map(|(search, _)| search).unwrap_or_default();
        let mut leaves = results.concat();
        leaves.sort_by_key(|leaf| Reverse(leaf.index));
        leaves.dedup_by_key(|leaf| leaf.index);
        let has_more = leaves.len() > limit;
        leaves.truncate(limit);
        Ok(Self {
            names: EventNames::fetch(channel, directory.operators, &leaves).await,
            leaves,
            gaps: gaps.concat(),
            has_more,
            search,
        })
    }

    pub fn table(&self, heading: &'static str, empty_message: &'static str) -> Table {
        let row = |leaf: &Leaf| {
            let time = Timestamp::from_unix_millis(leaf.time_ms);
            let mut action = Cell::from(leaf.action.as_str()).with_link(event_url(leaf.index));
            if leaf.decision == DECISION_DENIED {
                let denial = format!("denied: {}", leaf.reason);
                action = action.with_note(denial).needs_attention_if(true);
            }
            vec![
                action,
                self.names.subject_cell(leaf),
                self.names.actor_cell(leaf),
                Cell::from(time),
                Cell::from(leaf.index.to_string()).with_link(event_url(leaf.index)),
            ]
        };
        Table {
            heading,
            columns: vec!["Action", "Subject", "Actor", "Time", "Event"],
            rows: self.leaves.iter().map(row).collect(),
            empty_message,
        }
    }
}

pub async fn fetch_trust_domain(channel: &Channel) -> Result<String, Failure> {
    let mut client = BundleClient::new(channel.clone());
    let bundle = client.get_bundle(GetBundleRequest::default());
    Ok(send_request("get the trust domain", bundle)
        .await?
        .trust_domain)
}

/// Lists the most recent events that match the filter form.
pub async fn list_changes(
    connection: &OperatorConnection,
    channel: &Channel,
    query: &Query,
) -> Result<PageContent, Failure> {
    let events = Events::find(connection, channel, query, PAGE_SIZE).await?;
    let last = events.leaves.last().filter(|_| events.has_more);
    let older = last.map(|last| {
        let before = format!("{}-{}", last.time_ms, last.index);
        let filters = FIELDS
            .iter()
            .map(|field| (field.name, query.get(field.name)));
        let mut parameters: Vec<_> = filters.filter(|(_, value)| !value.is_empty()).collect();
        parameters.push(("before", &before));
        ("Older events", page_url("changes", &parameters))
    });
    let empty_message = match query.get("issued") {
        "" => {
            "No change visible to you matches. Enter a whole ID or path, or include issuance and other routine events."
        }
        _ => "No event visible to you matches. Enter a whole ID or path.",
    };
    let mut arguments = command_arguments(&events.search);
    arguments.extend(["--latest".to_owned(), PAGE_SIZE.to_string()]);
    let arguments: Vec<&str> = arguments.iter().map(String::as_str).collect();
    Ok(PageContent {
        summary: describe_omitted_events(channel, events.search.local_only, &events.gaps).await?,
        tables: vec![events.table("", empty_message)],
        links: older.into_iter().collect(),
        command: connection.command(&arguments),
        ..PageContent::default()
    })
}

/// Describes the events that a search does not cover. The result is empty if the servers have the whole log.
pub async fn describe_omitted_events(
    channel: &Channel,
    local_only: bool,
    gaps: &[Gap],
) -> Result<String, Failure> {
    let info = fetch_log_info(&audit_client(channel), Consistency::Local).await?;
    let (available, local) = (info.first_available, info.first_local);
    let archived = (local_only && available < local).then(|| {
        format!("This page omits the archived events before event {local}. To include them, select “Search the archive” in the audit log.")
    });
    let dropped = (available > 0)
        .then(|| format!("The cluster dropped the events before event {available}."));
    let gaps = summarize_gaps(gaps)
        .into_iter()
        .filter(|gap| gap.kind() != GapKind::Dropped);
    let gaps = gaps.map(|gap| {
        format!(
            "This page may be incomplete, because {}.",
            describe_gap(&gap)
        )
    });
    Ok(Vec::from_iter(archived.into_iter().chain(dropped).chain(gaps)).join(" "))
}

/// Lists the latest changes to an agent, an entry or an identity.
pub async fn recent_events(
    connection: &OperatorConnection,
    channel: &Channel,
    about: &str,
    limit: usize,
) -> Result<Table, Failure> {
    let query = Query::from([("about", about)]);
    let events = Events::find(connection, channel, &query, limit).await?;
    let heading = if events.gaps.is_empty() {
        "Recent audit events"
    } else {
        "Recent audit events (some may be missing; see the audit log)"
    };
    Ok(events.table(heading, "No recent change is visible to you."))
}

/// Parses the time and index of the last event on the previous page.
fn parse_position(text: &str) -> Option<(i64, u64)> {
    let (time, index) = text.split_once('-')?;
    time.parse().ok().zip(index.parse().ok())
}

/// Limits a search to one page plus one extra event, which indicates whether there is a next page.
fn page_request(search: &SearchRequest, before: Option<(i64, u64)>, limit: usize) -> SearchRequest {
    // Events with the same timestamp may continue on the next page.
    let (until_ms, skipped) = match before {
        Some((time, _)) => (time.saturating_add(1), SAME_TIME_MAX),
        None => (search.until_ms, 0),
    };
    SearchRequest {
        until_ms,
        limit: limit.saturating_add(skipped).saturating_add(1) as u64,
        from_end: true,
        before_index: before.map_or(0, |(_, index)| index),
        ..search.clone()
    }
}

pub async fn run_search(
    connection: &OperatorConnection,
    channel: &Channel,
    search: SearchRequest,
    before: Option<(i64, u64)>,
) -> Result<(Vec<Leaf>, Vec<Gap>), Failure> {
    let mut leaves = Vec::new();
    let take = |leaf: Leaf| {
        if before.is_none_or(|(_, index)| leaf.index < index) {
            leaves.push(leaf);
        }
        Ok(())
    };
    let gaps = search_leaves(audit_client(channel), search, connection.consistency, take).await?;
    Ok((leaves, gaps))
}

/// Renders an actor's name as a link to the actor's events.
pub fn actor_cell(actor: &str, names: &OperatorNames) -> Cell {
    let label = ACTOR_LABELS.into_iter().find(|(name, _)| *name == actor);
    let name = match (label, operator_name(actor, names)) {
        (Some((_, label)), _) => label.to_owned(),
        (None, Some(name)) => name.clone(),
        (None, None) => shorten_ids(&short_id(actor)),
    };
    Cell::from(name).with_link(actor_url(actor))
}

pub fn actor_url(actor: &str) -> String {
    page_url("changes", &[("actor", actor), ("issued", "yes")])
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    #[test]
    fn the_next_page_begins_where_the_last_one_ended() {
        let search = page_request(&SearchRequest::default(), parse_position("5000-70"), 50);
        assert_eq!(search.until_ms, 5_001, "others may have the same time");
        assert!(search.from_end && search.limit > 1_000);
    }

    #[test]
    fn an_operator_is_called_by_name_where_that_is_known() {
        let id = "0123456789abcdef0123456789abcdef";
        let names = BTreeMap::from([(id.to_owned(), "ada".to_owned())]);
        let operator = format!("spiffe://example.org/mintmark/operator/{id}");
        for (actor, names, shown) in [
            (operator.as_str(), &names, "ada"),
            (&format!("operator/{id}"), &names, "ada"),
            (
                operator.as_str(),
                &BTreeMap::new(),
                "/mintmark/operator/…89abcdef",
            ),
            ("local", &names, "local administrator"),
        ] {
            let link = page_url("changes", &[("actor", actor), ("issued", "yes")]);
            assert_eq!(actor_cell(actor, names), Cell::from(shown).with_link(link));
        }
    }
}
