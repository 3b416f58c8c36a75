//! Reconciles the Raft membership with the servers in the replicated state.
//!
//! On the leader, this job adds missing servers and updates addresses. It promotes servers, except designated
//! non-voters, once they have caught up and have the audit leaves (docs/design/membership.md). It also removes leaving
//! servers and then deletes their records (`removal`). The job runs periodically and after every change, so a new
//! leader completes any interrupted work.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use mintmark_consensus::{Consensus, RaftRole};
use mintmark_proto::header::VOTERS_MAX;
use mintmark_proto::mintmark::raft::v1::{Actor, ForgetServer, Refusal, command};
use mintmark_runtime::task::Tasks;
use mintmark_runtime::task::periodic::{LoopWaker, PeriodicSchedule};
use mintmark_state::State;

/// Interval between runs when nothing changes.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Minimum delay between runs triggered by changes.
const CHANGE_PAUSE: Duration = Duration::from_millis(50);
/// Retry delay after a failed promotion or removal. Short, since the member may have almost caught up.
const STUCK_PAUSE: Duration = Duration::from_millis(200);

/// One step toward the desired membership.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum MembershipStep {
    /// Add a learner.
    Add(u64, String),
    ChangeAddress(u64, String),
    Promote(u64),
    Remove(u64),
    /// Delete the record of a server that has left the Raft group.
    DeleteServerRecord(u64),
}

/// The membership according to the replicated state.
#[derive(Debug, Default)]
pub struct DesiredMembership {
    /// Servers and their peer addresses.
    pub servers: BTreeMap<u64, String>,
    /// Servers pending removal.
    pub leaving: BTreeSet<u64>,
    /// Servers that stay learners.
    pub non_voters: BTreeSet<u64>,
}

/// The current Raft membership.
#[derive(Debug, Default)]
pub struct CurrentMembership {
    /// Members and their addresses.
    pub members: BTreeMap<u64, String>,
    pub voters: BTreeSet<u64>,
    /// Whether this membership has been applied and can therefore no longer be rolled back.
    pub is_membership_applied: bool,
}

/// Returns the next single step, since Raft allows one membership change at a time. Members that could not be removed
/// or promoted (`stuck_node_ids`) do not block others.
#[must_use]
pub fn next_step(
    desired_membership: &DesiredMembership,
    current_membership: &CurrentMembership,
    stuck_node_ids: &BTreeSet<u64>,
) -> Option<MembershipStep> {
    let mut leaving = desired_membership.leaving.iter();
    let has_left = |node: &&u64| {
        current_membership.is_membership_applied && !current_membership.members.contains_key(node)
    };
    if let Some(node) = leaving.find(has_left) {
        return Some(MembershipStep::DeleteServerRecord(*node));
    }
    let wanted = &desired_membership.servers;
    let mut members = current_membership.members.keys();
    let stranger =
        members.find(|node| !wanted.contains_key(node) && !stuck_node_ids.contains(node));
    // An empty server list means that the cluster is new, and its only member must not be removed.
    if let Some(stranger) = stranger.filter(|_| !wanted.is_empty()) {
        return Some(MembershipStep::Remove(*stranger));
    }
    let missing = wanted
        .iter()
        .find(|(node, _)| !current_membership.members.contains_key(node));
    if let Some((node, address)) = missing {
        return Some(MembershipStep::Add(*node, address.clone()));
    }
    let moved = wanted
        .iter()
        .find(|(node, address)| current_membership.members.get(node) != Some(address));
    if let Some((node, address)) = moved {
        return Some(MembershipStep::ChangeAddress(*node, address.clone()));
    }
    if current_membership.voters.len() >= VOTERS_MAX {
        return None;
    }
    let mut learners = wanted
        .keys()
        .filter(|node| !current_membership.voters.contains(node))
        .filter(|node| !desired_membership.non_voters.contains(node));
    let first = learners.clone().next()?;
    // If all learners are stuck, retry the first one.
    let ready = learners.find(|node| !stuck_node_ids.contains(node));
    Some(MembershipStep::Promote(*ready.unwrap_or(first)))
}

pub fn start_reconciling_members(consensus: Consensus, tasks: &Tasks) {
    let wake = LoopWaker::new();
    let mut schedule =
        PeriodicSchedule::new(CHECK_INTERVAL, wake.clone(), tasks.cancellation_token());
    let (mut status, mut applied) = (consensus.watch_roles(), consensus.watch_changes());
    let changed = async move || {
        tokio::select! {
            seen = status.changed() => seen.is_ok(),
            seen = applied.changed() => seen.is_ok(),
        }
    };
    tasks.spawn(
        "membership wake",
        wake.clone()
            .wake_after_changes(changed, CHANGE_PAUSE, tasks.cancellation_token()),
    );
    tasks.spawn("membership", async move {
        // Members that could not be promoted or removed in this round. A dead member must not block the others, and a
        // removal may have to wait for another member to join.
        let mut stuck = BTreeSet::new();
        while schedule.next().await {
            match take_step(&consensus, &stuck).await {
                Some(MembershipStep::Promote(node) | MembershipStep::Remove(node)) => {
                    // If this member was already stuck, then all members are stuck, so retry them all.
                    if !stuck.insert(node) {
                        stuck.clear();
                    }
                    tokio::time::sleep(STUCK_PAUSE).await;
                    wake.wake();
                }
                _ => stuck.clear(),
            }
        }
    });
}

/// Performs the next step if this server is the leader. Returns the step if it failed.
async fn take_step(consensus: &Consensus, stuck: &BTreeSet<u64>) -> Option<MembershipStep> {
    let status = consensus.watch_status().borrow().clone();
    if status.role != RaftRole::Leader || status.is_joint_consensus {
        return None;
    }
    let wanted = consensus.read(wanted);
    let present = CurrentMembership {
        members: status.members,
        voters: status.voters,
        is_membership_applied: status.is_membership_applied,
    };
    let step = next_step(&wanted, &present, stuck)?;
    let outcome = match &step {
        MembershipStep::Add(node, address) | MembershipStep::ChangeAddress(node, address) => {
            consensus.add_learner(*node, address).await
        }
        MembershipStep::Promote(node) => consensus.promote_learner(*node).await,
        MembershipStep::Remove(node) => consensus.remove_member(*node).await,
        MembershipStep::DeleteServerRecord(node) => return forget(consensus, *node).await,
    };
    match outcome {
        Ok(()) => {
            tracing::info!(?step, "membership changed");
            None
        }
        Err(error) => {
            tracing::debug!(?step, %error, "cannot change the membership yet");
            Some(step)
        }
    }
}

fn wanted(state: &State) -> DesiredMembership {
    let (leaving, staying): (Vec<_>, Vec<_>) = state.servers().partition(|server| server.leaving);
    // A server cannot communicate with peers until its certificate is recorded.
    let ready = staying
        .into_iter()
        .filter(|server| !server.peer_certificate.is_empty());
    let non_voters = state.servers().filter(|server| server.non_voter);
    DesiredMembership {
        non_voters: non_voters.map(|server| server.node_id).collect(),
        servers: ready
            .map(|server| (server.node_id, server.peer_address.clone()))
            .collect(),
        leaving: leaving.into_iter().map(|server| server.node_id).collect(),
    }
}

/// Deletes the record of a server that has left, after which peers reject it.
async fn forget(consensus: &Consensus, node_id: u64) -> Option<MembershipStep> {
    let actor = Actor::server(consensus.node_id());
    let body = command::Body::ForgetServer(ForgetServer { node_id });
    match consensus.propose(body, actor, None).await {
        Ok(proposed) => {
            // Rejected if another leader has already deleted it.
            if proposed.result.refusal() == Refusal::Unspecified {
                tracing::info!(node_id, "a server has left the cluster");
            }
            None
        }
        Err(error) => {
            tracing::debug!(node_id, %error, "cannot delete the record of a removed server yet");
            Some(MembershipStep::DeleteServerRecord(node_id))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn nodes(ids: &[u64]) -> BTreeMap<u64, String> {
        ids.iter().map(|id| (*id, format!("h{id}:1"))).collect()
    }

    fn wanted(servers: &[u64], leaving: &[u64]) -> DesiredMembership {
        DesiredMembership {
            servers: nodes(servers),
            leaving: leaving.iter().copied().collect(),
            non_voters: BTreeSet::new(),
        }
    }

    fn present(members: &[u64], voters: &[u64]) -> CurrentMembership {
        CurrentMembership {
            members: nodes(members),
            voters: voters.iter().copied().collect(),
            is_membership_applied: true,
        }
    }

    fn next(
        desired_membership: &DesiredMembership,
        present: &CurrentMembership,
    ) -> Option<MembershipStep> {
        next_step(desired_membership, present, &BTreeSet::new())
    }

    #[test]
    fn membership_converges_one_step_at_a_time() {
        let add = MembershipStep::Add(2, "h2:1".into());
        let table = [
            (wanted(&[1], &[]), present(&[1], &[1]), None),
            (wanted(&[1, 2], &[]), present(&[1], &[1]), Some(add)),
            (
                wanted(&[1, 2], &[]),
                present(&[1, 2], &[1]),
                Some(MembershipStep::Promote(2)),
            ),
            (wanted(&[1, 2], &[]), present(&[1, 2], &[1, 2]), None),
            (
                wanted(&[1], &[2]),
                present(&[1, 2], &[1, 2]),
                Some(MembershipStep::Remove(2)),
            ),
            (
                wanted(&[1], &[2]),
                present(&[1], &[1]),
                Some(MembershipStep::DeleteServerRecord(2)),
            ),
            (
                wanted(&[1, 3], &[2]),
                present(&[1, 2], &[1, 2]),
                Some(MembershipStep::Remove(2)),
            ),
            (
                wanted(&[1, 3], &[]),
                present(&[1, 2], &[1, 2]),
                Some(MembershipStep::Remove(2)),
            ),
        ];
        for (wanted, present, expected) in table {
            assert_eq!(next(&wanted, &present), expected, "{wanted:?} {present:?}");
        }
    }

    #[test]
    fn a_server_is_forgotten_only_once_its_leaving_is_settled() {
        let mut present = present(&[1], &[1]);
        present.is_membership_applied = false;
        assert_eq!(next(&wanted(&[1], &[2]), &present), None);
    }

    #[test]
    fn a_blocked_removal_delays_no_other_membership_change() {
        let stuck = BTreeSet::from([2]);
        let next = |wanted: &DesiredMembership| {
            next_step(wanted, &present(&[1, 2, 3], &[1, 2, 3]), &stuck)
        };
        assert_eq!(
            next(&wanted(&[1], &[2, 3])),
            Some(MembershipStep::Remove(3))
        );
        let add = MembershipStep::Add(4, "h4:1".into());
        assert_eq!(next(&wanted(&[1, 3, 4], &[2])), Some(add));
        assert_eq!(next(&wanted(&[1, 3], &[2])), None);
    }

    #[test]
    fn a_server_that_moved_is_looked_for_where_it_is_now() {
        let mut wanted = wanted(&[1, 2], &[]);
        wanted.servers.insert(2, "elsewhere:1".to_owned());
        let step = next(&wanted, &present(&[1, 2], &[1, 2]));
        assert_eq!(
            step,
            Some(MembershipStep::ChangeAddress(2, "elsewhere:1".into()))
        );
    }

    #[test]
    fn an_empty_state_takes_nobody_out() {
        assert_eq!(
            next(&DesiredMembership::default(), &present(&[1, 2], &[1, 2])),
            None
        );
    }

    #[test]
    fn a_non_voter_is_added_but_never_promoted() {
        let mut wanted = wanted(&[1, 2, 3], &[]);
        wanted.non_voters.insert(2);
        let add = MembershipStep::Add(2, "h2:1".into());
        assert_eq!(next(&wanted, &present(&[1, 3], &[1])), Some(add));
        let promote = Some(MembershipStep::Promote(3));
        assert_eq!(next(&wanted, &present(&[1, 2, 3], &[1])), promote);
        assert_eq!(next(&wanted, &present(&[1, 2, 3], &[1, 3])), None);
    }

    #[test]
    fn further_servers_stay_learners() {
        let all = [1, 2, 3, 4, 5, 6];
        assert_eq!(next(&wanted(&all, &[]), &present(&all, &all[..5])), None);
    }

    #[test]
    fn a_learner_that_is_not_ready_holds_up_no_other() {
        let (wanted, present) = (wanted(&[1, 2, 3], &[]), present(&[1, 2, 3], &[1]));
        let promoted = |unready: &[u64]| {
            let unready = unready.iter().copied().collect();
            next_step(&wanted, &present, &unready)
        };
        assert_eq!(promoted(&[]), Some(MembershipStep::Promote(2)));
        assert_eq!(promoted(&[2]), Some(MembershipStep::Promote(3)));
        assert_eq!(
            promoted(&[2, 3]),
            Some(MembershipStep::Promote(2)),
            "from the start"
        );
    }
}
