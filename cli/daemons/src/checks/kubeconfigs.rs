//! Checks a server's kubeconfigs. The server starts even if it cannot use them, because they may be installed later.

use ca_server::config::Config;
use mintmark_doctor::finding::{Finding, Severity};
use mintmark_k8s::{KubernetesAccess, is_object_name};
use mintmark_runtime::disk::Disk;
use mintmark_runtime::error_text::describe_with_causes;

/// Returns a warning for each kubeconfig that cannot be used.
pub(super) fn findings(config: &Config, disk: &dyn Disk) -> Vec<Finding> {
    let mut checked = Vec::new();
    let mut findings = Vec::new();
    for access in in_use(config, disk) {
        if checked.contains(&access) {
            continue;
        }
        findings.extend(access.check(disk).err().map(|error| {
            Finding::new("kubernetes", Severity::Warning, describe_with_causes(&error))
                .with_reason("this server cannot attest that cluster's nodes, read its resources or publish the trust bundle there")
                .fix("create the file as described in `mintmark help node-attestation`, or correct `kubeconfig`")
        }));
        checked.push(access);
    }
    findings
}

pub(super) fn in_use(config: &Config, disk: &dyn Disk) -> Vec<KubernetesAccess> {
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
