//! An in-memory snapshot, as sent to peers and stored in checkpoints.
//!
//! It is one encoded `SnapshotContent`, which readers share without copying. Audit leaves are fetched separately
//! ([`super::backfill`]).

use std::fmt;

use bytes::Bytes;

/// Longest snapshot that is sent or accepted. A million entries take about half a
/// gigabyte; a peer that announces more is broken or hostile.
pub const SNAPSHOT_LEN_MAX: u64 = 2 * 1024 * 1024 * 1024;

/// Encoded `SnapshotContent`.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct SnapshotBytes(pub Bytes);

impl fmt::Debug for SnapshotBytes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "SnapshotBytes({} bytes)", self.0.len())
    }
}
