//! What the page says about a question: a sentence, tables, and the command that says the same.
//!
//! Always: plain data, in which texts of others are only texts. Not here: markup (`document`).

use mintmark_identity::clock::Timestamp;

/// One cell of a table.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Cell {
    pub content: CellContent,
    /// Where it leads.
    pub href: Option<String>,
    /// Whether it deserves attention.
    pub needs_attention: bool,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum CellContent {
    Text(String),
    Time(Timestamp),
}

impl From<String> for Cell {
    fn from(text: String) -> Self {
        Self {
            content: CellContent::Text(text),
            href: None,
            needs_attention: false,
        }
    }
}

impl From<&str> for Cell {
    fn from(text: &str) -> Self {
        text.to_owned().into()
    }
}

impl From<Timestamp> for Cell {
    fn from(time: Timestamp) -> Self {
        Self {
            content: CellContent::Time(time),
            href: None,
            needs_attention: false,
        }
    }
}

impl Cell {
    pub fn with_link(self, href: String) -> Self {
        let href = Some(href);
        Self { href, ..self }
    }

    pub fn needs_attention_if(self, needs_attention: bool) -> Self {
        Self {
            needs_attention,
            ..self
        }
    }
}

/// A part of an answer.
#[derive(Debug)]
pub struct Table {
    pub heading: &'static str,
    /// None for a list of names and values.
    pub columns: Vec<&'static str>,
    pub rows: Vec<Vec<Cell>>,
    /// What is said if there are no rows.
    pub empty_message: &'static str,
}

/// What a page shows, before it becomes HTML.
#[derive(Debug, Default)]
pub struct PageContent {
    /// The answer in one sentence, if it has one.
    pub summary: String,
    pub tables: Vec<Table>,
    /// Other questions about the same: what they ask, and where.
    pub links: Vec<(&'static str, String)>,
    /// The command that says the same.
    pub command: String,
}

/// The address of a page with these parameters.
pub fn page_url(page: &str, parameters: &[(&str, &str)]) -> String {
    let query = form_urlencoded::Serializer::new(String::new())
        .extend_pairs(parameters)
        .finish();
    format!("{page}?{query}")
}

/// A SPIFFE ID without its trust domain, which the page has at its top.
pub fn short_id(id: &str) -> String {
    let path = id
        .strip_prefix("spiffe://")
        .and_then(|rest| rest.split_once('/'));
    path.map_or_else(|| id.to_owned(), |(_, path)| format!("/{path}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn whatever_is_in_a_parameter_stays_in_it() {
        let href = page_url("identity", &[("id", "spiffe://a/b?c&d=\"e\"#")]);
        assert_eq!(
            href,
            "identity?id=spiffe%3A%2F%2Fa%2Fb%3Fc%26d%3D%22e%22%23"
        );
        assert_eq!(short_id("spiffe://example.org/shop/web"), "/shop/web");
        assert_eq!(short_id("local"), "local");
    }
}
