//! Collects the cluster's status for `GetStatus` and the status page.

use std::collections::BTreeSet;
use std::sync::Arc;

use mintmark_consensus::Consensus;
use mintmark_identity::clock::{Clock, Timestamp};
use mintmark_proto::mintmark::cluster::v1 as wire;
use mintmark_runtime::hardening::open_files_max;
use mintmark_runtime::job_failures::JobFailures;
use mintmark_signer::SealStatus;

use super::responses::{self, LocalStatus};
use crate::cluster::format;
use crate::health;
use crate::health::OtherEpochs;

/// Read-only sources of the status.
#[derive(Debug, Clone)]
pub struct StatusReader {
    pub clock: Arc<dyn Clock>,
    pub consensus: Consensus,
    pub seal: SealStatus,
    pub job_failures: JobFailures,
    pub other_epochs: OtherEpochs,
    /// When this process started.
    pub started_at: Timestamp,
}

impl StatusReader {
    /// Returns the cluster's status as seen by this server.
    #[must_use]
    pub fn status(&self) -> wire::Status {
        self.status_with_unreachable(&BTreeSet::new())
    }

    /// Like [`Self::status`], but takes the set of members that have just failed to respond.
    pub(super) fn status_with_unreachable(&self, unreachable: &BTreeSet<u64>) -> wire::Status {
        let consensus = &self.consensus;
        let healths = consensus.member_health();
        let own = LocalStatus {
            node_id: consensus.node_id(),
            sealed: self.seal.is_sealed(),
            clock: consensus.check_clock(),
            health: wire::Health {
                kek: Some(self.seal.kek_health()),
                ..health::with_current_figures(consensus, healths.own_health())
            },
            health_of_others: healths.other_members_health(),
            now: self.clock.now(),
            reachable_members: &consensus.reachable_members() - unreachable,
            diverged_member_count: consensus.diverged_member_count(),
            common_format_version: format::common_format_version(consensus),
            format_by_server: format::format_of_each_server(consensus),
            backup_problem: self.job_failures.backup_problem(),
            servers_in_other_epochs: self.other_epochs.servers(),
            started_at: self.started_at,
            open_files_max: open_files_max(),
        };
        let raft = consensus.watch_status().borrow().clone();
        consensus.read(|state| responses::cluster_status(state, &raft, &own))
    }
}
