//! Measures this node's clock against the servers', using heartbeats and signed statements. A statement needs no valid
//! TLS certificate, so it also reveals a clock that is too wrong to connect.
//!
//! The result only explains failures. No validity check uses it.

use std::{sync::Arc, time::Duration};

use mintmark_identity::clock::{Clock, Timestamp};
use mintmark_proto::node_health::clock_problem;
use mintmark_runtime::boot_instant::BootInstant;
use parking_lot::Mutex;
use tonic::Status;

use crate::code;

/// How long a reading is extrapolated. Even the boot clock stops while a virtual machine is paused.
const READING_AGE_MAX: Duration = Duration::from_secs(600);
/// How long earlier times are ignored. They are usually from messages that were delayed, which arrive in a burst.
const BURST_DURATION: Duration = Duration::from_secs(2);

/// The servers' time, as last observed. Clones share state.
#[derive(Clone, Debug)]
pub struct ServerClock {
    local: Arc<dyn Clock>,
    readings: Arc<Mutex<Readings>>,
}

#[derive(Debug, Default)]
struct Readings {
    last: Option<(BootInstant, Timestamp)>,
    earlier_since: Option<BootInstant>,
    has_warned: bool,
}

impl Readings {
    fn server_time(&self, now: BootInstant) -> Option<Timestamp> {
        let (at, time) = self.last?;
        let age = now.since(at);
        (age < READING_AGE_MAX).then(|| time.saturating_add(age))
    }
}

impl ServerClock {
    #[must_use]
    pub fn new(local: Arc<dyn Clock>) -> Self {
        Self {
            local,
            readings: Arc::default(),
        }
    }

    /// Records the time in an authenticated message that has just arrived, if it has one.
    pub fn observe(&self, server_time: Option<Timestamp>) {
        let Some(time) = server_time else { return };
        let now = BootInstant::now(&*self.local);
        let mut readings = self.readings.lock();
        let lag = readings.server_time(now).map(|known| known.since(time));
        if lag > Some(BURST_DURATION)
            && now.since(*readings.earlier_since.get_or_insert(now)) < BURST_DURATION
        {
            return;
        }
        (readings.last, readings.earlier_since) = (Some((now, time)), None);
        let problem = clock_problem(self.offset_from(time));
        let has_warned = std::mem::replace(&mut readings.has_warned, problem.is_some());
        drop(readings);
        match (problem, has_warned) {
            (Some(problem), false) => tracing::warn!(code = %code::WRONG_CLOCK, "{problem}"),
            (None, true) => tracing::info!("the node's clock agrees with the servers again"),
            _ => {}
        }
    }

    /// Returns how far the local clock is ahead. A step of the local clock takes effect without a new reading.
    #[must_use]
    pub fn offset_seconds(&self) -> Option<i64> {
        let server_time = self
            .readings
            .lock()
            .server_time(BootInstant::now(&*self.local));
        server_time.map(|time| self.offset_from(time))
    }

    fn offset_from(&self, server_time: Timestamp) -> i64 {
        let millis = self
            .local
            .now()
            .unix_millis()
            .saturating_sub(server_time.unix_millis());
        millis.saturating_add(500).div_euclid(1_000)
    }

    /// Adds the clock offset to an error that it may have caused. The error keeps its code.
    #[must_use]
    pub fn explain(&self, status: Status) -> Status {
        let Some(problem) = self.offset_seconds().and_then(clock_problem) else {
            return status;
        };
        let message = format!("{}; {problem} ({})", status.message(), code::WRONG_CLOCK);
        let details = status.details().to_vec().into();
        Status::with_details_and_metadata(
            status.code(),
            message,
            details,
            status.metadata().clone(),
        )
    }
}

#[cfg(test)]
mod tests {
    use mintmark_identity::clock::ManualClock;

    use super::*;
    use crate::grpc_status::not_synced;

    fn at(seconds: i64) -> Timestamp {
        Timestamp::from_unix_secs(seconds)
    }

    fn synchronized() -> (Arc<ManualClock>, ServerClock) {
        let local = Arc::new(ManualClock::new(at(1_000)));
        let servers = ServerClock::new(local.clone());
        servers.observe(Some(at(1_000)));
        (local, servers)
    }

    #[tokio::test(start_paused = true)]
    async fn a_clock_step_is_an_offset_but_a_suspend_is_not() {
        let (local, servers) = synchronized();
        local.sleep(Duration::from_secs(100));
        assert_eq!(
            servers.explain(not_synced()).message(),
            not_synced().message()
        );
        local.set(at(980));
        assert!(
            servers
                .explain(not_synced())
                .message()
                .contains("clock is 2m behind")
        );
        local.sleep(READING_AGE_MAX);
        assert_eq!(servers.offset_seconds(), None);
    }

    #[tokio::test(start_paused = true)]
    async fn delayed_heartbeats_are_not_an_offset_unless_the_difference_persists() {
        let (local, servers) = synchronized();
        local.sleep(Duration::from_secs(30));
        for sent in (1_003..=1_030).step_by(3).chain([930]) {
            servers.observe(Some(at(sent)));
            assert_eq!(servers.offset_seconds(), Some(0));
        }
        local.sleep(Duration::from_secs(3));
        servers.observe(Some(at(933)));
        assert_eq!(servers.offset_seconds(), Some(100));
    }
}
