//! Stores the witness's key and the last checkpoint that it cosigned for each log.
//!
//! A checkpoint is persisted before its cosignature is returned. A corrupt file is never treated as missing, since that
//! would allow a log to restart its history.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use aws_lc_rs::digest;
use mintmark_client::context::ClientContext;
use mintmark_client::failure::Failure;
use mintmark_identity::entropy::draw_bytes;
use mintmark_proto::code;
use mintmark_runtime::disk::{Disk, DiskLock, MODE_DIRECTORY, MODE_SECRET};
use mintmark_tlog::Checkpoint;
use mintmark_tlog::cosignature::{WitnessKey, WitnessSigner};
use mintmark_tlog::note::SignedNote;

const KEY: &str = "witness.key";
const LOCK: &str = "lock";
/// Extension of checkpoint files.
const CHECKPOINT: &str = ".checkpoint";
const FORK: &str = ".fork";
const UNPROVED: &str = ".unproved";
/// Maximum number of unproven checkpoints saved per log. Each request is at most 64 KiB.
const UNPROVED_MAX: usize = 100;

/// The kind of evidence that a log has two histories.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum EvidenceKind {
    /// Two different checkpoints have the same size, which is conclusive.
    Fork,
    /// The checkpoint is inconsistent with the last one, or its proof is invalid.
    ConsistencyUnproven,
}

/// The result of saving a rejected request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum SaveEvidenceOutcome {
    /// The request was saved to this file.
    Saved(PathBuf),
    /// The checkpoint had already been saved.
    AlreadySaved,
    /// The limit for this kind of evidence has been reached.
    LimitReached,
}

/// The key pairs of a witness.
pub type Signers = [WitnessSigner; 2];

/// The exclusively locked directory of a witness.
#[derive(Debug)]
pub struct WitnessStore {
    disk: Arc<dyn Disk>,
    folder: PathBuf,
    _lock: Box<dyn DiskLock>,
}

/// Returns the hex-encoded SHA-256 hash that is used in place of a log's name in paths.
pub fn log_name_hash(log: &str) -> String {
    hex::encode(digest::digest(&digest::SHA256, log.as_bytes()))
}

fn damaged(path: &Path, why: impl Into<String>) -> Failure {
    let what = format!("{} is damaged", path.display());
    Failure::new(code::WITNESS_DATA_DAMAGED, what).with_reason(why)
}

impl WitnessStore {
    /// Creates the directory if necessary and locks it.
    pub fn open(folder: &Path, context: &ClientContext) -> Result<Self, Failure> {
        context.make_directory(folder, MODE_DIRECTORY)?;
        let lock = context.host.disk.lock_exclusive(&folder.join(LOCK));
        let lock = lock.map_err(|error| match error.kind() {
            io::ErrorKind::WouldBlock => {
                let what = format!("{} is in use by another witness", folder.display());
                Failure::new(code::WITNESS_DIR_LOCKED, what)
            }
            _ => {
                let what = format!("cannot use {}", folder.display());
                Failure::new(code::WRITE_FAILED, what).with_cause(&error)
            }
        })?;
        Ok(Self {
            disk: Arc::clone(&context.host.disk),
            folder: folder.to_owned(),
            _lock: lock,
        })
    }

    /// Reads a file, returning `None` if it does not exist.
    fn read(&self, path: &Path) -> Result<Option<String>, Failure> {
        match self.disk.read(path) {
            Ok(content) => String::from_utf8(content)
                .map(Some)
                .map_err(|_| damaged(path, "it is not valid UTF-8")),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => {
                let what = format!("cannot read {}", path.display());
                Err(Failure::new(code::FILE_UNREADABLE, what).with_cause(&error))
            }
        }
    }

    /// Loads the Ed25519 and ML-DSA-44 key pairs, generating them under `name` on first start.
    pub fn signers(&self, name: Option<&str>, context: &ClientContext) -> Result<Signers, Failure> {
        let path = self.folder.join(KEY);
        let Some(text) = self.read(&path)? else {
            return self.new_signers(&path, name, context);
        };
        let signers = WitnessSigner::parse_secret_key(text.trim());
        let signers = signers.map_err(|error| damaged(&path, error.to_string()))?;
        let [signer, _] = &signers;
        if name.is_some_and(|name| name != signer.key().name()) {
            let what = format!("this witness is named {}", signer.key().name());
            return Err(Failure::new(code::WITNESS_NAME_INVALID, what)
                .with_next_step("omit --name, or start with an empty directory and a new key"));
        }
        Ok(signers)
    }

    fn new_signers(
        &self,
        path: &Path,
        name: Option<&str>,
        context: &ClientContext,
    ) -> Result<Signers, Failure> {
        let names = self.disk.list(&self.folder).unwrap_or_default();
        if names.iter().any(|name| name.ends_with(CHECKPOINT)) {
            return Err(damaged(
                path,
                "it is missing, but its directory contains checkpoints",
            ));
        }
        let name = match name {
            Some(name) => name.to_owned(),
            None => {
                let machine = context.machine_name();
                format!("{}/witness", machine.as_deref().unwrap_or("localhost"))
            }
        };
        let seed: [u8; 32] = draw_bytes(&*context.host.entropy);
        let unusable = |error| {
            let what = format!("invalid witness name {name:?}");
            Failure::new(code::WITNESS_NAME_INVALID, what)
                .with_cause(&error)
                .with_next_step("choose a name such as partner.example/witness")
        };
        let text = WitnessSigner::encode_secret_key(&name, &seed).map_err(unusable)?;
        let signers = WitnessSigner::parse_secret_key(&text).map_err(unusable)?;
        context.write(path, &format!("{text}\n"), MODE_SECRET)?;
        Ok(signers)
    }

    pub(crate) fn log_file_path(&self, log: &str, extension: &str) -> PathBuf {
        self.folder
            .join(format!("{}{extension}", log_name_hash(log)))
    }

    /// Loads a log's last checkpoint and verifies that this key cosigned it.
    pub fn last_cosigned(
        &self,
        log: &str,
        key: &WitnessKey,
    ) -> Result<Option<Checkpoint>, Failure> {
        let path = self.log_file_path(log, CHECKPOINT);
        let Some(text) = self.read(&path)? else {
            return Ok(None);
        };
        let wrong = |error: &dyn std::error::Error| damaged(&path, error.to_string());
        let note = SignedNote::parse(&text).map_err(|error| wrong(&error))?;
        let signed = key.verify_text(&note).map_err(|error| wrong(&error))?;
        let checkpoint = Checkpoint::parse(signed).map_err(|error| wrong(&error))?;
        if checkpoint.origin == log {
            Ok(Some(checkpoint))
        } else {
            Err(damaged(
                &path,
                format!("it belongs to the log {}", checkpoint.origin),
            ))
        }
    }

    /// Reads a log's last cosigned checkpoint as a signed note.
    pub fn last_cosigned_note(&self, log: &str) -> io::Result<Vec<u8>> {
        self.disk.read(&self.log_file_path(log, CHECKPOINT))
    }

    /// Stores a cosigned checkpoint, blocking until it is durable.
    pub fn save_cosigned(&self, checkpoint: &Checkpoint, cosigned: &SignedNote) -> io::Result<()> {
        let path = self.log_file_path(&checkpoint.origin, CHECKPOINT);
        let text = cosigned.to_string();
        self.disk
            .write_atomic(&path, text.as_bytes(), MODE_SECRET)?;
        // Now that the checkpoint is cosigned, discard any evidence saved for an earlier failed proof.
        let unproved = self.unproved(checkpoint);
        if matches!(self.disk.exists(&unproved), Ok(true))
            && let Err(error) = self.disk.remove_file(&unproved)
        {
            tracing::warn!(file = %unproved.display(), %error, "failed to remove an obsolete file");
        }
        Ok(())
    }

    fn unproved(&self, checkpoint: &Checkpoint) -> PathBuf {
        let root = hex::encode(checkpoint.root);
        let ending = format!(".{}.{root}{UNPROVED}", checkpoint.size);
        self.log_file_path(&checkpoint.origin, &ending)
    }

    /// Saves a rejected request as evidence.
    pub fn save_evidence(
        &self,
        checkpoint: &Checkpoint,
        kind: EvidenceKind,
        request: &str,
    ) -> io::Result<SaveEvidenceOutcome> {
        let log = &checkpoint.origin;
        let path = match kind {
            EvidenceKind::Fork => self.log_file_path(log, FORK),
            EvidenceKind::ConsistencyUnproven => self.unproved(checkpoint),
        };
        if self.disk.exists(&path)? {
            return Ok(SaveEvidenceOutcome::AlreadySaved);
        }
        if kind == EvidenceKind::ConsistencyUnproven && self.has_enough(log)? {
            return Ok(SaveEvidenceOutcome::LimitReached);
        }
        let content = request.as_bytes();
        self.disk.write_atomic(&path, content, MODE_SECRET)?;
        Ok(SaveEvidenceOutcome::Saved(path))
    }

    fn has_enough(&self, log: &str) -> io::Result<bool> {
        let start = self.log_file_path(log, ".");
        let start = start.file_name().unwrap_or_default().to_string_lossy();
        let names = self.disk.list(&self.folder)?;
        let of_log = |name: &&String| name.starts_with(&*start) && name.ends_with(UNPROVED);
        Ok(names.iter().filter(of_log).count() >= UNPROVED_MAX)
    }
}
