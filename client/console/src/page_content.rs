//! The content of a page: a summary, tables and the equivalent command.
//!
//! This is plain data with no markup; `document` escapes and renders it.

use mintmark_html::table::Table;

/// The content of a page before rendering.
#[derive(Debug, Default)]
pub struct PageContent {
    /// A one-sentence summary, if any.
    pub summary: String,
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
