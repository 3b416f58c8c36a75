//! Decides how long a busy server delays a commit, so that concurrent callers share it.
//!
//! A commit costs a sync and several thread wake-ups on every server, however little it contains. A group is therefore
//! held until it is as large as the load during the previous commit. A fixed set of callers is soon committed together
//! without waiting for a timer. Independent callers wait for at most `DELAY_MAX`, unless many nodes are attesting.

use std::time::Duration;

use tokio::time::Instant;

/// The target interval between commits under sustained load, and the longest delay in a mass enrolment.
const COMMIT_INTERVAL: Duration = Duration::from_millis(50);
/// How far commits may run ahead of that interval, so that a burst of 20 is never delayed.
const BURST: Duration = Duration::from_secs(1);
/// The longest delay otherwise, counted from the previous commit. It is comparable to a request on an idle server.
const DELAY_MAX: Duration = Duration::from_millis(4);

/// The recent load of one queue. Sizes are in a unit of the queue's choice.
#[derive(Debug, Default)]
pub struct GroupCommit {
    callers: usize,
    size: usize,
    delay_max: Duration,
    /// When the next commit would be due if the earlier ones had kept to `COMMIT_INTERVAL`.
    scheduled: Option<Instant>,
    deadline: Option<Instant>,
}

impl GroupCommit {
    /// Number of SVIDs or enrolments that share a commit well enough to need no delay.
    pub const FULL_SIZE: usize = 32;

    /// Whether the previous commit had more than one caller.
    #[must_use]
    pub const fn has_concurrent_callers(&self) -> bool {
        self.callers > 1
    }

    /// Returns until when to hold a group of this size, or `None` to commit it now.
    #[must_use]
    pub fn hold_until(&self, size: usize) -> Option<Instant> {
        let expects_more = self.has_concurrent_callers() && size < self.size.min(Self::FULL_SIZE);
        self.deadline
            .filter(|deadline| expects_more && *deadline > Instant::now())
    }

    /// Records a finished commit. The load includes the callers that queued behind it.
    pub fn record(&mut self, callers: usize, size: usize) {
        self.schedule(callers, size, DELAY_MAX);
    }

    fn schedule(&mut self, callers: usize, size: usize, delay_max: Duration) {
        let now = Instant::now();
        let scheduled = self.scheduled.unwrap_or(now).clamp(now, now + BURST) + COMMIT_INTERVAL;
        let delay = (scheduled - now).saturating_sub(BURST).min(delay_max);
        *self = Self {
            callers,
            size,
            delay_max,
            scheduled: Some(scheduled),
            deadline: Some(now + delay),
        };
    }

    /// Records a commit in a mass enrolment or re-attestation. Its callers arrive independently, so the size of one group
    /// is no limit for the next.
    pub(crate) fn record_crowd(&mut self) {
        self.schedule(Self::FULL_SIZE, Self::FULL_SIZE, COMMIT_INTERVAL);
    }

    /// Records a commit that could not wait for its group, and so does not measure the load.
    pub(crate) fn record_early(&mut self) {
        self.schedule(self.callers, self.size, self.delay_max);
    }
}
