//! Creates a backup of a running cluster, as a stream for an RPC or for `schedule`.
//!
//! A backup contains a consistent snapshot of the state and exactly the unreleased audit leaves that the snapshot
//! covers. The recipients are recorded in the audit log before any data leaves this server. Commands are blocked only
//! while the state is being encoded.

use std::time::Duration;

use mintmark_audit::committed::CommittedLog;
use mintmark_audit::tail::{CommittedLeaves as _, LeavesError, read_when_stored};
use mintmark_consensus::Consensus;
use mintmark_events::forecast::BACKUP_LEAF_BYTES;
use mintmark_proto::mintmark::raft::v1::{Actor, NoteBackup, Refusal, command};
use mintmark_runtime::error_text::describe_with_causes;
use mintmark_runtime::host::Host;
use mintmark_runtime::task::Tasks;
use mintmark_signer::backup::BackupError;
use mintmark_signer::{BackupKeys, KeyringError};
use mintmark_state::{BACKUP_RECIPIENTS_MAX, FORMAT_EPOCHS, State};
use thiserror::Error;
use tokio::sync::mpsc;

use crate::age::{AgeError, AgeRecipient, encryptor};

/// Bytes of leaves per read.
const LEAVES_BYTES: usize = 256 * 1024;
/// Maximum number of chunks queued for a slow reader.
const QUEUED_CHUNKS_MAX: usize = 4;
/// A running backup keeps released audit leaves on disk, so a stalled reader must not hold it open.
const READER_TIMEOUT: Duration = Duration::from_mins(30);

/// An error creating a backup.
#[derive(Debug, Error)]
pub enum CreateBackupError {
    /// There are no recipients, or too many.
    #[error("a backup requires 1 to {BACKUP_RECIPIENTS_MAX} recipient keys")]
    InvalidRecipientCount,
    /// The audit event could not be committed.
    #[error("cannot record the backup in the audit log: {0}")]
    RecordInAuditLog(String),
    /// This server cannot decrypt the keys.
    #[error("cannot decrypt the keys")]
    Keyring(#[from] KeyringError),
    /// Some leaves are not available on this server.
    #[error("cannot read the audit log")]
    ReadAuditLog(#[from] LeavesError),
    /// Encryption failed.
    #[error("cannot encrypt the backup")]
    Age(#[from] AgeError),
    /// The signer could not write or sign the contents.
    #[error(transparent)]
    Write(BackupError),
    /// The reader of the chunks stopped early.
    #[error("the client cancelled the backup, or stopped reading it")]
    Cancelled,
    /// The chunks ended before the last one.
    #[error("the server stopped before the backup was complete")]
    Interrupted,
}

impl From<BackupError> for CreateBackupError {
    fn from(error: BackupError) -> Self {
        match error {
            BackupError::Keyring(error) => Self::Keyring(error),
            error => Self::Write(error),
        }
    }
}

/// A chunk of the backup file, with progress information.
#[derive(Debug)]
pub struct BackupChunk {
    /// The encrypted bytes.
    pub data: Vec<u8>,
    /// Estimated plaintext bytes processed so far.
    pub bytes_done: u64,
    /// Estimated total plaintext bytes.
    pub bytes_total: u64,
    pub is_last: bool,
}

/// The chunks of a backup, in order. An error terminates the stream. The file is complete only after a chunk with
/// `is_last`, because the channel also closes if the task is aborted.
pub type BackupChunks = mpsc::Receiver<Result<BackupChunk, CreateBackupError>>;

/// Creates backups from this server's state.
#[derive(Debug, Clone)]
pub struct BackupSource {
    pub host: Host,
    pub consensus: Consensus,
    pub keys: BackupKeys,
    pub tasks: Tasks,
}

impl BackupSource {
    /// Starts a backup encrypted to the given recipients. `record_start` proposes the backup's audit event on behalf of
    /// the caller.
    ///
    /// # Errors
    /// Returns errors that occur before the first chunk. Later errors are sent through the channel.
    pub async fn create<E, F>(
        &self,
        recipients: Vec<AgeRecipient>,
        record_start: impl FnOnce(command::Body) -> F,
    ) -> Result<BackupChunks, E>
    where
        E: From<CreateBackupError>,
        F: Future<Output = Result<(), E>>,
    {
        if recipients.is_empty() || recipients.len() > BACKUP_RECIPIENTS_MAX {
            return Err(CreateBackupError::InvalidRecipientCount.into());
        }
        self.keys.check().map_err(CreateBackupError::from)?;
        if let Some(start) = self.audit_command(&recipients, false) {
            record_start(start).await?;
        }
        let (sender, chunks) = mpsc::channel(QUEUED_CHUNKS_MAX);
        let source = self.clone();
        self.tasks.spawn_isolated("backup", async move {
            if let Err(error) = source.write(&recipients, &sender).await {
                // If the receiver is gone, the error cannot be reported.
                let _ = sender.send(Err(error)).await;
            }
        });
        Ok(chunks)
    }

    /// Returns the command that records a backup's recipients or its completion. If the cluster uses an older format, a
    /// warning is logged instead.
    fn audit_command(
        &self,
        recipients: &[AgeRecipient],
        is_complete: bool,
    ) -> Option<command::Body> {
        let recipients: Vec<String> = recipients.iter().map(AgeRecipient::fingerprint).collect();
        if self.consensus.read(State::format_version) < FORMAT_EPOCHS {
            tracing::warn!(
                ?recipients,
                "creating a backup without an audit event; backups are recorded only after `mintmark cluster \
                 finish-upgrade`"
            );
            return None;
        }
        Some(command::Body::NoteBackup(NoteBackup {
            recipients,
            is_complete,
        }))
    }

    /// Records that a backup is durable. The server is the actor, because a caller's approval covers only the start.
    ///
    /// # Errors
    /// If the command cannot be committed.
    pub async fn record_completion(
        &self,
        recipients: &[AgeRecipient],
    ) -> Result<(), CreateBackupError> {
        match self.audit_command(recipients, true) {
            Some(completion) => self.record(completion).await,
            None => Ok(()),
        }
    }

    /// Commits an audit event with this server as the actor.
    pub(crate) async fn record(&self, body: command::Body) -> Result<(), CreateBackupError> {
        let actor = Actor::server(self.consensus.node_id());
        let result = match self.consensus.propose(body, actor, None).await {
            Ok(applied) => applied.result,
            Err(error) => {
                let reason = describe_with_causes(&error);
                return Err(CreateBackupError::RecordInAuditLog(reason));
            }
        };
        match result.refusal() {
            Refusal::Unspecified => Ok(()),
            _ => Err(CreateBackupError::RecordInAuditLog(result.detail)),
        }
    }

    async fn write(
        &self,
        recipients: &[AgeRecipient],
        sender: &ChunkSender,
    ) -> Result<(), CreateBackupError> {
        let hold = self.consensus.hold_leaves();
        let mut writer = self.keys.begin(encryptor(recipients)?)?;
        let range = writer.audit_range();
        let (mut next, size) = (range.start, range.end);
        let leaf_bytes = size.saturating_sub(next).saturating_mul(BACKUP_LEAF_BYTES);
        let mut progress = Progress {
            sender,
            bytes_done: 0,
            bytes_total: writer.state_length().saturating_add(leaf_bytes),
        };
        while let Some((data, state_bytes)) = writer.next_state_chunk()? {
            progress.send(data, state_bytes).await?;
        }
        let log = CommittedLog::new(self.consensus.clone());
        while next < size {
            let leaves = match read_when_stored(&log, next, size, LEAVES_BYTES).await {
                // The cluster has released these leaves since the snapshot.
                Err(_) if next < log.first_local() => {
                    let held = hold.read(next, size, LEAVES_BYTES).await;
                    held.map_err(|error| LeavesError::Store(error.into()))?
                }
                read => read?,
            };
            let count = leaves.len() as u64;
            let data = writer.push_leaves(next, leaves.into_iter().map(Into::into).collect())?;
            progress
                .send(data, count.saturating_mul(BACKUP_LEAF_BYTES))
                .await?;
            next = next.saturating_add(count);
        }
        progress.send_chunk(writer.finish()?, true).await
    }
}

type ChunkSender = mpsc::Sender<Result<BackupChunk, CreateBackupError>>;

struct Progress<'a> {
    sender: &'a ChunkSender,
    bytes_done: u64,
    bytes_total: u64,
}

impl Progress<'_> {
    /// Sends any available ciphertext and advances the progress by `plaintext_bytes`.
    async fn send(&mut self, data: Vec<u8>, plaintext_bytes: u64) -> Result<(), CreateBackupError> {
        self.bytes_done = self.bytes_done.saturating_add(plaintext_bytes);
        if data.is_empty() {
            return Ok(());
        }
        self.send_chunk(data, false).await
    }

    async fn send_chunk(&self, data: Vec<u8>, is_last: bool) -> Result<(), CreateBackupError> {
        let chunk = BackupChunk {
            data,
            bytes_done: self.bytes_done,
            bytes_total: self.bytes_total,
            is_last,
        };
        let sent = self.sender.send_timeout(Ok(chunk), READER_TIMEOUT).await;
        sent.map_err(|_| CreateBackupError::Cancelled)
    }
}
