//! Searches the audit log by subject, actor and action.
//!
//! The index divides the log into segments of equal length, and keeps for each which leaves have which terms. A query
//! reads a few postings of each segment, and then only the leaves that can fit.
//!
//! Always: the index is made from the leaves alone and never holds up whoever writes them; if it is lost, it is made
//! again; an answer has every leaf that the log had when it was asked, or says that it cannot.
//!
//! Not here: who may ask (`ca_server::policy`), and the wire (`ca_server::api::audit`).

use std::collections::BTreeSet;
use std::ops::Range;
use std::path::Path;
use std::pin::pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use async_stream::try_stream;
use futures_util::{Stream, StreamExt as _, TryStreamExt as _, stream};
use mintmark_consensus::store::StoreError;
use mintmark_consensus::store::erased::stored_hash;
use mintmark_proto::mintmark::audit::v1::Leaf;
use mintmark_runtime::disk::Disk;
use prost::Message as _;
use thiserror::Error;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

pub use self::index_file::SEARCH_FILE;
use self::index_file::{IndexFile, LastIndexedLeaf};
use self::query::LeafQuery;
use self::segment::{LeafOffset, OpenSegment, SegmentSummary};
use self::terms::SearchTerm;
pub use self::terms::trim_serial;
use super::tail::{
    CHUNK_BYTES_MAX, CHUNK_LEAVES_MAX, CommittedLeaves, LeavesError, read_when_stored,
};

mod index_file;
pub mod query;
mod segment;
mod terms;

/// Leaves in a segment: as many as two bytes count.
pub const LEAVES_PER_SEGMENT: u32 = 1 << 16;
/// Pause between looks at a log that grows.
const LINGER: Duration = Duration::from_millis(20);
/// How long a server that restarts may take to replay its log.
const REPLAY_WAIT_MAX: Duration = Duration::from_secs(300);
/// Pause before absent leaves are asked for again, or the disk is tried again.
const RETRY_PAUSE: Duration = Duration::from_secs(1);
/// How long a query waits for the leaves of the last moment.
const CATCH_UP_WAIT_MAX: Duration = Duration::from_secs(3);
/// Leaves between two candidates that are read along, rather than reading twice.
const GAP_MAX: u64 = 16;
/// If at most one leaf in this many is left, reading them is faster than reading the postings of another term.
const SPARSE_CANDIDATE_RATIO: u32 = 1024;
/// Reads of one query at a time.
const READS_MAX: usize = 4;

/// The server ends.
const INTERRUPTED: StoreError = StoreError::Interrupted { file: SEARCH_FILE };

/// Why a search gives no answer.
#[derive(Debug, Error)]
pub enum SearchError {
    /// The index is being made.
    #[error("the search index of the audit log has {indexed} of {size} leaves so far")]
    NotReady {
        /// Leaves in the index.
        indexed: u64,
        /// Leaves in the log.
        size: u64,
    },
    /// The index cannot be read.
    #[error("the search index of the audit log cannot be read")]
    Index(#[from] StoreError),
    /// The leaves cannot be read.
    #[error("the log cannot be read")]
    Leaves(#[from] LeavesError),
}

/// A leaf that was looked for.
#[derive(Debug, Clone, PartialEq)]
pub struct FoundLeaf {
    /// Its canonical bytes.
    pub bytes: bytes::Bytes,
    /// The decoded leaf.
    pub leaf: Leaf,
}

/// The index of this server. A clone shares it.
#[derive(Debug, Clone)]
pub struct SearchIndex {
    leaves: Arc<dyn CommittedLeaves>,
    disk: Arc<dyn Disk>,
    /// Leaves in a segment.
    leaves_per_segment: u32,
    shared: Arc<Mutex<IndexedLeaves>>,
    size: watch::Sender<u64>,
}

#[derive(Debug)]
struct IndexedLeaves {
    shelf: IndexFile,
    summaries: Vec<SegmentSummary>,
    open: OpenSegment,
}

impl IndexedLeaves {
    /// The leaves that are in no full segment yet.
    fn open_leaves(&self, leaves_per_segment: u64) -> Range<u64> {
        let start = (self.summaries.len() as u64).saturating_mul(leaves_per_segment);
        start..start.saturating_add(self.open.leaf_count().into())
    }
}

impl SearchIndex {
    /// Opens the index in a server's folder, with `width` leaves in a segment.
    ///
    /// # Errors
    /// When the server ends meanwhile.
    pub async fn open_in(
        disk: Arc<dyn Disk>,
        leaves: Arc<dyn CommittedLeaves>,
        folder: &Path,
        leaves_per_segment: u32,
    ) -> Result<(Self, IndexUpdater), StoreError> {
        let (opening, folder) = (Arc::clone(&disk), folder.to_owned());
        let opened = disk.run(move || IndexFile::open(opening, &folder)).await;
        let (shelf, summaries, mark) = opened.map_err(|_| INTERRUPTED)?;
        let index = Self {
            leaves,
            disk,
            leaves_per_segment,
            shared: Arc::new(Mutex::new(IndexedLeaves {
                shelf,
                summaries,
                open: OpenSegment::default(),
            })),
            // What the file holds counts once it was compared with the log.
            size: watch::Sender::new(0),
        };
        let keeper = IndexUpdater {
            index: index.clone(),
            last_indexed_leaf: mark,
        };
        Ok((index, keeper))
    }

    /// The leaves that fit, in the order of the log or from its end.
    pub fn find(
        &self,
        query: LeafQuery,
        from_end: bool,
    ) -> impl Stream<Item = Result<FoundLeaf, SearchError>> + Send + use<> {
        let index = self.clone();
        try_stream! {
            let size = index.caught_up().await?;
            let terms = query.terms();
            let bounds = index.bounds(&query, size).await?;
            let segments = index.segments(&bounds);
            let count = segments.end.saturating_sub(segments.start);
            for step in 0..count {
                let number = match from_end {
                    true => segments.end.saturating_sub(step).saturating_sub(1),
                    false => segments.start.saturating_add(step),
                };
                if !index.may_hold(number, &query) {
                    continue;
                }
                let mut runs = runs(index.candidates(number, &terms, &bounds).await?);
                if from_end {
                    runs.reverse();
                }
                let reads = stream::iter(runs).map(|run| index.fitting(run, &query));
                let mut reads = pin!(reads.buffered(READS_MAX));
                while let Some(mut found) = reads.try_next().await? {
                    if from_end {
                        found.reverse();
                    }
                    for one in found {
                        yield one;
                    }
                }
            }
        }
    }

    /// Waits until the index has what the log has now.
    async fn caught_up(&self) -> Result<u64, SearchError> {
        let size = self.leaves.head().size;
        let mut sizes = self.size.subscribe();
        let reached = sizes.wait_for(|indexed| *indexed >= size);
        match tokio::time::timeout(CATCH_UP_WAIT_MAX, reached).await {
            // The sender is `self`.
            Ok(_) => Ok(size),
            Err(_) => Err(SearchError::NotReady {
                indexed: *self.size.borrow(),
                size,
            }),
        }
    }

    fn segments(&self, bounds: &Range<u64>) -> Range<u64> {
        let leaves_per_segment = u64::from(self.leaves_per_segment.max(1));
        match bounds.is_empty() {
            true => 0..0,
            false => bounds.start / leaves_per_segment..bounds.end.div_ceil(leaves_per_segment),
        }
    }

    /// The leaves of the time that is asked for. Leaves are in the order of time.
    async fn bounds(&self, query: &LeafQuery, size: u64) -> Result<Range<u64>, SearchError> {
        let start = self.first_leaf_since(query.since_ms(), size).await?;
        let end = self.first_leaf_since(query.until_ms(), size).await?;
        Ok(start..end.max(start))
    }

    /// The first leaf that is not older than `time_ms`, or `size`.
    pub(super) async fn first_leaf_since(
        &self,
        time_ms: i64,
        size: u64,
    ) -> Result<u64, SearchError> {
        if time_ms == i64::MIN {
            return Ok(0);
        }
        if time_ms == i64::MAX {
            return Ok(size);
        }
        let leaves_per_segment = u64::from(self.leaves_per_segment);
        let (mut low, mut high) = {
            let indexed = self.indexed();
            // A segment without any time says nothing: it counts as older.
            let older = indexed
                .summaries
                .partition_point(|one| one.last_leaf_time_ms < time_ms);
            let start = leaves_per_segment.saturating_mul(older as u64);
            (start, start.saturating_add(leaves_per_segment).min(size))
        };
        while low < high {
            let middle = low.midpoint(high);
            let next = middle.saturating_add(1);
            let read = read_when_stored(&*self.leaves, middle, next, CHUNK_BYTES_MAX).await?;
            let leaf = read.first().and_then(|bytes| Leaf::decode(&**bytes).ok());
            match leaf.is_some_and(|leaf| leaf.time_ms >= time_ms) {
                true => high = middle,
                false => low = next,
            }
        }
        Ok(low)
    }

    /// Whether a segment can have an answer at all.
    fn may_hold(&self, number: u64, query: &LeafQuery) -> bool {
        let indexed = self.indexed();
        let stored = usize::try_from(number).ok();
        let stored = stored.and_then(|number| indexed.summaries.get(number).copied());
        let summary = stored.unwrap_or_else(|| indexed.open.summary());
        query
            .svid_valid_at()
            .is_none_or(|at| at < summary.svids_valid_until_ms)
    }

    /// Leaves of a segment that can have all terms, within bounds.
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

    async fn with(&self, number: u64, term: SearchTerm) -> Result<Vec<LeafOffset>, StoreError> {
        let shelf = {
            let indexed = self.indexed();
            if number >= indexed.summaries.len() as u64 {
                return Ok(indexed.open.leaves_with_term(term));
            }
            indexed.shelf.clone()
        };
        let read = self
            .disk
            .run(move || shelf.leaves_with_term(number, term))
            .await;
        read.unwrap_or(Err(INTERRUPTED))
    }

    /// The leaves of a run that fit.
    async fn fitting(
        &self,
        run: CandidateRun,
        query: &LeafQuery,
    ) -> Result<Vec<FoundLeaf>, SearchError> {
        let mut found = Vec::new();
        let mut next = run.first;
        while next <= run.last {
            let end = run.last.saturating_add(1);
            let read = read_when_stored(&*self.leaves, next, end, CHUNK_BYTES_MAX).await?;
            for (index, bytes) in (next..).zip(&read) {
                if run.wanted.binary_search(&index).is_err() {
                    continue;
                }
                let Ok(leaf) = Leaf::decode(&**bytes) else {
                    continue;
                };
                if query.matches(&leaf) {
                    let bytes = bytes.clone();
                    found.push(FoundLeaf { bytes, leaf });
                }
            }
            next = next.saturating_add(read.len() as u64);
        }
        Ok(found)
    }

    /// Indexes full segments again, after leaves of a range were erased. Returns the first leaf whose segment is still to
    /// be done, because more of it is erased soon.
    ///
    /// # Errors
    /// When the disk fails.
    pub(super) async fn reindex_erased(&self, erased: Range<u64>) -> Result<u64, SearchError> {
        for number in self.segments(&erased) {
            let first = number.saturating_mul(self.leaves_per_segment.into());
            let end = first.saturating_add(self.leaves_per_segment.into());
            let is_full = number < self.indexed().summaries.len() as u64;
            if !is_full || end > erased.end {
                return Ok(first.max(erased.start));
            }
            let mut segment = OpenSegment::default();
            let mut next = first;
            while next < end {
                let read = read_when_stored(&*self.leaves, next, end, CHUNK_BYTES_MAX).await?;
                next = next.saturating_add(read.len() as u64);
                segment.append_leaves(&read);
            }
            let shelf = self.indexed().shelf.clone();
            let replaced = self
                .disk
                .run(move || shelf.replace_segment(number, segment))
                .await;
            replaced.unwrap_or(Err(INTERRUPTED))?;
        }
        Ok(erased.end)
    }

    /// Indexes leaves again that say something else now.
    ///
    /// # Errors
    /// When the disk fails.
    pub(super) async fn reindex(&self, leaves: Range<u64>) -> Result<(), SearchError> {
        let leaves_per_segment = u64::from(self.leaves_per_segment.max(1));
        let end = leaves.end.checked_next_multiple_of(leaves_per_segment);
        let whole = leaves.start..end.unwrap_or(leaves.end);
        loop {
            self.reindex_erased(whole.clone()).await?;
            let open = self.indexed().open_leaves(leaves_per_segment);
            let (mut next, end) = (leaves.start.max(open.start), leaves.end.min(open.end));
            let first = next.saturating_sub(open.start);
            let mut read = Vec::new();
            while next < end {
                let more = read_when_stored(&*self.leaves, next, end, CHUNK_BYTES_MAX).await?;
                next = next.saturating_add(more.len() as u64);
                read.extend(more);
            }
            let mut indexed = self.indexed();
            // It may have become full meanwhile.
            if indexed.open_leaves(leaves_per_segment).start == open.start {
                indexed.open.index_leaves_at(first, &read);
                return Ok(());
            }
        }
    }

    fn indexed(&self) -> MutexGuard<'_, IndexedLeaves> {
        self.shared.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Candidates that are read at once.
#[derive(Debug, Clone, PartialEq, Eq)]
struct CandidateRun {
    first: u64,
    last: u64,
    wanted: Vec<u64>,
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

/// Takes leaves into the index as they are committed.
#[derive(Debug)]
pub struct IndexUpdater {
    index: SearchIndex,
    last_indexed_leaf: Option<LastIndexedLeaf>,
}

impl IndexUpdater {
    /// Runs until `shutdown`. While the disk refuses writes, searches fail.
    pub async fn run(self, shutdown: CancellationToken) {
        let _ = shutdown.run_until_cancelled(self.follow()).await;
    }

    /// Takes in what the log has now.
    #[cfg(test)]
    pub(super) async fn catch_up_once(mut self) {
        let _ = self.catch_up().await;
    }

    async fn follow(mut self) {
        let mut is_failing = false;
        loop {
            match self.catch_up().await {
                Ok(size) => {
                    if std::mem::take(&mut is_failing) {
                        tracing::info!("the audit log is indexed again");
                    }
                    self.index.leaves.wait_for_growth(size).await;
                    tokio::time::sleep(LINGER).await;
                }
                Err(SearchError::Leaves(LeavesError::NotFetchedYet(leaf))) => {
                    tracing::debug!(leaf, "audit leaves are still being fetched");
                    tokio::time::sleep(RETRY_PAUSE).await;
                }
                Err(error) => {
                    if !std::mem::replace(&mut is_failing, true) {
                        tracing::error!(%error, "the audit log cannot be indexed, so searches fail until the disk works again");
                    }
                    tokio::time::sleep(RETRY_PAUSE).await;
                }
            }
        }
    }

    /// Opens the index file again after a failed write, since which it has refused everything.
    async fn reopen_failed_shelf(&self) -> Result<(), SearchError> {
        let mut shelf = {
            let mut indexed = self.index.indexed();
            if !indexed.shelf.has_failed() {
                return Ok(());
            }
            indexed.shelf.close();
            indexed.shelf.clone()
        };
        let opening = move || shelf.reopen().map(|()| shelf);
        let opened = self.index.disk.run(opening).await;
        self.index.indexed().shelf = opened.unwrap_or(Err(INTERRUPTED))?;
        Ok(())
    }

    async fn catch_up(&mut self) -> Result<u64, SearchError> {
        self.reopen_failed_shelf().await?;
        if let Some(mark) = self.last_indexed_leaf {
            self.check(mark).await?;
            self.last_indexed_leaf = None;
        }
        let size = self.index.leaves.head().size;
        loop {
            let start = *self.index.size.borrow();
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
            let read = read_when_stored(&*self.index.leaves, start, end, CHUNK_BYTES_MAX).await?;
            self.take_in(start, &read).await?;
        }
    }

    /// Takes over what the index file holds, or begins again if it is of another log or has segments of another
    /// length.
    async fn check(&self, last_indexed_leaf: LastIndexedLeaf) -> Result<(), SearchError> {
        let segments = self.index.indexed().summaries.len() as u64;
        let known = segments.saturating_mul(last_indexed_leaf.leaves_per_segment.into());
        let last = known.saturating_sub(1);
        // A server that restarts is behind until it has replayed its log.
        let replayed =
            tokio::time::timeout(REPLAY_WAIT_MAX, self.index.leaves.wait_for_growth(last)).await;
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
        tracing::info!("the search index of the audit log is of another log, and is made again");
        let mut indexed = self.index.indexed();
        indexed.shelf.remove_all();
        indexed.summaries.clear();
        Ok(())
    }

    async fn take_in(&self, start: u64, leaves: &[bytes::Bytes]) -> Result<(), SearchError> {
        let full = {
            let mut indexed = self.index.indexed();
            let count = u32::try_from(leaves.len()).unwrap_or(u32::MAX);
            if indexed.open.leaf_count().saturating_add(count) < self.index.leaves_per_segment {
                indexed.open.append_leaves(leaves);
                None
            } else {
                // The open segment stays as it is until the full one is stored: if the disk refuses that, these leaves
                // are taken in once more.
                let mut segment = indexed.open.clone();
                segment.append_leaves(leaves);
                Some((indexed.shelf.clone(), indexed.summaries.len(), segment))
            }
        };
        let Some((mut shelf, number, segment)) = full else {
            self.index
                .size
                .send_replace(start.saturating_add(leaves.len() as u64));
            return Ok(());
        };
        let summary = segment.summary();
        let mark = LastIndexedLeaf {
            leaves_per_segment: self.index.leaves_per_segment,
            leaf_hash: leaves
                .last()
                .map(|leaf| stored_hash(leaf))
                .unwrap_or_default(),
        };
        let put = move || {
            shelf.write_segment(number as u64, segment, mark)?;
            Ok(shelf)
        };
        let put = self.index.disk.run(put).await;
        let shelf = put.unwrap_or(Err(INTERRUPTED))?;
        let mut indexed = self.index.indexed();
        indexed.shelf = shelf;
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
