//! HTTP proxy support: proxy URLs, `CONNECT` tunnels, and the private-address check for proxied requests.
//!
//! A proxy's URL may contain a password, so errors show only its host and port.

use std::fmt;
use std::io;
use std::net::IpAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use ::http::{HeaderValue, StatusCode};
use async_trait::async_trait;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use super::ALPN_HTTP1;
use super::address::{BaseUrl, with_ipv6_brackets};
use super::client::USER_AGENT;
use super::host_list::normalized_name;
use super::outbound::InvalidSetting;
use crate::dial::{DialTarget, dial};
use crate::error_text::describe_with_causes;
use crate::host::Host;
use crate::network::{
    Address, BoxStream, Listener, Network, NotPublicError, SocketPermissions, is_public_address,
};
use crate::tls::failure::{TrustSource, explain_tls_failure};
use crate::tls::web::third_party_config;

/// Maximum size of the response to `CONNECT`.
const RESPONSE_HEAD_MAX: usize = 16 * 1024;
/// Timeout for local DNS lookups. On networks where only the proxy can resolve external names, the local resolver may
/// never respond.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(2);
/// Domains that are reserved for, or commonly used on, private networks.
const PRIVATE_DOMAINS: [&str; 6] = [
    ".internal",
    ".local",
    ".localhost",
    ".localdomain",
    ".home.arpa",
    ".svc",
];

/// A proxy, with its credentials.
#[derive(Clone, Debug)]
pub struct Proxy {
    variable: &'static str,
    address: Address,
    is_https: bool,
    /// The value of `Proxy-Authorization`, marked as sensitive.
    pub(super) authorization: Option<HeaderValue>,
}

impl fmt::Display for Proxy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "the proxy {} ({})", self.address, self.variable)
    }
}

impl Proxy {
    /// Parses `[http[s]://][USER[:PASSWORD]@]HOST[:PORT][/]`. Special characters in a password may be percent-encoded,
    /// but need not be.
    ///
    /// # Errors
    /// If the URL is invalid. The error names the setting, `variable`, but not its value.
    pub fn parse(variable: &'static str, text: &str) -> Result<Self, InvalidSetting> {
        let invalid = |problem: &str| InvalidSetting {
            what: format!("{variable} {problem}"),
            fix: "set it to http://[USER:PASSWORD@]HOST:PORT, or unset it",
        };
        let (scheme, rest) = text.split_once("://").unwrap_or(("http", text));
        if !["http", "https"].contains(&scheme.to_ascii_lowercase().as_str()) {
            return Err(invalid("is not an http:// or https:// proxy"));
        }
        // An unencoded password is not valid in a URL, so it is removed first.
        let (credentials, host) = rest.rsplit_once('@').unzip();
        let url = with_ipv6_brackets(&format!("{scheme}://{}", host.unwrap_or(rest)))
            .parse::<BaseUrl>()
            .ok()
            .filter(|url| url.path_prefix().is_empty())
            .ok_or_else(|| invalid("has an invalid host or port"))?;
        Ok(Self {
            variable,
            address: url.host_and_port().clone(),
            is_https: url.is_https(),
            authorization: credentials.and_then(basic_authorization),
        })
    }

    /// Returns the target for connections to the proxy itself.
    pub(super) fn dial_target(&self, host: &Host) -> Result<DialTarget, rustls::Error> {
        let config = || third_party_config(host, &self.address, None);
        let tls = self.is_https.then(config).transpose()?;
        Ok(DialTarget::tcp(self.address.clone(), tls))
    }

    /// Returns a network that tunnels its connections through this proxy.
    pub(crate) fn tunnel(
        &self,
        host: &Host,
        timeout: Duration,
    ) -> Result<Arc<dyn Network>, rustls::Error> {
        Ok(Arc::new(Tunnel {
            target: self.dial_target(host)?,
            proxy: self.clone(),
            host: host.clone(),
            timeout,
        }))
    }

    /// Describes the status with which the proxy refused a request.
    pub(super) fn refusal(&self, status: StatusCode, destination: &Address) -> io::Error {
        let (variable, host) = (self.variable, destination.host());
        let next_step = match status {
            // tinyproxy returns 401 for a wrong password.
            StatusCode::PROXY_AUTHENTICATION_REQUIRED | StatusCode::UNAUTHORIZED => format!(
                "check the user name and password in {variable} (only Basic authentication is supported)"
            ),
            // NO_PROXY does not affect a proxy that a file specifies.
            _ if !variable.to_ascii_uppercase().ends_with("_PROXY") => {
                format!("allow {destination} in the proxy, or remove {variable}")
            }
            _ => format!("allow {destination} in the proxy, or add {host} to NO_PROXY"),
        };
        let kind = if super::retry::is_temporary_status(status) {
            io::ErrorKind::ConnectionRefused
        } else {
            io::ErrorKind::PermissionDenied
        };
        io::Error::new(kind, format!("the proxy returned {status}; {next_step}"))
    }
}

fn basic_authorization(credentials: &str) -> Option<HeaderValue> {
    // Escape the characters that are special in form encoding, so that the form decoder acts as a plain percent
    // decoder.
    let escaped = credentials.replace('+', "%2B").replace('&', "%26");
    let escaped = escaped.replace('=', "%3D");
    let (decoded, _) = form_urlencoded::parse(escaped.as_bytes()).next()?;
    let separator = if credentials.contains(':') { "" } else { ":" };
    let encoded = STANDARD.encode(format!("{decoded}{separator}"));
    let mut value = HeaderValue::from_str(&format!("Basic {encoded}")).ok()?;
    value.set_sensitive(true);
    Some(value)
}

#[derive(Debug)]
struct Tunnel {
    proxy: Proxy,
    target: DialTarget,
    host: Host,
    timeout: Duration,
}

#[async_trait]
impl Network for Tunnel {
    async fn connect(&self, address: &Address) -> io::Result<BoxStream> {
        let dialed = dial(&*self.host.network, &self.target, ALPN_HTTP1, self.timeout).await;
        let dialed = dialed.map_err(|error| {
            let source = TrustSource::System;
            let error = explain_tls_failure(error, &self.host, &self.proxy.address, source);
            let cause = describe_with_causes(&error);
            io::Error::new(
                error.kind(),
                format!("cannot connect to the proxy: {cause}"),
            )
        });
        let mut stream = dialed?.stream;
        let mut head = format!(
            "CONNECT {address} HTTP/1.1\r\nHost: {address}\r\nUser-Agent: {USER_AGENT}\r\n"
        );
        let authorization = self.proxy.authorization.as_ref();
        if let Some(value) = authorization.and_then(|value| value.to_str().ok()) {
            head.extend(["Proxy-Authorization: ", value, "\r\n"]);
        }
        head.push_str("\r\n");
        stream.write_all(head.as_bytes()).await?;
        stream.flush().await?;
        match read_status(&mut stream).await? {
            status if status.is_success() => Ok(stream),
            status => Err(self.proxy.refusal(status, address)),
        }
    }

    async fn listen(&self, _address: &Address) -> io::Result<Box<dyn Listener>> {
        Err(io::ErrorKind::Unsupported.into())
    }

    async fn connect_unix(&self, _path: &Path) -> io::Result<BoxStream> {
        Err(io::ErrorKind::Unsupported.into())
    }

    async fn listen_unix(
        &self,
        _path: &Path,
        _mode: SocketPermissions,
    ) -> io::Result<Box<dyn Listener>> {
        Err(io::ErrorKind::Unsupported.into())
    }
}

/// Reads the response to `CONNECT` one byte at a time, to avoid consuming any tunneled data.
async fn read_status(stream: &mut BoxStream) -> io::Result<StatusCode> {
    let mut head = Vec::new();
    let mut byte = [0];
    while !head.ends_with(b"\n\r\n") && !head.ends_with(b"\n\n") {
        if stream.read(&mut byte).await? == 0 {
            let message = "the proxy closed the connection without an HTTP response";
            return Err(io::Error::new(io::ErrorKind::ConnectionAborted, message));
        }
        head.extend(byte);
        if head.len() > RESPONSE_HEAD_MAX {
            head.clear();
            break;
        }
    }
    let code = head.split(u8::is_ascii_whitespace).nth(1);
    let status = code.and_then(|code| StatusCode::from_bytes(code).ok());
    let message = "the proxy's response is not HTTP; check the proxy's port";
    let status = status.filter(|_| head.starts_with(b"HTTP/1."));
    status.ok_or_else(|| io::Error::new(io::ErrorKind::InvalidData, message))
}

/// Refuses a destination that is known to be private, before a proxy is asked to connect to it.
///
/// The proxy resolves the name again, so the destination is rejected if any of its addresses is private. Names that
/// cannot be resolved locally are allowed, because on many networks only the proxy can resolve external names.
pub(super) async fn check_public(network: &dyn Network, address: &Address) -> io::Result<()> {
    let name = normalized_name(address.host());
    // The URL parser also recognizes the decimal, octal and hexadecimal forms of an IPv4 address.
    let is_public = match (name.parse::<IpAddr>(), url::Host::parse(&name)) {
        (Ok(ip), _) => is_public_address(ip),
        (_, Ok(url::Host::Ipv4(ip))) => is_public_address(ip.into()),
        (_, Ok(url::Host::Domain(_)))
            if name.contains('.') && !PRIVATE_DOMAINS.iter().any(|end| name.ends_with(end)) =>
        {
            match tokio::time::timeout(LOOKUP_TIMEOUT, network.resolve(address)).await {
                Ok(Ok(found)) => found.into_iter().all(is_public_address),
                Ok(Err(_)) | Err(_) => true,
            }
        }
        _ => false,
    };
    if is_public {
        Ok(())
    } else {
        Err(NotPublicError::new(address).into())
    }
}
