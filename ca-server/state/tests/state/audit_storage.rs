//! The audit archive's record, and the release of local events.

use mintmark_proto::mintmark::raft::v1::command::Body;
use mintmark_proto::mintmark::raft::v1::{
    ChangeSettings, RecordAuditArchive, Refusal, ReleaseAuditEvents, SignCheckpoint,
};
use mintmark_proto::mintmark::state::v1::{Checkpoint, Settings, Snapshot};
use mintmark_state::testing::*;
use mintmark_state::{ApplyOutcome, DAMAGED_OBJECTS_MAX, State, describe_action, encode_action};
use mintmark_tlog::proof::ReadError;
use mintmark_tlog::{Frontier, Hash, HashReader, consistency_proof, leaf_hash};
use prost::Message as _;

use crate::cluster::denial;

/// The size of the signed checkpoint.
const SIZE: u64 = 600;

struct Tree<'a>(&'a [Vec<u8>]);

impl HashReader for Tree<'_> {
    fn node(&self, level: u8, index: u64) -> Result<Hash, ReadError> {
        let mut tree = Frontier::new();
        for leaf in self.0.chunks(1 << level).nth(index as usize).unwrap() {
            tree.push(leaf_hash(leaf));
        }
        Ok(tree.root())
    }
}

fn grow(cluster: &mut TestCluster, size: u64) {
    while cluster.state.audit_size() < size {
        cluster.apply(local_actor(), denial());
    }
}

fn cluster() -> TestCluster {
    let mut cluster = TestCluster::with_governance();
    grow(&mut cluster, SIZE);
    let tree = mintmark_tlog::Checkpoint {
        origin: LOG_ORIGIN.into(),
        size: SIZE,
        root: cluster.state.audit_root(),
    };
    let checkpoint = Some(Checkpoint {
        size: SIZE,
        root: tree.root.to_vec(),
        note: log_signer().sign(&tree.to_text()).unwrap().to_string(),
        signed_at_ms: 0,
    });
    cluster.accept(
        server_actor(1),
        Body::SignCheckpoint(SignCheckpoint { checkpoint }),
    );
    cluster
}

/// A cluster with a window, whose archive has `size` events.
fn archived(size: u64) -> TestCluster {
    let mut cluster = cluster();
    cluster.accept(server_actor(1), archive(&cluster, |it| it.size = size));
    cluster.accept(local_actor(), window(false));
    cluster
}

fn set(change: impl FnOnce(&mut Settings)) -> Body {
    let mut body = ChangeSettings::default();
    change(body.settings.insert(settings()));
    Body::ChangeSettings(body)
}

fn window(drops: bool) -> Body {
    set(|it| (it.keep_local_seconds, it.drop_unarchived) = (86_400, drops))
}

fn archive(cluster: &TestCluster, change: impl FnOnce(&mut RecordAuditArchive)) -> Body {
    let mut body = RecordAuditArchive {
        log: cluster.state.audit_log_name().to_owned(),
        ..RecordAuditArchive::default()
    };
    change(&mut body);
    Body::RecordAuditArchive(body)
}

fn proven(cluster: &TestCluster, size: u64) -> ReleaseAuditEvents {
    let (tree, tree_size) = (Tree(&cluster.leaves), cluster.state.audit_size());
    let tile = (0..size / 256).flat_map(|index| tree.node(8, index).unwrap());
    let proof = consistency_proof(&tree, size, tree_size).unwrap();
    ReleaseAuditEvents {
        size,
        edge_tiles: vec![tile.collect()],
        tree_size,
        consistency_proof: proof.into_iter().map(Vec::from).collect(),
    }
}

fn release(cluster: &TestCluster, size: u64) -> Body {
    Body::ReleaseAuditEvents(proven(cluster, size))
}

/// Returns the dropped, released and archived boundaries, after checking that a snapshot preserves the state.
fn boundaries(cluster: &TestCluster) -> [u64; 3] {
    assert!(State::decode(&cluster.state.encode()).unwrap() == cluster.state);
    let storage = cluster.state.audit_storage();
    [storage.dropped, storage.released, storage.archived]
}

fn events(applied: &ApplyOutcome) -> Vec<String> {
    let leaves = leaves(applied).into_iter();
    leaves
        .map(|leaf| format!("{} {}", leaf.action, leaf.subject))
        .collect()
}

#[test]
fn only_archived_events_are_released_and_the_rest_continues_the_tree() {
    let mut cluster = archived(300);
    cluster.refuse(server_actor(1), release(&cluster, 512), Refusal::Conflict);
    let applied = cluster.accept(server_actor(1), release(&cluster, 256));
    assert_eq!(events(&applied), ["audit.release 256"]);
    assert_eq!(boundaries(&cluster), [0, 256, 300]);
    cluster.refuse(server_actor(1), release(&cluster, 256), Refusal::Stale);

    let mut tree = cluster.state.released_prefix().frontier();
    for leaf in &cluster.leaves[256..] {
        tree.push(leaf_hash(leaf));
    }
    assert_eq!(tree.root(), cluster.state.audit_root());
}

#[test]
fn only_released_events_expire_and_only_with_a_retention_period() {
    let mut cluster = archived(SIZE);
    cluster.accept(server_actor(1), release(&cluster, 512));
    let [first, unaligned, local] =
        [256, 300, 768].map(|end| archive(&cluster, |it| it.expired = end));
    cluster.refuse(server_actor(1), first.clone(), Refusal::Stale);
    let keep = |local| set(|it| (it.keep_local_seconds, it.keep_archive_seconds) = (local, 60));
    for local in [0, 61] {
        cluster.refuse(local_actor(), keep(local), Refusal::Conflict);
    }
    cluster.accept(local_actor(), keep(60));
    for body in [unaligned, local] {
        cluster.refuse(server_actor(1), body, Refusal::Invalid);
    }
    assert_eq!(
        events(&cluster.accept(server_actor(1), first.clone())),
        ["audit.drop 256"]
    );
    assert_eq!(boundaries(&cluster), [256, 512, SIZE]);
    cluster.refuse(server_actor(1), first, Refusal::Stale);
}

#[test]
fn archive_progress_is_monotonic_and_does_not_grow_the_log() {
    let mut cluster = archived(300);
    for size in [SIZE, 400] {
        let applied = cluster.accept(server_actor(1), archive(&cluster, |it| it.size = size));
        assert!(applied.leaves.is_empty());
        assert_eq!(boundaries(&cluster), [0, 0, SIZE]);
    }
    for invalid in [
        archive(&cluster, |it| it.size = SIZE + 1),
        archive(&cluster, |it| it.damaged = vec!["a\n".into()]),
        archive(&cluster, |it| {
            it.damaged = vec!["a".into(); DAMAGED_OBJECTS_MAX + 1]
        }),
    ] {
        cluster.refuse(server_actor(1), invalid, Refusal::Invalid);
    }
}

#[test]
fn archived_placeholders_are_audited_once_for_each_tile() {
    let mut cluster = archived(300);
    let applied = cluster.accept(server_actor(1), archive(&cluster, |it| it.erased_end = 300));
    assert!(last_leaf(&applied).reason.ends_with("events before 512"));
    let applied = cluster.accept(server_actor(1), archive(&cluster, |it| it.erased_end = 512));
    assert!(applied.leaves.is_empty());
}

#[test]
fn a_release_needs_a_server_a_window_a_checkpoint_and_a_proof() {
    let mut cluster = archived(SIZE);
    let changes: [fn(&mut ReleaseAuditEvents); 5] = [
        |it| it.size = 300,
        |it| it.edge_tiles[0][0] ^= 1,
        |it| it.edge_tiles.clear(),
        |it| it.consistency_proof.clear(),
        |it| it.tree_size = SIZE,
    ];
    for change in changes {
        let mut body = proven(&cluster, 512);
        change(&mut body);
        cluster.refuse(
            server_actor(1),
            Body::ReleaseAuditEvents(body),
            Refusal::Invalid,
        );
    }
    cluster.refuse(
        server_actor(9),
        release(&cluster, 512),
        Refusal::NotAuthorized,
    );
    cluster.accept(local_actor(), set(|it| it.drop_unarchived = true));
    cluster.refuse(server_actor(1), release(&cluster, 512), Refusal::Conflict);
    let mut cluster = self::cluster();
    cluster.accept(local_actor(), window(true));
    grow(&mut cluster, 800);
    cluster.refuse(server_actor(1), release(&cluster, 768), Refusal::Invalid);
}

#[test]
fn damage_blocks_releases_until_it_is_repaired_or_accepted() {
    let mut cluster = archived(SIZE);
    let damage = archive(&cluster, |it| it.damaged = vec!["1/tile/0/000".into()]);
    let applied = cluster.accept(server_actor(1), damage.clone());
    assert_eq!(last_leaf(&applied).reason, "damaged objects: 1");
    cluster.refuse(server_actor(1), release(&cluster, 256), Refusal::Conflict);

    let mut repaired = cluster.clone();
    repaired.accept(server_actor(1), archive(&repaired, |_| ()));
    repaired.accept(server_actor(1), release(&repaired, 256));

    cluster.accept(local_actor(), window(false));
    assert!(!cluster.state.audit_storage().damaged[0].accepted);
    let applied = cluster.accept(local_actor(), window(true));
    assert_eq!(
        last_leaf(&applied).reason,
        "accepted the loss of 1/tile/0/000"
    );
    assert!(cluster.state.audit_storage().damaged[0].accepted);
    let applied = cluster.accept(server_actor(1), release(&cluster, 256));
    assert_eq!(events(&applied), ["audit.release 256"]);
    cluster.accept(local_actor(), window(false));
    assert!(cluster.accept(server_actor(1), damage).leaves.is_empty());
    let applied = cluster.accept(server_actor(1), release(&cluster, 512));
    assert_eq!(events(&applied), ["audit.release 512"]);
    assert_eq!(boundaries(&cluster), [0, 512, SIZE]);
}

#[test]
fn without_an_archive_events_are_dropped_only_by_explicit_choice() {
    let mut cluster = cluster();
    let refused = cluster.refuse(local_actor(), window(false), Refusal::Conflict);
    assert!(refused.detail.contains("--audit-drop-unarchived"));
    cluster.accept(local_actor(), window(true));
    let applied = cluster.accept(server_actor(1), release(&cluster, 512));
    assert_eq!(events(&applied), ["audit.drop 512"]);
    assert_eq!(boundaries(&cluster), [512; 3]);
}

#[test]
fn archived_events_are_dropped_only_by_abandoning_the_archive() {
    let mut cluster = archived(300);
    let abandon = archive(&cluster, |it| it.restart = true);
    cluster.accept(server_actor(1), release(&cluster, 256));
    for settings in [window(false), window(true), set(|_| ())] {
        cluster.accept(local_actor(), settings);
        cluster.refuse(server_actor(1), abandon.clone(), Refusal::Stale);
        cluster.refuse(server_actor(1), release(&cluster, 512), Refusal::Conflict);
    }
    cluster.accept(local_actor(), set(|it| it.drop_unarchived = true));
    let applied = cluster.accept(server_actor(1), abandon);
    assert_eq!(events(&applied)[0], "audit.drop 256");
    assert_eq!(boundaries(&cluster), [256; 3]);
    cluster.accept(local_actor(), set(|it| it.keep_denials_seconds = 86_400));
}

#[test]
fn retention_and_an_archive_exclude_each_other() {
    let retention = set(|it| it.keep_denials_seconds = 86_400);
    archived(0).refuse(local_actor(), retention.clone(), Refusal::Conflict);
    let mut cluster = cluster();
    cluster.accept(local_actor(), retention);
    cluster.refuse(
        server_actor(1),
        archive(&cluster, |_| ()),
        Refusal::Conflict,
    );
}

#[test]
fn a_new_epoch_archives_its_window_again_in_a_new_part() {
    let mut cluster = archived(SIZE);
    cluster.accept(server_actor(1), release(&cluster, 256));
    let late = archive(&cluster, |it| it.size = SIZE);
    cluster.accept(local_actor(), Body::BeginEpoch(next_epoch(&cluster.state)));
    assert_eq!(boundaries(&cluster), [0, 256, 256]);
    cluster.refuse(server_actor(1), late, Refusal::Stale);
    let applied = cluster.accept(server_actor(1), archive(&cluster, |_| ()));
    assert_eq!(events(&applied), ["audit.archive 2-0a0b0c0d"]);
    let parts = cluster.state.audit_storage().parts.iter();
    assert_eq!(parts.map(|part| part.first).collect::<Vec<_>>(), [0, 256]);
}

#[test]
fn a_snapshot_with_inconsistent_boundaries_is_rejected() {
    let mut snapshot = Snapshot::decode(&*archived(SIZE).state.encode()).unwrap();
    snapshot.audit_storage.as_mut().unwrap().dropped = 256;
    assert!(State::decode(&snapshot.encode_to_vec()).is_err());
}

#[test]
fn events_approvals_and_snapshots_are_unchanged_until_a_window_is_set() {
    TestCluster::new().refuse(local_actor(), window(true), Refusal::Format);
    let mut cluster = TestCluster::with_governance();
    for (body, is_set) in [(set(|_| ()), false), (window(true), true)] {
        let text = format!("{:?}", describe_action(&encode_action(body.clone())));
        let event = format!("{:?}", leaves(&cluster.accept(local_actor(), body)));
        for key in ["audit.keep_local", "audit.drop_unarchived"] {
            assert_eq!([text.contains(key), event.contains(key)], [is_set; 2]);
        }
    }
    let snapshot = Snapshot::decode(&*cluster.state.encode()).unwrap();
    assert_eq!(snapshot.audit_storage, None);
}
