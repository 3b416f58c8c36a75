//! Creates a backup of a running cluster, as a stream for an RPC or for `schedule`.
//!
//! A backup holds a consistent snapshot of the state and exactly the audit leaves that it covers. The recipients are
//! recorded in the audit log before any data leaves this server. Commands are blocked only while the state is encoded.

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

/// Bytes of leaves per read.
const LEAVES_BYTES: usize = 256 * 1024;
/// Average size of a leaf, used only to estimate progress.
const LEAF_BYTES: u64 = 350;
/// Maximum number of chunks queued for a slow reader.
const QUEUED_PIECES_MAX: usize = 4;

/// An error creating a backup.
#[derive(Debug, Error)]
pub enum CreateBackupError {
    /// There are no recipients, or too many.
    #[error("a backup is for 1 to {BACKUP_RECIPIENTS_MAX} keys")]
    InvalidRecipientCount,
    /// The audit event could not be committed.
    #[error(transparent)]
    RecordInAuditLog(#[from] ApiError),
    /// This server cannot decrypt the keys.
    #[error("the keys cannot be opened")]
    Keyring(#[from] KeyringError),
    /// Some leaves are not available on this server.
    #[error("the audit log cannot be read")]
    ReadAuditLog(#[from] LeavesError),
    /// Encryption failed.
    #[error("the backup cannot be encrypted")]
    Age(#[from] AgeError),
    /// Signing failed.
    #[error("the backup cannot be sealed")]
    Sign(#[from] StatementError),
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
}

/// The chunks of a backup, in order. An error ends the stream; if the channel closes without one, the file is complete.
pub type BackupChunks = mpsc::Receiver<Result<BackupChunk, CreateBackupError>>;

/// Creates backups from this server's state.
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
    /// Starts a backup for these recipients on behalf of `actor`.
    ///
    /// # Errors
    /// Failures that occur before the first chunk. Later ones are sent through the channel.
    pub async fn create(
        &self,
        actor: Actor,
        recipients: Vec<AgeRecipient>,
    ) -> Result<BackupChunks, CreateBackupError> {
        if recipients.is_empty() || recipients.len() > BACKUP_RECIPIENTS_MAX {
            return Err(CreateBackupError::InvalidRecipientCount);
        }
        let copy = self.context.consensus.read(|state| {
            // Check that the keys can be decrypted before encoding the state.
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
                // The actor's approval covered only the start, so the server records the completion.
                Ok(()) => own.note(&by_server, &recipients, true).await,
                Err(error) => Err(error),
            };
            if let Err(error) = made {
                // If the receiver is gone, the error cannot be reported.
                let _ = send.send(Err(error)).await;
            }
        });
        Ok(pieces)
    }

    /// Records a backup's recipients, or its completion, in the audit log. With an older cluster format, only logs a
    /// warning.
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

/// The encrypted keys that a backup needs from the vault.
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
        // The receiver may already be gone.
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

    /// Encrypts `content` and sends any complete chunks. Fails if the receiver is gone.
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

/// Encodes a snapshot of the state together with the backup's header.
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
