//! The `workload` section of the agent's configuration.
//!
//! An attestor is enabled if its section is present, even if empty. Only the node name is read from the environment.

use std::{
    ffi::OsString,
    path::{Path, PathBuf},
};

use mintmark_k8s::KubernetesEndpoint;
use mintmark_runtime::{network::Address, tls::web::CertificateChecks};
use serde::{Deserialize, Deserializer};

use super::checked::FaultCollector;
use crate::workload::{
    registry::WorkloadOptions,
    unix::{HASH_SIZE_MAX, UnixOptions},
};

const KUBELET_PORT: u16 = 10_250;
/// The environment variable that holds the node name, as in SPIRE's agent.
const NODE_NAME_ENV: &str = "MY_NODE_NAME";
const DOCKER_SOCKET: &str = "/var/run/docker.sock";
const SYSTEM_BUS_SOCKET: &str = "/run/dbus/system_bus_socket";

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct RawWorkload {
    /// Whether to discover the path and hash of executables.
    pub discover_path: Option<bool>,
    /// Executables larger than this many bytes are not hashed.
    pub hash_size_max: Option<u64>,
    /// Selectors of pods.
    #[serde(deserialize_with = "present")]
    pub k8s: Option<RawK8s>,
    /// Selectors of containers.
    #[serde(deserialize_with = "present")]
    pub docker: Option<RawDocker>,
    /// Selectors of systemd units.
    #[serde(deserialize_with = "present")]
    pub systemd: Option<RawSystemd>,
}

/// Connection settings for the kubelet.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct RawK8s {
    /// `host:port`.
    pub kubelet: Option<String>,
    /// PEM file of the CA that signed the kubelet's certificate.
    pub kubelet_ca: Option<PathBuf>,
    /// Whether to verify the kubelet's certificate.
    pub verify_kubelet: Option<bool>,
    /// The token that the agent presents to the kubelet.
    pub token_path: Option<PathBuf>,
    /// The node's name or address, used to reach the kubelet if `kubelet` is unset.
    pub node_name: Option<String>,
    /// The environment variable that holds the node name.
    pub node_name_env: Option<String>,
}

/// Connection settings for the container engine.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct RawDocker {
    pub socket: Option<PathBuf>,
}

/// Connection settings for the D-Bus system bus.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct RawSystemd {
    pub socket: Option<PathBuf>,
}

/// Deserializes an empty section, which is `null` in YAML, as present.
pub(crate) fn present<'de, D, T>(deserializer: D) -> Result<Option<T>, D::Error>
where
    D: Deserializer<'de>,
    T: Deserialize<'de> + Default,
{
    let section = Option::<T>::deserialize(deserializer)?;
    Ok(Some(section.unwrap_or_default()))
}

impl RawWorkload {
    /// Reads the node name from the environment if it is not configured.
    pub(super) fn read_environment(&mut self, environment: &dyn Fn(&str) -> Option<OsString>) {
        if let Some(k8s) = &mut self.k8s
            && k8s.node_name.as_ref().is_none_or(String::is_empty)
        {
            let variable = k8s.node_name_env.as_deref().unwrap_or(NODE_NAME_ENV);
            let name = environment(variable);
            k8s.node_name = name.map(|name| name.to_string_lossy().into_owned());
        }
    }

    pub(super) fn check(self, faults: &mut FaultCollector) -> WorkloadOptions {
        WorkloadOptions {
            unix: UnixOptions {
                discover_path: self.discover_path.unwrap_or(true),
                hash_size_max: self.hash_size_max.or(Some(HASH_SIZE_MAX)),
            },
            k8s: self.k8s.and_then(|k8s| k8s.check(faults)),
            docker: self.docker.map(RawDocker::check),
            systemd: self
                .systemd
                .map(|raw| raw.socket.unwrap_or_else(|| SYSTEM_BUS_SOCKET.into())),
        }
    }
}

impl RawK8s {
    fn check(self, faults: &mut FaultCollector) -> Option<KubernetesEndpoint> {
        let address = match (&self.kubelet, self.node_name.as_deref()) {
            (Some(_), _) => {
                let given = self.kubelet.into_iter().collect::<Vec<_>>();
                let addresses = faults.addresses("workload.k8s.kubelet", &given);
                addresses.into_iter().next()
            }
            (None, Some(node)) if !node.is_empty() => {
                let address = Address::new(node, KUBELET_PORT);
                address
                    .map_err(|error| faults.add("workload.k8s.node_name", &error.to_string()))
                    .ok()
            }
            _ => Address::new("127.0.0.1", KUBELET_PORT).ok(),
        }?;
        let checks = match self.verify_kubelet {
            Some(false) => CertificateChecks::None,
            // The kubelet's certificate covers the node's name and address, not the loopback address.
            _ if address.is_loopback() => CertificateChecks::IgnoreHostName,
            _ => CertificateChecks::All,
        };
        Some(KubernetesEndpoint {
            address,
            ca_file: self.kubelet_ca,
            checks,
            token_file: self.token_path,
        })
    }
}

impl RawDocker {
    /// Also accepts the socket as a URL, as in SPIRE's configuration.
    fn check(self) -> PathBuf {
        let socket = self.socket.unwrap_or_else(|| DOCKER_SOCKET.into());
        let path = socket
            .to_str()
            .and_then(|text| text.strip_prefix("unix://"));
        path.map_or_else(|| socket.clone(), |path| Path::new(path).to_owned())
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests")]

    use mintmark_runtime::config::{ConfigFormat, parse};

    use super::*;

    /// Parses a section with `node` as the node name in the environment.
    fn options(section: &str, node: Option<&str>) -> Option<WorkloadOptions> {
        let mut raw: RawWorkload = parse(section, ConfigFormat::Yaml, Path::new("a.yaml")).unwrap();
        raw.read_environment(&|name| node.filter(|_| name == "MY_NODE_NAME").map(Into::into));
        let mut faults = FaultCollector::default();
        let options = raw.check(&mut faults);
        faults.0.is_empty().then_some(options)
    }

    fn kubelet(section: &str, node: Option<&str>) -> KubernetesEndpoint {
        options(section, node).unwrap().k8s.unwrap()
    }

    #[test]
    fn an_attestor_is_on_if_its_section_is_there() {
        assert_eq!(options("{}", None).unwrap(), WorkloadOptions::default());
        let both = options("k8s:\ndocker:\n", None).unwrap();
        assert_eq!(both.docker.unwrap(), Path::new("/var/run/docker.sock"));
        let local = both.k8s.unwrap();
        assert_eq!(local.address.to_string(), "127.0.0.1:10250");
        assert_eq!(local.checks, CertificateChecks::IgnoreHostName);
        let bus = options("systemd:\n", None).unwrap().systemd.unwrap();
        assert_eq!(bus, Path::new("/run/dbus/system_bus_socket"));
        let podman = options("docker: {socket: 'unix:///run/podman/podman.sock'}", None);
        let socket = podman.unwrap().docker.unwrap();
        assert_eq!(socket, Path::new("/run/podman/podman.sock"));
    }

    #[test]
    fn the_kubelet_is_where_the_file_says_or_else_the_node() {
        let address = |section, node| kubelet(section, node).address.to_string();
        assert_eq!(address("k8s: {}", Some("10.0.0.7")), "10.0.0.7:10250");
        assert_eq!(address("k8s: {}", Some("fd00::7")), "[fd00::7]:10250");
        assert_eq!(address("k8s: {node_name: a}", Some("b")), "a:10250");
        assert_eq!(address("k8s: {node_name: ''}", Some("b")), "b:10250");
        assert_eq!(
            address("k8s: {node_name_env: X}", Some("b")),
            "127.0.0.1:10250"
        );
        assert_eq!(address("k8s: {kubelet: 'c:1'}", Some("b")), "c:1");
        assert_eq!(kubelet("k8s: {}", Some("b")).checks, CertificateChecks::All);
        let trusting = kubelet("k8s: {verify_kubelet: false}", Some("b"));
        assert_eq!(trusting.checks, CertificateChecks::None);
        assert!(options("k8s: {kubelet: '10.0.0.7'}", None).is_none());
        assert!(options("k8s: {node_name: 'a b'}", None).is_none());
    }
}
