//! Evaluates the conditions that every issuance must pass, without issuing anything.
//!
//! Each check calls the code that an issuance calls, so that a server's health cannot drift from its behaviour.

use mintmark_consensus::ClockState;
use mintmark_proto::issuance::{IssuanceBlocker, IssuanceBlockers};
use mintmark_queries::rotation::ROTATED_KINDS;

use super::release::is_quorum_contact_recent;
use super::{IssueError, StoredAuthority, SvidIssuer, check_cluster_time};
use crate::{KeyringError, VaultError};

impl SvidIssuer {
    /// Returns the reasons why an issuance would fail at this instant, regardless of its subject.
    #[must_use]
    pub fn current_blockers(&self) -> IssuanceBlockers {
        let mut found = IssuanceBlockers::new();
        found.extend(self.commit_blocker());
        let (now, node_id) = (self.host.clock.now(), self.keyring.node_id());
        let (is_held, cluster_time, authorities) = self.consensus.read(|state| {
            let active = ROTATED_KINDS
                .map(|kind| StoredAuthority::in_state(state, kind, false, node_id, now));
            (
                state.issuance_hold().is_some(),
                state.last_command_time(),
                active,
            )
        });
        found.extend(is_held.then_some(IssuanceBlocker::Suspended));
        let clock = self.consensus.check_clock();
        found.extend(match clock {
            ClockState::Unknown => Some(IssuanceBlocker::ClockUnknown),
            ClockState::Skewed(_) => Some(IssuanceBlocker::ClockSkewed),
            ClockState::Good(_) => check_cluster_time(cluster_time, now)
                .is_err()
                .then_some(IssuanceBlocker::ClusterTimeAhead),
        });
        for authority in authorities {
            found.extend(
                match authority.and_then(|stored| stored.open(&self.keyring)) {
                    Ok(_) => None,
                    Err(IssueError::Keyring(KeyringError::Vault(VaultError::Sealed))) => {
                        Some(IssuanceBlocker::Sealed)
                    }
                    Err(IssueError::Keyring(_)) => Some(IssuanceBlocker::KeyUnusable),
                    // A wrong clock makes a valid authority appear expired.
                    Err(_) => clock.is_good().then_some(IssuanceBlocker::NoAuthority),
                },
            );
        }
        found
    }

    /// Returns the reason why this server cannot commit an intent and then sign it.
    fn commit_blocker(&self) -> Option<IssuanceBlocker> {
        let consensus = &self.consensus;
        if consensus.log_conflict().is_some() {
            return Some(IssuanceBlocker::LostCommits);
        }
        if consensus.is_disk_stalled() {
            return Some(IssuanceBlocker::DiskStalled);
        }
        let has_quorum = is_quorum_contact_recent(consensus.time_since_quorum());
        let Some(leader) = consensus.leader().filter(|_| has_quorum) else {
            return Some(IssuanceBlocker::NoQuorum);
        };
        // The leader sends the log over its own connections, but intents are forwarded over ours.
        let is_reachable = consensus.reachable_members().contains(&leader);
        (!is_reachable).then_some(IssuanceBlocker::LeaderUnreachable)
    }
}
