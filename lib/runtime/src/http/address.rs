//! Parses HTTP and HTTPS URLs for [`super::web`] and [`super::client`].
//!
//! Secrets may be sent to a [`WebAddress`], so it must use TLS or loopback. Its query may also contain a secret and is
//! never displayed.

use std::fmt;
use std::str::FromStr;

use ::http::Uri;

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
        let (uri, address, is_https) = read(text).ok()?;
        let path = Uri::from(uri.path_and_query()?.clone());
        Some((Self { address, is_https }, path))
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
        let (uri, place, is_https) = read(text)?;
        if !is_https && !place.is_loopback() {
            return Err(WebAddressError::InsecureScheme);
        }
        let path = uri.path_and_query().map_or("/", |path| path.as_str());
        Ok(Self {
            address: place,
            is_https,
            path: PathWithQuery(path.to_owned()),
        })
    }
}

/// Parses a URL into its URI, its host and port, and whether it uses HTTPS.
fn read(text: &str) -> Result<(Uri, Address, bool), WebAddressError> {
    let uri: Uri = text.parse().map_err(|_| WebAddressError::Malformed)?;
    let authority = uri.authority().ok_or(WebAddressError::Malformed)?;
    if authority.as_str().contains('@') {
        return Err(WebAddressError::ContainsCredentials);
    }
    let is_https = match uri.scheme_str() {
        Some("https") => true,
        Some("http") => false,
        _ => return Err(WebAddressError::Malformed),
    };
    // `port_u16` does not distinguish an invalid port from a missing one.
    let port = match authority.as_str().strip_prefix(authority.host()) {
        Some("" | ":") if is_https => 443,
        Some("" | ":") => 80,
        _ => uri.port_u16().ok_or(WebAddressError::InvalidPort)?,
    };
    let host = authority.host().trim_matches(['[', ']']);
    let place = Address::new(host, port).map_err(|_| WebAddressError::Malformed)?;
    Ok((uri, place, is_https))
}

/// An error parsing a [`BaseUrl`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("is not a URL such as https://www.example.org/path, without a user name or a query")]
pub struct BaseUrlError;

impl FromStr for BaseUrl {
    type Err = BaseUrlError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let (uri, place, is_https) = read(text).map_err(|_| BaseUrlError)?;
        if uri.query().is_some() || text.contains('#') {
            return Err(BaseUrlError);
        }
        Ok(Self {
            address: place,
            is_https,
            path: BasePath(uri.path().trim_end_matches('/').to_owned()),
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
}
