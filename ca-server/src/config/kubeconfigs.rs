//! Lists the Kubernetes clusters that a server's configuration gives access to.

use mintmark_k8s::{KubernetesAccess, is_object_name};
use mintmark_runtime::disk::Disk;

use super::Config;

/// Omits the upstream CA's cluster. A kubeconfig appears once for each setting that names it.
#[must_use]
pub fn in_use(config: &Config, disk: &dyn Disk) -> Vec<KubernetesAccess> {
    let attested = config.attestation.k8s_psat.iter();
    let mut all: Vec<_> = attested.map(|cluster| cluster.access.clone()).collect();
    let kubernetes = config.kubernetes.as_ref();
    all.extend(kubernetes.map(|settings| settings.access.clone()));
    let config_map = config.publication.config_map.as_ref();
    all.extend(config_map.map(|target| target.access.clone()));
    let directory = kubernetes.map(|settings| settings.kubeconfigs.clone());
    let directory = directory.unwrap_or_default();
    // Other files, such as `east.crt` or the `..data` of a Secret volume, cannot belong to a cluster.
    let names = disk.list(&directory.path).unwrap_or_default();
    let is_cluster = |name: &&String| is_object_name(name) && !name.contains('.');
    let names = names.iter().filter(is_cluster);
    all.extend(names.map(|name| directory.access(name)));
    all
}
