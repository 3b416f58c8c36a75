//! Renders the console's pages as HTML.
//!
//! Rendering has no side effects. Pages work without JavaScript, support keyboard navigation and fit narrow screens.

use maud::{Markup, html};
use mintmark_client::failure::{Exit, Failure};
use mintmark_html::Document;
use mintmark_html::components::{facts, logo, prose};
use mintmark_html::text::LengthLimit::{Name, Sentence};
use mintmark_identity::clock::Timestamp;

use super::navigation::{render_breadcrumb, render_menu};
use super::operator::Operator;
use super::page_content::{Field, Input, PageContent, Query, page_url};
use super::view::View;

/// A page to render.
pub struct Page<'a> {
    pub view: View,
    pub query: &'a Query,
    pub operator: &'a Operator,
    pub answer: &'a Result<PageContent, Failure>,
    pub now: Timestamp,
    /// Opens this page in another operator's console.
    pub share_command: Option<String>,
}

impl Page<'_> {
    pub fn render(&self) -> String {
        let layout = self.view.layout();
        let content = self.answer.as_ref().ok();
        let title = content.map(|content| content.title.as_str());
        let title = Name.truncate(
            title
                .filter(|title| !title.is_empty())
                .unwrap_or(layout.title),
        );
        // The trust domain is unknown if no server responded.
        let domain = self.operator.trust_domain();
        let site = if domain.is_empty() {
            "Mintmark"
        } else {
            &domain
        };
        let head = html! {
            link rel="stylesheet" href="page.css";
            link rel="icon" href="data:,";
            script src="page.js" defer {}
        };
        let body = html! {
            a.skip href="#main" { "Skip to content" }
            aside {
                a.home href="./" { (logo()) }
                @if !domain.is_empty() { p.domain { small { "Trust domain" } (domain) } }
                (render_menu(layout.section, self.operator.is_scoped()))
            }
            header {
                form role="search" action="search" {
                    input type="search" id="search" name="q" value=(self.query.get("q")) aria-label="Search"
                        placeholder="Search agents, entries and audit events" aria-keyshortcuts="/"
                        autocapitalize="off" autocomplete="off" spellcheck="false";
                }
                p { (Name.truncate(&self.operator.describe())) }
            }
            main id="main" {
                div.title {
                    @if matches!(self.view, View::Agent | View::Entry | View::Identity | View::Event) {
                        (render_breadcrumb(layout.section))
                    }
                    h1 { bdi { (title) } }
                    @if let Some(badge) = content.and_then(|content| content.badge.as_ref()) {
                        (badge.render(self.now, Name))
                    }
                }
                @if let Some(problems) = self.operator.server_problems() {
                    p.notice.bad role="alert" { (Name.truncate(&problems)) " " a href="doctor" { "See the health checks" } }
                }
                @if !layout.fields.is_empty() {
                    form.filters action=(layout.section) {
                        @for field in layout.fields { (self.render_field(field)) }
                        button { "Apply" }
                    }
                }
                @match self.answer {
                    Ok(content) => (self.render_content(content)),
                    Err(failure) => { (render_failure(failure)) (self.render_history_link(failure)) }
                }
            }
        };
        let document = Document {
            title: &format!("{title} – {site}"),
            head,
            body,
            ..Document::default()
        };
        document.render()
    }

    /// Links a deleted agent or entry to its audit events, which outlive it.
    fn render_history_link(&self, failure: &Failure) -> Markup {
        let is_gone =
            failure.exit() == Exit::NotFound && matches!(self.view, View::Agent | View::Entry);
        let href = page_url("changes", &[("about", self.query.get("id"))]);
        html! { @if is_gone { ul.links { li { a href=(href) { "Audit events for this ID" } } } } }
    }

    fn render_field(&self, field: &Field) -> Markup {
        let value = self.query.get(field.name);
        html! {
            @match field.input {
                Input::Text { placeholder } => label {
                    (field.label)
                    input type="search" name=(field.name) value=(value) placeholder=(placeholder)
                        autocapitalize="off" autocomplete="off" spellcheck="false";
                },
                Input::Checkbox => label.check {
                    input type="checkbox" name=(field.name) value="yes" checked[!value.is_empty()];
                    (field.label)
                },
                Input::Choice(choices) => label {
                    (field.label)
                    select name=(field.name) {
                        option value="" { "any" }
                        @for choice in choices { option selected[*choice == value] { (choice) } }
                    }
                },
            }
        }
    }

    fn render_content(&self, content: &PageContent) -> Markup {
        html! {
            @if !content.summary.is_empty() { p.sentence { (prose(&content.summary)) } }
            @if !content.facts.is_empty() { (facts(&content.facts, self.now)) }
            (content.panels)
            @for table in &content.tables { (table.render(self.now, Sentence)) }
            @if !content.links.is_empty() {
                ul.links { @for (label, href) in &content.links { li { a href=(href) { (label) } } } }
            }
            @if !content.command.is_empty() {
                p.command { "Equivalent command: " code { (content.command) } }
            }
            @if let Some(command) = &self.share_command {
                p.command { "Share this page: " code { (command) } }
            }
        }
    }
}

pub fn render_failure(failure: &Failure) -> Markup {
    // An older server version is not treated as an error.
    let tone = if failure.is_unknown_method() {
        "neutral"
    } else {
        "bad"
    };
    html! {
        div class={ "notice " (tone) } role="alert" {
            p { strong { (prose(failure.message())) } }
            @if !failure.reason().is_empty() { p { (prose(failure.reason())) } }
            @if let Some(next) = failure.next_step() { p { (prose(next)) } }
            small { (failure.code().to_string()) }
        }
    }
}

/// Renders the page for unauthenticated browsers.
pub fn render_access_denied() -> String {
    let body = html! {
        p {
            "This browser is not signed in to the console. Open the URL that " code { "mintmark ui" }
            " printed. If the command has exited, run it again."
        }
    };
    let document = Document {
        title: "Mintmark",
        body,
        ..Document::default()
    };
    document.render()
}

#[cfg(test)]
mod tests {
    use mintmark_html::table::{Cell, Table};
    use mintmark_proto::code;

    use super::*;

    fn render(text: &str, answer: Result<PageContent, Failure>) -> String {
        let page = Page {
            view: View::Entries,
            query: &Query::from([("text", text), ("q", text)]),
            operator: &Operator::default(),
            answer: &answer,
            now: Timestamp::from_unix_secs(0),
            share_command: Some(text.to_owned()),
        };
        page.render()
    }

    #[test]
    fn untrusted_text_never_becomes_markup() {
        let evil = "\"><script>alert(1)</script>'\u{202e}";
        let cell = Cell::from(evil).with_link(page_url("identity", &[("id", evil)]));
        let answer = PageContent {
            title: evil.to_owned(),
            badge: Some(Cell::bad(evil)),
            summary: format!("{evil} `{evil}`"),
            facts: vec![
                ("Code", Cell::code(evil).with_note(evil)),
                ("List", Cell::list(vec![evil.to_owned()])),
            ],
            panels: html! {},
            tables: vec![Table {
                heading: "",
                columns: vec!["One"],
                rows: vec![vec![cell]],
                empty_message: "",
            }],
            links: vec![("Next", page_url("identities", &[("text", evil)]))],
            command: evil.to_owned(),
        };
        let failure = Failure::new(code::SOCKET_UNREACHABLE, evil)
            .with_reason(evil)
            .with_next_step(evil);
        for html in [render(evil, Ok(answer)), render(evil, Err(failure))] {
            assert_eq!(html.matches("<script").count(), 1, "only our own: {html}");
            assert!(!html.contains("\"><script>alert") && !html.contains('\u{202e}'));
            assert!(html.contains("value=\"&quot;&gt;&lt;script&gt;"), "{html}");
        }
    }

    #[test]
    fn the_search_field_has_a_label_and_the_menu_marks_the_current_page() {
        let html = render("web", Ok(PageContent::default()));
        assert!(html.contains("Entries – Mintmark") && !html.contains("Signed in as"));
        assert!(
            html.contains("aria-label=\"Search\"") && html.contains("name=\"text\" value=\"web\"")
        );
        assert!(
            html.contains("href=\"identities\" aria-current=\"page\""),
            "{html}"
        );
    }
}
