//! Measures this server's clock skew relative to the voters' median, which determines whether the server may propose,
//! campaign and sign. The readings are collected by [`super::compare`].
//!
//! - Readings are extrapolated using a monotonic clock that includes time spent in suspend, so a jump in the local
//!   clock is detected at the next check without exchanging any messages.
//! - The clock cannot be evaluated without readings from a majority.
//! - The skew limit is relaxed by exactly half of a reading's round-trip time.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use mintmark_identity::clock::{Clock, Timestamp};
use mintmark_runtime::boot_instant::BootInstant;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::watch;

use super::type_config::NodeId;

/// Maximum skew from the voters' median at which a server may take part in issuance.
pub const CLOCK_SKEW_MAX: Duration = Duration::from_secs(5);
/// A skewed server recovers after staying within this limit for `RECOVERY_TIME`. The hysteresis keeps a clock near the
/// limit from flapping.
const RECOVERED_SKEW_MAX: Duration = Duration::from_secs(4);
const RECOVERY_TIME: Duration = Duration::from_secs(3);
/// How long a reading remains valid. A quartz clock drifts by 100 ppm, or 0.06 s over this period. Readings from a
/// stopped server remain in use, so that the other two servers in a three-server cluster can determine which clock is
/// wrong.
const READING_AGE_MAX: Duration = Duration::from_secs(600);
/// Until a reading reaches this age, it is not replaced by a less precise reading.
const FRESH_READING_AGE_MAX: Duration = Duration::from_secs(5);
/// Maximum delay between reading the monotonic clock and reading the wall clock.
const READ_GAP_MAX: Duration = Duration::from_millis(100);

/// The result of comparing this server's clock with the voters' clocks.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum ClockState {
    /// Not compared with a majority of the voters yet.
    #[default]
    Unknown,
    /// Within the skew limit.
    Good(ClockOffset),
    /// The skew limit is exceeded, so this server does not propose, campaign or sign.
    Skewed(ClockOffset),
}

/// Offset of this server's clock from the voters' median, in milliseconds. Positive if the local clock is ahead.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct ClockOffset(pub i64);

impl ClockOffset {
    #[must_use]
    pub fn as_secs_f64(self) -> f64 {
        let seconds = self.distance().as_secs_f64();
        if self.0 < 0 { -seconds } else { seconds }
    }

    fn distance(self) -> Duration {
        Duration::from_millis(self.0.unsigned_abs())
    }
}

impl fmt::Display for ClockOffset {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let side = if self.0 < 0 { "behind" } else { "ahead of" };
        write!(
            f,
            "{:.3} s {side} the voters' median",
            self.distance().as_secs_f64()
        )
    }
}

impl ClockState {
    /// Whether this server may propose, campaign and sign.
    #[must_use]
    pub fn is_good(self) -> bool {
        matches!(self, Self::Good(_))
    }

    /// Returns the offset if it exceeds the limit.
    #[must_use]
    pub fn skew(self) -> Option<ClockOffset> {
        match self {
            Self::Skewed(offset) => Some(offset),
            Self::Unknown | Self::Good(_) => None,
        }
    }

    fn same_kind(self, other: Self) -> bool {
        std::mem::discriminant(&self) == std::mem::discriminant(&other)
    }
}

/// Clock readings of all members. Clones share state.
#[derive(Clone)]
pub struct MemberClocks(Arc<Shared>);

struct Shared {
    wall_clock: Arc<dyn Clock>,
    inner: Mutex<Inner>,
    state: watch::Sender<ClockState>,
}

#[derive(Debug)]
struct Inner {
    own_node_id: NodeId,
    voters: BTreeSet<NodeId>,
    readings: BTreeMap<NodeId, ClockReading>,
    /// Whether every member has been polled at least once. Until then, the only response may have come from a member
    /// with an incorrect clock.
    asked_all: bool,
    skewed: Option<ClockOffset>,
    /// When the clock came back within the recovery limit.
    near_since: Option<BootInstant>,
}

#[derive(Debug, Clone, Copy)]
struct ClockReading {
    at: BootInstant,
    wall_ms: i64,
    /// Half of the round trip.
    error: Duration,
}

/// The voters' median time and its error bound.
#[derive(Debug, Clone, Copy)]
struct ClockMedian {
    wall_ms: i64,
    error: Duration,
}

impl MemberClocks {
    #[must_use]
    pub fn new(own_node_id: NodeId, wall_clock: Arc<dyn Clock>) -> Self {
        Self(Arc::new(Shared {
            wall_clock,
            inner: Mutex::new(Inner {
                own_node_id,
                voters: BTreeSet::new(),
                readings: BTreeMap::new(),
                asked_all: false,
                skewed: None,
                near_since: None,
            }),
            state: watch::Sender::new(ClockState::Unknown),
        }))
    }

    pub fn set_voters(&self, voters: BTreeSet<NodeId>) {
        let mut inner = self.lock();
        if inner.voters != voters {
            inner.voters = voters;
            drop(inner);
            self.check();
        }
    }

    pub fn retain(&self, is_member: impl Fn(NodeId) -> bool) {
        let mut inner = self.lock();
        inner.readings.retain(|node, _| is_member(*node));
    }

    /// Returns the current instant, to be passed to [`Self::record_reading`] as `sent_at`.
    #[must_use]
    pub fn now(&self) -> BootInstant {
        BootInstant::now(&*self.0.wall_clock)
    }

    /// Records that a member's clock read `wall_ms` at some point between `sent_at` and now.
    pub fn record_reading(&self, node: NodeId, sent_at: BootInstant, wall_ms: i64) {
        let now = self.now();
        let error = now.since(sent_at) / 2;
        let reading = ClockReading {
            at: sent_at.checked_add(error).unwrap_or(now),
            wall_ms,
            error,
        };
        let mut inner = self.lock();
        let keeps = inner.readings.get(&node).is_some_and(|known| {
            let fresh = now.since(known.at) < FRESH_READING_AGE_MAX;
            fresh && known.error < error && known.contains(&reading)
        });
        if !keeps {
            inner.readings.insert(node, reading);
        }
        drop(inner);
        self.check();
    }

    /// Records that every member has been polled, whether or not it responded.
    pub fn record_round_finished(&self) {
        self.lock().asked_all = true;
        self.check();
    }

    /// Evaluates the local clock now.
    pub fn check(&self) -> ClockState {
        self.read_time().1
    }

    /// Returns the time and the clock state from a single reading, so that the clock cannot jump in between.
    pub fn read_time(&self) -> (Timestamp, ClockState) {
        let (now, own) = self.read_both_clocks();
        let state = self.lock().judge(now, own.unix_millis());
        self.0.state.send_if_modified(|now| {
            let changed = !now.same_kind(state);
            *now = state;
            changed
        });
        (own, state)
    }

    /// Samples the monotonic clock and the wall clock at the same moment. If the thread were descheduled between the
    /// two reads, the wall clock would appear to be off by the length of the delay.
    fn read_both_clocks(&self) -> (BootInstant, Timestamp) {
        let mut before = self.now();
        loop {
            let wall = self.0.wall_clock.now();
            let after = self.now();
            if after.since(before) <= READ_GAP_MAX {
                return (after, wall);
            }
            before = after;
        }
    }

    /// Returns true if a member's clock is known to be close enough to the median for it to vote.
    #[must_use]
    pub fn may_vote(&self, node: NodeId) -> bool {
        let (now, own) = self.read_both_clocks();
        let (inner, own_ms) = (self.lock(), own.unix_millis());
        let median = inner.median(now, own_ms);
        let (Some(median), Some(shows)) = (median, inner.shows(node, now, own_ms)) else {
            return false;
        };
        median.offset_of(shows.wall_ms).distance() <= bound(median.error.max(shows.error))
    }

    /// Notifies when the kind of clock state changes.
    #[must_use]
    pub fn subscribe(&self) -> watch::Receiver<ClockState> {
        self.0.state.subscribe()
    }

    fn lock(&self) -> MutexGuard<'_, Inner> {
        self.0.inner.lock()
    }
}

/// Returns the skew limit for readings with this error.
fn bound(error: Duration) -> Duration {
    CLOCK_SKEW_MAX.saturating_add(error)
}

impl ClockReading {
    /// Extrapolates the reading to `now`, assuming that the clock has not been set since.
    fn carried_to(&self, now: BootInstant) -> ClockMedian {
        let wall_clock = Timestamp::from_unix_millis(self.wall_ms);
        ClockMedian {
            wall_ms: wall_clock.saturating_add(now.since(self.at)).unix_millis(),
            error: self.error,
        }
    }

    /// Returns true if a later reading is consistent with this one, within their error margins.
    fn contains(&self, later: &Self) -> bool {
        let expected = self.carried_to(later.at).wall_ms;
        let moved = Duration::from_millis(expected.abs_diff(later.wall_ms));
        moved <= later.error.saturating_add(self.error)
    }
}

impl ClockMedian {
    fn offset_of(&self, wall_ms: i64) -> ClockOffset {
        ClockOffset(wall_ms.saturating_sub(self.wall_ms))
    }
}

impl Inner {
    fn shows(&self, node: NodeId, now: BootInstant, own_ms: i64) -> Option<ClockMedian> {
        if node == self.own_node_id {
            return Some(ClockMedian {
                wall_ms: own_ms,
                error: Duration::ZERO,
            });
        }
        let reading = self.readings.get(&node)?;
        let young = now.since(reading.at) <= READING_AGE_MAX;
        young.then(|| reading.carried_to(now))
    }

    /// Returns the median of the known voter clocks, provided that they form a majority. For an even count, the two
    /// middle values are averaged, so if two clocks disagree, both are treated as suspect.
    fn median(&self, now: BootInstant, own_ms: i64) -> Option<ClockMedian> {
        let shown = self
            .voters
            .iter()
            .filter_map(|voter| self.shows(*voter, now, own_ms));
        let known: Vec<ClockMedian> = shown.collect();
        if self.voters.is_empty() || known.len() <= self.voters.len() / 2 {
            return None;
        }
        let mut shown: Vec<i64> = known.iter().map(|clock| clock.wall_ms).collect();
        shown.sort_unstable();
        let upper = *shown.get(shown.len() / 2)?;
        let lower = *shown.get(shown.len().saturating_sub(1) / 2)?;
        Some(ClockMedian {
            wall_ms: lower.midpoint(upper),
            error: known.iter().map(|clock| clock.error).max()?,
        })
    }

    fn judge(&mut self, now: BootInstant, own_ms: i64) -> ClockState {
        let Some(median) = self.median(now, own_ms) else {
            // Without readings, a skewed clock is still considered skewed, and a previously good clock is considered
            // unknown.
            self.near_since = None;
            return self.skewed.map_or(ClockState::Unknown, ClockState::Skewed);
        };
        let offset = median.offset_of(own_ms);
        let far = offset.distance() > bound(median.error);
        // The first response may come from the one server whose clock is wrong. Wait for the others.
        if far && self.skewed.is_none() && !self.asked_all {
            return ClockState::Unknown;
        }
        if far {
            self.near_since = None;
            self.skewed = Some(offset);
        } else if self.skewed.is_some() {
            self.skewed = Some(offset);
            if offset.distance() > RECOVERED_SKEW_MAX {
                self.near_since = None;
            } else {
                let since = *self.near_since.get_or_insert(now);
                if now.since(since) >= RECOVERY_TIME {
                    self.skewed = None;
                }
            }
        }
        match self.skewed {
            Some(offset) => ClockState::Skewed(offset),
            None => ClockState::Good(offset),
        }
    }
}

#[cfg(test)]
mod tests;
