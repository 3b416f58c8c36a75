//! Finds audit events by time.
//!
//! Events are in chronological order, except where an epoch reset the cluster's clock. Servers and clients therefore
//! bisect each run between two resets separately.

use std::ops::Range;

use mintmark_proto::mintmark::audit::v1::ClockReset;

/// Consecutive events whose times never decrease.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct OrderedRun {
    pub events: Range<u64>,
    /// No event is earlier.
    pub first_ms: i64,
    /// No event is later.
    pub last_ms: i64,
}

impl OrderedRun {
    #[must_use]
    pub fn overlaps(&self, period_ms: &Range<i64>) -> bool {
        self.first_ms < period_ms.end && period_ms.start <= self.last_ms
    }
}

/// Splits the first `size` events at the resets. The result is never empty.
#[must_use]
pub fn ordered_runs(resets: &[ClockReset], size: u64) -> Vec<OrderedRun> {
    let (mut runs, mut start, mut first_ms) = (Vec::new(), 0, i64::MIN);
    for reset in resets.iter().filter(|reset| reset.first < size) {
        runs.push(OrderedRun {
            events: start..reset.first,
            first_ms,
            last_ms: reset.from_ms,
        });
        (start, first_ms) = (reset.first, reset.to_ms);
    }
    runs.push(OrderedRun {
        events: start..size,
        first_ms,
        last_ms: i64::MAX,
    });
    runs
}

/// A binary search for a time within one run. It takes a logarithmic number of steps, however many events are unreadable.
#[derive(Debug)]
pub struct TimeBisection {
    undecided: Range<u64>,
    /// Spans the probes that failed.
    unreadable: Option<Range<u64>>,
}

impl TimeBisection {
    #[must_use]
    pub fn new(events: Range<u64>) -> Self {
        Self {
            undecided: events.start..events.end.max(events.start),
            unreadable: None,
        }
    }

    /// Returns the next event to read, or `None` when the search is complete.
    #[must_use]
    pub fn next_probe(&self) -> Option<u64> {
        let Range { start, end } = self.undecided;
        let skipped = self.unreadable.clone().unwrap_or(start..start);
        let mut sides = [skipped.end..end, start..skipped.start].into_iter();
        let side = sides.find(|side| !side.is_empty())?;
        Some(side.start.midpoint(side.end))
    }

    /// Records whether an event precedes the time.
    pub fn record(&mut self, index: u64, is_earlier: bool) {
        if !self.undecided.contains(&index) {
            return;
        }
        if is_earlier {
            self.undecided.start = index + 1;
        } else {
            self.undecided.end = index;
        }
        let Range { start, end } = self.undecided;
        self.unreadable
            .take_if(|span| span.end <= start || end <= span.start);
    }

    /// Records that the times of these events, which include the probe, are unknown.
    pub fn record_unreadable(&mut self, events: Range<u64>) {
        let span = self.unreadable.get_or_insert(events.clone());
        *span = span.start.min(events.start)..span.end.max(events.end);
    }

    /// Events before this range precede the time, and events after it do not. A complete search leaves it empty, unless
    /// the time falls among unreadable events.
    #[must_use]
    pub fn undecided(&self) -> Range<u64> {
        self.undecided.clone()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_bisection_brackets_the_time_whichever_events_are_unreadable() {
        for (mask, wanted) in (0..256_u32).flat_map(|mask| (0..=8).map(move |at| (mask, at))) {
            let is_unreadable = |index: u64| mask >> index & 1 == 1;
            let mut search = TimeBisection::new(0..8);
            while let Some(index) = search.next_probe() {
                if is_unreadable(index) {
                    search.record_unreadable(index..index + 1);
                } else {
                    search.record(index, index < wanted);
                }
            }
            let Range { start, end } = search.undecided();
            assert!(start <= wanted && wanted <= end, "{mask:b} {wanted}");
            assert!(start == end || is_unreadable(start) && is_unreadable(end - 1));
        }
    }
}
