//! Detects leader failure.
//!
//! A suspected failure only triggers a pre-vote, so a false positive costs a few messages and never affects safety.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use tokio::sync::watch;
use tokio::time::Instant;

use super::config::RaftTiming;
use super::links::RoundTrips;
use super::log_store::LogStore;
use super::type_config::LogId;

/// Round trips added to the election timeout: enough for TCP to retransmit a segment twice.
const ROUND_TRIPS_ADDED: u32 = 4;
/// Maximum time added to the election timeout for measured latency.
const ADDED_TIME_MAX: Duration = Duration::from_secs(4);
/// Once a leader has been without a quorum for this long, it no longer suppresses elections among the members it can
/// still reach.
pub const QUORUM_LOSS_MAX: Duration = Duration::from_secs(5);

/// Tracks the last contact with a healthy leader. Clones share state.
#[derive(Clone)]
pub struct FailureDetector(Arc<Shared>);

struct Shared {
    timing: RaftTiming,
    log: LogStore,
    round_trips: RoundTrips,
    silent_since: Mutex<Instant>,
    suspected: watch::Sender<bool>,
}

impl FailureDetector {
    pub fn new(timing: RaftTiming, log: LogStore, round_trips: RoundTrips) -> Self {
        Self(Arc::new(Shared {
            timing,
            log,
            round_trips,
            silent_since: Mutex::new(Instant::now()),
            suspected: watch::Sender::new(false),
        }))
    }

    /// Records a message from the current leader, or a heartbeat that this member sends as the leader.
    pub fn record_leader_contact(&self, quorum_age: Option<Duration>) {
        if quorum_age.is_some_and(|age| age > QUORUM_LOSS_MAX.max(self.election_timeout())) {
            return;
        }
        self.restart_timer();
        self.0.suspected.send_if_modified(std::mem::take);
    }

    /// Gives an election that is under way time to finish.
    pub fn restart_timer(&self) {
        *self.silent_since() = Instant::now();
    }

    pub fn silence(&self) -> Duration {
        self.silent_since().elapsed()
    }

    /// The configured election timeout, extended to account for network latency to the leader.
    pub fn election_timeout(&self) -> Duration {
        let round_trips = &self.0.round_trips;
        let leader = self.0.log.vote().map(|vote| vote.leader_id.node_id);
        let round_trip = leader
            .and_then(|leader| round_trips.to(leader))
            .unwrap_or_else(|| round_trips.longest());
        let added = round_trip.saturating_mul(ROUND_TRIPS_ADDED);
        let configured = self.0.timing.election_timeout;
        configured.saturating_add(added.min(ADDED_TIME_MAX))
    }

    /// Marks the leader as failed until the next contact.
    pub fn suspect_leader(&self) {
        let suspected = &self.0.suspected;
        suspected.send_if_modified(|now| !std::mem::replace(now, true));
    }

    pub fn watch_suspicion(&self) -> watch::Receiver<bool> {
        self.0.suspected.subscribe()
    }

    /// Whether a log write has been running for so long that this member should not lead or count towards a quorum.
    pub fn is_disk_stalled(&self) -> bool {
        let running = self.0.log.syncs().running_for();
        running.is_some_and(|running| running >= self.0.timing.disk_stall_timeout)
    }

    /// Whether this member would vote for a candidate whose log ends with `candidate_last`.
    pub fn grants_pre_vote(&self, candidate_last: Option<LogId>) -> bool {
        // Use less than the full timeout, because the candidate may have received its last heartbeat slightly earlier
        // than we did.
        let is_silent = self.silence() >= self.election_timeout().saturating_mul(2) / 3;
        // The write may be a vote for an election that is about to succeed.
        let is_writing = self.0.log.syncs().running_for().is_some();
        let (own_last, _) = self.0.log.last_log_id_and_vote();
        is_silent && !is_writing && candidate_last >= own_last
    }

    fn silent_since(&self) -> MutexGuard<'_, Instant> {
        self.0.silent_since.lock()
    }
}
