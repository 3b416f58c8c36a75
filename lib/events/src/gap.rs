//! The events that an answer about history lacks.

use std::ops::Range;

use mintmark_proto::mintmark::audit::v1::{Gap, GapKind};

/// Returns a gap whose times are unknown.
#[must_use]
pub fn gap_of(kind: GapKind, events: Range<u64>) -> Gap {
    Gap {
        kind: kind.into(),
        first: events.start,
        end: events.end,
        ..Gap::default()
    }
}

/// Returns true if the gap may have events of the period.
#[must_use]
pub fn overlaps(gap: &Gap, period_ms: Range<i64>) -> bool {
    gap.since_ms < period_ms.end && (gap.until_ms == 0 || period_ms.start <= gap.until_ms)
}

/// Extends `gap` to include `other`, and everything between them.
pub fn widen(gap: &mut Gap, other: &Gap) {
    gap.first = gap.first.min(other.first);
    gap.end = gap.end.max(other.end);
    gap.since_ms = gap.since_ms.min(other.since_ms);
    let is_open = gap.until_ms == 0 || other.until_ms == 0;
    gap.until_ms = if is_open {
        0
    } else {
        gap.until_ms.max(other.until_ms)
    };
}

/// Adds a gap, and merges it with the previous one of its kind if they touch. Erased events are always merged, because
/// they alternate with events that have a longer retention period.
pub fn add_gap(gaps: &mut Vec<Gap>, gap: Gap) {
    let can_merge = |last: &Gap| match gap.kind() {
        GapKind::Restored => *last == gap,
        GapKind::Erased => true,
        _ => last.first <= gap.end && gap.first <= last.end,
    };
    match gaps.iter_mut().rfind(|last| last.kind == gap.kind) {
        Some(last) if can_merge(last) => widen(last, &gap),
        _ => gaps.push(gap),
    }
}
