//! Renders the status page, without I/O.

use maud::{Markup, html};
use mintmark_html::components::{Tile, logo, panel, tiles};
use mintmark_html::rotation::rotation_timeline;
use mintmark_html::servers::{health_tile, server_table};
use mintmark_html::table::{Cell, Table};
use mintmark_html::text::{LengthLimit, format_number};
use mintmark_identity::clock::Timestamp;
use mintmark_proto::issuance::blockers_of;
use mintmark_proto::mintmark::audit::v1::Leaf;
use mintmark_state::DECISION_DENIED;

use super::facts::{ExpiringEntry, PageData};
use super::recent::AgentRow;

/// A problem that requires operator attention, and the command to run next.
type Alert = (String, &'static str);

pub fn render_body(data: &PageData) -> Markup {
    let alerts = alerts(data);
    html! {
        p id="lost" role="alert" hidden { "This server is unreachable. The data below is stale." }
        header { (logo()) span { "Server status" } }
        main {
            div.title {
                h1 { (data.status.trust_domain) }
                p { "Reported by " (name_of(data, data.status.node_id)) " at " time { (data.now.floor_to_second()) } }
            }
            @if alerts.is_empty() {
                p.notice.good { "All servers are reachable, and this server is ready." }
            }
            @for (problem, command) in &alerts { p.notice.bad { (problem) " " code { (command) } } }
            (tiles(&summary(data)))
            (server_table(&data.status).render(data.now, LengthLimit::Name))
            (panel("CA rotation", html! {}, rotation_timeline(&data.authorities, data.now)))
            @for table in tables(data) { (table.render(data.now, LengthLimit::Name)) }
            p.hint { "To search and explore the whole cluster, run " code { "mintmark ui" } "." }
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
    let is_blocked = |member| !blockers_of(member, status).is_empty();
    if alerts.is_empty() && status.members.iter().any(is_blocked) {
        let problem = "Not every server can issue SVIDs. Find the next step:";
        alerts.push((problem.to_owned(), "mintmark doctor"));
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

fn summary(data: &PageData) -> [Tile; 5] {
    let (agents, connected) = data.total_and_connected_agents;
    let issued = data.recent.svids_issued_last_minute;
    let issued = issued.map_or_else(|| "unknown".to_owned(), format_number);
    [
        health_tile(&data.status),
        Tile::new("SVIDs issued", issued, "in the last minute"),
        Tile::new(
            "Agents",
            format_number(agents as u64),
            format!("{connected} connected to this server"),
        ),
        Tile::new(
            "Registration entries",
            format_number(data.entry_count as u64),
            "",
        ),
        Tile::new("Audit events", format_number(data.status.audit_size), ""),
    ]
}

fn tables(data: &PageData) -> [Table; 3] {
    let (now, domain) = (data.now, data.status.trust_domain.as_str());
    let (entries, agents) = (data.expiring_entries.iter(), data.recent.agents.iter());
    let events = data.recent.leaves.iter();
    [
        Table {
            heading: "Entries that expire next",
            columns: vec!["SPIFFE ID", "Expires", "Hint", "DNS names"],
            rows: entries.map(|it| entry_row(it, domain)).collect(),
            empty_message: "No entry has an expiry.",
        },
        Table {
            heading: "Agents whose SVIDs expire next",
            columns: vec!["Agent", "SVID expires", "State", "Version"],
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
