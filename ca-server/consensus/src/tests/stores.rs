//! Checkpoints and leaves alone: crashes, damage, gaps.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use mintmark_proto::mintmark::raft::v1 as pb;
use mintmark_runtime::disk::Disk as _;
use mintmark_runtime::testing::disk::{DiskOperation, SimDisk, WriteSurvival};
use mintmark_runtime::testing::sample_or_exhaustive;
use mintmark_state::erased::lost_leaf_placeholder;
use mintmark_tlog::leaf_hash;

use crate::store::StoreError;
use crate::store::checkpoint::CheckpointStore;
use crate::store::leaves::{LeafStore, ReadLeavesError};
use crate::store::record::RecordDamage;
use crate::testing::CrashableDisk as _;

const STATE_PATH: &str = "/state.redb";
const LEAVES_PATH: &str = "/leaves.redb";

fn checkpoints(disk: &SimDisk) -> Result<CheckpointStore, StoreError> {
    CheckpointStore::open(Arc::new(disk.clone()), Path::new(STATE_PATH))
}

fn leaves(disk: &SimDisk) -> LeafStore {
    LeafStore::open(Arc::new(disk.clone()), Path::new(LEAVES_PATH)).unwrap()
}

fn head(id: &str) -> pb::CheckpointHead {
    pb::CheckpointHead {
        snapshot_id: id.to_owned(),
        ..Default::default()
    }
}

fn content(byte: u8) -> Bytes {
    // More than two pieces.
    vec![byte; 2_500_000].into()
}

fn leaf(index: u64) -> Vec<u8> {
    format!("leaf {index}").into_bytes()
}

fn leaf_range(start: u64, end: u64) -> Vec<Vec<u8>> {
    (start..end).map(leaf).collect()
}

fn fetched(start: u64, end: u64) -> Vec<Bytes> {
    leaf_range(start, end)
        .into_iter()
        .map(Bytes::from)
        .collect()
}

#[tokio::test(start_paused = true)]
async fn whoever_waits_for_it_is_told_that_the_disk_refused_a_write() {
    let disk = SimDisk::new(1);
    let store = leaves(&disk);
    let waiting = tokio::time::timeout(Duration::from_secs(60), store.wait_for_failure());
    assert!(waiting.await.is_err(), "nothing was refused");
    disk.fail_next(DiskOperation::Sync, None);
    store.append(0, leaf_range(0, 2)).await.unwrap();
    assert!(store.flush().await.is_err());
    assert!(matches!(
        store.wait_for_failure().await,
        StoreError::Io { .. }
    ));
}

#[tokio::test]
async fn a_crash_leaves_the_old_checkpoint_or_the_new_one() {
    for unsynced in [
        WriteSurvival::Nothing,
        WriteSurvival::Subset,
        WriteSurvival::Scattered,
    ] {
        for k in (1..).step_by(sample_or_exhaustive(5, 1)) {
            let context = format!("{unsynced:?}, power cut at operation {k}");
            let disk = SimDisk::new(1);
            let store = checkpoints(&disk).unwrap();
            store.save(head("old"), content(1)).await.unwrap();
            disk.lose_power_in(k);
            let saved = store.save(head("new"), content(2)).await;
            if saved.is_err() {
                let again = store.save(head("again"), content(3)).await;
                assert!(matches!(again, Err(StoreError::Closed { .. })), "{context}");
            }
            drop(store);
            let disk = disk.after_power_cut(unsynced);
            let found = checkpoints(&disk).unwrap().load().await.unwrap().unwrap();
            let expected = match found.head.snapshot_id.as_str() {
                "old" if saved.is_err() => content(1),
                "new" => content(2),
                other => panic!("{context}: {other}"),
            };
            assert!(found.content == expected, "{context}");
            if saved.is_ok() {
                break;
            }
        }
    }
}

#[tokio::test]
async fn a_damaged_checkpoint_is_named() {
    let disk = SimDisk::new(1);
    let store = checkpoints(&disk).unwrap();
    assert!(store.load().await.unwrap().is_none());
    store
        .save(head("x"), vec![7; 1_500_000].into())
        .await
        .unwrap();
    drop(store);
    disk.damage(STATE_PATH, "pieces", 1);
    match checkpoints(&disk).unwrap().load().await {
        Err(StoreError::Damaged { record, damage, .. }) => {
            assert_eq!(
                (record.as_str(), damage),
                ("pieces/1", RecordDamage::ChecksumMismatch)
            );
        }
        other => panic!("{other:?}"),
    }
}

#[tokio::test]
async fn leaves_are_read_from_memory_and_disk_alike() {
    let disk = SimDisk::new(1);
    let store = leaves(&disk);
    store.append(0, leaf_range(0, 50)).await.unwrap();
    store.flush().await.unwrap();
    store.append(50, leaf_range(50, 70)).await.unwrap();
    assert_eq!(
        store.read(0, 70, usize::MAX).await.unwrap(),
        leaf_range(0, 70)
    );
    assert_eq!(
        store.read(45, 55, usize::MAX).await.unwrap(),
        leaf_range(45, 55)
    );
    assert_eq!(store.read(45, 55, 13).await.unwrap(), leaf_range(45, 47));
    assert_eq!(store.read(60, 60, 0).await.unwrap(), Vec::<Bytes>::new());
    drop(store);
    let disk = disk.after_power_cut(WriteSurvival::Nothing);
    let store = leaves(&disk);
    assert_eq!(store.size(), 50, "the rest comes back with the log");
    // The replay brings some again, and must bring the same.
    store.append(40, leaf_range(40, 70)).await.unwrap();
    assert_eq!(
        store.read(0, 70, usize::MAX).await.unwrap(),
        leaf_range(0, 70)
    );
    let differs = store.append(69, vec![b"other".to_vec()]).await;
    assert!(
        matches!(differs, Err(StoreError::LeafDiffers { index: 69 })),
        "{differs:?}"
    );
}

#[tokio::test]
async fn a_replay_brings_the_text_of_a_lost_leaf_back() {
    let store = leaves(&SimDisk::new(1));
    let text = leaf_range(0, 1);
    store.extend_to(1);
    let left = lost_leaf_placeholder(0, 0, leaf_hash(&text[0]));
    store
        .store_fetched(0, vec![left.clone().into()])
        .await
        .unwrap();
    store.accept_fetched(1).await.unwrap();
    assert_eq!(store.read(0, 1, usize::MAX).await.unwrap(), [left]);
    store.append(0, text.clone()).await.unwrap();
    store.flush().await.unwrap();
    assert_eq!(store.read(0, 1, usize::MAX).await.unwrap(), text);
}

#[tokio::test]
async fn fetched_leaves_are_read_only_after_they_were_accepted() {
    let disk = SimDisk::new(1);
    let store = leaves(&disk);
    store.append(0, leaf_range(0, 10)).await.unwrap();
    // A snapshot with 30 leaves, and then two commands.
    store.extend_to(30);
    store.append(30, leaf_range(30, 32)).await.unwrap();
    assert_eq!(store.first_missing_range(), Some((10, 30)));
    let absent = |read: Result<Vec<Bytes>, ReadLeavesError>| match read {
        Err(ReadLeavesError::NotFetchedYet { first_unreadable }) => first_unreadable,
        other => panic!("{other:?}"),
    };
    assert_eq!(absent(store.read(0, 32, usize::MAX).await), 10);
    store.store_fetched(10, fetched(10, 25)).await.unwrap();
    assert_eq!(store.first_missing_range(), Some((25, 30)));
    assert_eq!(
        absent(store.read(0, 32, usize::MAX).await),
        10,
        "not yet accepted"
    );
    store.reject_fetched().await.unwrap();
    assert_eq!(store.first_missing_range(), Some((10, 30)));
    store.store_fetched(10, fetched(10, 30)).await.unwrap();
    drop(store);
    let disk = disk.after_power_cut(WriteSurvival::Nothing);
    let store = leaves(&disk);
    assert_eq!(store.first_missing_range(), None);
    assert!(
        !store.unverified_ranges().is_empty(),
        "a crash accepts nothing"
    );
    store.accept_fetched(32).await.unwrap();
    assert_eq!(
        store.read(0, 30, usize::MAX).await.unwrap(),
        leaf_range(0, 30)
    );
    // A peer never overwrites locally stored leaves.
    store
        .store_fetched(0, vec![Bytes::from_static(b"other")])
        .await
        .unwrap();
    assert_eq!(
        store.read(0, 1, usize::MAX).await.unwrap(),
        leaf_range(0, 1)
    );
}

#[tokio::test]
async fn a_damaged_leaf_is_missing_and_comes_back() {
    let disk = SimDisk::new(1);
    let store = leaves(&disk);
    store.append(0, leaf_range(0, 50)).await.unwrap();
    store.flush().await.unwrap();
    drop(store);
    for index in [7, 8, 30] {
        disk.damage(LEAVES_PATH, "leaves", index);
    }
    let store = leaves(&disk);
    assert_eq!(store.first_missing_range(), None, "nobody has looked yet");
    let read = store.read(0, 50, usize::MAX).await;
    let absent = matches!(
        read,
        Err(ReadLeavesError::NotFetchedYet {
            first_unreadable: 7
        })
    );
    assert!(absent, "{read:?}");
    assert_eq!(store.first_missing_range(), Some((7, 9)));
    let around = store.read(9, 30, usize::MAX).await;
    assert_eq!(around.unwrap(), leaf_range(9, 30), "all others are there");
    // One comes with the log, the others from a peer.
    store.append(8, leaf_range(8, 10)).await.unwrap();
    store.store_fetched(7, fetched(7, 8)).await.unwrap();
    store.store_fetched(30, fetched(30, 31)).await.unwrap();
    assert_eq!(store.first_missing_range(), None);
    store.accept_fetched(50).await.unwrap();
    drop(store);
    let disk = disk.after_power_cut(WriteSurvival::Nothing);
    let whole = leaves(&disk).read(0, 50, usize::MAX).await;
    assert_eq!(whole.unwrap(), leaf_range(0, 50));
}

#[tokio::test]
async fn a_leaf_that_is_damaged_when_the_log_brings_it_again_is_replaced() {
    let disk = SimDisk::new(1);
    let store = leaves(&disk);
    store.append(0, leaf_range(0, 50)).await.unwrap();
    store.flush().await.unwrap();
    drop(store);
    disk.damage(LEAVES_PATH, "leaves", 40);
    let store = leaves(&disk);
    store.append(35, leaf_range(35, 60)).await.unwrap();
    let whole = store.read(0, 60, usize::MAX).await;
    assert_eq!(whole.unwrap(), leaf_range(0, 60));
}

#[tokio::test]
async fn many_waiting_leaves_go_to_disk_by_themselves() {
    let disk = SimDisk::new(1);
    let store = leaves(&disk);
    let before = disk.syncs();
    for batch in 0..100 {
        let start = batch * 256;
        store
            .append(start, leaf_range(start, start + 256))
            .await
            .unwrap();
    }
    let syncs = disk.syncs() - before;
    assert!((1..=10).contains(&syncs), "{syncs} syncs for 25600 leaves");
}

#[tokio::test]
async fn a_checkpoint_is_not_padded_to_twice_its_size() {
    let disk = SimDisk::new(1);
    let store = checkpoints(&disk).unwrap();
    store.save(head("one"), content(1)).await.unwrap();
    drop(store);
    let backend = disk.open_store(Path::new(STATE_PATH)).unwrap();
    let database = redb::Builder::new().create_with_backend(backend).unwrap();
    let stats = database.begin_write().unwrap().stats().unwrap();
    let bytes = stats.allocated_pages() * 4096;
    assert!(bytes < 3_000_000, "{bytes}");
}
