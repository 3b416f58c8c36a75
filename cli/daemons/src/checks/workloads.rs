//! Checks that the services required for workload attestation, such as the kubelet or a container engine, are
//! reachable. The checks use the agent's own code and configuration.

use mintmark_cli_common::context::Context;
use mintmark_doctor::checks::nodes::ATTESTOR_OUTAGE_EFFECT;
use mintmark_doctor::finding::{Finding, Severity};
use node_agent::Config;
use node_agent::workload::WorkloadAttestors;
use node_agent::workload::attestor::AttestorDependency;

/// Returns one finding per attestor that depends on an external service.
pub async fn check_attestor_dependencies(config: &Config, context: &Context) -> Vec<Finding> {
    let workloads = WorkloadAttestors::from_options(&context.host, &config.workload);
    let sources = workloads.dependencies().await.into_iter();
    sources.map(finding).collect()
}

fn finding(source: AttestorDependency) -> Finding {
    let finding = match source.problem {
        None => Finding::ok(source.kind, format!("{} is reachable", source.name)),
        Some(problem) => Finding::new(source.kind, Severity::Critical, problem.description)
            .with_reason(ATTESTOR_OUTAGE_EFFECT)
            .fix(problem.advice),
    };
    finding.about("agent")
}
