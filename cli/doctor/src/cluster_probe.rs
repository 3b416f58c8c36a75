//! The measurements that `cluster status` and `doctor` share: the commit probe, and each server's latency and lag.

use std::fmt;

use mintmark_proto::header::{CHECK_UNSEAL_HEADER, PROBE_COMMIT_HEADER};
use mintmark_proto::mintmark::cluster::v1::{GetStatusRequest, Member, Status};
use serde::Serialize;
use tonic::Request;
use tonic::metadata::MetadataValue;

/// Builds a status request that also verifies that the cluster can commit writes.
pub fn probing_status_request() -> Request<GetStatusRequest> {
    let mut request = Request::new(GetStatusRequest {});
    let value = MetadataValue::from_static("true");
    request.metadata_mut().insert(PROBE_COMMIT_HEADER, value);
    request
}

/// Like [`probing_status_request`], but each server also checks whether it would unseal after a restart.
pub(crate) fn diagnostic_status_request() -> Request<GetStatusRequest> {
    let mut request = probing_status_request();
    let value = MetadataValue::from_static("true");
    request.metadata_mut().insert(CHECK_UNSEAL_HEADER, value);
    request
}

/// The outcome of the commit probe.
#[derive(Debug, Clone, PartialEq, Serialize)]
#[serde(tag = "result", rename_all = "snake_case")]
pub enum CommitOutcome {
    Committed {
        duration_ms: f64,
    },
    Failed {
        error: String,
    },
    /// The server's release does not support the probe.
    NotTested,
}

impl CommitOutcome {
    pub fn from_status(status: &Status) -> Self {
        match &status.commit_probe {
            None => Self::NotTested,
            Some(probe) if probe.committed => Self::Committed {
                duration_ms: millis(probe.duration_us),
            },
            Some(probe) => Self::Failed {
                error: probe.error.clone(),
            },
        }
    }
}

impl fmt::Display for CommitOutcome {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Committed { duration_ms } => write!(f, "a test commit took {duration_ms:.1} ms"),
            Self::Failed { error } => write!(f, "a test commit failed: {error}"),
            Self::NotTested => {
                f.write_str("commits were not tested, because this server runs an older release")
            }
        }
    }
}

/// Replication measurements for one server. A value is absent if the server responsible for measuring it has not
/// reported it.
#[derive(Debug, Clone, Copy, Default, PartialEq, Serialize)]
pub struct ReplicationFigures {
    /// From the leader.
    pub round_trip_ms: Option<f64>,
    pub sync_latency_ms: Option<f64>,
    pub replication_lag_entries: Option<u64>,
}

impl ReplicationFigures {
    pub fn of(member: &Member, leader: u64) -> Self {
        let replication = member.replication.unwrap_or_default();
        // The latencies of an unreachable server are out of date.
        let current = |micros: Option<u64>| micros.filter(|_| !member.silent).map(millis);
        let is_leader = member.node_id == leader && !member.silent;
        Self {
            round_trip_ms: current(replication.round_trip_us),
            sync_latency_ms: current(member.health.as_ref().and_then(|own| own.sync_latency_us)),
            replication_lag_entries: replication.lag_entries.or(is_leader.then_some(0)),
        }
    }
}

impl fmt::Display for ReplicationFigures {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let time = |ms: Option<f64>| ms.map_or_else(|| "-".to_owned(), |ms| format!("{ms:.1} ms"));
        let lag = match self.replication_lag_entries {
            None => "-".to_owned(),
            Some(1) => "1 entry".to_owned(),
            Some(entries) => format!("{entries} entries"),
        };
        let (round_trip, sync) = (time(self.round_trip_ms), time(self.sync_latency_ms));
        write!(f, "round trip {round_trip}, sync {sync}, lag {lag}")
    }
}

fn millis(micros: u64) -> f64 {
    micros as f64 / 1e3
}
