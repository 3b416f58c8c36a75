//! The result of `mintmark explain`: matching entries, near matches and a one-sentence verdict.

use mintmark_client::notice::to_one_line;
use mintmark_client::time_format::format_unix_millis;
use mintmark_identity::clock::Timestamp;
use mintmark_identity::selector::Selector;
use mintmark_proto::mintmark::agentadmin::v1 as agent;
use mintmark_proto::mintmark::cluster::v1 as cluster;
use mintmark_proto::mintmark::state::v1 as state;
use serde::Serialize;

use super::unavailable_nodes::{describe_problems, describe_unavailable};
use crate::local_selectors::join_reasons;
use crate::selector_typos::describe_problem;

/// Which identities a subject receives, and why.
#[derive(Debug, Default, Serialize)]
pub struct Explanation {
    /// A one-sentence summary.
    pub verdict: String,
    agent: String,
    agent_connected: bool,
    last_update: Option<String>,
    pub(super) server_asked: bool,
    pub selectors: Vec<String>,
    unreadable: Vec<UnreadableSelector>,
    pub matches: Vec<MatchingEntry>,
    pub near: Vec<NearMatchEntry>,
    pub registered: Vec<RegisteredEntry>,
    /// The problems of this node, and of the other nodes that serve a matching entry.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub node_problems: Vec<String>,
    /// Whether the server stopped before it had examined all candidates.
    truncated: bool,
    /// Whether the query is node-independent, in which case the output must not refer to a specific node.
    #[serde(skip)]
    pub is_for_any_machine: bool,
}

#[derive(Debug, Serialize)]
pub struct UnreadableSelector {
    selector: String,
    reason: String,
}

#[derive(Debug, Serialize)]
pub struct MatchingEntry {
    pub entry_id: String,
    pub spiffe_id: String,
    since: String,
    svid_serial: String,
    pub svid_not_after: Option<String>,
    pub problem: String,
    /// Whether the agent waits for a workload's first request before it obtains an SVID.
    pub issued_on_first_use: bool,
    /// The selectors that a process must match.
    pub(super) selectors: Vec<String>,
    /// The reason the identity is withheld from all processes, regardless of their selectors.
    pub withheld: Option<String>,
}

#[derive(Debug, Serialize)]
pub struct NearMatchEntry {
    pub entry_id: String,
    pub spiffe_id: String,
    pub missing: Vec<String>,
}

#[derive(Debug, Serialize)]
pub struct RegisteredEntry {
    pub entry_id: String,
    pub spiffe_id: String,
    parent_id: String,
    selectors: Vec<String>,
    pub missing: Vec<String>,
    pub agents: Vec<String>,
    /// A description of each node that matches the parent, but is banned or offline.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub unavailable_nodes: Vec<String>,
}

fn selector_texts(selectors: &[state::Selector]) -> Vec<String> {
    selectors
        .iter()
        .map(|s| format!("{}:{}", s.kind, s.value))
        .collect()
}

/// Explains why the agent withholds an entry from all workloads.
fn withheld(entry: &state::Entry, now: Timestamp) -> Option<String> {
    let selectors = selector_texts(&entry.selectors).into_iter();
    let impossible = selectors.filter_map(|text| {
        Some(format!(
            "no process can match `{text}`: {}",
            describe_problem(&text)?
        ))
    });
    if let Some(reasons) = join_reasons(impossible) {
        return Some(reasons);
    }
    let end = Timestamp::from_unix_secs(entry.expires_at_seconds);
    if entry.expires_at_seconds > 0 && end <= now {
        return Some(format!("its entry expired at {end}"));
    }
    let stored = "its entry is for SVID stores".to_owned();
    entry.store_svid.then_some(stored)
}

impl MatchingEntry {
    /// Describes how the node handles this entry, which is the first of `all` matching entries. If no process was
    /// specified, lists the required selectors.
    fn verdict(&self, all: usize, is_without_process: bool) -> String {
        let id = &self.spiffe_id;
        if let Some(why) = &self.withheld {
            return format!("{id} is not issued to any workload: {why}");
        }
        if !self.problem.is_empty() {
            return format!("{id} matches, but has no SVID: {}", self.problem);
        }
        let mut verdict = format!("this node serves {id}");
        if is_without_process {
            let selectors = to_one_line(&self.selectors.join(", "));
            verdict.push_str(&format!(" to processes with {selectors}"));
        }
        if all > 1 {
            verdict.push_str(&format!(", first of {all}"));
        }
        verdict
    }

    fn line(&self) -> String {
        let svid = match &self.svid_not_after {
            Some(until) => format!("until {until}"),
            None if self.issued_on_first_use => "SVID issued on first use".to_owned(),
            None if !self.problem.is_empty() => format!("no SVID: {}", to_one_line(&self.problem)),
            None => "no SVID".to_owned(),
        };
        format!("{}  entry {}  {svid}", self.spiffe_id, self.entry_id)
    }
}

impl NearMatchEntry {
    fn line(&self) -> String {
        let missing = to_one_line(&self.missing.join(", "));
        format!(
            "{} (entry {}) is missing {missing}",
            self.spiffe_id, self.entry_id
        )
    }
}

impl RegisteredEntry {
    /// Returns a clause that names the first unavailable nodes, or an empty string.
    fn unavailable_clause(&self) -> String {
        match self.unavailable_nodes.as_slice() {
            [] => String::new(),
            [only] => format!(", but {only}"),
            [one, other] => format!(", but {one}, and {other}"),
            [one, ..] => format!(", but {one}, and more nodes are banned or offline"),
        }
    }

    /// Returns true if no node matches the parent, not even a banned one.
    pub fn is_orphaned(&self) -> bool {
        self.agents.is_empty() && self.unavailable_nodes.is_empty()
    }

    /// Describes the selectors that the process lacks.
    fn difference(&self) -> String {
        let id = &self.spiffe_id;
        if self.missing.is_empty() {
            format!("{id} matches")
        } else {
            format!("{id} also needs {}", to_one_line(&self.missing.join(", ")))
        }
    }

    fn line(&self) -> String {
        let parent = if self.is_orphaned() {
            format!("{}, where no attested node may serve it", self.parent_id)
        } else {
            self.parent_id.clone()
        };
        format!("{} below {parent}", self.spiffe_id)
    }

    fn new(
        found: &cluster::explain_entries_response::Match,
        located: &cluster::LocateAgentsResponse,
    ) -> Self {
        let entry = found.entry.clone().unwrap_or_default();
        Self {
            entry_id: entry.id,
            spiffe_id: entry.spiffe_id,
            parent_id: entry.parent_id,
            selectors: selector_texts(&entry.selectors),
            missing: selector_texts(&found.missing),
            agents: found.agents.clone(),
            unavailable_nodes: describe_unavailable(found, located),
        }
    }

    fn text(&self) -> String {
        let missing = if self.missing.is_empty() {
            String::new()
        } else {
            format!(", missing {}", to_one_line(&self.missing.join(", ")))
        };
        let agents = if self.agents.is_empty() {
            "no attested node".to_owned()
        } else {
            self.agents.join(", ")
        };
        let nodes = [&[agents][..], &self.unavailable_nodes[..]]
            .concat()
            .join("\n  ");
        format!(
            "{} (entry {}) with parent {}{missing}\n  served by {nodes}",
            self.spiffe_id, self.entry_id, self.parent_id
        )
    }
}

impl Explanation {
    /// Builds an explanation from a server's response for a process with exactly these selectors, on any node.
    pub(super) fn for_any_machine(
        selectors: &[Selector],
        response: &cluster::ExplainEntriesResponse,
        located: &cluster::LocateAgentsResponse,
    ) -> Self {
        let mut explanation = Self {
            is_for_any_machine: true,
            selectors: selectors.iter().map(ToString::to_string).collect(),
            ..Self::default()
        };
        explanation.merge_server_response(response, located);
        explanation.verdict = explanation.verdict_anywhere() + explanation.caveat();
        explanation
    }

    pub(super) fn merge_server_response(
        &mut self,
        response: &cluster::ExplainEntriesResponse,
        located: &cluster::LocateAgentsResponse,
    ) {
        self.server_asked = true;
        self.truncated = response.truncated;
        self.node_problems.extend(describe_problems(located));
        self.registered = response
            .matches
            .iter()
            .map(|found| RegisteredEntry::new(found, located))
            .collect();
    }

    /// Returns true if a local agent responded, so that the explanation applies to its node.
    pub fn is_for_one_node(&self) -> bool {
        !self.agent.is_empty()
    }

    /// Returns the text to append to a verdict that may be incomplete.
    pub fn caveat(&self) -> &'static str {
        if self.truncated {
            " (the server stopped after 10,000 entries and may have missed a match: \
                 check a specific identity with `mintmark explain --spiffe-id SPIFFE_ID`)"
        } else {
            ""
        }
    }

    pub(super) fn merge_agent_response(
        &mut self,
        response: &agent::ExplainResponse,
        now: Timestamp,
    ) {
        self.agent.clone_from(&response.agent_id);
        self.agent_connected = response.connected;
        let problems = response.health.iter().flat_map(|health| health.problems());
        self.node_problems = problems
            .map(|(_, text)| format!("this node: {text}"))
            .collect();
        self.last_update =
            (response.last_update_ms > 0).then(|| format_unix_millis(response.last_update_ms));
        self.selectors = selector_texts(&response.selectors);
        self.unreadable = response
            .unreadable
            .iter()
            .map(|u| UnreadableSelector {
                selector: u.selector.clone(),
                reason: u.reason.clone(),
            })
            .collect();
        self.matches = response
            .matches
            .iter()
            .map(|found| {
                let entry = found.entry.clone().unwrap_or_default();
                MatchingEntry {
                    selectors: selector_texts(&entry.selectors),
                    withheld: withheld(&entry, now),
                    entry_id: entry.id,
                    spiffe_id: entry.spiffe_id,
                    since: format_unix_millis(found.since_ms),
                    svid_serial: found.serial.clone(),
                    svid_not_after: (found.svid_not_after_ms > 0)
                        .then(|| format_unix_millis(found.svid_not_after_ms)),
                    problem: found.svid_problem.clone(),
                    issued_on_first_use: found.issued_on_first_use,
                }
            })
            .collect();
        self.near = response
            .near
            .iter()
            .map(|near| {
                let entry = near.entry.clone().unwrap_or_default();
                NearMatchEntry {
                    entry_id: entry.id,
                    spiffe_id: entry.spiffe_id,
                    missing: selector_texts(&near.missing),
                }
            })
            .collect();
    }

    /// Returns the one-sentence summary, after all responses have been merged.
    pub(super) fn verdict(&self) -> String {
        let given = self.matches.iter().find(|found| found.withheld.is_none());
        if let Some(found) = given.or(self.matches.first()) {
            let served = self.matches.iter().filter(|one| one.problem.is_empty());
            return found.verdict(served.count(), self.selectors.is_empty());
        }
        // An entry that fully matches but has a different parent is considered a closer match than a local entry with a
        // missing selector.
        match self.registered.iter().find(|r| r.missing.is_empty()) {
            Some(entry) if !entry.unavailable_nodes.is_empty() => {
                let (id, clause) = (&entry.spiffe_id, entry.unavailable_clause());
                let nodes = match entry.agents.len() {
                    1.. if self.is_for_one_node() => " for other nodes".to_owned(),
                    0 | 1 => String::new(),
                    count => format!(" for {count} nodes"),
                };
                return format!("{id} is registered{nodes}{clause}");
            }
            Some(elsewhere) if elsewhere.agents.is_empty() => {
                return format!(
                    "{} is registered, but no attested node is authorized to serve it: check its parent ID, and the assignment of any connected cluster",
                    elsewhere.spiffe_id
                );
            }
            Some(served) if !self.is_for_one_node() => {
                let id = &served.spiffe_id;
                return format!(
                    "{id} is registered, and an attested node is authorized to serve it"
                );
            }
            Some(elsewhere) => {
                return format!("{} is registered for other nodes", elsewhere.spiffe_id);
            }
            None => {}
        }
        let near = self.near.first().map(|near| {
            let missing = to_one_line(&near.missing.join(", "));
            format!("{} is missing {missing}", near.spiffe_id)
        });
        match (near, self.server_asked) {
            (Some(near), true) => format!("nothing matches; {near}"),
            (None, true) => {
                "no entry matches: register one with `mintmark entry create`".to_owned()
            }
            (near, false) => {
                let near = near.map_or_else(String::new, |near| format!("; {near}"));
                format!("no entry matches on this node{near}")
            }
        }
    }

    /// Returns the summary for a process that may run on any node.
    fn verdict_anywhere(&self) -> String {
        let served = |one: &&RegisteredEntry| !one.agents.is_empty();
        let matching = || self.registered.iter().filter(|one| one.missing.is_empty());
        if let Some(given) = matching().find(served) {
            let (id, count) = (&given.spiffe_id, given.agents.len());
            let machines = if count == 1 { "machine" } else { "machines" };
            let clause = given.unavailable_clause();
            return format!(
                "a process with these selectors gets {id}, on {count} {machines}{clause}"
            );
        }
        if let Some(banned) = matching().find(|one| !one.is_orphaned()) {
            return format!(
                "{} matches{}",
                banned.spiffe_id,
                banned.unavailable_clause()
            );
        }
        if let Some(unserved) = matching().next() {
            let (id, parent) = (&unserved.spiffe_id, &unserved.parent_id);
            return format!(
                "{id} matches, but no attested node matches its parent {parent} and may serve it"
            );
        }
        match self.registered.first() {
            Some(near) => {
                let missing = to_one_line(&near.missing.join(", "));
                format!("nothing matches; {} also needs {missing}", near.spiffe_id)
            }
            None => "no entry matches: register one with `mintmark entry create`".to_owned(),
        }
    }

    /// Returns a short form that fits a small screen: the process's selectors and the closest entries.
    pub fn summary_fields(&self) -> Vec<(&'static str, String)> {
        let problems = ("problems", first(&self.node_problems, 3, Clone::clone));
        if self.is_for_any_machine {
            let near = first(&self.registered, 5, RegisteredEntry::difference);
            let mut fields = vec![("verdict", self.verdict.clone()), ("entries", near)];
            fields.extend((!self.node_problems.is_empty()).then_some(problems));
            return fields;
        }
        let is_told = |id: &str| {
            let mut known = self.matches.iter().map(|one| &one.entry_id);
            known.any(|known| known == id) || self.near.iter().any(|one| one.entry_id == id)
        };
        let elsewhere = self.registered.iter().filter(|one| !is_told(&one.entry_id));
        let elsewhere: Vec<&RegisteredEntry> = elsewhere.collect();
        let blocks = [
            (
                "agent",
                if self.agent_connected || self.agent.is_empty() {
                    String::new()
                } else {
                    "disconnected from all servers".to_owned()
                },
            ),
            problems,
            ("selectors", self.usual_selectors()),
            ("matches", first(&self.matches, 3, MatchingEntry::line)),
            ("nearly", first(&self.near, 2, NearMatchEntry::line)),
            ("elsewhere", first(&elsewhere, 1, |one| one.line())),
        ];
        let mut fields = vec![("verdict", self.verdict.clone())];
        fields.extend(blocks.into_iter().filter(|(_, text)| !text.is_empty()));
        fields
    }

    /// Formats the selectors commonly used in entries, on at most two lines.
    fn usual_selectors(&self) -> String {
        let is_usual = |selector: &&String| {
            !selector.starts_with("unix:sha256:") && !selector.starts_with("unix:supplementary_")
        };
        let usual = self.selectors.iter().filter(is_usual);
        let usual: Vec<String> = usual.map(|selector| to_one_line(selector)).collect();
        let rows: Vec<String> = usual.chunks(3).map(|some| some.join("  ")).collect();
        first(&rows, 2, Clone::clone)
    }

    /// Returns the full explanation.
    pub fn fields(&self) -> Vec<(&'static str, String)> {
        let mut fields = vec![("verdict", self.verdict.clone())];
        if !self.agent.is_empty() {
            let link = if self.agent_connected {
                "connected"
            } else {
                "disconnected from all servers"
            };
            let since = self.last_update.as_deref().unwrap_or("never");
            fields.push((
                "agent",
                format!("{}\n{link}, last update {since}", self.agent),
            ));
        }
        if !self.selectors.is_empty() {
            fields.push((
                "selectors",
                lines(&self.selectors, |selector| to_one_line(selector)),
            ));
        }
        let blocks = [
            ("problems", self.node_problems.join("\n")),
            (
                "not readable",
                lines(&self.unreadable, |u| {
                    to_one_line(&format!("{}: {}", u.selector, u.reason))
                }),
            ),
            (
                "matches",
                lines(&self.matches, |m| {
                    let svid = match &m.svid_not_after {
                        Some(until) => format!("SVID {} until {until}", m.svid_serial),
                        None if m.issued_on_first_use => "SVID issued on first use".to_owned(),
                        None if m.problem.is_empty() => "no SVID yet".to_owned(),
                        None => format!("no SVID: {}", m.problem),
                    };
                    format!(
                        "{} (entry {}, on this node since {})\n  {svid}",
                        m.spiffe_id, m.entry_id, m.since
                    )
                }),
            ),
            ("nearly", lines(&self.near, NearMatchEntry::line)),
            ("registered", lines(&self.registered, RegisteredEntry::text)),
        ];
        fields.extend(blocks.into_iter().filter(|(_, text)| !text.is_empty()));
        fields
    }
}

/// Formats the first `max` items, followed by a hint on how to see the rest.
fn first<T>(items: &[T], max: usize, line: impl Fn(&T) -> String) -> String {
    let mut text = lines(items.get(..max).unwrap_or(items), line);
    let more = items.len().saturating_sub(max);
    if more > 0 {
        let noun = if more == 1 { "line" } else { "lines" };
        text.push_str(&format!(", and {more} more {noun} with -o wide"));
    }
    text
}

fn lines<T>(items: &[T], line: impl Fn(&T) -> String) -> String {
    items.iter().map(line).collect::<Vec<_>>().join("\n")
}

#[cfg(test)]
mod tests;
