//! The pages about servers, authorities, federations and pending approvals.
//!
//! These pages use local reads where the API allows it, because they are needed most when the cluster has lost quorum.

use maud::html;
use mintmark_cli_common::federation::list_domains;
use mintmark_client::connect::{RESPONSE_BYTES_MAX, send_request};
use mintmark_client::consistency::Consistency;
use mintmark_client::failure::Failure;
use mintmark_client::pagination::fetch_all;
use mintmark_html::components::{Tone, panel};
use mintmark_html::rotation::{authority_table, rotation_timeline};
use mintmark_html::servers::{health_tile, server_table};
use mintmark_html::table::{Cell, Table};
use mintmark_proto::mintmark::approval::v1::action_request::State as RequestState;
use mintmark_proto::mintmark::approval::v1::approvals_client::ApprovalsClient;
use mintmark_proto::mintmark::approval::v1::{ActionRequest, ListRequestsRequest};
use mintmark_proto::mintmark::cluster::v1::cluster_client::ClusterClient;
use mintmark_proto::mintmark::cluster::v1::{GetStatusRequest, ListAuthoritiesRequest, Status};
use mintmark_proto::mintmark::federation::v1::Domain;
use mintmark_proto::mintmark::state::v1::Authority;
use mintmark_records::request_text::describe_request;
use tonic::transport::Channel;

use super::operator::{OperatorConnection, operator_name};
use super::page_content::{PageContent, page_url, short_id};

const OLD_SERVER: &str = "this view requires release 0.4 or later on the server";

pub fn cluster_client(channel: &Channel) -> ClusterClient<Channel> {
    ClusterClient::new(channel.clone()).max_decoding_message_size(RESPONSE_BYTES_MAX)
}

/// Adds an explanation to the error when a server does not implement a query introduced in release 0.4.
pub fn explain_old_server(failure: Failure) -> Failure {
    if !failure.is_unknown_method() {
        return failure;
    }
    failure
        .with_reason(OLD_SERVER)
        .with_next_step("upgrade the servers")
}

pub async fn fetch_status(channel: &Channel) -> Result<Status, Failure> {
    let mut client = cluster_client(channel);
    send_request("get the status", client.get_status(GetStatusRequest {})).await
}

pub async fn fetch_authorities(channel: &Channel) -> Result<Vec<Authority>, Failure> {
    let mut client = cluster_client(channel);
    let request = Consistency::Local.to_request(ListAuthoritiesRequest {});
    let listed = send_request("list the authorities", client.list_authorities(request)).await?;
    Ok(listed.authorities)
}

pub async fn show_servers(
    connection: &OperatorConnection,
    channel: &Channel,
) -> Result<PageContent, Failure> {
    let status = fetch_status(channel).await?;
    let health = health_tile(&status);
    let responder = status
        .members
        .iter()
        .find(|one| one.node_id == status.node_id);
    Ok(PageContent {
        badge: Some(Cell::badge(health.value, health.tone)),
        facts: vec![
            ("Reported by", responder.map_or("", |one| &one.name).into()),
            ("Version", status.version.as_str().into()),
            ("Started", Cell::optional_time(status.started_at_ms)),
            ("Raft term", status.term.to_string().into()),
            ("Storage format", status.format.to_string().into()),
        ],
        tables: vec![server_table(&status)],
        command: connection.command(&["cluster", "status"]),
        ..PageContent::default()
    })
}

pub async fn show_authorities(
    connection: &OperatorConnection,
    channel: &Channel,
) -> Result<PageContent, Failure> {
    let (authorities, now) = (fetch_authorities(channel).await?, connection.now());
    Ok(PageContent {
        panels: panel(
            "CA rotation",
            html! {},
            rotation_timeline(&authorities, now),
        ),
        tables: vec![authority_table(&authorities, now)],
        command: connection.command(&["authority", "list"]),
        ..PageContent::default()
    })
}

pub async fn show_federations(
    connection: &OperatorConnection,
    channel: &Channel,
) -> Result<PageContent, Failure> {
    let table = federation_table(channel).await?;
    Ok(list_page(
        table,
        connection.command(&["federation", "list"]),
    ))
}

pub async fn show_approvals(
    connection: &OperatorConnection,
    channel: &Channel,
) -> Result<PageContent, Failure> {
    let table = approval_table(connection, channel, true).await?;
    let summary = "To approve a request, run `mintmark request approve ID`.";
    Ok(PageContent {
        summary: if table.rows.is_empty() { "" } else { summary }.to_owned(),
        ..list_page(table, connection.command(&["request", "list"]))
    })
}

fn list_page(table: Table, command: String) -> PageContent {
    PageContent {
        tables: vec![Table {
            heading: "",
            ..table
        }],
        command,
        ..PageContent::default()
    }
}

/// Lists the federated trust domains, failing ones first.
pub async fn federation_table(channel: &Channel) -> Result<Table, Failure> {
    let mut domains = list_domains(channel.clone(), Consistency::Local).await?;
    domains.sort_by_key(|domain| domain.failing_since_ms == 0);
    let row = |domain: &Domain| {
        let state = match (domain.failing_since_ms, domain.has_bundle, &domain.endpoint) {
            (0, true, Some(_)) => Cell::good("in sync"),
            (0, true, None) => Cell::badge("static bundle", Tone::Neutral),
            (0, false, _) => Cell::badge("no bundle", Tone::Warn),
            _ => Cell::bad("failing").with_note(&domain.problem),
        };
        let url = domain
            .endpoint
            .as_ref()
            .map_or("", |endpoint| &endpoint.url);
        vec![
            Cell::from(domain.trust_domain.as_str()).with_note(url),
            state,
            Cell::optional_time(domain.fetched_at_ms),
            domain.entries.to_string().into(),
        ]
    };
    Ok(Table {
        heading: "Federations",
        columns: vec!["Trust domain", "State", "Fetched", "Entries"],
        rows: domains.iter().map(row).collect(),
        empty_message: "This trust domain does not federate with any other.",
    })
}

/// Lists the open requests and unconfirmed emergency actions, oldest first.
pub async fn approval_table(
    connection: &OperatorConnection,
    channel: &Channel,
    is_detailed: bool,
) -> Result<Table, Failure> {
    let mut requests = fetch_requests(channel).await?;
    requests.sort_by_key(|request| request.opened_at_ms);
    let names = if requests.is_empty() {
        Default::default()
    } else {
        connection.operator_names(channel).await
    };
    let row = |request: &ActionRequest| {
        let lines = describe_request(&request.action, &request.changes).unwrap_or_default();
        let (action, details) = lines
            .split_first()
            .map_or(("unknown to this version", &[][..]), |(first, rest)| {
                (first, rest)
            });
        // The first line ends with the action's consequences, for which the overview has no room.
        let (action, effect) = action.split_once(": ").unwrap_or((action, ""));
        let notes = std::iter::once(effect).chain(details.iter().map(String::as_str));
        let notes: Vec<&str> = notes
            .filter(|note| is_detailed && !note.is_empty())
            .collect();
        let requester = operator_name(&request.requester, &names).cloned();
        let requester = requester.unwrap_or_else(|| short_id(&request.requester));
        let progress = format!(
            "{} of {}",
            request.approvals.len(),
            request.approvals_needed
        );
        let (state, deadline) = match (request.confirm_by_ms, request.due_at_ms) {
            (0, _) if request.state() == RequestState::Approved => {
                (Cell::good("approved"), request.expires_at_ms)
            }
            (0, 0) => (Cell::badge(progress, Tone::Warn), request.expires_at_ms),
            (0, due) => (Cell::badge("runs unless denied", Tone::Warn), due),
            (confirm_by, _) => (Cell::bad("unconfirmed emergency"), confirm_by),
        };
        let by = page_url("changes", &[("actor", &request.requester)]);
        let mut row = vec![
            Cell::from(action).with_note(notes.join("; ")),
            Cell::from(requester).with_link(by),
            state,
        ];
        if is_detailed {
            row.extend([
                Cell::optional_time(deadline),
                request.reason.as_str().into(),
                Cell::code(&request.id),
            ]);
        }
        row
    };
    let mut columns = vec!["Action", "Requester", "Approvals"];
    if is_detailed {
        columns.extend(["Deadline", "Reason", "ID"]);
    }
    Ok(Table {
        heading: "Pending approvals",
        columns,
        rows: requests.iter().map(row).collect(),
        empty_message: "No request visible to you is waiting for approval.",
    })
}

async fn fetch_requests(channel: &Channel) -> Result<Vec<ActionRequest>, Failure> {
    let mut client =
        ApprovalsClient::new(channel.clone()).max_decoding_message_size(RESPONSE_BYTES_MAX);
    fetch_all(async move |page_token| {
        let request = Consistency::Local.to_request(ListRequestsRequest {
            page_token,
            ..ListRequestsRequest::default()
        });
        let page = send_request("list the requests", client.list_requests(request)).await?;
        Ok((page.requests, page.next_page_token))
    })
    .await
}
