//! Measures how long log writes take.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use tokio::time::Instant;

use crate::links::smooth;

/// How long after the last write the average is still considered representative.
const RECENT: Duration = Duration::from_secs(10);

/// Measures the duration of a log's writes, which are sequential. Clones share the measurements.
#[derive(Debug, Clone, Default)]
pub struct SyncTimer(Arc<Mutex<Measurements>>);

#[derive(Debug, Default)]
struct Measurements {
    count: u64,
    average: Option<Duration>,
    running_since: Option<Instant>,
    finished_at: Option<Instant>,
}

impl SyncTimer {
    pub(super) async fn time<T>(&self, write: impl Future<Output = T>) -> T {
        let started = Instant::now();
        self.lock().running_since = Some(started);
        let result = write.await;
        let mut measurements = self.lock();
        measurements.count = measurements.count.saturating_add(1);
        measurements.running_since = None;
        let previous = measurements.finished_at.replace(Instant::now());
        let was_idle = previous.is_some_and(|at| started.duration_since(at) >= RECENT);
        let sample = started.elapsed();
        let average = smooth(measurements.average, sample);
        // An idle log takes hours to average out a stall, and would be reported as slow for that long.
        measurements.average = Some(if was_idle {
            average.min(sample)
        } else {
            average
        });
        result
    }

    /// Number of completed writes.
    pub fn count(&self) -> u64 {
        self.lock().count
    }

    /// Smoothed duration of completed writes.
    pub fn average(&self) -> Option<Duration> {
        self.lock().average
    }

    /// Like [`Self::average`], but zero if the log has been idle for a while.
    pub fn recent_average(&self) -> Duration {
        let measurements = self.lock();
        let is_recent = measurements.running_since.is_some()
            || measurements
                .finished_at
                .is_some_and(|at| at.elapsed() < RECENT);
        measurements
            .average
            .filter(|_| is_recent)
            .unwrap_or_default()
    }

    /// How long the current write has been running, if there is one.
    pub fn running_for(&self) -> Option<Duration> {
        self.lock().running_since.map(|since| since.elapsed())
    }

    fn lock(&self) -> MutexGuard<'_, Measurements> {
        self.0.lock()
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::sleep;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_fast_write_after_an_idle_period_replaces_an_old_stall() {
        let (timer, fast) = (SyncTimer::default(), Duration::from_millis(2));
        timer.time(sleep(Duration::from_secs(20))).await;
        sleep(RECENT).await;
        timer.time(sleep(fast)).await;
        assert_eq!(timer.average(), Some(fast));
    }
}
