//! Tracks the failures of this server's background jobs, which `health` reports.
//!
//! A failure is reported until its job next succeeds.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use mintmark_proto::mintmark::cluster::v1::{OtherPart, Trouble};

/// A background job that can fail. `mintmark doctor` recognizes each by its ID.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum ServerJob {
    /// Getting a certificate from the upstream authority.
    Upstream,
    /// The upstream certificate expires soon.
    UpstreamExpiryCheck,
    /// Creating a scheduled backup.
    Backup,
    /// Loading the custom detection rules.
    DetectionRules,
    /// Providing a valid certificate for the bundle endpoint.
    BundleEndpoint,
    /// Providing a valid certificate for the OpenID discovery listener.
    OpenIdListener,
}

impl ServerJob {
    /// Returns the job's ID in API messages.
    #[must_use]
    pub const fn id(self) -> &'static str {
        match self {
            Self::Upstream => "upstream",
            Self::UpstreamExpiryCheck => "upstream-ends",
            Self::Backup => "backup",
            Self::DetectionRules => "detection-rules",
            Self::BundleEndpoint => "bundle-endpoint",
            Self::OpenIdListener => "openid-listener",
        }
    }
}

/// The current job failures. Clones share their state.
#[derive(Debug, Clone, Default)]
pub struct JobFailures(Arc<Mutex<NoticedProblems>>);

#[derive(Debug, Default)]
struct NoticedProblems {
    /// The failing jobs and their errors.
    failures: BTreeMap<ServerJob, String>,
    servers_in_other_epochs: Vec<OtherPart>,
}

impl JobFailures {
    pub fn record_failure(&self, job: ServerJob, reason: impl Into<String>) {
        self.lock().failures.insert(job, reason.into());
    }

    /// Clears a failure because the job succeeded or no longer runs on this server.
    pub fn clear_failure(&self, job: ServerJob) {
        self.lock().failures.remove(&job);
    }

    /// Lists the failing jobs.
    #[must_use]
    pub fn list(&self) -> Vec<Trouble> {
        let noticed = self.lock();
        let told = noticed.failures.iter().map(|(job, why)| Trouble {
            id: job.id().to_owned(),
            what: match job {
                ServerJob::Backup => format!("the last automatic backup failed: {why}"),
                _ => why.clone(),
            },
        });
        told.collect()
    }

    /// Returns the error of the last scheduled backup, or an empty string if it succeeded.
    #[must_use]
    pub fn backup_problem(&self) -> String {
        let why = self.lock().failures.get(&ServerJob::Backup).cloned();
        why.unwrap_or_default()
    }

    /// Returns the servers of this cluster that are running in another epoch.
    #[must_use]
    pub fn servers_in_other_epochs(&self) -> Vec<OtherPart> {
        self.lock().servers_in_other_epochs.clone()
    }

    /// Replaces the list of servers in other epochs, and returns the previous one.
    pub fn set_servers_in_other_epochs(&self, servers: Vec<OtherPart>) -> Vec<OtherPart> {
        std::mem::replace(&mut self.lock().servers_in_other_epochs, servers)
    }

    fn lock(&self) -> MutexGuard<'_, NoticedProblems> {
        // No critical section can leave the data inconsistent.
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_job_is_in_trouble_until_it_succeeds() {
        let troubles = JobFailures::default();
        troubles.record_failure(ServerJob::Upstream, "refused");
        troubles.record_failure(ServerJob::Upstream, "no route");
        troubles.record_failure(ServerJob::UpstreamExpiryCheck, "an hour is left");
        let told = |troubles: &JobFailures| -> Vec<String> {
            let told = troubles.list().into_iter();
            told.map(|one| format!("{}: {}", one.id, one.what))
                .collect()
        };
        assert_eq!(
            told(&troubles),
            ["upstream: no route", "upstream-ends: an hour is left"]
        );
        troubles.clear_failure(ServerJob::UpstreamExpiryCheck);
        troubles.record_failure(ServerJob::Backup, "/backups: no room");
        assert_eq!(
            told(&troubles),
            [
                "upstream: no route",
                "backup: the last automatic backup failed: /backups: no room"
            ]
        );
        assert_eq!(troubles.backup_problem(), "/backups: no room");
    }
}
