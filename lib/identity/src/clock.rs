//! Wall-clock time.
//!
//! All wall time comes from a [`Clock`] and is represented as a [`Timestamp`]. Arithmetic saturates, so untrusted dates
//! cannot cause an overflow. Code below the composition root takes a `Timestamp`, not a `Clock`. Monotonic time and
//! timers use `tokio::time` and belong to the runtime crate.

use std::fmt;
use std::str::FromStr;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

const MILLIS_PER_SECOND: i64 = 1_000;
const NANOS_PER_MILLI: i32 = 1_000_000;

/// A point in wall-clock time, in whole milliseconds since the Unix epoch.
///
/// `Display` writes RFC 3339 in UTC and omits the milliseconds if they are zero.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct Timestamp(i64);

impl Timestamp {
    /// 1970-01-01T00:00:00Z.
    pub const UNIX_EPOCH: Self = Self(0);

    /// Creates a timestamp from seconds since the epoch, saturating on overflow.
    #[must_use]
    pub const fn from_unix_secs(seconds: i64) -> Self {
        Self(seconds.saturating_mul(MILLIS_PER_SECOND))
    }

    /// Creates a timestamp from milliseconds since the epoch.
    #[must_use]
    pub const fn from_unix_millis(millis: i64) -> Self {
        Self(millis)
    }

    /// Whole seconds since the epoch, rounded down.
    #[must_use]
    pub const fn unix_secs(self) -> i64 {
        self.0.div_euclid(MILLIS_PER_SECOND)
    }

    /// Milliseconds since the epoch.
    #[must_use]
    pub const fn unix_millis(self) -> i64 {
        self.0
    }

    /// Adds a duration, saturating on overflow.
    #[must_use]
    pub fn saturating_add(self, duration: Duration) -> Self {
        Self(self.0.saturating_add(millis(duration)))
    }

    /// Subtracts a duration, saturating on overflow.
    #[must_use]
    pub fn saturating_sub(self, duration: Duration) -> Self {
        Self(self.0.saturating_sub(millis(duration)))
    }

    /// Returns the time elapsed since `earlier`, or zero if `earlier` is later.
    #[must_use]
    pub fn since(self, earlier: Self) -> Duration {
        let millis = i128::from(self.0) - i128::from(earlier.0);
        Duration::from_millis(u64::try_from(millis).unwrap_or(0))
    }

    /// Rounds down to a whole second, the precision of X.509 and JWT dates.
    #[must_use]
    pub const fn floor_to_second(self) -> Self {
        Self(self.0.saturating_sub(self.0.rem_euclid(MILLIS_PER_SECOND)))
    }
}

fn millis(duration: Duration) -> i64 {
    i64::try_from(duration.as_millis()).unwrap_or(i64::MAX)
}

impl fmt::Display for Timestamp {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let millis = i32::try_from(self.0.rem_euclid(MILLIS_PER_SECOND)).unwrap_or(0);
        let date = prost_types::Timestamp {
            seconds: self.unix_secs(),
            nanos: millis.saturating_mul(NANOS_PER_MILLI),
        };
        fmt::Display::fmt(&date, f)
    }
}

impl fmt::Debug for Timestamp {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// The string is not an RFC 3339 date and time.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("not an RFC 3339 date and time, such as 2026-11-24T11:00:00Z")]
pub struct TimestampError;

impl FromStr for Timestamp {
    type Err = TimestampError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        // Without these checks the library would accept a bare date, and treat a time without an offset as UTC.
        let (_, time) = text.split_once(['T', 't']).ok_or(TimestampError)?;
        if !time.contains(['Z', 'z', '+', '-']) {
            return Err(TimestampError);
        }
        let date: prost_types::Timestamp = text.parse().map_err(|_| TimestampError)?;
        // Use 128 bits, because the start of the earliest representable second overflows an i64.
        let millis = i128::from(date.seconds) * i128::from(MILLIS_PER_SECOND)
            + i128::from(date.nanos / NANOS_PER_MILLI);
        i64::try_from(millis).map(Self).map_err(|_| TimestampError)
    }
}

/// A source of wall time.
pub trait Clock: Send + Sync + fmt::Debug {
    /// Returns the current time. It is not monotonic, because the system clock can be set back.
    fn now(&self) -> Timestamp;

    /// Returns the total time that the host has been suspended since boot. Wall time advances during suspension, but
    /// monotonic time and timers do not.
    fn time_suspended(&self) -> Duration {
        Duration::ZERO
    }
}

/// The system's wall clock. It does not track suspension; daemons use the runtime crate's clock, which does.
#[derive(Debug, Clone, Copy, Default)]
pub struct SystemClock;

impl Clock for SystemClock {
    #[expect(
        clippy::disallowed_methods,
        reason = "the one place where wall time enters"
    )]
    fn now(&self) -> Timestamp {
        match SystemTime::now().duration_since(UNIX_EPOCH) {
            Ok(after) => Timestamp::UNIX_EPOCH.saturating_add(after),
            Err(before) => Timestamp::UNIX_EPOCH.saturating_sub(before.duration()),
        }
    }
}

/// A manually controlled clock for tests and the simulator.
#[derive(Debug, Default)]
pub struct ManualClock {
    now: AtomicI64,
    slept_ms: AtomicI64,
}

impl ManualClock {
    /// Creates a clock that is set to `now`.
    #[must_use]
    pub fn new(now: Timestamp) -> Self {
        Self {
            now: AtomicI64::new(now.0),
            slept_ms: AtomicI64::new(0),
        }
    }

    /// Sets the time, forwards or backwards.
    pub fn set(&self, now: Timestamp) {
        self.now.store(now.0, Ordering::SeqCst);
    }

    /// Moves the clock forward.
    pub fn advance(&self, duration: Duration) {
        self.set(self.now().saturating_add(duration));
    }

    /// Simulates a host suspend.
    pub fn sleep(&self, duration: Duration) {
        self.slept_ms.fetch_add(millis(duration), Ordering::SeqCst);
        self.advance(duration);
    }
}

impl Clock for ManualClock {
    fn now(&self) -> Timestamp {
        Timestamp(self.now.load(Ordering::SeqCst))
    }

    fn time_suspended(&self) -> Duration {
        let millis = self.slept_ms.load(Ordering::SeqCst);
        Duration::from_millis(u64::try_from(millis).unwrap_or(0))
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn at(text: &str) -> Timestamp {
        text.parse().unwrap()
    }

    #[test]
    fn known_dates_have_known_seconds() {
        for (text, seconds) in [
            ("1970-01-01T00:00:00Z", 0),
            ("1969-12-31T23:59:59Z", -1),
            ("2000-02-29T12:00:00Z", 951_825_600),
            ("2026-11-24T11:00:00Z", 1_795_518_000),
            ("9999-12-31T23:59:59Z", 253_402_300_799),
            ("0000-01-01T00:00:00Z", -62_167_219_200),
        ] {
            assert_eq!(at(text), Timestamp::from_unix_secs(seconds), "{text}");
            assert_eq!(Timestamp::from_unix_secs(seconds).to_string(), text);
        }
    }

    #[test]
    fn milliseconds_are_written_only_where_there_are_any() {
        assert_eq!(
            Timestamp::from_unix_millis(1).to_string(),
            "1970-01-01T00:00:00.001Z"
        );
        assert_eq!(
            Timestamp::from_unix_millis(-1).to_string(),
            "1969-12-31T23:59:59.999Z"
        );
        assert_eq!(Timestamp::from_unix_millis(-1).unix_secs(), -1);
        assert_eq!(
            Timestamp::from_unix_millis(-1)
                .floor_to_second()
                .unix_millis(),
            -1_000
        );
    }

    #[test]
    fn offsets_and_fractions_are_understood() {
        assert_eq!(at("2026-11-24T12:00:00+01:00"), at("2026-11-24T11:00:00Z"));
        assert_eq!(at("2026-11-24T09:30:00-01:30"), at("2026-11-24T11:00:00Z"));
        assert_eq!(at("1970-01-01T00:00:00.5Z").unix_millis(), 500);
        assert_eq!(at("1970-01-01T00:00:00.123456789Z").unix_millis(), 123);
    }

    #[test]
    fn what_is_not_a_date_is_refused() {
        for text in [
            "",
            "now",
            "2026-11-24",
            "2026-11-24T11:00:00",
            "2026-11-24 11:00:00Z",
            "2026-13-01T00:00:00Z",
            "2026-00-01T00:00:00Z",
            "2025-02-29T00:00:00Z",
            "2026-11-24T24:00:00Z",
            "2026-11-24T11:60:00Z",
            "2026-11-24T11:00:61Z",
            "2026-11-24T11:00:00.Z",
            "2026-11-24T11:00:00.1x3Z",
            "2026-11-24T11:00:00+1:00",
            "2026-11-24T11:00:00+24:00",
            "2026-1-24T11:00:00Z",
            "+2026-11-24T11:00:00Z",
            "+999999999-11-24T11:00:00Z",
            "2026-11-24T11:00:00é",
            "é026-11-24T11:00:00Z",
        ] {
            assert_eq!(text.parse::<Timestamp>(), Err(TimestampError), "{text:?}");
        }
    }

    #[test]
    fn arithmetic_saturates() {
        let end = Timestamp::from_unix_millis(i64::MAX);
        let start = Timestamp::from_unix_millis(i64::MIN);
        assert_eq!(end.saturating_add(Duration::MAX), end);
        assert_eq!(start.saturating_sub(Duration::MAX), start);
        assert_eq!(start.since(end), Duration::ZERO);
        assert_eq!(end.since(start), Duration::from_millis(u64::MAX));
        assert_eq!(start.floor_to_second().unix_millis(), i64::MIN);
        assert_eq!(Timestamp::from_unix_secs(i64::MAX), end);
    }

    #[test]
    fn a_manual_clock_moves_only_when_told() {
        let clock = ManualClock::new(Timestamp::from_unix_secs(10));
        assert_eq!(clock.now(), clock.now());
        clock.advance(Duration::from_millis(1_500));
        assert_eq!(clock.now().unix_millis(), 11_500);
        clock.set(Timestamp::UNIX_EPOCH);
        assert_eq!(clock.now(), Timestamp::UNIX_EPOCH);
        assert_eq!(clock.time_suspended(), Duration::ZERO);
        clock.sleep(Duration::from_secs(3));
        assert_eq!(clock.now().unix_secs(), 3);
        assert_eq!(clock.time_suspended(), Duration::from_secs(3));
    }

    #[test]
    fn the_system_clock_is_past_the_day_this_was_written() {
        assert!(SystemClock.now() > at("2026-01-01T00:00:00Z"));
    }

    proptest! {
        #[test]
        fn every_instant_survives_display_and_parse(
            millis in prop_oneof![any::<i64>(), Just(i64::MIN), Just(i64::MAX), 0..10_i64.pow(14)],
        ) {
            let instant = Timestamp::from_unix_millis(millis);
            prop_assert_eq!(instant.to_string().parse::<Timestamp>(), Ok(instant));
        }

        #[test]
        fn any_text_is_parsed_or_refused_without_panic(text in "\\PC{0,40}|[-+0-9TZ:.]{0,40}") {
            let _ = text.parse::<Timestamp>();
        }
    }
}
