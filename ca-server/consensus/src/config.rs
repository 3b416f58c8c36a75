//! Raft configuration: node identity, storage paths and timeouts. Timing is validated against openraft's limits.

use std::fmt;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use openraft::{ConfigError, SnapshotPolicy};

use super::type_config::NodeId;
use crate::store::StorePaths;

/// Timeout for transferring the largest snapshot.
pub const SNAPSHOT_TIMEOUT_MAX: Duration = Duration::from_secs(3600);

/// Uniquely identifies a cluster, regardless of its trust domain.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ClusterId(pub [u8; 16]);

impl ClusterId {
    #[must_use]
    pub fn from_bytes(bytes: &[u8]) -> Option<Self> {
        bytes.try_into().ok().map(Self)
    }

    #[must_use]
    pub fn as_bytes(&self) -> &[u8] {
        &self.0
    }
}

impl fmt::Display for ClusterId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&hex::encode(self.0))
    }
}

/// Failure detection. Safety depends on none of these values.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RaftTiming {
    /// Interval between the leader's heartbeats.
    pub heartbeat: Duration,
    /// How long a voter waits without a heartbeat before starting a pre-vote. Must be at least four heartbeat
    /// intervals. The effective timeout also includes four measured round trips and up to 25% random jitter.
    pub election_timeout: Duration,
    /// How long one log write may take before the leader gives up leadership.
    pub disk_stall_timeout: Duration,
}

impl Default for RaftTiming {
    fn default() -> Self {
        Self {
            heartbeat: Duration::from_millis(100),
            election_timeout: Duration::from_millis(600),
            disk_stall_timeout: Duration::from_secs(3),
        }
    }
}

/// Configuration of one Raft member.
#[derive(Debug, Clone)]
pub struct RaftConfig {
    pub node_id: NodeId,
    pub cluster_id: ClusterId,
    /// The `host:port` at which other members reach this one.
    pub address: String,
    /// Configured host of another member, used as a fallback when members are unreachable at the addresses recorded in
    /// the log.
    pub fallback_member_host: Option<String>,
    /// Directory of the stores.
    pub folder: PathBuf,
    pub timing: RaftTiming,
    /// Log entries between two snapshots.
    pub entries_per_snapshot: u64,
    /// Entries retained after a snapshot, so that a briefly offline member can catch up from the log.
    pub entries_kept_after_snapshot: u64,
    /// Time after which a proposal's outcome is reported as unknown. Extended on slow links.
    pub propose_timeout: Duration,
    /// Timeout for a read index. Extended on slow links.
    pub read_timeout: Duration,
}

impl RaftConfig {
    /// Creates a configuration with default settings.
    #[must_use]
    pub fn new(
        node_id: NodeId,
        cluster_id: ClusterId,
        address: impl Into<String>,
        folder: impl Into<PathBuf>,
    ) -> Self {
        Self {
            node_id,
            cluster_id,
            address: address.into(),
            fallback_member_host: None,
            folder: folder.into(),
            timing: RaftTiming::default(),
            entries_per_snapshot: 10_000,
            entries_kept_after_snapshot: 1_000,
            propose_timeout: Duration::from_secs(5),
            read_timeout: Duration::from_secs(2),
        }
    }

    /// Sets the number of entries between snapshots. One tenth of that number is retained in the log after a snapshot.
    #[must_use]
    pub fn with_snapshots_every(self, entries: u64) -> Self {
        Self {
            entries_per_snapshot: entries,
            entries_kept_after_snapshot: entries / RETAINED_ENTRIES_DIVISOR,
            ..self
        }
    }

    #[must_use]
    pub fn paths(&self) -> StorePaths {
        StorePaths::new(&self.folder)
    }

    pub(super) fn to_openraft_config(&self) -> Result<Arc<openraft::Config>, Box<ConfigError>> {
        let millis = |duration: Duration| u64::try_from(duration.as_millis()).unwrap_or(u64::MAX);
        let config = openraft::Config {
            cluster_name: self.cluster_id.to_string(),
            heartbeat_interval: millis(self.timing.heartbeat),
            // Unused, but openraft requires it to be between the heartbeat interval and the maximum.
            election_timeout_min: millis(self.timing.heartbeat).saturating_add(1),
            // openraft rejects votes for this long after hearing from a leader. This period must have elapsed by the
            // time a pre-vote is granted.
            election_timeout_max: millis(self.timing.election_timeout / 2),
            // The sender derives the real timeout from the snapshot's size.
            install_snapshot_timeout: millis(SNAPSHOT_TIMEOUT_MAX),
            max_payload_entries: ENTRIES_PER_MESSAGE,
            replication_lag_threshold: self.entries_per_snapshot.saturating_mul(2),
            snapshot_policy: SnapshotPolicy::LogsSinceLast(self.entries_per_snapshot),
            max_in_snapshot_log_to_keep: self.entries_kept_after_snapshot,
            purge_batch_size: 1,
            // See `super::election` and `super::heartbeat`.
            enable_elect: false,
            enable_heartbeat: false,
            ..openraft::Config::default()
        };
        config.validate().map(Arc::new).map_err(Box::new)
    }
}

/// The snapshot interval is divided by this value to get the number of entries retained in the log.
const RETAINED_ENTRIES_DIVISOR: u64 = 10;
/// Maximum number of entries per message. The size in bytes is limited separately by the log store.
const ENTRIES_PER_MESSAGE: u64 = 300;
