//! The cost of searches with the archive's index, and its repair.

use super::*;
use crate::search::archived::{IndexWriter, next_segment};

fn writer<'a>(log: &'a FakeLog, entropy: &'a SeededEntropy) -> IndexWriter<'a> {
    IndexWriter {
        store: &log.archive,
        leaves: log,
        entropy,
        log: "1",
    }
}

/// Indexes the archive, and returns the number of new segments.
pub(super) async fn index_archive(log: &FakeLog, width: u64) -> u32 {
    let (entropy, mut count) = (SeededEntropy::new(log.archive.requests()), 0);
    while let Some(events) = next_segment(&log.storage().0, width) {
        let roots = writer(log, &entropy)
            .add_segment(log.storage().0.index, events)
            .await;
        log.storage.lock().unwrap().index = roots.unwrap();
        count += 1;
    }
    count
}

/// Archives one SVID per millisecond. Only the eighth lasts longer than 10 ms.
async fn archive_of(size: u64, width: u64) -> (Arc<FakeLog>, SearchIndex) {
    let log = FakeLog::new(0);
    for index in 0..size {
        let mut leaf = event(index, "x509.issue", "/web");
        leaf.time_ms = i64::try_from(index).unwrap();
        leaf.issuance = Some(Issuance {
            serial: index.to_be_bytes().to_vec(),
            not_after_ms: leaf.time_ms + if index == 7 { 1_000_000 } else { 10 },
            ..Issuance::default()
        });
        log.append_leaf(&leaf);
    }
    log.release(size);
    index_archive(&log, width).await;
    let (index, mut updater) = open(&SimDisk::new(1), &log, LEAVES_PER_SEGMENT).await;
    updater.catch_up().await.unwrap();
    (log, index)
}

fn serial(number: u64) -> SearchRequest {
    SearchRequest {
        serial: number.to_be_bytes().to_vec(),
        ..SearchRequest::default()
    }
}

#[tokio::test]
async fn a_search_reads_under_one_percent_of_the_archive_besides_its_matches() {
    let (log, index) = archive_of(4_096, 4_096).await;
    let before = log.archive.bytes_read();
    assert_eq!(found(&index, &serial(9_999), false).await, [0; 0]);
    assert!(log.archive.bytes_read() - before < log.archive.bytes_stored() / 100);

    let before = log.archive.requests();
    assert_eq!(found(&index, &serial(300), false).await, [300]);
    assert_eq!(log.archive.requests() - before, 3, "node, shard and bundle");

    let before = log.archive.requests();
    let held = SearchRequest {
        spiffe_id: IDS[0].to_owned(),
        held_at_ms: 4_104,
        ..SearchRequest::default()
    };
    assert_eq!(found(&index, &held, false).await, [7, 4_095]);
    assert!(log.archive.requests() - before <= 8);
}

#[tokio::test]
async fn only_the_damaged_part_of_the_index_is_rebuilt_and_expired_roots_are_removed() {
    let (log, index) = archive_of(17 * 256, 256).await;
    let entropy = SeededEntropy::new(0);
    let roots = || log.storage().0.index;
    let second = |path: &String| path.contains("0512-") && path.ends_with("node");
    let mut lost = log.archive.paths().into_iter().find(second).unwrap();
    for segments in [1, 16] {
        log.archive.remove(&lost).unwrap();
        assert_eq!(found(&index, &serial(300), false).await, [300]);
        let mut remaining = roots();
        for object in index.take_damaged_objects() {
            writer(&log, &entropy)
                .discard(&mut remaining, &object)
                .await
                .unwrap();
        }
        log.storage.lock().unwrap().index = remaining;
        assert_eq!(index_archive(&log, 256).await, segments);
        assert_eq!(roots().len(), 2);
        lost = format!("{}/node", roots()[0].directory);
    }
    log.append(256);
    log.release(18 * 256);
    log.storage.lock().unwrap().dropped = 17 * 256;
    assert_eq!((index_archive(&log, 256).await, roots().len()), (1, 1));
}
