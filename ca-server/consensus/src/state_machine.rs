//! openraft's state machine over a [`ReplicatedState`]: applies the log, and builds and installs snapshots.
//!
//! - The state is determined only by the log up to the applied entry.
//! - Audit leaves are durable before any checkpoint that covers them, and are released only after one that releases them.
//! - A checkpoint's state, applied log ID and membership are written in one transaction.
//! - A command that panics stops the server and reports the entry's ID.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::{Arc, OnceLock, PoisonError, RwLock, RwLockReadGuard, RwLockWriteGuard};

use bytes::Bytes;
use mintmark_proto::mintmark::raft::v1 as pb;
use mintmark_runtime::task::{panic_message, without_blocking_priority_tasks};
use mintmark_state::StatePosition;
use openraft::storage::RaftStateMachine;
use openraft::{AnyError, EntryPayload, OptionalSend, RaftSnapshotBuilder};
use parking_lot::Mutex;
use prost::Message;
use sha2::{Digest, Sha256};
use thiserror::Error;
use tokio::sync::{Notify, watch};

use super::batch::{BatchResults, LogBatch};
use super::convert;
use super::replicated_state::ReplicatedState;
use super::snapshot::SnapshotBytes;
use super::snapshot_trigger::SnapshotTrigger;
use super::state_digests::{StateDigest, StateDigests};
use super::type_config::{
    Entry, LogId, Snapshot, SnapshotMeta, StorageError, StorageIoError, StoredMembership,
    TypeConfig,
};
use super::waiters::{CommandWaiters, LocallyApplied};
use crate::store::StoreError;
use crate::store::checkpoint::{Checkpoint, CheckpointStore};
use crate::store::leaves::LeafStore;

/// A fatal state machine failure.
#[derive(Debug, Error)]
pub enum StateMachineError {
    #[error("the state store failed")]
    Store(#[from] StoreError),
    /// A log entry that a correct leader would never write.
    #[error("cannot decode the commands in log entry {0}")]
    UndecodableEntry(LogId),
    /// A newer server wrote the entry. Applying it here would make the state diverge.
    #[error("log entry {0} contains a command that only a newer version of the server knows")]
    WrittenByNewerServer(LogId),
    /// A bug. Every member stops at the same entry.
    #[error("applying log entry {log_id} panicked: {message}")]
    Panic {
        log_id: LogId,
        /// The panic message.
        message: String,
    },
    /// The state cannot be saved, because an entry was only partly applied.
    #[error("the state is in the middle of a log entry")]
    EntryPartlyApplied,
    /// A checkpoint or snapshot cannot be decoded.
    #[error("cannot decode the snapshot")]
    UndecodableSnapshot(#[source] Box<dyn std::error::Error + Send + Sync>),
}

/// One member's state machine. Clones share state.
pub struct StateMachine<S>(Arc<Shared<S>>);

impl<S> Clone for StateMachine<S> {
    fn clone(&self) -> Self {
        Self(Arc::clone(&self.0))
    }
}

struct Shared<S> {
    core: RwLock<MachineState<S>>,
    checkpoints: CheckpointStore,
    /// The last log ID covered by the on-disk checkpoint. A snapshot built while a newer snapshot was being installed
    /// must not overwrite the checkpoint, because the log between the two may have been purged.
    saved: tokio::sync::Mutex<Option<LogId>>,
    leaves: LeafStore,
    /// Held while an entry is applied and its leaves are passed to the leaf store, so that the state is never saved
    /// before its leaves.
    applying: tokio::sync::Mutex<()>,
    command_waiters: CommandWaiters,
    digests: StateDigests,
    growth: SnapshotTrigger,
    release_applied: Notify,
    /// The encoded state from the last full digest, reused if a snapshot follows soon.
    digested: Mutex<Option<(SnapshotMeta, Bytes)>>,
    position: watch::Sender<StatePosition>,
    progress: watch::Sender<ApplyProgress>,
    changes: watch::Sender<()>,
    /// The first failure, which stopped consensus.
    fault: OnceLock<Arc<StateMachineError>>,
}

/// This server's progress in applying the log.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct ApplyProgress {
    pub applied: Option<LogId>,
    /// Number of snapshots installed. A snapshot may include our own proposals, which are then never applied
    /// individually.
    pub snapshots_installed: u64,
}

impl ApplyProgress {
    #[must_use]
    pub fn has_applied(&self, index: u64) -> bool {
        self.applied.is_some_and(|applied| applied.index >= index)
    }
}

struct MachineState<S> {
    state: S,
    /// Number of commands that were applied.
    command_index: u64,
    applied: Option<LogId>,
    membership: StoredMembership,
    /// False if an entry was only partially applied. The state is then never saved, because replay would apply part of
    /// the entry twice.
    whole: bool,
    /// The first entry after which the state is known to support the compact audit log layout.
    compact_since: Option<LogId>,
}

#[derive(Default)]
struct EntryApplied {
    results: BatchResults,
    has_changes: bool,
    answers: Vec<(Vec<u8>, LocallyApplied)>,
    leaves: Vec<(u64, Vec<Vec<u8>>)>,
}

impl<S: ReplicatedState> StateMachine<S> {
    /// Loads the last checkpoint. openraft replays the log afterwards.
    ///
    /// # Errors
    /// Fails if the checkpoint is damaged or cannot be decoded.
    pub async fn open(
        checkpoints: CheckpointStore,
        leaves: LeafStore,
        command_waiters: CommandWaiters,
        digests: StateDigests,
    ) -> Result<Self, StateMachineError> {
        let growth = SnapshotTrigger::new();
        let core = match checkpoints.load().await? {
            Some(checkpoint) => {
                let length = checkpoint.content.len();
                let core = MachineState::from_checkpoint(checkpoint)?;
                growth.record_snapshot(core.applied.map_or(0, |id| id.index), length);
                core
            }
            None => MachineState {
                state: S::initial(),
                command_index: 0,
                applied: None,
                membership: StoredMembership::default(),
                whole: true,
                compact_since: None,
            },
        };
        if core.compact_since.is_some() {
            leaves.enable_compact_layout();
        }
        leaves.release(core.state.released_size());
        // A snapshot installed just before shutdown may still lack its leaves.
        leaves.extend_to(core.state.audit_size());
        if let Some(mark) = core.mark() {
            digests.record_applied(mark);
        }
        let position = watch::Sender::new(core.state.position());
        let progress = watch::Sender::new(ApplyProgress {
            applied: core.applied,
            snapshots_installed: 0,
        });
        Ok(Self(Arc::new(Shared {
            saved: tokio::sync::Mutex::new(core.applied),
            core: RwLock::new(core),
            checkpoints,
            leaves,
            applying: tokio::sync::Mutex::new(()),
            command_waiters,
            digests,
            growth,
            release_applied: Notify::new(),
            digested: Mutex::new(None),
            position,
            progress,
            changes: watch::Sender::new(()),
            fault: OnceLock::new(),
        })))
    }

    /// Reads the state between two commands.
    pub fn read<R>(&self, reader: impl FnOnce(&S) -> R) -> R {
        self.with_core(|core| reader(&core.state))
    }

    #[must_use]
    pub fn watch_position(&self) -> watch::Receiver<StatePosition> {
        self.0.position.subscribe()
    }

    /// Signals installed snapshots, and applied commands that are not [routine](ReplicatedState::was_routine).
    #[must_use]
    pub fn watch_changes(&self) -> watch::Receiver<()> {
        self.0.changes.subscribe()
    }

    /// Watches apply progress. It is updated after an entry's results have been delivered.
    #[must_use]
    pub fn watch_progress(&self) -> watch::Receiver<ApplyProgress> {
        self.0.progress.subscribe()
    }

    pub async fn wait_until_snapshot_due(&self) {
        self.0.growth.wait_until_due().await;
    }

    /// Waits until an entry has moved the released boundary.
    pub async fn wait_for_release(&self) {
        self.0.release_applied.notified().await;
    }

    /// Returns the state machine failure that stopped consensus, if any.
    #[must_use]
    pub fn fault(&self) -> Option<Arc<StateMachineError>> {
        self.0.fault.get().cloned()
    }

    /// Records a failure and converts it for openraft, which then stops.
    fn failed(&self, error: StateMachineError) -> AnyError {
        tracing::error!(%error, "the state machine failed; stopping this server");
        let error = Arc::new(error);
        let any = AnyError::new(&*error);
        // Later failures are consequences of the first.
        let _ = self.0.fault.set(error);
        any
    }

    #[must_use]
    pub fn leaves(&self) -> &LeafStore {
        &self.0.leaves
    }

    /// Returns the size and root of the audit tree between two entries, when all its leaves have reached the store.
    pub async fn stored_audit_tree(&self) -> (u64, [u8; 32]) {
        let _applying = self.0.applying.lock().await;
        self.read(|state| (state.audit_size(), state.audit_root()))
    }

    /// Modifies the state without a log entry, to simulate memory corruption.
    #[cfg(test)]
    pub(super) fn corrupt_state(&self, change: impl FnOnce(&mut S)) {
        let mut core = self.0.core.write().unwrap_or_else(PoisonError::into_inner);
        change(&mut core.state);
    }

    fn with_core<R>(&self, work: impl FnOnce(&MachineState<S>) -> R) -> R {
        work(&self.lock_for_reading())
    }

    /// Separate from [`Self::with_core`], which is compiled again for each of several hundred readers.
    fn lock_for_reading(&self) -> RwLockReadGuard<'_, MachineState<S>> {
        let core = self.0.core.try_read().ok();
        core.unwrap_or_else(|| {
            without_blocking_priority_tasks(|| {
                self.0.core.read().unwrap_or_else(PoisonError::into_inner)
            })
        })
    }

    /// The standard library's lock blocks new readers while a writer is waiting, so this call waits only for current
    /// readers.
    fn lock_for_writing(&self) -> RwLockWriteGuard<'_, MachineState<S>> {
        let core = self.0.core.try_write().ok();
        core.unwrap_or_else(|| {
            without_blocking_priority_tasks(|| {
                self.0.core.write().unwrap_or_else(PoisonError::into_inner)
            })
        })
    }

    /// Encodes the full state, which is slow in a large cluster.
    fn encode_snapshot(&self) -> Result<(SnapshotMeta, Bytes), StateMachineError> {
        without_blocking_priority_tasks(|| self.with_core(MachineState::snapshot))
    }

    async fn apply_entry(&self, entry: Entry) -> Result<BatchResults, StateMachineError> {
        let index = entry.log_id.index;
        let _applying = self.0.applying.lock().await;
        if let EntryPayload::Normal(batch) = &entry.payload {
            self.0.growth.record_applied(index, batch.encoded().len());
        }
        let (done, mark, has_released) = {
            let mut core = self.lock_for_writing();
            let released = core.state.released_size();
            let done = core.apply(entry)?;
            (done, core.mark(), core.state.released_size() > released)
        };
        if has_released {
            // The next checkpoint must contain the new boundary.
            *self.0.digested.lock() = None;
            self.0.release_applied.notify_one();
        }
        let wanted = self.0.digests.wants_full_digest(index);
        let digested = wanted.then(|| self.encode_snapshot()).transpose()?;
        for (first, leaves) in done.leaves {
            if let Err(error) = self.0.leaves.append(first, leaves).await {
                let mut core = self.0.core.write().unwrap_or_else(PoisonError::into_inner);
                // A saved state must never refer to leaves that are not on disk.
                core.whole = false;
                return Err(error.into());
            }
        }
        for (ticket, applied) in done.answers {
            self.0.command_waiters.notify_applied(&ticket, || applied);
        }
        if let Some(mark) = mark {
            self.note_mark(mark, digested);
        }
        if done.has_changes {
            self.0.changes.send_replace(());
        }
        Ok(done.results)
    }

    fn note_mark(&self, mut digest: StateDigest, digested: Option<(SnapshotMeta, Bytes)>) {
        if let Some((meta, content)) = digested {
            digest.state_sha256 =
                Some(without_blocking_priority_tasks(|| Sha256::digest(&content)).into());
            let index = meta.last_log_id.map_or(0, |id| id.index);
            *self.0.digested.lock() = self.will_be_saved(index).then_some((meta, content));
        }
        self.0.digests.record_applied(digest);
    }

    /// Returns true if openraft will snapshot soon, so that the encoded state is worth keeping in memory.
    fn will_be_saved(&self, index: u64) -> bool {
        let saved = self.0.saved.try_lock();
        saved.is_ok_and(|saved| {
            let since = index.saturating_sub(saved.map_or(0, |id| id.index));
            since > self.0.digests.full_digest_interval() / 2
        })
    }

    /// Returns the encoded state for a snapshot, reusing the encoding from the last digest if it is recent.
    fn content(&self) -> Result<(SnapshotMeta, Bytes), StateMachineError> {
        let lately = self.0.digested.lock().take().filter(|(meta, _)| {
            let applied = self.with_core(|core| core.applied).map(|id| id.index);
            let digested = meta.last_log_id.map(|id| id.index);
            let lag = applied.unwrap_or(0).saturating_sub(digested.unwrap_or(0));
            lag < self.0.digests.full_digest_interval() / 2
        });
        match lately {
            Some(digested) => Ok(digested),
            None => self.encode_snapshot(),
        }
    }

    /// Publishes the current position and progress to watchers.
    fn publish(&self, snapshots_installed: u64) {
        let (position, applied) = self.with_core(|core| (core.state.position(), core.applied));
        self.0
            .position
            .send_if_modified(|now| replace(now, position));
        self.0.progress.send_if_modified(|now| {
            let snapshots_installed = now.snapshots_installed.saturating_add(snapshots_installed);
            replace(
                now,
                ApplyProgress {
                    applied,
                    snapshots_installed,
                },
            )
        });
    }

    async fn checkpoint(&self) -> Result<Snapshot, StateMachineError> {
        let ((meta, content), released) = {
            let _applying = self.0.applying.lock().await;
            (self.content()?, self.read(S::released_size))
        };
        // Flush first, because the log holds the only other copy of the leaves and may be purged after a checkpoint.
        self.0.leaves.flush().await?;
        self.save_checkpoint(&meta, content.clone()).await?;
        self.0.leaves.release(released);
        Ok(Snapshot {
            meta,
            snapshot: Box::new(SnapshotBytes(content)),
        })
    }

    pub(super) async fn save_checkpoint(
        &self,
        meta: &SnapshotMeta,
        content: Bytes,
    ) -> Result<(), StateMachineError> {
        let mut saved = self.0.saved.lock().await;
        let length = content.len();
        if *saved <= meta.last_log_id {
            self.0.checkpoints.save(head_of(meta), content).await?;
            *saved = meta.last_log_id;
        }
        // Switch layouts only after the checkpoint is saved. An older release rejects this checkpoint before reading
        // any leaves, but would still replay a log.
        let compact_since = self.with_core(|core| core.compact_since);
        if compact_since.is_some() && compact_since <= *saved {
            self.0.leaves.enable_compact_layout();
        }
        let through = saved.map_or(0, |id| id.index);
        self.0.growth.record_snapshot(through, length);
        Ok(())
    }

    async fn install(&self, meta: &SnapshotMeta, content: Bytes) -> Result<(), StateMachineError> {
        let core = without_blocking_priority_tasks(|| {
            let membership = meta.last_membership.clone();
            MachineState::<S>::from_content(meta.last_log_id, membership, content.clone())
        })?;
        let (released, size) = (core.state.released_size(), core.state.audit_size());
        let mark = core.mark();
        // Flush first, because unflushed leaves are recovered from the log, which the checkpoint replaces.
        self.0.leaves.flush().await?;
        self.save_checkpoint(meta, content).await?;
        if core.compact_since.is_some() {
            self.0.leaves.enable_compact_layout();
        }
        let _applying = self.0.applying.lock().await;
        without_blocking_priority_tasks(|| *self.lock_for_writing() = core);
        self.0.leaves.release(released);
        self.0.leaves.extend_to(size);
        *self.0.digested.lock() = None;
        if let Some(mark) = mark {
            self.0.digests.record_snapshot(mark);
        }
        self.publish(1);
        self.0.changes.send_replace(());
        Ok(())
    }
}

fn replace<T: PartialEq>(now: &mut T, next: T) -> bool {
    let changed = *now != next;
    *now = next;
    changed
}

impl<S: ReplicatedState> MachineState<S> {
    fn from_checkpoint(checkpoint: Checkpoint) -> Result<Self, StateMachineError> {
        let head = checkpoint.head;
        let invalid =
            |error: convert::ConvertError| StateMachineError::UndecodableSnapshot(error.into());
        let applied = convert::optional_log_id_from_pb(head.applied).map_err(invalid)?;
        let membership = convert::stored_membership_from_pb(head.membership).map_err(invalid)?;
        Self::from_content(applied, membership, checkpoint.content)
    }

    fn from_content(
        applied: Option<LogId>,
        membership: StoredMembership,
        content: Bytes,
    ) -> Result<Self, StateMachineError> {
        let content = pb::SnapshotContent::decode(content)
            .map_err(|error| StateMachineError::UndecodableSnapshot(error.into()))?;
        let state = S::decode(&content.state).map_err(StateMachineError::UndecodableSnapshot)?;
        if state.audit_size() != content.leaf_count {
            return Err(StateMachineError::UndecodableSnapshot(
                "the number of leaves differs from the manifest".into(),
            ));
        }
        Ok(Self {
            compact_since: applied.filter(|_| state.allows_compact_audit_log()),
            state,
            command_index: content.command_index,
            applied,
            membership,
            whole: true,
        })
    }

    /// Returns the digest after the last applied entry, if any.
    fn mark(&self) -> Option<StateDigest> {
        Some(StateDigest {
            log_index: self.applied?.index,
            audit_size: self.state.audit_size(),
            audit_root: self.state.audit_root(),
            state_sha256: None,
        })
    }

    fn snapshot(&self) -> Result<(SnapshotMeta, Bytes), StateMachineError> {
        if !self.whole {
            return Err(StateMachineError::EntryPartlyApplied);
        }
        let content = pb::SnapshotContent {
            command_index: self.command_index,
            state: self.state.encode(),
            leaf_count: self.state.audit_size(),
        };
        let snapshot_id = self.applied.map_or_else(String::new, |id| {
            format!(
                "{}-{}-{}",
                id.leader_id.term, id.leader_id.node_id, id.index
            )
        });
        let meta = SnapshotMeta {
            last_log_id: self.applied,
            last_membership: self.membership.clone(),
            snapshot_id,
        };
        Ok((meta, content.encode_to_vec().into()))
    }

    fn apply(&mut self, entry: Entry) -> Result<EntryApplied, StateMachineError> {
        self.whole = false;
        let done = match entry.payload {
            EntryPayload::Blank => EntryApplied::default(),
            EntryPayload::Membership(membership) => {
                self.membership = StoredMembership::new(Some(entry.log_id), membership);
                EntryApplied::default()
            }
            EntryPayload::Normal(batch) => self.apply_batch(entry.log_id, &batch)?,
        };
        self.applied = Some(entry.log_id);
        if self.state.allows_compact_audit_log() {
            self.compact_since.get_or_insert(entry.log_id);
        }
        self.whole = true;
        Ok(done)
    }

    fn apply_batch(
        &mut self,
        log_id: LogId,
        batch: &LogBatch,
    ) -> Result<EntryApplied, StateMachineError> {
        let commands = batch
            .decode()
            .map_err(|_| StateMachineError::UndecodableEntry(log_id))?;
        let mut done = EntryApplied::default();
        for command in commands {
            // The command is from another term, and its proposer may have retried it since.
            if command.term != 0 && command.term != log_id.leader_id.term {
                done.results.0.push(None);
                continue;
            }
            if !S::is_known_command(&command) {
                return Err(StateMachineError::WrittenByNewerServer(log_id));
            }
            let index = self.command_index.saturating_add(1);
            let before = self.state.position();
            let state = &mut self.state;
            let applied = catch_unwind(AssertUnwindSafe(|| state.apply(index, &command))).map_err(
                |panic| StateMachineError::Panic {
                    log_id,
                    message: panic_message(panic.as_ref()),
                },
            )?;
            self.command_index = index;
            done.has_changes |= !self.state.was_routine(&command, before);
            if !applied.leaves.is_empty() {
                done.leaves.push((applied.first_leaf_index, applied.leaves));
            }
            if !command.ticket.is_empty() {
                let answer = LocallyApplied {
                    result: applied.result.clone(),
                    position: self.state.position(),
                };
                done.answers.push((command.ticket, answer));
            }
            done.results.0.push(Some(applied.result));
        }
        Ok(done)
    }
}

fn head_of(meta: &SnapshotMeta) -> pb::CheckpointHead {
    pb::CheckpointHead {
        applied: meta.last_log_id.as_ref().map(convert::log_id_to_pb),
        membership: Some(convert::stored_membership_to_pb(&meta.last_membership)),
        snapshot_id: meta.snapshot_id.clone(),
        length: 0,
        sha256: Vec::new(),
    }
}

impl<S: ReplicatedState> RaftSnapshotBuilder<TypeConfig> for StateMachine<S> {
    async fn build_snapshot(&mut self) -> Result<Snapshot, StorageError> {
        let built = self.checkpoint().await;
        built.map_err(|error| StorageIoError::write_snapshot(None, self.failed(error)).into())
    }
}

impl<S: ReplicatedState> RaftStateMachine<TypeConfig> for StateMachine<S> {
    type SnapshotBuilder = Self;

    async fn applied_state(&mut self) -> Result<(Option<LogId>, StoredMembership), StorageError> {
        Ok(self.with_core(|core| (core.applied, core.membership.clone())))
    }

    async fn apply<I>(&mut self, entries: I) -> Result<Vec<BatchResults>, StorageError>
    where
        I: IntoIterator<Item = Entry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let entries: Vec<Entry> = entries.into_iter().collect();
        let mut results = Vec::with_capacity(entries.len());
        for entry in entries {
            // A backlog must not delay heartbeats, which share this thread.
            if !results.is_empty() {
                tokio::task::yield_now().await;
            }
            let log_id = entry.log_id;
            let applied = self.apply_entry(entry).await.map_err(|error| {
                StorageError::from(StorageIoError::apply(log_id, self.failed(error)))
            })?;
            results.push(applied);
            self.publish(0);
        }
        Ok(results)
    }

    async fn get_snapshot_builder(&mut self) -> Self {
        self.clone()
    }

    async fn begin_receiving_snapshot(&mut self) -> Result<Box<SnapshotBytes>, StorageError> {
        Ok(Box::default())
    }

    async fn install_snapshot(
        &mut self,
        meta: &SnapshotMeta,
        snapshot: Box<SnapshotBytes>,
    ) -> Result<(), StorageError> {
        let installed = self.install(meta, snapshot.0).await;
        installed.map_err(|error| StorageIoError::write_snapshot(None, self.failed(error)).into())
    }

    async fn get_current_snapshot(&mut self) -> Result<Option<Snapshot>, StorageError> {
        let loaded = self.0.checkpoints.load().await;
        let unreadable = |error| StorageIoError::read_snapshot(None, self.failed(error));
        let Some(checkpoint) = loaded.map_err(|error| unreadable(error.into()))? else {
            return Ok(None);
        };
        let meta = meta_of(checkpoint.head)
            .map_err(|error| unreadable(StateMachineError::UndecodableSnapshot(error.into())))?;
        Ok(Some(Snapshot {
            meta,
            snapshot: Box::new(SnapshotBytes(checkpoint.content)),
        }))
    }
}

fn meta_of(head: pb::CheckpointHead) -> Result<SnapshotMeta, convert::ConvertError> {
    Ok(SnapshotMeta {
        last_log_id: convert::optional_log_id_from_pb(head.applied)?,
        last_membership: convert::stored_membership_from_pb(head.membership)?,
        snapshot_id: head.snapshot_id,
    })
}
