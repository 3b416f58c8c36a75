//! A table whose rows become cards on narrow screens.

use maud::{Markup, html};
use mintmark_identity::clock::Timestamp;

use crate::relative_time::format_relative_time;
use crate::text::LengthLimit;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Cell {
    content: CellContent,
    href: Option<String>,
    class: Option<&'static str>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
enum CellContent {
    Text(String),
    Time(Timestamp),
}

impl From<String> for Cell {
    fn from(text: String) -> Self {
        Self::new(CellContent::Text(text))
    }
}

impl From<&str> for Cell {
    fn from(text: &str) -> Self {
        text.to_owned().into()
    }
}

impl From<Timestamp> for Cell {
    fn from(time: Timestamp) -> Self {
        Self::new(CellContent::Time(time))
    }
}

impl Cell {
    fn new(content: CellContent) -> Self {
        Self {
            content,
            href: None,
            class: None,
        }
    }

    /// Creates a cell that is highlighted as healthy.
    pub fn good(text: &str) -> Self {
        let class = Some("good");
        Self {
            class,
            ..text.into()
        }
    }

    /// Creates a cell that is highlighted as a problem.
    pub fn bad(text: &str) -> Self {
        Self::from(text).needs_attention_if(true)
    }

    pub fn needs_attention_if(self, needs_attention: bool) -> Self {
        let class = needs_attention.then_some("bad");
        Self { class, ..self }
    }

    pub fn with_link(self, href: String) -> Self {
        let href = Some(href);
        Self { href, ..self }
    }

    fn render(&self, now: Timestamp, limit: LengthLimit) -> Markup {
        let content = match &self.content {
            // `bdi` keeps right-to-left text from reordering its neighbours.
            CellContent::Text(text) => html! { bdi { (limit.truncate(text)) } },
            CellContent::Time(at) => {
                let exact = at.floor_to_second().to_string();
                html! { time datetime=(exact) title=(exact) { (format_relative_time(*at, now)) } }
            }
        };
        match &self.href {
            Some(href) => html! { a href=(href) { (content) } },
            None => content,
        }
    }
}

/// A section of a page.
#[derive(Debug)]
pub struct Table {
    /// May be empty.
    pub heading: &'static str,
    pub columns: Vec<&'static str>,
    pub rows: Vec<Vec<Cell>>,
    /// Replaces the table if there are no rows.
    pub empty_message: &'static str,
}

impl Table {
    /// Renders the table, with times relative to `now`.
    pub fn render(&self, now: Timestamp, limit: LengthLimit) -> Markup {
        html! {
            section {
                @if !self.heading.is_empty() { h2 { (self.heading) } }
                @if self.rows.is_empty() {
                    p.none { (self.empty_message) }
                } @else {
                    table {
                        thead { tr { @for column in &self.columns { th scope="col" { (column) } } } }
                        tbody { @for row in &self.rows { (self.render_row(row, now, limit)) } }
                    }
                }
            }
        }
    }

    fn render_row(&self, row: &[Cell], now: Timestamp, limit: LengthLimit) -> Markup {
        html! {
            tr {
                @for (column, cell) in self.columns.iter().zip(row) {
                    td data-column=(column) class=[cell.class] { (cell.render(now, limit)) }
                }
            }
        }
    }
}
