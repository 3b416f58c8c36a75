//! A table whose rows become cards on narrow screens.

use maud::{Markup, html};
use mintmark_identity::clock::Timestamp;

use crate::components::{Tone, badge, panel};
use crate::relative_time::format_relative_time;
use crate::text::LengthLimit;

/// Text up to this many bytes is never wrapped, so that a long adjacent cell cannot squeeze its column.
const UNBROKEN_BYTES_MAX: usize = 20;
/// Maximum number of items shown from a list.
const LIST_ITEMS_MAX: usize = 50;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Cell {
    content: CellContent,
    href: Option<String>,
    class: Option<&'static str>,
    note: String,
}

#[derive(Debug, Clone, PartialEq, Eq)]
enum CellContent {
    Text(String),
    Code(String),
    Badge(String, Tone),
    List(Vec<String>),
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
            note: String::new(),
        }
    }

    pub fn code(text: impl Into<String>) -> Self {
        Self::new(CellContent::Code(text.into()))
    }

    pub fn badge(text: impl Into<String>, tone: Tone) -> Self {
        Self::new(CellContent::Badge(text.into(), tone))
    }

    pub fn list(items: Vec<String>) -> Self {
        Self::new(CellContent::List(items))
    }

    /// Creates a cell from a Unix timestamp in milliseconds, where 0 means unset.
    pub fn optional_time(unix_millis: i64) -> Self {
        match unix_millis {
            0 => "".into(),
            millis => Timestamp::from_unix_millis(millis).into(),
        }
    }

    pub fn good(text: &str) -> Self {
        Self::badge(text, Tone::Good)
    }

    pub fn bad(text: &str) -> Self {
        Self::badge(text, Tone::Bad)
    }

    /// Adds a second, less prominent line.
    pub fn with_note(self, note: impl Into<String>) -> Self {
        let note = note.into();
        Self { note, ..self }
    }

    pub fn needs_attention_if(self, needs_attention: bool) -> Self {
        let class = needs_attention.then_some("bad");
        Self { class, ..self }
    }

    pub fn with_link(self, href: String) -> Self {
        let href = Some(href);
        Self { href, ..self }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.note.is_empty() && self.texts().iter().all(String::is_empty) && !self.is_time()
    }

    fn is_time(&self) -> bool {
        matches!(self.content, CellContent::Time(_))
    }

    fn texts(&self) -> &[String] {
        match &self.content {
            CellContent::Text(text) | CellContent::Code(text) | CellContent::Badge(text, _) => {
                std::slice::from_ref(text)
            }
            CellContent::List(items) => items,
            CellContent::Time(_) => &[],
        }
    }

    pub fn render(&self, now: Timestamp, limit: LengthLimit) -> Markup {
        let content = match &self.content {
            // `bdi` keeps right-to-left text from reordering its neighbours.
            CellContent::Text(text) => {
                html! { bdi.short[text.len() <= UNBROKEN_BYTES_MAX] { (limit.truncate(text)) } }
            }
            CellContent::Code(text) => html! { code { bdi { (limit.truncate(text)) } } },
            CellContent::Badge(text, tone) => badge(text, *tone),
            CellContent::List(items) => html! {
                @for item in items.iter().take(LIST_ITEMS_MAX) { code.chip { bdi { (limit.truncate(item)) } } " " }
                @if items.len() > LIST_ITEMS_MAX { "and " (items.len() - LIST_ITEMS_MAX) " more" }
            },
            CellContent::Time(at) => {
                let exact = at.floor_to_second().to_string();
                html! { time datetime=(exact) title=(exact) { (format_relative_time(*at, now)) } }
            }
        };
        html! {
            @if !self.is_empty() {
                div class=[self.class] {
                    @if let Some(href) = &self.href { a href=(href) { (content) } } @else { (content) }
                    @if !self.note.is_empty() { small { bdi { (limit.truncate(&self.note)) } } }
                }
            }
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
    /// Renders the table as a panel, with times relative to `now`.
    pub fn render(&self, now: Timestamp, limit: LengthLimit) -> Markup {
        panel(self.heading, html! {}, self.render_rows(now, limit))
    }

    /// Renders the table without its heading, for use inside another panel.
    pub fn render_rows(&self, now: Timestamp, limit: LengthLimit) -> Markup {
        html! {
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

    fn render_row(&self, row: &[Cell], now: Timestamp, limit: LengthLimit) -> Markup {
        html! {
            tr {
                @for (column, cell) in self.columns.iter().zip(row) {
                    td data-column=(column) { (cell.render(now, limit)) }
                }
            }
        }
    }

    /// Keeps the rows that contain every word of `text`, ignoring case.
    pub fn retain_matching(&mut self, text: &str) {
        let words = text.to_lowercase();
        self.rows.retain(|row| {
            let texts = row
                .iter()
                .flat_map(|cell| cell.texts().iter().chain([&cell.note]));
            let shown = texts
                .map(|text| text.to_lowercase() + " ")
                .collect::<String>();
            words.split_whitespace().all(|word| shown.contains(word))
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_search_matches_every_kind_of_text_in_a_row() {
        let found = |text| {
            let name = Cell::from("Server-1").with_note("10.0.0.1");
            let row = vec![
                name,
                Cell::good("reachable"),
                Cell::list(vec!["a:b".to_owned()]),
            ];
            let mut table = Table {
                heading: "",
                columns: vec!["Name", "State", "Selectors"],
                rows: vec![row],
                empty_message: "",
            };
            table.retain_matching(text);
            table.rows.len()
        };
        assert_eq!(found("SERVER-1 10.0 reach a:b"), 1);
        assert_eq!(found("server-1 server-2"), 0);
    }
}
