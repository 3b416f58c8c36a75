//! Page parameters, page content and links between pages.

use std::collections::BTreeMap;

use maud::Markup;
use mintmark_client::failure::Failure;
use mintmark_html::table::{Cell, Table};
use mintmark_identity::spiffe_id::SpiffeId;
use mintmark_proto::code;
use serde::Deserialize;

/// The query parameters of a request.
#[derive(Debug, Default, Clone, Deserialize)]
#[serde(transparent)]
pub struct Query(BTreeMap<String, String>);

impl Query {
    pub fn decode(text: &str) -> Self {
        Self(
            form_urlencoded::parse(text.as_bytes())
                .into_owned()
                .collect(),
        )
    }

    /// Encodes the parameters that have a value.
    pub fn encode(&self) -> String {
        let given = self.0.iter().filter(|(_, value)| !value.is_empty());
        form_urlencoded::Serializer::new(String::new())
            .extend_pairs(given)
            .finish()
    }

    /// Returns a parameter, or an empty string if it is absent.
    pub fn get(&self, name: &str) -> &str {
        self.0.get(name).map_or("", String::as_str)
    }

    pub fn event_index(&self) -> Result<u64, Failure> {
        let number = self.get("number");
        number.parse().map_err(|_| {
            let what = format!("{number:?} is not a valid audit event index");
            let next = "enter the number of an event in the audit log, such as 12";
            Failure::new(code::RPC_INVALID, what).with_next_step(next)
        })
    }
}

impl<const N: usize> From<[(&str, &str); N]> for Query {
    fn from(parameters: [(&str, &str); N]) -> Self {
        Self(
            parameters
                .map(|(name, value)| (name.to_owned(), value.to_owned()))
                .into(),
        )
    }
}

/// A field of a page's filter form.
#[derive(Debug, Clone, Copy)]
pub struct Field {
    pub name: &'static str,
    pub label: &'static str,
    pub input: Input,
}

#[derive(Debug, Clone, Copy)]
pub enum Input {
    Text {
        placeholder: &'static str,
    },
    /// Sends `yes` if checked.
    Checkbox,
    /// One of these values, or none.
    Choice(&'static [&'static str]),
}

impl Field {
    pub const fn text(name: &'static str, label: &'static str, placeholder: &'static str) -> Self {
        let input = Input::Text { placeholder };
        Self { name, label, input }
    }

    pub const fn checkbox(name: &'static str, label: &'static str) -> Self {
        let input = Input::Checkbox;
        Self { name, label, input }
    }

    pub const fn choice(
        name: &'static str,
        label: &'static str,
        values: &'static [&'static str],
    ) -> Self {
        let input = Input::Choice(values);
        Self { name, label, input }
    }
}

/// The content of a page, in the order in which it is shown.
#[derive(Debug, Default)]
pub struct PageContent {
    /// Replaces the page's default title, unless it is empty.
    pub title: String,
    /// The state of the object that the page shows.
    pub badge: Option<Cell>,
    /// A one-sentence summary, if any.
    pub summary: String,
    /// The properties of the displayed object.
    pub facts: Vec<(&'static str, Cell)>,
    pub panels: Markup,
    pub tables: Vec<Table>,
    /// Related pages, as label and URL.
    pub links: Vec<(&'static str, String)>,
    /// The equivalent CLI command.
    pub command: String,
}

/// Builds the URL of a page with query parameters.
pub fn page_url(page: &str, parameters: &[(&str, &str)]) -> String {
    let query = form_urlencoded::Serializer::new(String::new())
        .extend_pairs(parameters)
        .finish();
    format!("{page}?{query}")
}

pub fn agent_url(id: &str) -> String {
    page_url("agent", &[("id", id)])
}

pub fn entry_url(entry_id: &str) -> String {
    page_url("entry", &[("id", entry_id)])
}

pub fn identity_url(spiffe_id: &str) -> String {
    page_url("identity", &[("id", spiffe_id)])
}

pub fn event_url(index: u64) -> String {
    format!("leaf?number={index}")
}

/// Returns the URL of the detail page for an agent or identity. For any other subject, returns the URL of its audit
/// events.
pub fn subject_url(subject: &str) -> String {
    match SpiffeId::parse(subject) {
        Ok(id) if id.is_agent() => agent_url(subject),
        Ok(_) => identity_url(subject),
        Err(_) => page_url("changes", &[("about", subject)]),
    }
}

/// Strips the trust domain, which the page header already shows.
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
    fn query_parameters_are_percent_encoded() {
        let href = page_url("identity", &[("id", "spiffe://a/b?c&d=\"e\"#")]);
        assert_eq!(
            href,
            "identity?id=spiffe%3A%2F%2Fa%2Fb%3Fc%26d%3D%22e%22%23"
        );
        assert_eq!(short_id("spiffe://example.org/shop/web"), "/shop/web");
        assert_eq!(short_id("local"), "local");
    }
}
