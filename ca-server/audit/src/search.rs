//! Searches the audit log by subject, actor and action. `ca_server_api::services::audit` exposes and authorizes searches.
//!
//! The index divides the log into fixed-size segments, each with an inverted index from terms to leaves. A query reads
//! a few postings per segment, and then only the candidate leaves.
//!
//! The index is derived solely from the leaves, never blocks writers, and is rebuilt if it is lost. A search covers
//! every leaf that was available when it started, reports the others as gaps, or fails. Released leaves have their own
//! index (`archived`), and leaves that are in neither index are scanned.

use std::collections::BTreeSet;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use async_stream::try_stream;
use futures_util::future::join_all;
use futures_util::{Stream, TryStreamExt as _, stream};
use mintmark_consensus::store::StoreError;
use mintmark_events::gap::{add_gap, gap_of};
use mintmark_events::query::LeafQuery;
use mintmark_governance::permitted_scopes::PermittedScopes;
use mintmark_proto::mintmark::audit::v1::{Gap, GapKind, Leaf};
use mintmark_runtime::disk::Disk;
use mintmark_runtime::task::Tasks;
use mintmark_runtime::task::periodic::LoopWaker;
use mintmark_state::erased::stored_hash;
use parking_lot::{Mutex, MutexGuard};
use prost::Message as _;
use thiserror::Error;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use self::archived::IndexObject;
pub use self::gaps::accepted_losses;
pub use self::index_file::SEARCH_FILE;
use self::index_file::{IndexFile, LastIndexedLeaf};
pub use self::issuances::IssuanceSample;
use self::segment::{LeafOffset, OpenSegment, SegmentSummary};
use self::terms::{SearchTerm, scope_terms};
pub use self::window::remove_index_if_disk_is_full;
use super::tail::{
    CHUNK_BYTES_MAX, CHUNK_LEAVES_MAX, CommittedLeaves, LeavesError, read_when_stored,
};

pub mod archived;
mod bounds;
mod gaps;
mod index_file;
mod issuances;
mod plan;
mod segment;
mod terms;
mod window;

/// Number of leaves per segment, chosen so that an offset fits in two bytes.
pub const LEAVES_PER_SEGMENT: u32 = 1 << 16;
/// How long new leaves are batched before indexing, unless a query needs them.
const LINGER: Duration = Duration::from_secs(2);
/// Pause between the rebuilds of two segments.
const REBUILD_PAUSE: Duration = Duration::from_millis(20);
/// Maximum time to wait for a restarted server to replay its log.
const REPLAY_WAIT_MAX: Duration = Duration::from_secs(300);
/// Delay before retrying after missing leaves or a disk error.
const RETRY_PAUSE: Duration = Duration::from_secs(1);
/// How long a query waits for the newest leaves to be indexed.
const CATCH_UP_WAIT_MAX: Duration = Duration::from_secs(3);
/// Maximum gap between two candidates that are fetched in a single read.
const GAP_MAX: u64 = 16;
/// Stop intersecting terms once the candidate density falls to one in this many leaves, because reading the candidates
/// is then faster.
const SPARSE_CANDIDATE_RATIO: u32 = 1024;
/// Maximum number of concurrent reads per query.
const READS_MAX: usize = 4;
/// The same limit for the archive, which has a much higher latency.
const ARCHIVE_READS_MAX: usize = 16;

/// The error for an operation that is interrupted by shutdown.
const INTERRUPTED: StoreError = StoreError::Interrupted { file: SEARCH_FILE };

/// An error searching the audit log.
#[derive(Debug, Error)]
pub enum SearchError {
    /// The index is still being built.
    #[error("the audit log's search index covers only {indexed} of {size} events so far")]
    NotReady {
        /// Number of leaves in the index.
        indexed: u64,
        /// Number of leaves in the log.
        size: u64,
    },
    /// The index cannot be read.
    #[error("cannot read the audit log's search index")]
    Index(#[from] StoreError),
    /// The leaves cannot be read.
    #[error("cannot read the audit log")]
    Leaves(#[from] LeavesError),
}

/// A search result.
#[derive(Debug, Clone, PartialEq)]
pub struct FoundLeaf {
    /// The leaf's canonical bytes.
    pub bytes: bytes::Bytes,
    /// The decoded leaf.
    pub leaf: Leaf,
}

/// Consecutive results, and the gaps that the search has passed since the previous batch.
#[derive(Debug, Default)]
pub struct SearchBatch {
    pub found: Vec<FoundLeaf>,
    pub gaps: Vec<Gap>,
}

/// This server's search index. Clones share their state.
#[derive(Debug, Clone)]
pub struct SearchIndex {
    leaves: Arc<dyn CommittedLeaves>,
    disk: Arc<dyn Disk>,
    leaves_per_segment: u32,
    shared: Arc<Mutex<IndexedLeaves>>,
    /// The size of the log up to which searches can run.
    size: watch::Sender<u64>,
    updater_waker: LoopWaker,
    /// Objects of the archive's index that searches found missing or altered.
    damaged_objects: Arc<Mutex<BTreeSet<IndexObject>>>,
    /// Serializes rebuilds, so that an earlier one cannot restore the terms of erased leaves.
    rebuild_lock: Arc<tokio::sync::Mutex<()>>,
}

#[derive(Debug)]
struct IndexedLeaves {
    index_store: IndexFile,
    /// The first indexed leaf, and the number of its segment.
    first_leaf: u64,
    first_segment: u64,
    /// One for each full segment, starting with `first_segment`.
    summaries: Vec<SegmentSummary>,
    open: OpenSegment,
}

impl IndexedLeaves {
    fn open_segment_number(&self) -> u64 {
        self.first_segment
            .saturating_add(self.summaries.len() as u64)
    }

    /// Returns the range of indexed leaves that are not in a full segment yet.
    fn open_leaves(&self, leaves_per_segment: u64) -> Range<u64> {
        let start = self
            .open_segment_number()
            .saturating_mul(leaves_per_segment);
        start..start.saturating_add(self.open.leaf_count().into())
    }
}

impl SearchIndex {
    /// Opens the index in a server's data directory.
    ///
    /// # Errors
    /// If interrupted by shutdown.
    pub async fn open_in(
        disk: Arc<dyn Disk>,
        leaves: Arc<dyn CommittedLeaves>,
        folder: &Path,
        leaves_per_segment: u32,
    ) -> Result<(Self, IndexUpdater), StoreError> {
        let (opening, path) = (Arc::clone(&disk), folder.to_owned());
        let opened = disk.run(move || IndexFile::open(opening, &path)).await;
        let (index_store, summaries, mark) = opened.map_err(|_| INTERRUPTED)?;
        let index = Self {
            leaves,
            disk,
            leaves_per_segment,
            shared: Arc::new(Mutex::new(IndexedLeaves {
                index_store,
                first_leaf: mark.map_or(0, |mark| mark.first_leaf),
                first_segment: mark.map_or(0, LastIndexedLeaf::first_segment),
                summaries,
                open: OpenSegment::default(),
            })),
            // The file's contents are not used until they have been checked against the log.
            size: watch::Sender::new(0),
            updater_waker: LoopWaker::new(),
            damaged_objects: Arc::default(),
            rebuild_lock: Arc::default(),
        };
        let keeper = IndexUpdater {
            index: index.clone(),
            folder: folder.to_owned(),
            margin_bytes: window::WRITE_MARGIN_BYTES,
            last_indexed_leaf: mark,
            upgraded_segments: 0,
        };
        Ok((index, keeper))
    }

    /// Streams the matching leaves in log order, or in reverse if `from_end` is set.
    pub fn find(
        &self,
        query: LeafQuery,
        from_end: bool,
    ) -> impl Stream<Item = Result<FoundLeaf, SearchError>> + Send + use<> {
        let batches = self.find_within(&PermittedScopes::everywhere(), query, from_end);
        batches
            .map_ok(|batch| stream::iter(batch.found.into_iter().map(Ok)))
            .try_flatten()
    }

    /// Like [`Self::find`], but avoids reading the events of other scopes. This only saves work: the results can include
    /// such events, so the caller must still check that each one is visible.
    ///
    /// Results arrive in batches, which may be empty. No read is in progress between batches, so a slow client cannot
    /// stall archive requests that other readers share.
    pub fn find_within(
        &self,
        scopes: &PermittedScopes,
        query: LeafQuery,
        from_end: bool,
    ) -> impl Stream<Item = Result<SearchBatch, SearchError>> + Send + use<> {
        let index = self.clone();
        // Whether an agent is visible depends on its current node names, which the index does not know.
        let visible = scope_terms(scopes).map(|terms| [terms, vec![SearchTerm::nodes()]].concat());
        try_stream! {
            let size = index.caught_up().await?;
            let mut ranges = Box::pin(index.bounds(&query, size)).await?;
            let mut gaps = index.gaps_around(&ranges, &query).await;
            if !from_end {
                ranges.reverse();
            }
            while let Some(mut left) = ranges.pop() {
                if query.request().before_index != 0 {
                    left.end = left.end.min(query.request().before_index);
                }
                if left.is_empty() {
                    continue;
                }
                let part = index.take_next_range(&mut left, from_end);
                ranges.push(left);
                let mut runs = Box::pin(index.plan(&part, &query, visible.as_deref(), &mut gaps)).await?;
                if from_end {
                    runs.reverse();
                }
                let is_archived = part.start < index.first_local();
                for runs in runs.chunks(if is_archived { ARCHIVE_READS_MAX } else { READS_MAX }) {
                    let mut batch = SearchBatch::default();
                    let outcome = index.read_runs(runs, &query, from_end, &mut batch.found, &mut gaps).await;
                    // Gaps are merged until the next result, after which the caller may stop.
                    if !batch.found.is_empty() {
                        batch.gaps = index.date_gaps(std::mem::take(&mut gaps), &query, size).await;
                    }
                    // The results before a failure may be all that the caller needs.
                    yield batch;
                    outcome?;
                }
            }
            let gaps = index.date_gaps(gaps, &query, size).await;
            yield SearchBatch { found: Vec::new(), gaps };
        }
    }

    /// Reads runs concurrently, and collects their results up to the first failure.
    async fn read_runs(
        &self,
        runs: &[CandidateRun],
        query: &LeafQuery,
        from_end: bool,
        found: &mut Vec<FoundLeaf>,
        gaps: &mut Vec<Gap>,
    ) -> Result<(), SearchError> {
        let reads = Vec::from_iter(runs.iter().map(|run| self.read_matches(run.clone(), query)));
        for read in join_all(reads).await {
            let mut read = read?;
            if from_end {
                read.found.reverse();
            }
            found.extend(read.found);
            read.gaps.into_iter().for_each(|gap| add_gap(gaps, gap));
        }
        Ok(())
    }

    pub(crate) fn segment_width(&self) -> u64 {
        self.leaves_per_segment.max(1).into()
    }

    pub(crate) fn take_damaged_objects(&self) -> BTreeSet<IndexObject> {
        std::mem::take(&mut self.damaged_objects.lock())
    }

    /// Returns the first leaf that servers have not released.
    #[must_use]
    pub fn first_local(&self) -> u64 {
        self.leaves.first_local()
    }

    /// Returns the range of indexed leaves.
    fn covered(&self) -> Range<u64> {
        let indexed = self.indexed();
        indexed.first_leaf..indexed.open_leaves(self.leaves_per_segment.into()).end
    }

    /// Waits until the index covers the log's current size.
    async fn caught_up(&self) -> Result<u64, SearchError> {
        let size = self.leaves.head().size;
        if *self.size.borrow() < size {
            self.updater_waker.wake();
        }
        let mut sizes = self.size.subscribe();
        let reached = sizes.wait_for(|indexed| *indexed >= size);
        match tokio::time::timeout(CATCH_UP_WAIT_MAX, reached).await {
            // The channel cannot close, because `self` holds the sender.
            Ok(_) => Ok(size),
            Err(_) => Err(SearchError::NotReady {
                indexed: *self.size.borrow(),
                size,
            }),
        }
    }

    fn segments(&self, bounds: &Range<u64>) -> Range<u64> {
        let leaves_per_segment = u64::from(self.leaves_per_segment.max(1));
        if bounds.is_empty() {
            0..0
        } else {
            bounds.start / leaves_per_segment..bounds.end.div_ceil(leaves_per_segment)
        }
    }

    /// Returns false if a segment's summary rules out any match.
    fn may_hold(&self, number: u64, query: &LeafQuery) -> bool {
        let indexed = self.indexed();
        let stored = usize::try_from(number.saturating_sub(indexed.first_segment)).ok();
        let stored = stored.and_then(|number| indexed.summaries.get(number).copied());
        let summary = stored.unwrap_or_else(|| indexed.open.summary());
        query
            .svid_valid_at()
            .is_none_or(|at| at < summary.svids_valid_until_ms)
    }

    /// Returns the leaves of a segment that are within `bounds` and may contain all of the terms.
    async fn candidates(
        &self,
        number: u64,
        terms: &[Vec<SearchTerm>],
        bounds: &Range<u64>,
    ) -> Result<Vec<u64>, SearchError> {
        let leaves_per_segment = u64::from(self.leaves_per_segment);
        let first = number.saturating_mul(leaves_per_segment);
        let mut left: Option<BTreeSet<LeafOffset>> = None;
        for any_of in terms {
            let mut with = BTreeSet::new();
            for term in any_of {
                with.extend(self.with(number, *term).await?);
            }
            let both = match left {
                Some(left) => left.intersection(&with).copied().collect(),
                None => with,
            };
            let is_few = both.len() <= (self.leaves_per_segment / SPARSE_CANDIDATE_RATIO) as usize;
            left = Some(both);
            if is_few {
                break;
            }
        }
        let is_within = |index: &u64| bounds.contains(index);
        Ok(match left {
            Some(left) => {
                let indices = left.into_iter().map(|at| first.saturating_add(at.into()));
                indices.filter(is_within).collect()
            }
            None => (first..first.saturating_add(leaves_per_segment))
                .filter(is_within)
                .collect(),
        })
    }

    /// Keeps the leaves of a segment that have one of the prefix terms. Keeps all of them if `prefixes` is `None`, or if
    /// the segment is not indexed by prefix.
    async fn retain_in_scope(
        &self,
        number: u64,
        prefixes: Option<&[SearchTerm]>,
        leaves: &mut Vec<u64>,
    ) -> Result<(), StoreError> {
        let Some(prefixes) = prefixes.filter(|_| !leaves.is_empty()) else {
            return Ok(());
        };
        if self
            .with(number, SearchTerm::prefix_marker())
            .await?
            .is_empty()
        {
            return Ok(());
        }
        let first = number.saturating_mul(self.leaves_per_segment.into());
        let mut in_scope = Vec::new();
        for prefix in prefixes {
            let offsets = self.with(number, *prefix).await?.into_iter();
            in_scope.extend(offsets.map(|offset| first.saturating_add(offset.into())));
        }
        in_scope.sort_unstable();
        leaves.retain(|leaf| in_scope.binary_search(leaf).is_ok());
        Ok(())
    }

    async fn with(&self, number: u64, term: SearchTerm) -> Result<Vec<LeafOffset>, StoreError> {
        let index_store = {
            let indexed = self.indexed();
            if number < indexed.first_segment {
                return Ok(Vec::new());
            }
            if number >= indexed.open_segment_number() {
                return Ok(indexed.open.leaves_with_term(term));
            }
            indexed.index_store.clone()
        };
        let read = self
            .disk
            .run(move || index_store.leaves_with_term(number, term))
            .await;
        read.unwrap_or(Err(INTERRUPTED))
    }

    /// Reads a run, and returns its matching leaves and its undated gaps.
    async fn read_matches(
        &self,
        run: CandidateRun,
        query: &LeafQuery,
    ) -> Result<SearchBatch, SearchError> {
        let mut batch = SearchBatch::default();
        let mut next = run.first;
        while next <= run.last {
            let end = run.last.saturating_add(1);
            let read = match read_when_stored(&*self.leaves, next, end, CHUNK_BYTES_MAX).await {
                Err(error) if error.is_gap() && query.request().report_gaps => {
                    let gap = self.gap_at(next, &error);
                    next = gap.end;
                    add_gap(&mut batch.gaps, gap);
                    continue;
                }
                read => read?,
            };
            for (index, bytes) in (next..).zip(&read) {
                if !run.wanted.is_empty() && run.wanted.binary_search(&index).is_err() {
                    continue;
                }
                let mut report = |kind| add_gap(&mut batch.gaps, gap_of(kind, index..index + 1));
                match Leaf::decode(&**bytes) {
                    Ok(leaf) if query.matches(&leaf) => batch.found.push(FoundLeaf {
                        bytes: bytes.clone(),
                        leaf,
                    }),
                    Ok(leaf) if query.may_have_matched(&leaf) => report(GapKind::Erased),
                    Ok(_) => {}
                    Err(_) => report(GapKind::Unreadable),
                }
            }
            next = next.saturating_add(read.len() as u64);
        }
        Ok(batch)
    }

    /// Rebuilds the full segments in a range of erased leaves. Returns the first leaf of any segment whose rebuild is
    /// deferred because more of its leaves will be erased soon.
    ///
    /// # Errors
    /// If the disk fails.
    pub(super) async fn reindex_erased(&self, erased: Range<u64>) -> Result<u64, SearchError> {
        for number in self.segments(&erased) {
            let first = number.saturating_mul(self.leaves_per_segment.into());
            let end = first.saturating_add(self.leaves_per_segment.into());
            let is_full = number < self.indexed().open_segment_number();
            if !is_full || end > erased.end {
                return Ok(first.max(erased.start));
            }
            let mut next = first
                .max(self.covered().start)
                .max(self.leaves.first_available());
            if end <= next.max(self.first_local()) {
                continue;
            }
            let _rebuilding = self.rebuild_lock.lock().await;
            let mut segment = OpenSegment::starting_at(next - first);
            while next < end {
                let read = read_when_stored(&*self.leaves, next, end, CHUNK_BYTES_MAX).await?;
                next = next.saturating_add(read.len() as u64);
                segment.append_leaves(&read);
            }
            let index_store = self.indexed().index_store.clone();
            let replaced = self
                .disk
                .run(move || index_store.replace_segment(number, segment))
                .await;
            replaced.unwrap_or(Err(INTERRUPTED))?;
        }
        Ok(erased.end)
    }

    /// Reindexes leaves whose contents have changed.
    ///
    /// # Errors
    /// If the disk fails.
    pub(super) async fn reindex(&self, leaves: Range<u64>) -> Result<(), SearchError> {
        let leaves_per_segment = u64::from(self.leaves_per_segment.max(1));
        let end = leaves.end.checked_next_multiple_of(leaves_per_segment);
        let whole = leaves.start..end.unwrap_or(leaves.end);
        loop {
            self.reindex_erased(whole.clone()).await?;
            let open = self.indexed().open_leaves(leaves_per_segment);
            let mut next = leaves.start.max(open.start).max(self.first_local());
            let end = leaves.end.min(open.end);
            let first = next.saturating_sub(open.start);
            let mut read = Vec::new();
            while next < end {
                let more = read_when_stored(&*self.leaves, next, end, CHUNK_BYTES_MAX).await?;
                next = next.saturating_add(more.len() as u64);
                read.extend(more);
            }
            let mut indexed = self.indexed();
            // The open segment may have been filled in the meantime.
            if indexed.open_leaves(leaves_per_segment).start == open.start {
                indexed.open.index_leaves_at(first, &read);
                return Ok(());
            }
        }
    }

    fn indexed(&self) -> MutexGuard<'_, IndexedLeaves> {
        self.shared.lock()
    }
}

/// Nearby candidates that are fetched together.
#[derive(Debug, Clone, PartialEq, Eq)]
struct CandidateRun {
    first: u64,
    last: u64,
    /// Empty if every leaf is a candidate.
    wanted: Vec<u64>,
}

impl CandidateRun {
    fn whole(leaves: Range<u64>) -> Self {
        Self {
            first: leaves.start,
            last: leaves.end.saturating_sub(1),
            wanted: Vec::new(),
        }
    }
}

fn runs(candidates: Vec<u64>) -> Vec<CandidateRun> {
    let mut runs: Vec<CandidateRun> = Vec::new();
    for index in candidates {
        match runs.last_mut() {
            Some(run)
                if index.saturating_sub(run.last) <= GAP_MAX
                    && index.saturating_sub(run.first) < CHUNK_LEAVES_MAX =>
            {
                run.last = index;
                run.wanted.push(index);
            }
            _ => runs.push(CandidateRun {
                first: index,
                last: index,
                wanted: vec![index],
            }),
        }
    }
    runs
}

/// Adds leaves to the index as they are committed.
#[derive(Debug)]
pub struct IndexUpdater {
    index: SearchIndex,
    folder: PathBuf,
    margin_bytes: u64,
    last_indexed_leaf: Option<LastIndexedLeaf>,
    /// The segments before this number have all the terms of this release.
    upgraded_segments: u64,
}

impl IndexUpdater {
    /// Runs as a supervised task until shutdown.
    pub(super) fn start(mut self, tasks: &Tasks) {
        let mut supervisor = tasks.supervisor("audit search");
        let shutdown = tasks.cancellation_token();
        let supervised =
            async move { while supervisor.should_restart(Box::pin(self.follow())).await {} };
        tasks.spawn("audit search", async move {
            shutdown.run_until_cancelled(supervised).await;
        });
    }

    /// Runs until `shutdown`. Searches fail while the disk rejects writes.
    pub async fn run(mut self, shutdown: CancellationToken) {
        let _ = shutdown.run_until_cancelled(self.follow()).await;
    }

    /// Indexes the log up to its current size.
    #[cfg(test)]
    pub(super) async fn catch_up_once(mut self) {
        let _ = self.catch_up().await;
    }

    async fn follow(&mut self) {
        let mut is_failing = false;
        loop {
            match self.catch_up().await {
                Ok(size) => {
                    if std::mem::take(&mut is_failing) {
                        tracing::info!("audit log indexing has recovered");
                    }
                    match self.upgrade_next_segment().await {
                        Ok(true) => {}
                        Ok(false) => {
                            self.index.leaves.wait_for_growth(size).await;
                            let _ =
                                tokio::time::timeout(LINGER, self.index.updater_waker.wait()).await;
                            continue;
                        }
                        Err(error) => {
                            tracing::debug!(%error, "failed to rebuild a segment of the search index")
                        }
                    }
                    tokio::time::sleep(REBUILD_PAUSE).await;
                }
                Err(SearchError::Leaves(LeavesError::NotFetchedYet(leaf))) => {
                    tracing::debug!(leaf, "audit events are still being fetched");
                    tokio::time::sleep(RETRY_PAUSE).await;
                }
                Err(error) => {
                    if !std::mem::replace(&mut is_failing, true) {
                        tracing::error!(%error, "cannot index the audit log; searches will fail until the disk recovers");
                    }
                    tokio::time::sleep(RETRY_PAUSE).await;
                }
            }
        }
    }

    /// Rebuilds one segment that an older release wrote, and returns false if none is left. Searches scan such
    /// segments, so one that fails is left until the next start.
    async fn upgrade_next_segment(&mut self) -> Result<bool, SearchError> {
        let width = self.index.segment_width();
        let covered = self.index.covered();
        for number in self.upgraded_segments.max(covered.start / width)..covered.end / width {
            self.upgraded_segments = number + 1;
            if !self.index.indexes_placeholders(number).await? && !self.lacks_space_for(width) {
                self.index
                    .reindex_erased(number * width..(number + 1) * width)
                    .await?;
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Reopens the index file, which is unusable after a failed write.
    async fn reopen_failed_index(&self) -> Result<(), SearchError> {
        let mut index_store = {
            let mut indexed = self.index.indexed();
            if !indexed.index_store.has_failed() {
                return Ok(());
            }
            indexed.index_store.close();
            indexed.index_store.clone()
        };
        let opening = move || index_store.reopen().map(|()| index_store);
        let opened = self.index.disk.run(opening).await;
        self.index.indexed().index_store = opened.unwrap_or(Err(INTERRUPTED))?;
        Ok(())
    }

    async fn catch_up(&mut self) -> Result<u64, SearchError> {
        self.reopen_failed_index().await?;
        if let Some(mark) = self.last_indexed_leaf {
            self.check(mark).await?;
            self.last_indexed_leaf = None;
        }
        let size = self.index.leaves.head().size;
        loop {
            self.follow_window().await?;
            let start = self.index.covered().end;
            if start >= size {
                return Ok(start);
            }
            let leaves_per_segment = u64::from(self.index.leaves_per_segment);
            let segment_end = (start / leaves_per_segment.max(1))
                .saturating_add(1)
                .saturating_mul(leaves_per_segment);
            let end = size
                .min(start.saturating_add(CHUNK_LEAVES_MAX))
                .min(segment_end);
            // The index must not fill the disk. Until there is room, searches scan the remaining leaves.
            if end == segment_end && self.lacks_space_for(size - start) {
                self.index.size.send_replace(size);
                return Ok(size);
            }
            let read = read_when_stored(&*self.index.leaves, start, end, CHUNK_BYTES_MAX).await;
            // A read that was overtaken by a release is no longer needed, and may have failed.
            if start >= self.index.first_local() {
                self.ingest(start, &read?).await?;
            }
        }
    }

    /// Loads the index file's contents, or discards them if they belong to another log or use a different segment size.
    async fn check(&self, last_indexed_leaf: LastIndexedLeaf) -> Result<(), SearchError> {
        let segments = self.index.indexed().open_segment_number();
        let known = segments.saturating_mul(last_indexed_leaf.leaves_per_segment.into());
        let last = known.saturating_sub(1);
        // A restarted server is behind until it has replayed its log.
        let replayed =
            tokio::time::timeout(REPLAY_WAIT_MAX, self.index.leaves.wait_for_growth(last)).await;
        let first_local = self.index.first_local();
        // The whole file is obsolete, and its last leaf may no longer be readable.
        if last < first_local {
            return self.restart_at(first_local).await;
        }
        let is_ours = last_indexed_leaf.leaves_per_segment == self.index.leaves_per_segment
            && replayed.is_ok()
            && {
                let read =
                    read_when_stored(&*self.index.leaves, last, known, CHUNK_BYTES_MAX).await?;
                read.first()
                    .is_some_and(|leaf| stored_hash(leaf) == last_indexed_leaf.leaf_hash)
            };
        if is_ours {
            self.index.size.send_replace(known);
            return Ok(());
        }
        tracing::info!("the search index belongs to a different audit log; rebuilding it");
        self.restart_at(first_local).await
    }

    async fn ingest(&self, start: u64, leaves: &[bytes::Bytes]) -> Result<(), SearchError> {
        let full = {
            let mut indexed = self.index.indexed();
            let count = u32::try_from(leaves.len()).unwrap_or(u32::MAX);
            if indexed.open.leaf_count().saturating_add(count) < self.index.leaves_per_segment {
                // A panic must not leave a half-indexed leaf behind. An empty segment is filled again.
                let mut open = std::mem::take(&mut indexed.open);
                open.append_leaves(leaves);
                indexed.open = open;
                None
            } else {
                // Leave the open segment unchanged until the full segment has been stored. If the write fails, these
                // leaves are appended again.
                let mut segment = indexed.open.clone();
                segment.append_leaves(leaves);
                Some((
                    indexed.index_store.clone(),
                    indexed.open_segment_number(),
                    segment,
                ))
            }
        };
        let Some((mut index_store, number, segment)) = full else {
            self.index
                .size
                .send_replace(start.saturating_add(leaves.len() as u64));
            return Ok(());
        };
        let summary = segment.summary();
        let mark = LastIndexedLeaf {
            first_leaf: self.index.covered().start,
            leaves_per_segment: self.index.leaves_per_segment,
            leaf_hash: leaves
                .last()
                .map(|leaf| stored_hash(leaf))
                .unwrap_or_default(),
        };
        let put = move || {
            index_store.write_segment(number, segment, mark)?;
            Ok(index_store)
        };
        let put = self.index.disk.run(put).await;
        let index_store = put.unwrap_or(Err(INTERRUPTED))?;
        let mut indexed = self.index.indexed();
        indexed.index_store = index_store;
        indexed.summaries.push(summary);
        indexed.open = OpenSegment::default();
        drop(indexed);
        self.index
            .size
            .send_replace(start.saturating_add(leaves.len() as u64));
        Ok(())
    }
}

#[cfg(test)]
mod tests;
