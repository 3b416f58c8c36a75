//! The page that explains why a process or pod has no identity.

use mintmark_cli_common::explain::{ExplainSubject, Explanation, RegisteredEntry, explain};
use mintmark_cli_common::selector_typos;
use mintmark_client::connect::send_request;
use mintmark_client::failure::Failure;
use mintmark_html::components::Tone;
use mintmark_html::table::{Cell, Table};
use mintmark_identity::selector::Selector;
use mintmark_identity::spiffe_id::SpiffeId;
use mintmark_proto::code;
use mintmark_proto::mintmark::cluster::v1::{
    AgentSight, AgentState, FindAgentsRequest, FindEntriesRequest, FoundAgent,
};
use tonic::transport::Channel;

use super::agents::{agent_link, problem_table};
use super::changes::fetch_trust_domain;
use super::cluster::cluster_client;
use super::operator::OperatorConnection;
use super::page_content::{Field, PageContent, Query, entry_url, identity_url, short_id};
use super::pod::PodName;

/// Maximum number of rows per table.
const ROWS_MAX: usize = 50;
/// Maximum number of matching entries that are checked against a pod's node.
const NODE_CHECKS_MAX: usize = 10;

pub const FIELDS: &[Field] = &[Field::text(
    "subject",
    "Workload",
    "Pod as namespace/name, selectors, SPIFFE ID or local process ID",
)];

pub async fn explain_subject(
    connection: &OperatorConnection,
    channel: &Channel,
    query: &Query,
) -> Result<PageContent, Failure> {
    let text = query.get("subject").trim();
    if text.is_empty() {
        return Ok(PageContent {
            summary: "Enter a workload to see which identities it receives, and why it does not receive others.".to_owned(),
            ..PageContent::default()
        });
    }
    if let Some(pod) = PodName::parse(text) {
        return Box::pin(explain_pod(connection, channel, &pod)).await;
    }
    // Pages display a SPIFFE ID as its path.
    let subject = if text.starts_with('/') {
        parse_subject(&format!(
            "spiffe://{}{text}",
            fetch_trust_domain(channel).await?
        ))?
    } else {
        parse_subject(text)?
    };
    let found = explain(&subject, &connection.context).await?;
    Ok(page(connection, &subject, &found, &[]))
}

/// `elsewhere` lists the IDs of entries whose selectors match, but which the workload's node does not serve.
fn page(
    connection: &OperatorConnection,
    subject: &ExplainSubject,
    found: &Explanation,
    elsewhere: &[&str],
) -> PageContent {
    let words = command(subject);
    let words: Vec<&str> = words.iter().map(String::as_str).collect();
    PageContent {
        summary: found.verdict.clone(),
        facts: Vec::from_iter(
            (!found.selectors.is_empty())
                .then(|| ("Selectors", Cell::list(found.selectors.clone()))),
        ),
        tables: problem_table(&found.node_problems)
            .into_iter()
            .chain(tables(found, elsewhere))
            .collect(),
        command: connection.command(&words),
        ..PageContent::default()
    }
}

/// Explains a container's actual selectors, and checks the matching entries against the agent on its node.
async fn explain_pod(
    connection: &OperatorConnection,
    channel: &Channel,
    pod: &PodName<'_>,
) -> Result<PageContent, Failure> {
    let container = pod.inspect().await?;
    let subject = ExplainSubject::Selectors(container.selectors);
    let (found, agent) = tokio::join!(
        explain(&subject, &connection.context),
        Box::pin(agent_on_node(channel, &container.node)),
    );
    let found = found?;
    let matching = || found.registered.iter().filter(|one| one.missing.is_empty());
    let mut elsewhere = Vec::new();
    for entry in matching().take(NODE_CHECKS_MAX) {
        if let Some(agent) = &agent
            && !serves(channel, &agent.agent_id, entry).await?
        {
            elsewhere.push(entry.entry_id.as_str());
        }
    }
    let mut page = page(connection, &subject, &found, &elsewhere);
    if let (Some(_), Some(first)) = (&agent, matching().next()) {
        let served = matching().find(|one| !elsewhere.contains(&one.entry_id.as_str()));
        page.summary = match served {
            Some(one) => format!("the pod's node serves {} to this container", one.spiffe_id),
            None => format!(
                "{} matches, but the pod's node does not serve it: see its parent",
                first.spiffe_id
            ),
        } + found.caveat();
    }
    let unknown = || {
        let note = "Entries were not checked against the pod's node.";
        Cell::badge("not found", Tone::Warn).with_note(note)
    };
    let source = "Read with the current context of kubectl.";
    let facts = [
        ("Container", Cell::from(container.name).with_note(source)),
        ("Node", container.node.into()),
        ("Agent", agent.as_ref().map_or_else(unknown, agent_link)),
    ];
    page.facts = facts.into_iter().chain(page.facts).collect();
    Ok(page)
}

/// Finds the agent on a Kubernetes node. Returns `None` if several agents match, which can happen when clusters share
/// node names.
async fn agent_on_node(channel: &Channel, node: &str) -> Option<AgentSight> {
    if node.is_empty() {
        return None;
    }
    let value = format!("agent_node_name:{node}");
    let request = FindAgentsRequest {
        text: format!("k8s_psat:{value}"),
        ..FindAgentsRequest::default()
    };
    let found = cluster_client(channel).find_agents(request).await.ok()?;
    only_agent_with(found.into_inner().agents, &value)
}

/// A search also finds longer node names, so this compares the whole selector value.
fn only_agent_with(agents: Vec<FoundAgent>, value: &str) -> Option<AgentSight> {
    let mut agents = agents.into_iter().filter(|agent| {
        let mut selectors = agent.node.iter().flat_map(|node| &node.selectors);
        agent.state() != AgentState::Expired && selectors.any(|one| one.value == value)
    });
    let agent = agents.next()?;
    agent.sight.filter(|_| agents.next().is_none())
}

/// An explanation lists only some of an entry's agents, so a separate query is required.
async fn serves(channel: &Channel, agent: &str, entry: &RegisteredEntry) -> Result<bool, Failure> {
    if entry.agents.iter().any(|listed| listed == agent) {
        return Ok(true);
    }
    let mut client = cluster_client(channel);
    let request = FindEntriesRequest {
        agent_id: agent.to_owned(),
        text: entry.entry_id.clone(),
        ..FindEntriesRequest::default()
    };
    let found = send_request("find entries", client.find_entries(request)).await?;
    Ok(found.entries.iter().any(|one| one.id == entry.entry_id))
}

/// Parses a process ID, a SPIFFE ID or selectors.
fn parse_subject(text: &str) -> Result<ExplainSubject, Failure> {
    let wrong = |why: String| {
        let what = format!(
            "{:?} is not a process ID, pod, selector or SPIFFE ID",
            text.trim()
        );
        Failure::new(code::RPC_INVALID, what)
            .with_reason(why)
            .with_next_step("enter a process ID such as 4711, a pod as namespace/name, selectors such as k8s:ns:shop, or a SPIFFE ID")
    };
    let text = text.trim();
    if text.bytes().all(|byte| byte.is_ascii_digit()) {
        let pid: Option<i32> = text.parse().ok();
        let pid = pid.filter(|pid| *pid > 0);
        return pid
            .map(ExplainSubject::Process)
            .ok_or_else(|| wrong("the process ID is out of range".to_owned()));
    }
    if text.contains("://") {
        let id = SpiffeId::parse(text);
        return id
            .map(ExplainSubject::Identity)
            .map_err(|e| wrong(e.to_string()));
    }
    let selectors = text
        .split([' ', ','])
        .filter(|word| !word.is_empty())
        .map(|word| match selector_typos::describe_problem(word) {
            Some(problem) => Err(wrong(format!("no process has `{word}`: {problem}"))),
            None => Selector::parse(word).map_err(|e| wrong(e.to_string())),
        });
    selectors
        .collect::<Result<_, _>>()
        .map(ExplainSubject::Selectors)
}

fn command(subject: &ExplainSubject) -> Vec<String> {
    let mut words = vec!["explain".to_owned()];
    match subject {
        ExplainSubject::Process(pid) => words.extend(["--pid".to_owned(), pid.to_string()]),
        ExplainSubject::User(uid) => words.extend(["--uid".to_owned(), uid.to_string()]),
        ExplainSubject::Identity(id) => words.extend(["--spiffe-id".to_owned(), id.to_string()]),
        ExplainSubject::Selectors(selectors) => {
            for selector in selectors {
                words.extend(["--selector".to_owned(), selector.to_string()]);
            }
        }
        // The console resolves a pod to its selectors.
        ExplainSubject::Pod(_) => {}
    }
    words
}

fn row(spiffe_id: &str, entry_id: &str, state: Cell) -> Vec<Cell> {
    vec![
        Cell::from(short_id(spiffe_id)).with_link(identity_url(spiffe_id)),
        state,
        Cell::code(entry_id).with_link(entry_url(entry_id)),
    ]
}

fn tables(found: &Explanation, elsewhere: &[&str]) -> Vec<Table> {
    let gets = found.matches.iter().map(|one| {
        let state = match (&one.withheld, one.problem.as_str(), &one.svid_not_after) {
            (Some(why), _, _) => Cell::bad("withheld").with_note(why),
            (None, "", Some(until)) => Cell::from(format!("SVID until {until}")),
            (None, "", None) if one.issued_on_first_use => Cell::from("SVID issued on first use"),
            (None, "", None) => Cell::bad("no SVID yet"),
            (None, problem, _) => Cell::bad("no SVID").with_note(problem),
        };
        row(&one.spiffe_id, &one.entry_id, state)
    });
    // If the query does not specify a node, an entry matches as long as any node serves it.
    let is_fitting = |one: &&RegisteredEntry| {
        !found.is_for_one_node()
            && one.missing.is_empty()
            && !one.agents.is_empty()
            && !elsewhere.contains(&one.entry_id.as_str())
    };
    let fitting = found.registered.iter().filter(is_fitting);
    let fitting = fitting.map(|one| row(&one.spiffe_id, &one.entry_id, Cell::good("matches")));
    let near = found.near.iter();
    let near = near.map(|one| {
        (
            &one.spiffe_id,
            &one.entry_id,
            &one.missing,
            None::<&RegisteredEntry>,
        )
    });
    let known: Vec<&String> = found
        .matches
        .iter()
        .map(|one| &one.entry_id)
        .chain(found.near.iter().map(|one| &one.entry_id))
        .collect();
    let remote = found
        .registered
        .iter()
        .filter(|one| !known.contains(&&one.entry_id) && !is_fitting(one))
        .map(|one| (&one.spiffe_id, &one.entry_id, &one.missing, Some(one)));
    let others = near.chain(remote).map(|(id, entry_id, missing, entry)| {
        let why = match (missing.as_slice(), entry) {
            ([], Some(one)) if one.is_orphaned() => {
                "no attested node matches its parent ID and may serve it".to_owned()
            }
            ([], Some(one)) if one.agents.is_empty() => one.unavailable_nodes.join(", "),
            ([], _) => "registered for other nodes".to_owned(),
            (missing, _) => format!("also requires {}", missing.join(" ")),
        };
        row(id, entry_id, why.into())
    });
    let matching: Vec<_> = gets.chain(fitting).take(ROWS_MAX).collect();
    let tables = [
        ("Matching identities", "State", matching),
        (
            "Non-matching identities",
            "Reason",
            others.take(ROWS_MAX).collect(),
        ),
    ];
    let tables = tables.into_iter().filter(|(_, _, rows)| !rows.is_empty());
    let table = |(heading, column, rows)| Table {
        heading,
        columns: vec!["SPIFFE ID", column, "Entry"],
        rows,
        empty_message: "",
    };
    tables.map(table).collect()
}

#[cfg(test)]
mod tests {
    use mintmark_proto::mintmark::state::v1 as state;

    use super::*;

    #[test]
    fn the_agent_of_a_node_is_known_only_if_it_is_unambiguous() {
        let agent = |id: &str, node: &str, state: AgentState| FoundAgent {
            node: Some(state::AttestedNode {
                selectors: vec![state::Selector {
                    kind: "k8s_psat".to_owned(),
                    value: node.to_owned(),
                }],
                ..state::AttestedNode::default()
            }),
            sight: Some(AgentSight {
                agent_id: id.to_owned(),
                ..AgentSight::default()
            }),
            state: state.into(),
        };
        let mut agents = vec![
            agent("old", "n1", AgentState::Expired),
            agent("other", "n10", AgentState::Connected),
            agent("own", "n1", AgentState::Missing),
        ];
        assert_eq!(
            only_agent_with(agents.clone(), "n1").unwrap().agent_id,
            "own"
        );
        agents.push(agent("namesake", "n1", AgentState::Connected));
        assert_eq!(only_agent_with(agents, "n1"), None);
    }

    #[test]
    fn a_process_selectors_and_a_name_are_told_apart() {
        let asked = |text: &str| command(&parse_subject(text).unwrap()).join(" ");
        for (text, expected) in [
            (" 4711 ", "explain --pid 4711"),
            (
                "spiffe://example.org/web",
                "explain --spiffe-id spiffe://example.org/web",
            ),
            (
                "unix:uid:7, unix:path:/bin/a",
                "explain --selector unix:uid:7 --selector unix:path:/bin/a",
            ),
        ] {
            assert_eq!(asked(text), expected);
        }
        for text in ["0", "99999999999", "web", "uid:7", "spiffe://", "a/"] {
            let refused = parse_subject(text).unwrap_err().to_string();
            assert!(refused.contains("namespace/name"), "{text}: {refused}");
        }
    }
}
