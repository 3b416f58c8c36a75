//! The timers of the agent's connections. None depends on the size of the fleet.
//!
//! A withdrawal must arrive within 5 s of a server's failure. Noticing the failure takes 3.5 s (`sync::heartbeats`), and
//! [`RETRY_FIRST`] and [`STAGGER`] share the rest with three round trips.

use std::time::Duration;

use mintmark_runtime::backoff::Backoff;

/// The first delay after a failure. It also spreads the agents of a failed server.
pub const RETRY_FIRST: Duration = Duration::from_millis(200);
/// The longest delay after a failure, so that service resumes within 5 s of an outage's end.
pub const RETRY_MAX: Duration = Duration::from_secs(3);
/// The retry policy for everything that workloads wait for.
pub const RETRY: Backoff = Backoff::new(RETRY_FIRST, RETRY_MAX);
/// The same for work that can wait, and for requests that the servers have refused.
pub const SLOW_RETRY: Backoff = Backoff::new(RETRY_FIRST, Duration::from_secs(30));

/// The head start of an attempt over the next one. It exceeds an intercontinental round trip.
pub const STAGGER: Duration = Duration::from_millis(500);
/// How long a link may make no progress. A server answers or sheds a handshake in under half of this time, so an agent
/// never abandons one that the server is about to pay for.
pub const LINK_TIMEOUT: Duration = Duration::from_secs(10);
/// How long the other servers have to contradict a denial. It allows for connecting at a round-trip time of 300 ms.
pub const CONTRADICTION_TIMEOUT: Duration = Duration::from_millis(1_500);

/// A server that completes a handshake or a statement only after this time is busy rather than distant.
pub const BUSY_STEP: Duration = Duration::from_secs(1);
/// How much longer an enrolling agent waits for a busy server. The guarantees allow this delay under overload.
pub const BUSY_PATIENCE: Duration = Duration::from_secs(6);

/// How long a call waits for one server before it also tries another. A commit across regions takes up to 1.5 s.
pub const CALL_PATIENCE: Duration = Duration::from_secs(4);
/// How long a call waits for its first connection, and then for a response. It outlasts an election.
pub const CALL_TIMEOUT: Duration = Duration::from_secs(20);

/// The longest delay before looking for a nearer server, so that moves do not compete with a fleet's reconnection.
pub const SURVEY_DELAY: Duration = Duration::from_secs(90);
/// Round-trip times that differ by at most 25% plus this margin are considered equal.
pub const NEAR_MARGIN: Duration = Duration::from_millis(5);
/// Older round-trip times are measured again by the next survey.
pub const MEASUREMENT_AGE_MAX: Duration = Duration::from_secs(3_600);

/// Returns 50 to 100% of `delay`, so that agents that failed together do not retry together.
#[must_use]
pub fn jittered(delay: Duration, jitter_seed: u64) -> Duration {
    Backoff::new(delay, delay).next_delay(jitter_seed)
}
