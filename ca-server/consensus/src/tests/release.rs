//! Releasing the oldest audit leaves: reads, disk space, crashes, and members that join or return.

use std::ops::Range;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt as _;
use mintmark_runtime::disk::{Disk as _, MODE_SECRET, OsDisk};
use mintmark_runtime::testing::disk::{SimDisk, WriteSurvival};
use mintmark_runtime::testing::sample_or_exhaustive;

use super::harness::Cluster;
use super::state::RELEASES;
use crate::store::database::{
    ChecksummedDatabase, CommitMode, IndexedTable, NamedTable, PageVerification,
};
use crate::store::leaves::{LeafStore, ReadLeavesError};
use crate::testing::CrashableDisk as _;

const PATH: &str = "/leaves.redb";
const TABLE: IndexedTable = IndexedTable::new("records");

fn open(disk: &SimDisk) -> LeafStore {
    LeafStore::open(Arc::new(disk.clone()), Path::new(PATH)).unwrap()
}

fn leaves(range: Range<u64>) -> Vec<Vec<u8>> {
    range.map(|index| index.to_be_bytes().repeat(100)).collect()
}

async fn write(store: &LeafStore, range: Range<u64>) {
    store.append(range.start, leaves(range)).await.unwrap();
    store.flush().await.unwrap();
}

async fn assert_keeps(store: &LeafStore, range: Range<u64>) {
    let before = store.read(range.start - 1, range.end, usize::MAX).await;
    assert!(
        matches!(before, Err(ReadLeavesError::Released { first_local }) if first_local == range.start)
    );
    let read = store.read(range.start, range.end, usize::MAX).await;
    assert_eq!(read.unwrap(), leaves(range));
    assert!(store.is_complete());
}

#[tokio::test]
async fn released_rows_and_blocks_are_deleted_and_never_stored_or_fetched_again() {
    let store = open(&SimDisk::new(1));
    write(&store, 10..256).await;
    store.enable_compact_layout();
    write(&store, 256..800).await;
    store.release(512);
    store.release(256);
    store.delete_released().await.unwrap();
    write(&store, 500..810).await;
    store.replace(vec![(20, "erased".into())]).await.unwrap();
    for index in [20, 255, 256, 511] {
        store.read_raw(index, index + 1, 1).await.unwrap_err();
    }
    assert_keeps(&store, 512..810).await;
}

#[tokio::test]
async fn a_release_returns_space_and_the_file_then_stays_flat() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("leaves.redb");
    let store = LeafStore::open(Arc::new(OsDisk), &path).unwrap();
    write(&store, 0..4_096).await;
    let before = OsDisk.allocated_bytes(&path).unwrap();
    for end in (4_096..).step_by(256).take(20) {
        write(&store, end..end + 256).await;
        store.release(end - 256);
        let reading = assert_keeps(&store, end - 256..end + 256);
        tokio::join!(store.delete_released(), reading).0.unwrap();
        let now = OsDisk.allocated_bytes(&path).unwrap();
        assert!(now < before / 3, "{now} of {before} bytes at {end}");
    }
}

#[tokio::test]
async fn appending_does_not_wait_for_a_deletion() {
    let folder = tempfile::tempdir().unwrap();
    let store = LeafStore::open(Arc::new(OsDisk), &folder.path().join("leaves.redb")).unwrap();
    write(&store, 0..256).await;
    store.release(256);
    let mut deleting = Box::pin(store.delete_released());
    assert!((&mut deleting).now_or_never().is_none());
    let appending = store.append(256, vec![vec![1]; 20_000]);
    appending.now_or_never().unwrap().unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_crash_at_any_operation_of_deletion_and_compaction_keeps_the_window() {
    let whole = SimDisk::new(1);
    write(&open(&whole), 0..800).await;
    let before = whole.length(Path::new(PATH)).unwrap();
    for operation in (1..).step_by(sample_or_exhaustive(17, 1)) {
        let disk = SimDisk::new(operation);
        disk.set_image(&whole.image());
        let disk = disk.restart();
        let store = open(&disk);
        store.release(768);
        disk.lose_power_in(operation);
        let is_done = store.delete_released().await.is_ok();
        let disk = disk.after_power_cut(WriteSurvival::Scattered);
        drop(store);
        let store = open(&disk);
        store.release(768);
        store.delete_released().await.unwrap();
        assert_keeps(&store, 768..800).await;
        let now = disk.length(Path::new(PATH)).unwrap();
        assert!(now < before / 2, "{now} of {before} bytes at {operation}");
        if is_done {
            assert!(operation > 30);
            break;
        }
    }
}

/// Creates a database with regions of 2 MiB instead of 4 GiB. `redb` has no setting for this, but reads the size from
/// the header when it repairs a file that was not closed.
fn database_with_small_regions(disk: &SimDisk) -> ChecksummedDatabase {
    let open = |path: &str| {
        let (commit, check) = (CommitMode::TwoPhase, PageVerification::WhenRead);
        ChecksummedDatabase::open(disk, Path::new(path), "test", commit, check).unwrap()
    };
    let _template = open("/template");
    let mut file = disk.read(Path::new("/template")).unwrap();
    assert_eq!(
        file[20..24],
        (1_u32 << 20).to_le_bytes(),
        "pages per region"
    );
    file[20..24].copy_from_slice(&512_u32.to_le_bytes());
    disk.write_atomic(Path::new(PATH), &file, MODE_SECRET)
        .unwrap();
    open(PATH)
}

#[test]
fn rewriting_the_records_of_a_large_file_frees_its_last_regions() {
    let disk = SimDisk::new(1);
    let database = Arc::new(database_with_small_regions(&disk));
    let record = [7; 4_000];
    let records = (0..3_000).map(|index| (index, &record[..]));
    database
        .write(|writer| writer.put_all(TABLE, records))
        .unwrap();
    database
        .write(|writer| writer.remove_range(TABLE, 0, 2_400))
        .unwrap();
    database
        .write(|writer| writer.put_named(NamedTable::new("meta"), "name", b""))
        .unwrap();
    let regions = || disk.length(Path::new(PATH)).unwrap() >> 21;
    assert!(regions() >= 5);
    Arc::clone(&database).rewrite_records(regions()).unwrap();
    assert!(regions() <= 2, "{}", regions());
    let mut kept = 2_400..3_000;
    let read = database
        .read()
        .unwrap()
        .range(TABLE, 0, u64::MAX, |index, found| {
            assert_eq!((Some(index), &found[..]), (kept.next(), &record[..]));
            Ok(true)
        });
    assert!(read.is_ok() && kept.is_empty());
}

#[tokio::test(start_paused = true)]
async fn members_that_join_or_return_after_a_release_need_only_the_window() {
    let mut cluster = Cluster::new();
    cluster.entries_per_snapshot = 10;
    let mut cluster = cluster.with(3).await;
    let mut names: Vec<String> = (0..40).map(|number| format!("name {number}")).collect();
    names[15] = RELEASES.to_owned();
    for (index, name) in names.iter().enumerate() {
        if index == 5 {
            cluster.stop(3).await;
        }
        cluster.propose(1, name).await.unwrap();
    }
    cluster.start(3).await;
    cluster.start(4).await;
    cluster.admit(4).await;
    tokio::time::sleep(Duration::from_secs(5)).await;
    cluster.crash(4, WriteSurvival::Nothing).await;
    cluster.start(4).await;
    tokio::time::sleep(Duration::from_secs(5)).await;
    for node in cluster.nodes.values() {
        let read = |range| node.consensus.read_leaves(range, usize::MAX);
        assert_eq!(read(15..40).await.unwrap(), names[15..]);
        let released = read(14..40).await;
        assert!(matches!(
            released,
            Err(ReadLeavesError::Released { first_local: 15 })
        ));
        assert_eq!(node.consensus.missing_leaf_count(), 0);
    }
}
