//! The address of a Broker API (SPIFFE Broker Endpoint, section 4).
//!
//! Parsing is as strict as for [`Endpoint`], except that a TCP address may use a host name.

use std::ffi::OsStr;
use std::fmt;
use std::path::PathBuf;
use std::str::FromStr;

use crate::endpoint::{BROKER_VARIABLE, Endpoint, EndpointError};

/// Where a Broker API listens.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum BrokerEndpoint {
    /// A Unix socket, by absolute path.
    Unix(PathBuf),
    /// A TCP port: `host:port`.
    Tcp(String),
}

impl BrokerEndpoint {
    /// Parses `explicit_address`, falling back to the value of [`BROKER_VARIABLE`].
    ///
    /// # Errors
    /// If neither is set, or the selected address is invalid.
    pub fn resolve(explicit_address: Option<&str>) -> Result<Self, EndpointError> {
        #[expect(
            clippy::disallowed_methods,
            reason = "the specification names this variable"
        )]
        let variable = std::env::var_os(BROKER_VARIABLE);
        Self::choose(explicit_address, variable.as_deref())
    }

    fn choose(explicit: Option<&str>, variable: Option<&OsStr>) -> Result<Self, EndpointError> {
        let address = explicit.map(OsStr::new).or(variable);
        let address = address.ok_or(EndpointError::BrokerMissing)?;
        address
            .to_str()
            .ok_or(EndpointError::BrokerNotUnicode)?
            .parse()
    }

    /// Returns true if the endpoint is known to be on this host.
    #[must_use]
    pub fn is_local(&self) -> bool {
        match self {
            Self::Unix(_) => true,
            Self::Tcp(_) => self
                .to_string()
                .parse()
                .is_ok_and(|address: Endpoint| address.is_local()),
        }
    }
}

impl FromStr for BrokerEndpoint {
    type Err = EndpointError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        match text.parse() {
            Ok(Endpoint::Unix(path)) => Ok(Self::Unix(path)),
            Ok(Endpoint::Tcp(address)) => Ok(Self::Tcp(address.to_string())),
            Err(EndpointError::Tcp) => {
                let host = text.strip_prefix("tcp://").filter(|rest| is_host(rest));
                let host = host.ok_or(EndpointError::BrokerTcp)?;
                Ok(Self::Tcp(host.to_owned()))
            }
            Err(error) => Err(error),
        }
    }
}

/// Returns true for a DNS name with a port. A name that ends in a digit is treated as a malformed IP address.
fn is_host(text: &str) -> bool {
    let Some((host, port)) = text.rsplit_once(':') else {
        return false;
    };
    let is_label = |label: &str| {
        let is_allowed = |byte: u8| byte == b'-' || byte.is_ascii_alphanumeric();
        !label.is_empty() && !label.starts_with('-') && label.bytes().all(is_allowed)
    };
    let is_port = port.bytes().all(|byte| byte.is_ascii_digit())
        && port.parse::<u16>().is_ok_and(|port| port > 0);
    let is_name = host.ends_with(|last: char| last.is_ascii_alphabetic());
    is_port && is_name && host.split('.').all(is_label)
}

impl fmt::Display for BrokerEndpoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Unix(path) => write!(f, "unix://{}", path.display()),
            Self::Tcp(address) => write!(f, "tcp://{address}"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn refused(address: &str) -> EndpointError {
        address.parse::<BrokerEndpoint>().expect_err(address)
    }

    #[test]
    fn bre_06_an_explicit_address_wins_and_without_both_nothing_is_guessed() {
        let unix = |path: &str| Ok(BrokerEndpoint::Unix(path.into()));
        let variable = Some(OsStr::new("unix:///b"));
        assert_eq!(
            BrokerEndpoint::choose(Some("unix:///a"), variable),
            unix("/a")
        );
        assert_eq!(BrokerEndpoint::choose(None, variable), unix("/b"));
        assert_eq!(
            BrokerEndpoint::choose(Some(""), variable),
            Err(EndpointError::Scheme)
        );
        let missing = BrokerEndpoint::choose(None, None).unwrap_err();
        assert!(missing.to_string().contains(BROKER_VARIABLE), "{missing}");
    }

    #[test]
    fn bre_07_08_09_the_scheme_is_unix_or_tcp_and_a_socket_is_an_absolute_path() {
        for address in ["http://h:1", "/run/x", "", "UNIX:///p"] {
            assert_eq!(refused(address), EndpointError::Scheme, "{address:?}");
        }
        assert_eq!(refused("unix://host/run/x"), EndpointError::UnixAuthority);
        assert_eq!(refused("unix:run/x"), EndpointError::UnixPath);
        assert_eq!(refused("unix:///run/x?q"), EndpointError::Extra);
    }

    #[test]
    fn bre_10_11_a_tcp_address_is_a_host_and_a_port_and_nothing_else() {
        for address in [
            "tcp://broker.example.com:8443",
            "tcp://127.0.0.1:8000",
            "tcp://[::1]:1",
        ] {
            let parsed: BrokerEndpoint = address.parse().unwrap();
            assert_eq!(parsed.to_string(), address);
        }
        for address in [
            "tcp://:80",
            "tcp://host",
            "tcp://host:",
            "tcp://host:0",
            "tcp://host:+80",
            "tcp://host:65536",
            "tcp://host:80/",
            "tcp://host:80/path",
            "tcp://user@host:80",
            "tcp://a..b:80",
            "tcp://1.2.3:80",
            "tcp:host:80",
        ] {
            assert_eq!(refused(address), EndpointError::BrokerTcp, "{address:?}");
        }
        assert_eq!(refused("tcp://host:80?q"), EndpointError::Extra);
    }
}
