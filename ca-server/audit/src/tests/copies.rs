//! Tests how readers and sinks follow a growing log.
#![allow(clippy::expect_used, clippy::indexing_slicing, reason = "tests")]

use futures_util::StreamExt as _;
use mintmark_proto::mintmark::raft::v1::CreateEntries;
use mintmark_runtime::testing::disk::{DiskOperation, SimDisk};
use mintmark_state::testing::entry;
use mintmark_tlog::{Frontier, verify_inclusion};
use tokio_util::sync::CancellationToken;

use super::*;
use crate::sink::file::FileSink;
use crate::sink::view::SinkRecordFormatter;
use crate::tail::{LeafChunk, TailRequest};

const SINK: &str = "/data/audit.jsonl";

/// Starts a server that copies its log to a file.
async fn start(machine: &MemoryHost) -> Server {
    let (server, host) = (Server::start(machine).await, machine.host());
    let disk = Arc::clone(&host.disk);
    let new_sink = move || -> Box<dyn AuditSink> {
        let view = SinkRecordFormatter::default();
        Box::new(FileSink::new(Arc::clone(&disk), Path::new(SINK), view))
    };
    let metrics = SinkMetrics::default();
    server
        .audit
        .start_sink(Arc::new(new_sink), None, &host, &metrics, &server.tasks);
    server
}

async fn all(server: &Server) -> Vec<LeafChunk> {
    let request = TailRequest::default();
    let stream = server
        .audit
        .reader()
        .tail(request, CancellationToken::new());
    stream.unwrap().map(Result::unwrap).collect().await
}

fn denial(number: u64) -> Body {
    Body::RecordDenial(RecordDenial {
        action: "x509.issue".into(),
        subject: format!("spiffe://example.org/{number}"),
        reason: "test".into(),
        ..RecordDenial::default()
    })
}

fn sink_indices(host: &Host) -> Vec<u64> {
    let file = host.disk.read(Path::new(SINK)).unwrap_or_default();
    let text = String::from_utf8(file).unwrap();
    let index = |line: &str| {
        let leaf: serde_json::Value = serde_json::from_str(line).unwrap();
        leaf["index"].as_u64().unwrap()
    };
    text.lines().map(index).collect()
}

/// Waits, in paused time, until the sink has the whole log.
async fn sink_has(host: &Host, size: u64) {
    let complete = async {
        while sink_indices(host).len() as u64 != size {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(60), complete)
        .await
        .expect("the sink follows");
    assert!(sink_indices(host).into_iter().eq(0..size));
}

#[tokio::test(start_paused = true)]
async fn every_committed_leaf_can_be_followed_proved_and_is_copied() {
    let memory = machine();
    let host = memory.host();
    let server = start(&memory).await;
    let request = TailRequest {
        follow: true,
        ..TailRequest::default()
    };
    let follower = server
        .audit
        .reader()
        .tail(request, server.tasks.cancellation_token())
        .unwrap();
    let mut follower = Box::pin(follower);
    let mut followed = Frontier::new();
    for number in 0..40 {
        server.apply(denial(number)).await;
        while followed.size() < server.size() {
            let chunk = follower.next().await.unwrap().unwrap();
            assert_eq!(chunk.first_index, followed.size());
            for leaf in &chunk.leaves {
                followed.push(leaf_hash(leaf));
            }
        }
    }
    let (size, root) = server
        .consensus
        .read(|state| (state.audit_size(), state.audit_root()));
    assert_eq!((followed.size(), followed.root()), (size, root));

    server.audit.hashes().wait_for_size(size).await;
    let leaves: Vec<_> = all(&server)
        .await
        .into_iter()
        .flat_map(|chunk| chunk.leaves)
        .collect();
    for (index, leaf) in (0..).zip(&leaves) {
        let proof = server
            .audit
            .hashes()
            .prove_inclusion(index, size)
            .await
            .unwrap();
        assert_eq!(proof.root, root);
        verify_inclusion(&leaf_hash(leaf), index, size, &proof.hashes, &root).unwrap();
    }
    sink_has(&host, size).await;
    drop(follower);
    server.stop().await;
}

fn syncs(disk: &SimDisk) -> u64 {
    let operations = disk.operations();
    operations.count_of(DiskOperation::Sync) + operations.count_of(DiskOperation::SyncFolder)
}

#[tokio::test(start_paused = true)]
async fn a_command_costs_one_sync_and_its_copies_cost_few() {
    const COMMANDS: u64 = 300;
    let memory = machine();
    let host = memory.host();
    let server = start(&memory).await;
    sink_has(&host, server.size()).await;
    server.audit.hashes().wait_for_size(server.size()).await;
    let before = syncs(&memory.disk);
    for number in 0..COMMANDS {
        server.apply(denial(number)).await;
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
    sink_has(&host, server.size()).await;
    server.audit.hashes().wait_for_size(server.size()).await;
    let copies = syncs(&memory.disk) - before - COMMANDS;
    assert!(copies <= COMMANDS / 10, "{copies} syncs beside the log's");
    server.stop().await;
}

#[tokio::test(start_paused = true)]
async fn what_was_committed_just_before_an_orderly_stop_is_copied() {
    let memory = machine();
    let host = memory.host();
    let server = start(&memory).await;
    sink_has(&host, server.size()).await;
    server.apply(denial(1)).await;
    let size = server.size();
    server.stop().await;
    assert!(sink_indices(&host).into_iter().eq(0..size));
}

#[tokio::test(start_paused = true)]
async fn after_restarts_the_copy_has_every_leaf_once_and_the_hashes_go_on() {
    let memory = machine();
    let host = memory.host();
    for round in 0..4 {
        let server = start(&memory).await;
        let name = format!("entry-{round}");
        let made = entry(&name, "/spire/server", &format!("/{name}"), &["unix:uid:1"]);
        server
            .apply(Body::CreateEntries(CreateEntries {
                entries: vec![made],
            }))
            .await;
        for number in 0..10 {
            server.apply(denial(number)).await;
        }
        // Some rounds end before the sink or the hashes have caught up.
        if round % 2 == 0 {
            sink_has(&host, server.size()).await;
            server.audit.hashes().wait_for_size(server.size()).await;
        }
        server.stop().await;
    }
    let server = start(&memory).await;
    sink_has(&host, 1 + 4 * 11).await;
    assert_eq!(server.size(), 1 + 4 * 11);
    server.audit.hashes().wait_for_size(server.size()).await;
    let proof = server
        .audit
        .hashes()
        .prove_inclusion(0, server.size())
        .await
        .unwrap();
    assert_eq!(proof.root, server.consensus.read(State::audit_root));
    server.stop().await;
}
