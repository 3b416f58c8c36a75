//! Checks a server's kubeconfigs. The server starts even if it cannot use them, because they may be installed later.

use ca_server::config::Config;
use ca_server::config::kubeconfigs::in_use;
use mintmark_doctor::finding::{Finding, Severity};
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
