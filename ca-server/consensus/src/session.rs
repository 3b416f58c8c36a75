//! Sessions with other members, which detect wiped or rolled-back disks, foreign clusters and unknown callers before
//! openraft exchanges any message with them.
//!
//! - Calls are accepted only between two processes that have exchanged Hello since both started.
//! - A member is rejected permanently if it presents a different store, or if its log is missing an entry that it
//!   acknowledged to us. The exception is an entry that a later leader may have truncated.
//!
//! Certificates are checked in [`super::auth`].

use std::collections::BTreeMap;
use std::sync::Arc;

use mintmark_proto::mintmark::raft::v1 as pb;
use parking_lot::{Mutex, MutexGuard};
use thiserror::Error;
use tokio::sync::watch;
use tonic::metadata::{MetadataMap, MetadataValue};
use tonic::{Code, Status};

use super::config::ClusterId;
use super::convert;
use super::log_store::LogStore;
use super::type_config::{LeaderId, LogId, NodeId, Vote};
use crate::store::StoreError;

/// Version of the peer protocol.
pub const PROTOCOL_VERSION: u32 = 1;

const NODE: &str = "mintmark-node";
const CLUSTER: &str = "mintmark-cluster-bin";
const INCARNATION: &str = "mintmark-incarnation-bin";
const BOOT: &str = "mintmark-boot-bin";
const SESSION: &str = "mintmark-session-bin";
/// Metadata key that distinguishes a refusal from other failed preconditions.
const REFUSAL: &str = "mintmark-refusal";

/// 16 random bytes.
pub type InstanceId = [u8; 16];

/// The reason for rejecting a peer.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum PeerRefusal {
    /// The certificate does not match the claimed node ID.
    #[error(
        "the certificate does not belong to member {node}, or that member has since renewed its key"
    )]
    NotAuthorized {
        /// The claimed node ID.
        node: NodeId,
    },
    /// An operator removed it from the cluster.
    #[error("member {node} was removed from the cluster")]
    Removed {
        /// The claimed node ID.
        node: NodeId,
    },
    #[error("member {node} belongs to another cluster")]
    ClusterIdMismatch {
        /// The claimed node ID.
        node: NodeId,
    },
    /// A different member responded at the address.
    #[error("expected member {expected}, but member {found} responded")]
    WrongNode {
        /// The member that was dialled.
        expected: NodeId,
        /// The member that responded.
        found: NodeId,
    },
    /// The member's store was replaced, so the votes and log entries that it had acknowledged are lost.
    #[error(
        "the store of member {node} has changed: its disk was wiped or replaced; remove it and admit it under a \
         new id"
    )]
    DiskWiped { node: NodeId },
    /// The log is shorter than the position that the member acknowledged.
    #[error(
        "member {node} has lost log entries that it had acknowledged: its disk was rolled \
         back; remove it and admit it under a new id"
    )]
    RolledBack { node: NodeId },
    #[error("member {node} uses version {found} of the peer protocol")]
    ProtocolVersionMismatch {
        node: NodeId,
        /// The peer's protocol version.
        found: u32,
    },
    /// One side has restarted since the last Hello.
    #[error("member {node} must send Hello first")]
    NoSession { node: NodeId },
    /// Metadata that every call carries is missing or malformed.
    #[error("{0} is missing or malformed")]
    Malformed(&'static str),
}

impl PeerRefusal {
    pub fn into_status(self) -> Status {
        let (code, name) = match &self {
            Self::NotAuthorized { .. } => (Code::PermissionDenied, "not-authorized"),
            Self::Removed { .. } => (Code::PermissionDenied, "removed"),
            Self::ClusterIdMismatch { .. } => (Code::FailedPrecondition, "foreign-cluster"),
            Self::WrongNode { .. } => (Code::FailedPrecondition, "wrong-node"),
            Self::DiskWiped { .. } => (Code::FailedPrecondition, "wiped"),
            Self::RolledBack { .. } => (Code::FailedPrecondition, "rolled-back"),
            Self::ProtocolVersionMismatch { .. } => (Code::FailedPrecondition, "protocol"),
            Self::NoSession { .. } => (Code::Aborted, "no-session"),
            Self::Malformed(_) => (Code::InvalidArgument, "malformed"),
        };
        let mut metadata = MetadataMap::new();
        metadata.insert(REFUSAL, MetadataValue::from_static(name));
        Status::with_metadata(code, self.to_string(), metadata)
    }
}

fn refused_as(status: &Status, name: &str) -> bool {
    let found = status.metadata().get(REFUSAL);
    found.is_some_and(|value| value.as_bytes() == name.as_bytes())
}

/// Returns true if `status` requests a new Hello.
pub fn asks_for_hello(status: &Status) -> bool {
    refused_as(status, "no-session")
}

/// Returns the reason if `status` rejects this member permanently.
pub fn parse_expulsion(status: &Status) -> Option<ExpulsionReason> {
    if refused_as(status, "wiped") {
        Some(ExpulsionReason::DiskWiped)
    } else if refused_as(status, "rolled-back") {
        Some(ExpulsionReason::RolledBack)
    } else if refused_as(status, "removed") {
        Some(ExpulsionReason::Removed)
    } else {
        None
    }
}

/// The reason that a peer rejects this member permanently.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ExpulsionReason {
    /// Its disk was wiped or replaced.
    DiskWiped,
    /// Its disk lost entries that it had acknowledged.
    RolledBack,
    /// An operator removed it.
    Removed,
}

/// The identity of this member's store and process.
#[derive(Debug, Clone)]
pub struct OwnInstance {
    pub node_id: NodeId,
    pub cluster_id: ClusterId,
    /// Random ID of the store, which changes when the disk is replaced.
    pub incarnation: InstanceId,
    /// Random ID of the process, which changes on every restart.
    pub boot: InstanceId,
}

#[derive(Debug, Default)]
struct KnownPeer {
    memory: pb::PeerMemory,
    /// The process whose store and log were checked.
    met: Option<InstanceId>,
    /// `clock_ms` of its last response.
    echo_ms: u64,
}

/// Sessions with all known peers. Clones share state.
#[derive(Clone)]
pub struct PeerSessions(Arc<Shared>);

struct Shared {
    instance: OwnInstance,
    log: LogStore,
    peers: Mutex<BTreeMap<NodeId, KnownPeer>>,
    expelled: watch::Sender<Option<ExpulsionReason>>,
}

impl PeerSessions {
    /// Loads the peer records stored in the log.
    #[must_use]
    pub fn new(instance: OwnInstance, log: LogStore) -> Self {
        let peers = log
            .remembered_peers()
            .into_iter()
            .map(|(node, memory)| {
                let peer = KnownPeer {
                    memory,
                    ..KnownPeer::default()
                };
                (node, peer)
            })
            .collect();
        Self(Arc::new(Shared {
            instance,
            log,
            peers: Mutex::new(peers),
            expelled: watch::Sender::new(None),
        }))
    }

    #[must_use]
    pub fn own_instance(&self) -> &OwnInstance {
        &self.0.instance
    }

    /// Notifies when a peer rejects this member permanently.
    #[must_use]
    pub fn watch_expulsion(&self) -> watch::Receiver<Option<ExpulsionReason>> {
        self.0.expelled.subscribe()
    }

    pub fn record_if_expelled(&self, status: &Status) {
        if let Some(why) = parse_expulsion(status) {
            self.0.expelled.send_if_modified(|now| {
                let first = now.is_none();
                now.get_or_insert(why);
                first
            });
        }
    }

    /// Builds this member's Hello, which is used for both requests and responses.
    #[must_use]
    pub fn hello_request(&self, clock_ms: i64) -> pb::HelloRequest {
        let (last, vote) = self.0.log.last_log_id_and_vote();
        pb::HelloRequest {
            node_id: self.0.instance.node_id,
            incarnation: self.0.instance.incarnation.to_vec(),
            last_log_id: last.as_ref().map(convert::log_id_to_pb),
            protocol: PROTOCOL_VERSION,
            clock_ms,
            boot: self.0.instance.boot.to_vec(),
            vote: vote.as_ref().map(convert::vote_to_pb),
            places: Vec::new(),
        }
    }

    /// Processes a Hello request or response from `node`.
    ///
    /// # Errors
    /// Fails if the peer is rejected or its record cannot be persisted.
    pub async fn accept_hello(
        &self,
        node: NodeId,
        hello: pb::HelloRequest,
    ) -> Result<(), HelloError> {
        if hello.protocol != PROTOCOL_VERSION {
            let found = hello.protocol;
            return Err(PeerRefusal::ProtocolVersionMismatch { node, found }.into());
        }
        let boot = mark(&hello.boot, "boot")?;
        let incarnation = mark(&hello.incarnation, "incarnation")?;
        let last = convert::optional_log_id_from_pb(hello.last_log_id)
            .map_err(|_| PeerRefusal::Malformed("last_log_id"))?;
        let vote = hello.vote.map(|vote| convert::vote_from_pb(Some(vote)));
        let vote = vote
            .transpose()
            .map_err(|_| PeerRefusal::Malformed("vote"))?;
        let is_new = {
            let mut peers = self.peers();
            match peers.get_mut(&node) {
                Some(peer) if !peer.memory.incarnation.is_empty() => {
                    peer.settle(&self.0.log);
                    peer.check(node, incarnation, boot, last, vote)?;
                    false
                }
                _ => true,
            }
        };
        if is_new {
            // Persist now, or a wipe right after the first Hello would go undetected.
            let memory = pb::PeerMemory {
                incarnation: incarnation.to_vec(),
                ..pb::PeerMemory::default()
            };
            self.0.log.remember_peer(node, memory.clone(), true).await?;
            self.peers().entry(node).or_default().memory = memory;
        }
        let mut peers = self.peers();
        let peer = peers.entry(node).or_default();
        if peer.met != Some(boot) {
            peer.met = Some(boot);
            // The peer's clock is reset when its process restarts, so earlier readings are no longer valid.
            peer.echo_ms = 0;
        }
        Ok(())
    }

    /// Returns the ID of the process that completed the Hello exchange for `node`, if any.
    #[must_use]
    pub fn peer_instance(&self, node: NodeId) -> Option<InstanceId> {
        self.peers().get(&node)?.met
    }

    /// Requires a new Hello from `node`, which may have restarted.
    pub fn forget(&self, node: NodeId) {
        if let Some(peer) = self.peers().get_mut(&node) {
            peer.met = None;
        }
    }

    /// Records that `node` acknowledged the log up to `log_id` while this member was the leader under `vote`.
    ///
    /// # Errors
    /// Fails if the record cannot be persisted.
    pub async fn record_acknowledged(
        &self,
        node: NodeId,
        log_id: LogId,
        vote: &Vote,
    ) -> Result<(), StoreError> {
        let memory = {
            let mut peers = self.peers();
            let Some(peer) = peers.get_mut(&node) else {
                return Ok(());
            };
            let before = peer.memory.clone();
            // Record the committed part of the previous acknowledgement first, so that it is not lost.
            peer.settle(&self.0.log);
            peer.hear(log_id, vote);
            peer.settle(&self.0.log);
            peer.memory.boot = peer.met.map_or_else(Vec::new, Vec::from);
            if peer.memory == before {
                return Ok(());
            }
            peer.memory.clone()
        };
        self.0.log.remember_peer(node, memory, false).await
    }

    /// Returns the last entry that `node` acknowledged to this member under `vote`.
    #[must_use]
    pub fn acknowledged_under(&self, node: NodeId, vote: &Vote) -> Option<LogId> {
        let (log_id, led) = self.peers().get(&node)?.acknowledged()?;
        (led.leader_id == vote.leader_id).then_some(log_id)
    }

    /// Records which process leads in a term. The record is written no later than that leader's first entry.
    ///
    /// # Errors
    /// Fails if the log is closed.
    pub async fn record_leadership(
        &self,
        leader: LeaderId,
        boot: InstanceId,
    ) -> Result<(), StoreError> {
        let memory = {
            let mut peers = self.peers();
            let Some(peer) = peers.get_mut(&leader.node_id) else {
                return Ok(());
            };
            if peer
                .last_term()
                .is_some_and(|(term, _)| term >= leader.term)
            {
                return Ok(());
            }
            peer.memory.leadership = Some(leadership(leader, Some(boot)));
            peer.memory.clone()
        };
        self.0
            .log
            .remember_peer(leader.node_id, memory, false)
            .await
    }

    /// Returns the process that led in this term, if it is known.
    #[must_use]
    pub fn boot_of_leader(&self, leader: LeaderId) -> Option<InstanceId> {
        if leader.node_id == self.0.instance.node_id {
            let saved = *self.0.log.watch_saved_vote().borrow();
            let leads = saved.is_some_and(|vote| vote.committed && vote.leader_id == leader);
            return leads.then_some(self.0.instance.boot);
        }
        let (term, boot) = self.peers().get(&leader.node_id)?.last_term()?;
        (term == leader.term).then_some(boot)
    }

    /// Identifies the leader that created this member's last committed entry.
    #[must_use]
    pub fn committed_under(&self) -> Option<pb::Leadership> {
        let leader = self
            .0
            .log
            .last_committed()
            .max(self.0.log.last_purged())?
            .leader_id;
        Some(leadership(leader, self.boot_of_leader(leader)))
    }

    /// Records the clock value from a response; see `AppendEntriesRequest.echo_ms`.
    pub fn record_peer_clock(&self, node: NodeId, clock_ms: u64) {
        if let Some(peer) = self.peers().get_mut(&node) {
            peer.echo_ms = peer.echo_ms.max(clock_ms);
        }
    }

    /// Returns the highest clock value received from `node`.
    #[must_use]
    pub fn latest_peer_clock_ms(&self, node: NodeId) -> u64 {
        self.peers().get(&node).map_or(0, |peer| peer.echo_ms)
    }

    /// Adds this member's identity to a response, or to a request addressed to the process identified by `session`.
    pub fn write_metadata(&self, metadata: &mut MetadataMap, session: Option<InstanceId>) {
        let own = &self.0.instance;
        metadata.insert(NODE, MetadataValue::from(own.node_id));
        metadata.insert_bin(
            CLUSTER,
            MetadataValue::from_bytes(own.cluster_id.as_bytes()),
        );
        metadata.insert_bin(INCARNATION, MetadataValue::from_bytes(&own.incarnation));
        metadata.insert_bin(BOOT, MetadataValue::from_bytes(&own.boot));
        if let Some(session) = session {
            metadata.insert_bin(SESSION, MetadataValue::from_bytes(&session));
        }
    }

    /// Identifies the caller. A Hello needs no session.
    ///
    /// # Errors
    /// Fails if the caller is rejected.
    pub fn authenticate_caller(
        &self,
        metadata: &MetadataMap,
        is_hello: bool,
    ) -> Result<NodeId, PeerRefusal> {
        let node = self.speaker(metadata)?;
        if !is_hello {
            let session = binary(metadata, SESSION).ok();
            let own = session == Some(self.0.instance.boot);
            if !own || self.peer_instance(node) != Some(binary(metadata, BOOT)?) {
                return Err(PeerRefusal::NoSession { node });
            }
        }
        Ok(node)
    }

    /// Checks that a response comes from the same `node` process that completed the Hello exchange. The response to a
    /// Hello itself may come from any process of `node`.
    ///
    /// # Errors
    /// Fails if the responder is rejected.
    pub fn check_answer(
        &self,
        node: NodeId,
        metadata: &MetadataMap,
        is_hello: bool,
    ) -> Result<(), PeerRefusal> {
        let found = self.speaker(metadata)?;
        if found != node {
            return Err(PeerRefusal::WrongNode {
                expected: node,
                found,
            });
        }
        if !is_hello && self.peer_instance(node) != Some(binary(metadata, BOOT)?) {
            return Err(PeerRefusal::NoSession { node });
        }
        Ok(())
    }

    fn speaker(&self, metadata: &MetadataMap) -> Result<NodeId, PeerRefusal> {
        let node = metadata
            .get(NODE)
            .and_then(|value| value.to_str().ok()?.parse().ok())
            .ok_or(PeerRefusal::Malformed(NODE))?;
        let cluster = binary(metadata, CLUSTER)?;
        if cluster != self.0.instance.cluster_id.0 {
            return Err(PeerRefusal::ClusterIdMismatch { node });
        }
        if node == self.0.instance.node_id {
            // A misconfigured address points back to this server. Calling ourselves would make openraft panic.
            return Err(PeerRefusal::WrongNode {
                expected: 0,
                found: node,
            });
        }
        let incarnation = binary(metadata, INCARNATION)?;
        if let Some(peer) = self.peers().get(&node)
            && !peer.memory.incarnation.is_empty()
            && peer.memory.incarnation != incarnation
        {
            return Err(PeerRefusal::DiskWiped { node });
        }
        Ok(node)
    }

    fn peers(&self) -> MutexGuard<'_, BTreeMap<NodeId, KnownPeer>> {
        self.0.peers.lock()
    }
}

/// A failure to process a Hello.
#[derive(Debug, Error)]
pub enum HelloError {
    #[error(transparent)]
    Refused(#[from] PeerRefusal),
    /// The peer's record could not be persisted.
    #[error("cannot record the peer in the log store")]
    Store(#[from] StoreError),
}

impl KnownPeer {
    /// Returns the latest term in which the peer led this member, and its process at that time.
    fn last_term(&self) -> Option<(u64, InstanceId)> {
        let known = self.memory.leadership.as_ref()?;
        Some((known.leader?.term, mark(&known.boot, "boot").ok()?))
    }

    /// Returns the last entry that the peer acknowledged while this member was the leader, and the vote at that time.
    fn acknowledged(&self) -> Option<(LogId, Vote)> {
        let log_id = convert::log_id_from_pb(self.memory.acknowledged?).ok()?;
        let vote = convert::vote_from_pb(self.memory.vote).ok()?;
        Some((log_id, vote))
    }

    /// Returns the highest acknowledged entry that is known to be committed.
    fn committed(&self) -> Option<LogId> {
        convert::log_id_from_pb(self.memory.committed?).ok()
    }

    /// Records that the peer acknowledged the log through `log_id` under `vote`.
    fn hear(&mut self, log_id: LogId, vote: &Vote) {
        let is_news = self
            .acknowledged()
            .is_none_or(|(held, led)| (vote.leader_id, log_id) > (led.leader_id, held));
        if is_news {
            self.memory.acknowledged = Some(convert::log_id_to_pb(&log_id));
            self.memory.vote = Some(convert::vote_to_pb(vote));
        }
    }

    /// Records the committed part of the peer's acknowledgement, provided that our log still holds those entries.
    fn settle(&mut self, log: &LogStore) {
        let Some((log_id, led)) = self.acknowledged() else {
            return;
        };
        let still_leads = log.vote().map(|vote| vote.leader_id) == Some(led.leader_id);
        if !still_leads && !log.contains(log_id) {
            return;
        }
        let committed = log.last_committed().min(Some(log_id)).max(self.committed());
        self.memory.committed = committed.as_ref().map(convert::log_id_to_pb);
    }

    /// Returns true if a log that ends at `last`, under `vote`, is missing acknowledged entries.
    ///
    /// Committed entries are never truncated. A later leader may truncate uncommitted entries, but in that case the
    /// member has stored that leader's vote (Raft, section 5.3). A log superseded by a snapshot stays on disk until the
    /// snapshot is stored.
    fn has_lost(&self, last: Option<LogId>, vote: Option<Vote>) -> bool {
        let no_later_leader = |led: Vote| vote.is_none_or(|vote| vote.leader_id <= led.leader_id);
        last < self.committed()
            || self
                .acknowledged()
                .is_some_and(|(log_id, led)| last < Some(log_id) && no_later_leader(led))
    }

    fn check(
        &self,
        node: NodeId,
        incarnation: InstanceId,
        boot: InstanceId,
        last: Option<LogId>,
        vote: Option<Vote>,
    ) -> Result<(), PeerRefusal> {
        if self.memory.incarnation != incarnation {
            return Err(PeerRefusal::DiskWiped { node });
        }
        // A process that we already know cannot have lost entries. Its Hello may be outdated, though: a Hello can be
        // delayed across our restart, and the peer may since have acknowledged more entries, even to our previous
        // process.
        if self.met == Some(boot) || self.memory.boot == boot {
            return Ok(());
        }
        if self.has_lost(last, vote) {
            return Err(PeerRefusal::RolledBack { node });
        }
        if self
            .acknowledged()
            .is_some_and(|(log_id, _)| last < Some(log_id))
        {
            tracing::info!(
                node,
                "a later leader made this member discard entries that it had acknowledged"
            );
        }
        Ok(())
    }
}

fn leadership(leader: LeaderId, boot: Option<InstanceId>) -> pb::Leadership {
    pb::Leadership {
        leader: Some(pb::LeaderId {
            term: leader.term,
            node_id: leader.node_id,
        }),
        boot: boot.map_or_else(Vec::new, Vec::from),
    }
}

/// Returns the ID of the process that sent a request.
///
/// # Errors
/// Fails if the metadata is malformed.
pub fn boot_of_caller(metadata: &MetadataMap) -> Result<InstanceId, Status> {
    binary(metadata, BOOT).map_err(PeerRefusal::into_status)
}

fn mark(bytes: &[u8], field: &'static str) -> Result<InstanceId, PeerRefusal> {
    bytes.try_into().map_err(|_| PeerRefusal::Malformed(field))
}

fn binary(metadata: &MetadataMap, name: &'static str) -> Result<InstanceId, PeerRefusal> {
    let value = metadata.get_bin(name);
    let bytes = value.and_then(|value| value.to_bytes().ok());
    bytes
        .and_then(|bytes| bytes.as_ref().try_into().ok())
        .ok_or(PeerRefusal::Malformed(name))
}
