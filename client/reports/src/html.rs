//! Renders a report as a self-contained HTML page with no executable scripts or external resources.
//!
//! All cluster data is escaped. The page embeds the report's data, so it is also machine-readable.

use maud::{Markup, PreEscaped, html};
use mintmark_client::failure::Failure;
use mintmark_html::Document;
use mintmark_html::text::LengthLimit::{Name, Sentence};
use mintmark_html::text::count;

use super::document::{Access, ControlAssessment, FORMAT, QueryResult, Report, SampleLeaf};

/// The delimiters of the embedded data. They are part of the file format, so they must not change.
const DATA_START: &str = "<script type=\"application/json\" id=\"report\">";
const DATA_END: &str = "</script>\n";

/// Marks every printed page, because pages are excerpted and filed without the summary.
const DEVELOPMENT_PAGE_HEADER: &str = "@page { @top-center { content: \"Development cluster: not evidence about a \
    production system\"; font: bold 8pt sans-serif; } }";

pub fn to_html(report: &Report) -> Result<String, Failure> {
    let head = html! {
        (PreEscaped(format!("\n<!-- {FORMAT} -->\n")))
        meta http-equiv="Content-Security-Policy" content="default-src 'none'; style-src 'unsafe-inline'";
        style { (PreEscaped(include_str!("style.css"))) }
        @if report.development == Some(true) { style { (PreEscaped(DEVELOPMENT_PAGE_HEADER)) } }
    };
    let title = format!("Evidence for {}", report.title);
    let body = html! {
        h1 { (title) }
        (render_summary(report))
        @if !report.access.is_empty() { (render_access(&report.access)) }
        h2 { "Evidence by control" }
        @for control in &report.controls { (render_control(control)) }
        @if !report.samples.is_empty() { (render_samples(report)) }
        h2 { "Verifying this report" }
        p {
            "Run " code { "mintmark report verify FILE --vkey KEY" } " on the original HTML file. Obtain the key of the audit log "
            code { (report.log_origin) } " from the cluster's operator, not from this file. Verification proves who recorded the "
            "report and when, that it is unmodified, and that the sample events are in the log. It does not recompute the figures."
        }
    };
    // Prevent the data from closing the element.
    let data = report.to_json()?.replace('<', "\\u003c");
    let scripts = PreEscaped([DATA_START, &data, DATA_END].concat());
    Ok(Document {
        title: &title,
        head,
        body,
        scripts,
    }
    .render())
}

fn render_summary(report: &Report) -> Markup {
    let mut observations: Vec<(&String, Vec<&str>)> = Vec::new();
    for control in &report.controls {
        for gap in &control.gaps {
            match observations.iter_mut().find(|(known, _)| *known == gap) {
                Some((_, controls)) => controls.push(&control.control),
                None => observations.push((gap, vec![control.control.as_str()])),
            }
        }
    }
    html! {
        p {
            "This report presents the audit log and configuration of one Mintmark cluster, a certificate authority for workload "
            "identities. It is evidence for an auditor, and does not state whether a control is effective. All times are in UTC."
        }
        h2 { "Summary" }
        dl {
            dt { "Trust domain" }
            dd { (report.trust_domain) @if report.development == Some(true) { " " b { "(development cluster)" } } }
            dt { "Period covered" }
            dd { b {
                @match &report.covered {
                    Some(period) => { (readable(&period.since)) " to " (readable(&period.until)) },
                    None => { "None" },
                }
            } }
            dt { "Period requested" } dd { (readable(&report.since)) " to " (readable(&report.until)) }
            dt { "Examined" } dd { (count(report.leaves, "audit event")) ", covering " (report.scope) }
            dt { "Generated" } dd { (readable(&report.made_at)) " by " (party(report, &report.made_by)) }
        }
        @if !report.warnings.is_empty() {
            div.warnings {
                h3 { "Warnings" }
                ul { @for warning in &report.warnings { li { (warning) } } }
            }
        }
        @if !observations.is_empty() {
            table {
                thead { tr { th.wide { "Observation" } th { "Related controls" } } }
                @for (text, controls) in &observations { tr { td { (prose(text)) } td { (controls.join(", ")) } } }
            }
        }
    }
}

fn render_access(access: &[Access]) -> Markup {
    html! {
        h2 { "Who has access" }
        p {
            "This is the administrative access to the cluster when the report was generated. Users are matched by the groups "
            "of their last sign-in. A group can have members who have not signed in recently: the identity provider has the full list."
        }
        table {
            thead { tr { @for column in ["Name", "Role and scope", "Granted through", "Ends", "Last sign-in"] { th { (column) } } } }
            @for row in access {
                tr {
                    td {
                        bdi { (Name.truncate(&row.name)) }
                        small { (row.kind) @if row.suspended { ", " b { "suspended" } } }
                    }
                    td { (row.role) small { @if row.scope == "/" { "whole trust domain" } @else { (row.scope) } } }
                    td { (Sentence.truncate(&row.source)) }
                    td {
                        @if let Some(until) = &row.until { div { "Expires " time { (day(until)) } } }
                        @if let Some(review) = &row.review_by { div { "Review by " time { (day(review)) } } }
                        @if row.grant.is_none() { "–" } @else if row.until.is_none() && row.review_by.is_none() { "Never" }
                    }
                    td { (row.last_sign_in.as_deref().map_or("–", day)) }
                }
            }
        }
    }
}

fn render_control(control: &ControlAssessment) -> Markup {
    let (events, state): (Vec<_>, Vec<_>) = control
        .query_results
        .iter()
        .partition(|result| result.count.is_some());
    html! {
        section class="control" {
            h3 {
                (control.control) " " (control.title)
                @if control.previous_edition_id.starts_with('A') { small { "2013 edition: " (control.previous_edition_id) } }
            }
            @if !control.product_behavior.is_empty() { p { (prose(&control.product_behavior.join(" "))) } }
            @for gap in &control.gaps { p { b { "Observation: " } (prose(gap)) } }
            (render_figures("In the period covered", &events))
            (render_figures("When this report was generated", &state))
            @if !control.out_of_scope.is_empty() {
                p.outside { b { "Outside Mintmark: " } (prose(&control.out_of_scope.join(" "))) }
            }
        }
    }
}

fn render_figures(heading: &str, figures: &[&QueryResult]) -> Markup {
    html! {
        @if !figures.is_empty() {
            table {
                thead { tr { th { (heading) } th { "Definition" } } }
                @for figure in figures {
                    tr {
                        td {
                            (figure.summary)
                            @if !figure.leaves.is_empty() {
                                small {
                                    "Samples: "
                                    @for (position, leaf) in figure.leaves.iter().enumerate() {
                                        @if position > 0 { ", " }
                                        a href={ "#leaf-" (leaf) } { "event " (leaf) }
                                    }
                                }
                            }
                        }
                        td.definition { (prose(&figure.definition)) }
                    }
                }
            }
        }
    }
}

fn render_samples(report: &Report) -> Markup {
    let row = |sample: &SampleLeaf| {
        html! {
            tr id={ "leaf-" (sample.index) } {
                td { (sample.index) }
                td { (readable(&sample.time)) }
                td { (sample.action) small { (sample.decision) } }
                td { (party(report, &sample.subject)) }
                td { (party(report, &sample.actor)) }
            }
        }
    };
    html! {
        h2 id="records" { "Sample audit events" }
        p {
            "These are the most recent events behind each figure, numbered by their position in the audit log. "
            "The file contains an inclusion proof for each."
        }
        table {
            thead { tr { th.narrow { "Event" } th { "Time" } th { "Action" } th.subject { "Subject" } th { "Actor" } } }
            @for sample in &report.samples { (row(sample)) }
        }
    }
}

/// Returns the name of an actor or subject.
fn party(report: &Report, id: &str) -> Markup {
    let name = match id {
        "local" => "a local user (admin socket)",
        "nobody" => "a caller that was joining or signing in",
        id => report.names.get(id).map_or(id, String::as_str),
    };
    html! { bdi { (Name.truncate(name)) } }
}

/// Renders text in which backticks enclose commands.
fn prose(text: &str) -> Markup {
    html! {
        @for (position, part) in text.split('`').enumerate() {
            @if position.is_multiple_of(2) { (part) } @else { code { (part) } }
        }
    }
}

/// Shortens an RFC 3339 time in UTC to `2027-01-31 09:40:00`.
fn readable(time: &str) -> String {
    time.get(..19).unwrap_or(time).replace('T', " ")
}

fn day(time: &str) -> &str {
    time.split_once('T').map_or(time, |(day, _)| day)
}

/// Extracts the embedded data from an HTML report.
pub fn embedded_report(content: &str) -> Option<&str> {
    let (_, data) = content.rsplit_once(DATA_START)?;
    data.strip_suffix(DATA_END)
}
