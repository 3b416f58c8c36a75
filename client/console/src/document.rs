//! Renders the console's pages as HTML.
//!
//! Rendering is pure. Pages work without JavaScript, by keyboard and on narrow screens.

use maud::{Markup, html};
use mintmark_client::failure::Failure;
use mintmark_html::Document;
use mintmark_html::text::LengthLimit::{Name, Sentence};
use mintmark_identity::clock::Timestamp;

use super::operator::Operator;
use super::page_content::PageContent;

/// A page of the console.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PageDefinition {
    pub path: &'static str,
    pub menu_label: &'static str,
    pub title: &'static str,
    pub search_field: Option<SearchField>,
}

/// The search field of a page.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SearchField {
    pub name: &'static str,
    pub label: &'static str,
}

pub const EXPIRING: PageDefinition = PageDefinition {
    path: "expiring",
    menu_label: "Expires next",
    title: "What expires next?",
    search_field: None,
};
pub const IDENTITIES: PageDefinition = PageDefinition {
    path: "identities",
    menu_label: "Identities",
    title: "Who has this identity?",
    search_field: Some(SearchField {
        name: "text",
        label: "Words in a SPIFFE ID, a selector, a DNS name or a hint",
    }),
};
pub const EXPLAIN_MISSING_IDENTITY: PageDefinition = PageDefinition {
    path: "why",
    menu_label: "Why none?",
    title: "Why does this process or pod have no identity?",
    search_field: Some(SearchField {
        name: "subject",
        label: "Process ID, pod (namespace/name), selectors or SPIFFE ID",
    }),
};
pub const CHANGES: PageDefinition = PageDefinition {
    path: "changes",
    menu_label: "Changes",
    title: "Who changed it?",
    search_field: Some(SearchField {
        name: "about",
        label: "SPIFFE ID, ID of an entry or operator, or serial number; empty for everything",
    }),
};
const QUESTIONS: [PageDefinition; 4] = [EXPIRING, IDENTITIES, EXPLAIN_MISSING_IDENTITY, CHANGES];

/// A page to render.
pub struct Page<'a> {
    /// `None` for the home page, which includes the questions of all pages.
    pub definition: Option<PageDefinition>,
    /// The search text.
    pub text: &'a str,
    pub operator: &'a Operator,
    pub answer: &'a Result<PageContent, Failure>,
    pub now: Timestamp,
}

impl Page<'_> {
    pub fn render(&self) -> String {
        let title = self.definition.map_or("Mintmark", |page| page.title);
        let domain = self.operator.trust_domain();
        // The trust domain is unknown if no server responded.
        let (title, home) = match domain.as_str() {
            "" => (title.to_owned(), "Mintmark"),
            domain => (format!("{title} – {domain}"), domain),
        };
        let head = html! {
            link rel="stylesheet" href="page.css";
            link rel="icon" href="data:,";
            script src="page.js" defer {}
        };
        let body = html! {
            a.skip href="#main" { "Skip to content" }
            header {
                a.home href="./" { (home) }
                nav aria-label="Questions" {
                    @for page in QUESTIONS {
                        @let current = (self.definition == Some(page)).then_some("page");
                        a href=(page.path) aria-current=[current] { (page.menu_label) }
                    }
                }
                p { (Name.truncate(&self.operator.describe())) }
            }
            main id="main" {
                @if let Some(problems) = self.operator.server_problems() {
                    p.trouble role="alert" { (Name.truncate(&problems)) " " code { "mintmark doctor" } }
                }
                (self.render_questions())
                @match self.answer {
                    Ok(content) => (self.render_content(content)),
                    Err(failure) => (render_failure(failure)),
                }
            }
        };
        let document = Document {
            title: &title,
            head,
            body,
            ..Document::default()
        };
        document.render()
    }

    fn render_questions(&self) -> Markup {
        html! {
            @if let Some(page) = self.definition {
                h1 { (page.title) }
                (self.render_form(page, "question"))
            } @else {
                h1 { "What do you want to know?" }
                div.questions {
                    @for page in QUESTIONS.into_iter().filter(|page| page.search_field.is_some()) {
                        section.card { h2 { (page.title) } (self.render_form(page, page.path)) }
                    }
                }
                h2 { a href=(EXPIRING.path) { (EXPIRING.title) } }
            }
        }
    }

    fn render_form(&self, page: PageDefinition, id: &str) -> Markup {
        html! {
            @if let Some(field) = page.search_field {
                form role="search" action=(page.path) {
                    label for=(id) { (field.label) }
                    div {
                        input type="search" id=(id) name=(field.name) value=(self.text)
                            autocapitalize="off" autocomplete="off" spellcheck="false" enterkeyhint="search";
                        button { "Find" }
                    }
                }
            }
        }
    }

    fn render_content(&self, content: &PageContent) -> Markup {
        html! {
            @if !content.summary.is_empty() { p.sentence { (content.summary) } }
            @for table in &content.tables { (table.render(self.now, Sentence)) }
            @if !content.links.is_empty() {
                ul.links { @for (label, href) in &content.links { li { a href=(href) { (label) } } } }
            }
            @if !content.command.is_empty() {
                p.command { "Equivalent command: " code { (content.command) } }
            }
        }
    }
}

fn render_failure(failure: &Failure) -> Markup {
    html! {
        div.trouble role="alert" {
            p { strong { (Sentence.truncate(failure.message())) } }
            @if !failure.reason().is_empty() { p { (Sentence.truncate(failure.reason())) } }
            @if let Some(next) = failure.next_step() { p { (Sentence.truncate(next)) } }
            p.code { (failure.code()) }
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
    use mintmark_client::failure::Exit;
    use mintmark_html::table::{Cell, Table};

    use super::*;
    use crate::page_content::page_url;

    fn render(text: &str, answer: Result<PageContent, Failure>) -> String {
        let page = Page {
            definition: Some(IDENTITIES),
            text,
            operator: &Operator::default(),
            answer: &answer,
            now: Timestamp::from_unix_secs(0),
        };
        page.render()
    }

    #[test]
    fn untrusted_text_never_becomes_markup() {
        let evil = "\"><script>alert(1)</script>'\u{202e}";
        let cell = Cell::from(evil).with_link(page_url("identity", &[("id", evil)]));
        let answer = PageContent {
            summary: evil.to_owned(),
            tables: vec![Table {
                heading: "",
                columns: vec!["One"],
                rows: vec![vec![cell]],
                empty_message: "",
            }],
            links: vec![("Next", page_url("identities", &[("text", evil)]))],
            command: evil.to_owned(),
        };
        let failure = Failure::new("MM-3021", Exit::Unavailable, evil)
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
        assert!(html.contains(">Mintmark</a><nav") && !html.contains("Signed in as"));
        assert!(html.contains("<label for=\"question\">") && html.contains("id=\"question\""));
        assert!(
            html.contains("href=\"identities\" aria-current=\"page\""),
            "{html}"
        );
    }
}
