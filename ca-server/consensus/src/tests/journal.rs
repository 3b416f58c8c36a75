//! The log's journal: its cost, reuse, damage and format gate. `crashes` cuts the power at each of its operations.

use std::path::Path;

use mintmark_proto::mintmark::raft::v1 as pb;
use mintmark_runtime::disk::{Disk as _, MODE_SECRET};
use mintmark_runtime::testing::disk::{SimDisk, WriteSurvival};
use openraft::EntryPayload;
use openraft::storage::{RaftLogStorage as _, RaftLogStorageExt as _};

use super::harness::Cluster;
use super::log::{LOG_PATH, entries_of, entry, open_log};
use super::state::ENABLES_JOURNAL;
use crate::batch::LogBatch;
use crate::log_store::LogStore;
use crate::testing::CrashableDisk as _;
use crate::type_config::{Entry, Vote};

const JOURNAL_PATH: &str = "/log.journal";

fn entries(count: u64) -> Vec<Entry> {
    (0..count).map(|index| entry(1, index)).collect()
}

/// Creates a log with a journal, and appends the entries one at a time.
async fn log_with(entries: &[Entry]) -> (SimDisk, LogStore) {
    let disk = SimDisk::new(1);
    let mut log = open_log(&disk).unwrap();
    log.enable_journal();
    log.save_vote(&Vote::new(1, 1)).await.unwrap();
    for entry in entries {
        log.blocking_append([entry.clone()]).await.unwrap();
    }
    (disk, log)
}

fn open_error(disk: &SimDisk) -> String {
    open_log(disk).map(drop).unwrap_err().to_string()
}

#[tokio::test]
async fn a_small_append_and_its_metadata_take_one_write_and_one_sync() {
    let (disk, mut log) = log_with(&entries(1)).await;
    let (operations, syncs) = (disk.operations().total(), disk.syncs());
    let (committed, memory) = (log.last_log_id(), pb::PeerMemory::default());
    log.save_committed(committed).await.unwrap();
    log.remember_peer(2, memory.clone(), false).await.unwrap();
    log.blocking_append([entry(1, 1)]).await.unwrap();
    assert_eq!(disk.operations().total(), operations + 2);
    assert_eq!(disk.syncs(), syncs + 1);
    let log = open_log(&disk.after_power_cut(WriteSurvival::Nothing)).unwrap();
    assert_eq!(entries_of(&log).await, entries(2));
    assert_eq!(log.last_committed(), committed);
    assert_eq!(log.remembered_peers(), [(2, memory)]);
}

#[tokio::test]
async fn a_full_journal_is_reused() {
    let mut written = entries(60);
    for (entry, length) in written.iter_mut().zip([10, 4090, 30_000].repeat(20)) {
        entry.payload = EntryPayload::Normal(LogBatch::from_encoded(vec![1; length]));
    }
    let (disk, _log) = log_with(&written).await;
    let disk = disk.after_power_cut(WriteSurvival::Nothing);
    assert_eq!(disk.length(Path::new(JOURNAL_PATH)).unwrap(), 512 * 1024);
    assert_eq!(entries_of(&open_log(&disk).unwrap()).await, written);
}

#[tokio::test]
async fn journaled_entries_stay_readable_beyond_the_limit_of_the_cache() {
    let (_disk, mut log) = log_with(&[]).await;
    let written = entries(4400);
    for batch in written.chunks(200) {
        log.blocking_append(batch.to_vec()).await.unwrap();
    }
    assert_eq!(entries_of(&log).await, written);
}

#[tokio::test]
async fn damage_is_reported_unless_it_looks_like_a_torn_last_record() {
    // The length, the checksum and the content.
    for (block, byte) in [(0, 7), (1, 0), (1, 10), (1, 30), (2, 30)] {
        let (disk, _log) = log_with(&entries(3)).await;
        let disk = disk.after_power_cut(WriteSurvival::Nothing);
        assert!(disk.flip_bit(Path::new(JOURNAL_PATH), (block * 4096 + byte) * 8));
        if block == 2 {
            assert_eq!(entries_of(&open_log(&disk).unwrap()).await, entries(2));
        } else {
            let error = open_error(&disk);
            let expected = format!("record block/{block} of log.journal is damaged");
            assert!(error.starts_with(&expected), "{error}");
        }
    }
}

#[tokio::test]
async fn the_journal_is_required_unless_the_log_was_closed() {
    let without_journal = |disk: SimDisk| {
        let disk = disk.after_power_cut(WriteSurvival::Nothing);
        disk.remove_file(Path::new(JOURNAL_PATH)).unwrap();
        disk
    };
    let (disk, _log) = log_with(&entries(3)).await;
    let error = open_error(&without_journal(disk));
    assert_eq!(error, "record block/0 of log.journal is missing");

    let (disk, log) = log_with(&entries(3)).await;
    log.close().await.unwrap();
    let log = open_log(&without_journal(disk)).unwrap();
    assert_eq!(entries_of(&log).await, entries(3));
}

#[tokio::test]
async fn a_zeroed_journal_is_not_taken_for_an_empty_one() {
    let (disk, _log) = log_with(&entries(3)).await;
    let disk = disk.after_power_cut(WriteSurvival::Nothing);
    disk.write_atomic(Path::new(JOURNAL_PATH), &vec![0; 512 * 1024], MODE_SECRET)
        .unwrap();
    let error = open_error(&disk);
    assert!(error.contains("log.journal is damaged"), "{error}");
}

#[tokio::test]
async fn a_database_that_is_older_than_its_journal_is_rejected() {
    let (disk, mut log) = log_with(&entries(3)).await;
    let path = Path::new(LOG_PATH);
    let older = disk.read(path).unwrap();
    log.save_vote(&Vote::new(2, 1)).await.unwrap();
    log.blocking_append([entry(2, 3)]).await.unwrap();
    let disk = disk.after_power_cut(WriteSurvival::Nothing);
    disk.write_atomic(path, &older, MODE_SECRET).unwrap();
    let error = open_error(&disk);
    assert_eq!(error, "record meta/journal of log.redb is missing");
}

#[tokio::test(start_paused = true)]
async fn members_use_a_journal_only_once_the_format_allows_it() {
    let mut cluster = Cluster::of(3).await;
    let names = ["before", ENABLES_JOURNAL, "first", "journaled"];
    for (index, name) in names.iter().enumerate() {
        cluster.propose(1, name).await.unwrap();
        cluster.all_have(&names[..=index]).await;
        for node in 1..=3 {
            let exists = cluster.disks[&node].exists(Path::new("/data/log.journal"));
            assert_eq!(exists.unwrap(), index >= 2, "member {node} after {name}");
        }
    }
    for node in 1..=3 {
        cluster.crash(node, WriteSurvival::Nothing).await;
    }
    for node in 1..=3 {
        cluster.start(node).await;
    }
    cluster.all_have(&names).await;
}
