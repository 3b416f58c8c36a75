//! Stores what the agent knows about trust-domain keys.
//!
//! `trust-domain-keys.json` has the whole record. Release 0.5 rejects unknown fields, so the key in force is also written
//! to its `trust-domain-key.json`, which is used only if the other file is missing or damaged.

use std::{
    io,
    path::{Path, PathBuf},
    sync::Arc,
};

use hex::FromHex as _;
use mintmark_identity::{clock::Timestamp, statement::TrustDomainKeyPin};
use mintmark_runtime::disk::{Disk, MODE_PUBLIC};
use serde::{Deserialize, Serialize};
use tokio::sync::Mutex;

use crate::code;

pub(super) const RECORD_FILE: &str = "trust-domain-keys.json";
pub(super) const CURRENT_KEY_FILE: &str = "trust-domain-key.json";

#[derive(Clone, Default, PartialEq, Eq, Debug)]
pub(super) struct PinRecord {
    pub current: Option<TrustDomainKeyPin>,
    /// Epoch and sequence of the newest accepted statement.
    pub min_position: (u64, u64),
    /// The configured pin that was last applied.
    pub configured: Option<TrustDomainKeyPin>,
    /// Keys that signed their own revocation, oldest first.
    pub revoked: Vec<TrustDomainKeyPin>,
    /// Keys that were once in force, oldest first. Only the operator can reinstate one.
    pub superseded: Vec<TrustDomainKeyPin>,
    pub replaced_at: Option<Timestamp>,
    /// Set from a start with an unrelated bundle file until the first update, because the cluster may have been recreated.
    pub has_new_roots: bool,
}

#[derive(Serialize, Deserialize)]
struct CurrentKeyJson {
    trust_domain_key: Option<String>,
    epoch: u64,
    sequence: u64,
}

#[derive(Serialize, Deserialize)]
struct RecordJson {
    #[serde(flatten)]
    current: CurrentKeyJson,
    configured: Option<String>,
    #[serde(default)]
    revoked: Vec<String>,
    #[serde(default)]
    superseded: Vec<String>,
    replaced_at_ms: Option<i64>,
    #[serde(default)]
    has_new_roots: bool,
}

#[derive(Debug)]
pub(super) struct PinFile {
    disk: Arc<dyn Disk>,
    data_dir: PathBuf,
    /// Locked while the files are written.
    saved: Mutex<PinRecord>,
}

impl PinFile {
    pub(super) fn open(
        disk: Arc<dyn Disk>,
        data_dir: &Path,
        configured: Option<TrustDomainKeyPin>,
    ) -> (Self, PinRecord) {
        let load = |name| {
            let path = data_dir.join(name);
            read(disk.as_ref(), &path).inspect_err(|error| {
                if error.kind() != io::ErrorKind::NotFound {
                    let path = path.display();
                    tracing::error!(code = %code::DISK, %path, %error, "failed to load the saved trust-domain key pin; ignoring it");
                }
            })
        };
        let current_key = load(CURRENT_KEY_FILE);
        let (saved, record) = match load(RECORD_FILE) {
            Ok(record) if current_key.is_ok() => (record.clone(), record),
            Ok(record) => (PinRecord::default(), record),
            Err(error) => {
                let mut record = current_key.unwrap_or_default();
                // Release 0.5 accepted only the configured key. After damage, however, a configured pin that differs from
                // the key in force is probably a stolen one, and must not count as a change.
                record.configured = if error.kind() == io::ErrorKind::NotFound {
                    record.current
                } else {
                    record.current.and(configured)
                };
                (PinRecord::default(), record)
            }
        };
        let file = Self {
            disk,
            data_dir: data_dir.to_owned(),
            saved: Mutex::new(saved),
        };
        (file, record)
    }

    pub(super) async fn save(&self, record: PinRecord) -> io::Result<()> {
        let mut saved = self.saved.lock().await;
        if *saved == record {
            return Ok(());
        }
        let json = RecordJson {
            current: CurrentKeyJson {
                trust_domain_key: record.current.map(hex::encode),
                epoch: record.min_position.0,
                sequence: record.min_position.1,
            },
            configured: record.configured.map(hex::encode),
            revoked: record.revoked.iter().map(hex::encode).collect(),
            superseded: record.superseded.iter().map(hex::encode).collect(),
            replaced_at_ms: record.replaced_at.map(Timestamp::unix_millis),
            has_new_roots: record.has_new_roots,
        };
        let files = [
            (RECORD_FILE, serde_json::to_vec_pretty(&json)?),
            (CURRENT_KEY_FILE, serde_json::to_vec_pretty(&json.current)?),
        ];
        let (disk, data_dir) = (Arc::clone(&self.disk), self.data_dir.clone());
        let write = move || {
            files.iter().try_for_each(|(name, content)| {
                disk.write_atomic(&data_dir.join(name), content, MODE_PUBLIC)
            })
        };
        self.disk.run(write).await??;
        *saved = record;
        Ok(())
    }
}

fn read(disk: &dyn Disk, path: &Path) -> io::Result<PinRecord> {
    let json: RecordJson = serde_json::from_slice(&disk.read(path)?)?;
    let pin = |text: String| TrustDomainKeyPin::from_hex(text).map_err(io::Error::other);
    let pins = |texts: Vec<String>| texts.into_iter().map(pin).collect::<io::Result<_>>();
    Ok(PinRecord {
        current: json.current.trust_domain_key.map(pin).transpose()?,
        min_position: (json.current.epoch, json.current.sequence),
        configured: json.configured.map(pin).transpose()?,
        revoked: pins(json.revoked)?,
        superseded: pins(json.superseded)?,
        replaced_at: json.replaced_at_ms.map(Timestamp::from_unix_millis),
        has_new_roots: json.has_new_roots,
    })
}
