//! Audit leaves that disks give back damaged.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use mintmark_state::erased::{is_lost_leaf_placeholder, stored_hash};
use mintmark_tlog::{Hash, leaf_hash};

use super::cluster::with_leaves_on_disk_of_second;
use super::harness::{Cluster, status_is};
use super::state::RELEASES;
use crate::store::leaves::ReadLeavesError;
use crate::testing::CrashableDisk as _;
use crate::{LeafHashes, NodeId};

#[tokio::test(start_paused = true)]
async fn a_leaf_that_rotted_is_fetched_from_another_member() {
    let names: Vec<String> = (0..30).map(|number| format!("name {number}")).collect();
    let names: Vec<&str> = names.iter().map(String::as_str).collect();
    let mut cluster = with_leaves_on_disk_of_second(&names).await;
    cluster.disks[&2].damage("/data/leaves.redb", "leaves", 7);
    cluster.start(2).await;
    cluster.settled().await;
    let second = &cluster.nodes[&2].consensus;
    let rotten = second.read_leaves(0..30, usize::MAX).await;
    let absent = matches!(
        rotten,
        Err(ReadLeavesError::NotFetchedYet {
            first_unreadable: 7
        })
    );
    assert!(absent, "{rotten:?}");
    tokio::time::sleep(Duration::from_secs(5)).await;
    assert_eq!(second.read_leaves(0..30, usize::MAX).await.unwrap(), names);
}

#[tokio::test(start_paused = true)]
async fn a_lost_leaf_at_the_released_boundary_is_replaced_by_its_hash() {
    let names = ["old", "older", RELEASES, "new"];
    let mut cluster = Cluster::of(1).await;
    for name in names {
        cluster.propose(1, name).await.unwrap();
    }
    tokio::time::sleep(Duration::from_secs(1)).await;
    cluster.stop(1).await;
    for leaf in [1, 2] {
        cluster.disks[&1].damage("/data/leaves.redb", "leaves", leaf);
    }
    cluster.start(1).await;
    let consensus = &cluster.nodes[&1].consensus;
    let hashes = names.map(|name| leaf_hash(name.as_bytes()));
    consensus.set_leaf_hashes(Arc::new(Recorded(hashes.to_vec())));
    consensus.read_leaves(2..4, usize::MAX).await.unwrap_err();
    tokio::time::sleep(Duration::from_secs(70)).await;
    let leaves = consensus.read_leaves(2..4, usize::MAX).await.unwrap();
    assert_eq!(stored_hash(&leaves[0]), hashes[2]);
    assert_eq!(consensus.lost_leaf_count(), 1);
}

/// Hashes that were recorded.
#[derive(Debug)]
struct Recorded(Vec<Hash>);

#[async_trait]
impl LeafHashes for Recorded {
    async fn hashes(&self, leaves: Range<u64>) -> Vec<Hash> {
        let (start, end) = (leaves.start as usize, leaves.end as usize);
        self.0[start..end].to_vec()
    }
}

/// Three members that have thirty leaves on their disks, the names in these, and their hashes.
async fn thirty_leaves() -> (Cluster, Vec<String>, Vec<Hash>) {
    let names: Vec<String> = (0..30).map(|number| format!("name {number}")).collect();
    let texts: Vec<&str> = names.iter().map(String::as_str).collect();
    let hashes = texts.iter().map(|text| leaf_hash(text.as_bytes()));
    let hashes = hashes.collect();
    let mut cluster = with_leaves_on_disk_of_second(&texts).await;
    cluster.start(2).await;
    cluster.settled().await;
    (cluster, names, hashes)
}

#[tokio::test(start_paused = true)]
async fn a_leaf_that_rotted_everywhere_is_replaced_by_its_hash_and_no_other_is() {
    let (mut cluster, names, hashes) = thirty_leaves().await;
    for (node, rotten) in [(2, [7, 9]), (1, [7, 8]), (3, [6, 7])] {
        let consensus = cluster.nodes[&node].consensus.clone();
        consensus.create_snapshot().await;
        status_is(&consensus, |now| now.snapshot_log_index.is_some()).await;
        drop(consensus);
        cluster.stop(node).await;
        for leaf in rotten {
            cluster.disks[&node].damage("/data/leaves.redb", "leaves", leaf);
        }
    }
    for node in 1..=3 {
        cluster.start(node).await;
    }
    cluster.settled().await;
    let all = |node: NodeId| {
        cluster.nodes[&node]
            .consensus
            .read_leaves(0..30, usize::MAX)
    };
    for node in 1..=3 {
        let known = Arc::new(Recorded(hashes.clone()));
        cluster.nodes[&node].consensus.set_leaf_hashes(known);
        assert!(matches!(
            all(node).await,
            Err(ReadLeavesError::NotFetchedYet { .. })
        ));
    }
    tokio::time::sleep(Duration::from_secs(30)).await;
    let absent = all(2).await;
    assert!(
        matches!(
            absent,
            Err(ReadLeavesError::NotFetchedYet {
                first_unreadable: 7
            })
        ),
        "{absent:?}"
    );
    let counts = |cluster: &Cluster| {
        let second = &cluster.nodes[&2].consensus;
        (second.missing_leaf_count() > 0, second.lost_leaf_count())
    };
    assert_eq!(counts(&cluster), (true, 0));
    tokio::time::sleep(Duration::from_secs(60)).await;
    for node in 1..=3 {
        let found = cluster.nodes[&node].consensus.watch_lost_leaves();
        assert_eq!(*found.borrow(), 7..8, "member {node} says so");
        let leaves = all(node).await.unwrap();
        for (index, (leaf, name)) in leaves.iter().zip(&names).enumerate() {
            match index {
                7 => assert_eq!(
                    (is_lost_leaf_placeholder(leaf), stored_hash(leaf)),
                    (true, hashes[7])
                ),
                _ => assert_eq!(leaf, name),
            }
        }
    }
    assert_eq!(counts(&cluster), (false, 1));
    restart_with_rot(&mut cluster, 2, &[]).await;
    assert_eq!(counts(&cluster), (false, 1), "the loss is still reported");
}

#[tokio::test(start_paused = true)]
async fn a_leaf_is_not_given_up_that_a_member_has_and_cannot_verify() {
    let (mut cluster, names, hashes) = thirty_leaves().await;
    // Damage every copy before any is read, or a member could repair its own during an election.
    let damage = [(1, &[7][..]), (3, &[7]), (2, &[5, 7])];
    for (node, rotten) in damage {
        restart_with_undetected_rot(&mut cluster, node, rotten).await;
    }
    for (node, rotten) in damage {
        detect_rot(&cluster, node, rotten).await;
    }
    // The second gets leaf 5 from the others. Then they lose it, too.
    tokio::time::sleep(Duration::from_secs(5)).await;
    for node in [1, 3] {
        restart_with_rot(&mut cluster, node, &[5]).await;
    }
    for node in 1..=3 {
        let known = Arc::new(Recorded(hashes.clone()));
        cluster.nodes[&node].consensus.set_leaf_hashes(known);
    }
    tokio::time::sleep(Duration::from_secs(120)).await;
    for node in 1..=3 {
        let leaves = cluster.nodes[&node]
            .consensus
            .read_leaves(0..30, usize::MAX);
        let leaves = leaves.await.unwrap();
        assert_eq!(leaves[5], names[5], "member {node}");
        assert!(is_lost_leaf_placeholder(&leaves[7]));
    }
}

async fn restart_with_rot(cluster: &mut Cluster, node: NodeId, rotten: &[u64]) {
    restart_with_undetected_rot(cluster, node, rotten).await;
    detect_rot(cluster, node, rotten).await;
}

/// Stops a member that has everything on its disk, damages leaves there, and starts it again.
async fn restart_with_undetected_rot(cluster: &mut Cluster, node: NodeId, rotten: &[u64]) {
    let consensus = cluster.nodes[&node].consensus.clone();
    consensus.create_snapshot().await;
    status_is(&consensus, |now| now.snapshot_log_index.is_some()).await;
    drop(consensus);
    cluster.stop(node).await;
    for leaf in rotten {
        cluster.disks[&node].damage("/data/leaves.redb", "leaves", *leaf);
    }
    cluster.start(node).await;
    cluster.settled().await;
}

/// Corruption is detected on read.
async fn detect_rot(cluster: &Cluster, node: NodeId, rotten: &[u64]) {
    for leaf in rotten {
        let consensus = &cluster.nodes[&node].consensus;
        let read = consensus.read_leaves(*leaf..leaf + 1, usize::MAX);
        assert!(read.await.is_err());
    }
}

#[tokio::test(start_paused = true)]
async fn a_leaf_that_rotted_is_not_given_up_while_a_member_is_silent() {
    let mut cluster = with_leaves_on_disk_of_second(&["one", "two", "three"]).await;
    cluster.disks[&2].damage("/data/leaves.redb", "leaves", 1);
    cluster.stop(1).await;
    cluster.stop(3).await;
    cluster.start(2).await;
    let second = &cluster.nodes[&2].consensus;
    let hashes = ["one", "two", "three"].map(|name| leaf_hash(name.as_bytes()));
    second.set_leaf_hashes(Arc::new(Recorded(hashes.to_vec())));
    let _ = second.read_leaves(0..3, usize::MAX).await;
    tokio::time::sleep(Duration::from_secs(300)).await;
    let absent = second.read_leaves(0..3, usize::MAX).await;
    assert!(
        matches!(
            absent,
            Err(ReadLeavesError::NotFetchedYet {
                first_unreadable: 1
            })
        ),
        "{absent:?}"
    );
}
