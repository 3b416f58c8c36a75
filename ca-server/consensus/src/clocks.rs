//! How far this server's clock is from the voters'.
//!
//! Responsible for: readings of the other members' clocks, the voters' median, and whether this server
//! may propose, campaign and sign by it. Always holds: a jump of the own clock is seen at the next look,
//! without a message, because readings are carried forward by monotonic time, sleep included; no verdict
//! without readings of a majority; the bound errs to the lenient side by half of the round trip that a reading
//! took, and by no more. Not here: taking the readings ([`super::compare`]), and what is refused.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use mintmark_identity::clock::{Clock, Timestamp};
use mintmark_runtime::boot_instant::BootInstant;
use tokio::sync::watch;

use super::type_config::NodeId;

/// How far from the voters' median a server may be that takes part in issuance.
pub const CLOCK_SKEW_MAX: Duration = Duration::from_secs(5);
/// How near it has to come again, and for how long, before it takes part once more: a clock that
/// hovers at the bound would otherwise come and go with every reading.
const RECOVERED_SKEW_MAX: Duration = Duration::from_secs(4);
const RECOVERY_TIME: Duration = Duration::from_secs(3);
/// How long a reading counts. Quartz drifts by 100 ppm: 0.06 s in this time. Readings of a server that has ended
/// still count, so that the two that are left of three know which of them is wrong.
const READING_AGE_MAX: Duration = Duration::from_secs(600);
/// A worse reading does not replace a better one that is younger than this.
const FRESH_READING_AGE_MAX: Duration = Duration::from_secs(5);
/// Longest gap between reading the monotonic clock and the wall clock.
const READ_GAP_MAX: Duration = Duration::from_millis(100);

/// What is known of this server's clock.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum ClockState {
    /// Not compared with a majority of the voters yet.
    #[default]
    Unknown,
    /// Near enough to the voters' median.
    Good(ClockOffset),
    /// Too far from it: this server neither proposes, campaigns nor signs.
    Skewed(ClockOffset),
}

/// Distance of this server's clock from the voters' median, in milliseconds; positive when it is ahead.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct ClockOffset(pub i64);

impl ClockOffset {
    /// In seconds.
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

    /// How far off, if it is too far.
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

/// The clocks of all members, as seen from this one. A clone shares them.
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
    /// Whether every member was asked once. Before that, the first answer of two could be the wrong one.
    asked_all: bool,
    skewed: Option<ClockOffset>,
    /// Since when the clock is near enough again.
    near_since: Option<BootInstant>,
}

/// What a member's clock showed.
#[derive(Debug, Clone, Copy)]
struct ClockReading {
    at: BootInstant,
    wall_ms: i64,
    /// Half of the round trip.
    error: Duration,
}

/// The voters' median, and how far it may be wrong.
#[derive(Debug, Clone, Copy)]
struct ClockMedian {
    wall_ms: i64,
    error: Duration,
}

impl MemberClocks {
    /// Nothing is known yet.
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

    /// Takes over who votes.
    pub fn set_voters(&self, voters: BTreeSet<NodeId>) {
        let mut inner = self.lock();
        if inner.voters != voters {
            inner.voters = voters;
            drop(inner);
            self.check();
        }
    }

    /// Forgets former members.
    pub fn retain(&self, is_member: impl Fn(NodeId) -> bool) {
        let mut inner = self.lock();
        inner.readings.retain(|node, _| is_member(*node));
    }

    /// The present, to note before asking for what [`Self::record_reading`] will be told.
    #[must_use]
    pub fn now(&self) -> BootInstant {
        BootInstant::now(&*self.0.wall_clock)
    }

    /// A member's clock showed `wall_ms` somewhere between `sent_at` and now.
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

    /// Every member was asked, and answered or did not.
    pub fn record_round_finished(&self) {
        self.lock().asked_all = true;
        self.check();
    }

    /// Compares the clock now, and says whether it may be used.
    pub fn check(&self) -> ClockState {
        self.read_time().1
    }

    /// The time, and whether it may be used. Both come from one reading, so that the clock cannot jump in between.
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

    /// Monotonic and wall time of the same moment. If the thread is descheduled between the two readings, the wall
    /// clock would appear to be off by that long.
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

    /// Whether a member's clock is near enough to the median for it to vote. False if not known.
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

    /// Changes when a verdict does.
    #[must_use]
    pub fn subscribe(&self) -> watch::Receiver<ClockState> {
        self.0.state.subscribe()
    }

    fn lock(&self) -> MutexGuard<'_, Inner> {
        let lock = self.0.inner.lock();
        lock.unwrap_or_else(PoisonError::into_inner)
    }
}

/// The bound for readings with this error.
fn bound(error: Duration) -> Duration {
    CLOCK_SKEW_MAX.saturating_add(error)
}

impl ClockReading {
    /// What the clock shows now if nobody has set it since.
    fn carried_to(&self, now: BootInstant) -> ClockMedian {
        let wall_clock = Timestamp::from_unix_millis(self.wall_ms);
        ClockMedian {
            wall_ms: wall_clock.saturating_add(now.since(self.at)).unix_millis(),
            error: self.error,
        }
    }

    /// Whether a later, less exact reading says nothing new.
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

    /// The median of the voters whose clocks are known, if they are a majority. Of an even number, the
    /// middle of the two in the middle: two clocks that contradict each other are both suspect.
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
            // Silence proves nothing: a wrong clock stays wrong, and a good one has to be compared again.
            self.near_since = None;
            return self.skewed.map_or(ClockState::Unknown, ClockState::Skewed);
        };
        let offset = median.offset_of(own_ms);
        let far = offset.distance() > bound(median.error);
        // The first answer may come from the one server whose clock is wrong. Wait for the others.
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
