//! Renders a report as a self-contained HTML page with no executable scripts or external resources.
//!
//! All cluster data is escaped. The page embeds the report's data, so it is also machine-readable.

use maud::{Markup, PreEscaped, html};
use mintmark_client::failure::Failure;
use mintmark_html::Document;
use mintmark_html::text::LengthLimit::Name;

use super::document::{ControlAssessment, ControlStatus, FORMAT, Report, SampleLeaf};

/// The delimiters of the embedded data. They are part of the file format, so they must not change.
const DATA_START: &str = "<script type=\"application/json\" id=\"report\">";
const DATA_END: &str = "</script>\n";

pub fn to_html(report: &Report) -> Result<String, Failure> {
    let head = html! {
        (PreEscaped(format!("\n<!-- {FORMAT} -->\n")))
        meta http-equiv="Content-Security-Policy" content="default-src 'none'; style-src 'unsafe-inline'";
        style { (PreEscaped(include_str!("style.css"))) }
    };
    let body = html! {
        header {
            h1 { (report.title) }
            p {
                "Trust domain " b { (report.trust_domain) } ", from " (report.since) " to " (report.until)
                ". Generated at " (report.made_at) " by " (Name.truncate(&report.made_by)) ", covering " (report.scope) "."
            }
            p {
                "To verify this file, run " code { "mintmark report verify FILE --vkey KEY" }
                ". Obtain the key from the cluster's operator, not from this page."
            }
        }
        @for control in &report.controls { (render_control(control)) }
        h2 id="records" { "Sample audit events" }
        table {
            tr { @for column in ["Leaf", "Time", "What", "Whom", "By"] { th { (column) } } }
            @for sample in &report.samples { (render_sample(sample)) }
        }
    };
    // Prevent the data from closing the element.
    let data = report.to_json()?.replace('<', "\\u003c");
    let scripts = PreEscaped([DATA_START, &data, DATA_END].concat());
    let title = "Mintmark report";
    Ok(Document {
        title,
        head,
        body,
        scripts,
    }
    .render())
}

fn render_control(control: &ControlAssessment) -> Markup {
    let class = match control.answer {
        ControlStatus::Evidenced => "shown",
        ControlStatus::Gap => "gap",
        ControlStatus::OutOfScope => "others",
    };
    html! {
        section class=(class) {
            h2 {
                (control.control) " " (control.title)
                @if !control.previous_edition_id.is_empty() { " " small { "2013: " (control.previous_edition_id) } }
            }
            p.answer { (control.answer.name()) }
            @for text in &control.product_behavior { p { (text) } }
            @if !control.gaps.is_empty() { ul.gaps { @for gap in &control.gaps { li { (gap) } } } }
            ul {
                @for result in &control.query_results {
                    li { (result.summary) @for leaf in &result.leaves { " " a href={ "#leaf-" (leaf) } { (leaf) } } }
                }
            }
            @if !control.out_of_scope.is_empty() {
                p { "Outside the scope of Mintmark:" }
                ul { @for text in &control.out_of_scope { li { (text) } } }
            }
        }
    }
}

fn render_sample(sample: &SampleLeaf) -> Markup {
    let event = format!("{} {}", sample.action, sample.decision);
    html! {
        tr id={ "leaf-" (sample.index) } {
            td { (sample.index) }
            @for cell in [&sample.time, &event, &sample.subject, &sample.actor] { td { (Name.truncate(cell)) } }
        }
    }
}

/// Extracts the embedded data from an HTML report.
pub fn embedded_report(content: &str) -> Option<&str> {
    let (_, data) = content.rsplit_once(DATA_START)?;
    data.strip_suffix(DATA_END)
}
