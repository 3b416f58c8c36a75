//! The retry policy for requests to third parties.

use std::time::{Duration, UNIX_EPOCH};

use ::http::{HeaderMap, StatusCode, header};
use mintmark_identity::clock::Timestamp;

/// Limits on retries after temporary failures.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Retries {
    /// Maximum number of attempts, including the first.
    pub attempts: u32,
    /// Overall time limit for retries, measured from the start of the first attempt.
    pub within: Duration,
}

impl Retries {
    /// A single attempt, for requests that are not idempotent and for callers that implement their own retries.
    pub const NONE: Self = Self {
        attempts: 1,
        within: Duration::ZERO,
    };
}

/// Returns true if the same request may succeed later.
pub(super) fn is_temporary_status(status: StatusCode) -> bool {
    matches!(status.as_u16(), 408 | 429 | 500 | 502..=504)
}

/// Parses `Retry-After` (RFC 9110 section 10.2.3), which is either a number of seconds or a date.
#[must_use]
pub fn retry_after(headers: &HeaderMap, now: Timestamp) -> Option<Duration> {
    let value = headers.get(header::RETRY_AFTER)?.to_str().ok()?.trim();
    if let Ok(seconds) = value.parse() {
        return Some(Duration::from_secs(seconds));
    }
    let date = httpdate::parse_http_date(value).ok()?;
    let date = Timestamp::UNIX_EPOCH.saturating_add(date.duration_since(UNIX_EPOCH).ok()?);
    Some(date.since(now))
}
