//! The findings of `mintmark doctor`'s cluster checks.

use std::cmp::Reverse;
use std::time::Duration;

use maud::{Markup, html};
use mintmark_cli_common::party_names::PartyNames;
use mintmark_client::failure::Failure;
use mintmark_doctor::check_cluster;
use mintmark_doctor::checks::rotation::unfinished_compromise;
use mintmark_doctor::finding::{Finding, Severity};
use mintmark_html::components::{Tone, badge, panel, prose};
use mintmark_html::relative_time::format_relative_time;
use mintmark_html::table::{Cell, Table};
use mintmark_html::text::{LengthLimit, count};
use mintmark_identity::clock::Timestamp;
use mintmark_proto::mintmark::cluster::v1::Status;
use tokio::sync::Mutex;
use tokio::time::Instant;
use tonic::transport::Channel;

use super::cluster::fetch_status;
use super::operator::OperatorConnection;
use super::page_content::PageContent;

/// How long the overview caches findings. The checks are expensive because they read thousands of agents and entries.
const AGE_MAX: Duration = Duration::from_secs(30);

#[derive(Clone)]
pub struct Report {
    finished: Instant,
    at: Timestamp,
    /// Sorted by severity, most severe first.
    findings: Vec<Finding>,
}

/// Caches the latest findings. The lock is held while the checks run to prevent concurrent runs.
#[derive(Default)]
pub struct FindingsCache(Mutex<Option<Report>>);

impl FindingsCache {
    /// Returns the latest report, unless it is too old or the checks are running.
    pub fn recent(&self) -> Option<Report> {
        let last = self.0.try_lock().ok()?.clone();
        last.filter(|last| last.finished.elapsed() < AGE_MAX)
    }

    /// Lists the most recently displayed findings for use in search results, without running the checks.
    pub fn table(&self) -> Option<Table> {
        let report = self.0.try_lock().ok()?.clone()?;
        let row = |finding: &Finding| {
            vec![
                Cell::from(finding.id)
                    .with_link("doctor".to_owned())
                    .with_note(&finding.about),
                Cell::badge(finding.severity.name(), tone(finding.severity)),
                Cell::from(finding.what.as_str()).with_note(&finding.fix),
                report.at.into(),
            ]
        };
        Some(Table {
            heading: "Health checks",
            columns: vec!["Check", "Severity", "Finding", "Checked"],
            rows: report.findings.iter().map(row).collect(),
            empty_message: "",
        })
    }
}

async fn run_checks(
    connection: &OperatorConnection,
    channel: &Channel,
    age_max: Duration,
) -> Result<Report, Failure> {
    let mut last = connection.findings.0.lock().await;
    if let Some(last) = last
        .as_ref()
        .filter(|last| last.finished.elapsed() < age_max)
    {
        return Ok(last.clone());
    }
    // Check access first, or the checks would report a missing permission as a cluster problem.
    fetch_status(channel).await?;
    let mut findings = check_cluster(channel.clone(), None, &connection.context).await;
    findings.sort_by_key(|finding| Reverse(finding.severity));
    let report = Report {
        finished: Instant::now(),
        at: connection.now(),
        findings,
    };
    Ok(last.insert(report).clone())
}

/// Renders the warnings and critical findings, and counts the others.
pub async fn render_summary(
    connection: &OperatorConnection,
    channel: &Channel,
) -> Result<Markup, Failure> {
    let report = run_checks(connection, channel, AGE_MAX).await?;
    let all = &report.findings;
    let problems = &all[..all.partition_point(|finding| finding.severity >= Severity::Warning)];
    let with = |severity| {
        all.iter()
            .filter(|finding| finding.severity == severity)
            .count()
    };
    Ok(html! {
        @if problems.is_empty() { p.none { "No warnings or critical findings." } } @else { (render_list(problems)) }
        p.foot {
            (count(with(Severity::Ok), "check")) " passed, " (with(Severity::Info)) " informational. "
            "Checked " (format_relative_time(report.at, connection.now())) "."
        }
    })
}

/// Renders an unfinished compromise. It needs only the status, so unlike the other findings it is never deferred or
/// cached.
pub fn render_compromise_banner(status: &Status) -> Markup {
    let names = PartyNames::new(None, &status.members);
    html! {
        @if let Some(finding) = unfinished_compromise(status, &names) {
            div role="alert" { (panel("Unfinished compromise", html! {}, render_list(&[finding]))) }
        }
    }
}

pub async fn show_findings(
    connection: &OperatorConnection,
    channel: &Channel,
) -> Result<PageContent, Failure> {
    let report = run_checks(connection, channel, Duration::ZERO).await?;
    let summary = "These checks use the API. To also check files, key permissions and local agents, run \
                   `mintmark doctor` on each server and node.";
    Ok(PageContent {
        summary: summary.to_owned(),
        panels: panel("", html! {}, render_list(&report.findings)),
        command: connection.command(&["doctor"]),
        ..PageContent::default()
    })
}

fn tone(severity: Severity) -> Tone {
    match severity {
        Severity::Ok => Tone::Good,
        Severity::Info => Tone::Neutral,
        Severity::Warning => Tone::Warn,
        Severity::Critical => Tone::Bad,
    }
}

fn render_list(findings: &[Finding]) -> Markup {
    html! {
        ul.findings {
            @for finding in findings {
                li {
                    div { (badge(finding.severity.name(), tone(finding.severity))) }
                    div { strong { (finding.id) } small { (LengthLimit::Name.truncate(&finding.about)) } }
                    div {
                        p { (prose(&finding.what)) }
                        @if !finding.why.is_empty() { small { (prose(finding.why)) } }
                        @for fix in finding.fix.lines() {
                            p.fix { @if fix.starts_with("mintmark ") { code { (fix) } } @else { (prose(fix)) } }
                        }
                    }
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_banner_appears_only_during_a_compromise() {
        let mut status = Status::default();
        assert_eq!(render_compromise_banner(&status).into_string(), "");
        status.trust_domain_key_outdated = true;
        let banner = render_compromise_banner(&status).into_string();
        assert!(banner.contains("Unfinished compromise") && banner.contains("critical"));
    }
}
