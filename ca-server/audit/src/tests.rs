//! The audit log of one server, over real consensus.
#![allow(clippy::unwrap_used, reason = "tests")]

mod copies;

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use mintmark_consensus::testing::{CrashableDisk as _, NoPeers};
use mintmark_consensus::{ClusterId, RaftConfig};
use mintmark_proto::mintmark::audit::v1::Leaf;
use mintmark_proto::mintmark::raft::v1::command::Body;
use mintmark_proto::mintmark::raft::v1::{IssueBatch, RaiseFormat, RecordDenial, SignCheckpoint};
use mintmark_runtime::disk::MODE_DIRECTORY;
use mintmark_runtime::testing::MemoryHost;
use mintmark_state::erased::{LOST_LEAF_ACTION, stored_hash};
use mintmark_state::testing::{START_MS, initialize, local_actor, server_actor};
use mintmark_tlog::leaf_hash;
use prost::Message as _;

use super::*;
use crate::committed::CommittedLog;

const FOLDER: &str = "/data";
const LEAVES: u64 = 4;

/// A server whose clock starts at [`START_MS`].
pub(crate) fn machine() -> MemoryHost {
    MemoryHost::new(Timestamp::from_unix_millis(START_MS), 7)
}

/// A single server, as far as the log goes.
pub(crate) struct Server {
    pub(crate) consensus: Consensus,
    pub(crate) audit: AuditLog,
    pub(crate) tasks: Tasks,
}

impl Server {
    /// Starts it; the first time, it makes the cluster.
    pub(crate) async fn start(machine: &MemoryHost) -> Self {
        let (host, tasks) = (machine.host(), Tasks::new());
        let folder = Path::new(FOLDER);
        host.disk.create_dir_all(folder, MODE_DIRECTORY).unwrap();
        let config = RaftConfig::new(1, ClusterId([9; 16]), "one:7000", FOLDER);
        let consensus = Consensus::<State>::open(&host, &config, Arc::new(NoPeers), &tasks);
        let consensus = consensus.await.unwrap();
        let leaves = Arc::new(CommittedLog::new(consensus.clone()));
        let audit = AuditLog::start(&host, leaves, folder, folder, &tasks).await;
        let audit = audit.unwrap();
        audit.start_lost_leaf_replacement(&consensus, &tasks);
        let server = Self {
            consensus,
            audit,
            tasks,
        };
        if !server.consensus.is_member() {
            server.consensus.bootstrap().await.unwrap();
            server.apply(Body::InitializeCluster(initialize())).await;
        }
        server
    }

    async fn stop(self) {
        self.consensus.shutdown().await;
        let Self {
            tasks,
            consensus,
            audit,
        } = self;
        drop((consensus, audit));
        assert_eq!(tasks.shutdown(Duration::from_secs(5)).await, [""; 0]);
    }

    /// Applies a command, which must be accepted.
    pub(crate) async fn apply(&self, body: Body) {
        let actor = match body {
            Body::RecordDenial(_) | Body::SignCheckpoint(_) => server_actor(1),
            _ => local_actor(),
        };
        let proposed = self.consensus.propose(body, actor, None).await.unwrap();
        assert_eq!(proposed.result.refusal, 0, "{}", proposed.result.detail);
    }

    fn size(&self) -> u64 {
        self.consensus.read(State::audit_size)
    }

    async fn leaves(&self) -> Option<Vec<Bytes>> {
        self.consensus.read_leaves(0..LEAVES, usize::MAX).await.ok()
    }
}

#[tokio::test(start_paused = true)]
async fn a_single_server_goes_on_with_the_hashes_of_leaves_that_rotted() {
    let memory = machine();
    let server = Server::start(&memory).await;
    while server.size() < LEAVES {
        let denial = Body::RecordDenial(RecordDenial::default());
        server.apply(denial).await;
    }
    server.audit.hashes().wait_for_size(LEAVES).await;
    server.consensus.create_snapshot().await;
    let mut status = server.consensus.watch_status();
    let saved = status.wait_for(|now| now.snapshot_log_index == now.last_log_index);
    saved.await.unwrap();
    let whole = server.leaves().await.unwrap();
    drop(status);
    server.stop().await;

    for rotten in [1, 2] {
        memory.disk.damage("/data/leaves.redb", "leaves", rotten);
    }
    let server = Server::start(&memory).await;
    assert_eq!(server.leaves().await, None);
    tokio::time::sleep(Duration::from_secs(90)).await;
    assert_eq!(server.leaves().await, None, "an older release may join yet");
    let format = FORMAT_AUDIT_ERASURE;
    server
        .apply(Body::RaiseFormat(RaiseFormat { format }))
        .await;
    tokio::time::sleep(Duration::from_secs(5)).await;
    let left = server.leaves().await.unwrap();
    let hashes =
        |leaves: &[Bytes]| -> Vec<_> { leaves.iter().map(|leaf| stored_hash(leaf)).collect() };
    assert_eq!(hashes(&left), hashes(&whole));
    let [first, lost @ .., last] = left.as_slice() else {
        unreachable!();
    };
    assert_eq!([first, last], [&whole[0], &whole[3]]);
    let time = Leaf::decode(&**first).unwrap().time_ms;
    assert_eq!(lost.len(), 2);
    for (index, lost) in (1..).zip(lost) {
        assert_ne!(leaf_hash(lost), stored_hash(lost));
        let lost = Leaf::decode(&**lost).unwrap();
        assert_eq!((lost.index, lost.time_ms), (index, time));
        assert_eq!(lost.action, LOST_LEAF_ACTION);
    }
}

#[tokio::test(start_paused = true)]
async fn routine_commits_wake_no_background_job() {
    let server = Server::start(&machine()).await;
    let consensus = &server.consensus;
    tokio::time::sleep(Duration::from_secs(1)).await;
    let (changes, mut membership) = (consensus.watch_changes(), consensus.watch_roles());
    membership.mark_unchanged();
    for (body, is_change) in [
        (Body::IssueBatch(IssueBatch::default()), false),
        (Body::SignCheckpoint(SignCheckpoint::default()), false),
        (
            Body::RaiseFormat(RaiseFormat {
                format: FORMAT_AUDIT_ERASURE,
            }),
            true,
        ),
    ] {
        let position = consensus.watch_position();
        consensus.propose(body, local_actor(), None).await.unwrap();
        tokio::time::sleep(Duration::from_secs(1)).await;
        assert!(position.has_changed().unwrap());
        assert_eq!(changes.has_changed().unwrap(), is_change);
        assert!(!membership.has_changed().unwrap());
    }
}
