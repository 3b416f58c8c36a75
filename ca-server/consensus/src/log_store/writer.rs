//! The single task that writes the log file.
//!
//! - Jobs are written in submission order. Queued jobs share one journal record or transaction, and one sync.
//! - A job without a waiter is deferred until an awaited job arrives.
//! - Removed entries are deleted in the same transaction as their replacements.
//! - After a failure, all pending and later jobs are rejected and nothing is retried.

use std::io;
use std::sync::{Arc, Weak};

use mintmark_proto::mintmark::raft::v1 as pb;
use mintmark_runtime::disk::Disk;
use openraft::storage::LogFlushed;
use parking_lot::Mutex;
use prost::Message;
use tokio::sync::{mpsc, oneshot};

use super::journal::{APPEND_BYTES_MAX, Journal};
use super::log_view::{InMemoryLogState, RemovedEntries, memory_size, set_write_stage};
use super::tables::{
    COMMITTED_KEY, LOG_FILE, LOG_TABLE, META_TABLE, PURGED_KEY, VOTE_KEY, encode_log_id,
    encode_vote, put_peer,
};
use super::{Shared, SyncTimer};
use crate::batch::WriteStage;
use crate::convert;
use crate::store::StoreError;
use crate::store::database::{ChecksummedDatabase, RecordWriter};
use crate::type_config::{Entry, LogId, NodeId, TypeConfig, Vote};

/// Maximum number of jobs per transaction. This bounds the latency of the first job.
const JOBS_PER_COMMIT_MAX: usize = 256;
/// Number of deferred jobs that forces a write.
const DEFERRED_JOBS_MAX: usize = 64;

pub enum LogMutation {
    Append {
        removed: RemovedEntries,
        entries: Vec<Entry>,
        truncation_count: u64,
    },
    Vote(Vote),
    Peer {
        node: NodeId,
        memory: pb::PeerMemory,
    },
    Close,
}

enum WriteWaiter {
    Nobody,
    Caller(oneshot::Sender<Result<(), StoreError>>),
    Raft(LogFlushed<TypeConfig>),
}

pub struct WriteJob {
    mutation: LogMutation,
    waiter: WriteWaiter,
}

impl WriteJob {
    pub fn without_waiter(mutation: LogMutation) -> Self {
        Self {
            mutation,
            waiter: WriteWaiter::Nobody,
        }
    }

    pub fn with_waiter(
        mutation: LogMutation,
        done: oneshot::Sender<Result<(), StoreError>>,
    ) -> Self {
        Self {
            mutation,
            waiter: WriteWaiter::Caller(done),
        }
    }

    /// Creates a job that deletes `removed` and appends `entries`.
    pub fn append(
        removed: RemovedEntries,
        entries: Vec<Entry>,
        truncation_count: u64,
        flushed: LogFlushed<TypeConfig>,
    ) -> Self {
        Self {
            mutation: LogMutation::Append {
                removed,
                entries,
                truncation_count,
            },
            waiter: WriteWaiter::Raft(flushed),
        }
    }

    fn is_awaited(&self) -> bool {
        !matches!(self.waiter, WriteWaiter::Nobody)
    }
}

/// The log's writer task. Runs until it is closed or the last [`super::LogStore`] is dropped.
pub struct LogWriter {
    shared: Weak<Shared>,
    database: Arc<ChecksummedDatabase>,
    journal: Arc<Mutex<Journal>>,
    disk: Arc<dyn Disk>,
    job_receiver: mpsc::Receiver<WriteJob>,
    syncs: SyncTimer,
    /// The commit marker stored on disk.
    committed: Option<LogId>,
}

impl LogWriter {
    pub(super) fn new(
        shared: &Arc<Shared>,
        journal: Journal,
        job_receiver: mpsc::Receiver<WriteJob>,
    ) -> Self {
        Self {
            shared: Arc::downgrade(shared),
            database: Arc::clone(&shared.database),
            journal: Arc::new(Mutex::new(journal)),
            disk: Arc::clone(&shared.disk),
            job_receiver,
            syncs: shared.syncs.clone(),
            committed: shared.view().committed(),
        }
    }

    /// Processes jobs until the log is closed or all stores are dropped, then flushes. Stops at the first failure.
    ///
    /// # Errors
    /// Returns the failure that closed the log.
    pub async fn run(mut self) -> Result<(), StoreError> {
        let mut group: Vec<WriteJob> = Vec::new();
        loop {
            let Some(job) = self.job_receiver.recv().await else {
                return self.commit(group).await;
            };
            let mut urgent = job.is_awaited();
            group.push(job);
            while group.len() < JOBS_PER_COMMIT_MAX
                && let Ok(job) = self.job_receiver.try_recv()
            {
                urgent |= job.is_awaited();
                group.push(job);
            }
            let close = group
                .iter()
                .any(|job| matches!(job.mutation, LogMutation::Close));
            if urgent || group.len() >= DEFERRED_JOBS_MAX {
                self.commit(std::mem::take(&mut group)).await?;
            }
            if close {
                return Ok(());
            }
        }
    }

    async fn commit(&mut self, group: Vec<WriteJob>) -> Result<(), StoreError> {
        let (mutations, waiters): (Vec<_>, Vec<_>) = group
            .into_iter()
            .map(|job| (job.mutation, job.waiter))
            .unzip();
        let is_closing = mutations
            .iter()
            .any(|one| matches!(one, LogMutation::Close));
        // Read before the commit marker, which then covers the entry that enabled the journal.
        let use_journal =
            !is_closing && self.with_view(|view| view.is_journal_enabled()) == Some(true);
        let committed = self.with_view(|view| view.committed());
        let marked = committed
            .flatten()
            .filter(|_| committed != Some(self.committed));
        if mutations.is_empty() && marked.is_none() {
            return Ok(());
        }
        let database = Arc::clone(&self.database);
        let journal = Arc::clone(&self.journal);
        let writing = self.disk.run(move || {
            let mut journal = journal.lock();
            write(
                &database,
                &mut journal,
                use_journal,
                mutations,
                marked.as_ref(),
            )
        });
        let written = self
            .syncs
            .time(writing)
            .await
            .unwrap_or(Err(StoreError::Interrupted { file: LOG_FILE }));
        match written {
            Ok(mutations) => {
                self.committed = marked.or(self.committed);
                self.succeed(&mutations, waiters);
                Ok(())
            }
            Err(fault) => {
                self.fail(&fault, waiters);
                Err(fault)
            }
        }
    }

    fn succeed(&self, mutations: &[LogMutation], waiters: Vec<WriteWaiter>) {
        let is_in_database = self.journal.lock().is_empty();
        self.with_view(|view| {
            view.record_durable(mutations.iter().filter_map(|mutation| match mutation {
                LogMutation::Append {
                    entries,
                    truncation_count,
                    ..
                } => {
                    let last = entries.last()?.log_id.index;
                    Some((*truncation_count, last.saturating_add(1)))
                }
                _ => None,
            }));
            if is_in_database {
                view.trim_tail();
            }
        });
        for mutation in mutations {
            if let LogMutation::Append { entries, .. } = mutation {
                for entry in entries {
                    set_write_stage(entry, WriteStage::Durable);
                }
            }
        }
        for waiter in waiters {
            waiter.answer(&Ok(()));
        }
    }

    /// Rejects all pending jobs and closes the channel so that no more can be submitted.
    fn fail(&mut self, fault: &StoreError, waiters: Vec<WriteWaiter>) {
        tracing::error!(error = %fault, "the log can no longer be written; stopping this server");
        self.with_view(|view| view.fail(fault.clone()));
        self.job_receiver.close();
        let refused = Err(fault.clone());
        for waiter in waiters {
            waiter.answer(&refused);
        }
        while let Ok(job) = self.job_receiver.try_recv() {
            job.waiter.answer(&refused);
        }
    }

    fn with_view<R>(&self, work: impl FnOnce(&mut InMemoryLogState) -> R) -> Option<R> {
        let shared = self.shared.upgrade()?;
        let mut view = shared.view();
        Some(work(&mut view))
    }
}

impl WriteWaiter {
    fn answer(self, result: &Result<(), StoreError>) {
        match self {
            Self::Nobody => {}
            // The caller may have been cancelled.
            Self::Caller(done) => drop(done.send(result.clone())),
            Self::Raft(flushed) => {
                flushed.log_io_completed(result.clone().map_err(io::Error::other));
            }
        }
    }
}

/// Returns the mutations as a journal record, if they are a small append that removes nothing.
fn to_journal_record(
    mutations: &[LogMutation],
    committed: Option<&LogId>,
) -> Option<pb::JournalRecord> {
    let mut record = pb::JournalRecord {
        committed: committed.map(|log_id| pb::CommittedMark {
            log_id: Some(convert::log_id_to_pb(log_id)),
        }),
        ..Default::default()
    };
    let mut bytes = 0_usize;
    for mutation in mutations {
        match mutation {
            LogMutation::Append {
                removed, entries, ..
            } => {
                bytes = bytes.saturating_add(entries.iter().map(memory_size).sum());
                if bytes > APPEND_BYTES_MAX || *removed != RemovedEntries::default() {
                    return None;
                }
                record.entries.extend(entries.iter().map(encode_entry));
            }
            LogMutation::Peer { node, memory } => {
                record.peers.insert(*node, memory.clone());
            }
            LogMutation::Vote(_) | LogMutation::Close => return None,
        }
    }
    (!record.entries.is_empty()).then_some(record)
}

fn encode_entry(entry: &Entry) -> (u64, Vec<u8>) {
    let encoded = convert::entry_to_pb(entry).encode_to_vec();
    (entry.log_id.index, encoded)
}

/// Writes the mutations atomically and returns them.
fn write(
    database: &ChecksummedDatabase,
    journal: &mut Journal,
    use_journal: bool,
    mutations: Vec<LogMutation>,
    committed: Option<&LogId>,
) -> Result<Vec<LogMutation>, StoreError> {
    if use_journal
        && let Some(record) = to_journal_record(&mutations, committed)
        && journal.try_append(record)?
    {
        return Ok(mutations);
    }
    journal.checkpoint(database, use_journal, |writing| {
        for mutation in &mutations {
            apply(writing, mutation)?;
        }
        if let Some(committed) = committed {
            writing.put_named(META_TABLE, COMMITTED_KEY, &encode_log_id(Some(committed)))?;
        }
        Ok(())
    })?;
    Ok(mutations)
}

fn apply(writing: &RecordWriter, mutation: &LogMutation) -> Result<(), StoreError> {
    match mutation {
        LogMutation::Append {
            removed, entries, ..
        } => {
            remove(writing, removed)?;
            let records: Vec<(u64, Vec<u8>)> = entries.iter().map(encode_entry).collect();
            writing.put_all(
                LOG_TABLE,
                records
                    .iter()
                    .map(|(index, bytes)| (*index, bytes.as_slice())),
            )
        }
        LogMutation::Vote(vote) => writing.put_named(META_TABLE, VOTE_KEY, &encode_vote(vote)),
        LogMutation::Peer { node, memory } => put_peer(writing, *node, memory),
        LogMutation::Close => Ok(()),
    }
}

fn remove(writing: &RecordWriter, removed: &RemovedEntries) -> Result<(), StoreError> {
    if let Some(truncated_from) = removed.truncated_from {
        writing.remove_range(LOG_TABLE, truncated_from, u64::MAX)?;
    }
    if let Some(purged_through) = &removed.purged_through {
        writing.remove_range(LOG_TABLE, 0, purged_through.index.saturating_add(1))?;
        writing.put_named(META_TABLE, PURGED_KEY, &encode_log_id(Some(purged_through)))?;
    }
    Ok(())
}
