//! The parser for the URL of every HTTP connection, built on the `url` crate.
//!
//! Hosts and paths keep their spelling, because stored names derive from them, such as that of a sink's position.
//!
//! Secrets may be sent to a [`WebAddress`], so it must use TLS or loopback. Its query may also contain a secret and is
//! never displayed.

use std::fmt;
use std::str::FromStr;

use ::http::Uri;
use ::http::uri::PathAndQuery;
use url::{Host, ParseError, Url};

use crate::network::Address;

/// A URL that secrets can safely be sent to: `https://…`, or `http://…` on loopback.
pub type WebAddress = WebLocation<PathWithQuery>;

/// The `https://…` or `http://…` base URL of public, self-authenticating data, such as a log or a witness.
pub type BaseUrl = WebLocation<BasePath>;

/// A web server and a path on it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct WebLocation<P> {
    address: Address,
    is_https: bool,
    path: P,
}

/// A scheme, host and port.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Origin {
    pub(super) address: Address,
    pub(super) is_https: bool,
}

impl Origin {
    /// Splits a URL into its origin and its path with the query.
    pub(super) fn split_url(text: &str) -> Option<(Self, Uri)> {
        let (origin, path) = read(text).ok()?;
        Some((origin, path.into()))
    }
}

impl fmt::Display for Origin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let scheme = if self.is_https { "https" } else { "http" };
        let authority = super::client::authority(&self.address, self.is_https);
        write!(f, "{scheme}://{authority}")
    }
}

/// A path with its query, which may contain a secret.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PathWithQuery(String);

/// A path without a trailing slash.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BasePath(String);

/// An error parsing a [`WebAddress`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum WebAddressError {
    /// The text is not an HTTP or HTTPS URL.
    #[error("is not an address such as https://www.example.org/path")]
    Malformed,
    /// The port is not a 16-bit number.
    #[error("has an invalid port: use a number up to 65535")]
    InvalidPort,
    /// The URL contains a user name or password.
    #[error("contains a user name; put credentials in a separate file")]
    ContainsCredentials,
    /// The URL uses plaintext HTTP with a remote host.
    #[error("is not encrypted: use https://, or http:// with a loopback address")]
    InsecureScheme,
}

impl FromStr for WebAddress {
    type Err = WebAddressError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let (Origin { address, is_https }, path) = read(text)?;
        if !is_https && !address.is_loopback() {
            return Err(WebAddressError::InsecureScheme);
        }
        Ok(Self {
            address,
            is_https,
            path: PathWithQuery(path.as_str().to_owned()),
        })
    }
}

fn read(text: &str) -> Result<(Origin, PathAndQuery), WebAddressError> {
    use WebAddressError::{ContainsCredentials, InvalidPort, Malformed};

    // The parser would silently drop some of these.
    if text.contains(|c: char| c == ' ' || c.is_ascii_control()) {
        return Err(Malformed);
    }
    // An unknown scheme selects the generic syntax. For `http`, the parser would repair typos and rewrite hosts as a
    // browser does.
    let url = Url::parse(&format!("generic+{text}")).map_err(|error| match error {
        ParseError::InvalidPort => InvalidPort,
        _ => Malformed,
    })?;
    let (is_https, default_port) = match url.scheme() {
        "generic+https" => (true, 443),
        "generic+http" => (false, 80),
        _ => return Err(Malformed),
    };
    let (authority, path) = as_written(text).ok_or(Malformed)?;
    if authority.contains('@') {
        return Err(ContainsCredentials);
    }
    let host = match url.host() {
        // The parser takes a backslash for the end of a port.
        _ if authority.contains('\\') => None,
        Some(Host::Ipv6(_)) => authority.split(['[', ']']).nth(1),
        _ => url.host_str(),
    };
    let port = url.port().unwrap_or(default_port);
    let address = Address::new(host.ok_or(Malformed)?, port).map_err(|_| Malformed)?;
    let slash = if path.starts_with('/') { "" } else { "/" };
    let target = format!("{slash}{path}").parse().map_err(|_| Malformed)?;
    Ok((Origin { address, is_https }, target))
}

/// Returns the authority of a valid URL and everything after it, of which [`Url`] keeps only normalized forms.
fn as_written(url: &str) -> Option<(&str, &str)> {
    let (_, rest) = url.split_once("://")?;
    rest.split_at_checked(rest.find(['/', '?', '#']).unwrap_or(rest.len()))
}

/// Adds the brackets that a script omits if it writes `https://$IP:$PORT` with an IPv6 address.
#[must_use]
pub fn with_ipv6_brackets(url: &str) -> String {
    let repaired = as_written(url).and_then(|(authority, _)| {
        let address = Address::parse(authority).ok()?;
        Some(url.replacen(authority, &address.to_string(), 1))
    });
    repaired.unwrap_or_else(|| url.to_owned())
}

/// An error parsing a [`BaseUrl`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("is not a URL such as https://www.example.org/path, without a user name or a query")]
pub struct BaseUrlError;

impl FromStr for BaseUrl {
    type Err = BaseUrlError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let (Origin { address, is_https }, target) = read(text).map_err(|_| BaseUrlError)?;
        if target.query().is_some() || text.contains('#') {
            return Err(BaseUrlError);
        }
        Ok(Self {
            address,
            is_https,
            path: BasePath(target.path().trim_end_matches('/').to_owned()),
        })
    }
}

impl<P> WebLocation<P> {
    pub(super) fn origin(&self) -> Origin {
        Origin {
            address: self.address.clone(),
            is_https: self.is_https,
        }
    }

    /// Returns the host and port.
    #[must_use]
    pub const fn host_and_port(&self) -> &Address {
        &self.address
    }

    /// Returns true if the scheme is `https`.
    #[must_use]
    pub const fn is_https(&self) -> bool {
        self.is_https
    }
}

impl BaseUrl {
    /// Splits a URL into the root of its server, and its path with the query.
    #[must_use]
    pub fn split(text: &str) -> Option<(Self, String)> {
        let (Origin { address, is_https }, target) = read(text).ok()?;
        let root = Self {
            address,
            is_https,
            path: BasePath(String::new()),
        };
        Some((root, target.as_str().to_owned()))
    }

    /// Returns the path, which is empty or starts with a slash, and never ends with one.
    #[must_use]
    pub fn path_prefix(&self) -> &str {
        &self.path.0
    }

    /// Returns the path of `name` under this base URL.
    #[must_use]
    pub fn file_path(&self, name: &str) -> String {
        format!("{}/{name}", self.path.0)
    }
}

impl fmt::Display for WebAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let scheme = if self.is_https { "https" } else { "http" };
        let path = self.path.0.split('?').next().unwrap_or_default();
        write!(f, "{scheme}://{}{path}", self.address)
    }
}

impl WebAddress {
    /// Returns the path with its query, which may contain a secret.
    #[must_use]
    pub fn path(&self) -> &str {
        &self.path.0
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests")]

    use super::*;

    #[test]
    fn an_address_is_encrypted_or_on_this_machine_and_its_query_is_never_shown() {
        for (text, shown) in [
            ("https://siem/in?token=x", "https://siem:443/in"),
            ("https://[::1]:/in", "https://[::1]:443/in"),
            ("https://siem:9428", "https://siem:9428/"),
            ("http://127.0.0.1:80/", "http://127.0.0.1:80/"),
            ("http://[::1]:9428/a", "http://[::1]:9428/a"),
        ] {
            let address: WebAddress = text.parse().unwrap();
            assert_eq!(address.to_string(), shown);
        }
        for (text, fault) in [
            ("", WebAddressError::Malformed),
            ("siem:9428", WebAddressError::Malformed),
            ("https://siem:80888/in", WebAddressError::InvalidPort),
            ("https://[::1]:8O88/in", WebAddressError::InvalidPort),
            ("https:siem/in", WebAddressError::Malformed),
            ("https:/siem/a://b", WebAddressError::Malformed),
            ("https:///siem", WebAddressError::Malformed),
            ("https://si\nem/", WebAddressError::Malformed),
            ("https://siem:1\\in", WebAddressError::Malformed),
            ("/in", WebAddressError::Malformed),
            ("ftp://siem/in", WebAddressError::Malformed),
            ("http://siem/in", WebAddressError::InsecureScheme),
            (
                "http://127.0.0.1.example.org/",
                WebAddressError::InsecureScheme,
            ),
            ("https://me@siem/in", WebAddressError::ContainsCredentials),
        ] {
            assert_eq!(text.parse::<WebAddress>(), Err(fault), "{text}");
        }
    }
    #[test]
    fn a_folder_is_on_any_machine_and_has_no_query() {
        for (text, place, path) in [
            ("https://w.example", "w.example:443", "/size"),
            ("http://w.example/", "w.example:80", "/size"),
            ("http://[::1]:7380/a/b", "[::1]:7380", "/a/b/size"),
        ] {
            let folder: BaseUrl = text.parse().unwrap();
            assert_eq!(folder.host_and_port().to_string(), place);
            assert_eq!(folder.file_path("size"), path);
        }
        for text in [
            "",
            "w.example",
            "ftp://w.example",
            "https://",
            "https://me@w.example",
            "https://w.example/?a=b",
            "https://w.example/#a",
        ] {
            assert!(text.parse::<BaseUrl>().is_err(), "{text}");
        }
    }

    proptest::proptest! {
        #[test]
        fn hosts_paths_and_queries_keep_their_spelling(
            scheme in "https|HTTPS",
            host in r"[a-cA-C0-9_]{1,4}(\.[a-cA-C0-9-]{1,3}){0,3}\.?|xn--a|\[(FD|fd)00:0{1,4}::[0-9A-F]\]|\[::ffff:10\.0\.0\.1\]",
            port in proptest::option::of(0..=u16::MAX),
            path in r"(/(\.|\.\.|%2[eEf]|[a-bA-B{}|@:;=+'%]{0,4})){1,4}",
            query in r"(\?[a-b=&'/?@{}%]{0,6})?",
        ) {
            let written_port = port.map(|port| format!(":{port}")).unwrap_or_default();
            let text = format!("{scheme}://{host}{written_port}{path}{query}");
            let address: WebAddress = text.parse().unwrap();
            assert_eq!(address.to_string(), format!("https://{host}:{}{path}", port.unwrap_or(443)));
            assert_eq!(address.path(), format!("{path}{query}"));
        }
    }
}
