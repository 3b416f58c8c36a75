//! Renews a lease until it expires.
//!
//! Each renewal is attempted after two thirds of the remaining time. If renewals fail or no longer extend the lease,
//! the number of further requests is therefore logarithmic in the TTL.

use std::time::Duration;

use mintmark_cli_common::output::RetryWarnings;
use mintmark_client::failure::Failure;
use mintmark_client::notice::print_note;
use mintmark_identity::clock::Clock;
use mintmark_identity::validity::DurationText;
use mintmark_runtime::boot_instant::BootInstant;
use mintmark_runtime::renewal_timer::sleep_until_renewal;
use serde::Deserialize;

const PAUSE_MIN: Duration = Duration::from_millis(500);

/// The lease of a login token or of a dynamic credential.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default)]
pub struct Lease {
    /// Empty for a token and for a static secret.
    pub lease_id: String,
    /// In seconds; 0 if it never expires.
    pub lease_duration: u64,
    pub renewable: bool,
}

impl Lease {
    /// Keeps the lease renewed, and returns once it has expired. `renew` returns the new TTL in seconds, and `what`
    /// describes the lease in warnings.
    pub async fn keep(
        &self,
        clock: &dyn Clock,
        what: &str,
        renew: impl AsyncFn() -> Result<u64, Failure>,
    ) {
        let mut ttl = Duration::from_secs(self.lease_duration);
        let (mut granted_at, mut is_capped) = (BootInstant::now(clock), false);
        let mut warnings = RetryWarnings::default();
        loop {
            // The server measures the lease, so a suspend shortens it, but a step of this host's clock does not.
            let left = ttl.saturating_sub(BootInstant::now(clock).since(granted_at));
            if left.is_zero() {
                return;
            }
            if !self.renewable || left <= PAUSE_MIN {
                sleep_until_renewal(clock, left).await;
                continue;
            }
            sleep_until_renewal(clock, (left / 3 * 2).max(PAUSE_MIN)).await;
            match renew().await.map(Duration::from_secs) {
                Ok(granted) => {
                    // Keep renewing even if the TTL is shorter, since an administrator may have lowered the role's TTL.
                    if granted < ttl && !is_capped {
                        print_note(&format!(
                            "warning: {what} was renewed for only {}, and has probably reached its maximum TTL; \
                             restart the command if it uses dynamic credentials",
                            DurationText(granted)
                        ));
                    }
                    (is_capped, ttl, granted_at) =
                        (granted < ttl || is_capped, granted, BootInstant::now(clock));
                    warnings.reset();
                }
                Err(failure) => warnings.warn_once(&failure, "retrying until it expires"),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use mintmark_client::failure::Exit;
    use mintmark_identity::clock::ManualClock;
    use tokio::time::Instant;

    use mintmark_proto::code;

    use super::*;

    const HOUR: u64 = 3600;

    /// Returns the number of renewals and the lifetime of a one-hour lease. `server` maps its age to a new TTL.
    async fn keep(renewable: bool, server: impl Fn(u64) -> Option<u64>) -> (u32, u64) {
        let lease = Lease {
            lease_duration: HOUR,
            renewable,
            ..Lease::default()
        };
        let (start, requests) = (Instant::now(), Cell::new(0));
        let renew = async || {
            requests.set(requests.get() + 1);
            let ttl = server(start.elapsed().as_secs());
            ttl.ok_or_else(|| {
                Failure::new(code::OPENBAO_FAILED, "unavailable").with_exit(Exit::Unavailable)
            })
        };
        lease
            .keep(&ManualClock::default(), "the lease", renew)
            .await;
        (requests.get(), start.elapsed().as_secs())
    }

    #[tokio::test(start_paused = true)]
    async fn a_lease_is_renewed_promptly_after_a_suspend() {
        let lease = Lease {
            lease_duration: HOUR,
            renewable: true,
            ..Lease::default()
        };
        let (clock, start) = (ManualClock::default(), Instant::now());
        let suspend = async { clock.sleep(Duration::from_secs(HOUR - 60)) };
        tokio::join!(lease.keep(&clock, "the lease", async || Ok(0)), suspend);
        assert!(start.elapsed().as_secs() < 60);
    }

    #[tokio::test(start_paused = true)]
    async fn renewal_ends_at_the_maximum_ttl() {
        let capped = |age: u64| Some(HOUR.min((2 * HOUR).saturating_sub(age + 1)));
        let (requests, lifetime) = keep(true, capped).await;
        assert!(
            requests < 15 && lifetime.abs_diff(2 * HOUR) <= 2,
            "{requests} {lifetime}"
        );
        assert_eq!(keep(false, capped).await, (0, HOUR));
    }

    #[tokio::test(start_paused = true)]
    async fn a_failed_renewal_is_retried_until_the_lease_expires() {
        let (requests, lifetime) = keep(true, |_| None).await;
        assert!(
            requests < 15 && lifetime.abs_diff(HOUR) <= 1,
            "{requests} {lifetime}"
        );
        let recovers = |age| (3000..HOUR).contains(&age).then_some(HOUR);
        assert!(keep(true, recovers).await.1 > HOUR + 3000);
    }
}
