//! Remembers the last dependency failure that affected a workload, for `mintmark doctor`.
//!
//! `doctor` also probes the dependencies, but with its own permissions, and without a workload's account or executable.

use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

/// How long a failure is reported. Affected callers retry more often than this.
const REPORTED_FOR: Duration = Duration::from_secs(15);

/// The time of the last failure, the affected user, and the description.
#[derive(Default, Debug)]
pub struct RecentProblem(Mutex<Option<(Instant, u32, String)>>);

impl RecentProblem {
    pub fn record(&self, uid: u32, description: String) {
        *self.0.lock() = Some((Instant::now(), uid, description));
    }

    /// Forgets the failure if it affected this user, who has now been attested completely.
    pub fn resolve(&self, uid: u32) {
        self.0.lock().take_if(|(_, affected, _)| *affected == uid);
    }

    #[must_use]
    pub fn description(&self) -> Option<String> {
        let (at, _, description) = self.0.lock().clone()?;
        (at.elapsed() < REPORTED_FOR).then_some(description)
    }
}
