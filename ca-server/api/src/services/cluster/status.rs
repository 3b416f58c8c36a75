//! Collects the cluster's status for `GetStatus` and the status page.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use mintmark_consensus::Consensus;
use mintmark_identity::clock::{Clock, Timestamp};
use mintmark_proto::issuance::{IssuanceBlockers, blockers_of};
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
        self.probed_status(&BTreeSet::new(), None)
    }

    /// Returns why each member cannot issue, by node ID. Unlike the full status, this does not scan the agents.
    #[must_use]
    pub fn blockers_by_member(&self) -> BTreeMap<u64, IssuanceBlockers> {
        let own = self.local_status(&BTreeSet::new(), None);
        let raft = self.consensus.watch_status().borrow().clone();
        let status = self
            .consensus
            .read(|state| responses::issuance_status(state, &raft, &own));
        let members = status.members.iter();
        members
            .map(|one| (one.node_id, blockers_of(one, &status)))
            .collect()
    }

    /// Like [`Self::status`], but takes the members that have just failed to respond, and the result of a test commit.
    pub(super) fn probed_status(
        &self,
        unreachable: &BTreeSet<u64>,
        commit_probe: Option<wire::CommitProbe>,
    ) -> wire::Status {
        let own = self.local_status(unreachable, commit_probe);
        let raft = self.consensus.watch_status().borrow().clone();
        self.consensus
            .read(|state| responses::cluster_status(state, &raft, &own))
    }

    fn local_status(
        &self,
        unreachable: &BTreeSet<u64>,
        commit_probe: Option<wire::CommitProbe>,
    ) -> LocalStatus {
        let consensus = &self.consensus;
        let healths = consensus.member_health();
        LocalStatus {
            commit_probe,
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
        }
    }
}
