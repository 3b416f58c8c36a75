//! Groups the keep-alive pings of a listener's connections, because waking a thread costs more than a ping does.
#![expect(
    clippy::disallowed_types,
    reason = "hyper takes Tokio's time as a standard `Instant`"
)]

use std::pin::Pin;
use std::time::{Duration, Instant};

use hyper::rt::{Sleep, Timer};
use hyper_util::rt::TokioTimer;

const STEPS_PER_INTERVAL: u32 = 25;

/// A timer that rounds each deadline up to the next step.
#[derive(Clone, Copy, Debug)]
pub(super) struct KeepAliveTimer {
    origin: Instant,
    step: Duration,
}

impl KeepAliveTimer {
    pub(super) fn new(interval: Duration) -> Self {
        Self {
            origin: TokioTimer::new().now(),
            step: interval / STEPS_PER_INTERVAL,
        }
    }
}

impl Timer for KeepAliveTimer {
    fn sleep(&self, duration: Duration) -> Pin<Box<dyn Sleep>> {
        self.sleep_until(self.now() + duration)
    }

    fn sleep_until(&self, deadline: Instant) -> Pin<Box<dyn Sleep>> {
        let offset = deadline.saturating_duration_since(self.origin).as_nanos();
        let rounded = offset
            .checked_next_multiple_of(self.step.as_nanos())
            .and_then(|nanos| u64::try_from(nanos).ok())
            .and_then(|nanos| self.origin.checked_add(Duration::from_nanos(nanos)));
        TokioTimer::new().sleep_until(rounded.unwrap_or(deadline))
    }

    fn now(&self) -> Instant {
        TokioTimer::new().now()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn nearby_deadlines_fire_together_and_never_early() {
        for (millis, seconds) in [(1, 2), (1_999, 2), (2_000, 2), (2_001, 4)] {
            let start = tokio::time::Instant::now();
            let timer = KeepAliveTimer::new(Duration::from_secs(50));
            timer.sleep(Duration::from_millis(millis)).await;
            assert_eq!(start.elapsed().as_secs(), seconds);
        }
    }
}
