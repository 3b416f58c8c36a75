//! Renders the status page as HTML, without I/O.
//!
//! One function writes all tables, and all text goes through [`HtmlWriter::text`].

use mintmark_html::relative_time::{format_duration, format_relative_time};
use mintmark_html::text::HtmlWriter;
use mintmark_identity::clock::Timestamp;
use mintmark_identity::rotation::{activation_allowed_at, successor_preparation_time};
use mintmark_proto::mintmark::audit::v1::Leaf;
use mintmark_proto::mintmark::cluster::v1::Member;
use mintmark_proto::mintmark::state::v1::{Authority, AuthorityState};
use mintmark_state::{DECISION_DENIED, authority_kind_name, authority_validity};

use super::facts::{ExpiringEntry, PageData};
use super::recent::AgentRow;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum CellStyle {
    Plain,
    Good,
    Bad,
}

type Cell = (String, CellStyle);

fn plain(text: impl Into<String>) -> Cell {
    (text.into(), CellStyle::Plain)
}

/// A problem that needs an operator, and the command to run next.
type Alert = (String, &'static str);

pub fn render_page(page_data: &PageData, style: &'static str, script: &'static str) -> String {
    let mut html = HtmlWriter::default();
    html.markup("<!doctype html>\n<html lang=\"en\"><head><meta charset=\"utf-8\">")
        .markup("<meta name=\"viewport\" content=\"width=device-width, initial-scale=1\">")
        .markup("<noscript><meta http-equiv=\"refresh\" content=\"5\"></noscript><title>")
        .text(&page_data.status.trust_domain)
        .markup(" – Mintmark</title><style>")
        .markup(style)
        .markup("</style></head><body>")
        .markup("<p id=\"lost\" role=\"alert\" hidden>This server no longer answers. What you see is old.</p><main>");
    heading(&mut html, page_data);
    numbers(&mut html, page_data);
    tables(&mut html, page_data);
    html.markup("</main><script>")
        .markup(script)
        .markup("</script></body></html>\n");
    html.finish()
}

fn heading(html: &mut HtmlWriter, page_data: &PageData) {
    let status = &page_data.status;
    html.markup("<header><h1>").text(&status.trust_domain);
    html.markup("</h1><p>Seen from ")
        .text(&name_of(page_data, status.node_id));
    html.markup(" at <time>")
        .text(&to_the_second(page_data.now).to_string());
    html.markup("</time></p></header>");
    let alerts = alerts(page_data);
    if alerts.is_empty() {
        html.markup("<p class=\"all-well good\">All servers answer, and this one is ready.</p>");
        return;
    }
    html.markup("<ul class=\"alerts\">");
    for (what, command) in alerts {
        html.markup("<li>").text(&what);
        html.markup(" <code>")
            .markup(command)
            .markup("</code></li>");
    }
    html.markup("</ul>");
}

fn to_the_second(time: Timestamp) -> Timestamp {
    Timestamp::from_unix_secs(time.unix_secs())
}

fn alerts(page_data: &PageData) -> Vec<Alert> {
    let status = &page_data.status;
    let mut alerts: Vec<Alert> = Vec::new();
    let silent = status.members.iter().filter(|member| member.silent);
    alerts.extend(silent.map(|member| {
        let what = format!(
            "{} does not answer. If it is stopped, start it on its machine:",
            member.name
        );
        (what, "mintmark server run")
    }));
    if page_data.unmet_readiness_checks.contains(&"quorum") {
        let what = "Most servers are stopped, unreachable or too slow, so nothing is issued or changed. See which:";
        alerts.push((what.to_owned(), "mintmark cluster status"));
    } else if !page_data.unmet_readiness_checks.is_empty() {
        let what = format!(
            "This server is not ready: {}.",
            page_data.unmet_readiness_checks.join(", ")
        );
        alerts.push((what, "mintmark cluster status"));
    }
    if status.sealed {
        let what = "This server is sealed and does not issue: give it its key-encryption key.";
        alerts.push((what.to_owned(), "mintmark cluster status"));
    }
    if status.differing_members > 0 {
        let what = "Servers have different states after the same log entry.";
        alerts.push((what.to_owned(), "mintmark cluster status"));
    }
    alerts
}

fn name_of(page_data: &PageData, node_id: u64) -> String {
    let mut members = page_data.status.members.iter();
    let member = members.find(|member| member.node_id == node_id);
    member.map_or_else(|| "nobody".to_owned(), |member| member.name.clone())
}

fn numbers(html: &mut HtmlWriter, page_data: &PageData) {
    let (agents, listening) = page_data.total_and_connected_agents;
    let issued = page_data.recent.svids_issued_last_minute;
    let issued = issued.map_or_else(|| "unknown".to_owned(), |count| count.to_string());
    let numbers = [
        ("Leader", name_of(page_data, page_data.status.leader)),
        ("SVIDs issued in the last minute", issued),
        ("Agents", agents.to_string()),
        ("Agents connected to this server", listening.to_string()),
        ("Registration entries", page_data.entry_count.to_string()),
        ("Audit leaves", page_data.status.audit_size.to_string()),
    ];
    html.markup("<dl>");
    for (what, number) in numbers {
        html.markup("<div><dt>").markup(what).markup("</dt><dd>");
        html.text(&number).markup("</dd></div>");
    }
    html.markup("</dl>");
}

fn tables(html: &mut HtmlWriter, page_data: &PageData) {
    let (now, leader) = (page_data.now, page_data.status.leader);
    let domain = page_data.status.trust_domain.as_str();
    let members = page_data.status.members.iter();
    table(
        html,
        "Servers",
        ["Name", "State", "Role", "Address"],
        members.map(|member| server(member, leader)),
        "",
    );
    table(
        html,
        "Authorities",
        ["Authority", "State", "Age", "Next rotation"],
        page_data.authorities.iter().map(|one| authority(one, now)),
        "No authority signs yet.",
    );
    table(
        html,
        "Entries that end first",
        ["SPIFFE ID", "Ends", "Hint", "DNS names"],
        page_data
            .expiring_entries
            .iter()
            .map(|entry| ending(entry, domain, now)),
        "No entry has an end.",
    );
    table(
        html,
        "Agents whose SVIDs end first",
        ["Agent", "SVID ends", "State", "Version"],
        page_data
            .recent
            .agents
            .iter()
            .map(|one| agent(one, domain, now)),
        "No agent has attested yet.",
    );
    table(
        html,
        "Last audit leaves",
        ["Subject", "Action", "When", "By"],
        page_data
            .recent
            .leaves
            .iter()
            .map(|one| leaf(one, domain, now)),
        "The log cannot be read at the moment.",
    );
}

/// Writes a table whose rows become cards on narrow screens. An empty table shows `none` instead.
fn table(
    html: &mut HtmlWriter,
    heading: &'static str,
    columns: [&'static str; 4],
    rows: impl Iterator<Item = [Cell; 4]>,
    none: &'static str,
) {
    let mut rows = rows.peekable();
    html.markup("<section><h2>").markup(heading).markup("</h2>");
    if rows.peek().is_none() {
        html.markup("<p>").markup(none).markup("</p></section>");
        return;
    }
    html.markup("<table><thead><tr>");
    for column in columns {
        html.markup("<th scope=\"col\">")
            .markup(column)
            .markup("</th>");
    }
    html.markup("</tr></thead><tbody>");
    for row in rows {
        html.markup("<tr>");
        for (column, (text, tone)) in columns.into_iter().zip(row) {
            html.markup("<td data-column=\"").markup(column);
            html.markup(match tone {
                CellStyle::Plain => "\"><bdi>",
                CellStyle::Good => "\" class=\"good\"><bdi>",
                CellStyle::Bad => "\" class=\"bad\"><bdi>",
            });
            html.text(&text).markup("</bdi></td>");
        }
        html.markup("</tr>");
    }
    html.markup("</tbody></table></section>");
}

fn server(member: &Member, leader: u64) -> [Cell; 4] {
    let state = match (member.silent, member.leaving) {
        (true, _) => ("gone".to_owned(), CellStyle::Bad),
        (false, true) => plain("leaving"),
        (false, false) => ("answers".to_owned(), CellStyle::Good),
    };
    let role = match (member.node_id == leader, member.voter) {
        (true, _) => "leader",
        (false, true) => "voter",
        (false, false) if member.non_voter => "non-voter",
        (false, false) => "learner",
    };
    let address = member.api_address.clone();
    [
        plain(member.name.clone()),
        state,
        plain(role),
        plain(address),
    ]
}

fn authority(authority: &Authority, now: Timestamp) -> [Cell; 4] {
    let life = authority_validity(authority);
    let state = match authority.state() {
        _ if authority.tainted => ("tainted".to_owned(), CellStyle::Bad),
        AuthorityState::Active if life.not_after <= now => ("expired".to_owned(), CellStyle::Bad),
        AuthorityState::Active => ("signs".to_owned(), CellStyle::Good),
        AuthorityState::Old => plain("signed until the last rotation"),
        _ => plain("signs next"),
    };
    let next = match authority.state() {
        AuthorityState::Active if now < successor_preparation_time(life) => {
            format!(
                "prepared {}",
                format_relative_time(successor_preparation_time(life), now)
            )
        }
        AuthorityState::Active if now < activation_allowed_at(life) => {
            format_relative_time(activation_allowed_at(life), now)
        }
        AuthorityState::Active => "is due".to_owned(),
        _ => String::new(),
    };
    let id: String = authority.id.chars().take(16).collect();
    let kind = authority_kind_name(authority.kind());
    let age = format_duration(now.since(Timestamp::from_unix_millis(authority.prepared_at_ms)));
    [
        plain(format!("{kind} {id}")),
        state,
        plain(age),
        plain(next),
    ]
}

fn ending(entry: &ExpiringEntry, domain: &str, now: Timestamp) -> [Cell; 4] {
    [
        plain(path(&entry.spiffe_id, domain)),
        plain(format_relative_time(entry.expires_at, now)),
        plain(entry.hint.as_str()),
        plain(entry.dns_names.as_str()),
    ]
}

fn agent(agent: &AgentRow, domain: &str, now: Timestamp) -> [Cell; 4] {
    let state = if agent.banned {
        ("banned".to_owned(), CellStyle::Bad)
    } else if agent.svid_expires_at <= now {
        ("no longer renews".to_owned(), CellStyle::Bad)
    } else {
        ("has an SVID".to_owned(), CellStyle::Good)
    };
    let (id, ends) = (
        path(&agent.id, domain),
        format_relative_time(agent.svid_expires_at, now),
    );
    [plain(id), plain(ends), state, plain(agent.version.as_str())]
}

fn leaf(leaf: &Leaf, domain: &str, now: Timestamp) -> [Cell; 4] {
    let action = if leaf.decision == DECISION_DENIED {
        (format!("{}: denied", leaf.action), CellStyle::Bad)
    } else {
        plain(leaf.action.as_str())
    };
    let when = format_relative_time(Timestamp::from_unix_millis(leaf.time_ms), now);
    // An entry's SPIFFE ID is more informative than its entry ID.
    let entry = leaf.entry.as_ref().map(|entry| entry.spiffe_id.as_str());
    let subject = entry.filter(|id| !id.is_empty()).unwrap_or(&leaf.subject);
    let (subject, actor) = (path(subject, domain), path(&leaf.actor, domain));
    [plain(subject), action, plain(when), plain(actor)]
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
    fn only_ids_of_this_trust_domain_lose_its_name() {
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
