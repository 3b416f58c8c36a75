//! Our instantiation of openraft's generic types.
//!
//! These types stay inside this crate; storage and the wire use `mintmark.raft.v1` ([`super::convert`]). Leader IDs are
//! openraft's default (term, node), which orders the candidates of a term, so a split vote resolves immediately.

use openraft::impls::OneshotResponder;
use openraft::{BasicNode, RaftTypeConfig};

use super::batch::{BatchResults, LogBatch};
use super::seeded_runtime::SeededRuntime;
use super::snapshot::SnapshotBytes;

/// A member's ID, assigned through the log and never reused.
pub type NodeId = u64;

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct TypeConfig;

impl RaftTypeConfig for TypeConfig {
    type D = LogBatch;
    type R = BatchResults;
    type NodeId = NodeId;
    type Node = BasicNode;
    type Entry = openraft::Entry<Self>;
    type SnapshotData = SnapshotBytes;
    type AsyncRuntime = SeededRuntime;
    type Responder = OneshotResponder<Self>;
}

pub type Raft = openraft::Raft<TypeConfig>;
pub type Entry = openraft::Entry<TypeConfig>;
pub type LeaderId = openraft::LeaderId<NodeId>;
pub type LogId = openraft::LogId<NodeId>;
pub type Vote = openraft::Vote<NodeId>;
pub type Membership = openraft::Membership<NodeId, BasicNode>;
pub type StoredMembership = openraft::StoredMembership<NodeId, BasicNode>;
pub type SnapshotMeta = openraft::SnapshotMeta<NodeId, BasicNode>;
pub type Snapshot = openraft::Snapshot<TypeConfig>;
pub type RaftMetrics = openraft::RaftMetrics<NodeId, BasicNode>;
pub type StorageError = openraft::StorageError<NodeId>;
pub type StorageIoError = openraft::StorageIOError<NodeId>;
pub type RaftError<E = openraft::error::Infallible> = openraft::error::RaftError<NodeId, E>;
pub type RpcError = openraft::error::RPCError<NodeId, BasicNode, RaftError>;
