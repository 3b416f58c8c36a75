//! Findings about one server's round-trip time, sync latency and replication lag.

use mintmark_proto::mintmark::cluster::v1::{Member, Status};

use crate::cluster_probe::ReplicationFigures;
use crate::finding::{Finding, Severity};

/// The default timeouts are tuned for a 300 ms round trip. This threshold leaves room for jitter.
const ROUND_TRIP_MAX_MS: f64 = 400.0;
/// Average sync latency above which the disk dominates commit time, even in a multi-region cluster.
const SYNC_LATENCY_MAX_MS: f64 = 250.0;
/// Maximum acceptable lag. A healthy member is behind only by the entries that are in flight.
const LAG_MAX_ENTRIES: u64 = 256;

/// Returns the measurements for a reachable server, with a warning for each value that exceeds its threshold.
pub fn findings(member: &Member, status: &Status) -> Vec<Finding> {
    let figures = ReplicationFigures::of(member, status.leader);
    let slows = match member.voter {
        true => "every SVID and change waits for a majority of the voters",
        false => {
            "agents connected to this server wait longer for SVIDs; other servers are not affected"
        }
    };
    let probe = status.commit_probe.as_ref();
    let is_stalled = !member.issuing && probe.is_some_and(|probe| !probe.committed);
    let mut found = Vec::from_iter(lag(figures, is_stalled));
    // Only the leader measures the lag, and its last report may be old.
    if status
        .members
        .iter()
        .any(|one| one.node_id == status.leader && one.silent)
    {
        found.clear();
    }
    // An idle cluster shows little lag even for a member that receives nothing.
    if member.health.as_ref().is_some_and(|health| health.stale) {
        found.retain(|finding| finding.severity != Severity::Ok);
    }
    if let Some(ms) = figures.round_trip_ms.filter(|ms| *ms > ROUND_TRIP_MAX_MS) {
        let what = format!("a round trip from the leader takes {ms:.0} ms");
        let finding = Finding::new("latency", Severity::Warning, what).with_reason(slows);
        found.push(finding.fix(
            "check the network to the leader and the CPU load of both servers; keep servers within 300 ms of each other",
        ));
    }
    if let Some(ms) = figures
        .sync_latency_ms
        .filter(|ms| *ms > SYNC_LATENCY_MAX_MS)
    {
        let what = format!("syncing the Raft log takes {ms:.0} ms");
        let finding = Finding::new("sync", Severity::Warning, what).with_reason(slows);
        found.push(finding.fix("move the server's data directory to a dedicated local SSD"));
    }
    found
}

/// A leader that cannot commit soon stops appending entries, so even a small lag is reported when `is_stalled` is set.
fn lag(figures: ReplicationFigures, is_stalled: bool) -> Option<Finding> {
    let entries = figures.replication_lag_entries?;
    if is_stalled && entries == 0 {
        return None;
    }
    if !is_stalled && entries <= LAG_MAX_ENTRIES {
        // A leader running release 0.3 reports no measurements, and its own lag is zero by definition.
        let is_measured = figures.round_trip_ms.or(figures.sync_latency_ms).is_some();
        return is_measured.then(|| Finding::ok("replication", figures.to_string()));
    }
    let what = format!("the server is behind the leader: {figures}");
    let finding = Finding::new("replication", Severity::Warning, what);
    Some(finding.with_reason("it cannot sign until it has caught up").fix(
        "wait while the lag in `mintmark cluster status` shrinks; if it does not, check the server's disk, and that the \
         network from the leader passes full-size packets (MTU)",
    ))
}

#[cfg(test)]
mod tests {
    use mintmark_proto::mintmark::cluster::v1::{Health, Replication};

    use super::*;

    fn warnings(round_trip_ms: u64, sync_ms: u64, lag: u64) -> Vec<&'static str> {
        let member = Member {
            node_id: 2,
            health: Some(Health {
                sync_latency_us: Some(sync_ms * 1_000),
                ..Health::default()
            }),
            replication: Some(Replication {
                node_id: 2,
                round_trip_us: Some(round_trip_ms * 1_000),
                lag_entries: Some(lag),
            }),
            ..Member::default()
        };
        let found = findings(&member, &Status::default());
        let figures =
            format!("round trip {round_trip_ms}.0 ms, sync {sync_ms}.0 ms, lag {lag} entries");
        assert!(found[0].what.ends_with(&figures), "{found:?}");
        let warnings = found.iter().filter(|one| one.severity == Severity::Warning);
        warnings.map(|one| one.id).collect()
    }

    #[test]
    fn each_figure_warns_until_it_is_back_within_its_limit() {
        assert_eq!(warnings(310, 20, 5), [""; 0]);
        assert_eq!(warnings(500, 20, 5), ["latency"]);
        assert_eq!(warnings(310, 500, 5), ["sync"]);
        assert_eq!(warnings(310, 20, 5_000), ["replication"]);
    }

    #[test]
    fn replication_is_not_ok_if_it_was_not_measured_or_nothing_commits() {
        let severity = |replication_lag_entries, is_stalled| {
            let figures = ReplicationFigures {
                replication_lag_entries,
                round_trip_ms: Some(1.0),
                ..ReplicationFigures::default()
            };
            lag(figures, is_stalled).map(|finding| finding.severity)
        };
        assert_eq!(severity(None, false), None);
        let older_leader = findings(&Member::default(), &Status::default());
        assert!(older_leader.is_empty(), "{older_leader:?}");
        assert_eq!(severity(Some(0), true), None);
        assert_eq!(severity(Some(4), true), Some(Severity::Warning));
        assert_eq!(severity(Some(4), false), Some(Severity::Ok));
    }
}
