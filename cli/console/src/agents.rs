//! The agent list, the agent detail page, and the agent summary on the overview page.

use maud::{Markup, html};
use mintmark_cli_common::agent_status::AgentStatus;
use mintmark_client::consistency::Consistency;
use mintmark_client::failure::Failure;
use mintmark_html::chart::share_bar;
use mintmark_html::components::Tone;
use mintmark_html::relative_time::format_relative_time;
use mintmark_html::table::{Cell, Table};
use mintmark_html::text::{LengthLimit, count, format_number};
use mintmark_identity::clock::Timestamp;
use mintmark_proto::code;
use mintmark_proto::mintmark::cluster::v1::{
    AgentSight, AgentState, FindAgentsRequest, FindAgentsResponse, FindEntriesRequest, FoundAgent,
};
use mintmark_proto::mintmark::state::v1::AttestedNode;
use mintmark_proto::node_health::NodeProblemKind;
use tonic::transport::Channel;

use super::changes::recent_events;
use super::cluster::{cluster_client, explain_old_server};
use super::entry::{RECENT_EVENTS_MAX, entry_table, related_tables, selector_list};
use super::operator::OperatorConnection;
use super::page_content::{Field, PageContent, Query, agent_url, page_url, short_id};

/// Page size for the agent list and for an agent's entry list.
const PAGE_SIZE: i32 = 50;
/// Maximum number of offline agents listed in the overview.
const OFFLINE_MAX: i32 = 3;

pub const FIELDS: &[Field] = &[
    Field::text(
        "text",
        "Filter",
        "Node name, host, agent ID, selector or version",
    ),
    Field::choice("state", "State", &AgentStatus::NAMES),
];

async fn find_agents(
    channel: &Channel,
    consistency: Consistency,
    request: FindAgentsRequest,
) -> Result<FindAgentsResponse, Failure> {
    let mut client = cluster_client(channel);
    consistency
        .send_request("list the agents", request, |request| {
            client.find_agents(request)
        })
        .await
        .map_err(explain_old_server)
}

/// Returns the number of agents in one state, or in all states.
fn count_agents(found: &FindAgentsResponse, only: Option<AgentStatus>) -> u64 {
    let counts = found.counts.unwrap_or_default();
    let states = AgentStatus::ALL.into_iter();
    states
        .filter(|state| only.is_none_or(|only| only == *state))
        .fold(0, |sum, state| sum.saturating_add(state.count_in(&counts)))
}

fn tone(state: AgentStatus) -> Tone {
    match state {
        AgentStatus::Active => Tone::Good,
        AgentStatus::Offline => Tone::Warn,
        AgentStatus::Expired => Tone::Bad,
        AgentStatus::Banned => Tone::Neutral,
    }
}

/// Warns that agents of unreachable servers count as offline.
fn caveat(found: &FindAgentsResponse) -> String {
    match found.silent_servers.as_slice() {
        [] => String::new(),
        _ if found.counts.unwrap_or_default().missing == 0 => String::new(),
        servers => format!(
            "Offline agents may be connected to {}, which did not respond.",
            servers.join(", ")
        ),
    }
}

pub async fn render_summary(channel: &Channel, now: Timestamp) -> Result<Markup, Failure> {
    let request = FindAgentsRequest {
        page_size: OFFLINE_MAX,
        ..AgentStatus::Offline.to_request()
    };
    let found = find_agents(channel, Consistency::Local, request).await?;
    let shares = AgentStatus::ALL.map(|state| (count_agents(&found, Some(state)), tone(state)));
    let (total, caveat) = (count_agents(&found, None), caveat(&found));
    Ok(html! {
        div.lead {
            p { span.figure { (format_number(total)) } " attested" }
            (share_bar(&shares))
            ul.states {
                @for (state, (number, tone)) in AgentStatus::ALL.into_iter().zip(shares) {
                    @if number > 0 || matches!(state, AgentStatus::Active | AgentStatus::Offline) {
                        li.between {
                            a class=(tone.class()) href={ "agents?state=" (state.name()) } { (state.name()) }
                            strong { (format_number(number)) }
                        }
                    }
                    @if state == AgentStatus::Offline {
                        @for sight in found.agents.iter().filter_map(|agent| agent.sight.as_ref()) {
                            li.between.named {
                                a href=(agent_url(&sight.agent_id)) { bdi { (LengthLimit::Name.truncate(&agent_name(sight))) } }
                                @if sight.last_seen_ms != 0 {
                                    small { "seen " (format_relative_time(Timestamp::from_unix_millis(sight.last_seen_ms), now)) }
                                }
                            }
                        }
                    }
                }
            }
        }
        @if !caveat.is_empty() { p.foot { (caveat) } }
    })
}

pub async fn list_agents(
    connection: &OperatorConnection,
    channel: &Channel,
    query: &Query,
) -> Result<PageContent, Failure> {
    let (text, selected) = (query.get("text"), AgentStatus::parse(query.get("state")));
    let state = selected.map_or("", AgentStatus::name);
    let request = FindAgentsRequest {
        text: text.to_owned(),
        page_size: PAGE_SIZE,
        page_token: query.get("page").to_owned(),
        ..selected.map(AgentStatus::to_request).unwrap_or_default()
    };
    let found = find_agents(channel, connection.consistency, request).await?;
    let total = count_agents(&found, selected);
    let token = found.next_page_token.as_str();
    let next = page_url(
        "agents",
        &[("text", text), ("state", state), ("page", token)],
    );
    Ok(PageContent {
        badge: Some(Cell::badge(
            count(format_number(total), "agent"),
            Tone::Neutral,
        )),
        summary: caveat(&found),
        tables: vec![table("", &found.agents)],
        links: Vec::from_iter((!token.is_empty()).then_some(("Next page", next))),
        command: connection.list_command("agent", &[["--state", state], ["--filter", text]]),
        ..PageContent::default()
    })
}

/// Lists the first agents that match the words of `text`, or are in the state that it names.
pub async fn agent_table(
    connection: &OperatorConnection,
    channel: &Channel,
    text: &str,
    limit: i32,
) -> Result<Table, Failure> {
    let state = AgentStatus::parse(text);
    let request = FindAgentsRequest {
        text: state.map_or(text, |_| "").to_owned(),
        page_size: limit,
        ..state.map(AgentStatus::to_request).unwrap_or_default()
    };
    let found = find_agents(channel, connection.consistency, request).await?;
    Ok(table("Agents", &found.agents))
}

fn table(heading: &'static str, agents: &[FoundAgent]) -> Table {
    let row = |agent: &FoundAgent| {
        let (node, sight) = (agent.node.as_ref()?, agent.sight.as_ref()?);
        Some(vec![
            agent_link(sight),
            state_badge(agent).with_note(problem_labels(sight)),
            last_seen(sight),
            node.attestation_type.as_str().into(),
            Cell::optional_time(node.svid_not_after_ms),
            node.agent_version.as_str().into(),
        ])
    };
    Table {
        heading,
        columns: vec![
            "Agent",
            "State",
            "Last seen",
            "Attestation",
            "SVID expires",
            "Version",
        ],
        rows: agents.iter().filter_map(row).collect(),
        empty_message: "No agent visible to you matches.",
    }
}

pub async fn show_agent(
    connection: &OperatorConnection,
    channel: &Channel,
    query: &Query,
) -> Result<PageContent, Failure> {
    let (id, consistency) = (query.get("id").trim(), connection.consistency);
    let not_found = || {
        Failure::new(
            code::RPC_NOT_FOUND,
            format!("no agent visible to you has the ID {id:?}"),
        )
        .with_next_step("the audit log shows whether the agent was deleted")
    };
    if id.is_empty() {
        return Err(not_found());
    }
    let request = FindAgentsRequest {
        agent_id: id.to_owned(),
        ..FindAgentsRequest::default()
    };
    let served = FindEntriesRequest {
        agent_id: id.to_owned(),
        page_size: PAGE_SIZE,
        page_token: query.get("page").to_owned(),
        ..FindEntriesRequest::default()
    };
    let mut client = cluster_client(channel);
    let (found, served, events) = tokio::join!(
        find_agents(channel, consistency, request),
        consistency.send_request("find entries", served, |request| client
            .find_entries(request)),
        Box::pin(recent_events(connection, channel, id, RECENT_EVENTS_MAX)),
    );
    let found = found?;
    let agent = found.agents.first().ok_or_else(not_found)?;
    let (node, sight) = agent
        .node
        .as_ref()
        .zip(agent.sight.as_ref())
        .ok_or_else(not_found)?;
    let mut links = vec![(
        "All audit events",
        page_url("changes", &[("about", id), ("issued", "yes")]),
    )];
    let token = served.as_ref().map_or("", |served| &served.next_page_token);
    if !token.is_empty() {
        links.push((
            "More entries",
            page_url("agent", &[("id", id), ("page", token)]),
        ));
    }
    let served = served.map(|served| {
        entry_table(
            "Entries served",
            &served.entries,
            "This agent serves no entry visible to you.",
        )
    });
    let problems = Vec::from_iter(sight.problems().into_iter().map(|(_, text)| text));
    Ok(PageContent {
        title: agent_name(sight),
        badge: Some(state_badge(agent)),
        summary: if agent.state() == AgentState::Missing {
            caveat(&found)
        } else {
            String::new()
        },
        facts: facts(node, sight),
        tables: Vec::from_iter(problem_table(&problems)),
        panels: related_tables([served, events], connection.now()),
        links,
        command: connection.command(&["agent", "show", id]),
    })
}

fn facts(node: &AttestedNode, sight: &AgentSight) -> Vec<(&'static str, Cell)> {
    let namesakes = sight
        .namesakes
        .iter()
        .map(|other| short_id(&other.agent_id));
    let clock_offset = sight
        .health
        .as_ref()
        .and_then(|health| health.clock_offset_seconds);
    vec![
        ("Agent ID", Cell::code(&node.agent_id)),
        ("Node names", Cell::list(sight.names.clone())),
        (
            "Shares a name with",
            Cell::list(namesakes.collect()).needs_attention_if(true),
        ),
        ("Host (self-reported)", sight.host.as_str().into()),
        ("Last seen", last_seen(sight)),
        (
            "Clock offset",
            clock_offset
                .map(|seconds| format!("{seconds:+} s"))
                .unwrap_or_default()
                .into(),
        ),
        ("Attestation", node.attestation_type.as_str().into()),
        ("Attested", Cell::optional_time(node.attested_at_ms)),
        ("Selectors", selector_list(&node.selectors)),
        ("SVID expires", Cell::optional_time(node.svid_not_after_ms)),
        ("Version", node.agent_version.as_str().into()),
        (
            "Post-quantum",
            if sight.post_quantum { "yes" } else { "no" }.into(),
        ),
    ]
}

pub fn problem_table(problems: &[String]) -> Option<Table> {
    let row = |text: &String| vec![Cell::from(text.as_str()).needs_attention_if(true)];
    (!problems.is_empty()).then(|| Table {
        heading: "Node problems",
        columns: vec!["Problem"],
        rows: problems.iter().map(row).collect(),
        empty_message: "",
    })
}

fn problem_labels(sight: &AgentSight) -> String {
    let labels = sight.problems().into_iter().map(|(kind, _)| match kind {
        NodeProblemKind::Clock => "wrong clock",
        NodeProblemKind::Attestor => "stalled attestor",
        NodeProblemKind::Storage => "storage problem",
        NodeProblemKind::ResponseSize => "oversized response",
        NodeProblemKind::Panic => "task panicked",
        NodeProblemKind::Expiry => "expiring credential",
        NodeProblemKind::Cloned => "cloned",
    });
    Vec::from_iter(labels).join(", ")
}

/// Returns the first node name, falling back to the agent's ID.
fn agent_name(sight: &AgentSight) -> String {
    short_id(sight.names.first().unwrap_or(&sight.agent_id))
}

pub fn agent_link(sight: &AgentSight) -> Cell {
    Cell::from(agent_name(sight))
        .with_link(agent_url(&sight.agent_id))
        .with_note(&sight.host)
}

pub fn last_seen(sight: &AgentSight) -> Cell {
    if sight.connected {
        "now".into()
    } else {
        Cell::optional_time(sight.last_seen_ms)
    }
}

fn state_badge(agent: &FoundAgent) -> Cell {
    match AgentStatus::from_wire(agent.state()) {
        Some(state) => Cell::badge(state.name(), tone(state)),
        None => Cell::badge("unknown", Tone::Neutral),
    }
}
