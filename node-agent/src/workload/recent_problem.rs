//! Remembers the last failure that affected a workload, for `mintmark doctor`.
//!
//! `doctor` also probes the dependencies, but with its own permissions, and without a workload's account or executable.

use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

/// How long a failure is reported. Affected callers retry more often than this.
const REPORTED_FOR: Duration = Duration::from_secs(15);

#[derive(Debug)]
pub struct RecentProblem {
    reported_for: Duration,
    /// The time of the last failure, the affected pod or user, and the description.
    last: Mutex<Option<(Instant, String, String)>>,
}

impl Default for RecentProblem {
    fn default() -> Self {
        Self::new(REPORTED_FOR)
    }
}

impl RecentProblem {
    #[must_use]
    pub fn new(reported_for: Duration) -> Self {
        Self {
            reported_for,
            last: Mutex::default(),
        }
    }

    pub fn record(&self, quota_key: &str, description: String) {
        *self.last.lock() = Some((Instant::now(), quota_key.to_owned(), description));
    }

    /// Forgets the failure if it affected this pod or user, which has now been attested completely.
    pub fn resolve(&self, quota_key: &str) {
        self.last
            .lock()
            .take_if(|(_, affected, _)| affected.as_str() == quota_key);
    }

    #[must_use]
    pub fn description(&self) -> Option<String> {
        let (at, _, description) = self.last.lock().clone()?;
        (at.elapsed() < self.reported_for).then_some(description)
    }
}
