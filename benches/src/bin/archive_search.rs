//! Counts the requests and bytes that queries read from an audit archive, and fails if one reads 1 % of it.
//!
//!     cargo run --release -p benches --bin archive_search -- 10000000
//!
//! The archive is in memory (about 400 bytes per event), and starts without an index. Servers have released every event,
//! and each query starts with empty caches. The limit assumes ten million events.

#![allow(clippy::print_stdout, clippy::unwrap_used, reason = "a measuring tool")]

use std::collections::BTreeMap;
use std::path::Path;
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use benches::sample_log::{
    FIRST_LEAF_MS, LEAF_INTERVAL_MS, SERVICE_COUNT, leaf_serial, sample_leaf,
};
use bytes::Bytes;
use futures_util::TryStreamExt as _;
use mintmark_archive::layout::checkpoint_path;
use mintmark_archive::testing::MemoryStore;
use mintmark_archive::{ArchivePart, ArchivedLog};
use mintmark_audit::archive::Archive;
use mintmark_audit::released::ReleasedLog;
use mintmark_audit::search::archived::{IndexWriter, next_segment};
use mintmark_audit::search::{LEAVES_PER_SEGMENT, SearchIndex};
use mintmark_audit::tail::{CommittedLeaves, LeavesError, LogHead};
use mintmark_identity::clock::Timestamp;
use mintmark_identity::entropy::SeededEntropy;
use mintmark_proto::mintmark::audit::v1::{Leaf, SearchRequest};
use mintmark_proto::mintmark::state::v1::AuditStorage;
use mintmark_runtime::testing::disk::SimDisk;
use mintmark_tlog::checked_tiles::edge_tiles;
use mintmark_tlog::note::NoteSigner;
use mintmark_tlog::prefix::TreePrefix;
use mintmark_tlog::tile::{TILE_HEIGHT, TILE_WIDTH, TileLevel, encode_bundle, tiles_added};
use mintmark_tlog::{Checkpoint, Frontier, leaf_hash};
use mintmark_verifier::log_source::LogSource;
use mintmark_verifier::logged_svid::LoggedSvid;
use mintmark_verifier::prove::prove_svid;
use prost::Message as _;
use tokio_util::sync::CancellationToken;

const ORIGIN: &str = "example.org/audit/1";
const LIMIT_PERCENT: f64 = 1.0;
/// The TTL of the first SVID. The others last an hour.
const LONG_TTL_MS: i64 = 365 * 86_400_000;

/// The log of a server that has just started, and has no local events.
#[derive(Debug)]
struct ReleasedLeaves {
    reader: ReleasedLog,
    storage: AuditStorage,
}

impl ReleasedLeaves {
    fn new(store: &MemoryStore, storage: &AuditStorage) -> Self {
        let archive = Archive::new(Arc::new(store.clone()), String::new(), Duration::ZERO);
        Self {
            reader: ReleasedLog::new(archive),
            storage: storage.clone(),
        }
    }
}

#[async_trait]
impl CommittedLeaves for ReleasedLeaves {
    fn origin(&self) -> Option<String> {
        Some(ORIGIN.to_owned())
    }

    fn head(&self) -> LogHead {
        LogHead {
            size: self.storage.released,
            root: self.storage().1.root(),
        }
    }

    async fn wait_for_growth(&self, _size: u64) {
        std::future::pending().await
    }

    async fn read(&self, start: u64, end: u64, max: usize) -> Result<Vec<Bytes>, LeavesError> {
        self.reader.read(self, start..end, max).await
    }

    async fn replace(&self, _leaves: Vec<(u64, Bytes)>) -> Result<(), LeavesError> {
        Err(LeavesError::NoArchive)
    }

    fn first_local(&self) -> u64 {
        self.storage.released
    }

    fn storage(&self) -> (AuditStorage, TreePrefix) {
        let prefix = TreePrefix::from_tiles(self.storage.released, &self.storage.edge_tiles);
        (self.storage.clone(), prefix.unwrap())
    }

    fn archive(&self) -> Archive {
        self.reader.archive()
    }
}

fn time_of(index: u64) -> i64 {
    FIRST_LEAF_MS + i64::try_from(index).unwrap() * LEAF_INTERVAL_MS
}

fn event(index: u64) -> Vec<u8> {
    if index > 0 {
        return sample_leaf(index);
    }
    let mut leaf = Leaf::decode(&*sample_leaf(index)).unwrap();
    leaf.issuance.as_mut().unwrap().not_after_ms = leaf.time_ms + LONG_TTL_MS;
    leaf.encode_to_vec()
}

fn write_archive(store: &MemoryStore, size: u64, signer: &NoteSigner) -> AuditStorage {
    let (mut tree, mut open_tiles) = (Frontier::new(), BTreeMap::<u8, Vec<u8>>::new());
    while tree.size() < size {
        let (first, end) = (tree.size(), tree.size() + TILE_WIDTH);
        let leaves = Vec::from_iter((first..end).map(event));
        let nodes = leaves.iter().flat_map(|leaf| tree.push(leaf_hash(leaf)));
        for node in nodes.filter(|node| node.level % TILE_HEIGHT == 0) {
            open_tiles.entry(node.level).or_default().extend(node.hash);
        }
        for tile in tiles_added(first, end).filter(|tile| u64::from(tile.width) == TILE_WIDTH) {
            let content = match tile.level {
                TileLevel::Entries => encode_bundle(&leaves).unwrap(),
                TileLevel::Hashes(_) => open_tiles.remove(&tile.node_range().0).unwrap(),
            };
            store.put(&format!("1/{tile}"), content.into_boxed_slice());
        }
    }
    for (tile, content) in edge_tiles(size).zip(open_tiles.values()) {
        store.put(&format!("1/{tile}"), content.clone());
    }
    let checkpoint = Checkpoint {
        origin: ORIGIN.to_owned(),
        size,
        root: tree.root(),
    };
    store.put(
        &checkpoint_path("1", size),
        signer.sign(&checkpoint.to_text()).unwrap().to_string(),
    );
    store.put("1/log", format!("origin {ORIGIN}\npart 1 0\n"));
    AuditStorage {
        released: size,
        archived: size,
        edge_tiles: open_tiles.into_values().collect(),
        parts: vec![ArchivePart {
            log: "1".to_owned(),
            first: 0,
        }],
        svid_ttl_max_ms: LONG_TTL_MS,
        ..AuditStorage::default()
    }
}

async fn build_index(store: &MemoryStore, storage: &mut AuditStorage) {
    let (leaves, entropy) = (&ReleasedLeaves::new(store, storage), &SeededEntropy::new(1));
    let writer = IndexWriter {
        store,
        leaves,
        entropy,
        log: "1",
    };
    while let Some(events) = next_segment(storage, LEAVES_PER_SEGMENT.into()) {
        storage.index = writer
            .add_segment(storage.index.clone(), events)
            .await
            .unwrap();
    }
}

async fn count_matches(log: ReleasedLeaves, request: SearchRequest) -> usize {
    let opened = SearchIndex::open_in(
        Arc::new(SimDisk::new(1)),
        Arc::new(log),
        Path::new("/"),
        LEAVES_PER_SEGMENT,
    );
    let (index, updater) = opened.await.unwrap();
    tokio::select! {
        () = updater.run(CancellationToken::new()) => unreachable!(),
        found = index.find(request.into(), false).try_collect::<Vec<_>>() => found.unwrap().len(),
    }
}

async fn prove_unlogged_svid(store: &MemoryStore, signer: &NoteSigner, issued_ms: i64) {
    let mut parameters = rcgen::CertificateParams::new(["forged".to_owned()]).unwrap();
    parameters.not_before =
        rcgen::date_time_ymd(1970, 1, 1) + Duration::from_secs(issued_ms.unsigned_abs() / 1000);
    let forged = parameters
        .self_signed(&rcgen::KeyPair::generate().unwrap())
        .unwrap();
    let svid = LoggedSvid::from_certificate(Path::new("forged"), forged.der()).unwrap();
    let log = ArchivedLog::open(Arc::new(store.clone()), Some("1")).await;
    let source = LogSource::Archive(log.unwrap(), String::new());
    let now = Timestamp::from_unix_millis(issued_ms + LONG_TTL_MS);
    let proof = prove_svid(&source, signer.verifier(), &svid, now).await;
    assert_eq!(proof.unwrap_err().code(), mintmark_proto::code::NOT_IN_LOG);
}

/// Returns each query with its number of matches.
fn queries(size: u64) -> [(&'static str, SearchRequest, usize); 5] {
    let base = || SearchRequest {
        report_gaps: true,
        ..SearchRequest::default()
    };
    let serial = |index| SearchRequest {
        serial: leaf_serial(index),
        ..base()
    };
    let held = SearchRequest {
        spiffe_id: "spiffe://example.org/service/0".to_owned(),
        held_at_ms: time_of(size * 3 / 4 / SERVICE_COUNT * SERVICE_COUNT),
        ..base()
    };
    let hour = SearchRequest {
        since_ms: time_of(size / 4),
        until_ms: time_of(size / 4 + 36_000),
        ..base()
    };
    [
        ("An issued serial number", serial(size / 2), 1),
        ("An unknown serial number", serial(size), 0),
        (
            "Denials, of which there are none",
            SearchRequest {
                denied: true,
                ..base()
            },
            0,
        ),
        ("`who-held`, with a one-year SVID", held, 5),
        ("The events of a report on one hour", hour, 36_000),
    ]
}

#[tokio::main]
async fn main() -> ExitCode {
    let size = std::env::args()
        .nth(1)
        .map_or(10_000_000, |size| size.parse::<u64>().unwrap());
    let size = size
        .max(LEAVES_PER_SEGMENT.into())
        .next_multiple_of(TILE_WIDTH);
    let (store, signer) = (
        MemoryStore::default(),
        NoteSigner::from_seed(ORIGIN, &[1; 32]).unwrap(),
    );
    let mut storage = write_archive(&store, size, &signer);
    let (objects, bytes) = (store.paths().len(), store.bytes_stored());
    build_index(&store, &mut storage).await;
    println!("{size} events in {objects} objects of {bytes} bytes");
    println!(
        "The index adds {} objects of {} bytes\n",
        store.paths().len() - objects,
        store.bytes_stored() - bytes
    );
    println!("| Query | Requests | % of objects | Bytes | % of bytes |\n|--|--|--|--|--|");
    let (mut before, mut worst) = ((store.requests(), store.bytes_read()), 0.0_f64);
    let mut print_cost = |query: &str| {
        let (requests, read) = (store.requests() - before.0, store.bytes_read() - before.1);
        before = (store.requests(), store.bytes_read());
        let of_objects = 100.0 * requests as f64 / objects as f64;
        let of_bytes = 100.0 * read as f64 / bytes as f64;
        println!("| {query} | {requests} | {of_objects:.2} | {read} | {of_bytes:.2} |");
        worst = worst.max(of_objects).max(of_bytes);
    };
    for (query, request, matches) in queries(size) {
        let found = count_matches(ReleasedLeaves::new(&store, &storage), request).await;
        assert_eq!(found, matches, "{query}");
        print_cost(query);
    }
    prove_unlogged_svid(&store, &signer, time_of(size / 3)).await;
    print_cost("`prove`, for an SVID that was never logged");
    if worst >= LIMIT_PERCENT {
        println!(
            "\nFailed: a query read {worst:.2} % of the archive, and the limit is {LIMIT_PERCENT} %"
        );
        return ExitCode::FAILURE;
    }
    ExitCode::SUCCESS
}
