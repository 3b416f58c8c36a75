//! Fetches missing or damaged audit leaves from other members, for example after a snapshot is installed.
//!
//! Fetched leaves cannot be read until the tree's root hash matches the root in the replicated state. The exception is
//! a member searching for a lost leaf, which performs its own verification. On a mismatch, all fetched leaves are
//! discarded and another member is tried. Leaves that are missing from every member are handled by
//! [`super::lost_leaves`].

use std::time::Duration;

use bytes::Bytes;
use mintmark_proto::mintmark::raft::v1 as pb;
use mintmark_runtime::error_text::describe_with_causes;
use mintmark_state::erased::{is_lost_leaf_placeholder, stored_hash};
use thiserror::Error;
use tokio_util::sync::CancellationToken;
use tonic::Code;

use super::lost_leaves::{LostLeaves, MissingLeaves};
use super::member_addresses::RemoteMember;
use super::peers::{CallError, Lane, PeerClients};
use super::replicated_state::ReplicatedState;
use super::state_machine::StateMachine;
use super::status::StatusWatch;
use crate::store::StoreError;
use crate::store::leaves::LeafStore;
use crate::store::ranges::RangeSet;

/// Maximum number of leaves per call.
pub const FETCH_LEAVES_MAX: u64 = 4096;
/// Maximum size of one message of leaves.
pub const CHUNK_BYTES_MAX: usize = 256 * 1024;
/// Timeout for the call, and for each message of the response.
const CALL_TIMEOUT: Duration = Duration::from_secs(15);
/// Interval between checks for missing leaves, and the delay after a failure.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum number of damaged leaves to locate in one scan.
const DAMAGED_LEAVES_MAX: u32 = 1000;
/// Chunk size in bytes for reading and hashing leaves.
const HASH_BYTES: usize = 1024 * 1024;

/// Why a round of backfill ended early.
#[derive(Debug, Error)]
enum BackfillError {
    #[error("the request to a member failed")]
    Call(#[from] CallError),
    #[error("the response was interrupted")]
    Stream(#[from] Box<tonic::Status>),
    #[error("the response timed out")]
    Timeout,
    #[error("the response does not contain the requested leaves")]
    OtherLeaves,
    #[error("no member is available")]
    NoMember,
    #[error("the oldest leaves are being released")]
    Releasing,
    #[error("the leaves do not hash to the root of the state")]
    Root,
    #[error("cannot store the leaves")]
    Store(#[from] StoreError),
}

impl BackfillError {
    /// Returns true if the peer reported that it also lacks some of the leaves.
    fn is_absence(&self) -> bool {
        matches!(self, Self::Stream(status) if status.code() == Code::OutOfRange)
    }
}

/// Background task that fills gaps in the leaf store.
pub struct LeafBackfill<S> {
    pub machine: StateMachine<S>,
    pub peers: PeerClients,
    pub status: StatusWatch,
    pub lost: LostLeaves,
    pub stop: CancellationToken,
}

impl<S: ReplicatedState> LeafBackfill<S> {
    pub async fn run(mut self) {
        let mut changes = self.machine.watch_changes();
        let stop = self.stop.clone();
        let mut turn = 0_usize;
        loop {
            turn = turn.wrapping_add(1);
            match stop.run_until_cancelled(self.round(turn)).await {
                Some(false) => {}
                // More leaves may be lost.
                Some(true) => continue,
                None => return,
            }
            tokio::select! {
                () = tokio::time::sleep(CHECK_INTERVAL) => {}
                () = self.stop.cancelled() => return,
                // A new snapshot may lack leaves. Ignore changes while leaves are missing, so that a failing
                // member is not retried early.
                changed = changes.changed(), if !self.is_due() => if changed.is_err() { return },
            }
        }
    }

    fn leaves(&self) -> &LeafStore {
        self.machine.leaves()
    }

    fn is_due(&self) -> bool {
        !self.leaves().is_complete()
    }

    /// Returns true if lost leaves were replaced, in which case the caller should check for further gaps.
    async fn round(&mut self, turn: usize) -> bool {
        let gap = if self.is_due() {
            self.fill(turn).await
        } else {
            None
        };
        self.lost.update(gap.as_ref()).await
    }

    /// Tries each member in turn until the store is complete. Returns the leaves still missing.
    async fn fill(&self, turn: usize) -> Option<MissingLeaves> {
        let is_overdue = self.lost.is_gap_overdue();
        let members = self.members(turn);
        let first_missing = || self.leaves().first_missing_range().map(|(start, _)| start);
        let mut lacking = Vec::new();
        // Leaves fetched before a restart do not need to be fetched again, but must still be verified.
        let asked = std::iter::once(None).chain(members.iter().map(Some));
        for member in asked {
            match self.fill_from(member).await {
                Ok(()) => return None,
                Err(BackfillError::NoMember | BackfillError::Releasing) => {}
                Err(error) if error.is_absence() => {
                    lacking.extend(member.map(|member| (member.node, first_missing())));
                }
                Err(error) => tracing::info!(
                    member = member.map(|member| member.node),
                    error = describe_with_causes(&error),
                    "audit events are still missing"
                ),
            }
        }
        let (start, end) = self.leaves().first_missing_range()?;
        let has_answered =
            |member: &&RemoteMember| lacking.iter().any(|(node, _)| *node == member.node);
        let unreachable_members = members.iter().filter(|member| !has_answered(member));
        let status = self.status.get();
        Some(MissingLeaves {
            // The peers have reported nothing about later leaves.
            leaves: if members.is_empty() {
                start..end
            } else {
                start..start.saturating_add(1)
            },
            unreachable_members: unreachable_members
                .map(|member| member.address.clone())
                .collect(),
            // The leaves are not confirmed lost if a member was queried only for an earlier leaf or only for verified
            // copies, or if a joining member was not queried.
            is_certainly_lost: is_overdue
                && status.is_membership_applied
                && !status.is_joint_consensus
                && lacking.iter().all(|(_, leaf)| *leaf == Some(start)),
        })
    }

    async fn fill_from(&self, member: Option<&RemoteMember>) -> Result<(), BackfillError> {
        let mut limit = FETCH_LEAVES_MAX;
        while let Some((start, end)) = self.leaves().first_missing_range() {
            let member = member.ok_or(BackfillError::NoMember)?;
            let wanted = end.saturating_sub(start).min(limit);
            match self.fetch(member, start, wanted).await {
                Ok(()) => limit = limit.saturating_mul(2).min(FETCH_LEAVES_MAX),
                // The peer rejects the entire range if any leaf in it is missing, but it may still have the other
                // leaves.
                Err(error) if error.is_absence() && wanted > 1 => limit = wanted / 2,
                Err(error) => return Err(error),
            }
        }
        let verified = self.verify().await;
        if matches!(verified, Err(BackfillError::Root)) {
            self.leaves().reject_fetched().await?;
        }
        verified
    }

    /// Returns the other members, rotated by `turn` so that a faulty member cannot block progress.
    fn members(&self, turn: usize) -> Vec<RemoteMember> {
        let status = self.status.get();
        let own = self.peers.sessions().own_instance().node_id;
        let others = status.members.keys().filter(|node| **node != own);
        let mut members: Vec<RemoteMember> = others
            .filter_map(|node| status.remote_member(*node))
            .collect();
        if let Some(first) = turn.checked_rem(members.len()) {
            members.rotate_left(first);
        }
        members
    }

    async fn fetch(
        &self,
        from: &RemoteMember,
        start: u64,
        limit: u64,
    ) -> Result<(), BackfillError> {
        let request = || pb::FetchLeavesRequest {
            start,
            limit,
            // Two members may each hold leaves that can only be verified together with the other member's leaves.
            unverified: self.lost.is_gap_overdue(),
        };
        let mut answer = self
            .peers
            .call_on(
                Lane::Bulk,
                from,
                CALL_TIMEOUT,
                request,
                |mut client, request| async move { client.fetch_leaves(request).await },
            )
            .await?;
        let mut next = start;
        loop {
            let message = tokio::time::timeout(CALL_TIMEOUT, answer.message()).await;
            let message = message.map_err(|_| BackfillError::Timeout)?;
            let Some(chunk) = message.map_err(Box::new)? else {
                break;
            };
            let leaves: Vec<Bytes> = chunk.leaves.into_iter().map(Bytes::from).collect();
            let after = next.saturating_add(leaves.len() as u64);
            if chunk.first_index != next || after > start.saturating_add(limit) {
                return Err(BackfillError::OtherLeaves);
            }
            self.leaves().store_fetched(next, leaves).await?;
            next = after;
        }
        if next == start {
            return Err(BackfillError::OtherLeaves);
        }
        Ok(())
    }

    /// Extends the released prefix with all later leaves, and compares the result with the root hash in the state.
    async fn verify(&self) -> Result<(), BackfillError> {
        let mut frontier = self.machine.read(S::released_frontier);
        // Leaves between the two boundaries would be accepted without having been hashed.
        if frontier.size() != self.leaves().first_local() {
            return Err(BackfillError::Releasing);
        }
        let (size, root) = self.machine.stored_audit_tree().await;
        // The leaves of a snapshot that was installed in the meantime have to be fetched first.
        if self.leaves().first_missing_range().is_some() {
            return Err(BackfillError::NoMember);
        }
        let fetched = self.leaves().unverified_ranges();
        let (mut lost, mut newly_lost) = (RangeSet::default(), RangeSet::default());
        while frontier.size() < size {
            let read = self.leaves().read_raw(frontier.size(), size, HASH_BYTES);
            let leaves = match read.await {
                Ok(leaves) => leaves,
                Err(_) if frontier.size() < self.leaves().first_local() => {
                    return Err(BackfillError::Releasing);
                }
                Err(error) => {
                    self.find_damage(frontier.size(), size).await;
                    return Err(error.into());
                }
            };
            for leaf in leaves {
                let index = frontier.size();
                if is_lost_leaf_placeholder(&leaf) {
                    let next = index.saturating_add(1);
                    lost.insert(index, next);
                    if fetched.first_within(index, next).is_some() {
                        newly_lost.insert(index, next);
                    }
                }
                frontier.push(stored_hash(&leaf));
            }
            tokio::task::yield_now().await;
        }
        if frontier.root() != root {
            return Err(BackfillError::Root);
        }
        self.leaves().set_lost(lost);
        self.leaves().accept_fetched(size).await?;
        tracing::info!(size, "all audit events were fetched");
        self.lost.report_lost(&newly_lost);
        Ok(())
    }

    /// Continues scanning after a damaged leaf, so that all damage can be repaired before the tree is rehashed.
    async fn find_damage(&self, start: u64, size: u64) {
        let (mut next, mut found) = (start, 0);
        while next < size && found < DAMAGED_LEAVES_MAX {
            match self.leaves().read_raw(next, size, HASH_BYTES).await {
                Ok(leaves) => next = next.saturating_add(leaves.len() as u64),
                Err(_) => {
                    let Some(damaged) = self.leaves().first_missing_index_from(next) else {
                        return;
                    };
                    next = damaged.saturating_add(1);
                    found += 1;
                }
            }
        }
    }
}
