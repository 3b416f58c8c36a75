//! Reports invalid and rejected custom resources, to `doctor` and in their status.

use mintmark_k8s::{KubernetesClient, KubernetesError};
use mintmark_runtime::job_failures::{JobFailures, ServerJob};
use serde::de::IgnoredAny;
use serde_json::{Value, json};

pub const API_VERSION: &str = "spire.spiffe.io/v1alpha1";

/// The API names of a resource kind.
#[derive(Debug, Clone, Copy)]
pub struct ResourceKind {
    pub kind: &'static str,
    pub plural: &'static str,
}

impl ResourceKind {
    pub async fn write_status(
        self,
        api: &KubernetesClient,
        name: &str,
        status: &Value,
    ) -> Result<(), KubernetesError> {
        let object = json!({
            "apiVersion": API_VERSION,
            "kind": self.kind,
            "metadata": {"name": name},
            "status": status,
        });
        let path = format!("/apis/{API_VERSION}/{}/{name}/status", self.plural);
        api.apply::<IgnoredAny>(&path, &object).await.map(|_| ())
    }
}

/// One controller's finding. Dropping it, for example on a leader change, clears the finding.
#[derive(Debug)]
pub struct ResourceProblems {
    pub failures: JobFailures,
    pub job: ServerJob,
}

impl ResourceProblems {
    /// Takes the kind, name and problem of each failing resource. Only the first is described, because a server's health
    /// report has room for few findings.
    pub fn report(&self, problems: &[(ResourceKind, &str, &str)]) {
        let Some(((kind, name, problem), others)) = problems.split_first() else {
            self.failures.clear_failure(self.job);
            return;
        };
        let count = if others.is_empty() {
            String::new()
        } else {
            format!(" (one of {} such resources)", problems.len())
        };
        let reason = format!("cannot apply {} {name}{count}: {problem}", kind.kind);
        self.failures.record_failure(self.job, reason);
    }
}

impl Drop for ResourceProblems {
    fn drop(&mut self) {
        self.failures.clear_failure(self.job);
    }
}
