//! Backups of a cluster that releases audit events.

#![allow(clippy::unwrap_used, reason = "tests")]

use std::time::Duration;

use mintmark_backup::age::{AgeIdentity, Decryptor};
use mintmark_backup::content::{BackupContentError, read_backup};
use mintmark_backup::create::{BackupChunks, CreateBackupError};
use mintmark_proto::mintmark::raft::v1::command::Body;
use mintmark_proto::mintmark::raft::v1::{
    ChangeSettings, CreateEntries, RaiseFormat, ReleaseAuditEvents, SignCheckpoint, actor,
};
use mintmark_state::testing::entry;
use mintmark_state::{FORMAT_NEWEST, State};
use tokio::time::sleep;

use crate::testing::TestServer;

/// Returns a server that may drop events, with a state that is larger than a backup's queue.
async fn large_server() -> TestServer {
    let server = Box::pin(TestServer::issuing(false)).await;
    for batch in 0..4 {
        let entries = (0..200).map(|n| {
            let id = format!("e{batch}-{n}");
            entry(&id, "/nodes", &format!("/{id:x<1900}"), &["unix:uid:1"])
        });
        let entries = entries.collect();
        server
            .apply(Body::CreateEntries(CreateEntries { entries }))
            .await;
    }
    let format = FORMAT_NEWEST;
    server
        .apply(Body::RaiseFormat(RaiseFormat { format }))
        .await;
    let mut change = ChangeSettings::default();
    let settings = server.consensus.read(|state| state.settings().cloned());
    let settings = change.settings.insert(settings.unwrap());
    (settings.keep_local_seconds, settings.drop_unarchived) = (86_400, true);
    server.apply(Body::ChangeSettings(change)).await;
    let checkpoint = server.signer.log_key.sign_checkpoint().ok();
    let sign = Body::SignCheckpoint(SignCheckpoint { checkpoint });
    server.propose(actor::Kind::Local, sign).await;
    server
}

async fn release(server: &TestServer, tiles: u16) {
    let (size, tree_size) = (
        u64::from(tiles) * 256,
        server.consensus.read(State::audit_size),
    );
    let hashes = server.audit.hashes();
    hashes.wait_for_size(tree_size).await;
    let proof = hashes.prove_consistency(size, tree_size).await.unwrap();
    let body = ReleaseAuditEvents {
        size,
        edge_tiles: vec![hashes.tile(1, 0, tiles).await.unwrap()],
        tree_size,
        consistency_proof: proof.into_iter().map(Vec::from).collect(),
    };
    server.apply(Body::ReleaseAuditEvents(body)).await;
    sleep(Duration::from_secs(10)).await;
    assert!(
        server
            .consensus
            .read_leaves(size - 1..size, 1)
            .await
            .is_err()
    );
}

/// Verifies a backup, and returns the index of its first event.
async fn first_event(mut chunks: BackupChunks, key: AgeIdentity) -> u64 {
    let (mut file, mut first) = (Vec::new(), u64::MAX);
    while let Some(chunk) = chunks.recv().await {
        file.extend(chunk.unwrap().data);
    }
    let mut input = Decryptor::new(file.as_slice(), &[key]).unwrap();
    let note = async |index, _| {
        first = first.min(index);
        Ok::<_, BackupContentError>(())
    };
    Box::pin(read_backup(&mut input, None, note)).await.unwrap();
    first
}

#[tokio::test(start_paused = true)]
async fn a_backup_has_the_window_at_its_start_even_if_events_are_dropped_meanwhile() {
    let server = Box::pin(large_server()).await;
    release(&server, 1).await;
    let key = AgeIdentity::generate(&*server.host.entropy).unwrap();
    let source = server.backup_source();
    let started = source.create(vec![key.recipient()], async |_| {
        Ok::<_, CreateBackupError>(())
    });
    let chunks = started.await.unwrap();
    sleep(Duration::from_secs(1)).await;
    assert_eq!(chunks.capacity(), 0, "the backup waits for its reader");
    release(&server, 3).await;
    assert_eq!(first_event(chunks, key).await, 256);
}
