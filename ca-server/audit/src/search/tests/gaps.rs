//! Every matching event is found, or a gap covers it.

use mintmark_events::gap::overlaps;
use mintmark_proto::mintmark::audit::v1::ClockReset;
use mintmark_state::erased::erase_leaf_content;

use super::archived::index_archive;
use super::*;

async fn search(
    index: &SearchIndex,
    request: &SearchRequest,
) -> Result<(Vec<u64>, Vec<Gap>), SearchError> {
    let batches = index.find_within(
        &PermittedScopes::everywhere(),
        request.clone().into(),
        request.from_end,
    );
    let (mut found, mut gaps) = (Vec::new(), Vec::new());
    for batch in batches.try_collect::<Vec<_>>().await? {
        found.extend(batch.found.iter().map(|found| found.leaf.index));
        gaps.extend(batch.gaps);
    }
    Ok((found, gaps))
}

/// Returns a log whose clock steps back once, and its leaves.
fn log_with_reset(entropy: &dyn Entropy, size: u64, first: u64) -> (Arc<FakeLog>, Vec<Leaf>) {
    let position = |index| {
        if index < first {
            index
        } else {
            index - first / 2
        }
    };
    let leaves = Vec::from_iter((0..size).map(|index| Leaf {
        index,
        ..random_leaf(entropy, position(index))
    }));
    let log = FakeLog::new(0);
    leaves.iter().for_each(|leaf| log.append_leaf(leaf));
    let [from_ms, to_ms] = [first - 1, first].map(|index| leaves[index as usize].time_ms);
    log.storage.lock().unwrap().clock_resets = vec![ClockReset {
        first,
        from_ms,
        to_ms,
    }];
    (log, leaves)
}

async fn erase(log: &FakeLog, leaves: &[Leaf]) {
    let erased = |leaf: &Leaf| {
        (
            leaf.index,
            erase_leaf_content(&leaf.encode_to_vec()).unwrap().into(),
        )
    };
    log.replace(leaves.iter().map(erased).collect())
        .await
        .unwrap();
}

#[tokio::test]
async fn a_match_is_found_or_in_a_gap_despite_losses_expiry_erasure_and_a_wrong_clock() {
    const SIZE: u64 = 1_600;
    for seed in 0..sample_or_exhaustive(4, 100) {
        let entropy = SeededEntropy::new(seed);
        let draw = |bound| draw_u64(&entropy) % bound;
        let (log, leaves) = log_with_reset(&entropy, SIZE, 20 + draw(SIZE - 20));
        let first_erased = draw(SIZE - 50) as usize;
        erase(&log, &leaves[first_erased..][..50]).await;
        log.release(1_280);
        let (dropped, lost) = (draw(2) * 256, draw(5));
        {
            let mut storage = log.storage.lock().unwrap();
            (storage.dropped, storage.erased_end) = (dropped, SIZE);
            storage.svid_ttl_max_ms = one_of(&entropy, &[0, 400]);
        }
        log.archive.remove(&format!("1/tile/entries/{lost:03}"));
        index_archive(&log, 512).await;
        for path in log
            .archive
            .paths()
            .iter()
            .filter(|path| path.contains("index"))
        {
            match draw(12) {
                0 => log.archive.alter(path),
                1 => drop(log.archive.remove(path)),
                _ => {}
            }
        }
        let (index, mut updater) = open(&SimDisk::new(seed), &log, 100).await;
        updater.catch_up().await.unwrap();
        let is_erased = |at: u64| (first_erased..first_erased + 50).contains(&(at as usize));
        for _ in 0..15 {
            let mut request = random_query(&entropy, SIZE);
            request.from_end = draw(2) == 0;
            let strict = search(&index, &request).await;
            request.report_gaps = true;
            let (found, gaps) = search(&index, &request).await.unwrap();
            let case = format!("seed {seed}: {request:?} {gaps:?}");
            assert!(
                found.is_sorted_by(|a, b| if request.from_end { a > b } else { a < b }),
                "{case}"
            );
            let query = LeafQuery::from(request);
            for leaf in leaves
                .iter()
                .filter(|leaf| query.matches(leaf) && !found.contains(&leaf.index))
            {
                let (at, time) = (leaf.index, leaf.time_ms);
                let covers =
                    |gap: &Gap| (gap.first..gap.end).contains(&at) && overlaps(gap, time..time + 1);
                assert!(gaps.iter().any(covers), "event {at}, {case}");
                // A client that does not understand gaps must get an error.
                assert!(
                    at < dropped || is_erased(at) || at / 256 == lost && strict.is_err(),
                    "event {at}, {case}"
                );
            }
        }
    }
}

#[tokio::test]
async fn a_lost_object_affects_only_searches_of_its_period() {
    let log = FakeLog::new(1_300);
    log.release(1_280);
    log.archive.remove("1/tile/entries/002");
    let (index, mut updater) = open(&SimDisk::new(1), &log, 100).await;
    updater.catch_up().await.unwrap();
    let at = |time_ms| SearchRequest {
        since_ms: time_ms,
        until_ms: time_ms + 1,
        report_gaps: true,
        ..SearchRequest::default()
    };
    assert_eq!(
        search(&index, &at(1_500)).await.unwrap(),
        (vec![500], vec![])
    );
    assert_eq!(
        search(&index, &at(1_800)).await.unwrap(),
        (vec![800], vec![])
    );
    let gap = Gap {
        since_ms: 1_511,
        until_ms: 1_768,
        ..gap_of(GapKind::Unreadable, 512..768)
    };
    assert_eq!(
        search(&index, &at(1_600)).await.unwrap(),
        (vec![], vec![gap])
    );
}

#[tokio::test]
async fn postdated_events_are_reported_and_age_from_the_reset() {
    let (log, leaves) = log_with_reset(&SeededEntropy::new(1), 90, 60);
    let (index, mut updater) = open(&SimDisk::new(1), &log, WIDTH).await;
    updater.catch_up().await.unwrap();
    let until_ms = leaves[63].time_ms;
    assert_eq!(index.first_leaf_since(until_ms, 90).await.unwrap(), 63);
    let request = SearchRequest {
        until_ms,
        report_gaps: true,
        ..SearchRequest::default()
    };
    let (found, gaps) = search(&index, &request).await.unwrap();
    assert!(found.into_iter().eq((0..33).chain(60..63)));
    assert_eq!(
        (gaps[0].kind(), gaps[0].first, gaps[0].end),
        (GapKind::Misdated, 33, 60)
    );
}

#[tokio::test]
async fn a_segment_of_an_older_release_is_scanned_until_it_is_rebuilt() {
    let (log, leaves) = log_with_reset(&SeededEntropy::new(1), 10, 9);
    erase(&log, &leaves[2..4]).await;
    let (index, mut updater) = open(&SimDisk::new(1), &log, WIDTH).await;
    updater.catch_up().await.unwrap();
    index
        .indexed()
        .index_store
        .replace_segment(0, OpenSegment::default())
        .unwrap();
    let request = SearchRequest {
        actor: "nobody".to_owned(),
        report_gaps: true,
        ..SearchRequest::default()
    };
    for is_old in [true, false] {
        let (_, gaps) = search(&index, &request).await.unwrap();
        assert_eq!((gaps[0].first, gaps[0].end), (2, 4));
        assert_eq!(updater.upgrade_next_segment().await.unwrap(), is_old);
    }
    assert!(index.indexes_placeholders(0).await.unwrap());
}
