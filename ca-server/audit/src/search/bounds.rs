//! Converts times to leaf indexes by bisection, since leaves are ordered by time.
//!
//! The archive is read only for a time that is not after the first local leaf.

use std::ops::Range;

use mintmark_events::query::LeafQuery;
use mintmark_proto::mintmark::audit::v1::Leaf;
use prost::Message as _;

use super::{SearchError, SearchIndex};
use crate::tail::{CHUNK_BYTES_MAX, read_when_stored};

impl SearchIndex {
    /// Returns the range of available leaves that can match the query's times.
    pub(super) async fn bounds(
        &self,
        query: &LeafQuery,
        size: u64,
    ) -> Result<Range<u64>, SearchError> {
        let local_only = query.request().local_only;
        let mut start = self.locate(query.since_ms(), size, local_only).await?;
        if let Some(valid_at) = query.svid_valid_at() {
            // The archive has no summaries, but its longest TTL rules out earlier SVIDs.
            let (storage, _) = self.leaves.storage();
            if start < storage.released && storage.svid_ttl_max_ms > 0 {
                let since = valid_at.saturating_sub(storage.svid_ttl_max_ms);
                let first = self.locate(since, size, local_only).await?;
                start = first.clamp(start, storage.released);
            }
        }
        let end = self.locate(query.until_ms(), size, local_only).await?;
        Ok(start..end.max(start))
    }

    /// Returns the index of the first local leaf at or after `time_ms`, or `size` if there is none.
    pub(crate) async fn first_leaf_since(
        &self,
        time_ms: i64,
        size: u64,
    ) -> Result<u64, SearchError> {
        if time_ms == i64::MAX {
            return Ok(size);
        }
        let leaves_per_segment = u64::from(self.leaves_per_segment);
        let range = {
            let indexed = self.indexed();
            // A segment without any timestamp is treated as older.
            let older = indexed
                .summaries
                .partition_point(|one| one.last_leaf_time_ms < time_ms);
            let number = indexed.first_segment.saturating_add(older as u64);
            let start = leaves_per_segment.saturating_mul(number);
            // Leaves on either side of the full segments may not be indexed.
            let end = match older < indexed.summaries.len() {
                true => start.saturating_add(leaves_per_segment).min(size),
                false => size,
            };
            if older == 0 { 0..end } else { start..end }
        };
        self.bisect(time_ms, range, true).await
    }

    /// Like [`Self::first_leaf_since`], but continues in the archive unless `local_only` is set.
    async fn locate(&self, time_ms: i64, size: u64, local_only: bool) -> Result<u64, SearchError> {
        let local = self.first_leaf_since(time_ms, size).await?;
        if local_only || local > self.first_local() {
            return Ok(local);
        }
        self.bisect(time_ms, 0..local, false).await
    }

    async fn bisect(
        &self,
        time_ms: i64,
        mut range: Range<u64>,
        local_only: bool,
    ) -> Result<u64, SearchError> {
        loop {
            // Either boundary can advance between two steps.
            range.start = range.start.max(match local_only {
                true => self.leaves.first_local(),
                false => self.leaves.first_available(),
            });
            if range.is_empty() || time_ms == i64::MIN {
                return Ok(range.start);
            }
            let middle = range.start.midpoint(range.end);
            let next = middle.saturating_add(1);
            let read = read_when_stored(&*self.leaves, middle, next, CHUNK_BYTES_MAX).await?;
            let leaf = read.first().and_then(|bytes| Leaf::decode(&**bytes).ok());
            match leaf.is_some_and(|leaf| leaf.time_ms >= time_ms) {
                true => range.end = middle,
                false => range.start = next,
            }
        }
    }
}
