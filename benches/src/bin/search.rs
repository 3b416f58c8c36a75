//! How long it takes to find something in a long audit log, by the index that each server keeps.
//!
//!     cargo run --release -p benches --bin search -- LEAVES

#![allow(
    clippy::print_stdout,
    clippy::unwrap_used,
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "a measuring tool"
)]

use std::path::Path;
use std::sync::Arc;
use std::time::Instant;

use benches::sample_log::{
    FIRST_LEAF_MS, LEAF_INTERVAL_MS, SampleLeafStore, is_complete, leaf_serial, sample_leaf,
};
use benches::table::{format_ms, percentile, print_row};
use futures_util::TryStreamExt as _;
use mintmark_audit::search::{LEAVES_PER_SEGMENT, SearchIndex};
use mintmark_audit::tail::CommittedLeaves;
use mintmark_consensus::store::leaves::LeafStore;
use mintmark_proto::mintmark::audit::v1::SearchRequest;
use mintmark_runtime::Host;
use mintmark_runtime::disk::Disk;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

const CHUNK: u64 = 10_000;
const ROUNDS: u64 = 50;

#[tokio::main]
async fn main() {
    let count: u64 = std::env::args().nth(1).unwrap().parse().unwrap();
    let (disk, folder) = (Host::os().disk, tempfile::tempdir().unwrap());
    let store = LeafStore::open(Arc::clone(&disk), &folder.path().join("leaves.redb")).unwrap();
    store.enable_compact_layout();
    for first in (0..count).step_by(usize::try_from(CHUNK).unwrap()) {
        let leaves = (first..count.min(first + CHUNK)).map(sample_leaf).collect();
        store.append(first, leaves).await.unwrap();
    }
    store.flush().await.unwrap();

    println!("| What | Figure |\n|--|--|");
    let began = Instant::now();
    let folder: &Path = folder.path();
    let (index, keeping) = open(&disk, store, folder).await;
    print_row(
        &format!("index {count} leaves"),
        &format_ms(began.elapsed()),
    );
    let bytes = std::fs::metadata(folder.join("search.redb")).unwrap().len();
    print_row("its size", &format!("{} MB", bytes / 1_000_000));

    let time = |index: u64| FIRST_LEAF_MS + i64::try_from(index).unwrap() * LEAF_INTERVAL_MS;
    let service = |round: u64| format!("spiffe://example.org/service/{}", round * 7);
    let about = |round| SearchRequest {
        spiffe_id: service(round),
        ..SearchRequest::default()
    };
    measure("everything about one identity", &index, about).await;
    let issued = |round| SearchRequest {
        actions: vec!["x509.issue".into()],
        ..about(round)
    };
    measure("SVIDs issued to one identity", &index, issued).await;
    let held = |round| SearchRequest {
        held_at_ms: time(count / ROUNDS * round) + 1,
        ..about(round)
    };
    measure("who held one identity at some time", &index, held).await;
    let certificate = |round| SearchRequest {
        serial: leaf_serial(count / ROUNDS * round),
        ..SearchRequest::default()
    };
    measure("one serial number", &index, certificate).await;
    let nobody = |round| SearchRequest {
        actions: vec!["entry.delete".into()],
        actor: format!("spiffe://example.org/nobody/{round}"),
        ..SearchRequest::default()
    };
    measure("something that never happened", &index, nobody).await;
    // As after a crash: nothing is closed.
    let copy = tempfile::tempdir().unwrap();
    for name in ["leaves.redb", "search.redb"] {
        std::fs::copy(folder.join(name), copy.path().join(name)).unwrap();
    }
    keeping.abort();
    let began = Instant::now();
    let store = LeafStore::open(Arc::clone(&disk), &copy.path().join("leaves.redb")).unwrap();
    open(&disk, store, copy.path()).await.1.abort();
    print_row("starting again after a crash", &format_ms(began.elapsed()));
}

/// The index of the leaves in a folder, once it has them all.
async fn open(
    disk: &Arc<dyn Disk>,
    store: LeafStore,
    folder: &Path,
) -> (SearchIndex, JoinHandle<()>) {
    let root = [0; 32];
    let leaves: Arc<dyn CommittedLeaves> = Arc::new(SampleLeafStore { store, root });
    let opened = SearchIndex::open_in(Arc::clone(disk), leaves, folder, LEAVES_PER_SEGMENT).await;
    let (index, keeper) = opened.unwrap();
    let keeping = tokio::spawn(keeper.run(CancellationToken::new()));
    // It answers once it has them all.
    while !is_complete(&index).await {}
    (index, keeping)
}

async fn measure(what: &str, index: &SearchIndex, asked: impl Fn(u64) -> SearchRequest) {
    let mut took = Vec::new();
    let mut most = 0;
    for round in 0..ROUNDS {
        let began = Instant::now();
        let found = index.find(asked(round).into(), false);
        let found: Vec<_> = found.try_collect().await.unwrap();
        took.push(began.elapsed());
        most = most.max(found.len());
    }
    let (median, worst) = (percentile(&mut took, 50.0), percentile(&mut took, 100.0));
    let figure = format!(
        "p50 {}, longest {}, up to {most} leaves",
        format_ms(median),
        format_ms(worst)
    );
    print_row(what, &figure);
}
