//! Adjusts findings for clusters run by `mintmark dev`, which are disposable and are started as a single unit.

use mintmark_doctor::finding::{Finding, Severity};

use crate::dev_cluster::existing_cluster::ExistingDevCluster;

/// Findings that are only relevant in production. If another server joined a development cluster, it would have to be
/// running every time the cluster restarts.
const PRODUCTION_FINDING_IDS: [&str; 6] =
    ["address", "backup", "clock", "founding", "kek", "servers"];

/// Returns the finding for a development cluster that is stopped.
pub fn stopped_cluster_finding(dev_cluster: &ExistingDevCluster) -> Finding {
    let what = format!(
        "the development cluster in {} is not running",
        dev_cluster.layout.root().display()
    );
    Finding::new("running", Severity::Critical, what).fix(dev_cluster.start_command())
}

/// Replaces production advice with a single note that this is a development cluster.
pub fn collapse_production_findings(findings: Vec<Finding>) -> Vec<Finding> {
    let is_sensible = |one: &Finding| {
        one.severity == Severity::Critical || !PRODUCTION_FINDING_IDS.contains(&one.id)
    };
    let findings = findings.into_iter().filter(is_sensible);
    let findings = findings.map(|one| match one.id {
        "development" => Finding {
            severity: Severity::Info,
            what: "this cluster is for development: use `mintmark init` for production".to_owned(),
            why: "",
            fix: String::new(),
            ..one
        },
        _ => one,
    });
    findings.collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_development_cluster_is_not_told_to_grow_or_to_last() {
        let warning = |id| Finding::new(id, Severity::Warning, "").fix("mintmark token server");
        let findings = ["servers", "backup", "development", "agents"].map(warning);
        let left = collapse_production_findings(findings.to_vec());
        let ids: Vec<&str> = left.iter().map(|one| one.id).collect();
        assert_eq!(ids, ["development", "agents"]);
        assert_eq!((left[0].severity, &*left[0].fix), (Severity::Info, ""));
    }
}
