//! Computes an upper bound on the time since a quorum last confirmed the leader.
//!
//! - A leader measures from when it *sent* the request that a voter acknowledged.
//! - A follower takes the age reported by the leader and adds the time since it sent the last response seen by the
//!   leader. A delayed message can therefore only increase the age, never reduce it.
//! - A report takes effect only after the follower has applied everything committed at the time of the report.
//! - Includes time during which the system is suspended.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use mintmark_identity::clock::Clock;
use mintmark_runtime::boot_instant::BootInstant;
use parking_lot::{Mutex, MutexGuard};

use super::type_config::{LogId, NodeId, Vote};

/// Maximum number of reports waiting for entries to be applied. Once the limit is reached, the newest report is
/// replaced.
const PENDING_REPORTS_MAX: usize = 64;
/// The age that a leader reports when it cannot commit. It exceeds every limit, so followers elect another leader.
const STUCK_LEADER_AGE: Duration = Duration::from_hours(24);

/// Tracks the quorum age. Clones share state.
#[derive(Debug, Clone)]
pub struct QuorumTracker(Arc<Mutex<Inner>>);

#[derive(Debug)]
struct Inner {
    clock: Arc<dyn Clock>,
    start: BootInstant,
    own_node_id: NodeId,
    /// The leader's vote that the acknowledgements below apply to.
    vote: Vote,
    leading: bool,
    configs: Vec<BTreeSet<NodeId>>,
    /// For each member, when the last acknowledged request was sent.
    answered: BTreeMap<NodeId, BootInstant>,
    /// The freshest report whose entries are applied.
    told: Option<LeaderReport>,
    pending: VecDeque<LeaderReport>,
    /// Whether this leader cannot commit, although members may respond.
    is_stuck: bool,
    /// This leader's commit index, which may not have been applied yet, and the time at which it was observed.
    own_commit: Option<(u64, BootInstant)>,
}

/// A quorum age that the leader sent.
#[derive(Debug, Clone, Copy)]
struct LeaderReport {
    as_of: BootInstant,
    age: Duration,
    commit_index: u64,
}

impl LeaderReport {
    fn age_at(&self, now: BootInstant) -> Duration {
        now.since(self.as_of).saturating_add(self.age)
    }
}

impl QuorumTracker {
    #[must_use]
    pub fn new(own_node_id: NodeId, clock: Arc<dyn Clock>) -> Self {
        Self(Arc::new(Mutex::new(Inner {
            start: BootInstant::now(&*clock),
            clock,
            own_node_id,
            vote: Vote::default(),
            leading: false,
            configs: Vec::new(),
            answered: BTreeMap::new(),
            told: None,
            pending: VecDeque::new(),
            is_stuck: false,
            own_commit: None,
        })))
    }

    pub fn update_leadership(&self, vote: Vote, is_leader: bool, voter_sets: &[BTreeSet<NodeId>]) {
        let mut inner = self.lock();
        if inner.vote.leader_id != vote.leader_id {
            inner.vote = vote;
            // Acknowledgements sent to a previous leader do not count for the new leader.
            inner.answered.clear();
            inner.is_stuck = false;
            inner.told = None;
        }
        if inner.leading != is_leader {
            inner.leading = is_leader;
            inner.told = None;
        }
        if inner.configs != voter_sets {
            inner.configs = voter_sets.to_vec();
        }
    }

    /// Returns the current instant, to be passed to [`Self::record_answer`] as `sent_at`.
    #[must_use]
    pub fn now(&self) -> BootInstant {
        self.lock().now()
    }

    /// Records that a voter acknowledged the request sent at `sent_at` under `vote`.
    pub fn record_answer(&self, node: NodeId, vote: &Vote, sent_at: BootInstant) {
        let mut inner = self.lock();
        if inner.vote.leader_id == vote.leader_id {
            let last = inner.answered.entry(node).or_insert(sent_at);
            *last = (*last).max(sent_at);
        }
    }

    /// Records the quorum age sent by the leader. `echoed_clock_ms` identifies the last response that it had seen from
    /// this member, or is 0. The report takes effect when [`Self::record_applied`] reaches `commit_index`.
    pub fn record_leader_report(
        &self,
        time_since_quorum: Duration,
        echoed_clock_ms: u64,
        commit_index: u64,
    ) {
        let mut inner = self.lock();
        let Some(as_of) = inner
            .start
            .checked_add(Duration::from_millis(echoed_clock_ms))
        else {
            return;
        };
        // A timestamp in the future must come from a previous run of this server, whose clock started earlier.
        if echoed_clock_ms == 0 || as_of > inner.now() {
            return;
        }
        inner.pending.truncate(PENDING_REPORTS_MAX - 1);
        inner.pending.push_back(LeaderReport {
            as_of,
            age: time_since_quorum,
            commit_index,
        });
    }

    /// Activates the pending reports whose entries are now applied.
    pub fn record_applied(&self, applied_index: u64) {
        let mut inner = self.lock();
        let now = inner.now();
        let is_applied = |report: &LeaderReport| report.commit_index <= applied_index;
        let effective = inner.pending.iter().copied().filter(is_applied);
        let freshest = effective
            .chain(inner.told)
            .min_by_key(|report| report.age_at(now));
        inner.told = freshest;
        inner.pending.retain(|report| !is_applied(report));
        inner
            .own_commit
            .take_if(|(index, _)| *index <= applied_index);
    }

    /// Records the leader's commit index, and whether the leader is unable to advance it.
    pub fn record_own_progress(&self, commit_index: u64, is_stuck: bool) {
        let mut inner = self.lock();
        let now = inner.now();
        inner.own_commit.get_or_insert((commit_index, now));
        inner.is_stuck = is_stuck;
    }

    /// Whether a quorum has responded to this member since it was elected.
    #[must_use]
    pub fn has_had_quorum(&self) -> bool {
        let inner = self.lock();
        let now = inner.now();
        let mut voter_sets = inner.configs.iter();
        voter_sets.all(|voters| inner.quorum_of(voters, now, None).is_some())
    }

    /// Returns an upper bound on how far a state lags behind the cluster, given that it has applied the log through
    /// `applied`.
    #[must_use]
    pub fn state_age(&self, applied: Option<LogId>) -> Option<Duration> {
        self.record_applied(applied.map_or(0, |id| id.index));
        let age = self.time_since_quorum()?;
        let inner = self.lock();
        if !inner.leading {
            return Some(age);
        }
        // Until an entry of its own term is applied, a leader may lack entries that its predecessor
        // committed.
        applied.filter(|id| id.leader_id == inner.vote.leader_id)?;
        let apply_lag = inner.own_commit.map(|(_, since)| inner.now().since(since));
        Some(age.max(apply_lag.unwrap_or_default()))
    }

    /// Returns the clock value to include in a response. Never zero.
    #[must_use]
    pub fn clock_ms(&self) -> u64 {
        let inner = self.lock();
        let elapsed = inner.now().since(inner.start);
        u64::try_from(elapsed.as_millis())
            .unwrap_or(u64::MAX)
            .max(1)
    }

    /// Returns an upper bound on the time since a quorum confirmed the leader, or `None` if there is no known
    /// confirmation.
    #[must_use]
    pub fn time_since_quorum(&self) -> Option<Duration> {
        let inner = self.lock();
        let now = inner.now();
        if !inner.leading {
            return inner.told.map(|report| report.age_at(now));
        }
        inner.leader_age(now, None)
    }

    /// Returns the age to report to `member` while leading under `vote`. The member is counted as up to date, since it
    /// only uses the report if it still follows that vote. With three voters, this saves a round trip.
    #[must_use]
    pub fn time_since_quorum_with(&self, member: NodeId, vote: &Vote) -> Option<Duration> {
        let inner = self.lock();
        let is_leading = inner.leading && inner.vote.leader_id == vote.leader_id;
        inner
            .leader_age(inner.now(), Some(member))
            .filter(|_| is_leading)
    }

    fn lock(&self) -> MutexGuard<'_, Inner> {
        self.0.lock()
    }
}

impl Inner {
    fn now(&self) -> BootInstant {
        BootInstant::now(&*self.clock)
    }

    fn leader_age(&self, now: BootInstant, current: Option<NodeId>) -> Option<Duration> {
        if self.is_stuck {
            return Some(STUCK_LEADER_AGE);
        }
        let mut oldest = None;
        // Joint consensus needs both the old and the new voters, so use the older confirmation.
        for voters in &self.configs {
            let acked = self.quorum_of(voters, now, current)?;
            oldest = Some(oldest.map_or(acked, |oldest: BootInstant| oldest.min(acked)));
        }
        oldest.map(|oldest| now.since(oldest))
    }

    /// Returns the latest instant at which a majority of `voters` had confirmed this leader.
    fn quorum_of(
        &self,
        voters: &BTreeSet<NodeId>,
        now: BootInstant,
        current: Option<NodeId>,
    ) -> Option<BootInstant> {
        let mut times: Vec<BootInstant> = voters
            .iter()
            .filter_map(|node| {
                if *node == self.own_node_id || Some(*node) == current {
                    Some(now)
                } else {
                    self.answered.get(node).copied()
                }
            })
            .collect();
        times.sort_unstable_by(|left, right| right.cmp(left));
        times.get(voters.len() / 2).copied()
    }
}

#[cfg(test)]
mod tests {
    use mintmark_identity::clock::ManualClock;

    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    fn of(own_node_id: NodeId) -> (QuorumTracker, Arc<ManualClock>) {
        let wall = Arc::new(ManualClock::default());
        (QuorumTracker::new(own_node_id, wall.clone()), wall)
    }

    fn report(tracker: &QuorumTracker, age: Duration, echo: u64) {
        tracker.record_leader_report(age, echo, 0);
        tracker.record_applied(0);
    }

    #[tokio::test(start_paused = true)]
    async fn a_report_counts_only_when_its_entries_are_applied() {
        let (tracker, _) = of(2);
        tokio::time::advance(SECOND).await;
        report(&tracker, Duration::ZERO, tracker.clock_ms());
        tokio::time::advance(SECOND).await;
        tracker.record_leader_report(Duration::ZERO, tracker.clock_ms(), 7);
        tracker.record_applied(6);
        assert_eq!(tracker.time_since_quorum(), Some(SECOND));
        tracker.record_applied(7);
        assert_eq!(tracker.time_since_quorum(), Some(Duration::ZERO));
    }

    #[tokio::test(start_paused = true)]
    async fn a_leader_is_only_as_fresh_as_what_it_has_applied() {
        let (tracker, _) = of(1);
        let vote = Vote::new_committed(3, 1);
        tracker.update_leadership(vote, true, &[voters(&[1, 2, 3])]);
        tracker.record_answer(2, &vote, tracker.now());
        let earlier_term = LogId::new(Vote::new(2, 3).leader_id, 6);
        assert_eq!(tracker.state_age(Some(earlier_term)), None);
        let own_term = |index| Some(LogId::new(vote.leader_id, index));
        assert_eq!(tracker.state_age(own_term(7)), Some(Duration::ZERO));
        tracker.record_own_progress(8, false);
        tokio::time::advance(SECOND).await;
        tracker.record_answer(2, &vote, tracker.now());
        assert_eq!(tracker.state_age(own_term(7)), Some(SECOND));
        assert_eq!(tracker.state_age(own_term(8)), Some(Duration::ZERO));
    }

    fn voters(ids: &[NodeId]) -> BTreeSet<NodeId> {
        ids.iter().copied().collect()
    }

    #[tokio::test(start_paused = true)]
    async fn a_leader_is_as_fresh_as_its_majority() {
        let (clock, _) = of(1);
        let vote = Vote::new_committed(3, 1);
        clock.update_leadership(vote, true, &[voters(&[1, 2, 3, 4, 5])]);
        assert_eq!(clock.time_since_quorum(), None);
        clock.record_answer(2, &vote, clock.now());
        tokio::time::advance(SECOND).await;
        assert_eq!(
            clock.time_since_quorum(),
            None,
            "two of five are no majority"
        );
        clock.record_answer(3, &vote, clock.now());
        assert_eq!(clock.time_since_quorum(), Some(SECOND));
        clock.record_answer(4, &Vote::new_committed(2, 1), clock.now());
        assert_eq!(
            clock.time_since_quorum(),
            Some(SECOND),
            "an answer to an earlier leadership"
        );
        clock.record_answer(4, &vote, clock.now());
        assert_eq!(clock.time_since_quorum(), Some(Duration::ZERO));
        clock.update_leadership(vote, true, &[voters(&[1, 2, 3, 4, 5]), voters(&[1, 6])]);
        assert_eq!(
            clock.time_since_quorum(),
            None,
            "a joint membership needs both majorities"
        );
        clock.update_leadership(Vote::new_committed(4, 1), true, &[voters(&[1, 2])]);
        assert_eq!(
            clock.time_since_quorum(),
            None,
            "answers do not outlive a leadership"
        );
    }

    #[tokio::test(start_paused = true)]
    async fn a_single_voter_is_always_fresh() {
        let (clock, _) = of(1);
        clock.update_leadership(Vote::new_committed(1, 1), true, &[voters(&[1])]);
        tokio::time::advance(SECOND).await;
        assert_eq!(clock.time_since_quorum(), Some(Duration::ZERO));
    }

    #[tokio::test(start_paused = true)]
    async fn the_age_grows_while_the_machine_sleeps() {
        let (clock, wall) = of(1);
        let vote = Vote::new_committed(3, 1);
        clock.update_leadership(vote, true, &[voters(&[1, 2, 3])]);
        clock.record_answer(2, &vote, clock.now());
        wall.sleep(SECOND * 60);
        assert_eq!(clock.time_since_quorum(), Some(SECOND * 60), "a leader");
        clock.update_leadership(Vote::new_committed(4, 2), false, &[voters(&[1, 2, 3])]);
        report(&clock, SECOND, clock.clock_ms());
        wall.sleep(SECOND * 60);
        assert_eq!(clock.time_since_quorum(), Some(SECOND * 61), "a follower");
    }

    #[tokio::test(start_paused = true)]
    async fn a_message_that_was_long_under_way_is_old() {
        let (clock, _) = of(2);
        clock.update_leadership(Vote::new_committed(1, 1), false, &[voters(&[1, 2])]);
        tokio::time::advance(SECOND).await;
        let echo = clock.clock_ms();
        report(&clock, SECOND / 10, 0);
        assert_eq!(
            clock.time_since_quorum(),
            None,
            "nothing bounds the way of this one"
        );
        tokio::time::advance(SECOND * 5).await;
        report(&clock, SECOND / 10, echo);
        assert_eq!(clock.time_since_quorum(), Some(SECOND * 5 + SECOND / 10));
        report(&clock, SECOND, u64::MAX);
        assert_eq!(
            clock.time_since_quorum(),
            Some(SECOND * 5 + SECOND / 10),
            "a clock of the future"
        );
    }
}
