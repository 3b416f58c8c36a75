//! Leaders whose disks were reverted to an earlier copy.

use std::time::Duration;

use futures_util::FutureExt as _;
use mintmark_runtime::testing::disk::DiskImage;
use tokio::time::sleep;

use super::harness::{Cluster, address, status_is};
use crate::{LogConflict, ProposeError};

const SECOND: Duration = Duration::from_secs(1);

/// Checks that every member is suspended but running, and that member 2 still has the lost entry.
async fn assert_member_2_is_kept(cluster: &Cluster) {
    sleep(SECOND * 5).await;
    for node in cluster.nodes.values() {
        let member = &node.consensus;
        let fault = member.wait_for_failure().now_or_never();
        assert!(fault.is_none(), "{member:?}: {fault:?}");
        let conflict = member.log_conflict();
        assert!(
            matches!(conflict, Some(LogConflict { member: 2, .. })),
            "{member:?}: {conflict:?}"
        );
        assert_eq!(member.state_age(), None);
    }
    let (proposed, read) = tokio::join!(
        cluster.propose(1, "refused"),
        cluster.nodes[&1].consensus.read_index()
    );
    assert_eq!(proposed.unwrap_err(), ProposeError::NoLeader);
    read.unwrap_err();
    let names = cluster.nodes[&2]
        .consensus
        .read(|state| state.names.clone());
    assert_eq!(names, ["a", "lost"]);
}

/// Commits an entry, stops member 2, and reverts member 1 to a copy without that entry.
async fn lose_a_commit(cluster: &mut Cluster, copy: &DiskImage) {
    cluster.propose(2, "lost").await.unwrap();
    cluster.stop(2).await;
    cluster.revert(1, copy).await;
}

/// Members 1 and 3 commit `later` entries, and lack one that the stopped member 2 has.
async fn forked(later: usize) -> Cluster {
    let mut cluster = Cluster::of(3).await;
    cluster.propose(1, "a").await.unwrap();
    cluster.all_have(&["a"]).await;
    cluster.stop(3).await;
    let copy = cluster.disks[&1].image();
    lose_a_commit(&mut cluster, &copy).await;
    cluster.start(3).await;
    let leader = cluster.settled().await;
    for _ in 0..later {
        cluster.propose(leader, "later").await.unwrap();
    }
    cluster
}

#[tokio::test(start_paused = true)]
async fn a_majority_that_lacks_a_commit_is_suspended_while_its_holder_runs() {
    for later in [0, 9] {
        let mut cluster = forked(later).await;
        cluster.start(2).await;
        assert_member_2_is_kept(&cluster).await;
        cluster.stop(2).await;
        sleep(SECOND * 15).await;
        cluster.propose(1, "resumed").await.unwrap();
        cluster.start(2).await;
        assert_member_2_is_kept(&cluster).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_snapshot_of_another_history_is_not_installed() {
    let mut cluster = forked(9).await;
    let leader = cluster.leader().consensus.clone();
    leader.create_snapshot().await;
    status_is(&leader, |now| now.snapshot_log_index.is_some()).await;
    leader.purge().await;
    sleep(SECOND).await;
    cluster.start(2).await;
    assert_member_2_is_kept(&cluster).await;
}

#[tokio::test(start_paused = true)]
async fn a_non_voter_survives_the_revert_of_the_only_voter() {
    // After restarts in the lost period, the reverted voter repeats a term, and with it the log IDs.
    for restarts in 0..3 {
        let mut cluster = Cluster::of(1).await;
        cluster.start(2).await;
        let voter = &cluster.leader().consensus;
        voter.add_learner(2, &address(2)).await.unwrap();
        cluster.propose(2, "a").await.unwrap();
        let copy = cluster.disks[&1].image();
        for _ in 0..restarts {
            cluster.stop(1).await;
            cluster.start(1).await;
            sleep(SECOND).await;
        }
        lose_a_commit(&mut cluster, &copy).await;
        cluster.propose(1, "later").await.unwrap();
        cluster.start(2).await;
        assert_member_2_is_kept(&cluster).await;
    }
}

#[tokio::test(start_paused = true)]
async fn deposed_and_restarted_leaders_cause_no_conflict() {
    let mut cluster = Cluster::of(3).await;
    for round in 1..=3 {
        let old = cluster.settled().await;
        cluster.cut(old);
        cluster.propose(old, "abandoned").await.unwrap_err();
        let new = cluster.settled().await;
        cluster.propose(new, "kept").await.unwrap();
        cluster.heal();
        cluster.stop(new).await;
        cluster.start(new).await;
        cluster.all_have(&vec!["kept"; round]).await;
        for node in cluster.nodes.values() {
            assert_eq!(node.consensus.log_conflict(), None);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_leader_survives_a_follower_that_loses_entries_without_a_restart() {
    let mut cluster = Cluster::of(4).await;
    cluster.stop(3).await;
    cluster.stop(4).await;
    tokio::time::timeout(SECOND, cluster.propose(1, "a"))
        .await
        .unwrap_err();
    // A conflicting request makes the follower drop the entry that it has acknowledged.
    let (follower, log) = cluster.nodes[&2].consensus.raft_and_log();
    let mut other = log.last_log_id().unwrap();
    other.leader_id.term += 1;
    let request = openraft::raft::AppendEntriesRequest {
        vote: log.vote().unwrap(),
        prev_log_id: Some(other),
        entries: Vec::new(),
        leader_commit: None,
    };
    follower.append_entries(request).await.unwrap();
    assert_eq!(log.last_log_id().unwrap().index, other.index - 1);
    cluster.propose(1, "b").await.unwrap_err();
    let fault = cluster.nodes[&1]
        .consensus
        .wait_for_failure()
        .now_or_never();
    assert!(fault.is_none(), "{fault:?}");
}
