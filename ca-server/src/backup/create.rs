//! Making a backup of the cluster that runs.
//!
//! Always: the state is of one moment, and the leaves are those that it counts; the log says for whom a copy is
//! before anything of it leaves this server. Commands wait only while the state is encoded.
//!
//! Not here: where the file goes (the caller's stream, or `schedule`).

use mintmark_audit::committed::CommittedLog;
use mintmark_audit::tail::{LeavesError, read_when_stored};
use mintmark_consensus::Consensus;
use mintmark_identity::statement::{StatementError, sign_backup};
use mintmark_proto::mintmark::backup::v1::{DataKey, Head, Seal};
use mintmark_proto::mintmark::raft::v1::{Actor, NoteBackup, command};
use mintmark_proto::mintmark::state::v1::WrappedDataKey;
use mintmark_runtime::host::Host;
use mintmark_vault::keyring::{Keyring, KeyringError, SealedRecord};
use thiserror::Error;
use tokio::sync::mpsc;

use super::age::{AgeError, AgeRecipient, Encryptor};
use super::content::BackupWriter;
use crate::request::error::ApiError;
use crate::server_context::ServerContext;
use crate::state::{BACKUP_RECIPIENTS_MAX, FORMAT_EPOCHS, State};

/// Bytes of leaves that are read at once.
const LEAVES_BYTES: usize = 256 * 1024;
/// Average size of a leaf, which only the progress display needs.
const LEAF_BYTES: u64 = 350;
/// Pieces that wait for a slow reader.
const QUEUED_PIECES_MAX: usize = 4;

/// Why there is no backup.
#[derive(Debug, Error)]
pub enum CreateBackupError {
    /// For nobody, or too many.
    #[error("a backup is for 1 to {BACKUP_RECIPIENTS_MAX} keys")]
    InvalidRecipientCount,
    /// The log does not take it.
    #[error(transparent)]
    RecordInAuditLog(#[from] ApiError),
    /// This server cannot open the keys.
    #[error("the keys cannot be opened")]
    Keyring(#[from] KeyringError),
    /// Some leaves are not on this server.
    #[error("the audit log cannot be read")]
    ReadAuditLog(#[from] LeavesError),
    /// It cannot be encrypted.
    #[error("the backup cannot be encrypted")]
    Age(#[from] AgeError),
    /// It cannot be signed.
    #[error("the backup cannot be sealed")]
    Sign(#[from] StatementError),
}

/// A part of the file, and how much of the content is in the file by then.
#[derive(Debug)]
pub struct BackupChunk {
    /// Bytes of the file.
    pub data: Vec<u8>,
    /// Bytes of content, about.
    pub bytes_done: u64,
    /// The same of all.
    pub bytes_total: u64,
}

/// Pieces in order; a failure is the last one. Without a failure the file is whole when no other comes.
pub type BackupChunks = mpsc::Receiver<Result<BackupChunk, CreateBackupError>>;

/// What a backup is made from.
#[derive(Debug, Clone)]
pub struct BackupSource {
    context: ServerContext,
}

impl From<&ServerContext> for BackupSource {
    fn from(context: &ServerContext) -> Self {
        Self {
            context: context.clone(),
        }
    }
}

impl BackupSource {
    /// Begins a backup for these recipients; `actor` asked for it.
    ///
    /// # Errors
    /// What can be known before the first piece.
    pub async fn create(
        &self,
        actor: Actor,
        recipients: Vec<AgeRecipient>,
    ) -> Result<BackupChunks, CreateBackupError> {
        if recipients.is_empty() || recipients.len() > BACKUP_RECIPIENTS_MAX {
            return Err(CreateBackupError::InvalidRecipientCount);
        }
        let copy = self.context.consensus.read(|state| {
            // Not even the state is encoded while the keys cannot be opened.
            SealedVaultKeys::find(state, self.context.keyring.node_id())
        })?;
        let keys = copy.data_keys(&self.context.keyring)?;
        self.note(&actor, &recipients, false).await?;
        let encryptor = Encryptor::new(&recipients, &*self.context.host.entropy)?;
        let (send, pieces) = mpsc::channel(QUEUED_PIECES_MAX);
        let making = BackupInProgress {
            source: self.clone(),
            encryptor,
            send: send.clone(),
            bytes_done: 0,
            bytes_total: 0,
        };
        let own = self.clone();
        let by_server = Actor::server(self.context.keyring.node_id());
        self.context.tasks.spawn_isolated("backup", async move {
            let made = match making.run(copy, keys).await {
                // An approval is for the beginning.
                Ok(()) => own.note(&by_server, &recipients, true).await,
                Err(error) => Err(error),
            };
            if let Err(error) = made {
                // Nobody reads any more: then there is nobody to tell.
                let _ = send.send(Err(error)).await;
            }
        });
        Ok(pieces)
    }

    /// Notes in the audit log for whom a backup is encrypted, or that it is complete. A cluster of an older format
    /// cannot.
    async fn note(
        &self,
        actor: &Actor,
        recipients: &[AgeRecipient],
        is_complete: bool,
    ) -> Result<(), CreateBackupError> {
        let recipients: Vec<String> = recipients.iter().map(ToString::to_string).collect();
        if self.context.consensus.read(State::format_version) < FORMAT_EPOCHS {
            tracing::warn!(
                ?recipients,
                "a backup is made; the audit log can say so only after `mintmark cluster finish-upgrade`"
            );
            return Ok(());
        }
        let body = command::Body::NoteBackup(NoteBackup {
            recipients,
            is_complete,
        });
        self.context
            .guard
            .propose(actor.clone(), body, None)
            .await?;
        Ok(())
    }
}

/// Sealed keys that are needed to open the vault.
struct SealedVaultKeys {
    cluster_id: Vec<u8>,
    wrapped: Vec<WrappedDataKey>,
    key_certificate: Vec<u8>,
    key: SealedRecord,
}

impl SealedVaultKeys {
    fn find(state: &State, node_id: u64) -> Result<Self, KeyringError> {
        let key = state
            .trust_domain_key()
            .ok_or(KeyringError::NotInitialized)?;
        Ok(Self {
            cluster_id: state.cluster_id().map(|id| id.to_vec()).unwrap_or_default(),
            wrapped: state.wrapped_data_keys(node_id).cloned().collect(),
            key_certificate: key.certificate.clone(),
            key: SealedRecord::find(state, node_id, &key.vault_record)?,
        })
    }

    fn data_keys(&self, keyring: &Keyring) -> Result<Vec<DataKey>, KeyringError> {
        let open = |wrapped: &WrappedDataKey| {
            let key = keyring.data_key(&self.cluster_id, wrapped)?;
            Ok(DataKey {
                version: wrapped.version,
                key: key.expose().to_vec(),
            })
        };
        self.wrapped.iter().map(open).collect()
    }
}

struct BackupInProgress {
    source: BackupSource,
    encryptor: Encryptor,
    send: mpsc::Sender<Result<BackupChunk, CreateBackupError>>,
    bytes_done: u64,
    bytes_total: u64,
}

impl BackupInProgress {
    async fn run(
        mut self,
        sealed: SealedVaultKeys,
        data_keys: Vec<DataKey>,
    ) -> Result<(), CreateBackupError> {
        let parts = &self.source.context;
        let consensus = parts.consensus.clone();
        let (head, state) = copy(&parts.host, &consensus, data_keys);
        let size = head.audit_size;
        self.bytes_total = head
            .state_length
            .saturating_add(size.saturating_mul(LEAF_BYTES));
        let (mut writer, bytes) = BackupWriter::new(head);
        self.give(&bytes, 0).await?;
        for frame in writer.state_frames(&state) {
            self.give(&frame, frame.len() as u64).await?;
        }
        drop(state);
        let log = CommittedLog::new(consensus);
        let mut next = 0;
        while next < size {
            let leaves = read_when_stored(&log, next, size, LEAVES_BYTES).await?;
            let count = leaves.len() as u64;
            let leaves = leaves.into_iter().map(Into::into).collect();
            let frame = writer.leaf_frame(next, leaves);
            self.give(&frame, count.saturating_mul(LEAF_BYTES)).await?;
            next = next.saturating_add(count);
        }
        let last = writer.finish(|sha256| self.sign(&sealed, sha256))?;
        self.encryptor.push(&last)?;
        let data = self.encryptor.finish()?;
        let (bytes_done, bytes_total) = (self.bytes_total, self.bytes_total);
        // The reader has gone, so it gets no more pieces.
        let _ = self
            .send
            .send(Ok(BackupChunk {
                data,
                bytes_done,
                bytes_total,
            }))
            .await;
        Ok(())
    }

    /// Encrypts, and sends what is ready. Ends the work when nobody reads any more.
    async fn give(&mut self, content: &[u8], counts: u64) -> Result<(), CreateBackupError> {
        self.encryptor.push(content)?;
        self.bytes_done = self.bytes_done.saturating_add(counts);
        let data = self.encryptor.take_output();
        if data.is_empty() {
            return Ok(());
        }
        let (bytes_done, bytes_total) = (self.bytes_done, self.bytes_total);
        let sent = self
            .send
            .send(Ok(BackupChunk {
                data,
                bytes_done,
                bytes_total,
            }))
            .await;
        sent.map_err(|_| {
            CreateBackupError::Age(AgeError::Io(std::io::ErrorKind::BrokenPipe.into()))
        })
    }

    fn sign(&self, sealed: &SealedVaultKeys, sha256: &[u8; 32]) -> Result<Seal, CreateBackupError> {
        let keyring = &self.source.context.keyring;
        let key = keyring.trust_domain_key(&sealed.key_certificate, &sealed.key)?;
        let signatures = sign_backup(key.key(), sha256)?;
        Ok(Seal {
            native_signature: signatures.native,
            alternative_signature: signatures.alternative,
            trust_domain_key_certificate: sealed.key_certificate.clone(),
        })
    }
}

/// The state of this moment, and what the file says of it.
fn copy(host: &Host, consensus: &Consensus, data_keys: Vec<DataKey>) -> (Head, Vec<u8>) {
    consensus.read(|state| {
        let bytes = state.encode();
        let position = state.position();
        let trust_domain = state.trust_domain().map(ToString::to_string);
        let head = Head {
            trust_domain: trust_domain.unwrap_or_default(),
            cluster_id: state.cluster_id().map(|id| id.to_vec()).unwrap_or_default(),
            epoch: position.epoch,
            index: position.index,
            known_until_ms: state.last_command_time().unix_millis(),
            made_at_ms: host.clock.now().unix_millis(),
            build: env!("CARGO_PKG_VERSION").to_owned(),
            state_length: bytes.len() as u64,
            audit_size: state.audit_size(),
            audit_root: state.audit_root().to_vec(),
            data_keys,
        };
        (head, bytes)
    })
}
