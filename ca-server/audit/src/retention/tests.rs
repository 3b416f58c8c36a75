#![allow(clippy::unwrap_used, clippy::indexing_slicing, reason = "tests")]

use std::sync::atomic::{AtomicU64, Ordering};

use mintmark_proto::mintmark::audit::v1::Issuance;
use mintmark_runtime::testing::disk::SimDisk;
use mintmark_state::erased::is_erased;
use mintmark_tlog::Hash;

use super::*;
use crate::tail::fake::FakeLog;

const SECOND: i64 = 1_000;
const DAY: u64 = 24 * 3_600;

/// A day passes with each leaf; every third is an issuance, a denial, a change.
fn log_of(days: u64) -> Arc<FakeLog> {
    let log = FakeLog::new(0);
    for index in 0..days {
        let decision = if index % 3 == 1 { "denied" } else { "accepted" };
        log.append_leaf(&Leaf {
            version: 1,
            index,
            time_ms: at(index),
            action: "some.event".into(),
            subject: "spiffe://example.org/somebody".into(),
            decision: decision.into(),
            issuance: (index % 3 == 0).then(Issuance::default),
            ..Leaf::default()
        });
    }
    log
}

fn at(days: u64) -> i64 {
    i64::try_from(days * DAY).unwrap() * SECOND + 1
}

async fn retention(
    log: &Arc<FakeLog>,
    disk: &SimDisk,
    delivery_progress: DeliveryProgress,
) -> RetentionJob {
    let leaves: Arc<dyn CommittedLeaves> = Arc::<FakeLog>::clone(log);
    let disk: Arc<dyn Disk> = Arc::new(disk.clone());
    let folder = Path::new("/");
    let (search, keeper) = SearchIndex::open_in(Arc::clone(&disk), Arc::clone(&leaves), folder, 4)
        .await
        .unwrap();
    keeper.catch_up_once().await;
    RetentionJob {
        leaves,
        search,
        delivery_progress,
        disk,
        folder: folder.to_owned(),
    }
}

/// No other server needs anything.
const ALL: u64 = u64::MAX;

async fn erased(log: &FakeLog) -> Vec<u64> {
    let size = log.head().size;
    let leaves = log.read(0, size, usize::MAX).await.unwrap();
    let erased = (0..).zip(&leaves).filter(|(_, leaf)| is_erased(leaf));
    erased.map(|(index, _)| index).collect()
}

fn root(log: &FakeLog) -> Hash {
    log.head().root
}

#[tokio::test]
async fn each_class_goes_after_its_own_time_and_the_tree_stays() {
    let (log, disk) = (log_of(12), SimDisk::new(1));
    let before = root(&log);
    let settings = Settings {
        keep_issuances_seconds: 8 * DAY,
        keep_denials_seconds: 3 * DAY,
        ..Settings::default()
    };
    let retention = retention(&log, &disk, DeliveryProgress::default()).await;
    assert_eq!(
        retention.erase(&settings, at(11), ALL).await.unwrap().count,
        4
    );
    assert_eq!(erased(&log).await, [0, 1, 4, 7]);
    assert_eq!(
        retention.erase(&settings, at(11), ALL).await.unwrap().count,
        0,
        "nothing is left to do"
    );
    assert_eq!(
        retention.erase(&settings, at(12), ALL).await.unwrap().count,
        1
    );
    assert_eq!(erased(&log).await, [0, 1, 3, 4, 7]);
    assert_eq!(root(&log), before);
}

#[tokio::test]
async fn what_a_sink_or_another_server_lacks_is_kept() {
    let (log, disk) = (log_of(12), SimDisk::new(1));
    let settings = Settings {
        keep_issuances_seconds: DAY,
        keep_denials_seconds: DAY,
        keep_changes_seconds: DAY,
        ..Settings::default()
    };
    let next = Arc::new(AtomicU64::new(0));
    let delivery_progress = DeliveryProgress::for_single_sink(&next);
    let retention = retention(&log, &disk, delivery_progress).await;
    assert_eq!(
        retention.erase(&settings, at(20), ALL).await.unwrap().count,
        0
    );
    next.store(5, Ordering::Relaxed);
    retention.erase(&settings, at(20), ALL).await.unwrap();
    assert_eq!(erased(&log).await, [0, 1, 2, 3, 4]);
    next.store(12, Ordering::Relaxed);
    let waiting = retention.erase(&settings, at(20), 7).await.unwrap();
    assert_eq!((waiting.count, waiting.is_blocked_by_peers), (2, true));
}

#[tokio::test]
async fn who_was_erased_is_found_no_more() {
    use futures_util::TryStreamExt as _;
    use mintmark_proto::mintmark::audit::v1::SearchRequest;

    let (log, disk) = (log_of(12), SimDisk::new(1));
    let settings = Settings {
        keep_changes_seconds: 2 * DAY,
        keep_issuances_seconds: 2 * DAY,
        ..Settings::default()
    };
    let retention = retention(&log, &disk, DeliveryProgress::default()).await;
    retention.erase(&settings, at(11), ALL).await.unwrap();
    let about = |spiffe_id: &str, action: &str| SearchRequest {
        spiffe_id: spiffe_id.into(),
        actions: (!action.is_empty())
            .then(|| action.to_owned())
            .into_iter()
            .collect(),
        ..SearchRequest::default()
    };
    let found = async |asked: SearchRequest| {
        let found: Vec<_> = retention
            .search
            .find(asked.into(), false)
            .try_collect()
            .await
            .unwrap();
        found
            .into_iter()
            .map(|one| one.leaf.index)
            .collect::<Vec<u64>>()
    };
    assert_eq!(
        found(about("spiffe://example.org/somebody", "")).await,
        [1, 4, 7, 9, 10, 11]
    );
    assert_eq!(
        found(about("", "some.event")).await.len(),
        12,
        "what happened is still counted"
    );
}

#[tokio::test]
async fn how_far_it_is_is_read_as_it_was_noted() {
    let retention = retention(&log_of(1), &SimDisk::new(1), DeliveryProgress::default()).await;
    let earlier = br#"{"issuances":5}"#;
    let path = retention.path();
    let written = retention.disk.write_atomic(&path, earlier, MODE_SECRET);
    written.unwrap();
    let mut progress = retention.progress();
    assert_eq!(progress.next, [(RetentionClass::Issuances, 5)].into());
    progress.still_indexed.insert(RetentionClass::Denials, 3);
    retention.note(&progress).unwrap();
    let read = retention.progress();
    assert_eq!(read.next, progress.next);
    assert_eq!(read.still_indexed, progress.still_indexed);
}

#[tokio::test(start_paused = true)]
async fn erasure_skips_dropped_events_and_keeps_the_record_of_the_drop() {
    let log = log_of(262);
    log.drop_before(256);
    log.append_leaf(&Leaf {
        version: 1,
        index: 262,
        time_ms: at(262),
        action: ACTION_AUDIT_DROP.into(),
        ..Leaf::default()
    });
    let settings = Settings {
        keep_changes_seconds: DAY,
        ..Settings::default()
    };
    let retention = retention(&log, &SimDisk::new(1), DeliveryProgress::default()).await;
    retention.erase(&settings, at(300), ALL).await.unwrap();
    let leaves = log.read(256, 263, usize::MAX).await.unwrap();
    let erased = (256..).zip(&leaves).filter(|(_, leaf)| is_erased(leaf));
    assert!(erased.map(|(index, _)| index).eq([257, 260]));
}
