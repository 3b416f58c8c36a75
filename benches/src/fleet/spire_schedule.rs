//! When SPIRE 1.15's agent renews SVIDs that have the default TTLs.
//!
//! At every check, it draws a new threshold of 45 to 55 % of the lifetime. Most renewals therefore happen soon after 45 %.

use std::time::Duration;

use tokio::time::Instant;

#[derive(Debug, Clone, Copy)]
pub struct Schedule {
    ttl_seconds: f64,
    backdate_seconds: f64,
    /// With a check every five seconds.
    pub mean_period: Duration,
}

pub const X509: Schedule = Schedule {
    ttl_seconds: 3_600.0,
    backdate_seconds: 10.0,
    mean_period: Duration::from_secs(1_666),
};
pub const JWT: Schedule = Schedule {
    ttl_seconds: 300.0,
    backdate_seconds: 0.0,
    mean_period: Duration::from_secs(149),
};

impl Schedule {
    /// The expiry of an SVID that is issued now.
    pub fn new_expiry(self) -> Instant {
        Instant::now() + Duration::from_secs_f64(self.ttl_seconds)
    }

    /// The expiry of an SVID at a random point of its renewal period.
    pub fn aged_expiry(self) -> Instant {
        self.new_expiry() - self.mean_period.mul_f64(rand::random())
    }

    pub fn is_due(self, expiry: Instant) -> bool {
        let remaining = expiry.saturating_duration_since(Instant::now());
        rand::random::<f64>() < self.renewal_probability(remaining.as_secs_f64())
    }

    fn renewal_probability(self, remaining_seconds: f64) -> f64 {
        let remaining = remaining_seconds / (self.ttl_seconds + self.backdate_seconds);
        ((0.55 - remaining) / 0.1).clamp(0.0, 1.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_mean_periods_follow_from_the_renewal_rule() {
        for schedule in [X509, JWT] {
            let (mut remaining, mut unrenewed, mut mean) = (schedule.ttl_seconds, 1.0_f64, 0.0_f64);
            while unrenewed > 0.0 {
                mean += 5.0 * unrenewed;
                remaining -= 5.0;
                unrenewed *= 1.0 - schedule.renewal_probability(remaining);
            }
            assert_eq!(mean.round() as u64, schedule.mean_period.as_secs());
        }
    }
}
