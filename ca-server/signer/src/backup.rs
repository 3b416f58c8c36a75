//! Writes a backup: the data keys, the state and the audit log, signed with the trust-domain key.
//!
//! A backup must be restorable without any surviving server, so it contains the data keys. The keys leave this crate
//! only as part of the age ciphertext. The caller chooses the recipients and supplies the audit events, and everything
//! else is taken from a single snapshot of the state. The format is read by `mintmark_backup`.

use std::io::{self, Write};
use std::ops::Range;
use std::sync::Arc;

use age::stream::StreamWriter;
use mintmark_identity::statement::StatementError;
use mintmark_proto::mintmark::backup::v1::{DataKey, Frame, Head, Leaves, Seal, frame::Part};
use mintmark_proto::mintmark::state::v1::WrappedDataKey;
use mintmark_state::State;
use parking_lot::Mutex;
use prost::Message as _;
use sha2::{Digest as _, Sha256};
use thiserror::Error;
use zeroize::{Zeroize as _, Zeroizing};

use crate::vault::keyring::{Keyring, KeyringError, SealedTrustDomainKey};

/// The first line of a backup's plaintext. Frames follow, each with a four-byte big-endian length.
pub const MAGIC: &[u8] = b"mintmark-backup-v1\n";
/// Bytes of state per frame.
const STATE_FRAME_BYTES: usize = 256 * 1024;

/// An error writing a backup.
#[derive(Debug, Error)]
pub enum BackupError {
    #[error("cannot decrypt the keys")]
    Keyring(#[from] KeyringError),
    #[error("cannot encrypt the backup")]
    Encrypt(#[from] io::Error),
    #[error("cannot sign the backup")]
    Sign(#[from] StatementError),
}

/// Creates backups. The recipients of a backup can decrypt every key, so the caller must authorize them and record them
/// in the audit log.
#[derive(Debug, Clone)]
pub struct BackupKeys(pub(crate) Arc<Keyring>);

/// The encrypted keys that a backup needs.
struct SealedKeys {
    cluster_id: Vec<u8>,
    data_keys: Vec<WrappedDataKey>,
    trust_domain_key: SealedTrustDomainKey,
}

impl BackupKeys {
    /// Checks that this server can decrypt the keys, without the cost of encoding the state.
    ///
    /// # Errors
    /// If there is no cluster yet, or this server is sealed.
    pub fn check(&self) -> Result<(), KeyringError> {
        let sealed = self.0.consensus.read(|state| self.find(state))?;
        for wrapped in &sealed.data_keys {
            self.0.vault.data_key(&sealed.cluster_id, wrapped)?;
        }
        Ok(())
    }

    /// Takes a snapshot of the state, and starts a backup of it. Commands are blocked while the state is encoded.
    ///
    /// # Errors
    /// If there is no cluster yet, this server is sealed, or encryption fails.
    pub fn begin(&self, encryptor: age::Encryptor) -> Result<BackupWriter, BackupError> {
        let (sealed, mut head, state, released) = self.0.consensus.read(|state| {
            let sealed = self.find(state)?;
            let encoded = state.encode();
            let released = state.released_prefix().frontier();
            Ok::<_, KeyringError>((sealed, self.head(state, &encoded), encoded, released))
        })?;
        for wrapped in &sealed.data_keys {
            let key = self.0.vault.data_key(&sealed.cluster_id, wrapped);
            head.data_keys.push(DataKey {
                version: wrapped.version,
                key: key.map_err(KeyringError::Vault)?.key.expose().to_vec(),
            });
        }
        let ciphertext = Ciphertext::default();
        let mut writer = BackupWriter {
            keyring: Arc::clone(&self.0),
            trust_domain_key: sealed.trust_domain_key,
            plaintext: encryptor.wrap_output(ciphertext.clone())?,
            ciphertext,
            hash: Sha256::new(),
            state,
            state_written: 0,
            state_length: head.state_length,
            audit_range: released.size()..head.audit_size,
        };
        writer.write(MAGIC)?;
        writer.write_frame(Part::Head(head))?;
        if released.size() > 0 {
            writer.write_frame(Part::ReleasedFrontier(released.encode()))?;
        }
        Ok(writer)
    }

    fn find(&self, state: &State) -> Result<SealedKeys, KeyringError> {
        let node_id = self.0.node_id();
        Ok(SealedKeys {
            cluster_id: state.cluster_id().map(Vec::from).unwrap_or_default(),
            data_keys: state.wrapped_data_keys(node_id).cloned().collect(),
            trust_domain_key: SealedTrustDomainKey::find(state, node_id)?,
        })
    }

    fn head(&self, state: &State, encoded: &[u8]) -> Head {
        let position = state.position();
        let trust_domain = state.trust_domain().map(ToString::to_string);
        Head {
            trust_domain: trust_domain.unwrap_or_default(),
            cluster_id: state.cluster_id().map(Vec::from).unwrap_or_default(),
            epoch: position.epoch,
            index: position.index,
            known_until_ms: state.last_command_time().unix_millis(),
            made_at_ms: self.0.host.clock.now().unix_millis(),
            build: env!("CARGO_PKG_VERSION").to_owned(),
            state_length: encoded.len() as u64,
            audit_size: state.audit_size(),
            audit_root: state.audit_root().to_vec(),
            data_keys: Vec::new(),
        }
    }
}

/// A backup in progress. The state is written first, followed by the audit events and the signature. Each step returns
/// the ciphertext produced so far, which may be empty.
pub struct BackupWriter {
    keyring: Arc<Keyring>,
    trust_domain_key: SealedTrustDomainKey,
    plaintext: StreamWriter<Ciphertext>,
    ciphertext: Ciphertext,
    /// Hash of the plaintext so far.
    hash: Sha256,
    state: Vec<u8>,
    state_written: usize,
    state_length: u64,
    audit_range: Range<u64>,
}

impl BackupWriter {
    /// Returns the size of the encoded state in bytes.
    #[must_use]
    pub fn state_length(&self) -> u64 {
        self.state_length
    }

    /// Returns the indexes of the audit events that the backup must contain.
    #[must_use]
    pub fn audit_range(&self) -> Range<u64> {
        self.audit_range.clone()
    }

    /// Writes the next frame of the state. Returns the ciphertext and the bytes of state consumed, or `None` at the end.
    ///
    /// # Errors
    /// If encryption fails.
    pub fn next_state_chunk(&mut self) -> Result<Option<(Vec<u8>, u64)>, BackupError> {
        let rest = self.state.get(self.state_written..).unwrap_or_default();
        let Some(chunk) = rest.chunks(STATE_FRAME_BYTES).next().map(<[u8]>::to_vec) else {
            // Free the snapshot now, because writing the audit log may take much longer.
            self.state = Vec::new();
            return Ok(None);
        };
        let length = chunk.len();
        self.state_written = self.state_written.saturating_add(length);
        self.write_frame(Part::State(chunk))?;
        Ok(Some((self.ciphertext.take(), length as u64)))
    }

    /// Writes a frame of audit events. A restore verifies them against the state's audit root.
    ///
    /// # Errors
    /// If encryption fails.
    pub fn push_leaves(
        &mut self,
        first_index: u64,
        leaves: Vec<Vec<u8>>,
    ) -> Result<Vec<u8>, BackupError> {
        self.write_frame(Part::Leaves(Leaves {
            first_index,
            leaves,
        }))?;
        Ok(self.ciphertext.take())
    }

    /// Signs everything that was written, and returns the remaining bytes of the file.
    ///
    /// # Errors
    /// If signing or encryption fails.
    pub fn finish(mut self) -> Result<Vec<u8>, BackupError> {
        let key = self.keyring.trust_domain_key(&self.trust_domain_key)?;
        let signatures = key.sign_backup(&self.hash.clone().finalize().into())?;
        self.write_frame(Part::Seal(Seal {
            native_signature: signatures.native,
            alternative_signature: signatures.alternative,
            trust_domain_key_certificate: key.certificate().to_vec(),
        }))?;
        Ok(self.plaintext.finish()?.take())
    }

    fn write_frame(&mut self, part: Part) -> io::Result<()> {
        let mut frame = Frame { part: Some(part) };
        let bytes = Zeroizing::new(frame.encode_to_vec());
        if let Some(Part::Head(head)) = &mut frame.part {
            head.data_keys.iter_mut().for_each(|key| key.key.zeroize());
        }
        let length = u32::try_from(bytes.len()).map_err(io::Error::other)?;
        self.write(&length.to_be_bytes())?;
        self.write(&bytes)
    }

    fn write(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.hash.update(bytes);
        self.plaintext.write_all(bytes)
    }
}

/// The encryptor's output buffer. It is shared because a [`StreamWriter`] does not return its output until it is
/// finished.
#[derive(Clone, Default)]
struct Ciphertext(Arc<Mutex<Vec<u8>>>);

impl Ciphertext {
    fn take(&self) -> Vec<u8> {
        std::mem::take(&mut self.0.lock())
    }
}

impl Write for Ciphertext {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let mut buffer = self.0.lock();
        buffer.write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
