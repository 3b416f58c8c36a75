//! The job that runs on every server. The leader archives and releases, and followers check that they can read.
//!
//! While the log is idle, archived and undamaged, and no release is due, the job sends no request to the store.
//! Only a leader with a window then keeps a timer, because events age without any change to the state. With
//! a retention period, it also visits the store once per step of the expiry.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use mintmark_consensus::{Consensus, RaftRole};
use mintmark_identity::entropy::draw_u64;
use mintmark_runtime::Host;
use mintmark_runtime::backoff::Backoff;
use mintmark_state::keeps_for_a_time;

use super::LeaderFindings;
use super::deletion::Deletion;
use super::expiry::ExpirySchedule;
use super::other_logs::OtherLogs;
use super::progress::UploadProgress;
use super::release::{ReleasePlan, STEPS_PER_WINDOW};
use super::round::{Round, RoundError};
use crate::AuditLog;
use crate::retention::CHECK_INTERVAL;

const RETRY_DELAY_MIN: Duration = Duration::from_secs(1);
/// Shorter than the hour after which `doctor` reports a late release.
const AGE_CHECK_INTERVAL_MAX: Duration = Duration::from_mins(30);

pub(super) struct ArchiveJob {
    host: Host,
    consensus: Consensus,
    audit: AuditLog,
    progress: Option<UploadProgress>,
    other_logs: OtherLogs,
    expiry: ExpirySchedule,
    deletion: Deletion,
    /// The archived size at this follower's last successful probe.
    probed: Option<u64>,
    /// The first event that this server cannot read from the archive. The leader treats it like a sink's position.
    first_needed: Arc<AtomicU64>,
}

impl ArchiveJob {
    pub(super) fn new(host: &Host, consensus: Consensus, audit: &AuditLog) -> Self {
        let first_needed = Arc::new(AtomicU64::new(
            audit.archive.store.as_ref().map_or(u64::MAX, |_| 0),
        ));
        audit.delivery_progress.track(&first_needed);
        Self::with_position(host, consensus, audit, first_needed)
    }

    /// Returns a job that has made no progress, and holds back the same events as this one.
    pub(super) fn restarted(&self) -> Self {
        let first_needed = Arc::clone(&self.first_needed);
        Self::with_position(
            &self.host,
            self.consensus.clone(),
            &self.audit,
            first_needed,
        )
    }

    fn with_position(
        host: &Host,
        consensus: Consensus,
        audit: &AuditLog,
        first_needed: Arc<AtomicU64>,
    ) -> Self {
        Self {
            host: host.clone(),
            consensus,
            audit: audit.clone(),
            progress: None,
            other_logs: OtherLogs::default(),
            expiry: ExpirySchedule::default(),
            deletion: Deletion::default(),
            probed: None,
            first_needed,
        }
    }

    pub(super) async fn run(mut self) {
        let archive = &self.audit.archive;
        let interval = archive
            .store
            .as_ref()
            .map_or(CHECK_INTERVAL, |_| archive.interval);
        let mut backoff = Backoff::new(RETRY_DELAY_MIN, interval);
        let mut status = self.consensus.watch_status();
        loop {
            status.mark_unchanged();
            let outcome = self.run_round().await;
            let pause = match &outcome {
                Ok(true) => continue,
                Ok(false) => {
                    backoff.reset();
                    // A follower must notice soon that it has become the leader.
                    self.progress
                        .as_ref()
                        .map_or(interval.min(CHECK_INTERVAL), |_| interval)
                }
                Err(error) => {
                    tracing::debug!(%error, "failed to archive or release audit events");
                    backoff.next_delay(draw_u64(&*self.host.entropy))
                }
            };
            tokio::time::sleep(pause).await;
            if outcome.is_ok() {
                tokio::select! {
                    biased;
                    _ = status.changed() => {}
                    () = self.audit.archive.read_failed.notified() => {}
                    () = self.wait_until_due() => {}
                }
            }
        }
    }

    /// Waits until another round is needed although neither the state nor the leader has changed.
    async fn wait_until_due(&self) {
        let health = self
            .audit
            .archive_health(&self.consensus)
            .unwrap_or_default();
        let is_behind = self
            .progress
            .as_ref()
            .is_some_and(|progress| !progress.covers(health.size));
        if is_behind || !health.damaged.is_empty() || !health.release_blocked_by.is_empty() {
            return;
        }
        let step = Duration::from_secs(health.keep_local_seconds) / STEPS_PER_WINDOW;
        if step.is_zero() || self.consensus.role() != RaftRole::Leader {
            return std::future::pending().await;
        }
        tokio::time::sleep(step.min(AGE_CHECK_INTERVAL_MAX)).await;
    }

    /// Returns true if more work is waiting.
    pub(super) async fn run_round(&mut self) -> Result<bool, RoundError> {
        let Some(mut round) = Round::new(&self.host, &self.consensus, &self.audit) else {
            if self.audit.archive.store.is_none() {
                // A window that was removed must not keep holding back erasure.
                self.first_needed.store(u64::MAX, Ordering::Relaxed);
            }
            return Ok(false);
        };
        if self
            .progress
            .take_if(|progress| !progress.applies_to(&round))
            .is_some()
        {
            self.deletion = Deletion::default();
        }
        if round.leader_term.is_none() {
            self.audit.archive.status.lock().leader = LeaderFindings::default();
        }
        if let Err(error) = Box::pin(round.discard_damaged_index()).await {
            tracing::debug!(%error, "failed to check the archive's search index");
        }
        let outcome = match round.leader_term {
            Some(_) => Box::pin(self.lead(&mut round)).await,
            None => Box::pin(self.follow(&round)).await.map(|()| false),
        };
        if !matches!(outcome, Err(RoundError::Interrupted(_))) {
            let problem = outcome.as_ref().err().map(ToString::to_string);
            self.audit
                .archive
                .set_problem(problem, self.host.clock.now());
        }
        outcome
    }

    fn needs_archive(&self, round: &Round) -> bool {
        self.audit.archive.store.is_some() || !round.storage.parts.is_empty()
    }

    /// Returns true if a recent failure calls for another look at the store.
    fn take_recheck_needed(&self) -> bool {
        let mut status = self.audit.archive.status.lock();
        std::mem::take(&mut status.has_failed_read)
            || status.problem.is_some()
            || !status.suspects.is_empty()
    }

    pub(super) async fn follow(&mut self, round: &Round) -> Result<(), RoundError> {
        self.audit.archive.status.lock().release_blocked_by.clear();
        let outcome = self.probe(round).await;
        // The position would also hold back erasure and drops, which need no archive.
        let first_needed = if !self.needs_archive(round) || keeps_for_a_time(&round.settings) {
            u64::MAX
        } else {
            self.probed.unwrap_or(0)
        };
        self.first_needed.store(first_needed, Ordering::Relaxed);
        let _ = self
            .consensus
            .first_needed_leaf(self.audit.delivery_progress.first_undelivered());
        outcome
    }

    async fn probe(&mut self, round: &Round) -> Result<(), RoundError> {
        let is_current = !self.take_recheck_needed() && self.probed == Some(round.storage.archived);
        if is_current || round.storage.parts.is_empty() {
            return Ok(());
        }
        self.probed = None;
        let suspects = self.audit.archive.status.lock().suspects.clone();
        let damaged = round.probe(&suspects).await?;
        self.probed = damaged.is_empty().then_some(round.storage.archived);
        let mut status = self.audit.archive.status.lock();
        status.suspects.retain(|path| !suspects.contains(path));
        status.suspects.extend(damaged);
        Ok(())
    }

    async fn lead(&mut self, round: &mut Round) -> Result<bool, RoundError> {
        self.first_needed.store(u64::MAX, Ordering::Relaxed);
        if round.should_abandon_archive() {
            round.abandon_archive().await?;
        }
        let mut plan = round.plan_release().await?;
        let released = round.storage.released;

        let outcome = if self.needs_archive(round) {
            Box::pin(self.archive(round, plan.as_mut())).await
        } else {
            Ok(false)
        };
        let is_unusable = matches!(outcome, Err(RoundError::Archive(_)));
        match &mut plan {
            Some(plan) if !self.needs_archive(round) => round.drop_events(plan).await?,
            Some(plan) if is_unusable => plan.limit(0, "the leader cannot use the archive"),
            _ => {}
        }
        let stalled = plan.as_ref().filter(|_| round.storage.released == released);
        let reason = stalled
            .and_then(|plan| plan.blocked_by(round))
            .unwrap_or_default();
        reason.clone_into(&mut self.audit.archive.status.lock().release_blocked_by);
        outcome
    }

    async fn archive(
        &mut self,
        round: &mut Round,
        plan: Option<&mut ReleasePlan>,
    ) -> Result<bool, RoundError> {
        let is_expiry_due = self.expiry.is_due(round);
        let is_idle = !self.take_recheck_needed()
            && round.unindexed_segment().is_none()
            && !is_expiry_due
            && !self.deletion.is_unfinished
            && plan
                .as_ref()
                .is_none_or(|plan| plan.blocked_by(round).is_some())
            && self
                .progress
                .as_ref()
                .is_some_and(|progress| progress.covers(round.latest.size))
            && self.audit.reported_damage(&self.consensus).is_empty();
        if is_idle {
            return Ok(false);
        }
        // A leader that is still replaying its log, or was deposed, would judge the archive by an outdated state.
        let is_current = Box::pin(self.consensus.read_index()).await.is_ok()
            && self.consensus.read(|state| {
                *state.audit_storage() == round.storage && state.audit_log_name() == round.log
            });
        if !is_current {
            return Err(RoundError::Interrupted("the state is outdated".to_owned()));
        }
        round.check_archiving_is_allowed()?;
        let follows = self.other_logs.check(round, is_expiry_due).await?;
        let mut is_changed = round.claim(follows).await?;
        if let Some(progress) = &self.progress {
            is_changed |= !progress.matches_store(round).await?;
        }
        let progress = match self.progress.take().filter(|_| !is_changed) {
            Some(progress) => progress,
            None => {
                self.audit.archive.check_volume(&self.host).await;
                UploadProgress::resume(round).await?
            }
        };
        let progress = self.progress.insert(progress);
        // Expiry comes first, so that objects that a lifecycle rule has deleted are not recorded as damage.
        let expired = if is_expiry_due {
            round.expire_events().await
        } else {
            Ok(())
        };
        // The step counts even if the upload fails, or every retry would drop more events.
        let has_stepped = is_expiry_due && expired.is_ok();
        if has_stepped {
            self.expiry.record_step();
            self.deletion.schedule(round);
        }
        let mut has_backlog = progress.advance(round).await?;
        if has_stepped {
            round.renew_current_objects(progress.signed).await?;
        }
        let released = round.storage.released;
        if let Some(plan) = plan {
            has_backlog |= round.release_archived(plan, progress.signed).await?;
        }
        has_backlog |= round.extend_index().await;
        self.deletion.run(round, released, progress.signed).await;
        expired.map(|()| has_backlog || self.deletion.is_unfinished)
    }
}
