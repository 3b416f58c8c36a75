//! Wall time of a simulated machine.
//!
//! It is a fixed date plus the simulated time, plus any offset that a fault applies to this
//! machine's clock. As on a real machine, such a fault does not affect timers (`tokio::time`).
//!
//! The simulator pauses and advances timers itself.

use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::Duration;

use mintmark_identity::clock::{Clock, Timestamp};

/// The start time of every simulation: 2026-01-01T00:00:00Z.
pub const SIMULATION_START: Timestamp = Timestamp::from_unix_secs(1_767_225_600);

/// The time that all machines share, for code that runs between two steps as well.
#[derive(Debug, Clone, Default)]
pub struct SimTime {
    elapsed_ms: Arc<AtomicI64>,
    skipped_ms: Arc<AtomicI64>,
}

impl SimTime {
    /// Notes how far the simulation has come. Called after each step.
    pub fn advance_to(&self, elapsed: Duration) {
        let millis = i64::try_from(elapsed.as_millis()).unwrap_or(i64::MAX);
        self.elapsed_ms.store(millis, Ordering::SeqCst);
    }

    /// How far the simulation has come.
    pub fn elapsed(&self) -> Duration {
        // Outside of a step the simulator's own clock would follow the real one.
        match turmoil::in_simulation()
            .then(turmoil::sim_elapsed)
            .flatten()
        {
            Some(elapsed) => elapsed,
            None => Duration::from_millis(
                u64::try_from(self.elapsed_ms.load(Ordering::SeqCst)).unwrap_or(0),
            ),
        }
    }

    /// Moves all wall clocks forward. Timers do not notice.
    pub fn skip(&self, gap: Duration) {
        self.skipped_ms
            .fetch_add(gap.as_millis() as i64, Ordering::SeqCst);
    }

    /// The date from which [`Self::elapsed`] counts since the last skip.
    pub fn origin(&self) -> Timestamp {
        Timestamp::from_unix_millis(
            SIMULATION_START.unix_millis() + self.skipped_ms.load(Ordering::SeqCst),
        )
    }

    /// The true date.
    pub fn now(&self) -> Timestamp {
        self.origin().saturating_add(self.elapsed())
    }
}

/// One machine's clock.
#[derive(Debug, Clone)]
pub struct SimClock {
    time: SimTime,
    skew_millis: Arc<AtomicI64>,
}

impl SimClock {
    /// A clock that is right.
    pub fn new(time: SimTime) -> Self {
        Self {
            time,
            skew_millis: Arc::default(),
        }
    }

    /// Puts the clock wrong by so much from now on; zero puts it right.
    pub fn set_skew(&self, millis: i64) {
        self.skew_millis.store(millis, Ordering::SeqCst);
    }

    /// By how much it is wrong.
    pub fn offset_millis(&self) -> i64 {
        self.skew_millis.load(Ordering::SeqCst)
    }
}

impl Clock for SimClock {
    fn now(&self) -> Timestamp {
        let truth = self.time.now().unix_millis();
        Timestamp::from_unix_millis(truth.saturating_add(self.offset_millis()))
    }
}
