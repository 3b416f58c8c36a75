//! Converts times to leaf indexes by bisection.
//!
//! The archive is read only for a time that is not after the first local leaf. A range includes the unreadable and
//! dropped leaves that may belong to it, so that the search reports them.

use std::ops::Range;

use mintmark_events::query::LeafQuery;
use mintmark_events::timeline::{TimeBisection, ordered_runs};
use mintmark_proto::mintmark::audit::v1::Leaf;
use mintmark_state::erased::LOST_LEAF_ACTION;
use mintmark_tlog::tile::TILE_WIDTH;
use prost::Message as _;

use super::{SearchError, SearchIndex};
use crate::tail::{CHUNK_BYTES_MAX, LeavesError, read_when_stored};

impl SearchIndex {
    /// Returns the ranges of leaves that can match the query's times, in log order.
    pub(super) async fn bounds(
        &self,
        query: &LeafQuery,
        size: u64,
    ) -> Result<Vec<Range<u64>>, SearchError> {
        let (storage, _) = self.leaves.storage();
        let floor = match query.request() {
            request if request.local_only => storage.released,
            request if request.report_gaps => 0,
            _ => storage.dropped,
        };
        let (period, mut ranges) = (query.since_ms()..query.until_ms(), Vec::new());
        for run in ordered_runs(&storage.clock_resets, size) {
            let events = run.events.start.max(floor)..run.events.end;
            if events.is_empty() || !run.overlaps(&period) {
                continue;
            }
            let mut start = self.locate(period.start, &events).await?.start;
            // The longest TTL rules out earlier SVIDs, even where the archive is not indexed.
            if let Some(valid_at) = query.svid_valid_at()
                && start < storage.released
                && storage.svid_ttl_max_ms > 0
            {
                let since = valid_at.saturating_sub(storage.svid_ttl_max_ms);
                let first = if since > run.last_ms {
                    events.end
                } else {
                    self.locate(since, &events).await?.start
                };
                start = first.clamp(start, storage.released);
            }
            let end = if period.end > run.last_ms {
                events.end
            } else {
                self.locate(period.end, &events).await?.end
            };
            ranges.push(start..end.max(start));
        }
        Ok(ranges)
    }

    /// Returns the index of the first local leaf at or after `time_ms`, or `size` if there is none. The leaves before a
    /// reset of the clock count as older than the reset, whatever their timestamps.
    pub(crate) async fn first_leaf_since(
        &self,
        time_ms: i64,
        size: u64,
    ) -> Result<u64, SearchError> {
        let mut runs = ordered_runs(&self.leaves.clock_resets(), size).into_iter();
        let events = runs
            .rfind(|run| run.first_ms < time_ms)
            .map_or(0..0, |run| run.events);
        Ok(self.locate_locally(time_ms, &events).await?.start)
    }

    /// Returns [`TimeBisection::undecided`] for a time within an ordered run.
    async fn locate(&self, time_ms: i64, events: &Range<u64>) -> Result<Range<u64>, SearchError> {
        if time_ms == i64::MIN {
            return Ok(events.start..events.start);
        }
        let local = self.locate_locally(time_ms, events).await?;
        if time_ms == i64::MAX || local.start > self.first_local() {
            return Ok(local);
        }
        let earlier = events.start..local.end.min(events.end);
        let found = self.bisect(time_ms, earlier, false).await?;
        let start = if found.start <= self.leaves.first_available() {
            events.start
        } else {
            found.start
        };
        Ok(start..found.end.min(events.end))
    }

    async fn locate_locally(
        &self,
        time_ms: i64,
        events: &Range<u64>,
    ) -> Result<Range<u64>, SearchError> {
        if time_ms == i64::MAX {
            return Ok(events.end..events.end);
        }
        let (width, mut range) = (self.segment_width(), events.clone());
        {
            let indexed = self.indexed();
            for (number, summary) in (indexed.first_segment..).zip(&indexed.summaries) {
                let (start, end) = (number * width, (number + 1) * width);
                // The summary of a segment with a reset mixes two runs.
                if start < events.start || events.end < end {
                    continue;
                }
                if summary.last_leaf_time_ms >= time_ms {
                    range.end = end;
                    break;
                }
                // The last leaf stays in the range, because its time is too early if it was lost.
                range.start = end - 1;
            }
        }
        self.bisect(time_ms, range, true).await
    }

    async fn bisect(
        &self,
        time_ms: i64,
        range: Range<u64>,
        local_only: bool,
    ) -> Result<Range<u64>, SearchError> {
        let mut search = TimeBisection::new(range);
        loop {
            // Either boundary can advance between two steps.
            let floor = if local_only {
                self.first_local()
            } else {
                self.leaves.first_available()
            };
            if search.undecided().start < floor {
                search = TimeBisection::new(floor..search.undecided().end);
            }
            let Some(index) = search.next_probe() else {
                return Ok(search.undecided());
            };
            match self.time_of(index).await {
                Ok(Some(time)) => search.record(index, time < time_ms),
                Ok(None) => search.record_unreadable(index..index + 1),
                Err(error) if error.is_gap() => {
                    let first = index - index % TILE_WIDTH;
                    search.record_unreadable(first..first + TILE_WIDTH);
                }
                Err(error) => return Err(error.into()),
            }
        }
    }

    /// Returns `None` if the leaf is corrupt, or was lost and has only its predecessor's time.
    pub(super) async fn time_of(&self, index: u64) -> Result<Option<i64>, LeavesError> {
        let read = read_when_stored(&*self.leaves, index, index + 1, CHUNK_BYTES_MAX).await?;
        let leaf = read.first().and_then(|bytes| Leaf::decode(&**bytes).ok());
        Ok(leaf
            .filter(|leaf| leaf.action != LOST_LEAF_ACTION)
            .map(|leaf| leaf.time_ms))
    }
}
