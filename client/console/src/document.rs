//! Renders the console's pages as HTML.
//!
//! Rendering is pure, and untrusted text is escaped by [`HtmlWriter`]. Pages work without JavaScript, by keyboard and
//! on narrow screens.

use mintmark_client::failure::Failure;
use mintmark_html::relative_time::format_relative_time;
use mintmark_html::text::HtmlWriter;
use mintmark_identity::clock::Timestamp;

use super::operator::Operator;
use super::page_content::{Cell, CellContent, PageContent, Table};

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
        let mut html = HtmlWriter::default();
        self.head(&mut html);
        html.markup("<main id=\"main\">");
        if let Some(trouble) = self.operator.server_problems() {
            html.markup("<p class=\"trouble\" role=\"alert\">")
                .text(&trouble);
            html.markup(" <code>mintmark doctor</code></p>");
        }
        match self.definition {
            Some(definition) => {
                html.markup("<h1>").markup(definition.title).markup("</h1>");
                self.form(&mut html, definition, "question");
            }
            None => {
                html.markup("<h1>What do you want to know?</h1><div class=\"questions\">");
                for definition in QUESTIONS {
                    if definition.search_field.is_some() {
                        html.markup("<section><h2>")
                            .markup(definition.title)
                            .markup("</h2>");
                        self.form(&mut html, definition, definition.path);
                        html.markup("</section>");
                    }
                }
                html.markup("</div><h2><a href=\"expiring\">")
                    .markup(EXPIRING.title)
                    .markup("</a></h2>");
            }
        }
        match self.answer {
            Ok(answer) => self.answer(&mut html, answer),
            Err(failure) => render_failure(&mut html, failure),
        }
        html.markup("</main></body></html>\n");
        html.finish()
    }

    fn head(&self, html: &mut HtmlWriter) {
        let title = self
            .definition
            .map_or("Mintmark", |definition| definition.title);
        let domain = self.operator.trust_domain();
        // The trust domain is unknown if no server responded.
        let (dash, home) = match domain.as_str() {
            "" => ("", "Mintmark"),
            domain => (" – ", domain),
        };
        html.markup("<!doctype html>\n<html lang=\"en\"><head><meta charset=\"utf-8\">")
            .markup("<meta name=\"viewport\" content=\"width=device-width, initial-scale=1\"><title>")
            .markup(title)
            .markup(dash)
            .text(&domain)
            .markup("</title><link rel=\"stylesheet\" href=\"page.css\"><link rel=\"icon\" href=\"data:,\">")
            .markup("<script src=\"page.js\" defer></script></head><body>")
            .markup("<a class=\"skip\" href=\"#main\">Skip to the answer</a><header><a class=\"home\" href=\"./\">")
            .text(home)
            .markup("</a><nav aria-label=\"Questions\">");
        for definition in QUESTIONS {
            html.markup("<a href=\"")
                .markup(definition.path)
                .markup("\"");
            if self.definition == Some(definition) {
                html.markup(" aria-current=\"page\"");
            }
            html.markup(">")
                .markup(definition.menu_label)
                .markup("</a>");
        }
        html.markup("</nav><p>")
            .text(&self.operator.describe())
            .markup("</p></header>");
    }

    fn form(&self, html: &mut HtmlWriter, definition: PageDefinition, id: &'static str) {
        let Some(field) = definition.search_field else {
            return;
        };
        html.markup("<form role=\"search\" action=\"")
            .markup(definition.path);
        html.markup("\"><label for=\"")
            .markup(id)
            .markup("\">")
            .markup(field.label);
        html.markup("</label><div><input type=\"search\" id=\"")
            .markup(id);
        html.markup("\" name=\"")
            .markup(field.name)
            .markup("\" value=\"")
            .untruncated_text(self.text);
        html.markup("\" autocapitalize=\"off\" autocomplete=\"off\" spellcheck=\"false\" enterkeyhint=\"search\">")
            .markup("<button>Find</button></div></form>");
    }

    fn answer(&self, html: &mut HtmlWriter, answer: &PageContent) {
        if !answer.summary.is_empty() {
            html.markup("<p class=\"sentence\">")
                .untruncated_text(&answer.summary)
                .markup("</p>");
        }
        for table in &answer.tables {
            self.table(html, table);
        }
        if !answer.links.is_empty() {
            html.markup("<ul class=\"links\">");
            for &(text, ref href) in &answer.links {
                html.markup("<li><a href=\"")
                    .untruncated_text(href)
                    .markup("\">");
                html.markup(text).markup("</a></li>");
            }
            html.markup("</ul>");
        }
        if !answer.command.is_empty() {
            html.markup("<p class=\"command\">The same in a terminal: <code>");
            html.untruncated_text(&answer.command).markup("</code></p>");
        }
    }

    /// Renders a table whose rows turn into cards on narrow screens.
    fn table(&self, html: &mut HtmlWriter, table: &Table) {
        html.markup("<section>");
        if !table.heading.is_empty() {
            html.markup("<h2>").markup(table.heading).markup("</h2>");
        }
        if table.rows.is_empty() {
            html.markup("<p class=\"none\">")
                .markup(table.empty_message)
                .markup("</p></section>");
            return;
        }
        html.markup("<table><thead><tr>");
        for &column in &table.columns {
            html.markup("<th scope=\"col\">")
                .markup(column)
                .markup("</th>");
        }
        html.markup("</tr></thead><tbody>");
        for row in &table.rows {
            html.markup("<tr>");
            for (&column, cell) in table.columns.iter().zip(row) {
                html.markup("<td data-column=\"").markup(column);
                html.markup(if cell.needs_attention {
                    "\" class=\"bad\">"
                } else {
                    "\">"
                });
                self.cell(html, cell);
                html.markup("</td>");
            }
            html.markup("</tr>");
        }
        html.markup("</tbody></table></section>");
    }

    fn cell(&self, html: &mut HtmlWriter, cell: &Cell) {
        if let Some(href) = &cell.href {
            html.markup("<a href=\"")
                .untruncated_text(href)
                .markup("\">");
        }
        match &cell.content {
            CellContent::Text(text) => html.markup("<bdi>").long_text(text).markup("</bdi>"),
            CellContent::Time(time) => {
                let exact = time.floor_to_second().to_string();
                html.markup("<time datetime=\"")
                    .text(&exact)
                    .markup("\" title=\"")
                    .text(&exact);
                html.markup("\">")
                    .text(&format_relative_time(*time, self.now))
                    .markup("</time>")
            }
        };
        if cell.href.is_some() {
            html.markup("</a>");
        }
    }
}

fn render_failure(html: &mut HtmlWriter, failure: &Failure) {
    html.markup("<div class=\"trouble\" role=\"alert\"><p><strong>")
        .long_text(failure.message())
        .markup("</strong></p>");
    if !failure.reason().is_empty() {
        html.markup("<p>")
            .long_text(failure.reason())
            .markup("</p>");
    }
    if let Some(next) = failure.next_step() {
        html.markup("<p>").long_text(next).markup("</p>");
    }
    html.markup("<p class=\"code\">")
        .text(failure.code())
        .markup("</p></div>");
}

/// Renders the page for unauthenticated browsers.
pub fn render_access_denied() -> String {
    let mut html = HtmlWriter::default();
    html.markup("<!doctype html>\n<html lang=\"en\"><meta charset=\"utf-8\"><title>Mintmark</title>")
        .markup("<p>This page is for the browser of who started it. Open the address that <code>mintmark ui</code> printed in ")
        .markup("its terminal. If it ended since, start it again.</p></html>\n");
    html.finish()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::page_content::page_url;
    use mintmark_client::failure::Exit;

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
    fn texts_of_others_are_never_markup() {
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
    fn a_field_has_a_label_and_the_menu_says_where_one_is() {
        let html = render("web", Ok(PageContent::default()));
        assert!(html.contains(">Mintmark</a><nav") && !html.contains("You are"));
        assert!(html.contains("<label for=\"question\">") && html.contains("id=\"question\""));
        assert!(
            html.contains("href=\"identities\" aria-current=\"page\""),
            "{html}"
        );
    }
}
