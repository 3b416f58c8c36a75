//! The address of a page without the session's secret path, which operators can pass on to each other.

use std::fmt;
use std::str::FromStr;

use super::page_content::Query;
use super::view::View;

/// The default is the overview.
#[derive(Debug, Clone, Default)]
pub struct PageLink(String);

impl PageLink {
    pub(crate) fn new(path: &str, query: &Query) -> Self {
        match query.encode().as_str() {
            "" => Self(path.to_owned()),
            query => Self(format!("{path}?{query}")),
        }
    }
}

impl FromStr for PageLink {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let (path, query) = text.split_once('?').unwrap_or((text, ""));
        let query = Query::decode(query);
        View::find(path, &query)
            .ok_or("not a page of the console; copy the command at the end of the page")?;
        Ok(Self::new(path, &query))
    }
}

impl fmt::Display for PageLink {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_link_leads_only_to_a_page_of_the_console() {
        let parse = |text: &str| text.parse::<PageLink>().map(|link| link.to_string());
        assert_eq!(parse("agents").unwrap(), "agents");
        assert_eq!(parse("search?q=a b\n&x=").unwrap(), "search?q=a+b%0A");
        for text in ["//example.org", "../agents", "http://example.org/agents"] {
            assert!(parse(text).is_err(), "{text}");
        }
    }
}
