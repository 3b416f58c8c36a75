//! An in-memory snapshot, as sent to peers and stored in checkpoints.
//!
//! A snapshot is a single encoded `SnapshotContent`, which readers share without copying. Audit leaves are fetched
//! separately ([`super::backfill`]).

use std::fmt;

use bytes::Bytes;

/// Maximum size of a snapshot that is sent or accepted. A million entries take about half a gigabyte, so a peer that
/// announces a size above this limit is faulty or malicious.
pub const SNAPSHOT_LEN_MAX: u64 = 2 * 1024 * 1024 * 1024;

/// Encoded `SnapshotContent`.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct SnapshotBytes(pub Bytes);

impl fmt::Debug for SnapshotBytes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "SnapshotBytes({} bytes)", self.0.len())
    }
}
