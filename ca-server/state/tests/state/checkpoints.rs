//! Checkpoints of the audit log.

use mintmark_proto::mintmark::raft::v1::command::Body;
use mintmark_proto::mintmark::raft::v1::{Refusal, SignCheckpoint};
use mintmark_proto::mintmark::state::v1::Checkpoint;
use mintmark_state::testing::*;
use mintmark_state::{Event, RECENT_ROOTS_MAX, State};

use crate::cluster::denial;

fn checkpoint(size: u64, root: [u8; 32]) -> Checkpoint {
    let tree = mintmark_tlog::Checkpoint {
        origin: LOG_ORIGIN.into(),
        size,
        root,
    };
    let note = log_signer().sign(&tree.to_text()).unwrap().to_string();
    Checkpoint {
        size,
        root: root.to_vec(),
        note,
        signed_at_ms: 5,
    }
}

fn sign(checkpoint: Checkpoint) -> Body {
    Body::SignCheckpoint(SignCheckpoint {
        checkpoint: Some(checkpoint),
    })
}

#[test]
fn a_checkpoint_is_accepted_for_a_root_that_the_tree_had() {
    let mut cluster = TestCluster::with_authorities();
    let (size, root) = (cluster.state.audit_size(), cluster.state.audit_root());
    cluster.accept(local_actor(), denial());
    let applied = cluster.accept(server_actor(1), sign(checkpoint(size, root)));
    assert_eq!(applied.events, [Event::CheckpointSigned]);
    assert!(
        applied.leaves.is_empty(),
        "signing the tree must not grow it"
    );
    let last = cluster.state.latest_checkpoint().unwrap();
    assert_eq!((last.size, last.signed_at_ms), (size, cluster.now));
    let opened = mintmark_tlog::Checkpoint::open(&last.note, cluster.state.log_verifier().unwrap());
    assert_eq!(opened.unwrap().root, root);
    cluster.refuse(
        server_actor(1),
        sign(checkpoint(size, root)),
        Refusal::Stale,
    );
    cluster.refuse(
        server_actor(1),
        sign(checkpoint(size - 1, root)),
        Refusal::Stale,
    );
}

#[test]
fn a_checkpoint_of_another_tree_key_or_log_is_refused() {
    let mut cluster = TestCluster::with_authorities();
    let (size, root) = (cluster.state.audit_size(), cluster.state.audit_root());
    let good = checkpoint(size, root);
    let resigned = |origin: &str, signer: &mintmark_tlog::note::NoteSigner| {
        let tree = mintmark_tlog::Checkpoint {
            origin: origin.into(),
            size,
            root,
        };
        signer.sign(&tree.to_text()).unwrap().to_string()
    };
    let other_key = mintmark_tlog::note::NoteSigner::from_seed(LOG_ORIGIN, &[8; 32]).unwrap();
    for bad in [
        checkpoint(size, [1; 32]),
        checkpoint(size + 10, root),
        Checkpoint {
            root: vec![1],
            ..good.clone()
        },
        Checkpoint {
            note: String::new(),
            ..good.clone()
        },
        Checkpoint {
            note: checkpoint(size, [1; 32]).note,
            ..good.clone()
        },
        Checkpoint {
            note: checkpoint(size + 1, root).note,
            ..good.clone()
        },
        Checkpoint {
            note: resigned(LOG_ORIGIN, &other_key),
            ..good.clone()
        },
        Checkpoint {
            note: resigned("example.org/audit/2", &log_signer()),
            ..good.clone()
        },
    ] {
        cluster.refuse(server_actor(1), sign(bad), Refusal::Invalid);
    }
    let none = Body::SignCheckpoint(SignCheckpoint { checkpoint: None });
    cluster.refuse(server_actor(1), none, Refusal::Invalid);
    cluster.accept(server_actor(1), sign(good));
}

#[test]
fn a_root_is_remembered_for_a_while_and_across_a_snapshot() {
    let mut cluster = TestCluster::with_authorities();
    let (size, root) = (cluster.state.audit_size(), cluster.state.audit_root());
    for _ in 0..RECENT_ROOTS_MAX - 1 {
        cluster.apply(local_actor(), denial());
    }
    let restored = State::decode(&cluster.state.encode()).unwrap();
    let mut restored = TestCluster {
        state: restored,
        ..cluster.clone()
    };
    restored.accept(server_actor(1), sign(checkpoint(size, root)));
    cluster.apply(local_actor(), denial());
    cluster.refuse(
        server_actor(1),
        sign(checkpoint(size, root)),
        Refusal::Stale,
    );
}
