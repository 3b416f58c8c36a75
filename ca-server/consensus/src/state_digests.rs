//! Compares state digests between members, so that a member that diverges from the majority stops.
//!
//! A digest contains the audit tree's size and root, and periodically a hash of the full state. [`super::compare`]
//! exchanges digests, and [`super::consensus`] stops the server.
//!
//! - Only digests of the same log entry are compared.
//! - After a mismatch, a server stops unless a majority of voters confirms its state. It stops immediately if a
//!   majority can no longer be reached.
//! - Memory use is bounded.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use mintmark_proto::mintmark::raft::v1 as pb;
use parking_lot::{Mutex, MutexGuard};
use thiserror::Error;
use tokio::sync::watch;
use tokio::time::Instant;

use super::type_config::NodeId;

/// Number of recent digests to retain, which covers a few seconds. A member that lags further behind stores the digests
/// it receives and compares them after catching up.
const RECENT_DIGESTS_MAX: usize = 4096;
/// Number of full-state digests kept.
const FULL_DIGESTS_MAX: usize = 4;
/// Maximum number of digests processed per message.
pub const DIGESTS_PER_MESSAGE_MAX: usize = 4;
/// Time allowed after a mismatch for a majority to confirm this server's state: three comparison rounds.
const AGREEMENT_TIME: Duration = Duration::from_secs(3);

/// A digest of the state after one log entry.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct StateDigest {
    /// Index of the log entry after which the state was hashed.
    pub log_index: u64,
    /// Number of leaves in the audit tree.
    pub audit_size: u64,
    pub audit_root: [u8; 32],
    /// SHA-256 of the whole state, computed periodically.
    pub state_sha256: Option<[u8; 32]>,
}

impl fmt::Display for StateDigest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let root = hex::encode(self.audit_root);
        write!(f, "{} audit leaves with root {root}", self.audit_size)?;
        if let Some(digest) = self.state_sha256 {
            write!(f, " and a state of SHA-256 {}", hex::encode(digest))?;
        }
        Ok(())
    }
}

impl StateDigest {
    /// Converts from the wire format. Returns `None` if the digest is malformed.
    #[must_use]
    pub fn from_pb(wire_digest: &pb::StateMark) -> Option<Self> {
        let state_sha256 = match wire_digest.state_sha256.as_slice() {
            [] => None,
            digest => Some(digest.try_into().ok()?),
        };
        Some(Self {
            log_index: wire_digest.log_index,
            audit_size: wire_digest.audit_size,
            audit_root: wire_digest.audit_root.as_slice().try_into().ok()?,
            state_sha256,
        })
    }

    /// Converts the digest to its wire format.
    #[must_use]
    pub fn to_pb(&self) -> pb::StateMark {
        pb::StateMark {
            log_index: self.log_index,
            audit_size: self.audit_size,
            audit_root: self.audit_root.to_vec(),
            state_sha256: self.state_sha256.map(Vec::from).unwrap_or_default(),
        }
    }

    fn same_tree(&self, other: &Self) -> bool {
        (self.audit_size, self.audit_root) == (other.audit_size, other.audit_root)
    }

    /// Returns true if two digests for the same entry match in every field that is present in both.
    fn agrees(&self, other: &Self) -> bool {
        let digests = (self.state_sha256, other.state_sha256);
        let same_state = match digests {
            (Some(own), Some(theirs)) => own == theirs,
            _ => true,
        };
        self.same_tree(other) && same_state
    }
}

/// Two members applied the same log but arrived at different states.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
#[error(
    "after log entry {} this server has {own}, and member {node} has {theirs}", own.log_index
)]
pub struct Divergence {
    pub node: NodeId,
    pub own: StateDigest,
    pub theirs: StateDigest,
}

/// Comparison results for another member.
#[derive(Debug, Default)]
struct MemberDigests {
    /// The last entry at which the audit trees matched.
    tree_agreed: Option<u64>,
    /// The last entry at which the full states matched.
    state_agreed: Option<u64>,
    differs: Option<(Divergence, Instant)>,
    /// The earliest digests received from the member for entries not yet applied locally: one without and one with the
    /// full-state hash.
    waiting: [Option<StateDigest>; 2],
}

/// This member's digests and the results of comparing them with peer digests. Clones share state.
#[derive(Clone)]
pub struct StateDigests(Arc<Shared>);

struct Shared {
    full_digest_interval: u64,
    inner: Mutex<Inner>,
    fault: watch::Sender<Option<Divergence>>,
}

struct Inner {
    own_node_id: NodeId,
    voters: BTreeSet<NodeId>,
    recent: VecDeque<StateDigest>,
    whole: VecDeque<StateDigest>,
    seen: BTreeMap<NodeId, MemberDigests>,
    agreement_time: Duration,
}

impl StateDigests {
    /// `full_digest_interval` is the number of entries between full-state digests.
    #[must_use]
    pub fn new(own_node_id: NodeId, full_digest_interval: u64) -> Self {
        Self(Arc::new(Shared {
            full_digest_interval,
            inner: Mutex::new(Inner {
                own_node_id,
                voters: BTreeSet::new(),
                recent: VecDeque::new(),
                whole: VecDeque::new(),
                seen: BTreeMap::new(),
                agreement_time: AGREEMENT_TIME,
            }),
            fault: watch::Sender::new(None),
        }))
    }

    /// Returns true if the full state is hashed after this entry. All members must pick the same entries so that
    /// digests are comparable. These entries coincide with openraft's snapshots, so the state is encoded only once.
    #[must_use]
    pub fn wants_full_digest(&self, log_index: u64) -> bool {
        log_index
            .saturating_add(1)
            .checked_rem(self.0.full_digest_interval)
            == Some(0)
    }

    #[must_use]
    pub fn full_digest_interval(&self) -> u64 {
        self.0.full_digest_interval
    }

    /// Sets the extra time that distant or slow members have to confirm this server's state.
    pub fn set_latency_allowance(&self, allowance: Duration) {
        self.lock().agreement_time = AGREEMENT_TIME.saturating_add(allowance);
    }

    pub fn set_voters(&self, voters: BTreeSet<NodeId>) {
        self.lock().voters = voters;
    }

    pub fn retain(&self, is_member: impl Fn(NodeId) -> bool) {
        self.lock().seen.retain(|node, _| is_member(*node));
    }

    pub fn record_applied(&self, digest: StateDigest) {
        let mut inner = self.lock();
        inner.push(digest);
        inner.compare_waiting(&digest);
        drop(inner);
        self.stop_if_diverged();
    }

    /// Records an installed snapshot and discards the digests of the state that it replaced.
    pub fn record_snapshot(&self, digest: StateDigest) {
        let mut inner = self.lock();
        inner.recent.clear();
        inner.whole.clear();
        drop(inner);
        self.record_applied(digest);
    }

    /// Returns the digests to send to peers: the latest digest and the latest full-state digest.
    #[must_use]
    pub fn latest_own_digests(&self) -> Vec<StateDigest> {
        let inner = self.lock();
        let marks = [inner.recent.back(), inner.whole.back()];
        marks.into_iter().flatten().copied().collect()
    }

    /// Returns our digests for the same entries as `theirs`, where still available.
    #[must_use]
    pub fn own_digests_for(&self, theirs: &[StateDigest]) -> Vec<StateDigest> {
        let inner = self.lock();
        let found = theirs.iter().filter_map(|mark| inner.find(mark));
        found.copied().collect()
    }

    pub fn record_member_digests(&self, node: NodeId, digests: &[StateDigest]) {
        let mut inner = self.lock();
        for mark in digests.iter().take(DIGESTS_PER_MESSAGE_MAX) {
            inner.heard(node, *mark);
        }
        drop(inner);
        self.stop_if_diverged();
    }

    /// Signals a fault if this server has diverged from the majority.
    pub fn stop_if_diverged(&self) {
        let verdict = self.lock().verdict(Instant::now());
        if let Some(divergence) = verdict {
            self.0.fault.send_if_modified(|now| {
                let first = now.is_none();
                now.get_or_insert(divergence);
                first
            });
        }
    }

    /// Notifies when this server must stop.
    #[must_use]
    pub fn watch_divergence(&self) -> watch::Receiver<Option<Divergence>> {
        self.0.fault.subscribe()
    }

    #[must_use]
    pub fn diverged_member_count(&self) -> usize {
        let inner = self.lock();
        inner
            .seen
            .values()
            .filter(|seen| seen.differs.is_some())
            .count()
    }

    fn lock(&self) -> MutexGuard<'_, Inner> {
        self.0.inner.lock()
    }
}

fn push_bounded(marks: &mut VecDeque<StateDigest>, digest: StateDigest, count_max: usize) {
    if marks.len() >= count_max {
        marks.pop_front();
    }
    marks.push_back(digest);
}

fn find(marks: &VecDeque<StateDigest>, log_index: u64) -> Option<&StateDigest> {
    let found = marks.binary_search_by_key(&log_index, |mark| mark.log_index);
    marks.get(found.ok()?)
}

impl Inner {
    fn push(&mut self, digest: StateDigest) {
        if self
            .recent
            .back()
            .is_some_and(|last| last.log_index >= digest.log_index)
        {
            return;
        }
        push_bounded(&mut self.recent, digest, RECENT_DIGESTS_MAX);
        if digest.state_sha256.is_some() {
            push_bounded(&mut self.whole, digest, FULL_DIGESTS_MAX);
        }
    }

    /// Returns our digest for the same entry as `theirs`.
    fn find(&self, theirs: &StateDigest) -> Option<&StateDigest> {
        find(&self.recent, theirs.log_index).or_else(|| find(&self.whole, theirs.log_index))
    }

    fn compare_waiting(&mut self, own: &StateDigest) {
        let mut due = Vec::new();
        for (node, seen) in &mut self.seen {
            let reached = seen
                .waiting
                .iter_mut()
                .filter_map(|waiting| waiting.take_if(|mark| mark.log_index <= own.log_index));
            due.extend(reached.map(|mark| (*node, mark)));
        }
        for (node, mark) in due {
            self.heard(node, mark);
        }
    }

    fn heard(&mut self, node: NodeId, theirs: StateDigest) {
        let own = self.find(&theirs).copied();
        let applied = self.recent.back().map(|last| last.log_index);
        let seen = self.seen.entry(node).or_default();
        match own {
            Some(own) => seen.compare(node, own, theirs),
            None if applied < Some(theirs.log_index) => seen.wait_for(theirs),
            // Our digest of that entry was already discarded.
            None => {}
        }
    }

    /// Returns the divergence that requires this server to stop, if any.
    fn verdict(&self, now: Instant) -> Option<Divergence> {
        let differing = self.seen.values().filter_map(|seen| seen.differs.as_ref());
        differing
            .filter(|(divergence, since)| {
                let waited = now.saturating_duration_since(*since);
                let agreeing = self.count(|seen| seen.vouches_for(divergence));
                let hopeful = self.count(|seen| seen.differs.is_none());
                // Stop immediately if a majority can no longer agree. Otherwise, allow slow members some time to
                // confirm our state.
                agreeing.is_none() && (hopeful.is_none() || waited >= self.agreement_time)
            })
            .map(|(divergence, _)| *divergence)
            .next()
    }

    /// Counts the voters that satisfy `holds`, including this member. Returns `None` if they are not a majority.
    fn count(&self, holds: impl Fn(&MemberDigests) -> bool) -> Option<usize> {
        let unseen = MemberDigests::default();
        let counted = self.voters.iter().filter(|voter| {
            **voter == self.own_node_id || holds(self.seen.get(voter).unwrap_or(&unseen))
        });
        let count = counted.count();
        (count > self.voters.len() / 2).then_some(count)
    }
}

impl MemberDigests {
    fn compare(&mut self, node: NodeId, own: StateDigest, theirs: StateDigest) {
        if !own.agrees(&theirs) {
            if self.differs.is_none() {
                let divergence = Divergence { node, own, theirs };
                tracing::error!(%divergence, "the states of two members differ");
                self.differs = Some((divergence, Instant::now()));
            }
            return;
        }
        self.tree_agreed = self.tree_agreed.max(Some(own.log_index));
        if own.state_sha256.is_some() && theirs.state_sha256.is_some() {
            self.state_agreed = self.state_agreed.max(Some(own.log_index));
        }
        let mended = self
            .differs
            .is_some_and(|(divergence, _)| self.vouches_for(&divergence));
        if mended {
            tracing::warn!(node, "the states of two members agree again");
            self.differs = None;
        }
    }

    fn wait_for(&mut self, theirs: StateDigest) {
        let [tree, state] = &mut self.waiting;
        let waiting = if theirs.state_sha256.is_some() {
            state
        } else {
            tree
        };
        // Keep the lowest index, which is applied first. Later digests will be sent again.
        if waiting.is_none_or(|known| known.log_index > theirs.log_index) {
            *waiting = Some(theirs);
        }
    }

    /// Returns true if this member agreed with us on the diverged part of the state, at or after the entry where it
    /// diverged. A later match suffices because diverged states never converge.
    fn vouches_for(&self, divergence: &Divergence) -> bool {
        let agreed = if divergence.own.same_tree(&divergence.theirs) {
            self.state_agreed
        } else {
            self.tree_agreed
        };
        agreed >= Some(divergence.own.log_index)
    }
}

#[cfg(test)]
mod tests;
