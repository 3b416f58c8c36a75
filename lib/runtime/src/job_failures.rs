//! Tracks failures of a server's background jobs for status reporting.
//!
//! A failure is reported until its job next succeeds.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::{Mutex, MutexGuard};

/// A background job that can fail. `mintmark doctor` identifies each job by its ID.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum ServerJob {
    /// Getting a certificate from the upstream authority.
    Upstream,
    /// The upstream certificate expires soon.
    UpstreamExpiryCheck,
    /// Creating a scheduled backup.
    Backup,
    /// Stored backups are truncated or unreadable.
    BackupDamage,
    /// Stored backups are dated in the future.
    BackupDates,
    /// The configured number of backups does not fit.
    BackupSpace,
    /// Loading the custom detection rules.
    DetectionRules,
    /// Providing a valid certificate for the bundle endpoint.
    BundleEndpoint,
    /// Providing a valid certificate for the OpenID discovery listener.
    OpenIdListener,
    /// The newest authority was not signed by the configured upstream CA.
    UpstreamMismatch,
    /// An offline CA has to sign the next authority.
    UpstreamImport,
    /// Evicting the agents of terminated VMs.
    AgentPruning,
    /// Watching Kubernetes objects.
    KubernetesWatch,
    /// Writing the trust bundle to a connected Kubernetes cluster.
    KubernetesCluster,
    /// A different cluster responds at a member's address.
    OtherCluster,
    /// A member holds committed changes that its leader lacks.
    LostCommits,
    /// Renewing this server's peer key.
    PeerKey,
    /// A custom resource for entries is invalid or rejected.
    KubernetesEntries,
    /// A custom resource for a federation is invalid or rejected.
    KubernetesFederations,
    /// A task panicked recently.
    Panic,
    /// A certificate, token or key expires soon.
    Expiry,
}

impl ServerJob {
    /// Returns the job's ID in API messages.
    #[must_use]
    pub const fn id(self) -> &'static str {
        match self {
            Self::Upstream => "upstream",
            Self::UpstreamExpiryCheck => "upstream-ends",
            Self::Backup => "backup",
            Self::BackupDamage => "backup-damage",
            Self::BackupDates => "backup-dates",
            Self::BackupSpace => "backup-space",
            Self::DetectionRules => "detection-rules",
            Self::BundleEndpoint => "bundle-endpoint",
            Self::OpenIdListener => "openid-listener",
            Self::UpstreamMismatch => "upstream-differs",
            Self::UpstreamImport => "upstream-import",
            Self::AgentPruning => "agent-pruning",
            Self::KubernetesWatch => "kubernetes-watch",
            Self::KubernetesCluster => "kubernetes-cluster",
            Self::OtherCluster => "other-cluster",
            Self::LostCommits => "lost-commits",
            Self::PeerKey => "peer-key",
            Self::Panic => "panic",
            Self::Expiry => "expiry",
            Self::KubernetesEntries | Self::KubernetesFederations => "kubernetes-resource",
        }
    }
}

/// The current job failures. Clones share their state.
#[derive(Debug, Clone, Default)]
pub struct JobFailures {
    /// Reasons by job and subject.
    reasons: Arc<Mutex<BTreeMap<(ServerJob, String), String>>>,
    subject: String,
}

impl JobFailures {
    /// Returns a handle for jobs that run once per subject, such as a cluster. Failure reasons are prefixed with the
    /// subject.
    #[must_use]
    pub fn about(&self, subject: String) -> Self {
        let reasons = Arc::clone(&self.reasons);
        Self { reasons, subject }
    }

    /// Records that a job failed, replacing any earlier reason.
    pub fn record_failure(&self, job: ServerJob, reason: impl Into<String>) {
        self.lock()
            .insert((job, self.subject.clone()), reason.into());
    }

    /// Clears a failure because the job succeeded or no longer runs on this server.
    pub fn clear_failure(&self, job: ServerJob) {
        self.lock().remove(&(job, self.subject.clone()));
    }

    /// Lists the failing jobs, each with a description of its failure.
    #[must_use]
    pub fn list(&self) -> Vec<(ServerJob, String)> {
        let describe = |((job, subject), reason): (&(ServerJob, String), &String)| match job {
            ServerJob::Backup => (*job, format!("the last automatic backup failed: {reason}")),
            _ if subject.is_empty() => (*job, reason.clone()),
            _ => (*job, format!("{subject}: {reason}")),
        };
        self.lock().iter().map(describe).collect()
    }

    /// Returns the error of the last scheduled backup, or an empty string if it succeeded.
    #[must_use]
    pub fn backup_problem(&self) -> String {
        let why = self
            .lock()
            .get(&(ServerJob::Backup, String::new()))
            .cloned();
        why.unwrap_or_default()
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<(ServerJob, String), String>> {
        // No critical section can leave the data inconsistent.
        self.reasons.lock()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_job_is_reported_until_it_succeeds() {
        let failures = JobFailures::default();
        failures.record_failure(ServerJob::Upstream, "refused");
        failures.record_failure(ServerJob::Upstream, "no route");
        failures.record_failure(ServerJob::UpstreamExpiryCheck, "an hour is left");
        let listed = |failures: &JobFailures| -> Vec<String> {
            let listed = failures.list().into_iter();
            listed
                .map(|(job, what)| format!("{}: {what}", job.id()))
                .collect()
        };
        assert_eq!(
            listed(&failures),
            ["upstream: no route", "upstream-ends: an hour is left"]
        );
        failures.clear_failure(ServerJob::UpstreamExpiryCheck);
        failures.record_failure(ServerJob::Backup, "/backups: no room");
        assert_eq!(
            listed(&failures),
            [
                "upstream: no route",
                "backup: the last automatic backup failed: /backups: no room"
            ]
        );
        assert_eq!(failures.backup_problem(), "/backups: no room");
    }
}
