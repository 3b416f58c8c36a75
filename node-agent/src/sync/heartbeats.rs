//! Decides when the server of a stream counts as silent.
//!
//! Each false alarm costs the other servers a handshake. With a fixed timeout, a fleet's alarms would delay more
//! heartbeats and sustain the overload that caused them. The timeout therefore grows with recent delays.

use std::time::Duration;

use tokio::time::Instant;

/// How late a heartbeat may be if the previous ones were punctual.
const GRACE_MIN: Duration = Duration::from_millis(500);
const GRACE_MAX: Duration = Duration::from_secs(6);
/// The grace period as a multiple of an observed delay.
const DELAY_FACTOR: u32 = 4;

pub(super) struct Heartbeats {
    interval: Duration,
    heard_at: Instant,
    grace: Duration,
}

impl Heartbeats {
    pub(super) fn new(interval: Duration) -> Self {
        Self {
            interval,
            heard_at: Instant::now(),
            grace: GRACE_MIN,
        }
    }

    pub(super) fn silent_at(&self) -> Instant {
        self.heard_at + self.interval + self.grace
    }

    /// Records a message of any kind. The grace period shrinks by the time that has passed without a delay.
    pub(super) fn record_message(&mut self) {
        let gap = std::mem::replace(&mut self.heard_at, Instant::now()).elapsed();
        self.grace = self.grace.saturating_sub(gap).max(GRACE_MIN);
        self.allow_for(gap.saturating_sub(self.interval));
    }

    /// Called at [`Self::silent_at`]. Returns false if a message is still arriving, or if this call is itself late, because
    /// a starved agent may not have read the heartbeat yet.
    pub(super) fn confirm_silence(&mut self, last_data_at: Instant) -> bool {
        self.allow_for(self.silent_at().elapsed());
        self.heard_at = self.heard_at.max(last_data_at);
        self.silent_at() <= Instant::now()
    }

    fn allow_for(&mut self, delay: Duration) {
        let grace = delay.saturating_mul(DELAY_FACTOR).min(GRACE_MAX);
        self.grace = self.grace.max(grace);
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::advance;

    use super::*;

    const MS: Duration = Duration::from_millis(1);

    #[tokio::test(start_paused = true)]
    async fn a_late_heartbeat_extends_the_timeout_until_two_are_punctual() {
        let mut heartbeats = Heartbeats::new(MS * 3_000);
        let gaps_and_timeouts = [
            (3_100, 3_500),
            (3_400, 4_600),
            (60_000, 9_000),
            (3_000, 6_000),
            (3_000, 3_500),
        ];
        for (gap, timeout) in gaps_and_timeouts {
            advance(MS * gap).await;
            heartbeats.record_message();
            assert_eq!(heartbeats.silent_at() - Instant::now(), MS * timeout);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn an_agent_that_wakes_late_waits_once_more() {
        for (woken, is_silent) in [(3_500, true), (4_000, false), (9_000, true)] {
            let (mut heartbeats, heard_at) = (Heartbeats::new(MS * 3_000), Instant::now());
            advance(MS * woken).await;
            assert_eq!(heartbeats.confirm_silence(heard_at), is_silent, "{woken}");
            tokio::time::sleep_until(heartbeats.silent_at()).await;
            assert!(heartbeats.confirm_silence(heard_at));
        }
    }
}
