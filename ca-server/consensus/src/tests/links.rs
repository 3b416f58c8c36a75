//! Link statistics.

use std::time::Duration;

use super::harness::{Cluster, status_is};

#[tokio::test(start_paused = true)]
async fn the_leader_reports_round_trips_sync_latency_and_lag() {
    let cluster = Cluster::of(3).await;
    tokio::time::sleep(Duration::from_secs(2)).await;
    cluster.cut(3);
    for name in ["a", "b"] {
        cluster.propose(1, name).await.unwrap();
    }
    let leader = &cluster.nodes[&1].consensus;
    status_is(leader, |now| now.applied_log_index == now.last_log_index).await;
    let statistics = leader.link_statistics();
    assert_eq!(statistics.replication_lag, [(2, 0), (3, 2)].into());
    assert!(statistics.round_trips.keys().eq(&[2, 3]));
    assert!(statistics.log_sync_latency.is_some());
    let follower = cluster.nodes[&2].consensus.link_statistics();
    assert!(follower.replication_lag.is_empty());
    assert!(follower.round_trips.keys().eq(&[1, 3]));
}
