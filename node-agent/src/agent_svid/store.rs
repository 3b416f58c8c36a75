//! Crash-safe storage of the agent's identity: keys in the keys directory, certificates in the data directory.
//!
//! A new key is on disk before it is sent to a server, and the old key is kept until the new key's certificates are on
//! disk.

use std::{
    io,
    path::{Path, PathBuf},
    sync::Arc,
};

use base64::{Engine, engine::general_purpose::STANDARD};
use mintmark_identity::{
    clock::Timestamp, key_manager::KeyAlgorithm, secret::SecretBytes, spiffe_id::SpiffeId,
    svid::x509::X509Svid, trust_domain::TrustDomain,
};
use mintmark_runtime::disk::{Disk, MODE_DIRECTORY, MODE_PUBLIC, MODE_SECRET};
use parking_lot::Mutex;
use rustls_pki_types::CertificateDer;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use crate::{cache::state::AgentDenial, csr::KeyWithCsr};

mod background;

/// Version of the record's layout.
const VERSION: u32 = 1;

#[derive(Clone, Debug)]
pub struct IdentityStore {
    disk: Arc<dyn Disk>,
    trust_domain: TrustDomain,
    record: PathBuf,
    denial_path: PathBuf,
    key: PathBuf,
    next_p256_key: PathBuf,
    /// A separate file, because a server may know the agent by a next key of the algorithm that it used before.
    next_ml_dsa_key: PathBuf,
    write_lock: Arc<tokio::sync::Mutex<()>>,
    /// The time at which the latest write is overdue.
    write_deadline: Arc<Mutex<Instant>>,
}

/// The agent's SVID and when to renew it.
#[derive(Clone, Debug)]
pub struct StoredIdentity {
    /// The SVID with its key.
    pub svid: Arc<X509Svid>,
    /// The certificates in DER, leaf first.
    pub chain: Vec<Vec<u8>>,
    /// The renewal time, chosen randomly once.
    pub renew_at: Timestamp,
    /// The random seed used to compute `renew_at`. Release 0.4 needs it after a rollback.
    pub jitter_seed: u64,
    /// Fingerprint of the attestation evidence.
    pub evidence_fingerprint: String,
}

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Record {
    version: u32,
    trust_domain: String,
    agent_id: String,
    certificates: Vec<String>,
    renew_at_ms: i64,
    draw: u64,
    evidence: String,
}

/// Records that this node's previous agent was banned or evicted.
#[derive(Clone, Serialize, Deserialize, PartialEq, Eq, Debug)]
#[serde(deny_unknown_fields)]
pub struct DenialRecord {
    /// True if banned, false if evicted.
    pub banned: bool,
    pub agent_id: String,
    /// Fingerprint of its attestation evidence.
    pub evidence: String,
}

impl DenialRecord {
    #[must_use]
    pub const fn denial(&self) -> AgentDenial {
        if self.banned {
            AgentDenial::Banned
        } else {
            AgentDenial::Evicted
        }
    }
}

/// A failure to load or save the identity.
#[derive(Debug, thiserror::Error)]
pub enum IdentityStoreError {
    #[error("cannot read or write {}", path.display())]
    Disk {
        path: PathBuf,
        /// The operating system's error.
        source: io::Error,
    },
    #[error("the write to the agent's directories did not finish in time")]
    Stalled,
    #[error("{} is damaged: {reason}", path.display())]
    Damaged { path: PathBuf, reason: String },
    #[error("{} contains an identity from trust domain {found}", path.display())]
    TrustDomainMismatch {
        path: PathBuf,
        /// The trust domain of the stored identity.
        found: String,
    },
}

impl IdentityStore {
    /// Opens the store, creating its directories if necessary.
    ///
    /// # Errors
    /// Fails if a directory cannot be created.
    pub fn open(
        disk: Arc<dyn Disk>,
        trust_domain: TrustDomain,
        data_dir: &Path,
        keys_dir: &Path,
    ) -> Result<Self, IdentityStoreError> {
        for path in [data_dir, keys_dir] {
            disk.create_dir_all(path, MODE_DIRECTORY)
                .map_err(|source| IdentityStoreError::Disk {
                    path: path.to_owned(),
                    source,
                })?;
        }
        Ok(Self {
            disk,
            trust_domain,
            record: data_dir.join("agent.json"),
            denial_path: data_dir.join("denied.json"),
            key: keys_dir.join("agent.key"),
            next_p256_key: keys_dir.join("agent.next.key"),
            next_ml_dsa_key: keys_dir.join("agent.next-ml-dsa.key"),
            write_lock: Arc::default(),
            write_deadline: Arc::new(Mutex::new(Instant::now())),
        })
    }

    /// Reads the files that are needed later, after which the agent's disk serves them from memory.
    pub fn preload(&self) {
        // An error is reported when the file is needed.
        let _ = (self.current_and_next_keys(), self.load_denial());
    }

    fn read(&self, path: &Path) -> Result<Option<Vec<u8>>, IdentityStoreError> {
        match self.disk.read(path) {
            Ok(content) => Ok(Some(content)),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(source) => Err(IdentityStoreError::Disk {
                path: path.to_owned(),
                source,
            }),
        }
    }

    fn write(&self, path: &Path, content: &[u8], mode: u32) -> Result<(), IdentityStoreError> {
        self.disk
            .write_atomic(path, content, mode)
            .map_err(|source| IdentityStoreError::Disk {
                path: path.to_owned(),
                source,
            })
    }

    fn remove(&self, path: &Path) -> Result<(), IdentityStoreError> {
        match self.disk.remove_file(path) {
            Err(source) if source.kind() != io::ErrorKind::NotFound => {
                Err(IdentityStoreError::Disk {
                    path: path.to_owned(),
                    source,
                })
            }
            _ => Ok(()),
        }
    }

    /// Loads the identity, if any. Its certificate may match the current or the next key.
    ///
    /// # Errors
    /// Fails if the stored identity is unreadable, corrupt, or from another trust domain.
    pub fn load(&self) -> Result<Option<StoredIdentity>, IdentityStoreError> {
        let Some(bytes) = self.read(&self.record)? else {
            return Ok(None);
        };
        let damaged = |reason: String| IdentityStoreError::Damaged {
            path: self.record.clone(),
            reason,
        };
        self.disk.warn_if_exposed(&self.key);
        let record: Record =
            serde_json::from_slice(&bytes).map_err(|error| damaged(error.to_string()))?;
        if record.version != VERSION {
            return Err(damaged(format!("version {}", record.version)));
        }
        if record.trust_domain != self.trust_domain.as_str() {
            let path = self.record.clone();
            return Err(IdentityStoreError::TrustDomainMismatch {
                path,
                found: record.trust_domain,
            });
        }
        let chain = record.certificates.iter().map(|text| STANDARD.decode(text));
        let chain: Vec<Vec<u8>> = chain
            .collect::<Result<_, _>>()
            .map_err(|error| damaged(error.to_string()))?;
        let certificates: Vec<CertificateDer<'static>> = chain
            .iter()
            .map(|der| CertificateDer::from(der.clone()))
            .collect();
        let mut problem = "its key is missing".to_owned();
        for path in [&self.key, &self.next_p256_key, &self.next_ml_dsa_key] {
            let Some(key) = self.read(path)? else {
                continue;
            };
            match X509Svid::new(certificates.clone(), SecretBytes::new(key)) {
                Ok(svid) => {
                    // The identity is usable as it is, so a full disk must not prevent the start.
                    if let Err(error) = self.promote(&svid) {
                        tracing::warn!(%error, "failed to promote the agent's next key");
                    }
                    let renew_at = Timestamp::from_unix_millis(record.renew_at_ms);
                    let svid = Arc::new(svid);
                    return Ok(Some(StoredIdentity {
                        svid,
                        chain,
                        renew_at,
                        jitter_seed: record.draw,
                        evidence_fingerprint: record.evidence,
                    }));
                }
                Err(error) => problem = error.to_string(),
            }
        }
        Err(damaged(problem))
    }

    /// Returns the key for the next SVID, generating and saving one if there is none. A retry after a lost response
    /// therefore uses the same key.
    ///
    /// # Errors
    /// Fails if the key cannot be read or written.
    pub fn next_key(
        &self,
        algorithm: KeyAlgorithm,
        id: Option<&SpiffeId>,
    ) -> Result<KeyWithCsr, IdentityStoreError> {
        let path = self.next_key_path(algorithm == KeyAlgorithm::MlDsa65);
        let damaged = |reason: String| IdentityStoreError::Damaged {
            path: path.to_owned(),
            reason,
        };
        if let Some(bytes) = self.read(path)?.map(SecretBytes::new) {
            match KeyWithCsr::from_pkcs8(bytes.expose(), id) {
                Ok(key) => return Ok(key),
                Err(error) => {
                    tracing::warn!(%error, "the next key is corrupt; generating a new one")
                }
            }
        }
        let fresh = KeyWithCsr::generate(algorithm, id);
        let fresh = fresh.map_err(|error| damaged(error.to_string()))?;
        self.write(path, &fresh.pkcs8, MODE_SECRET)?;
        Ok(fresh)
    }

    /// Returns true if an earlier request may have carried an ML-DSA key whose certificate never arrived.
    pub(super) fn has_next_ml_dsa_key(&self) -> bool {
        self.read(&self.next_ml_dsa_key)
            .is_ok_and(|key| key.map(SecretBytes::new).is_some())
    }

    /// Returns the keys that a server may have on record for this agent: the current key, and the next keys, whose
    /// certificates may have been lost in transit.
    ///
    /// # Errors
    /// Fails if a key cannot be read.
    pub fn current_and_next_keys(&self) -> Result<Vec<SecretBytes>, IdentityStoreError> {
        let mut keys = Vec::new();
        for path in [&self.key, &self.next_p256_key, &self.next_ml_dsa_key] {
            keys.extend(self.read(path)?.map(SecretBytes::new));
        }
        Ok(keys)
    }

    /// Saves a new SVID, and promotes its key if it is the next key.
    ///
    /// # Errors
    /// Fails if a file cannot be written. The disk then holds either the old or the new identity.
    pub fn save(&self, identity: &StoredIdentity) -> Result<(), IdentityStoreError> {
        let record = Record {
            version: VERSION,
            trust_domain: self.trust_domain.to_string(),
            agent_id: identity.svid.spiffe_id().to_string(),
            certificates: identity
                .chain
                .iter()
                .map(|der| STANDARD.encode(der))
                .collect(),
            renew_at_ms: identity.renew_at.unix_millis(),
            draw: identity.jitter_seed,
            evidence: identity.evidence_fingerprint.clone(),
        };
        let bytes =
            serde_json::to_vec_pretty(&record).map_err(|error| IdentityStoreError::Damaged {
                path: self.record.clone(),
                reason: error.to_string(),
            })?;
        // A save that timed out may have finished since. Repeating it would time out again on a slow disk.
        if self.read(&self.record).ok().flatten().as_ref() != Some(&bytes) {
            self.write(&self.record, &bytes, MODE_PUBLIC)?;
        }
        self.promote(&identity.svid)?;
        self.remove(&self.denial_path)?;
        Ok(())
    }

    /// Makes the SVID's key the current one, and removes it from the next keys so that it is not certified again. Also
    /// completes a promotion that a crash interrupted.
    fn promote(&self, svid: &X509Svid) -> Result<(), IdentityStoreError> {
        let key = svid.private_key().expose();
        let holds_key = |path: &Path| {
            let stored = self.read(path)?.map(SecretBytes::new);
            Ok::<_, IdentityStoreError>(stored.is_some_and(|stored| stored.expose() == key))
        };
        if !holds_key(&self.key)? {
            self.write(&self.key, key, MODE_SECRET)?;
        }
        let next = self.next_key_path(svid.is_post_quantum());
        if holds_key(next)? {
            self.remove(next)?;
        }
        Ok(())
    }

    fn next_key_path(&self, is_post_quantum: bool) -> &Path {
        if is_post_quantum {
            &self.next_ml_dsa_key
        } else {
            &self.next_p256_key
        }
    }

    /// Deletes the identity and records the denial, if any. The identity is deleted even if the record cannot be
    /// written.
    ///
    /// # Errors
    /// Fails if a file cannot be written or removed.
    pub fn delete(&self, denial: Option<&DenialRecord>) -> Result<(), IdentityStoreError> {
        let noted = denial.map_or(Ok(()), |denial| self.note(denial));
        let removed = [
            &self.record,
            &self.next_p256_key,
            &self.next_ml_dsa_key,
            &self.key,
        ]
        .map(|path| self.remove(path));
        noted?;
        removed.into_iter().collect::<Result<(), _>>()?;
        Ok(())
    }

    fn note(&self, denied: &DenialRecord) -> Result<(), IdentityStoreError> {
        let bytes =
            serde_json::to_vec_pretty(denied).map_err(|error| IdentityStoreError::Damaged {
                path: self.denial_path.clone(),
                reason: error.to_string(),
            })?;
        self.write(&self.denial_path, &bytes, MODE_PUBLIC)
    }

    /// Loads the denial of this node's previous agent, if any.
    ///
    /// # Errors
    /// Fails if the file cannot be read.
    pub fn load_denial(&self) -> Result<Option<DenialRecord>, IdentityStoreError> {
        let Some(bytes) = self.read(&self.denial_path)? else {
            return Ok(None);
        };
        // A malformed record must not prevent trying a new token.
        Ok(serde_json::from_slice(&bytes).ok())
    }
}

#[cfg(test)]
mod crashes;
