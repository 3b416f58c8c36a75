//! What is different in a cluster that `mintmark dev` runs: it does not have to last, and it starts as a whole.

use super::{Finding, Severity};
use crate::command::dev::existing_cluster::ExistingDevCluster;

/// Findings about what a cluster needs that is to last. Another server that joins a development cluster would have to run
/// whenever that starts again.
const PRODUCTION_FINDING_IDS: [&str; 5] = ["address", "backup", "clock", "kek", "servers"];

/// A cluster of which nothing runs.
pub fn stopped_cluster_finding(dev_cluster: &ExistingDevCluster) -> Finding {
    let what = format!(
        "the development cluster in {} does not run",
        dev_cluster.layout.root().display()
    );
    Finding::new("running", Severity::Critical, what).fix(dev_cluster.start_command())
}

/// Says in one line what a development cluster is not, in the place of advice that would make no sense there.
pub fn collapse_production_findings(findings: Vec<Finding>) -> Vec<Finding> {
    let is_sensible = |one: &Finding| {
        one.severity == Severity::Critical || !PRODUCTION_FINDING_IDS.contains(&one.id)
    };
    let findings = findings.into_iter().filter(is_sensible);
    let findings = findings.map(|one| match one.id {
        "development" => Finding {
            severity: Severity::Info,
            what: "this cluster is for development: use `mintmark init` for one that lasts"
                .to_owned(),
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
