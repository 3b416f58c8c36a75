//! Settings for connections to third parties: proxies, additional CAs, and hosts that may use TLS 1.2.
//!
//! The settings are read from the environment once and passed to the client through [`crate::Host`]. They never apply
//! to connections between Mintmark's own components.

use std::error::Error;
use std::net::{IpAddr, Ipv6Addr};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use super::host_list::{HostList, normalized_name};
pub use super::proxy::Proxy;
use crate::disk::Disk;
use crate::environment::Environment;
use crate::host::Host;
use crate::network::{Address, Network};
use crate::tls::system_roots::read_ca_bundle;

/// The variable that lists the hosts that may use TLS 1.2.
pub const TLS12_HOSTS_VARIABLE: &str = "MINTMARK_TLS12_HOSTS";

/// An environment variable that cannot take effect.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{what}; {fix}")]
pub struct InvalidSetting {
    /// The variable and its problem.
    pub what: String,
    /// The next step.
    pub fix: &'static str,
}

/// The outbound settings of a process. The default uses no proxy, the system roots and TLS 1.3.
#[derive(Clone, Debug, Default)]
pub struct OutboundSettings {
    https_proxy: Option<Result<Proxy, InvalidSetting>>,
    http_proxy: Option<Result<Proxy, InvalidSetting>>,
    no_proxy: HostList,
    ca_file: Option<PathBuf>,
    tls12_hosts: HostList,
}

impl OutboundSettings {
    /// Reads the settings. An invalid proxy setting only causes errors for the requests that would use that proxy.
    #[must_use]
    pub fn from_environment(environment: &Environment) -> Self {
        let first = |names: &[&'static str]| {
            names.iter().find_map(|name| {
                let value = environment.get(name)?.trim();
                (!value.is_empty()).then_some((*name, value))
            })
        };
        let proxy = |names| first(names).map(|(name, value)| Proxy::parse(name, value));
        let list = |names| HostList::parse(first(names).map_or("", |(_, value)| value));
        Self {
            https_proxy: proxy(&["HTTPS_PROXY", "https_proxy"]),
            http_proxy: proxy(&["HTTP_PROXY", "http_proxy"]),
            no_proxy: list(&["NO_PROXY", "no_proxy"]),
            ca_file: environment.get("SSL_CERT_FILE").map(PathBuf::from),
            tls12_hosts: list(&[TLS12_HOSTS_VARIABLE]),
        }
    }

    /// Returns true if the operator has enabled TLS 1.2 for this third party.
    #[must_use]
    pub fn allows_tls12(&self, address: &Address) -> bool {
        self.tls12_hosts.contains(address)
    }

    /// Describes each setting that cannot take effect.
    #[must_use]
    pub fn problems(&self, disk: &dyn Disk) -> Vec<InvalidSetting> {
        let proxies = [&self.https_proxy, &self.http_proxy].into_iter().flatten();
        let invalid = proxies.clone().filter_map(|proxy| proxy.as_ref().err());
        let mut problems: Vec<_> = invalid.cloned().collect();
        let no_proxy = (proxies.count() > 0).then_some(("NO_PROXY", &self.no_proxy));
        let tls12_hosts = (TLS12_HOSTS_VARIABLE, &self.tls12_hosts);
        for (name, list) in no_proxy.into_iter().chain([tls12_hosts]) {
            problems.extend(list.invalid.iter().map(|entry| InvalidSetting {
                what: format!("{name} contains {entry:?}, which matches no host"),
                fix: "use a host name, an IP address or a CIDR range",
            }));
        }
        problems.extend(self.ca_file_problem(disk));
        problems
    }

    /// The file with CAs to trust in addition to the system's.
    pub(crate) fn ca_file(&self) -> Option<&Path> {
        self.ca_file.as_deref()
    }

    pub(crate) fn ca_file_problem(&self, disk: &dyn Disk) -> Option<InvalidSetting> {
        let path = self.ca_file()?;
        let problem = read_ca_bundle(disk, path).problem?;
        Some(InvalidSetting {
            what: format!(
                "SSL_CERT_FILE points to {}, which {problem}",
                path.display()
            ),
            fix: "set it to a readable PEM file of CA certificates",
        })
    }

    /// Returns the proxy for a destination, or `None` to connect directly.
    pub(crate) fn proxy_for(
        &self,
        address: &Address,
        is_https: bool,
    ) -> Result<Option<&Proxy>, InvalidSetting> {
        if is_host_local(address) || self.no_proxy.contains(address) {
            return Ok(None);
        }
        let proxy = if is_https {
            &self.https_proxy
        } else {
            &self.http_proxy
        };
        let proxy = proxy.as_ref().map(Result::as_ref).transpose();
        proxy.map_err(InvalidSetting::clone)
    }
}

/// Returns the network for HTTPS connections to `address`, which tunnels through the proxy if one applies. An
/// `explicit` proxy overrides the environment.
///
/// # Errors
/// If the proxy's settings are invalid.
pub fn https_network(
    host: &Host,
    address: &Address,
    explicit: Option<&Proxy>,
    timeout: Duration,
) -> Result<Arc<dyn Network>, Box<dyn Error + Send + Sync>> {
    let proxy = match explicit {
        Some(proxy) => Some(proxy),
        None => host.outbound.proxy_for(address, true)?,
    };
    Ok(match proxy {
        Some(proxy) => proxy.tunnel(host, timeout)?,
        None => Arc::clone(&host.network),
    })
}

/// Returns true for loopback addresses and metadata services. A proxy would resolve these to its own host instead of
/// this host, and would see the credentials in transit.
fn is_host_local(address: &Address) -> bool {
    const AWS_METADATA: Ipv6Addr = Ipv6Addr::new(0xfd00, 0xec2, 0, 0, 0, 0, 0, 0x254);
    let name = normalized_name(address.host());
    match name.parse().map(|ip: IpAddr| ip.to_canonical()) {
        Ok(ip) if ip.is_loopback() || ip.is_unspecified() => true,
        Ok(IpAddr::V4(ip)) => ip.is_link_local(),
        Ok(IpAddr::V6(ip)) => ip.is_unicast_link_local() || ip == AWS_METADATA,
        Err(_) => {
            ["localhost", "metadata.google.internal"].contains(&name.as_str())
                || name.ends_with(".localhost")
        }
    }
}
