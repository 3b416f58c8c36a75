//! Request metadata and limits that servers and their clients share.

use std::path::Path;

use sha2::{Digest as _, Sha256};
#[cfg(feature = "services")]
use tonic::metadata::{MetadataMap, MetadataValue};

/// Response header of `Sync`: the milliseconds between heartbeats. The first heartbeat only follows the first update.
pub const HEARTBEAT_INTERVAL_HEADER: &str = "mintmark-heartbeat-ms";

/// The idempotency key of a mutating request, 32 hexadecimal digits.
pub const IDEMPOTENCY_HEADER: &str = "mintmark-idempotency-key";
/// The consistency level of a read: `local` (the default) or `linearizable`.
pub const CONSISTENCY_HEADER: &str = "mintmark-consistency";
/// The reason shown to approvers, in UTF-8.
pub const REASON_HEADER: &str = "mintmark-reason-bin";
/// Executes an action immediately, subject to after-the-fact approval. The request must state a reason.
pub const EMERGENCY_HEADER: &str = "mintmark-emergency";
/// Asks `GetStatus` to probe whether a write commits. Older releases ignore it.
pub const PROBE_COMMIT_HEADER: &str = "mintmark-probe-commit";
/// Asks a probing `GetStatus` to check whether each server would unseal after a restart. Older releases ignore it.
pub const CHECK_UNSEAL_HEADER: &str = "mintmark-check-unseal";
/// A note on what a ban covers, repeated in the response to `BanAgent`. SPIRE's API defines an empty body for it.
pub const BAN_NOTE_HEADER: &str = "mintmark-ban-note";
/// The [`EntryOrigin`] of newly created entries.
pub const ORIGIN_HEADER: &str = "mintmark-entry-origin";

/// The `domain` of the `ErrorInfo` that carries an error code.
pub const ERROR_DOMAIN: &str = "mintmark";
/// The key in `ErrorInfo.metadata` that names a missing or damaged object of the audit archive. An outage has the same
/// error code, but not this key.
pub const DAMAGED_OBJECT_KEY: &str = "damaged_object";
/// Maximum number of voters. Additional voters would only slow down replication.
pub const VOTERS_MAX: usize = 5;
/// Default port of the server API, the same as SPIRE's.
pub const DEFAULT_API_PORT: u16 = 8081;
/// Maximum length in bytes of an import's source name.
pub const IMPORT_SOURCE_MAX: usize = 256;
/// Maximum number of agents in one query.
pub const AGENTS_PER_QUERY_MAX: usize = 500;

/// Marks a request as relaying data from another system. This can only reduce the caller's permissions.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Import {
    /// The name of the source server, or empty when importing from files.
    pub source: String,
    /// Whether imported entries may grant access to roles and secrets.
    pub allow_roles: bool,
}

#[cfg(feature = "services")]
impl Import {
    const SOURCE_HEADER: &str = "mintmark-import-source-bin";
    const ALLOW_ROLES_HEADER: &str = "mintmark-import-allow-roles";

    /// Returns `None` if the request is not an import. An invalid source is treated as empty, so the import
    /// restrictions still apply.
    #[must_use]
    pub fn from_metadata(metadata: &MetadataMap) -> Option<Self> {
        let source = metadata.get_bin(Self::SOURCE_HEADER)?.to_bytes().ok();
        let source = source.filter(|bytes| bytes.len() <= IMPORT_SOURCE_MAX);
        let source = source.and_then(|bytes| String::from_utf8(bytes.to_vec()).ok());
        Some(Self {
            source: source.unwrap_or_default(),
            allow_roles: metadata.contains_key(Self::ALLOW_ROLES_HEADER),
        })
    }

    /// Marks a request as part of this import.
    pub fn add_to(&self, metadata: &mut MetadataMap) {
        let source = MetadataValue::from_bytes(self.source.as_bytes());
        metadata.insert_bin(Self::SOURCE_HEADER, source);
        if self.allow_roles {
            metadata.insert(Self::ALLOW_ROLES_HEADER, MetadataValue::from_static("yes"));
        }
    }
}

/// Length of an origin in bytes, kept small to keep IDs short. A collision matters only if the colliding files contain
/// the same SPIFFE ID.
const ORIGIN_LENGTH: usize = 4;

/// The hashed name of the file or directory that an entry came from. `mintmark entry apply` uses it to identify the
/// entries that it manages.
///
/// The origin is a prefix of the entry ID, which is immutable and shown by every client. The server generates the ID,
/// so this also works for callers that may not choose IDs, and reveals nothing about other entries' IDs.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct EntryOrigin([u8; ORIGIN_LENGTH]);

impl EntryOrigin {
    /// Derives the origin from the last component of `path`. Parent directories differ between hosts and are ignored.
    #[must_use]
    pub fn from_path(path: &Path) -> Self {
        let name = path.file_name().unwrap_or(path.as_os_str());
        let hash = Sha256::digest(name.as_encoded_bytes());
        let mut origin = [0; ORIGIN_LENGTH];
        for (to, from) in origin.iter_mut().zip(hash) {
            *to = from;
        }
        Self(origin)
    }

    /// Parses the value of [`ORIGIN_HEADER`], 8 hexadecimal digits.
    #[must_use]
    pub fn from_hex(digits: &[u8]) -> Option<Self> {
        let mut origin = [0; ORIGIN_LENGTH];
        hex::decode_to_slice(digits, &mut origin).ok()?;
        Some(Self(origin))
    }

    /// Encodes the origin for request metadata.
    #[must_use]
    pub fn to_hex(self) -> String {
        hex::encode(self.0)
    }

    /// Returns the ID prefix of entries with this origin.
    #[must_use]
    pub fn entry_id_prefix(self) -> String {
        format!("file-{}-", self.to_hex())
    }
}

/// Accompanies the refusal of a token exchange whose CSR has the wrong key type, and names the entry's key type. The
/// token remains unused.
pub const KEY_TYPE_HEADER: &str = "mintmark-key-type";
