//! Records which file or directory an entry came from, so that `mintmark entry apply` can recognize its own entries.
//!
//! The origin is a prefix of the entry ID, which is immutable and shown by every client. The server generates the ID,
//! so this also works for callers that may not choose IDs, and reveals nothing about other entries' IDs.

use std::path::Path;

use sha2::{Digest as _, Sha256};
use tonic::Request;

use crate::request::error::ApiError;

/// Request metadata that sets the origin of newly created entries.
pub const ORIGIN_HEADER: &str = "mintmark-entry-origin";
/// ID prefix of entries that have an origin.
const PREFIX: &str = "file-";
/// Length of the hash in bytes, kept small for short IDs. A collision only matters if both files contain the same
/// SPIFFE ID.
const LENGTH: usize = 4;

/// The hashed name of a file or directory of entries.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct EntryOrigin([u8; LENGTH]);

impl EntryOrigin {
    /// Derives the origin from the last component of `path`. Parent directories differ between hosts and are ignored.
    #[must_use]
    pub fn from_path(path: &Path) -> Self {
        let name = path.file_name().unwrap_or(path.as_os_str());
        let hash = Sha256::digest(name.as_encoded_bytes());
        let mut origin = [0; LENGTH];
        for (to, from) in origin.iter_mut().zip(hash) {
            *to = from;
        }
        Self(origin)
    }

    /// Reads the origin from the request metadata, if present.
    ///
    /// # Errors
    /// If the value is malformed.
    pub(super) fn from_request<T>(request: &Request<T>) -> Result<Option<Self>, ApiError> {
        let Some(value) = request.metadata().get(ORIGIN_HEADER) else {
            return Ok(None);
        };
        let mut origin = [0; LENGTH];
        hex::decode_to_slice(value.as_bytes(), &mut origin)
            .map_err(|_| ApiError::invalid(ORIGIN_HEADER, "is not 8 hexadecimal digits"))?;
        Ok(Some(Self(origin)))
    }

    /// Encodes the origin for request metadata.
    #[must_use]
    pub fn to_hex(self) -> String {
        hex::encode(self.0)
    }

    /// Returns the ID prefix of entries with this origin.
    #[must_use]
    pub fn entry_id_prefix(self) -> String {
        format!("{PREFIX}{}-", self.to_hex())
    }
}
