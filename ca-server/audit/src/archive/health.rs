//! A server's report on the archive. The leader also learns from these reports about damage that followers find.

use std::collections::BTreeSet;

use mintmark_consensus::Consensus;
use mintmark_identity::clock::Timestamp;
use mintmark_proto::mintmark::cluster::v1::AuditArchiveHealth;
use mintmark_runtime::Host;
use mintmark_state::State;

use super::Archive;
use crate::AuditLog;

impl Archive {
    /// Returns true if an archive is configured or recorded, or if a window is or was in effect.
    pub(super) fn is_relevant(&self, state: &State) -> bool {
        let storage = state.audit_storage();
        let has_window = state
            .settings()
            .is_some_and(|settings| settings.keep_local_seconds != 0);
        self.store.is_some() || has_window || !storage.parts.is_empty() || storage.released > 0
    }

    /// Detects a mistyped path or a missing mount, with which the server creates the archive on its own disk.
    pub(super) async fn check_volume(&self, host: &Host) {
        let Some(directories) = self.directories.clone() else {
            return;
        };
        let (disk, status) = (host.disk.clone(), self.status.clone());
        let check = host.disk.run_blocking(Box::new(move || {
            let [archive, data] = directories
                .each_ref()
                .map(|path| path.ancestors().find(|one| disk.is_volume_root(one)));
            status.lock().leader.is_on_data_volume = archive == data;
        }));
        // The mount may hang.
        let _ = tokio::time::timeout(self.interval, check).await;
    }

    pub(super) fn set_problem(&self, problem: Option<String>, now: Timestamp) {
        let mut status = self.status.lock();
        let since = status.problem.take().map(|(_, since)| since);
        match (&problem, since) {
            (Some(error), None) => tracing::warn!(error, "cannot use the audit archive; retrying"),
            (None, Some(_)) => tracing::info!("the audit archive has recovered"),
            _ => {}
        }
        status.problem = problem.map(|problem| (problem, since.unwrap_or(now)));
    }
}

impl AuditLog {
    /// Returns `None` if this server has neither an archive nor a window.
    #[must_use]
    pub fn archive_health(&self, consensus: &Consensus) -> Option<AuditArchiveHealth> {
        consensus.read(|state| {
            let settings = state
                .settings()
                .filter(|_| self.archive.is_relevant(state))?;
            let (storage, status) = (state.audit_storage(), self.archive.status.lock());
            let mut damaged = status.suspects.clone();
            for object in &storage.damaged {
                if object.accepted {
                    damaged.remove(&object.path)
                } else {
                    damaged.insert(object.path.clone())
                };
            }
            let (problem, since) = status.problem.clone().unzip();
            let leader = status.leader.clone();
            let (foreign_log_until_ms, foreign_log) = leader.foreign_log.unwrap_or_default();
            let lost = storage.damaged.iter().filter(|object| object.accepted);
            Some(AuditArchiveHealth {
                url: self.archive.url.to_string(),
                archived: storage.archived,
                released: storage.released,
                dropped: storage.dropped,
                size: state.audit_size(),
                archived_at_ms: storage.archived_at_ms,
                problem: problem.unwrap_or_default(),
                problem_since_ms: since.map_or(0, Timestamp::unix_millis),
                damaged: damaged.into_iter().collect(),
                release_blocked_by: status.release_blocked_by.clone(),
                keep_local_seconds: settings.keep_local_seconds,
                drop_unarchived: settings.drop_unarchived,
                lost: lost.map(|object| object.path.clone()).collect(),
                deletion_problem: leader.deletion_problem,
                withheld_log: leader.withheld_log,
                foreign_log,
                foreign_log_until_ms,
                is_on_data_volume: leader.is_on_data_volume,
            })
        })
    }

    /// Returns the damaged objects that any server reports, except for accepted losses.
    pub(super) fn reported_damage(&self, consensus: &Consensus) -> BTreeSet<String> {
        let mut paths = BTreeSet::new();
        for report in other_reports(consensus).chain(self.archive_health(consensus)) {
            paths.extend(report.damaged);
        }
        paths
    }
}

pub(super) fn other_reports(consensus: &Consensus) -> impl Iterator<Item = AuditArchiveHealth> {
    let members = consensus.member_health().other_members_health();
    members
        .into_values()
        .filter_map(|health| health.audit_archive)
}
