//! The single task that writes the log file.
//!
//! - Jobs are written in submission order. Queued jobs share one transaction and one sync.
//! - A job without a waiter is deferred until an awaited job arrives.
//! - Removed entries are deleted in the same transaction as their replacements.
//! - After a failure, all pending and later jobs are rejected and nothing is retried.

use std::io;
use std::sync::{Arc, Weak};

use mintmark_proto::mintmark::raft::v1 as pb;
use mintmark_runtime::disk::Disk;
use openraft::storage::LogFlushed;
use prost::Message;
use tokio::sync::{mpsc, oneshot};

use super::log_view::{InMemoryLogState, RemovedEntries, set_write_stage};
use super::tables::{
    COMMITTED_KEY, LOG_FILE, LOG_TABLE, META_TABLE, PEERS_TABLE, PURGED_KEY, VOTE_KEY,
    encode_log_id, encode_vote,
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
    disk: Arc<dyn Disk>,
    job_receiver: mpsc::Receiver<WriteJob>,
    syncs: SyncTimer,
    /// The commit marker stored on disk.
    committed: Option<LogId>,
}

impl LogWriter {
    pub(super) fn new(shared: &Arc<Shared>, job_receiver: mpsc::Receiver<WriteJob>) -> Self {
        Self {
            shared: Arc::downgrade(shared),
            database: Arc::clone(&shared.database),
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
        let committed = self.with_view(|view| view.committed());
        let marked = committed
            .flatten()
            .filter(|_| committed != Some(self.committed));
        if mutations.is_empty() && marked.is_none() {
            return Ok(());
        }
        let database = Arc::clone(&self.database);
        let writing = self
            .disk
            .run(move || write(&database, mutations, marked.as_ref()));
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

/// Writes the mutations in one transaction and returns them.
fn write(
    database: &ChecksummedDatabase,
    mutations: Vec<LogMutation>,
    committed: Option<&LogId>,
) -> Result<Vec<LogMutation>, StoreError> {
    database.write(|writing| {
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
            let records: Vec<(u64, Vec<u8>)> = entries
                .iter()
                .map(|entry| {
                    (
                        entry.log_id.index,
                        convert::entry_to_pb(entry).encode_to_vec(),
                    )
                })
                .collect();
            writing.put_all(
                LOG_TABLE,
                records
                    .iter()
                    .map(|(index, bytes)| (*index, bytes.as_slice())),
            )
        }
        LogMutation::Vote(vote) => writing.put_named(META_TABLE, VOTE_KEY, &encode_vote(vote)),
        LogMutation::Peer { node, memory } => {
            writing.put_named(PEERS_TABLE, &node.to_string(), &memory.encode_to_vec())
        }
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
