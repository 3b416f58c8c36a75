//! Whether those answer whom an agent asks about its workloads: a kubelet, a container engine.
//!
//! Always: the agent's own code asks, with its configuration.

use node_agent::Config;
use node_agent::workload::WorkloadAttestors;
use node_agent::workload::attestor::AttestorDependency;

use super::{Finding, Severity};
use crate::context::Context;

/// One finding for each attestor that depends on somebody.
pub async fn check_attestor_dependencies(config: &Config, context: &Context) -> Vec<Finding> {
    let workloads = WorkloadAttestors::from_options(&context.host, &config.workload);
    let sources = workloads.dependencies().await.into_iter();
    sources.map(finding).collect()
}

fn finding(source: AttestorDependency) -> Finding {
    let finding = match source.problem {
        None => Finding::ok(source.kind, format!("{} answers", source.name)),
        Some(problem) => Finding::new(source.kind, Severity::Critical, problem.description)
            .with_reason("workloads that need selectors of this kind get no new identity")
            .fix(problem.advice),
    };
    finding.about("agent")
}
