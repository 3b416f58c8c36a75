//! Determines which events a search could not examine, and the periods to which they belong.

use std::ops::Range;

use mintmark_archive::layout::events_at;
use mintmark_events::gap::{add_gap, gap_of, overlaps};
use mintmark_events::query::LeafQuery;
use mintmark_proto::mintmark::audit::v1::{Gap, GapKind};
use mintmark_proto::mintmark::state::v1::AuditStorage;
use mintmark_state::erased::LOST_LEAF_ACTION;
use mintmark_tlog::tile::TILE_WIDTH;

use super::terms::{SearchTerm, query_terms};
use super::{SearchError, SearchIndex};
use crate::tail::LeavesError;

/// Returns the released events whose objects the operator has accepted as lost, in log order.
#[must_use]
pub fn accepted_losses(storage: &AuditStorage) -> Vec<Gap> {
    let accepted = storage.damaged.iter().filter(|object| object.accepted);
    let mut ranges = Vec::from_iter(accepted.filter_map(|object| events_at(&object.path)));
    ranges.sort_by_key(|events| events.start);
    let mut gaps = Vec::new();
    for events in ranges {
        let events = events.start.max(storage.dropped)..events.end.min(storage.released);
        if !events.is_empty() {
            add_gap(&mut gaps, gap_of(GapKind::Lost, events));
        }
    }
    gaps
}

impl SearchIndex {
    /// Returns the gap that made the read of an event fail.
    pub(super) fn gap_at(&self, index: u64, error: &LeavesError) -> Gap {
        if let LeavesError::Dropped { first_available } = error {
            return gap_of(GapKind::Dropped, 0..*first_available);
        }
        let accepted = accepted_losses(&self.leaves.storage().0);
        let is_accepted = accepted
            .iter()
            .any(|gap| (gap.first..gap.end).contains(&index));
        let kind = if is_accepted {
            GapKind::Lost
        } else {
            GapKind::Unreadable
        };
        let first = index - index % TILE_WIDTH;
        gap_of(kind, first..first + TILE_WIDTH)
    }

    /// Returns the gaps that lie outside of the query's ranges: restores, and events that a wrong clock postdated.
    pub(super) async fn gaps_around(&self, ranges: &[Range<u64>], query: &LeafQuery) -> Vec<Gap> {
        let mut gaps = self.leaves.restore_gaps();
        for reset in self.leaves.clock_resets() {
            if query.svid_valid_at().is_none()
                && query.since_ms() <= reset.to_ms
                && let Some(range) = ranges.iter().rfind(|range| range.start < reset.first)
                && range.end < reset.first
                && self
                    .known_time(range.end)
                    .await
                    .is_none_or(|time| time > reset.to_ms)
            {
                gaps.push(Gap {
                    until_ms: reset.to_ms,
                    ..gap_of(GapKind::Misdated, range.end..reset.first)
                });
            }
        }
        gaps
    }

    /// Returns the span of the placeholders that may hide a match, in a part of one local segment.
    pub(super) async fn placeholders_in(
        &self,
        part: &Range<u64>,
        query: &LeafQuery,
    ) -> Result<Option<Gap>, SearchError> {
        let number = self.segments(part).start;
        let mut offsets = Vec::new();
        if let Some(remaining) = query.for_erased_leaves() {
            offsets = self.with(number, SearchTerm::placeholder()).await?;
            for any_of in query_terms(&remaining) {
                if offsets.is_empty() {
                    break;
                }
                let mut with_term = Vec::new();
                for term in any_of {
                    with_term.extend(self.with(number, term).await?);
                }
                with_term.sort();
                offsets.retain(|offset| with_term.binary_search(offset).is_ok());
            }
        }
        offsets.extend(
            self.with(number, SearchTerm::from_action(LOST_LEAF_ACTION))
                .await?,
        );
        let first = number * self.segment_width();
        let indexes = offsets.iter().map(|offset| first + u64::from(*offset));
        let indexes = indexes.filter(|index| part.contains(index));
        let span = indexes.clone().min().zip(indexes.max());
        Ok(span.map(|(first, last)| gap_of(GapKind::Erased, first..last + 1)))
    }

    /// Dates the gaps by the events around them, and keeps those that concern the query.
    pub(super) async fn date_gaps(
        &self,
        mut gaps: Vec<Gap>,
        query: &LeafQuery,
        size: u64,
    ) -> Vec<Gap> {
        if gaps.is_empty() || !query.request().report_gaps {
            return Vec::new();
        }
        let (storage, _) = self.leaves.storage();
        for gap in &mut gaps {
            let (mut since, mut until) = match gap.kind() {
                GapKind::Restored | GapKind::Misdated => continue,
                GapKind::Erased => (
                    self.known_time(gap.first).await,
                    self.known_time(gap.end - 1).await,
                ),
                _ => (None, None),
            };
            if since.is_none() && gap.first > 0 {
                since = self.known_time(gap.first - 1).await;
            }
            if until.is_none() && gap.end < size {
                until = self.known_time(gap.end).await;
            }
            for reset in &storage.clock_resets {
                if (gap.first..=gap.end).contains(&reset.first) {
                    since = since.map(|since| since.min(reset.to_ms));
                    until = until.map(|until| until.max(reset.from_ms));
                }
            }
            (gap.since_ms, gap.until_ms) = (since.unwrap_or(0), until.unwrap_or(0));
        }
        gaps.retain(|gap| overlaps(gap, query.period_of_gaps(storage.svid_ttl_max_ms)));
        gaps
    }

    async fn known_time(&self, index: u64) -> Option<i64> {
        self.time_of(index).await.ok().flatten()
    }
}
