//! Global search across the console.

use std::cmp::Reverse;
use std::time::Duration;

use maud::html;
use mintmark_client::failure::{Exit, Failure};
use mintmark_html::table::Table;
use mintmark_proto::mintmark::audit::v1::{Gap, Leaf, SearchRequest};
use mintmark_verifier::search::CHANGE_ACTIONS;
use tonic::transport::Channel;

use super::agents::agent_table;
use super::changes::{Events, describe_omitted_events, run_search};
use super::document::render_failure;
use super::entry::entry_table;
use super::identities::find_entries;
use super::leaf::find_event;
use super::operator::OperatorConnection;
use super::overview::matching_tables;
use super::page_content::{PageContent, Query, page_url};

/// Maximum number of results in each category: entries, agents and audit events.
const ROWS_MAX: u8 = 10;
/// The log's index has only whole IDs and actions. Other words are searched in at most this many recent changes.
const SCANNED_CHANGES_MAX: u64 = 500;
const SCANNED_PERIOD: Duration = Duration::from_secs(90 * 24 * 3_600);
/// Changes that would crowd out all others, and whose objects have their own search.
const FREQUENT_CHANGES: [&str; 3] = ["entry.*", "agent.*", "operator.*"];

pub async fn search(
    connection: &OperatorConnection,
    channel: &Channel,
    query: &Query,
) -> Result<PageContent, Failure> {
    let text = query.get("q").trim();
    if text.is_empty() {
        return Ok(PageContent {
            summary: "Enter a SPIFFE ID, node name, selector, operator, action or serial number in the search field.".to_owned(),
            ..PageContent::default()
        });
    }
    let (entries, agents, events, others) = tokio::join!(
        Box::pin(find_entries(connection, channel, text, ROWS_MAX.into(), "")),
        Box::pin(agent_table(connection, channel, text, ROWS_MAX.into())),
        Box::pin(event_table(connection, channel, text)),
        Box::pin(matching_tables(connection, channel, text)),
    );
    let gaps = events
        .as_ref()
        .map(|(_, gaps)| gaps.clone())
        .unwrap_or_default();
    let events = events.map(|(table, _)| table);
    let entries = entry_table("Entries", &entries?.entries, "");
    let (mut tables, mut links, mut failures) = (Vec::new(), Vec::new(), Vec::new());
    for (found, label, href) in [
        (
            Ok(entries),
            "More entries",
            page_url("identities", &[("text", text)]),
        ),
        (agents, "More agents", page_url("agents", &[("text", text)])),
        (
            events,
            "More audit events",
            page_url("changes", &[("about", text), ("issued", "yes")]),
        ),
    ] {
        match found {
            Ok(table) if table.rows.is_empty() => {}
            Ok(table) => {
                links.extend((table.rows.len() >= usize::from(ROWS_MAX)).then_some((label, href)));
                tables.push(table);
            }
            Err(failure) if failure.exit() == Exit::Denied => {}
            Err(failure) => failures.push(failure),
        }
    }
    tables.extend(others);
    let summary = if tables.is_empty() && failures.is_empty() {
        "Nothing visible to you matches. To find older audit events, enter a whole ID, path, name or action."
    } else {
        ""
    };
    // The search for events has already reported a failure to read the log.
    let omitted = describe_omitted_events(channel, true, &gaps)
        .await
        .unwrap_or_default();
    Ok(PageContent {
        summary: format!("{summary} {omitted}").trim().to_owned(),
        panels: html! { @for failure in &failures { (render_failure(failure)) } },
        tables,
        links,
        ..PageContent::default()
    })
}

/// Lists the latest matching changes, falling back to routine events if there are none. If `text` is an event index,
/// that event is listed first.
async fn event_table(
    connection: &OperatorConnection,
    channel: &Channel,
    text: &str,
) -> Result<(Table, Vec<Gap>), Failure> {
    let changes = Query::from([("about", text)]);
    let (mut events, scanned) = tokio::try_join!(
        Box::pin(Events::find(connection, channel, &changes, ROWS_MAX.into())),
        Box::pin(scan_changes(connection, channel, text)),
    )?;
    events.leaves.extend(scanned);
    events.leaves.sort_by_key(|leaf| Reverse(leaf.index));
    events.leaves.dedup_by_key(|leaf| leaf.index);
    events.leaves.truncate(ROWS_MAX.into());
    if events.leaves.is_empty() {
        let all = Query::from([("about", text), ("issued", "yes")]);
        events = Events::find(connection, channel, &all, ROWS_MAX.into()).await?;
    }
    if let Ok(index) = text.parse()
        && let Some(leaf) = find_event(connection, channel, index).await
    {
        events.leaves.retain(|other| other.index != index);
        events.leaves.insert(0, leaf);
    }
    Ok((events.table("Audit events", ""), events.gaps))
}

/// Returns the recent changes whose details contain all words, such as a grant's role or a secret's name.
async fn scan_changes(
    connection: &OperatorConnection,
    channel: &Channel,
    text: &str,
) -> Result<Vec<Leaf>, Failure> {
    let actions = CHANGE_ACTIONS.into_iter();
    let actions = actions.filter(|action| !FREQUENT_CHANGES.contains(action));
    let search = SearchRequest {
        actions: actions.map(str::to_owned).collect(),
        since_ms: connection
            .now()
            .saturating_sub(SCANNED_PERIOD)
            .unix_millis(),
        limit: SCANNED_CHANGES_MAX,
        from_end: true,
        local_only: true,
        ..SearchRequest::default()
    };
    let (mut leaves, _) = run_search(connection, channel, search, None).await?;
    let words = text.to_lowercase();
    leaves.retain(|leaf| {
        let grant = leaf.grant.iter().flat_map(|one| [&one.role, &one.scope]);
        let fields = leaf.change.iter().flat_map(|change| &change.fields);
        let values = fields
            .flat_map(|one| [&one.before, &one.after, &one.unchanged])
            .flatten();
        let all = [&leaf.action, &leaf.subject, &leaf.reason]
            .into_iter()
            .chain(grant)
            .chain(values);
        let all = all
            .map(String::as_str)
            .collect::<Vec<_>>()
            .join("\n")
            .to_lowercase();
        words.split_whitespace().all(|word| all.contains(word))
    });
    Ok(leaves)
}
