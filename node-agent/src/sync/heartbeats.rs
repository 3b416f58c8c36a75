//! Decides when the server of a stream counts as silent.

use std::time::Duration;

use tokio::time::Instant;

/// How late a heartbeat may be.
const GRACE: Duration = Duration::from_millis(500);

pub(super) struct Heartbeats {
    interval: Duration,
    silent_at: Instant,
    has_waited_again: bool,
}

impl Heartbeats {
    pub(super) fn new(interval: Duration) -> Self {
        Self {
            interval,
            silent_at: Instant::now() + interval + GRACE,
            has_waited_again: false,
        }
    }

    pub(super) const fn silent_at(&self) -> Instant {
        self.silent_at
    }

    /// Records a message of any kind.
    pub(super) fn record_message(&mut self) {
        *self = Self::new(self.interval);
    }

    /// Called at [`Self::silent_at`]. Returns false if a message is still arriving, or if this call is itself late, because
    /// a starved agent may not have read the heartbeat yet.
    pub(super) fn confirm_silence(&mut self, last_data_at: Instant) -> bool {
        let now = Instant::now();
        if self.silent_at + GRACE / 4 < now && !std::mem::replace(&mut self.has_waited_again, true)
        {
            self.silent_at = now + GRACE;
        }
        self.silent_at = self.silent_at.max(last_data_at + self.interval + GRACE);
        self.silent_at <= now
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::advance;

    use super::*;

    const MS: Duration = Duration::from_millis(1);

    #[tokio::test(start_paused = true)]
    async fn an_agent_that_wakes_late_waits_once_more() {
        for (woken, is_silent) in [(3_500, true), (4_000, false), (9_000, false)] {
            let (mut heartbeats, heard_at) = (Heartbeats::new(MS * 3_000), Instant::now());
            advance(MS * woken).await;
            assert_eq!(heartbeats.confirm_silence(heard_at), is_silent, "{woken}");
            tokio::time::sleep_until(heartbeats.silent_at()).await;
            assert!(heartbeats.confirm_silence(heard_at));
        }
    }
}
