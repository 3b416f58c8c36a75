//! Which workload attestors there are.
//!
//! Responsible for: making those that the configuration turns on, and naming the selectors that they give. Always holds:
//! a new attestor is named here, in its own file and in the configuration, and nowhere else. Not here: what they do.

use std::{path::PathBuf, sync::Arc};

use mintmark_runtime::{Host, kubernetes::KubernetesEndpoint};

use super::{
    WorkloadAttestors,
    attestor::WorkloadAttestor,
    docker::{self, DockerAttestor},
    k8s::{self, K8sAttestor},
    procfs::OsProcessInfo,
    unix::{self, UnixAttestor, UnixOptions},
};

/// Kinds of selectors that agents give, and what the selectors of each are about.
pub const SELECTOR_KINDS: [(&str, &[&str]); 3] = [
    (unix::SELECTOR_KIND, &unix::SELECTOR_NAMES),
    (k8s::SELECTOR_KIND, &k8s::SELECTOR_NAMES),
    (docker::SELECTOR_KIND, &docker::SELECTOR_NAMES),
];

/// What workloads are attested with.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub struct WorkloadOptions {
    /// What `unix` looks at. It is always on.
    pub unix: UnixOptions,
    /// The kubelet that `k8s` asks.
    pub k8s: Option<KubernetesEndpoint>,
    /// The socket that `docker` asks.
    pub docker: Option<PathBuf>,
}

impl WorkloadAttestors {
    /// Attests with all that these options turn on.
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
        Self::new(attestors)
    }
}
