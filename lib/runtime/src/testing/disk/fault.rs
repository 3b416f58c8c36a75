//! Fault configuration and counters of the simulated disk. The default injects no faults.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

/// A kind of operation that can fail or be interrupted by a crash.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum DiskOperation {
    /// Reads bytes of a file.
    Read,
    /// Writes bytes of a file.
    Write,
    /// Changes the length of a file.
    SetLength,
    /// Makes the content of a file durable.
    Sync,
    /// Creates a file.
    Create,
    /// Creates a directory.
    CreateFolder,
    /// Renames a file.
    Rename,
    /// Removes a file.
    Remove,
    /// Makes names durable.
    SyncFolder,
}

/// Operations so far, by kind.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct OperationCounts(BTreeMap<DiskOperation, u64>);

impl OperationCounts {
    /// Returns the count for one kind.
    #[must_use]
    pub fn count_of(&self, operation: DiskOperation) -> u64 {
        self.0.get(&operation).copied().unwrap_or(0)
    }

    /// Returns the total count, which is also the number of the next operation.
    #[must_use]
    pub fn total(&self) -> u64 {
        self.0.values().sum()
    }

    pub(super) fn count(&mut self, operation: DiskOperation) {
        *self.0.entry(operation).or_default() += 1;
    }
}

/// The delay before a unit of blocking work runs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Latency {
    /// Minimum delay.
    pub min: Duration,
    /// Maximum delay.
    pub max: Duration,
}

/// Random faults, drawn from the seed for each operation.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct DiskFaults {
    /// Probability that an operation of a kind fails.
    pub errors: BTreeMap<DiskOperation, f64>,
    /// Probability that a bit of synced content flips before an operation.
    pub rot: f64,
    /// Restricts errors and bit rot to files under this path.
    pub only: Option<PathBuf>,
    /// Delay of blocking operations.
    pub latency: Option<Latency>,
}

/// Counts of triggered faults, to check that a simulation exercised them.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct FaultCoverage {
    /// Power cuts.
    pub crashes: u64,
    /// Power cuts during an operation.
    pub crashes_in_operation: u64,
    /// Power cuts with unsynced writes or names.
    pub crashes_with_unsynced: u64,
    /// Processes killed.
    pub kills: u64,
    /// Unsynced writes and changes of length that a power cut lost.
    pub writes_lost: u64,
    /// Unsynced writes of which a part of the blocks survived.
    pub writes_torn: u64,
    /// Unsynced writes that survived all the same.
    pub writes_survived: u64,
    /// Unsynced changes of names that a power cut lost.
    pub names_lost: u64,
    /// Temporary files that a power cut left behind.
    pub temporaries_left: u64,
    /// Errors injected, failed syncs included.
    pub errors: u64,
    /// Failed syncs of files or directories.
    pub syncs_failed: u64,
    /// Writes that a failed sync dropped although the machine still reads them.
    pub writes_dropped: u64,
    /// Writes refused or cut short because the disk was full.
    pub full: u64,
    /// Bits flipped.
    pub bits_flipped: u64,
    /// Reads that returned a flipped bit.
    pub flips_read: u64,
    /// Pieces of work that waited.
    pub delays: u64,
    /// I/O attempted through stale handles.
    pub after_end: u64,
}
