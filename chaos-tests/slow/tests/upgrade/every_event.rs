//! Runs the verifier and listing of releases 0.4 and 0.5 against every kind of audit event.
//!
//! The kinds come from the code: the commands and the fields of an event from the protobuf descriptors, and the actions
//! from a list that another test compares with the state machine. A new kind is therefore included automatically.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::process::Command;

use ca_server::app::{DRAIN_GRACE, Server, load_file};
use chaos_tests::real_processes::cluster::{DaemonCluster, WAIT_MAX};
use chaos_tests::real_processes::{binary, release, wait};
use mintmark_events::action::known_actions;
use mintmark_proto::mintmark::audit::v1::Leaf;
use mintmark_proto::mintmark::raft::v1::command::Body;
use mintmark_proto::mintmark::raft::v1::{
    Actor, ChangeSettings, RecordAuditArchive, RecordDenial, ReleaseAuditEvents, SignCheckpoint,
};
use mintmark_proto::mintmark::state::v1 as state;
use mintmark_runtime::Host;
use mintmark_state::FORMAT_NEWEST;
use mintmark_state::testing::{
    LOG_ORIGIN, TestCluster, local_actor, log_signer, server_actor, settings,
};
use mintmark_tlog::tile::{TileId, TileLevel, encode_bundle, tiles_added};
use mintmark_tlog::{Checkpoint, Frontier, leaf_hash};
use prost::Message as _;
use serde_json::Value;
use tokio::runtime::Runtime;

use super::every_command::Schema;

const SERVER: &str = "server-1";

/// Runs an `audit` command, which must succeed, and returns its JSON documents.
fn audit(binary: &Path, arguments: &[&str]) -> Vec<Value> {
    let output = Command::new(binary)
        .args(["audit", "-o", "json"])
        .args(arguments)
        .output()
        .unwrap();
    assert!(
        output.status.success(),
        "{arguments:?}: {}",
        String::from_utf8_lossy(&output.stderr)
    );
    let documents = serde_json::Deserializer::from_slice(&output.stdout);
    documents.into_iter().map(Result::unwrap).collect()
}

/// Returns the signed checkpoint and the tiles of a log.
fn build_log(leaves: &[Vec<u8>]) -> (state::Checkpoint, BTreeMap<TileId, Vec<u8>>) {
    let mut tree = Frontier::new();
    let nodes = Vec::from_iter(leaves.iter().flat_map(|leaf| tree.push(leaf_hash(leaf))));
    let (size, root) = (tree.size(), tree.root());
    let tiles = tiles_added(0, size).map(|id| {
        let (level, first, width) = id.node_range();
        let (first, width) = (first as usize, usize::from(width));
        let row = nodes.iter().filter(|node| node.level == level);
        let content = match id.level {
            TileLevel::Entries => encode_bundle(&leaves[first..][..width]).unwrap(),
            TileLevel::Hashes(_) => row
                .skip(first)
                .take(width)
                .flat_map(|node| node.hash)
                .collect(),
        };
        (id, content)
    });
    let origin = LOG_ORIGIN.to_owned();
    let note = log_signer()
        .sign(&Checkpoint { origin, size, root }.to_text())
        .unwrap()
        .to_string();
    (
        state::Checkpoint {
            size,
            root: root.to_vec(),
            note,
            signed_at_ms: 0,
        },
        tiles.collect(),
    )
}

/// Checks that earlier releases verify a copy of these events, and print them as this release does.
fn check_copy(leaves: &[Vec<u8>]) {
    let directory = tempfile::tempdir().unwrap();
    let (checkpoint, tiles) = build_log(leaves);
    std::fs::write(directory.path().join("checkpoint"), checkpoint.note).unwrap();
    for (id, content) in tiles {
        let path = directory.path().join(id.to_string());
        std::fs::create_dir_all(path.parent().unwrap()).unwrap();
        std::fs::write(path, content).unwrap();
    }
    let vkey = log_signer().verifier().to_string();
    let verify = [
        "verify",
        directory.path().to_str().unwrap(),
        "--print",
        "--vkey",
        &vkey,
    ];
    let new = audit(binary::mintmark_binary(), &verify);
    for release in [
        &release::RELEASE_0_4,
        &release::RELEASE_0_5,
        &release::RELEASE_0_6,
    ] {
        let old = audit(release.binary(), &verify);
        assert_eq!([old.len(), new.len()], [leaves.len(); 2]);
        old.iter()
            .zip(&new)
            .for_each(|(old, new)| assert_eq!(old, new));
    }
}

fn denial(action: &str) -> Body {
    Body::RecordDenial(RecordDenial {
        action: action.to_owned(),
        subject: "subject".to_owned(),
        reason: "denied".to_owned(),
        ..RecordDenial::default()
    })
}

/// Drops the first tile of a log, and then archives and releases the second.
fn release_and_drop(cluster: &mut TestCluster) {
    let settings = Some(state::Settings {
        keep_local_seconds: 86_400,
        drop_unarchived: true,
        ..settings()
    });
    cluster.accept(
        local_actor(),
        Body::ChangeSettings(ChangeSettings {
            settings,
            expected_revision: 0,
        }),
    );
    for size in [256, 512] {
        while cluster.state.audit_size() < size {
            cluster.apply(local_actor(), denial("entry.create"));
        }
        let (checkpoint, tiles) = build_log(&cluster.leaves);
        let edge = tiles
            .into_iter()
            .filter(|(id, _)| id.level == TileLevel::Hashes(1));
        for body in [
            Body::SignCheckpoint(SignCheckpoint {
                checkpoint: Some(checkpoint),
            }),
            Body::RecordAuditArchive(RecordAuditArchive {
                log: cluster.state.audit_log_name().to_owned(),
                size,
                damaged: vec!["1/tile/0/000".to_owned()],
                ..RecordAuditArchive::default()
            }),
            Body::ReleaseAuditEvents(ReleaseAuditEvents {
                size,
                edge_tiles: edge.map(|(_, tile)| tile).collect(),
                tree_size: size,
                consistency_proof: Vec::new(),
            }),
        ] {
            if size > 256 || !matches!(body, Body::RecordAuditArchive(_)) {
                cluster.accept(server_actor(1), body);
            }
        }
    }
}

#[test]
fn earlier_releases_verify_the_events_of_every_command() {
    let mut cluster = TestCluster::with_governance();
    release_and_drop(&mut cluster);
    let actions = BTreeSet::from_iter(cluster.decoded_leaves().into_iter().map(|leaf| leaf.action));
    for action in ["audit.archive", "audit.release", "audit.drop"] {
        assert!(actions.contains(action), "{action}");
    }
    for (_, body) in Schema::load().commands().into_values().flatten() {
        for actor in [local_actor(), server_actor(1)] {
            cluster.apply(actor, body.clone());
        }
    }
    check_copy(&cluster.leaves);
}

/// `apply()` can produce only combinations of these, so this also covers events that need an elaborate setup.
#[test]
fn earlier_releases_verify_every_action_with_every_field() {
    let mut full = Leaf::default();
    for (path, encoded) in Schema::load().single_fields(".mintmark.audit.v1.Leaf") {
        // Neither is part of an event: they belong to clients and to placeholders.
        if !["newer_encoding", "erased_sha256"].contains(&path.as_str()) {
            full.merge(encoded.as_slice()).unwrap();
        }
    }
    let leaves = (0..).zip(known_actions()).map(|(index, action)| {
        Leaf {
            index,
            action: action.to_owned(),
            decision: "accepted".to_owned(),
            ..full.clone()
        }
        .encode_to_vec()
    });
    check_copy(&Vec::from_iter(leaves));
}

#[test]
fn release_0_4_verifies_and_lists_the_log_of_an_upgraded_cluster() {
    read_upgraded_log_with(release::RELEASE_0_4.binary());
}

#[test]
fn release_0_5_verifies_and_lists_the_log_of_an_upgraded_cluster() {
    read_upgraded_log_with(release::RELEASE_0_5.binary());
}

#[test]
fn release_0_6_verifies_and_lists_the_log_of_an_upgraded_cluster() {
    read_upgraded_log_with(release::RELEASE_0_6.binary());
}

fn read_upgraded_log_with(old: &Path) {
    let mut daemons = DaemonCluster::create(old, &["--servers", "1"]);
    daemons.set_command_binary(binary::mintmark_binary());
    let archive = daemons.directory().join("archive");
    std::fs::create_dir(&archive).unwrap();
    daemons.edit_config(SERVER, |text| {
        format!(
            "{text}\n[audit.archive]\nurl = \"file://{}\"\ninterval = \"1s\"\n",
            archive.display()
        )
    });
    // The server runs in this process, so that the test can propose arbitrary commands.
    let (runtime, host) = (Runtime::new().unwrap(), Host::os());
    let file = daemons.directory().join(format!("config/{SERVER}.toml"));
    let config = load_file(&host, &file).unwrap();
    let server = runtime
        .block_on(Box::pin(Server::start(host, config)))
        .unwrap();
    daemons.wait_until_issuing(Some(SERVER));
    let run = |command: &str| {
        daemons.run_json_until_success(Some(SERVER), &Vec::from_iter(command.split(' ')))
    };
    assert_eq!(run("cluster finish-upgrade")["format"], FORMAT_NEWEST);
    run("cluster settings --audit-keep-local 30d");
    // The agent is offline, so the rotation skips it.
    run("authority rotate --deadline 10s");
    let denials = known_actions()
        .into_iter()
        .map(|action| (denial(action), local_actor()));
    let commands = mintmark_state::every_command()
        .into_iter()
        .map(|body| (body, Actor::default()));
    for (body, actor) in denials.chain(commands) {
        runtime
            .block_on(server.consensus().propose(body, actor, None))
            .unwrap();
    }

    let socket = daemons.admin_socket(SERVER);
    let read = |arguments: &[&str]| {
        audit(
            old,
            &[arguments, &["--server-socket", socket.to_str().unwrap()]].concat(),
        )
    };
    let events = wait::wait_until("the rotation skips the agent", WAIT_MAX, || {
        Some(read(&["list"]))
            .filter(|events| events.iter().any(|event| event["missing"].is_array()))
    });
    for action in known_actions() {
        assert!(
            events.iter().any(|event| event["action"] == action),
            "{action}"
        );
    }
    assert!(read(&["tail", "--from", "0"]).starts_with(&events));
    assert!(read(&["verify"])[0]["leaves"].as_u64().unwrap() >= events.len() as u64);
    runtime.block_on(Box::pin(server.shutdown(DRAIN_GRACE)));
}
