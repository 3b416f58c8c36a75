//! The address of a Workload API (SPIFFE Workload Endpoint, section 4).
//!
//! Parsing is strict. Any address that the specification does not allow is rejected with an explanation, because
//! guessing could select a socket that belongs to another process.

use std::ffi::OsStr;
use std::fmt;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::str::FromStr;

/// The environment variable that holds the default Workload API address.
pub const ENDPOINT_VARIABLE: &str = "SPIFFE_ENDPOINT_SOCKET";
/// The environment variable that holds the default Broker API address.
pub const BROKER_VARIABLE: &str = "SPIFFE_BROKER_SOCKET";

/// Maximum length of a Unix socket path on Linux, excluding the terminating NUL.
const SOCKET_PATH_MAX: usize = 107;

/// Where a Workload API listens.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Endpoint {
    /// A Unix socket, by absolute path.
    Unix(PathBuf),
    /// A TCP port on an IP address.
    Tcp(SocketAddr),
}

/// An error resolving or parsing an endpoint address.
#[derive(Debug, thiserror::Error, PartialEq, Eq)]
#[non_exhaustive]
pub enum EndpointError {
    /// No address was given and the environment variable is not set.
    #[error(
        "no Workload API address was given and {ENDPOINT_VARIABLE} is not set; set it to the agent's socket, \
         such as unix:///run/mintmark/agent/public/api.sock"
    )]
    Missing,
    /// The environment variable is not valid UTF-8.
    #[error("{ENDPOINT_VARIABLE} is not valid UTF-8")]
    NotUnicode,
    /// The address ends in a carriage return, typically because a shell read it from a file with Windows line endings.
    #[error("the address ends with a carriage return: its source file has Windows line endings")]
    LineEnd,
    /// The scheme is neither `unix` nor `tcp`.
    #[error("the address must start with `unix:` or `tcp:`")]
    Scheme,
    /// A `unix` address has a host, user or port.
    #[error("a unix address must not have a host: use unix:///path")]
    UnixAuthority,
    /// A `unix` address has no absolute path.
    #[error("a unix address must be an absolute path: use unix:///path")]
    UnixPath,
    /// The path does not fit into a socket address.
    #[error("the socket path has {0} bytes, more than the {SOCKET_PATH_MAX} that Linux allows")]
    UnixPathTooLong(usize),
    /// The address has a query or a fragment.
    #[error("the address has a query or a fragment")]
    Extra,
    /// No Broker API address was given and its environment variable is not set.
    #[error(
        "no Broker API address was given and {BROKER_VARIABLE} is not set; set it to the agent's broker socket, \
         such as unix:///run/mintmark/agent/broker/broker.sock"
    )]
    BrokerMissing,
    /// The Broker API's environment variable is not valid UTF-8.
    #[error("{BROKER_VARIABLE} is not valid UTF-8")]
    BrokerNotUnicode,
    /// The Broker API's `tcp` address does not consist of a host and a port.
    #[error(
        "a tcp address for the Broker API must be a host and a port, such as tcp://agent.example.org:8443"
    )]
    BrokerTcp,
    /// A process ID would be sent to an agent that may be on another host.
    #[error(
        "a process ID cannot be used with a remote agent: use the agent's socket, or reference the pod"
    )]
    OtherMachine,
    /// A `tcp` address does not consist of an IP address and a port.
    #[error("a tcp address must be an IP address and a port, such as tcp://127.0.0.1:8000")]
    Tcp,
}

impl Endpoint {
    /// Parses `explicit_address`, falling back to the value of [`ENDPOINT_VARIABLE`].
    ///
    /// # Errors
    /// If neither is set, or the selected address is invalid.
    pub fn resolve(explicit_address: Option<&str>) -> Result<Self, EndpointError> {
        #[expect(
            clippy::disallowed_methods,
            reason = "the specification names this variable"
        )]
        let variable = std::env::var_os(ENDPOINT_VARIABLE);
        Self::choose(explicit_address, variable.as_deref())
    }

    /// Returns true if traffic to this endpoint stays on this host. The Workload API itself is not encrypted.
    #[must_use]
    pub fn is_local(&self) -> bool {
        match self {
            Self::Unix(_) => true,
            Self::Tcp(address) => {
                let ip = address.ip().to_canonical();
                ip.is_loopback() || ip.is_unspecified()
            }
        }
    }

    fn choose(explicit: Option<&str>, variable: Option<&OsStr>) -> Result<Self, EndpointError> {
        match (explicit, variable) {
            (Some(address), _) => address.parse(),
            (None, Some(value)) => value.to_str().ok_or(EndpointError::NotUnicode)?.parse(),
            (None, None) => Err(EndpointError::Missing),
        }
    }

    fn parse_unix(rest: &str) -> Result<Self, EndpointError> {
        let path = match rest.strip_prefix("//") {
            Some(after) if after.starts_with('/') => after,
            Some("") => return Err(EndpointError::UnixPath),
            Some(_) => return Err(EndpointError::UnixAuthority),
            None => rest,
        };
        if !path.starts_with('/') || path == "/" {
            return Err(EndpointError::UnixPath);
        }
        if path.len() > SOCKET_PATH_MAX {
            return Err(EndpointError::UnixPathTooLong(path.len()));
        }
        Ok(Self::Unix(Path::new(path).to_owned()))
    }

    fn parse_tcp(rest: &str) -> Result<Self, EndpointError> {
        let address = rest.strip_prefix("//").ok_or(EndpointError::Tcp)?;
        let parsed: SocketAddr = address.parse().map_err(|_| EndpointError::Tcp)?;
        if parsed.port() == 0 {
            return Err(EndpointError::Tcp);
        }
        Ok(Self::Tcp(parsed))
    }
}

impl FromStr for Endpoint {
    type Err = EndpointError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        if text.ends_with('\r') {
            return Err(EndpointError::LineEnd);
        }
        let (scheme, rest) = text.split_once(':').ok_or(EndpointError::Scheme)?;
        if rest.contains(['?', '#']) {
            return Err(EndpointError::Extra);
        }
        match scheme {
            "unix" => Self::parse_unix(rest),
            "tcp" => Self::parse_tcp(rest),
            _ => Err(EndpointError::Scheme),
        }
    }
}

impl fmt::Display for Endpoint {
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
        address.parse::<Endpoint>().expect_err(address)
    }

    #[test]
    fn wle_11_the_scheme_is_unix_or_tcp() {
        for address in [
            "http://h/p",
            "other:///p",
            "foo",
            "/path",
            "\t",
            "",
            "UNIX:///p",
            ":/p",
        ] {
            assert_eq!(refused(address), EndpointError::Scheme, "{address:?}");
        }
    }

    #[test]
    fn wle_12_a_unix_address_has_no_authority() {
        for address in [
            "unix://foo/bar",
            "unix://john:doe@foo/p",
            "unix://foo",
            "unix://foo:80/p",
        ] {
            assert_eq!(
                refused(address),
                EndpointError::UnixAuthority,
                "{address:?}"
            );
        }
    }

    #[test]
    fn wle_13_a_unix_address_is_an_absolute_path() {
        for address in ["unix:///run/x.sock", "unix:/run/x.sock"] {
            let parsed: Endpoint = address.parse().unwrap();
            assert_eq!(parsed, Endpoint::Unix("/run/x.sock".into()));
            assert_eq!(parsed.to_string().parse::<Endpoint>().unwrap(), parsed);
        }
        for address in ["unix://", "unix:///", "unix:rel/x", "unix:", "unix:x"] {
            assert_eq!(refused(address), EndpointError::UnixPath, "{address:?}");
        }
        for address in [
            "unix:///run/x?q",
            "unix:///run/x#f",
            "unix:///run/x?",
            "unix:///run/x#",
        ] {
            assert_eq!(refused(address), EndpointError::Extra, "{address:?}");
        }
        assert_eq!(refused("unix:///run/x.sock\r"), EndpointError::LineEnd);
        let fits = format!("unix:///{}", "x".repeat(106));
        assert!(fits.parse::<Endpoint>().is_ok());
        let long = format!("unix:///{}", "x".repeat(107));
        assert_eq!(refused(&long), EndpointError::UnixPathTooLong(108));
    }

    #[test]
    fn wle_14_a_tcp_host_is_an_ip_address() {
        for address in ["tcp://127.0.0.1:8000", "tcp://[::1]:8000"] {
            let parsed: Endpoint = address.parse().unwrap();
            assert_eq!(parsed.to_string(), address);
        }
        for address in ["tcp://localhost:80", "tcp://foo:80", "tcp://:80", "tcp://"] {
            assert_eq!(refused(address), EndpointError::Tcp, "{address:?}");
        }
    }

    #[test]
    fn only_loopback_addresses_and_sockets_are_on_this_machine() {
        let is_local = |address: &str| address.parse::<Endpoint>().unwrap().is_local();
        for here in [
            "unix:///run/x.sock",
            "tcp://127.0.0.1:80",
            "tcp://127.9.9.9:80",
            "tcp://[::1]:80",
            "tcp://[::ffff:127.0.0.1]:80",
            "tcp://0.0.0.0:80",
        ] {
            assert!(is_local(here), "{here}");
        }
        for elsewhere in [
            "tcp://192.0.2.1:80",
            "tcp://[2001:db8::1]:80",
            "tcp://[::ffff:192.0.2.1]:80",
        ] {
            assert!(!is_local(elsewhere), "{elsewhere}");
        }
    }

    #[test]
    fn wle_15_a_tcp_address_has_a_port_and_nothing_else() {
        for address in [
            "tcp://1.2.3.4",
            "tcp://1.2.3.4:",
            "tcp://1.2.3.4:0",
            "tcp://1.2.3.4:65536",
            "tcp://1.2.3.4:80/",
            "tcp://1.2.3.4:80/path",
            "tcp://u:p@1.2.3.4:80",
            "tcp:1.2.3.4:80",
        ] {
            assert_eq!(refused(address), EndpointError::Tcp, "{address:?}");
        }
        for address in ["tcp://1.2.3.4:80?q", "tcp://1.2.3.4:80#f"] {
            assert_eq!(refused(address), EndpointError::Extra, "{address:?}");
        }
    }

    #[test]
    fn wle_10_an_explicit_address_wins_and_is_not_replaced_when_it_is_wrong() {
        let other = OsStr::new("unix:///b");
        let choose = |explicit, variable| Endpoint::choose(explicit, variable);
        let unix = |path: &str| Ok(Endpoint::Unix(path.into()));
        assert_eq!(choose(Some("unix:///a"), Some(other)), unix("/a"));
        for wrong in ["", "nonsense"] {
            assert_eq!(choose(Some(wrong), Some(other)), Err(EndpointError::Scheme));
        }
        assert_eq!(Endpoint::resolve(Some("unix:///a")), unix("/a"));
    }

    #[test]
    fn wle_10_without_an_address_the_variable_counts_and_without_both_nothing_is_guessed() {
        use std::os::unix::ffi::OsStrExt as _;
        let choose = |variable: &[u8]| Endpoint::choose(None, Some(OsStr::from_bytes(variable)));
        assert_eq!(choose(b"unix:///b"), Ok(Endpoint::Unix("/b".into())));
        assert_eq!(choose(b""), Err(EndpointError::Scheme));
        assert_eq!(choose(b"unix:///\xff"), Err(EndpointError::NotUnicode));
        assert_eq!(Endpoint::choose(None, None), Err(EndpointError::Missing));
    }
}
