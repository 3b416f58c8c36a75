//! Divides a search into parts, and selects the leaves to read in each from the local index or the archive's.

use std::ops::Range;

use mintmark_events::gap::{add_gap, gap_of};
use mintmark_events::query::LeafQuery;
use mintmark_proto::mintmark::audit::v1::{Gap, GapKind};
use mintmark_tlog::tile::TILE_WIDTH;

use super::archived::{FAN_OUT, IndexLookup, IndexedBundles};
use super::terms::{SearchTerm, query_terms};
use super::{CandidateRun, SearchError, SearchIndex, runs};
use crate::tail::LeavesError;

impl SearchIndex {
    /// Splits off one end of a non-empty range, up to the nearest boundary of a segment, the index or the archive.
    /// Archived segments are taken in groups, and dropped leaves all at once.
    pub(super) fn take_next_range(&self, left: &mut Range<u64>, from_end: bool) -> Range<u64> {
        let Range { start, end } = *left;
        let (covered, first_local) = (self.covered(), self.first_local());
        let first_available = self.leaves.first_available();
        let next = if from_end { end - 1 } else { start };
        let width = if next < first_available {
            first_available
        } else if next < covered.start.min(first_local) {
            self.segment_width() * FAN_OUT
        } else {
            self.segment_width()
        };
        let aligned = next - next % width;
        let cuts = [
            aligned,
            aligned + width,
            covered.start,
            covered.end,
            first_local,
            first_available,
        ];
        let cuts = cuts.into_iter().filter(|cut| start < *cut && *cut < end);
        if from_end {
            left.end = cuts.max().unwrap_or(start);
            left.end..end
        } else {
            left.start = cuts.min().unwrap_or(end);
            start..left.start
        }
    }

    /// Returns the leaves to read in a part, which are all of them unless it is indexed. Adds the placeholders among the
    /// others to `gaps`.
    pub(super) async fn plan(
        &self,
        part: &Range<u64>,
        query: &LeafQuery,
        visible: Option<&[SearchTerm]>,
        gaps: &mut Vec<Gap>,
    ) -> Result<Vec<CandidateRun>, SearchError> {
        // Reading dropped leaves yields their gap, or an error.
        if part.end <= self.leaves.first_available() {
            return Ok(vec![CandidateRun::whole(part.clone())]);
        }
        let is_indexed = || {
            let covered = self.covered();
            covered.start <= part.start && part.end <= covered.end
        };
        let (number, mut terms) = (self.segments(part).start, query_terms(query));
        let is_selective = !terms.is_empty() || query.svid_valid_at().is_some();
        let needs_gaps = is_selective && query.request().report_gaps;
        let needs_placeholders = needs_gaps && query.for_erased_leaves().is_some();
        if is_indexed() && (!needs_placeholders || self.indexes_placeholders(number).await?) {
            let mut candidates = Vec::new();
            if self.may_hold(number, query) {
                candidates = self.candidates(number, &terms, part).await?;
                self.retain_in_scope(number, visible, &mut candidates)
                    .await?;
            }
            if needs_gaps && let Some(gap) = self.placeholders_in(part, query).await? {
                add_gap(gaps, gap);
            }
            // If the segment was released during the lookup, candidates may be missing.
            if is_indexed() {
                return Ok(runs(candidates));
            }
        }
        let mut bundles = IndexedBundles::default();
        if part.start < self.first_local() && (is_selective || visible.is_some()) {
            terms.extend(visible.map(<[SearchTerm]>::to_vec));
            bundles = self.look_up_archived(part, &terms, query).await?;
        }
        let mut planned = Vec::new();
        for number in part.start / TILE_WIDTH..part.end.div_ceil(TILE_WIDTH) {
            let events =
                part.start.max(number * TILE_WIDTH)..part.end.min((number + 1) * TILE_WIDTH);
            if !bundles.without_match.contains(&number) {
                planned.push(CandidateRun::whole(events));
            } else if bundles.with_placeholders.contains(&number) {
                add_gap(gaps, gap_of(GapKind::Erased, events));
            }
        }
        Ok(planned)
    }

    /// Returns false for a segment that release 0.5 or earlier wrote.
    pub(super) async fn indexes_placeholders(&self, number: u64) -> Result<bool, SearchError> {
        Ok(!self
            .with(number, SearchTerm::placeholder_marker())
            .await?
            .is_empty())
    }

    async fn look_up_archived(
        &self,
        events: &Range<u64>,
        terms: &[Vec<SearchTerm>],
        query: &LeafQuery,
    ) -> Result<IndexedBundles, LeavesError> {
        let archive = self.leaves.archive();
        let store = archive.store().ok_or(LeavesError::NoArchive)?;
        let lookup = IndexLookup {
            store: &*store,
            events,
            terms,
            valid_at_ms: query.svid_valid_at(),
            damaged: &self.damaged_objects,
        };
        let roots = self.leaves.storage().0.index;
        let bundles = lookup.run(&roots).await;
        if !self.damaged_objects.lock().is_empty() {
            archive.wake_job();
        }
        bundles
            .inspect_err(|error| archive.report(error))
            .map_err(LeavesError::Archive)
    }
}
