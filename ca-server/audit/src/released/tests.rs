#![allow(clippy::unwrap_used, reason = "tests")]

use std::path::Path;

use futures_util::TryStreamExt as _;
use mintmark_identity::entropy::{SeededEntropy, draw_u64};
use mintmark_runtime::disk::Disk as _;
use mintmark_runtime::testing::disk::SimDisk;
use mintmark_runtime::testing::sample_or_exhaustive;
use mintmark_state::erased::erase_leaf_content;
use mintmark_tlog::tile::encode_bundle;
use mintmark_tlog::{leaf_hash, verify_inclusion};
use tokio_util::sync::CancellationToken;

use super::*;
use crate::hashes::{HashRecorder, HashStore, HashesError};
use crate::tail::fake::{FakeLog, leaf};
use crate::tail::{LeafChunk, LogReader, TailError, TailRequest};

const FILE: &str = "/hashes.redb";

/// Opens the hash store on `disk`, and brings it up to date.
async fn record(disk: &SimDisk, log: &Arc<FakeLog>) -> Result<HashStore, HashesError> {
    let hashes = HashStore::open(Arc::new(disk.clone()), Path::new(FILE))?;
    HashRecorder::new(log.clone(), hashes.clone())
        .catch_up()
        .await?;
    Ok(hashes.with_released_tiles(Some(log.clone())))
}

async fn tail(
    log: &Arc<FakeLog>,
    hashes: &HashStore,
    request: TailRequest,
) -> Result<Vec<(Bytes, Hash)>, TailError> {
    let reader = LogReader {
        leaves: log.clone(),
        hashes: Some(Arc::new(hashes.clone())),
    };
    let chunks = reader.tail(request, CancellationToken::new())?;
    let pairs = |chunk: LeafChunk| Vec::from_iter(chunk.leaves.into_iter().zip(chunk.leaf_hashes));
    chunks.map_ok(pairs).try_concat().await
}

async fn assert_proven(hashes: &HashStore, index: u64, root: &Hash) {
    let size = hashes.size();
    let proof = hashes.prove_inclusion(index, size).await.unwrap();
    verify_inclusion(&leaf_hash(&leaf(index)), index, size, &proof.hashes, root).unwrap();
}

#[tokio::test]
async fn a_release_changes_no_leaf_tile_or_proof_on_current_lagging_and_new_servers() {
    let whole = FakeLog::new(2_000);
    let expected = record(&SimDisk::new(0), &whole).await.unwrap();
    for seed in 0..sample_or_exhaustive(3, 30) {
        let entropy = SeededEntropy::new(seed);
        let below = |end: u64| draw_u64(&entropy) % end;
        let known = [2_000, below(256), 0][(seed % 3) as usize];
        let (disk, log) = (SimDisk::new(seed), FakeLog::new(known));
        record(&disk, &log).await.unwrap();
        log.append(2_000 - known);
        for tiles in [1 + below(3), 4 + below(4)] {
            log.release(tiles * TILE_WIDTH);
            log.archive.set_down(true);
            let hashes = record(&disk, &log).await.unwrap();
            assert_proven(&hashes, log.first_local(), &whole.head().root).await;
            hashes
                .prove_consistency(log.first_local(), 2_000)
                .await
                .unwrap();
            assert!(
                hashes.tile(0, tiles - 1, 256).await.is_err(),
                "it is still local"
            );
            log.archive.set_down(false);
            for _ in 0..10 {
                let size = 1 + below(2_000);
                let (start, limit) = (below(size), below(1_200));
                let request = TailRequest {
                    start,
                    limit,
                    ..TailRequest::default()
                };
                let width = u16::try_from(1 + start % TILE_WIDTH).unwrap();
                let read = async |log: &Arc<FakeLog>, hashes: &HashStore| {
                    (
                        tail(log, hashes, request).await.unwrap(),
                        hashes.tile(0, start / TILE_WIDTH, width).await.unwrap(),
                        hashes.prove_inclusion(start, size).await.unwrap(),
                        hashes.prove_consistency(start, size).await.unwrap(),
                    )
                };
                let is_same = read(&log, &hashes).await == read(&whole, &expected).await;
                assert!(is_same, "seed {seed}: {request:?} of {size}");
            }
        }
    }
}

#[tokio::test]
async fn releasing_two_levels_of_tiles_shrinks_the_file_and_keeps_proofs() {
    let (disk, log) = (SimDisk::new(1), FakeLog::new(66_000));
    let running = record(&disk, &log).await.unwrap();
    let before = disk.length(Path::new(FILE)).unwrap();
    log.release(65_536);
    HashRecorder::new(log.clone(), running.clone())
        .catch_up()
        .await
        .unwrap();
    let after = disk.length(Path::new(FILE)).unwrap();
    assert!(after < before / 2, "{after} of {before} bytes");
    let root = log.head().root;
    for hashes in [running, record(&SimDisk::new(2), &log).await.unwrap()] {
        for index in [0, 65_535, 65_536] {
            assert_proven(&hashes, index, &root).await;
        }
    }
}

#[tokio::test]
async fn a_power_cut_during_a_release_leaves_a_usable_hash_store() {
    for operation in 1.. {
        let (disk, log) = (SimDisk::new(operation), FakeLog::new(300));
        record(&disk, &log).await.unwrap();
        log.append(220);
        log.release(512);
        let disk = disk.restart();
        disk.cut_power_at_operation(disk.operations().total() + operation);
        let survived = record(&disk, &log).await.is_ok();
        let hashes = record(&disk.restart(), &log).await.unwrap();
        assert_proven(&hashes, 515, &log.head().root).await;
        if survived {
            assert!(operation > 5, "the power was never cut");
            return;
        }
    }
}

#[tokio::test]
async fn an_altered_missing_or_hidden_object_fails_only_the_reads_that_need_it() {
    const BUNDLE: &str = "1/tile/entries/001";
    let log = FakeLog::new(800);
    log.release(768);
    let hashes = record(&SimDisk::new(1), &log).await.unwrap();
    let assert_damaged = async || {
        assert_eq!(log.read(0, 768, usize::MAX).await.unwrap().len(), 256);
        assert_eq!(log.read(512, 768, 1).await.unwrap(), [leaf(512)]);
        let read = tail(&log, &hashes, TailRequest::default()).await;
        let Err(TailError::Leaves(LeavesError::Archive(error))) = read else {
            panic!("{read:?}");
        };
        assert_eq!(error.damaged_path(), Some(BUNDLE));
    };
    log.archive.alter(BUNDLE);
    assert_damaged().await;
    log.archive.remove(BUNDLE);
    assert_damaged().await;
    let hidden = Vec::from_iter((256..512).filter_map(|index| erase_leaf_content(&leaf(index))));
    log.archive
        .put(&format!("{BUNDLE}.erased"), encode_bundle(&hidden).unwrap());
    assert_damaged().await;
    log.archive.alter("1/tile/0/001");
    let proof = hashes.prove_consistency(300, 800).await;
    assert!(matches!(
        proof,
        Err(HashesError::Leaves(LeavesError::Archive(_)))
    ));

    // This uploads the objects again.
    log.release(768);
    let read = tail(&log, &hashes, TailRequest::default()).await;
    assert_eq!(read.unwrap().len(), 800);
}

#[tokio::test]
async fn recording_survives_a_drop_and_readers_learn_where_the_log_starts() {
    let log = FakeLog::new(600);
    *log.drop_during_read.lock().unwrap() = Some(512);
    let hashes = record(&SimDisk::new(1), &log).await.unwrap();
    assert_proven(&hashes, 512, &log.head().root).await;
    let is_dropped = |error: &LeavesError| {
        matches!(
            error,
            LeavesError::Dropped {
                first_available: 512
            }
        )
    };
    let proof = hashes.prove_inclusion(511, 600).await;
    assert!(matches!(proof, Err(HashesError::Leaves(error)) if is_dropped(&error)));
    let mut request = TailRequest {
        start: 511,
        ..TailRequest::default()
    };
    let read = tail(&log, &hashes, request).await;
    assert!(matches!(read, Err(TailError::Leaves(error)) if is_dropped(&error)));
    request.from_end = true;
    assert_eq!(tail(&log, &hashes, request).await.unwrap().len(), 88);
    assert_eq!(log.archive.requests(), 0);
}

#[tokio::test(start_paused = true)]
async fn a_flood_of_untrusted_reads_is_paced_and_then_rejected() {
    let throttle = ArchiveThrottle::default();
    let reads = (0..500).map(|_| async { throttle.admit().await.is_some() });
    let admitted = join_all(reads).await.into_iter().filter(|one| *one).count();
    assert!((70..90).contains(&admitted), "{admitted}");
    assert!(throttle.admit().await.is_some());
}
