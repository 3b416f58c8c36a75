//! Which commands the leader delays in order to share a log entry, and for how long.

use std::time::Duration;

use futures_util::future::join_all;
use mintmark_proto::mintmark::raft::v1 as pb;
use tokio::time::{Instant, sleep};

use super::distance::delay_writes;
use super::harness::{Cluster, admin};
use super::state::add;
use crate::testing::CrashableDisk as _;

const MS: Duration = Duration::from_millis(1);
const SYNC: Duration = Duration::from_millis(3);

async fn one_server() -> Cluster {
    let mut cluster = Cluster::new();
    delay_writes(&mut cluster, 1, SYNC);
    let cluster = cluster.with(1).await;
    cluster.propose(1, "first").await.unwrap();
    cluster
}

async fn latency(cluster: &Cluster, body: pb::command::Body) -> Duration {
    let started = Instant::now();
    let proposal = cluster.nodes[&1].consensus.propose(body, admin(), None);
    proposal.await.unwrap();
    started.elapsed()
}

fn issue(count: usize) -> pb::command::Body {
    let intents = vec![pb::Intent::default(); count];
    pb::command::Body::IssueBatch(pb::IssueBatch { intents })
}

#[tokio::test(start_paused = true)]
async fn a_stream_of_enrolments_shares_syncs_and_delays_no_other_command() {
    let cluster = one_server().await;
    let before = cluster.disks[&1].syncs();
    let enrol = async |number: u32| {
        sleep(MS * 2 * number).await;
        let body = pb::command::Body::AttestNode(pb::AttestNode::default());
        latency(&cluster, body).await
    };
    let others = async {
        for _ in 0..6 {
            sleep(MS * 310).await;
            assert!(latency(&cluster, add("ban")).await <= SYNC * 2);
        }
    };
    let (latencies, ()) = tokio::join!(join_all((0..1_000).map(enrol)), others);
    let slowest = latencies.into_iter().max().unwrap();
    assert!(slowest <= MS * 50 + SYNC * 2, "{slowest:?}");
    let syncs = cluster.disks[&1].syncs() - before;
    assert!(syncs < 100, "{syncs}");
}

#[tokio::test(start_paused = true)]
async fn enrolments_that_arrive_in_pairs_form_larger_groups() {
    let cluster = one_server().await;
    let before = cluster.disks[&1].syncs();
    let enrol = async |number: u32| {
        sleep(MS * 15 * (number / 2)).await;
        let body = pb::command::Body::AttestNode(pb::AttestNode::default());
        latency(&cluster, body).await
    };
    join_all((0..400).map(enrol)).await;
    let syncs = cluster.disks[&1].syncs() - before;
    assert!(syncs < 100, "{syncs}");
}

#[tokio::test(start_paused = true)]
async fn neither_a_short_burst_nor_a_lone_caller_is_delayed() {
    let cluster = one_server().await;
    for callers in [8, 1, 5, 2, 1] {
        for took in join_all((0..callers).map(|_| latency(&cluster, issue(1)))).await {
            assert_eq!(took, SYNC, "{callers} callers");
        }
    }
    for count in (1..40).rev() {
        assert_eq!(latency(&cluster, issue(count)).await, SYNC, "{count}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_stream_of_renewals_at_most_triples_the_median_latency() {
    let cluster = one_server().await;
    let renew = async |number: u32| {
        sleep(MS * number).await;
        latency(&cluster, issue(1)).await
    };
    let mut latencies = join_all((0..600).map(renew)).await;
    latencies.sort();
    assert!(latencies[300] <= SYNC * 3, "{:?}", latencies[300]);
}

#[tokio::test(start_paused = true)]
async fn issuance_does_not_wake_the_watchers_of_other_changes() {
    let cluster = one_server().await;
    let consensus = &cluster.nodes[&1].consensus;
    sleep(MS * 100).await;
    let (mut roles, changes) = (consensus.watch_roles(), consensus.watch_changes());
    assert_eq!(roles.borrow_and_update().leader, Some(1));
    latency(&cluster, issue(1)).await;
    assert!(!changes.has_changed().unwrap());
    cluster.propose(1, "a change").await.unwrap();
    assert!(changes.has_changed().unwrap());
    assert!(!roles.has_changed().unwrap());
}
