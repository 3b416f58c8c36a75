//! openraft's log storage on [`ChecksummedDatabase`]: the log, the vote and related metadata. Small appends
//! pass through a [`Journal`].
//!
//! - Writes reach the disk in order, using group commit.
//! - An entry is readable from the unsynced tail as soon as `append` returns. Its callback fires once it is durable.
//! - After a failed write, nothing more is written.
//! - Metadata updates are deferred until the next awaited write, so a crash leaves a prefix of the writes and never a
//!   gap.
//! - Truncated and purged entries are deleted in the transaction of the next append, never earlier. A conflicting tail
//!   is therefore deleted when its replacement is written, and a log superseded by a snapshot only after the snapshot
//!   is durable, since openraft appends nothing before that.

mod journal;
mod log_view;
mod sync_timer;
mod tables;
mod writer;

use std::fmt::Debug;
use std::ops::{Bound, RangeBounds};
use std::path::Path;
use std::sync::Arc;

use mintmark_proto::mintmark::raft::v1 as pb;
use mintmark_runtime::disk::Disk;
use openraft::storage::{LogFlushed, LogState, RaftLogStorage};
use openraft::{AnyError, OptionalSend, RaftLogReader};
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{mpsc, oneshot, watch};

use self::journal::Journal;
use self::log_view::InMemoryLogState;
pub use self::sync_timer::SyncTimer;
use self::tables::LOG_FILE;
pub use self::tables::LogOwner;
pub use self::writer::LogWriter;
use self::writer::{LogMutation, WriteJob};
use super::batch::WriteStage;
use super::type_config::{Entry, LogId, NodeId, StorageError, StorageIoError, TypeConfig, Vote};
use crate::store::database::{ChecksummedDatabase, CommitMode, PageVerification};
use crate::store::{JOURNAL_FILE, StoreError};

/// Capacity of the writer's queue. openraft awaits each of its writes, so the queue only fills up during a burst of
/// metadata updates, in which case senders wait.
const JOBS_MAX: usize = 1024;
/// Maximum size in bytes of an `AppendEntries` request. Only one request per member is in flight at a time, so this
/// limits replication to 1.7 MB/s at a round-trip time of 300 ms.
const READ_BYTES_MAX: usize = 512 * 1024;

/// One member's log. Clones share the same log.
#[derive(Clone)]
pub struct LogStore {
    shared: Arc<Shared>,
}

struct Shared {
    database: Arc<ChecksummedDatabase>,
    disk: Arc<dyn Disk>,
    owner: LogOwner,
    view: Mutex<InMemoryLogState>,
    jobs: mpsc::Sender<WriteJob>,
    syncs: SyncTimer,
    saved_vote: watch::Sender<Option<Vote>>,
}

impl LogStore {
    /// Opens the log and verifies every record, or creates an empty log for `owner`. An existing log keeps its own
    /// incarnation. Writes are processed while [`LogWriter::run`] runs. This call blocks.
    ///
    /// # Errors
    /// Fails if the file is unusable or a record is damaged.
    pub fn open(
        disk: Arc<dyn Disk>,
        path: &Path,
        owner: &LogOwner,
    ) -> Result<(Self, LogWriter), StoreError> {
        let database = ChecksummedDatabase::open(
            &*disk,
            path,
            LOG_FILE,
            CommitMode::OnePhase,
            PageVerification::AllAtOpen,
        )?;
        let database = Arc::new(database);
        let owner = tables::load_owner(&database, owner)?;
        let journal = Journal::recover(
            Arc::clone(&disk),
            path.with_file_name(JOURNAL_FILE),
            owner.incarnation,
            &database,
        )?;
        let view = tables::load_log(&database)?;
        let (jobs, waiting) = mpsc::channel(JOBS_MAX);
        let shared = Arc::new(Shared {
            database,
            disk,
            owner,
            view: Mutex::new(view),
            jobs,
            syncs: SyncTimer::default(),
            saved_vote: watch::Sender::default(),
        });
        let writer = LogWriter::new(&shared, journal, waiting);
        Ok((Self { shared }, writer))
    }

    #[must_use]
    pub fn owner(&self) -> &LogOwner {
        &self.shared.owner
    }

    /// Allows the use of the journal. The next write is still a transaction, so the database alone shows that the format
    /// was raised, and an older release refuses to start.
    pub fn enable_journal(&self) {
        self.shared.view().enable_journal();
    }

    /// Durations of this log's writes.
    #[must_use]
    pub fn syncs(&self) -> &SyncTimer {
        &self.shared.syncs
    }

    /// Returns true if the log has never held a vote or an entry.
    #[must_use]
    pub fn is_pristine(&self) -> bool {
        let view = self.shared.view();
        view.vote().is_none() && view.last_log_id().is_none()
    }

    /// Returns the ID of the last entry, durable or not.
    #[must_use]
    #[cfg(test)]
    pub fn last_log_id(&self) -> Option<LogId> {
        self.shared.view().last_log_id()
    }

    /// Returns the current vote, durable or not.
    #[must_use]
    pub fn vote(&self) -> Option<Vote> {
        self.shared.view().vote()
    }

    /// Watches the last vote saved by this process. Unlike [`Self::vote`], this never returns a vote from before a
    /// restart. Watchers are notified when the write starts and again when it completes.
    #[must_use]
    pub fn watch_saved_vote(&self) -> watch::Receiver<Option<Vote>> {
        self.shared.saved_vote.subscribe()
    }

    /// Whether an empty `AppendEntries` request with these fields is certain to succeed.
    #[must_use]
    pub fn accepts_heartbeat(&self, vote: Vote, prev_log_id: Option<LogId>) -> bool {
        let view = self.shared.view();
        view.vote() == Some(vote)
            && view.fault().is_none()
            && prev_log_id.is_none_or(|prev| view.holds_durably(prev))
    }

    /// Reads [`Self::last_log_id`] and [`Self::vote`] atomically.
    #[must_use]
    pub fn last_log_id_and_vote(&self) -> (Option<LogId>, Option<Vote>) {
        let view = self.shared.view();
        (view.last_log_id(), view.vote())
    }

    /// The last entry that is known to be committed.
    #[must_use]
    pub fn last_committed(&self) -> Option<LogId> {
        self.shared.view().committed()
    }

    /// Returns true if the leader with this vote, whose log contains `held`, lacks an entry that is committed here.
    /// `applied` is the last applied entry, which can be ahead of the stored commit marker.
    #[must_use]
    pub fn contradicts_committed(
        &self,
        vote: Vote,
        held: &[LogId],
        applied: Option<LogId>,
    ) -> bool {
        let view = self.shared.view();
        // A deposed leader may lack what its successors committed. openraft rejects its messages.
        let is_deposed = view
            .vote()
            .is_some_and(|own| vote.leader_id < own.leader_id);
        !is_deposed
            && held
                .iter()
                .any(|id| view.contradicts_committed(*id, applied))
    }

    /// Returns true if the log holds an entry with exactly this ID.
    #[must_use]
    pub fn contains(&self, log_id: LogId) -> bool {
        self.shared.view().log_id_at(log_id.index) == Some(log_id)
    }

    #[must_use]
    pub fn last_purged(&self) -> Option<LogId> {
        self.shared.view().purged()
    }

    /// Discards the log unless it contains the last applied entry. That happens if a snapshot was installed and nothing
    /// was appended afterwards.
    pub fn discard_unless_contains(&self, applied: LogId) {
        let mut view = self.shared.view();
        if view.log_id_at(applied.index) != Some(applied) {
            view.purge(applied);
        }
    }

    /// Returns the failure that made the log unwritable, if any.
    #[must_use]
    pub fn fault(&self) -> Option<StoreError> {
        self.shared.view().fault().cloned()
    }

    #[must_use]
    pub fn remembered_peers(&self) -> Vec<(NodeId, pb::PeerMemory)> {
        self.shared.view().peers()
    }

    /// Persists a peer's record. If `durably` is set, the record is written before this returns; otherwise it is
    /// included in a later write.
    ///
    /// # Errors
    /// Fails if the log is closed.
    pub async fn remember_peer(
        &self,
        node: NodeId,
        memory: pb::PeerMemory,
        durably: bool,
    ) -> Result<(), StoreError> {
        self.shared.view().remember_peer(node, memory.clone());
        let mutation = LogMutation::Peer { node, memory };
        if durably {
            self.shared.write_and_wait(mutation).await
        } else {
            self.shared.submit(WriteJob::without_waiter(mutation)).await
        }
    }

    /// Flushes all pending writes and closes the log.
    ///
    /// # Errors
    /// Fails if the log is already closed.
    pub async fn close(&self) -> Result<(), StoreError> {
        self.shared.write_and_wait(LogMutation::Close).await
    }

    /// Returns the number of transactions committed since the log was opened.
    #[must_use]
    #[cfg(test)]
    pub fn commit_count(&self) -> u64 {
        self.shared.view().commit_count()
    }

    async fn read(&self, start: u64, end: u64, bytes_max: usize) -> Result<Vec<Entry>, StoreError> {
        let (from_disk, mut tail) = {
            let view = self.shared.view();
            if let Some(fault) = view.fault() {
                return Err(fault.clone());
            }
            view.read(start, end)
        };
        let mut entries = match from_disk {
            Some((start, end)) => {
                let database = Arc::clone(&self.shared.database);
                self.shared
                    .disk
                    .run(move || tables::read_entries(&database, start, end, bytes_max))
                    .await
                    .map_err(|_| StoreError::Interrupted { file: LOG_FILE })??
            }
            None => Vec::new(),
        };
        let whole = entries.last().map_or(from_disk.is_none(), |last| {
            Some(last.log_id.index.saturating_add(1)) == from_disk.map(|(_, end)| end)
        });
        if whole {
            let mut bytes: usize = entries.iter().map(log_view::memory_size).sum();
            tail.retain(|entry| {
                let fits = entries.is_empty() && bytes == 0 || bytes < bytes_max;
                bytes = bytes.saturating_add(log_view::memory_size(entry));
                fits
            });
            entries.append(&mut tail);
        }
        Ok(entries)
    }
}

impl Shared {
    fn view(&self) -> MutexGuard<'_, InMemoryLogState> {
        self.view.lock()
    }

    async fn submit(&self, job: WriteJob) -> Result<(), StoreError> {
        let sent = self.jobs.send(job).await;
        sent.map_err(|_| self.view().closed_error(LOG_FILE))
    }

    async fn write_and_wait(&self, mutation: LogMutation) -> Result<(), StoreError> {
        let (done, wait) = oneshot::channel();
        self.submit(WriteJob::with_waiter(mutation, done)).await?;
        wait.await
            .unwrap_or_else(|_| Err(self.view().closed_error(LOG_FILE)))
    }
}

fn half_open(range: &impl RangeBounds<u64>) -> (u64, u64) {
    let start = match range.start_bound() {
        Bound::Included(start) => *start,
        Bound::Excluded(start) => start.saturating_add(1),
        Bound::Unbounded => 0,
    };
    let end = match range.end_bound() {
        Bound::Included(end) => end.saturating_add(1),
        Bound::Excluded(end) => *end,
        Bound::Unbounded => u64::MAX,
    };
    (start, end)
}

fn reading(fault: StoreError) -> StorageError {
    StorageIoError::read_logs(AnyError::new(&fault)).into()
}

fn writing(fault: StoreError) -> StorageError {
    StorageIoError::write_logs(AnyError::new(&fault)).into()
}

impl RaftLogReader<TypeConfig> for LogStore {
    async fn try_get_log_entries<R: RangeBounds<u64> + Clone + Debug + OptionalSend>(
        &mut self,
        range: R,
    ) -> Result<Vec<Entry>, StorageError> {
        let (start, end) = half_open(&range);
        self.read(start, end, usize::MAX).await.map_err(reading)
    }

    async fn limited_get_log_entries(
        &mut self,
        start: u64,
        end: u64,
    ) -> Result<Vec<Entry>, StorageError> {
        let truncation_count = self.shared.view().truncation_count();
        let read = self.read(start, end, READ_BYTES_MAX).await;
        // A leader never truncates its log or purges entries that it is replicating. This reader must therefore belong
        // to a deposed leader, whose log may be replaced at any time by a newer leader's entries or snapshot. Return no
        // entries.
        let is_cut = self.shared.view().truncation_count() != truncation_count;
        let purged = self.last_purged().map(|purged| purged.index);
        if (is_cut || purged >= Some(start)) && self.fault().is_none() {
            return Ok(Vec::new());
        }
        read.map_err(reading)
    }
}

impl RaftLogStorage<TypeConfig> for LogStore {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> Result<LogState<TypeConfig>, StorageError> {
        let view = self.shared.view();
        Ok(LogState {
            last_purged_log_id: view.purged(),
            last_log_id: view.last_log_id(),
        })
    }

    async fn get_log_reader(&mut self) -> Self {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote) -> Result<(), StorageError> {
        self.shared.view().set_vote(*vote);
        self.shared.saved_vote.send_replace(Some(*vote));
        let written = self.shared.write_and_wait(LogMutation::Vote(*vote)).await;
        self.shared.saved_vote.send_replace(Some(*vote));
        written.map_err(|fault| StorageIoError::write_vote(AnyError::new(&fault)).into())
    }

    /// Reports this member's own leadership as uncommitted after a restart. Otherwise, openraft would resume the term,
    /// even though entries that were replicated before they became durable locally may have been lost, and new entries
    /// would reuse their log IDs.
    async fn read_vote(&mut self) -> Result<Option<Vote>, StorageError> {
        let own = Some(self.shared.owner.node_id);
        Ok(self.vote().map(|vote| Vote {
            committed: vote.committed && vote.leader_id().voted_for() != own,
            ..vote
        }))
    }

    async fn save_committed(&mut self, committed: Option<LogId>) -> Result<(), StorageError> {
        self.shared.view().set_committed(committed);
        Ok(())
    }

    async fn read_committed(&mut self) -> Result<Option<LogId>, StorageError> {
        Ok(self.shared.view().committed())
    }

    async fn append<I>(
        &mut self,
        entries: I,
        callback: LogFlushed<TypeConfig>,
    ) -> Result<(), StorageError>
    where
        I: IntoIterator<Item = Entry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let entries: Vec<Entry> = entries.into_iter().collect();
        for entry in &entries {
            log_view::set_write_stage(entry, WriteStage::Appended);
        }
        let (truncation_count, removed) = self.shared.view().append(&entries);
        let job = WriteJob::append(removed, entries, truncation_count, callback);
        self.shared.submit(job).await.map_err(writing)
    }

    async fn truncate(&mut self, log_id: LogId) -> Result<(), StorageError> {
        self.shared.view().truncate(log_id.index);
        Ok(())
    }

    async fn purge(&mut self, log_id: LogId) -> Result<(), StorageError> {
        self.shared.view().purge(log_id);
        Ok(())
    }
}
