#![allow(clippy::unwrap_used, clippy::indexing_slicing, reason = "tests")]

mod archived;
mod gaps;
mod released;

use bytes::Bytes;
use futures_util::StreamExt as _;
use mintmark_governance::permitted_scopes::ScopedRoles;
use mintmark_governance::role::{OperatorRole, Permission, ScopedRole};
use mintmark_identity::entropy::{Entropy, SeededEntropy, draw_u64};
use mintmark_proto::mintmark::audit::v1::{EntryChange, Issuance, SearchRequest};
use mintmark_runtime::testing::disk::{DiskOperation, SimDisk};
use mintmark_runtime::testing::sample_or_exhaustive;
use mintmark_state::erased::{LOST_LEAF_ACTION, lost_leaf_placeholder};

use super::*;
use crate::tail::fake::FakeLog;

const FOLDER: &str = "/";
/// Small, so that a short log has many segments.
const WIDTH: u32 = 8;

async fn open(
    disk: &SimDisk,
    log: &Arc<FakeLog>,
    leaves_per_segment: u32,
) -> (SearchIndex, IndexUpdater) {
    let leaves: Arc<dyn CommittedLeaves> = Arc::<FakeLog>::clone(log);
    let disk = Arc::new(disk.clone());
    SearchIndex::open_in(disk, leaves, Path::new(FOLDER), leaves_per_segment)
        .await
        .unwrap()
}

fn one_of<T: Clone>(entropy: &dyn Entropy, choices: &[T]) -> T {
    let drawn = usize::try_from(draw_u64(entropy) % choices.len() as u64).unwrap();
    choices[drawn].clone()
}

const IDS: [&str; 4] = [
    "spiffe://example.org/web",
    "spiffe://example.org/db",
    "spiffe://example.org/spire/agent/one",
    "spiffe://example.org/spire/agent/two",
];
const ENTRIES: [&str; 3] = ["6f1c0a4e2d3b4a5f", "77e0b19c5a6d4e3f", ""];
const ACTORS: [&str; 3] = ["local", "server/1", IDS[2]];

fn random_leaf(entropy: &dyn Entropy, index: u64) -> Leaf {
    let id = |choices: &[&str]| one_of(entropy, choices).to_owned();
    let mut leaf = Leaf {
        version: 1,
        index,
        // Several leaves of one command have one time.
        time_ms: 1_000 + i64::try_from(index / 3).unwrap() * 10,
        actor: id(&ACTORS),
        decision: one_of(entropy, &["accepted", "accepted", DENIED_TEXT]).to_owned(),
        ..Leaf::default()
    };
    if draw_u64(entropy).is_multiple_of(3) {
        leaf.action = id(&["entry.create", "entry.delete"]);
        leaf.subject = id(&ENTRIES);
        leaf.entry = Some(EntryChange {
            spiffe_id: id(&IDS),
            ..EntryChange::default()
        });
    } else {
        leaf.action = "x509.issue".to_owned();
        leaf.subject = id(&IDS);
        leaf.issuance = Some(Issuance {
            serial: vec![0, u8::try_from(index % 251).unwrap()],
            agent: id(&IDS[2..]),
            entry_id: id(&ENTRIES),
            not_after_ms: leaf.time_ms + one_of(entropy, &[5, 30, 400]),
            ..Issuance::default()
        });
    }
    leaf
}

const DENIED_TEXT: &str = "denied";

fn random_query(entropy: &dyn Entropy, size: u64) -> SearchRequest {
    let text = |choices: &[&str]| match draw_u64(entropy) % 3 {
        0 => one_of(entropy, choices).to_owned(),
        _ => String::new(),
    };
    let time = || match draw_u64(entropy) % 3 {
        0 => 990 + i64::try_from(draw_u64(entropy) % (size * 4 + 20)).unwrap(),
        _ => 0,
    };
    SearchRequest {
        spiffe_id: text(&IDS),
        agent: text(&IDS[2..]),
        entry_id: text(&ENTRIES),
        serial: match draw_u64(entropy) % 6 {
            0 => vec![0, 0, u8::try_from(draw_u64(entropy) % 60).unwrap()],
            _ => Vec::new(),
        },
        actor: text(&ACTORS),
        actions: match draw_u64(entropy) % 3 {
            0 => vec!["entry.create".to_owned(), "entry.delete".to_owned()],
            1 => vec![one_of(entropy, &["x509.issue", "entry.*", "entry.cr*"]).to_owned()],
            _ => Vec::new(),
        },
        denied: draw_u64(entropy).is_multiple_of(4),
        since_ms: time(),
        until_ms: time(),
        held_at_ms: time(),
        ..SearchRequest::default()
    }
}

async fn found(index: &SearchIndex, query: &SearchRequest, from_end: bool) -> Vec<u64> {
    let found = index.find(query.clone().into(), from_end);
    let found: Vec<FoundLeaf> = found.try_collect().await.unwrap();
    found.into_iter().map(|found| found.leaf.index).collect()
}

#[tokio::test]
async fn the_index_finds_what_a_reader_of_all_leaves_finds() {
    for seed in 0..sample_or_exhaustive(12, 60) {
        let entropy = SeededEntropy::new(seed);
        let (disk, log) = (SimDisk::new(seed), FakeLog::new(0));
        let mut leaves = Vec::new();
        // In long segments, a few candidates are read without a look at all terms.
        let leaves_per_segment = one_of(&entropy, &[WIDTH, WIDTH, 4096]);
        for round in 0..3 {
            for _ in 0..draw_u64(&entropy) % 30 {
                leaves.push(random_leaf(&entropy, leaves.len() as u64));
                log.append_leaf(leaves.last().unwrap());
            }
            // Each round starts from the files that the previous one left on disk.
            let (index, mut keeper) = open(&disk, &log, leaves_per_segment).await;
            keeper.catch_up().await.unwrap();
            for _ in 0..20 {
                let asked = random_query(&entropy, leaves.len() as u64);
                let query = LeafQuery::from(asked.clone());
                let fitting = leaves.iter().filter(|leaf| query.matches(leaf));
                let mut wanted: Vec<u64> = fitting.map(|leaf| leaf.index).collect();
                let case = format!("seed {seed}, round {round}: {asked:?}");
                assert_eq!(found(&index, &asked, false).await, wanted, "{case}");
                wanted.reverse();
                assert_eq!(found(&index, &asked, true).await, wanted, "{case}");
            }
        }
    }
}

#[tokio::test]
async fn issuances_are_counted_per_interval_without_denials() {
    for seed in 0..10 {
        let entropy = SeededEntropy::new(seed);
        let (disk, log) = (SimDisk::new(seed), FakeLog::new(0));
        let leaves: Vec<Leaf> = (0..100).map(|at| random_leaf(&entropy, at)).collect();
        for leaf in &leaves {
            log.append_leaf(leaf);
        }
        let (index, mut updater) = open(&disk, &log, WIDTH).await;
        updater.catch_up().await.unwrap();
        let times = [0, 900, 1_005, 1_010, 1_200, 1_320, 2_000, 3_000];
        let count = |pair: &[i64]| {
            let within = |leaf: &&Leaf| (pair[0]..pair[1]).contains(&leaf.time_ms);
            let issued = |leaf: &&Leaf| leaf.issuance.is_some() && leaf.decision != DENIED_TEXT;
            leaves.iter().filter(within).filter(issued).count() as u64
        };
        let wanted: Vec<u64> = times.windows(2).map(count).collect();
        assert_eq!(index.count_issuances(&times).await.unwrap(), wanted);
        let samples = index
            .sample_issuances(&PermittedScopes::everywhere(), &times)
            .await
            .unwrap();
        let sampled: Vec<u64> = samples.iter().map(|one| one.estimate(|_| true)).collect();
        assert_eq!(sampled, wanted, "a small log is read completely");
    }
}

#[tokio::test]
async fn counting_issuances_reads_a_bounded_number_of_events() {
    let (disk, log) = (SimDisk::new(1), FakeLog::new(0));
    for index in 0..12_000 {
        log.append_leaf(&Leaf {
            version: 1,
            index,
            time_ms: index.cast_signed(),
            action: "x509.issue".to_owned(),
            subject: (index % 2).to_string(),
            ..Leaf::default()
        });
    }
    let (index, mut updater) = open(&disk, &log, LEAVES_PER_SEGMENT).await;
    updater.catch_up().await.unwrap();
    log.take_read_count();
    let times = [0, 6_000, 12_000];
    assert_eq!(index.count_issuances(&times).await.unwrap(), [6_000; 2]);
    assert!(log.take_read_count() < 50);
    for sample in index
        .sample_issuances(&PermittedScopes::everywhere(), &times)
        .await
        .unwrap()
    {
        let estimate = sample.estimate(|leaf| leaf.subject == "1");
        assert!(
            !sample.is_complete() && estimate.abs_diff(3_000) < 100,
            "{estimate}"
        );
    }
    assert!(log.take_read_count() < 2_200);
}

fn tenant_of(paths: &[&str]) -> PermittedScopes {
    let roles = paths.iter().map(|path| ScopedRole {
        role: OperatorRole::Tenant,
        scope: path.parse().unwrap(),
    });
    roles.collect::<ScopedRoles>().scopes_for(Permission::Read)
}

fn event(index: u64, action: &str, path: &str) -> Leaf {
    Leaf {
        version: 1,
        index,
        time_ms: 1,
        action: action.to_owned(),
        subject: format!("spiffe://example.org{path}"),
        ..Leaf::default()
    }
}

async fn found_within(index: &SearchIndex, paths: &[&str]) -> Vec<u64> {
    let found = index.find_within(&tenant_of(paths), LeafQuery::default(), false);
    let found = found
        .map_ok(|batch| batch.found)
        .try_concat()
        .await
        .unwrap();
    found.iter().map(|found| found.leaf.index).collect()
}

#[tokio::test]
async fn other_scopes_affect_neither_the_count_nor_the_reads_of_a_tenant() {
    let (disk, log) = (SimDisk::new(1), FakeLog::new(0));
    for index in 0..20_000 {
        log.append_leaf(&match index % 4_000 {
            7 => event(index, "x509.issue", "/acme/web"),
            8..2_000 => event(index, "entry.create", "/zeta/web"),
            _ => event(index, "x509.issue", "/acme2/web"),
        });
    }
    let (index, mut updater) = open(&disk, &log, 8_192).await;
    updater.catch_up().await.unwrap();
    log.take_read_count();
    let scopes = tenant_of(&["/acme"]);
    let samples = index.sample_issuances(&scopes, &[1, 2]).await.unwrap();
    assert!(samples[0].is_complete());
    assert_eq!(samples[0].estimate(|_| true), 5);
    let own = [7, 4_007, 8_007, 12_007, 16_007];
    assert_eq!(found_within(&index, &["/acme"]).await, own);
    assert!(log.take_read_count() < 60);
}

#[tokio::test]
async fn a_scoped_search_finds_every_event_that_may_be_visible() {
    let (disk, log) = (SimDisk::new(1), FakeLog::new(0));
    let deep = "/a/b/c/d/e/f/g/h/i/j";
    let change = EntryChange {
        spiffe_id: "spiffe://example.org/acme/db".to_owned(),
        ..EntryChange::default()
    };
    let mut leaves = [
        event(0, "x509.issue", "/acme"),
        event(1, "entry.create", ""),
        event(2, "grant.create", ""),
        event(3, "agent.attest", "/spire/agent/one"),
        event(4, "x509.issue", deep),
        event(5, "x509.issue", "/zeta/acme"),
    ];
    leaves[1].entry = Some(change);
    leaves[2].grant.get_or_insert_default().scope = "/acme/db".to_owned();
    for leaf in &leaves {
        log.append_leaf(leaf);
    }
    let (index, mut updater) = open(&disk, &log, WIDTH).await;
    updater.catch_up().await.unwrap();
    assert_eq!(found_within(&index, &["/acme"]).await, [0, 1, 2, 3]);
    assert_eq!(
        found_within(&index, &["/acme/db", deep]).await,
        [1, 2, 3, 4]
    );
    assert_eq!(found_within(&index, &["/"]).await, [0, 1, 2, 3, 4, 5]);

    // A segment of release 0.3 has no prefix terms, so none of its events can be ruled out.
    let marker = SearchTerm::prefix_marker();
    index
        .indexed()
        .open
        .postings
        .retain(|(term, _)| *term != marker);
    assert_eq!(found_within(&index, &["/acme"]).await, [0, 1, 2, 3, 4, 5]);
}

#[tokio::test]
async fn a_start_reads_only_what_is_in_no_full_segment() {
    let (disk, log) = (SimDisk::new(1), FakeLog::new(1_001));
    for (start, leaves) in [("the first", 1_001), ("the next", 2)] {
        log.take_read_count();
        open(&disk, &log, WIDTH).await.1.catch_up().await.unwrap();
        assert_eq!(log.take_read_count(), leaves, "{start}");
    }
}

#[tokio::test]
async fn leaves_that_say_something_else_are_found_by_it() {
    let (disk, log) = (SimDisk::new(1), FakeLog::new(20));
    let (index, mut keeper) = open(&disk, &log, WIDTH).await;
    keeper.catch_up().await.unwrap();
    // One in a full segment, and two in the one that grows.
    let changed = [3, 17, 18];
    for leaf in changed {
        let left = Bytes::from(lost_leaf_placeholder(leaf, 0, [1; 32]));
        log.replace(vec![(leaf, left)]).await.unwrap();
    }
    index.reindex(3..19).await.unwrap();
    let about = |action: &str| SearchRequest {
        actions: vec![action.to_owned()],
        ..SearchRequest::default()
    };
    assert_eq!(
        found(&index, &about(LOST_LEAF_ACTION), false).await,
        changed
    );
    log.append(10);
    keeper.catch_up().await.unwrap();
    assert_eq!(
        found(&index, &about(LOST_LEAF_ACTION), false).await,
        changed
    );
    assert_eq!(found(&index, &about("entry.create"), false).await.len(), 27);
}

fn everything_by(actor: &str) -> SearchRequest {
    SearchRequest {
        actor: actor.to_owned(),
        ..SearchRequest::default()
    }
}

#[tokio::test]
async fn an_index_waits_for_a_server_that_replays_its_log() {
    let disk = SimDisk::new(1);
    let log = FakeLog::new(20);
    open(&disk, &log, WIDTH).await.1.catch_up().await.unwrap();
    let restarted = FakeLog::new(3);
    let (index, mut keeper) = open(&disk, &restarted, WIDTH).await;
    let replaying = async {
        tokio::task::yield_now().await;
        restarted.append(17);
    };
    let (caught_up, ()) = tokio::join!(keeper.catch_up(), replaying);
    assert_eq!(caught_up.unwrap(), 20);
    assert_eq!(index.indexed().summaries.len(), 2, "nothing was made again");
}

#[tokio::test]
async fn an_index_of_another_log_is_made_again() {
    let disk = SimDisk::new(1);
    let log = FakeLog::new(20);
    let (_, mut keeper) = open(&disk, &log, WIDTH).await;
    keeper.catch_up().await.unwrap();
    drop(keeper);
    let other = FakeLog::new(0);
    for index in 0..30 {
        other.append_leaf(&Leaf {
            index,
            actor: "server/2".to_owned(),
            ..Leaf::default()
        });
    }
    for (log, actor, leaves_per_segment) in [(&other, "server/2", WIDTH), (&other, "server/2", 4)] {
        let (index, mut keeper) = open(&disk, log, leaves_per_segment).await;
        keeper.catch_up().await.unwrap();
        assert_eq!(found(&index, &everything_by(actor), false).await.len(), 30);
        assert_eq!(found(&index, &everything_by("local"), false).await.len(), 0);
    }
}

#[tokio::test]
async fn a_damaged_index_is_made_again() {
    let disk = SimDisk::new(1);
    let log = FakeLog::new(20);
    let path = Path::new(FOLDER).join(SEARCH_FILE);
    disk.write_atomic(&path, b"no index at all", 0o600).unwrap();
    let (index, mut keeper) = open(&disk, &log, WIDTH).await;
    keeper.catch_up().await.unwrap();
    assert_eq!(
        found(&index, &everything_by("local"), false).await.len(),
        20
    );
}

#[tokio::test(start_paused = true)]
async fn a_search_says_when_the_index_is_not_ready() {
    let log = FakeLog::new(20);
    let (index, _) = open(&SimDisk::new(1), &log, WIDTH).await;
    let first = index
        .find(everything_by("local").into(), false)
        .boxed()
        .next()
        .await;
    let error = first.unwrap().unwrap_err();
    assert!(
        matches!(
            error,
            SearchError::NotReady {
                indexed: 0,
                size: 20
            }
        ),
        "{error}"
    );
}

#[tokio::test(start_paused = true)]
async fn searches_work_again_after_the_disk_refused_a_write() {
    let log = FakeLog::new(20);
    let query: LeafQuery = everything_by("local").into();
    for skip in 0.. {
        let disk = SimDisk::new(1);
        let (index, keeper) = open(&disk, &log, WIDTH).await;
        disk.fail_after(DiskOperation::Write, skip);
        let complete = async {
            loop {
                let found = index.find(query.clone(), false).try_collect::<Vec<_>>();
                if let Ok(found) = found.await {
                    return found.len();
                }
            }
        };
        let found = tokio::select! {
            found = tokio::time::timeout(Duration::from_secs(60), complete) => found.unwrap(),
            () = keeper.run(CancellationToken::new()) => 0,
        };
        assert_eq!(found, 20, "after {skip} writes");
        if disk.coverage().errors == 0 {
            assert!(skip > 0, "no write was refused");
            return;
        }
    }
}

#[tokio::test]
async fn the_index_survives_a_power_cut_at_any_write() {
    let log = FakeLog::new(40);
    for at in 1.. {
        let disk = SimDisk::new(at);
        disk.cut_power_at_operation(at);
        let (_, mut keeper) = open(&disk, &log, WIDTH).await;
        let survived = keeper.catch_up().await.is_ok();
        drop(keeper);
        let disk = disk.restart();
        let (index, mut keeper) = open(&disk, &log, WIDTH).await;
        keeper.catch_up().await.unwrap();
        assert_eq!(
            found(&index, &everything_by("local"), false).await.len(),
            40,
            "{at}"
        );
        if survived {
            return;
        }
    }
}
