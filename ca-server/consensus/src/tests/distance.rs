//! Long links, slow disks and failure detection, all with default settings and paused time.

use std::time::Duration;

use mintmark_runtime::testing::disk::{DiskFaults, Latency, SimDisk, WriteSurvival};
use mintmark_runtime::testing::sample_or_exhaustive;
use tokio::time::{Instant, sleep};

use super::harness::{Cluster, has, status_is};
use super::long_link::ROUND_TRIP;
use crate::{NodeId, RaftRole};

const SECOND: Duration = Duration::from_secs(1);
const STALL: Duration = Duration::from_millis(500);

pub fn delay_writes(cluster: &mut Cluster, node: NodeId, delay: Duration) {
    let disk = cluster
        .disks
        .entry(node)
        .or_insert_with(|| SimDisk::new(node));
    disk.set_faults(DiskFaults {
        latency: Some(Latency {
            min: delay,
            max: delay,
        }),
        ..DiskFaults::default()
    });
}

/// Three machines, 300 ms apart with 1 % loss, on which every sync stalls.
fn distant_machines() -> Cluster {
    let mut cluster = Cluster::new();
    cluster.is_distant = true;
    for node in 1..=3 {
        delay_writes(&mut cluster, node, STALL);
    }
    cluster
}

fn terms(cluster: &Cluster) -> Vec<u64> {
    let nodes = cluster.nodes.values();
    nodes
        .map(|node| node.consensus.watch_status().borrow().term)
        .collect()
}

#[tokio::test(start_paused = true)]
async fn distant_servers_with_stalling_disks_join_commit_and_read_in_one_term() {
    let cluster = distant_machines().with(3).await;
    for number in 0..sample_or_exhaustive(9, 60) {
        let via = number % 3 + 1;
        cluster
            .propose(via, &format!("name {number}"))
            .await
            .unwrap();
        let consensus = &cluster.nodes[&via].consensus;
        // The condition for signing.
        let age = consensus.time_since_quorum().unwrap();
        assert!(age <= SECOND, "{age:?} on {via}");
        assert!(consensus.check_clock().is_good());
        consensus.read_index().await.unwrap();
        assert_eq!(consensus.reachable_members().len(), 3);
    }
    let statistics = cluster.nodes[&1].consensus.link_statistics();
    assert!(statistics.round_trips[&2] >= ROUND_TRIP, "{statistics:?}");
    assert!(statistics.log_sync_latency >= Some(STALL), "{statistics:?}");
    sleep(SECOND * sample_or_exhaustive(20, 120)).await;
    assert_eq!(terms(&cluster), [1, 1, 1]);
}

#[tokio::test(start_paused = true)]
async fn a_distant_follower_waits_out_a_retransmission_but_not_a_lost_leader() {
    let mut cluster = Cluster::new();
    cluster.is_distant = true;
    let mut cluster = cluster.with(2).await;
    let follower = cluster.nodes[&2].consensus.clone();
    // Low enough that a single retransmission exceeds it.
    let limit = ROUND_TRIP;
    let is_fresh = || follower.time_since_quorum().is_some_and(|age| age <= limit);
    sleep(SECOND * 3).await;
    let started = Instant::now();
    while !(follower.wait_for_quorum_within(limit).await && is_fresh()) {
        assert!(started.elapsed() < SECOND * 120, "no wait ended in contact");
        sleep(SECOND / 20).await;
    }
    cluster.crash(1, WriteSurvival::Everything).await;
    sleep(SECOND * 3).await;
    let waiting = tokio::time::timeout(SECOND * 5, follower.wait_for_quorum_within(limit));
    waiting.await.unwrap();
    assert!(!is_fresh());
}

#[tokio::test(start_paused = true)]
async fn on_a_lan_a_new_leader_waits_for_its_confirmation_but_not_for_a_lost_quorum() {
    let mut cluster = Cluster::new();
    for node in 1..=3 {
        delay_writes(&mut cluster, node, Duration::from_millis(2));
    }
    let mut cluster = cluster.with(3).await;
    cluster.stop(cluster.settled().await).await;
    let mut survivors = cluster.nodes.values().cycle();
    let leader = loop {
        let consensus = &survivors.next().unwrap().consensus;
        if consensus.role() == RaftRole::Leader {
            break consensus.clone();
        }
        sleep(Duration::from_millis(1)).await;
    };
    let may_sign = || leader.time_since_quorum().is_some_and(|age| age <= SECOND);
    assert_eq!(leader.extend_timeout(Duration::ZERO), Duration::ZERO);
    assert!(!may_sign());
    leader.wait_for_quorum_within(SECOND).await;
    assert!(may_sign());

    cluster.cut(leader.node_id());
    sleep(SECOND * 2).await;
    let waiting = tokio::time::timeout(SECOND, leader.wait_for_quorum_within(SECOND));
    waiting.await.unwrap();
    assert!(!may_sign());
}

#[tokio::test(start_paused = true)]
async fn a_distant_server_joins_from_a_snapshot() {
    let mut cluster = distant_machines();
    cluster.entries_per_snapshot = 20;
    let mut cluster = cluster.with(2).await;
    let names: Vec<String> = (0..50).map(|number| format!("{number:>20000}")).collect();
    for name in &names {
        cluster.propose(1, name).await.unwrap();
    }
    cluster.start(3).await;
    cluster.admit(3).await;
    let joined = &cluster.nodes[&3].consensus;
    has(
        joined,
        &names.iter().map(String::as_str).collect::<Vec<_>>(),
    )
    .await;
    assert_eq!(joined.snapshots_installed(), 1);
    assert_eq!(terms(&cluster), [1, 1, 1]);
}

#[tokio::test(start_paused = true)]
async fn distant_servers_replace_a_failed_leader_in_one_election() {
    let mut cluster = distant_machines().with(3).await;
    cluster.propose(1, "before").await.unwrap();
    cluster.all_have(&["before"]).await;
    cluster.crash(1, WriteSurvival::Everything).await;
    let leader = cluster.settled().await;
    cluster.propose(leader, "after").await.unwrap();
    cluster.all_have(&["before", "after"]).await;
    assert_eq!(terms(&cluster), [2, 2]);
}

#[tokio::test(start_paused = true)]
async fn failover_on_a_lan_takes_less_than_a_second_of_simulated_time() {
    let mut cluster = Cluster::of(3).await;
    for round in 0..sample_or_exhaustive(4, 20) {
        sleep(SECOND * 2 + Duration::from_millis(round * 7)).await;
        let failed = cluster.settled().await;
        cluster.cut(failed);
        let began = Instant::now();
        let leader = loop {
            match cluster.settled().await {
                leader if leader != failed => break leader,
                _ => sleep(Duration::from_millis(1)).await,
            }
        };
        cluster
            .propose(leader, &format!("name {round}"))
            .await
            .unwrap();
        assert!(began.elapsed() < SECOND, "{:?}", began.elapsed());
        cluster.stop(failed).await;
        cluster.heal();
        cluster.start(failed).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_leader_survives_a_slow_sync_and_is_replaced_when_its_disk_hangs() {
    let mut cluster = Cluster::of(3).await;
    delay_writes(&mut cluster, 1, SECOND * 2);
    cluster.propose(2, "slow").await.unwrap();
    assert_eq!(terms(&cluster), [1, 1, 1]);
    delay_writes(&mut cluster, 1, SECOND * 100_000);
    // It is forwarded again, to the next leader.
    cluster.propose(2, "hangs").await.unwrap();
    assert!(matches!(cluster.nodes[&2].consensus.leader(), Some(2 | 3)));
    let age = cluster.nodes[&1].consensus.state_age();
    assert!(age.is_none_or(|age| age > SECOND / 2), "{age:?}");
}

#[tokio::test(start_paused = true)]
async fn a_follower_whose_disk_hangs_becomes_stale_although_heartbeats_arrive() {
    let mut cluster = Cluster::of(3).await;
    sleep(SECOND).await;
    delay_writes(&mut cluster, 3, SECOND * 100_000);
    cluster.propose(1, "missed").await.unwrap();
    sleep(SECOND * 2).await;
    let follower = &cluster.nodes[&3].consensus;
    assert!(follower.time_since_quorum().unwrap() >= SECOND * 2);
    assert_eq!(follower.leader(), Some(1));
}

#[tokio::test(start_paused = true)]
async fn a_leader_whose_followers_cannot_write_loses_its_quorum() {
    let mut cluster = Cluster::of(3).await;
    for node in [2, 3] {
        delay_writes(&mut cluster, node, SECOND * 100_000);
    }
    cluster.propose(1, "never").await.unwrap_err();
    assert!(cluster.nodes[&1].consensus.time_since_quorum().unwrap() > SECOND);
}

#[tokio::test(start_paused = true)]
async fn a_partitioned_follower_reports_no_leader_and_returns_without_an_election() {
    let cluster = Cluster::of(3).await;
    sleep(SECOND).await;
    cluster.cut(3);
    sleep(SECOND * 30).await;
    let follower = &cluster.nodes[&3].consensus;
    assert_eq!(
        (follower.role(), follower.leader()),
        (RaftRole::Candidate, None)
    );
    cluster.heal();
    status_is(follower, |now| now.leader == Some(1)).await;
    cluster.propose(3, "back").await.unwrap();
    assert_eq!(terms(&cluster), [1, 1, 1]);
}

#[tokio::test(start_paused = true)]
async fn a_non_voter_that_is_cut_off_refuses_proposals_instead_of_leaving_their_outcome_unknown() {
    let mut cluster = Cluster::of(1).await;
    cluster.start(2).await;
    let address = super::harness::address(2);
    cluster
        .leader()
        .consensus
        .add_learner(2, &address)
        .await
        .unwrap();
    cluster.propose(2, "a").await.unwrap();
    cluster.cut(2);
    sleep(SECOND * 2).await;
    let refused = cluster.propose(2, "b").await.unwrap_err();
    assert_eq!(refused, crate::ProposeError::NoLeader);
    cluster.heal();
    cluster.propose(2, "c").await.unwrap();
    cluster.all_have(&["a", "c"]).await;
}

#[tokio::test(start_paused = true)]
async fn a_leader_whose_large_packets_are_dropped_is_replaced() {
    let cluster = Cluster::of(3).await;
    cluster.cuts.1.lock().unwrap().insert(1);
    let large = "x".repeat(10_000);
    cluster.propose(1, &large).await.unwrap_err();
    let follower = &cluster.nodes[&2].consensus;
    // Reads make the library send empty requests, which must not keep the leader in place.
    for _ in 0..400 {
        let _ = follower.read_index().await;
        sleep(SECOND / 10).await;
    }
    assert!(matches!(follower.leader(), Some(2 | 3)));
    cluster.propose(2, &large).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn snapshots_for_a_dead_voter_do_not_hide_a_stuck_leader() {
    let mut cluster = Cluster::of(5).await;
    cluster.stop(5).await;
    cluster.propose(1, "a").await.unwrap();
    cluster.propose(1, "b").await.unwrap();
    let leader = cluster.nodes[&1].consensus.clone();
    leader.create_snapshot().await;
    status_is(&leader, |now| now.snapshot_log_index.is_some()).await;
    leader.purge().await;
    sleep(SECOND).await;
    // Connections to the dead voter hang instead of being refused.
    cluster.cuts.2.lock().unwrap().insert(5);
    cluster.cuts.1.lock().unwrap().insert(1);
    cluster.propose(1, &"x".repeat(10_000)).await.unwrap_err();
    status_is(&cluster.nodes[&2].consensus, |now| now.leader > Some(1)).await;
}
