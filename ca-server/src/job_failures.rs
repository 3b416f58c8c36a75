//! What is wrong with this server, as its jobs notice it.
//!
//! Always: what goes wrong in a job is a trouble until the job succeeds.
//!
//! Not here: how operators hear of it (`health`).

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use mintmark_proto::mintmark::cluster::v1::{OtherPart, Trouble};

/// What a job of the server cannot do at the moment. `mintmark doctor` knows each by its name.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum ServerJob {
    /// Getting a certificate from the upstream authority.
    Upstream,
    /// The upstream certificate expires soon.
    UpstreamExpiryCheck,
    /// Making a backup that was due.
    Backup,
    /// Reading the detection rules of the site.
    DetectionRules,
    /// Showing a certificate that others accept at the bundle endpoint.
    BundleEndpoint,
    /// Showing one to services that read how to verify JWT-SVIDs.
    OpenIdListener,
}

impl ServerJob {
    /// The name in messages.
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

/// What jobs have noticed. A clone shares it.
#[derive(Debug, Clone, Default)]
pub struct JobFailures(Arc<Mutex<NoticedProblems>>);

#[derive(Debug, Default)]
struct NoticedProblems {
    /// Jobs that fail, and why.
    failures: BTreeMap<ServerJob, String>,
    servers_in_other_epochs: Vec<OtherPart>,
}

impl JobFailures {
    pub fn record_failure(&self, job: ServerJob, reason: impl Into<String>) {
        self.lock().failures.insert(job, reason.into());
    }

    /// The job succeeded, or is no longer this server's business.
    pub fn clear_failure(&self, job: ServerJob) {
        self.lock().failures.remove(&job);
    }

    /// All jobs that fail.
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

    /// Why the last backup that was due was not made; empty if it was.
    #[must_use]
    pub fn backup_problem(&self) -> String {
        let why = self.lock().failures.get(&ServerJob::Backup).cloned();
        why.unwrap_or_default()
    }

    /// Servers of this cluster that run in another epoch.
    #[must_use]
    pub fn servers_in_other_epochs(&self) -> Vec<OtherPart> {
        self.lock().servers_in_other_epochs.clone()
    }

    /// Notes which servers run in another epoch. Returns those that it knew before.
    pub fn set_servers_in_other_epochs(&self, servers: Vec<OtherPart>) -> Vec<OtherPart> {
        std::mem::replace(&mut self.lock().servers_in_other_epochs, servers)
    }

    fn lock(&self) -> MutexGuard<'_, NoticedProblems> {
        // Every critical section leaves it whole.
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
