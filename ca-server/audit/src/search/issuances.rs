//! Counts issued SVIDs per time interval. The cost is independent of the number of events outside the intervals.
//!
//! Only local events are counted, because the archive's index has no counts. Erased events keep their action and
//! decision, so they are included.

use std::iter::from_fn;
use std::ops::Range;

use futures_util::future::BoxFuture;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use mintmark_events::query::{ISSUE_ACTIONS, LeafQuery};
use mintmark_governance::permitted_scopes::PermittedScopes;
use mintmark_proto::mintmark::audit::v1::Leaf;
use mintmark_state::DECISION_DENIED;

use super::segment::LeafOffset;
use super::terms::{SearchTerm, scope_terms};
use super::{CandidateRun, FoundLeaf, READS_MAX, SearchError, SearchIndex, runs};

/// Maximum number of issuances that are read in full rather than sampled.
const EXACT_MAX: u64 = 8_192;
/// Approximate size of the sample otherwise. It is smaller, because each event needs a read of its own.
const SAMPLE_SIZE: u64 = 2_048;

/// Some or all of an interval's issuances in the requested scopes.
#[derive(Debug)]
pub struct IssuanceSample {
    issuances: Vec<Leaf>,
    /// Number of issuances from which the sample was drawn.
    total: u64,
}

impl IssuanceSample {
    /// Returns true if the sample contains every issuance.
    #[must_use]
    pub fn is_complete(&self) -> bool {
        self.issuances.len() as u64 == self.total
    }

    /// Estimates how many issuances in the whole interval match a filter, by extrapolating from the sample.
    pub fn estimate(&self, filter: impl Fn(&Leaf) -> bool) -> u64 {
        let found = self.issuances.iter().filter(|leaf| filter(leaf)).count() as u64;
        let scaled = found.saturating_mul(self.total);
        scaled.checked_div(self.issuances.len() as u64).unwrap_or(0)
    }
}

impl SearchIndex {
    /// Counts the issuances between each pair of consecutive timestamps, using only the index.
    ///
    /// # Errors
    /// If the index is not ready, or cannot be read.
    pub fn count_issuances<'a>(
        &'a self,
        times_ms: &'a [i64],
    ) -> BoxFuture<'a, Result<Vec<u64>, SearchError>> {
        Box::pin(async move {
            let intervals = self.intervals(times_ms).await?;
            self.visit_issuances(&intervals, None, |_| {}).await
        })
    }

    /// Reads the scopes' issuances between each pair of consecutive timestamps, or a uniform sample if there are too
    /// many. They have to be read because visibility also depends on the requesting agent. Other scopes affect neither
    /// the sample's size nor its weight, so an estimate does not reveal their volume.
    ///
    /// # Errors
    /// If the index is not ready, or the log cannot be read.
    pub fn sample_issuances<'a>(
        &'a self,
        scopes: &'a PermittedScopes,
        times_ms: &'a [i64],
    ) -> BoxFuture<'a, Result<Vec<IssuanceSample>, SearchError>> {
        Box::pin(async move {
            let intervals = self.intervals(times_ms).await?;
            let prefixes = scope_terms(scopes);
            let prefixes = prefixes.as_deref();
            let counts = self.visit_issuances(&intervals, prefixes, |_| {}).await?;
            let threshold = match counts.iter().sum() {
                ..=EXACT_MAX => u64::MAX,
                total => u64::MAX / total * SAMPLE_SIZE,
            };
            let (mut chosen, mut hash) = (Vec::new(), 0_u64);
            let choose = |indexes: &[u64]| {
                for index in indexes {
                    // Fibonacci hashing spreads the sample evenly, and does not lock onto a periodic pattern as a stride
                    // would. It hashes the issuance's rank, because its index depends on the events of other scopes.
                    hash = hash.wrapping_add(0x9E37_79B9_7F4A_7C15);
                    chosen.extend((hash <= threshold).then_some(*index));
                }
            };
            self.visit_issuances(&intervals, prefixes, choose).await?;
            chosen.sort_unstable();
            // Reading the gaps between sampled events would read most of the log.
            let runs: Vec<CandidateRun> = match threshold {
                u64::MAX => runs(chosen),
                _ => chosen
                    .into_iter()
                    .flat_map(|index| runs(vec![index]))
                    .collect(),
            };
            let any = &LeafQuery::default();
            let reads = stream::iter(runs).map(|run| self.read_matches(run, any));
            let read: Vec<FoundLeaf> = reads
                .buffered(READS_MAX)
                .map_ok(|batch| batch.found)
                .try_concat()
                .await?;
            let mut leaves = read.into_iter().map(|found| found.leaf).peekable();
            let sample = |(events, total): (&Range<u64>, u64)| IssuanceSample {
                issuances: from_fn(|| leaves.next_if(|leaf| leaf.index < events.end)).collect(),
                total,
            };
            Ok(intervals.iter().zip(counts).map(sample).collect())
        })
    }

    /// Passes the indexes of the intervals' issuances to `visit` in batches, and returns their number per interval.
    async fn visit_issuances(
        &self,
        intervals: &[Range<u64>],
        prefixes: Option<&[SearchTerm]>,
        mut visit: impl FnMut(&[u64]) + Send,
    ) -> Result<Vec<u64>, SearchError> {
        let (Some(first), Some(last)) = (intervals.first(), intervals.last()) else {
            return Ok(Vec::new());
        };
        let mut counts = vec![0_u64; intervals.len()];
        for segment in self.segments(&(first.start..last.end)) {
            let start = segment.saturating_mul(self.leaves_per_segment.into());
            let denials = SearchTerm::from_action(DECISION_DENIED);
            let mut denied = self.with(segment, denials).await?;
            denied.sort_unstable();
            for action in ISSUE_ACTIONS {
                let mut offsets = self.with(segment, SearchTerm::from_action(action)).await?;
                offsets.sort_unstable();
                offsets.dedup();
                offsets.retain(|offset| denied.binary_search(offset).is_err());
                let index = |offset: LeafOffset| start.saturating_add(offset.into());
                let mut issued: Vec<u64> = offsets.into_iter().map(index).collect();
                self.retain_in_scope(segment, prefixes, &mut issued).await?;
                let before = |end: u64| issued.partition_point(|index| *index < end);
                for (count, events) in counts.iter_mut().zip(intervals) {
                    let within = issued.get(before(events.start)..before(events.end));
                    let within = within.unwrap_or_default();
                    *count = count.saturating_add(within.len() as u64);
                    visit(within);
                }
            }
        }
        Ok(counts)
    }

    /// Converts ascending timestamps to the ranges of events between them.
    async fn intervals(&self, times_ms: &[i64]) -> Result<Vec<Range<u64>>, SearchError> {
        let size = self.caught_up().await?;
        let Range {
            start,
            end: indexed,
        } = self.covered();
        if start > self.first_local() || indexed < size {
            return Err(SearchError::NotReady { indexed, size });
        }
        let bounds = stream::iter(times_ms.to_vec()).map(|time| self.first_leaf_since(time, size));
        let bounds: Vec<u64> = bounds.buffered(READS_MAX).try_collect().await?;
        let ends = bounds.iter().skip(1);
        let pairs = bounds.iter().zip(ends);
        Ok(pairs.map(|(start, end)| *start..*end).collect())
    }
}
