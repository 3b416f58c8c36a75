//! The page that explains why a process or pod has no identity.

use mintmark_cli_common::explain::{ExplainSubject, Explanation, RegisteredEntry, explain};
use mintmark_cli_common::selector_typos;
use mintmark_client::failure::{Exit, Failure};
use mintmark_html::table::{Cell, Table};
use mintmark_html::text::count;
use mintmark_identity::selector::Selector;
use mintmark_identity::spiffe_id::SpiffeId;

use super::operator::OperatorConnection;
use super::page_content::{PageContent, page_url, short_id};

/// Maximum number of rows per table.
const ROWS_MAX: usize = 50;

pub async fn explain_subject(
    connection: &OperatorConnection,
    text: &str,
) -> Result<PageContent, Failure> {
    if text.trim().is_empty() {
        return Ok(PageContent::default());
    }
    let subject = parse_subject(text)?;
    let found = explain(&subject, &connection.context).await?;
    let words = command(&subject);
    let words: Vec<&str> = words.iter().map(String::as_str).collect();
    Ok(PageContent {
        summary: found.verdict.clone(),
        tables: tables(&found),
        links: Vec::new(),
        command: connection.command(&words),
    })
}

/// Parses a process ID, a SPIFFE ID, a pod as `namespace/name`, or selectors.
fn parse_subject(text: &str) -> Result<ExplainSubject, Failure> {
    let wrong = |why: String| {
        let what = format!(
            "{:?} is not a process ID, pod, selector or SPIFFE ID",
            text.trim()
        );
        Failure::new("MM-3015", Exit::Usage, what)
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
    let words: Vec<&str> = text
        .split([' ', ','])
        .filter(|word| !word.is_empty())
        .collect();
    if let [pod] = words.as_slice()
        && let Some((namespace, name)) = pod.split_once('/')
        && !pod.contains(':')
        && !namespace.is_empty()
        && !name.is_empty()
    {
        let selectors = [("ns", namespace), ("pod-name", name)];
        let selectors =
            selectors.map(|(key, value)| Selector::new("k8s", format!("{key}:{value}")));
        let selectors: Result<Vec<_>, _> = selectors.into_iter().collect();
        return selectors
            .map(ExplainSubject::Selectors)
            .map_err(|e| wrong(e.to_string()));
    }
    let selectors = words
        .into_iter()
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
        ExplainSubject::Pod(pod) => {
            for (name, value) in [("ns", &pod.namespace), ("pod-name", &pod.pod)] {
                words.extend(["--selector".to_owned(), format!("k8s:{name}:{value}")]);
            }
        }
    }
    words
}

fn identity(id: &str) -> Cell {
    Cell::from(short_id(id)).with_link(page_url("identity", &[("id", id)]))
}

fn tables(found: &Explanation) -> Vec<Table> {
    let has = found
        .selectors
        .iter()
        .map(|one| vec![Cell::from(one.as_str())]);
    let gets = found.matches.iter().map(|one| {
        let state = match (&one.withheld, one.problem.as_str(), &one.svid_not_after) {
            (Some(why), _, _) => Cell::bad(why),
            (None, "", Some(until)) => Cell::from(format!("SVID until {until}")),
            (None, "", None) if one.issued_on_first_use => Cell::from("SVID issued on first use"),
            (None, "", None) => Cell::bad("no SVID yet"),
            (None, problem, _) => Cell::bad(&format!("no SVID: {problem}")),
        };
        vec![identity(&one.spiffe_id), state]
    });
    // If the query names no node, an entry matches when any node serves it.
    let is_fitting = |one: &&RegisteredEntry| {
        found.is_for_any_machine && one.missing.is_empty() && !one.agents.is_empty()
    };
    let fitting = found.registered.iter().filter(is_fitting).map(|one| {
        let nodes = format!("on {}", count(one.agents.len(), "node"));
        vec![identity(&one.spiffe_id), Cell::from(nodes)]
    });
    let near = found
        .near
        .iter()
        .map(|one| (&one.spiffe_id, &one.missing, true));
    let known: Vec<&String> = found
        .matches
        .iter()
        .map(|one| &one.entry_id)
        .chain(found.near.iter().map(|one| &one.entry_id))
        .collect();
    let elsewhere = found
        .registered
        .iter()
        .filter(|one| !known.contains(&&one.entry_id) && !is_fitting(one));
    let elsewhere = elsewhere.map(|one| (&one.spiffe_id, &one.missing, !one.agents.is_empty()));
    let others = near.chain(elsewhere).map(|(id, missing, is_served)| {
        let why = match (missing.as_slice(), is_served) {
            ([], true) => "registered for other nodes".to_owned(),
            ([], false) => "no attested node matches its parent ID".to_owned(),
            (missing, _) => format!("also requires {}", missing.join(" ")),
        };
        vec![identity(id), Cell::from(why)]
    });
    let tables = [
        (
            "Matching identities",
            vec!["SPIFFE ID", "State"],
            gets.chain(fitting).take(ROWS_MAX).collect::<Vec<_>>(),
        ),
        (
            "Non-matching identities",
            vec!["SPIFFE ID", "Why"],
            others.take(ROWS_MAX).collect(),
        ),
        ("Selectors", vec!["Selector"], has.take(ROWS_MAX).collect()),
    ];
    let tables = tables.into_iter().filter(|(_, _, rows)| !rows.is_empty());
    let table = |(heading, columns, rows)| Table {
        heading,
        columns,
        rows,
        empty_message: "",
    };
    tables.map(table).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_process_a_pod_selectors_and_a_name_are_told_apart() {
        let asked = |text: &str| command(&parse_subject(text).unwrap()).join(" ");
        for (text, expected) in [
            (" 4711 ", "explain --pid 4711"),
            (
                "spiffe://example.org/web",
                "explain --spiffe-id spiffe://example.org/web",
            ),
            (
                "shop/web-7d9f",
                "explain --selector k8s:ns:shop --selector k8s:pod-name:web-7d9f",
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
