//! Commands that the cluster's format does not allow yet.

use mintmark_proto::mintmark::raft::v1 as pb;

use super::harness::{Cluster, admin};
use super::state::{NEEDS_FORMAT_2, RAISES_FORMAT, add};
use crate::{FormatTooOld, ProposeError};

const REFUSAL: FormatTooOld = FormatTooOld {
    current: 1,
    needed: 2,
};

#[tokio::test(start_paused = true)]
async fn no_member_lets_a_premature_command_reach_the_log() {
    let cluster = Cluster::of(3).await;
    cluster.settled().await;
    let last_index = cluster.leader().consensus.last_log_index();
    for via in 1..=3 {
        let refused = cluster.propose(via, NEEDS_FORMAT_2).await;
        assert_eq!(refused.map(drop), Err(ProposeError::Format(REFUSAL)));
    }
    assert_eq!(cluster.leader().consensus.last_log_index(), last_index);
}

#[tokio::test(start_paused = true)]
async fn the_leader_refuses_a_premature_command_that_an_older_follower_forwards() {
    let cluster = Cluster::of(3).await;
    let follower = &cluster.nodes[&cluster.follower().await].consensus;
    let last_index = cluster.leader().consensus.last_log_index();
    let proposer = follower.unchecked_proposer();
    let proposed = proposer.propose(add(NEEDS_FORMAT_2), admin(), None).await;
    let result = proposed.unwrap().result;
    assert_eq!(result.refusal(), pb::Refusal::Format);
    assert_eq!(result.detail, REFUSAL.to_string());
    assert_eq!(cluster.leader().consensus.last_log_index(), last_index);
}

#[tokio::test(start_paused = true)]
async fn a_follower_that_has_missed_the_new_format_catches_up_instead_of_refusing() {
    let cluster = Cluster::of(3).await;
    let (leader, follower) = (cluster.settled().await, cluster.follower().await);
    cluster.cut(follower);
    cluster.propose(leader, RAISES_FORMAT).await.unwrap();
    let names = cluster.nodes[&follower]
        .consensus
        .read(|state| state.names.len());
    assert_eq!(names, 0);
    cluster.heal();
    cluster.propose(follower, NEEDS_FORMAT_2).await.unwrap();
    cluster.all_have(&[RAISES_FORMAT, NEEDS_FORMAT_2]).await;
}

#[tokio::test(start_paused = true)]
async fn a_probe_of_the_format_does_not_depend_on_earlier_reports() {
    let mut cluster = Cluster::of(3).await;
    let leader = cluster.leader().consensus.clone();
    let newest = Some(mintmark_state::FORMAT_NEWEST);
    let probe = || leader.probe_common_format_version([1].into());
    assert_eq!(probe().await, newest);
    let with_admitted_server = leader.probe_common_format_version([4].into());
    assert_eq!(with_admitted_server.await, None);

    cluster.stop(3).await;
    assert_eq!(leader.format_version_of(3), newest);
    assert_eq!(probe().await, None);

    tokio::time::sleep(std::time::Duration::from_millis(6_500)).await;
    cluster.start(3).await;
    assert_eq!(leader.format_version_of(3), None);
    assert_eq!(probe().await, newest);
    assert_eq!(leader.format_version_of(3), newest);
}
