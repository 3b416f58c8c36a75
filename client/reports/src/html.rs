//! Renders a report as a self-contained HTML page with no executable scripts or external resources.
//!
//! All cluster data is escaped. The page embeds the report's data, so it is also machine-readable.

use mintmark_client::failure::Failure;
use mintmark_html::text::HtmlWriter;

use super::document::{ControlAssessment, ControlStatus, Report, SampleLeaf};

const HEAD: &str = concat!(
    "<!doctype html>\n<html lang=\"en\">\n<head>\n<meta charset=\"utf-8\">\n",
    "<!-- mintmark-report/1 -->\n",
    "<meta http-equiv=\"Content-Security-Policy\" content=\"default-src 'none'; style-src 'unsafe-inline'\">\n",
    "<meta name=\"viewport\" content=\"width=device-width\">\n<title>Mintmark report</title>\n<style>\n",
    include_str!("style.css"),
    "</style>\n</head>\n<body>\n"
);
const DATA_START: &str = "<script type=\"application/json\" id=\"report\">";
const DATA_END: &str = "</script>\n";
const END: &str = "</body>\n</html>";

pub fn to_html(report: &Report) -> Result<String, Failure> {
    let mut html = HtmlWriter::default();
    html.markup("<header>\n<h1>")
        .untruncated_text(&report.title);
    html.markup("</h1>\n<p>Trust domain <b>")
        .text(&report.trust_domain);
    html.markup("</b>, from ").text(&report.since);
    html.markup(" to ").text(&report.until);
    html.markup(". Made at ").text(&report.made_at);
    html.markup(" by ").text(&report.made_by);
    html.markup(", about ").untruncated_text(&report.scope);
    html.markup(
        ".</p>\n<p>To check this file: <code>mintmark report verify FILE --vkey KEY</code>. ",
    );
    html.markup(
        "Get the key from the operator of the cluster, not from this page.</p>\n</header>\n",
    );
    for control in &report.controls {
        write_control(&mut html, control);
    }
    html.markup("<h2 id=\"records\">Records of the log</h2>\n<table>\n<tr><th>Leaf<th>Time<th>What<th>Whom<th>By</tr>\n");
    for sample in &report.samples {
        write_sample(&mut html, sample);
    }
    html.markup("</table>\n");
    // Prevent the data from closing the element.
    let data = report.to_json()?.replace('<', "\\u003c");
    Ok([HEAD, &html.finish(), DATA_START, &data, DATA_END, END].concat())
}

fn write_control(html: &mut HtmlWriter, control: &ControlAssessment) {
    html.markup("<section class=\"")
        .markup(match control.answer {
            ControlStatus::Evidenced => "shown",
            ControlStatus::Gap => "gap",
            ControlStatus::OutOfScope => "others",
        });
    html.markup("\">\n<h2>").text(&control.control);
    html.markup(" ").text(&control.title);
    if !control.previous_edition_id.is_empty() {
        html.markup(" <small>2013: ")
            .text(&control.previous_edition_id)
            .markup("</small>");
    }
    html.markup("</h2>\n<p class=\"answer\">")
        .markup(control.answer.name())
        .markup("</p>\n");
    for says in &control.product_behavior {
        html.markup("<p>").untruncated_text(says).markup("</p>\n");
    }
    write_list(html, "<ul class=\"gaps\">\n", &control.gaps);
    html.markup("<ul>\n");
    for figure in &control.query_results {
        html.markup("<li>").untruncated_text(&figure.summary);
        for leaf in &figure.leaves {
            let leaf = leaf.to_string();
            html.markup(" <a href=\"#leaf-").text(&leaf);
            html.markup("\">").text(&leaf).markup("</a>");
        }
        html.markup("</li>\n");
    }
    html.markup("</ul>\n");
    if !control.out_of_scope.is_empty() {
        html.markup("<p>Not this product's:</p>\n");
        write_list(html, "<ul>\n", &control.out_of_scope);
    }
    html.markup("</section>\n");
}

fn write_list(html: &mut HtmlWriter, begin: &'static str, items: &[String]) {
    if items.is_empty() {
        return;
    }
    html.markup(begin);
    for item in items {
        html.markup("<li>").untruncated_text(item).markup("</li>\n");
    }
    html.markup("</ul>\n");
}

fn write_sample(html: &mut HtmlWriter, sample: &SampleLeaf) {
    let index = sample.index.to_string();
    html.markup("<tr id=\"leaf-").text(&index);
    html.markup("\"><td>").text(&index);
    let what = format!("{} {}", sample.action, sample.decision);
    for cell in [&sample.time, &what, &sample.subject, &sample.actor] {
        html.markup("<td>").text(cell);
    }
    html.markup("</tr>\n");
}

/// Extracts the embedded data from an HTML report.
pub fn embedded_report(content: &str) -> Option<&str> {
    let (_, data) = content.rsplit_once(DATA_START)?;
    data.strip_suffix(DATA_END)
}
