//! Decides how far the servers may release their local events, and proposes it.
//!
//! The state machine checks that the events are archived or may be dropped. This module checks their age, that no sink,
//! server or detection rule still needs them, and that the archive has them now.

use std::time::Duration;

use mintmark_identity::clock::Timestamp;
use mintmark_proto::mintmark::raft::v1::ReleaseAuditEvents;
use mintmark_proto::mintmark::raft::v1::command::Body;
use mintmark_tlog::prefix::TreePrefix;
use mintmark_tlog::tile::TILE_WIDTH;

use super::health::other_reports;
use super::round::{Round, RoundError, full_tiles, round_down_to_tile};

/// Each release costs every server a checkpoint of its state, so the window moves in steps.
pub(super) const STEPS_PER_WINDOW: u32 = 16;
/// Bounds the time for which verification delays the archiving of new events.
const VERIFIED_EVENTS_MAX: u64 = 2048 * TILE_WIDTH;

/// A release that is due.
#[derive(Debug)]
pub(super) struct ReleasePlan {
    size: u64,
    planned_at: Timestamp,
    /// Why `size` is lower than the window allows.
    limited_by: String,
}

impl ReleasePlan {
    pub(super) fn limit(&mut self, size: u64, reason: &str) {
        if size < self.size {
            self.size = round_down_to_tile(size);
            reason.clone_into(&mut self.limited_by);
        }
    }

    /// Returns the reason if no event can be released.
    pub(super) fn blocked_by(&self, round: &Round) -> Option<&str> {
        (self.size <= round.storage.released).then_some(self.limited_by.as_str())
    }
}

impl Round {
    /// Returns `None` unless the oldest local event is a whole step older than the window.
    pub(super) async fn plan_release(&self) -> Result<Option<ReleasePlan>, RoundError> {
        let window = Duration::from_secs(self.settings.keep_local_seconds);
        let (released, now) = (self.storage.released, self.host.clock.now());
        if window.is_zero() || round_down_to_tile(self.latest.size) <= released {
            return Ok(None);
        }
        let oldest_kept = now.saturating_sub(window);
        if self
            .first_event_since(oldest_kept.saturating_sub(window / STEPS_PER_WINDOW))
            .await?
            <= released
        {
            return Ok(None);
        }
        let size = round_down_to_tile(self.first_event_since(oldest_kept).await?);
        let mut plan = ReleasePlan {
            size,
            planned_at: now,
            limited_by: String::new(),
        };
        self.limit_to_consumers(&mut plan);
        Ok((size > released).then_some(plan))
    }

    async fn first_event_since(&self, time: Timestamp) -> Result<u64, RoundError> {
        let first = self
            .audit
            .search
            .first_leaf_since(time.unix_millis(), self.latest.size);
        first.await.map_err(RoundError::local)
    }

    fn limit_to_consumers(&self, plan: &mut ReleasePlan) {
        let undelivered = self.audit.delivery_progress.first_undelivered();
        plan.limit(undelivered, "an audit sink has not received the events yet");
        let needed = self.consensus.first_needed_leaf(undelivered);
        self.consensus.read(|state| {
            if let Some((first, node)) = needed {
                let name = state.server(node).map_or("a server", |server| &server.name);
                let reason = format!(
                    "{name} (node {node}) is unreachable, is catching up, cannot read the archive, or has an audit sink that is behind"
                );
                plan.limit(first, &reason);
            }
            plan.limit(state.detection_next_leaf(), "the detection rules have not processed the events yet");
        });
    }

    /// Releases archived events, of which an archived checkpoint covers `signed`. Returns true if more are due.
    pub(super) async fn release_archived(
        &mut self,
        plan: &mut ReleasePlan,
        signed: u64,
    ) -> Result<bool, RoundError> {
        plan.limit(
            signed.min(self.storage.archived),
            "the events are not archived yet",
        );
        let damaged = self.audit.reported_damage(&self.consensus);
        self.block_on_damage(plan, damaged.first());
        if plan.blocked_by(self).is_some() {
            return Ok(false);
        }
        let due = plan.size;
        plan.size = due.min(self.storage.released + VERIFIED_EVENTS_MAX);
        let (prefix, edge_tiles) = self.local_prefix(plan.size).await?;
        let damaged = self.verify_and_repair(&prefix).await?;
        // A repaired range is verified again in the next round.
        self.block_on_damage(plan, damaged.as_ref());
        if plan.blocked_by(self).is_some() {
            return Ok(false);
        }
        self.propose_release(plan, edge_tiles).await?;
        Ok(plan.size < due)
    }

    fn block_on_damage(&self, plan: &mut ReleasePlan, path: Option<&String>) {
        if let Some(path) = path.filter(|_| !self.settings.drop_unarchived) {
            plan.limit(0, &format!("{path} is missing or altered in the archive"));
        }
    }

    /// Reads everything that is about to be released from the archive. Returns the first object that was damaged.
    async fn verify_and_repair(
        &mut self,
        prefix: &TreePrefix,
    ) -> Result<Option<String>, RoundError> {
        let tiles = full_tiles(self.storage.released, prefix.size());
        let mut found = self.sync_tiles(prefix, tiles.clone()).await?;
        self.confirm_ownership().await?;
        found.retain(|path| !self.is_accepted_loss(path));
        if let Some(path) = found.first() {
            tracing::warn!(
                path,
                "repairing a missing or altered object in the audit archive"
            );
            // A damaged hash tile hides damage to the tiles under it, so the repair covers the whole range.
            let mut damaged = self.sync_tiles(&self.released, tiles).await?;
            damaged.extend(self.recorded_damage());
            self.record(0, damaged).await?;
        }
        Ok(found.pop_first())
    }

    /// Releases events of a cluster that has no archive, which the operator has allowed.
    pub(super) async fn drop_events(&mut self, plan: &mut ReleasePlan) -> Result<(), RoundError> {
        if other_reports(&self.consensus).any(|other| !other.url.is_empty()) {
            plan.limit(0, "other servers have [audit.archive] in their configuration, but the leader does not");
        }
        // A witness that is left behind could never get a consistency proof again.
        let witnessed = self.consensus.read(|state| {
            state
                .witness_policy()
                .and(state.witness_status())
                .map(|status| status.quorum_size)
        });
        plan.limit(
            witnessed.unwrap_or(u64::MAX),
            "the witnesses have not cosigned the events yet",
        );
        if plan.blocked_by(self).is_some() {
            return Ok(());
        }
        let (_, edge_tiles) = self.local_prefix(plan.size).await?;
        self.propose_release(plan, edge_tiles).await
    }

    async fn propose_release(
        &mut self,
        plan: &ReleasePlan,
        edge_tiles: Vec<Vec<u8>>,
    ) -> Result<(), RoundError> {
        // The state remembers only recent roots, and verification may have taken a while.
        let (size, tree_size) = (plan.size, self.audit.leaves.head().size);
        self.wait_for_hashes(tree_size).await?;
        let proof = self.audit.hashes.prove_consistency(size, tree_size).await;
        let proof = proof.map_err(RoundError::local)?;
        // A server whose clock is ahead cannot propose, unless the clock was corrected after the plan was made.
        if self.host.clock.now() < plan.planned_at
            || self
                .consensus
                .read(|state| state.settings() != Some(&self.settings))
        {
            return Err(RoundError::Interrupted(
                "the clock or the settings have changed".to_owned(),
            ));
        }
        let consistency_proof = proof.iter().map(|hash| hash.to_vec()).collect();
        self.propose(Body::ReleaseAuditEvents(ReleaseAuditEvents {
            size,
            edge_tiles,
            tree_size,
            consistency_proof,
        }))
        .await?;
        tracing::info!(
            first_local = size,
            first_available = self.storage.dropped,
            "released audit events that are older than the window"
        );
        Ok(())
    }
}
