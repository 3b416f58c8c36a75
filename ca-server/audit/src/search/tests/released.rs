//! Searches of a log whose first events are archived or dropped.

use mintmark_runtime::disk::OsDisk;

use super::*;

/// Not a multiple of the tile width, so that boundaries fall inside segments.
const SEGMENT: u32 = 200;

fn append_random(log: &FakeLog, entropy: &dyn Entropy, indexes: Range<u64>) -> Vec<Leaf> {
    let leaves = indexes.map(|index| random_leaf(entropy, index));
    leaves.inspect(|leaf| log.append_leaf(leaf)).collect()
}

#[tokio::test]
async fn a_release_changes_no_search_result() {
    for seed in 0..sample_or_exhaustive(3, 60) {
        let entropy = SeededEntropy::new(seed);
        let (disk, log) = (SimDisk::new(seed), FakeLog::new(0));
        log.storage.lock().unwrap().svid_ttl_max_ms = one_of(&entropy, &[0, 400, 400]);
        let width = [SEGMENT, 256, 4_096][(seed % 3) as usize];
        let (mut index, mut updater) = open(&disk, &log, width).await;
        let mut leaves = Vec::new();
        for size in [300, 700, 1_100, 1_500] {
            leaves.extend(append_random(&log, &entropy, leaves.len() as u64..size));
            let boundary = (size / 256 - draw_u64(&entropy) % 2) * 256;
            match draw_u64(&entropy) % 5 {
                0 => log.drop_before(boundary),
                _ => log.release(boundary),
            }
            if one_of(&entropy, &[true, false]) {
                drop((index, updater));
                (index, updater) = open(&disk, &log, width).await;
            }
            let requests = log.archive.requests();
            updater.catch_up().await.unwrap();
            assert_eq!(log.archive.requests(), requests);
            for _ in 0..15 {
                let mut request = random_query(&entropy, size);
                request.local_only = draw_u64(&entropy).is_multiple_of(5);
                let first = if request.local_only {
                    boundary
                } else {
                    log.first_available()
                };
                let query = LeafQuery::from(request.clone());
                let matching = leaves
                    .iter()
                    .filter(|leaf| leaf.index >= first && query.matches(leaf));
                let mut expected: Vec<u64> = matching.map(|leaf| leaf.index).collect();
                let case = format!("seed {seed}, size {size}: {request:?}");
                assert_eq!(found(&index, &request, false).await, expected, "{case}");
                expected.reverse();
                assert_eq!(found(&index, &request, true).await, expected, "{case}");
            }
            let all = found(&index, &SearchRequest::default(), false).await;
            assert!(
                all.into_iter().eq(log.first_available()..size),
                "seed {seed}"
            );
        }
    }
}

#[tokio::test]
async fn a_search_that_is_overtaken_by_a_release_misses_nothing() {
    for from_end in [false, true] {
        let log = FakeLog::new(1_100);
        let (index, mut updater) = open(&SimDisk::new(1), &log, SEGMENT).await;
        updater.catch_up().await.unwrap();
        let mut results = index.find(everything_by("local").into(), from_end).boxed();
        results.try_next().await.unwrap();
        log.release(768);
        updater.catch_up().await.unwrap();
        assert_eq!(results.try_collect::<Vec<_>>().await.unwrap().len(), 1_099);
    }
}

#[tokio::test]
async fn only_searches_that_reach_before_the_window_need_the_archive() {
    let log = FakeLog::new(0);
    let leaves = append_random(&log, &SeededEntropy::new(1), 0..800);
    log.release(512);
    log.storage.lock().unwrap().svid_ttl_max_ms = 400;
    log.archive.set_down(true);
    let (index, mut updater) = open(&SimDisk::new(1), &log, SEGMENT).await;
    updater.catch_up().await.unwrap();
    let mut requests = [(); 3].map(|()| SearchRequest::default());
    requests[0].since_ms = leaves[520].time_ms;
    requests[1].held_at_ms = leaves[700].time_ms;
    requests[2].local_only = true;
    for request in &requests {
        assert!(!found(&index, request, false).await.is_empty());
    }
    assert_eq!(index.first_leaf_since(1, 800).await.unwrap(), 512);
    assert_ne!(index.count_issuances(&[1, 9_000]).await.unwrap(), [0]);
    assert_eq!(log.archive.requests(), 0);

    let mut results: Vec<_> = index.find(LeafQuery::default(), true).collect().await;
    let error = results.pop().unwrap().unwrap_err();
    assert!(matches!(
        error,
        SearchError::Leaves(LeavesError::Archive(_))
    ));
    assert_eq!(results.len(), 800 - 512);
}

#[tokio::test]
async fn a_search_by_time_reads_few_bundles() {
    let log = FakeLog::new(8_200);
    log.release(8_192);
    let (index, mut updater) = open(&SimDisk::new(1), &log, SEGMENT).await;
    updater.catch_up().await.unwrap();
    let request = SearchRequest {
        since_ms: 4_000,
        until_ms: 4_002,
        ..SearchRequest::default()
    };
    assert_eq!(found(&index, &request, false).await, [3_000, 3_001]);
    assert!(log.archive.requests() <= 7, "{}", log.archive.requests());
}

#[tokio::test]
async fn memory_and_start_up_stay_flat_as_the_window_moves() {
    let (disk, log) = (SimDisk::new(1), FakeLog::new(512));
    open(&disk, &log, SEGMENT).await.1.catch_up().await.unwrap();
    for step in 1..=8 {
        log.append(256);
        log.drop_before(step * 256);
        log.take_read_count();
        let (index, mut updater) = open(&disk, &log, SEGMENT).await;
        assert!(index.indexed().summaries.len() <= 3);
        updater.catch_up().await.unwrap();
        assert!(log.take_read_count() <= 256 + u64::from(SEGMENT));
        assert_eq!(
            found(&index, &everything_by("local"), false).await.len(),
            512
        );
    }
}

#[tokio::test]
async fn an_index_that_starts_inside_a_segment_hides_nothing_after_a_restart() {
    let (disk, log) = (SimDisk::new(1), FakeLog::new(500));
    *log.drop_during_read.lock().unwrap() = Some(256);
    open(&disk, &log, SEGMENT).await.1.catch_up().await.unwrap();
    // The restarted server has not replayed the drop yet.
    let (index, mut updater) = open(&disk, &FakeLog::new(500), SEGMENT).await;
    updater.catch_up().await.unwrap();
    assert_eq!(index.covered(), 256..500);
    assert_eq!(
        found(&index, &everything_by("local"), false).await.len(),
        500
    );
}

#[tokio::test]
async fn searches_scan_until_there_is_room_for_the_index() {
    // The simulated disk does not report its free space.
    let (disk, folder) = (Arc::new(OsDisk), tempfile::tempdir().unwrap());
    let log = FakeLog::new(100);
    let opened = SearchIndex::open_in(disk.clone(), log.clone(), folder.path(), SEGMENT).await;
    let (index, mut updater) = opened.unwrap();
    updater.catch_up().await.unwrap();
    log.append(400);
    for (margin_bytes, has_room) in [(u64::MAX, false), (0, true)] {
        updater.margin_bytes = margin_bytes;
        updater.catch_up().await.unwrap();
        remove_index_if_disk_is_full(&*disk, folder.path());
        assert_eq!(
            disk.exists(&folder.path().join(SEARCH_FILE)).unwrap(),
            has_room
        );
        assert_eq!(
            found(&index, &everything_by("local"), true).await.len(),
            500
        );
        assert_eq!(index.count_issuances(&[1, 2]).await.is_ok(), has_room);
    }
}
