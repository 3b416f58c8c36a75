//! The timers of the agent's connections. None depends on the size of the fleet.
//!
//! A withdrawal must arrive within 5 s of a server's failure. Noticing the failure takes 3.5 s (`sync::heartbeats`), and
//! [`FAILOVER_STAGGER`] shares the rest with three round trips, or four for a ban.

use std::time::Duration;

use mintmark_proto::urgency::BACKGROUND_WAIT_MAX;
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
/// The head start of a TCP connection after a missed heartbeat. A ban needs the responses of two servers, and a more
/// distant node has no time to ask them in turn.
pub const FAILOVER_STAGGER: Duration = Duration::from_millis(100);
/// How long a link may make no progress. A server answers or sheds a handshake in under half of this time, so an agent
/// never abandons one that the server is about to pay for.
pub const LINK_TIMEOUT: Duration = Duration::from_secs(10);
/// How long the other servers have to contradict a denial. It allows for connecting at a round-trip time of 300 ms.
pub const CONTRADICTION_TIMEOUT: Duration = Duration::from_millis(1_500);

/// The budget gains one handshake or duplicate request in this time.
pub const BUDGET_INTERVAL: Duration = Duration::from_secs(2);
/// A server that completes or closes a handshake only after this time is busy rather than distant or dead.
pub const BUSY_STEP: Duration = Duration::from_secs(1);
/// How long the servers then count as busy. It delays a failover by under 6 s, as the guarantees allow under overload.
pub const BUSY_PERIOD: Duration = Duration::from_secs(9);
/// How long an agent opens no connection after a server has shed one.
pub const SHED_PAUSE: Backoff = Backoff::new(BUSY_STEP, BUSY_PERIOD);

/// How long after the loss of a fresh stream a call waits for the next one, although every address has failed. It
/// covers a restart or an election of 5 s, and the backoff that may just have begun at its end.
pub const RECONNECTION_WAIT: Duration = Duration::from_secs(5).saturating_add(RETRY_MAX);
/// How long a call waits for a server without heartbeats before it also tries another. A commit across regions takes up
/// to 1.5 s.
pub const CALL_PATIENCE: Duration = Duration::from_secs(4);
/// The same while heartbeats arrive. A busy server sheds the request sooner, and workloads wait longer.
pub const LIVE_SERVER_PATIENCE: Duration = Duration::from_secs(6);
/// How long a call waits for its first connection, and then for a response. It outlasts an election.
pub const CALL_TIMEOUT: Duration = Duration::from_secs(20);
/// The same for a call that a server may park.
pub const BACKGROUND_TIMEOUT: Duration = BACKGROUND_WAIT_MAX.saturating_add(CALL_TIMEOUT);

/// The longest delay before looking for a nearer server, so that moves do not compete with a fleet's reconnection.
pub const SURVEY_DELAY: Duration = Duration::from_secs(90);
/// The same if the servers were busy, because their load would look like distance.
pub const BUSY_SURVEY_DELAY: Duration = Duration::from_secs(600);
/// Round-trip times that differ by at most 25% plus this margin are considered equal.
pub const NEAR_MARGIN: Duration = Duration::from_millis(5);
/// Older round-trip times are measured again by the next survey.
pub const MEASUREMENT_AGE_MAX: Duration = Duration::from_secs(3_600);

/// Returns 50 to 100% of `delay`, so that agents that failed together do not retry together.
#[must_use]
pub fn jittered(delay: Duration, jitter_seed: u64) -> Duration {
    Backoff::new(delay, delay).next_delay(jitter_seed)
}
