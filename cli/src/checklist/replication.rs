//! Findings about one server's round-trip time, sync latency and replication lag.

use mintmark_proto::mintmark::cluster::v1::Member;

use super::{Finding, Severity};
use crate::cluster_probe::ReplicationFigures;

/// The default timeouts are made for 300 ms; this leaves room for jitter.
const ROUND_TRIP_MAX_MS: f64 = 400.0;
/// The average at which a disk dominates the time of a commit, even between regions.
const SYNC_LATENCY_MAX_MS: f64 = 250.0;
/// A healthy member lacks only the entries that are in transit.
const LAG_MAX_ENTRIES: u64 = 256;

/// The figures of a reachable server, and a warning for each that is too high.
pub fn findings(member: &Member, leader: u64) -> Vec<Finding> {
    let figures = ReplicationFigures::of(member, leader);
    if figures == ReplicationFigures::default() {
        return Vec::new();
    }
    let slows = match member.voter {
        true => "every SVID and change waits for a majority of the voters",
        false => "agents of this server wait longer for SVIDs; other servers are not affected",
    };
    let mut found = vec![lag(figures)];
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
        found.push(
            finding.fix(
                "move the server's data directory to a local SSD that nothing else keeps busy",
            ),
        );
    }
    found
}

fn lag(figures: ReplicationFigures) -> Finding {
    if figures.replication_lag_entries.unwrap_or(0) <= LAG_MAX_ENTRIES {
        return Finding::ok("replication", figures.to_string());
    }
    let what = format!("the server is behind the leader: {figures}");
    Finding::new("replication", Severity::Warning, what)
        .with_reason("it cannot sign until it has caught up")
        .fix("wait while the lag in `mintmark cluster status` shrinks; if it does not, check the server's disk and network")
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
        let found = findings(&member, 1);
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
        assert_eq!(findings(&Member::default(), 1), [], "nothing was reported");
    }
}
