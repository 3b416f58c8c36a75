//! The list of workload attestors.
//!
//! A new attestor needs its own file, a line here and in the configuration, and its selector names in
//! `mintmark_identity::workload_selectors`.

use std::{path::PathBuf, sync::Arc};

use mintmark_k8s::KubernetesEndpoint;
use mintmark_runtime::Host;

use super::{
    WorkloadAttestors,
    attestor::WorkloadAttestor,
    docker::DockerAttestor,
    k8s::K8sAttestor,
    procfs::OsProcessInfo,
    systemd::SystemdAttestor,
    unix::{UnixAttestor, UnixOptions},
};

/// The configuration of the workload attestors.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub struct WorkloadOptions {
    /// Options of the `unix` attestor, which is always enabled.
    pub unix: UnixOptions,
    /// The kubelet for the `k8s` attestor, if enabled.
    pub k8s: Option<KubernetesEndpoint>,
    /// The engine socket for the `docker` attestor, if enabled.
    pub docker: Option<PathBuf>,
    /// The socket of the system bus for the `systemd` attestor, if enabled.
    pub systemd: Option<PathBuf>,
}

impl WorkloadAttestors {
    /// Creates the attestors that these options enable.
    #[must_use]
    pub fn from_options(host: &Host, options: &WorkloadOptions) -> Self {
        let proc = Arc::new(OsProcessInfo::new(Arc::clone(&host.disk)));
        let unix = UnixAttestor::new(Arc::clone(&host.disk), proc.clone(), options.unix);
        let mut attestors: Vec<Box<dyn WorkloadAttestor>> = vec![Box::new(unix)];
        if let Some(kubelet) = &options.k8s {
            attestors.push(Box::new(K8sAttestor::new(host, proc.clone(), kubelet)));
        }
        if let Some(socket) = &options.docker {
            attestors.push(Box::new(DockerAttestor::new(host, proc, socket.clone())));
        }
        if let Some(socket) = &options.systemd {
            attestors.push(Box::new(SystemdAttestor::new(host, socket.clone())));
        }
        Self::new(attestors)
    }
}
