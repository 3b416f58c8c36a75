//! Records whether agents are still working through the renewals that a taint requires.
//!
//! Each agent can finish only once per taint, and only servers report a backlog, so an agent's reports cannot keep a
//! rotation waiting.

use mintmark_identity::clock::Timestamp;
use mintmark_identity::spiffe_id::SpiffeId;
use mintmark_proto::mintmark::raft::v1::acknowledge_bundle::Acknowledgement;
use mintmark_proto::mintmark::state::v1::{AuthorityKind, RenewalProgress};

use crate::core::format::FORMAT_RENEWAL_PROGRESS;
use crate::{State, is_pending_or_in_bundle};

impl State {
    /// All times are 0 in formats that do not record them.
    #[must_use]
    pub fn renewal_progress(&self) -> RenewalProgress {
        self.authorities.renewal_progress.unwrap_or_default()
    }

    /// Returns the position of the X.509 taint whose renewals are being recorded.
    #[must_use]
    pub fn tracked_taint(&self) -> Option<u64> {
        self.authorities(AuthorityKind::X509)
            .filter(|one| one.tainted && is_pending_or_in_bundle(one))
            .map(|one| one.tainted_sequence)
            .max()
            .filter(|_| self.format_version() >= FORMAT_RENEWAL_PROGRESS)
    }

    /// Returns true if the agent has not reported the renewals for the taint at this position.
    #[must_use]
    pub fn has_renewals_left(&self, agent: &SpiffeId, taint: u64) -> bool {
        self.agent_record(agent)
            .is_some_and(|node| node.replaced_sequence < taint)
    }

    /// Must be called before the acknowledgement changes the agent's record.
    pub(crate) fn record_renewal_progress(
        &mut self,
        agent: &SpiffeId,
        item: &Acknowledgement,
        now: Timestamp,
    ) {
        let Some(taint) = self
            .tracked_taint()
            .filter(|at| self.has_renewals_left(agent, *at))
        else {
            return;
        };
        // A node that has just joined had nothing to renew.
        let was_running = self.agent_record(agent).is_some_and(|node| node.streams);
        let progress = self.authorities.renewal_progress.get_or_insert_default();
        if item.awaits_capacity {
            progress.backlog_at_ms = now.unix_millis();
        } else if was_running && item.replaced_sequence >= taint {
            progress.completed_at_ms = now.unix_millis();
        }
    }
}
