//! Audit leaves in compressed blocks: size, mixed layouts, erasure, damage and crashes.

use std::ops::Range;
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use mintmark_proto::mintmark::audit::v1::{Issuance, Leaf};
use mintmark_runtime::disk::Disk as _;
use mintmark_runtime::testing::disk::{SimDisk, WriteSurvival};
use mintmark_state::erased::erase_leaf_content;
use mintmark_tlog::leaf_hash;
use prost::Message as _;

use crate::store::leaves::{LeafStore, ReadLeavesError};
use crate::testing::CrashableDisk as _;

const PATH: &str = "/leaves.redb";

fn rows(disk: &SimDisk) -> LeafStore {
    LeafStore::open(Arc::new(disk.clone()), Path::new(PATH)).unwrap()
}

fn blocks(disk: &SimDisk) -> LeafStore {
    let store = rows(disk);
    store.enable_compact_layout();
    store
}

/// An issuance with as much incompressible content as a real one.
fn leaf(index: u64) -> Vec<u8> {
    let random = |field: &str, of: u64| leaf_hash(format!("{field} {of}").as_bytes());
    let time_ms = 1_800_000_000_000 + i64::try_from(index).unwrap() * 100;
    let agent = hex::encode(&random("agent", index % 500)[..16]);
    let leaf = Leaf {
        version: 1,
        index,
        log_index: index + 100,
        time_ms,
        actor: "server/1".into(),
        action: "x509.issue".into(),
        subject: format!("spiffe://example.org/service/{index}"),
        decision: "accepted".into(),
        issuance: Some(Issuance {
            kind: "x509".into(),
            serial: random("serial", index)[..16].to_vec(),
            svid_hash: random("svid", index).to_vec(),
            authority_id: hex::encode(&random("authority", 0)[..20]),
            not_before_ms: time_ms - 10_000,
            not_after_ms: time_ms + 3_600_000,
            spki_sha256: random("key", index).to_vec(),
            entry_id: hex::encode(&random("entry", index)[..16]),
            agent: format!("spiffe://example.org/spire/agent/join_token/{agent}"),
            basis: "entry".into(),
            ..Issuance::default()
        }),
        ..Leaf::default()
    };
    leaf.encode_to_vec()
}

fn leaves(range: Range<u64>) -> Vec<Vec<u8>> {
    range.map(leaf).collect()
}

async fn write(store: &LeafStore, range: Range<u64>) {
    store.append(range.start, leaves(range)).await.unwrap();
    store.flush().await.unwrap();
}

async fn read(store: &LeafStore, range: Range<u64>) -> Vec<Bytes> {
    let read = store.read(range.start, range.end, usize::MAX).await;
    read.unwrap()
}

/// Bytes of the pages that hold leaves. The file's length says little, because it grows by doubling.
fn used_bytes(disk: &SimDisk) -> u64 {
    let backend = disk.open_store(Path::new(PATH)).unwrap();
    let database = redb::Builder::new().create_with_backend(backend).unwrap();
    let stats = database.begin_write().unwrap().stats().unwrap();
    stats.allocated_pages() * stats.page_size() as u64
}

#[tokio::test]
async fn blocks_take_less_than_half_the_space_of_rows_and_erasure_frees_more() {
    const COUNT: u64 = 8_192;
    let (old, new) = (SimDisk::new(1), SimDisk::new(1));
    for start in (0..COUNT).step_by(1_024) {
        write(&rows(&old), start..start + 1_024).await;
        write(&blocks(&new), start..start + 1_024).await;
    }
    let (row, block) = (used_bytes(&old) / COUNT, used_bytes(&new) / COUNT);
    let erased = (0..COUNT).map(|index| (index, erase_leaf_content(&leaf(index)).unwrap().into()));
    blocks(&new).replace(erased.collect()).await.unwrap();
    let erased = used_bytes(&new) / COUNT;
    let sizes = format!("bytes per leaf: {row} in rows, {block} in blocks, {erased} erased");
    assert!(block * 2 < row && block < 200 && erased < 80, "{sizes}");
}

#[tokio::test]
async fn rows_and_blocks_are_read_alike_across_restarts() {
    let disk = SimDisk::new(1);
    write(&rows(&disk), 0..300).await;
    for range in [300..400, 400..1_030, 1_030..1_031] {
        write(&blocks(&disk), range).await;
    }
    let store = blocks(&disk);
    for range in [0..1_031, 255..257, 511..513, 700..701, 1_023..1_025] {
        assert_eq!(read(&store, range.clone()).await, leaves(range));
    }
    assert_eq!(store.read(600, 1_031, 1).await.unwrap(), leaves(600..601));
    // A replay compares its leaves with those in the blocks.
    store.append(500, leaves(500..800)).await.unwrap();
    assert!(store.append(600, leaves(0..1)).await.is_err());
}

#[tokio::test]
async fn erasing_one_leaf_of_a_block_keeps_its_neighbours() {
    let disk = SimDisk::new(1);
    write(&blocks(&disk), 0..512).await;
    let mut expected = leaves(0..512);
    expected[300] = erase_leaf_content(&expected[300]).unwrap();
    let erased = vec![(300, expected[300].clone().into())];
    blocks(&disk).replace(erased).await.unwrap();
    assert_eq!(read(&blocks(&disk), 0..512).await, expected);
}

#[tokio::test]
async fn the_leaves_of_a_damaged_block_are_missing_until_they_are_fetched_again() {
    let disk = SimDisk::new(1);
    write(&blocks(&disk), 0..768).await;
    disk.damage(PATH, "blocks", (1 << 20) + 2);
    let store = blocks(&disk);
    assert!(matches!(
        store.read(0, 768, usize::MAX).await,
        Err(ReadLeavesError::NotFetchedYet {
            first_unreadable: 256
        })
    ));
    assert_eq!(store.first_missing_range(), Some((256, 512)));
    assert_eq!(read(&store, 512..768).await, leaves(512..768));
    for range in [256..300, 300..512] {
        let fetched = leaves(range.clone()).into_iter().map(Bytes::from);
        let stored = store.store_fetched(range.start, fetched.collect());
        stored.await.unwrap();
        store.accept_fetched(range.end).await.unwrap();
        assert_eq!(read(&store, 0..range.end).await, leaves(0..range.end));
    }
    drop(store);
    assert_eq!(read(&blocks(&disk), 0..768).await, leaves(0..768));
}

#[tokio::test]
async fn a_crash_while_rows_become_a_block_loses_no_flushed_leaf() {
    let all = leaves(0..300);
    for unsynced in [WriteSurvival::Nothing, WriteSurvival::Scattered] {
        for operation in 1.. {
            let disk = SimDisk::new(1);
            let store = blocks(&disk);
            store.append(0, all[..100].to_vec()).await.unwrap();
            store.flush().await.unwrap();
            store.append(100, all[100..].to_vec()).await.unwrap();
            disk.lose_power_in(operation);
            let is_flushed = store.flush().await.is_ok();
            drop(store);
            let store = blocks(&disk.after_power_cut(unsynced));
            let size = store.size();
            assert!(size == 300 || size == 100 && !is_flushed, "{operation}");
            let expected = &all[..usize::try_from(size).unwrap()];
            assert_eq!(read(&store, 0..size).await, expected, "{operation}");
            if is_flushed {
                break;
            }
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_hold_delays_the_deletion_of_released_leaves() {
    let store = blocks(&SimDisk::new(1));
    write(&store, 0..300).await;
    let hold = store.hold();
    store.release(256);
    store.wait_until_deletion_due().await;
    store.delete_released().await.unwrap();
    assert_eq!(hold.read(0, 300, usize::MAX).await.unwrap(), leaves(0..300));

    drop(hold);
    store.wait_until_deletion_due().await;
    store.delete_released().await.unwrap();
    assert!(store.read_raw(0, 1, usize::MAX).await.is_err());
}
