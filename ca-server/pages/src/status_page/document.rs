//! Renders the status page, without I/O.

use maud::{Markup, html};
use mintmark_html::relative_time::{format_duration, format_relative_time};
use mintmark_html::table::{Cell, Table};
use mintmark_html::text::LengthLimit;
use mintmark_identity::clock::Timestamp;
use mintmark_identity::rotation::{activation_allowed_at, successor_preparation_time};
use mintmark_proto::mintmark::audit::v1::Leaf;
use mintmark_proto::mintmark::cluster::v1::Member;
use mintmark_proto::mintmark::state::v1::{Authority, AuthorityState};
use mintmark_state::{DECISION_DENIED, authority_kind_name, authority_validity};

use super::facts::{ExpiringEntry, PageData};
use super::recent::AgentRow;

/// A problem that needs an operator, and the command to run next.
type Alert = (String, &'static str);

pub fn render_body(data: &PageData) -> Markup {
    let alerts = alerts(data);
    html! {
        p id="lost" role="alert" hidden { "This server is unreachable. The data below is stale." }
        main {
            header {
                h1 { (data.status.trust_domain) }
                p { "Reported by " (name_of(data, data.status.node_id)) " at " time { (data.now.floor_to_second()) } }
            }
            @if alerts.is_empty() {
                p class="all-well good" { "All servers are reachable, and this server is ready." }
            } @else {
                ul.alerts { @for (problem, command) in &alerts { li { (problem) " " code { (command) } } } }
            }
            dl { @for (label, value) in summary(data) { div.card { dt { (label) } dd { (value) } } } }
            @for table in tables(data) { (table.render(data.now, LengthLimit::Name)) }
        }
    }
}

fn alerts(data: &PageData) -> Vec<Alert> {
    let status = &data.status;
    let mut alerts: Vec<Alert> = Vec::new();
    let silent = status.members.iter().filter(|member| member.silent);
    alerts.extend(silent.map(|member| {
        let problem = format!(
            "{} is unreachable. If it is stopped, start it on its host:",
            LengthLimit::Name.truncate(&member.name)
        );
        (problem, "mintmark server run")
    }));
    if data.unmet_readiness_checks.contains(&"quorum") {
        let problem = "The cluster has no quorum, so it cannot issue SVIDs or accept changes. Find the servers that are stopped, unreachable or slow:";
        alerts.push((problem.to_owned(), "mintmark cluster status"));
    } else if !data.unmet_readiness_checks.is_empty() {
        let problem = format!(
            "This server is not ready: {}.",
            data.unmet_readiness_checks.join(", ")
        );
        alerts.push((problem, "mintmark cluster status"));
    }
    if status.sealed {
        let problem =
            "This server is sealed and cannot issue SVIDs. Provide its key-encryption key.";
        alerts.push((problem.to_owned(), "mintmark cluster status"));
    }
    if status.differing_members > 0 {
        let problem = "The servers' states have diverged at the same log entry.";
        alerts.push((problem.to_owned(), "mintmark cluster status"));
    }
    alerts
}

fn name_of(data: &PageData, node_id: u64) -> String {
    let mut members = data.status.members.iter();
    let member = members.find(|member| member.node_id == node_id);
    member.map_or_else(
        || "none".to_owned(),
        |member| LengthLimit::Name.truncate(&member.name),
    )
}

fn summary(data: &PageData) -> [(&'static str, String); 6] {
    let (agents, connected) = data.total_and_connected_agents;
    let issued = data.recent.svids_issued_last_minute;
    let issued = issued.map_or_else(|| "unknown".to_owned(), |count| count.to_string());
    [
        ("Leader", name_of(data, data.status.leader)),
        ("SVIDs issued in the last minute", issued),
        ("Agents", agents.to_string()),
        ("Agents connected to this server", connected.to_string()),
        ("Registration entries", data.entry_count.to_string()),
        ("Audit leaves", data.status.audit_size.to_string()),
    ]
}

fn tables(data: &PageData) -> [Table; 5] {
    let (now, leader) = (data.now, data.status.leader);
    let domain = data.status.trust_domain.as_str();
    let (members, authorities) = (data.status.members.iter(), data.authorities.iter());
    let (entries, agents) = (data.expiring_entries.iter(), data.recent.agents.iter());
    let events = data.recent.leaves.iter();
    [
        Table {
            heading: "Servers",
            columns: vec!["Name", "State", "Role", "Address"],
            rows: members.map(|it| server_row(it, leader)).collect(),
            empty_message: "",
        },
        Table {
            heading: "Authorities",
            columns: vec!["Authority", "State", "Age", "Next rotation"],
            rows: authorities.map(|it| authority_row(it, now)).collect(),
            empty_message: "No authority is active yet.",
        },
        Table {
            heading: "Entries that expire next",
            columns: vec!["SPIFFE ID", "Ends", "Hint", "DNS names"],
            rows: entries.map(|it| entry_row(it, domain)).collect(),
            empty_message: "No entry has an expiry.",
        },
        Table {
            heading: "Agents whose SVIDs expire next",
            columns: vec!["Agent", "SVID ends", "State", "Version"],
            rows: agents.map(|it| agent_row(it, domain, now)).collect(),
            empty_message: "No agent has attested yet.",
        },
        Table {
            heading: "Recent audit events",
            columns: vec!["Subject", "Action", "When", "By"],
            rows: events.map(|it| event_row(it, domain)).collect(),
            empty_message: "The audit log is currently unavailable.",
        },
    ]
}

fn server_row(member: &Member, leader: u64) -> Vec<Cell> {
    let state = match (member.silent, member.leaving) {
        (true, _) => Cell::bad("unreachable"),
        (false, true) => "leaving".into(),
        (false, false) => Cell::good("reachable"),
    };
    let role = match (member.node_id == leader, member.voter) {
        (true, _) => "leader",
        (false, true) => "voter",
        (false, false) if member.non_voter => "non-voter",
        (false, false) => "learner",
    };
    let (name, address) = (member.name.as_str(), member.api_address.as_str());
    vec![name.into(), state, role.into(), address.into()]
}

fn authority_row(authority: &Authority, now: Timestamp) -> Vec<Cell> {
    let validity = authority_validity(authority);
    let state = match authority.state() {
        _ if authority.tainted => Cell::bad("tainted"),
        AuthorityState::Active if validity.not_after <= now => Cell::bad("expired"),
        AuthorityState::Active => Cell::good("active"),
        AuthorityState::Old => "old".into(),
        _ => "prepared".into(),
    };
    let preparation = successor_preparation_time(validity);
    let activation = activation_allowed_at(validity);
    let next = match authority.state() {
        AuthorityState::Active if now < preparation => {
            format!("preparation {}", format_relative_time(preparation, now))
        }
        AuthorityState::Active if now < activation => format_relative_time(activation, now),
        AuthorityState::Active => "due".to_owned(),
        _ => String::new(),
    };
    let kind = authority_kind_name(authority.kind());
    let name = format!("{kind} {:.16}", authority.id);
    let age = format_duration(now.since(Timestamp::from_unix_millis(authority.prepared_at_ms)));
    vec![name.into(), state, age.into(), next.into()]
}

fn entry_row(entry: &ExpiringEntry, domain: &str) -> Vec<Cell> {
    vec![
        path(&entry.spiffe_id, domain).into(),
        entry.expires_at.into(),
        entry.hint.as_str().into(),
        entry.dns_names.as_str().into(),
    ]
}

fn agent_row(agent: &AgentRow, domain: &str, now: Timestamp) -> Vec<Cell> {
    let state = if agent.banned {
        Cell::bad("banned")
    } else if agent.svid_expires_at <= now {
        Cell::bad("SVID expired")
    } else {
        Cell::good("SVID valid")
    };
    let (id, version) = (path(&agent.id, domain), agent.version.as_str());
    vec![
        id.into(),
        agent.svid_expires_at.into(),
        state,
        version.into(),
    ]
}

fn event_row(leaf: &Leaf, domain: &str) -> Vec<Cell> {
    let action = if leaf.decision == DECISION_DENIED {
        Cell::bad(&format!("{}: denied", leaf.action))
    } else {
        leaf.action.as_str().into()
    };
    let time = Timestamp::from_unix_millis(leaf.time_ms);
    // An entry's SPIFFE ID is more informative than its entry ID.
    let entry = leaf.entry.as_ref().map(|entry| entry.spiffe_id.as_str());
    let subject = entry.filter(|id| !id.is_empty()).unwrap_or(&leaf.subject);
    let (subject, actor) = (path(subject, domain), path(&leaf.actor, domain));
    vec![subject.into(), action, time.into(), actor.into()]
}

/// Strips our own trust domain from a SPIFFE ID. Other text is returned unchanged.
fn path<'t>(text: &'t str, domain: &str) -> &'t str {
    let id = text.strip_prefix("spiffe://");
    let path = id.and_then(|id| id.strip_prefix(domain));
    path.filter(|path| path.starts_with('/')).unwrap_or(text)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_our_own_trust_domain_is_stripped() {
        let cases = [
            ("spiffe://example.org/web", "/web"),
            ("spiffe://example.org", "spiffe://example.org"),
            (
                "spiffe://example.org.evil/web",
                "spiffe://example.org.evil/web",
            ),
            ("local", "local"),
        ];
        for (text, shown) in cases {
            assert_eq!(path(text, "example.org"), shown);
        }
    }
}
