//! Access control for the status page.
//!
//! The listener does not authenticate callers, so access depends on the source address and is limited to loopback by
//! default. Requests for an unknown host name are rejected, so that a website cannot read the page through DNS
//! rebinding.

use std::fmt;
use std::net::IpAddr;
use std::str::FromStr;

use axum::response::{IntoResponse, Response};
use http::{HeaderMap, StatusCode, header};
use mintmark_runtime::network::ConnectionPeer;
use thiserror::Error;

/// Who may view the status page.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum StatusPageAudience {
    /// The status page is disabled.
    Off,
    /// Callers on this machine.
    #[default]
    Loopback,
    /// Any caller that can reach the listener.
    Everyone,
}

/// An invalid value for `listen.status_page`.
#[derive(Debug, Error)]
#[error("is {0:?}, but must be one of off, loopback, everyone")]
pub struct UnknownStatusPageAudience(String);

impl FromStr for StatusPageAudience {
    type Err = UnknownStatusPageAudience;

    fn from_str(text: &str) -> Result<Self, UnknownStatusPageAudience> {
        match text {
            "off" => Ok(Self::Off),
            "loopback" => Ok(Self::Loopback),
            "everyone" => Ok(Self::Everyone),
            _ => Err(UnknownStatusPageAudience(text.to_owned())),
        }
    }
}

/// The allowed audience and host names.
#[derive(Debug, Clone)]
pub struct PageAccess {
    pub audience: StatusPageAudience,
    /// The server's configured host names. IP addresses and `localhost` are always accepted.
    pub host_names: Vec<String>,
}

/// The reason why access to the page is denied.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PageAccessDenied {
    /// The caller is on another host.
    RemoteCaller,
    /// The `Host` header is not one of the server's names.
    UnknownHostName,
}

impl PageAccess {
    /// Returns true if the page is disabled.
    pub(super) fn is_disabled(&self) -> bool {
        self.audience == StatusPageAudience::Off
    }

    /// Checks the caller's address and the `Host` header.
    ///
    /// # Errors
    /// If either is not allowed.
    pub(super) fn check(
        &self,
        caller: &ConnectionPeer,
        headers: &HeaderMap,
    ) -> Result<(), PageAccessDenied> {
        let is_local = match caller {
            ConnectionPeer::Tcp(address) => address.ip().to_canonical().is_loopback(),
            ConnectionPeer::Unix(_) => true,
        };
        if !is_local && self.audience != StatusPageAudience::Everyone {
            return Err(PageAccessDenied::RemoteCaller);
        }
        let mut hosts = headers.get_all(header::HOST).iter();
        let host = hosts.next().and_then(|host| host.to_str().ok());
        let is_ours = host.is_some_and(|host| self.is_own_name(without_port(host)));
        if hosts.next().is_some() || !is_ours {
            return Err(PageAccessDenied::UnknownHostName);
        }
        Ok(())
    }

    /// IP literals are always accepted, because they cannot be rebound.
    fn is_own_name(&self, host: &str) -> bool {
        host.parse::<IpAddr>().is_ok()
            || host.eq_ignore_ascii_case("localhost")
            || self
                .host_names
                .iter()
                .any(|own| own.eq_ignore_ascii_case(host))
    }
}

fn without_port(host: &str) -> &str {
    if let Some(rest) = host.strip_prefix('[') {
        return rest.split(']').next().unwrap_or_default();
    }
    host.split(':').next().unwrap_or_default()
}

impl fmt::Display for PageAccessDenied {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::RemoteCaller => {
                "The status page is available only from the server's own host. Forward the port with `ssh -L`, or set \
                 listen.status_page = \"everyone\" in the server's configuration.\n"
            }
            Self::UnknownHostName => {
                "Unknown host name. Open the status page by the server's IP address, or by a host name that is \
                 configured in listen.http, listen.advertise_api or listen.advertise_peer.\n"
            }
        })
    }
}

impl IntoResponse for PageAccessDenied {
    fn into_response(self) -> Response {
        let code = match self {
            Self::RemoteCaller => StatusCode::FORBIDDEN,
            Self::UnknownHostName => StatusCode::MISDIRECTED_REQUEST,
        };
        (code, self.to_string()).into_response()
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests")]
    use http::HeaderValue;

    use super::*;

    fn check(
        audience: StatusPageAudience,
        caller: &str,
        hosts: &[&str],
    ) -> Result<(), PageAccessDenied> {
        let access = PageAccess {
            audience,
            host_names: vec!["ca.example.org".to_owned()],
        };
        let mut headers = HeaderMap::new();
        for host in hosts {
            headers.append(header::HOST, HeaderValue::from_str(host).unwrap());
        }
        access.check(&ConnectionPeer::Tcp(caller.parse().unwrap()), &headers)
    }

    #[test]
    fn remote_callers_are_denied_unless_the_audience_is_everyone() {
        for here in [
            "127.0.0.1:5",
            "127.8.0.1:5",
            "[::1]:5",
            "[::ffff:127.0.0.1]:5",
        ] {
            assert_eq!(
                check(StatusPageAudience::Loopback, here, &["127.0.0.1:80"]),
                Ok(())
            );
        }
        for there in ["192.0.2.1:5", "[2001:db8::1]:5", "[::ffff:192.0.2.1]:5"] {
            let refused = check(StatusPageAudience::Loopback, there, &["127.0.0.1"]);
            assert_eq!(refused, Err(PageAccessDenied::RemoteCaller), "{there}");
            assert_eq!(
                check(StatusPageAudience::Everyone, there, &["192.0.2.9"]),
                Ok(())
            );
        }
    }

    #[test]
    fn unknown_host_names_are_rejected() {
        let ours = [
            "127.0.0.1",
            "[::1]:8080",
            "localhost:8080",
            "LOCALHOST",
            "CA.example.org:80",
        ];
        for host in ours {
            assert_eq!(
                check(StatusPageAudience::Everyone, "[::1]:5", &[host]),
                Ok(()),
                "{host}"
            );
        }
        let others = [
            "evil.example",
            "localhost.evil.example",
            "127.0.0.1.evil.example:80",
            "",
            "[",
            ":80",
        ];
        for host in others {
            for audience in [StatusPageAudience::Loopback, StatusPageAudience::Everyone] {
                let refused = check(audience, "127.0.0.1:5", &[host]);
                assert_eq!(refused, Err(PageAccessDenied::UnknownHostName), "{host}");
            }
        }
        for hosts in [
            &[][..],
            &["localhost", "evil.example"],
            &["localhost", "localhost"],
        ] {
            let refused = check(StatusPageAudience::Loopback, "127.0.0.1:5", hosts);
            assert_eq!(refused, Err(PageAccessDenied::UnknownHostName), "{hosts:?}");
        }
    }
}
