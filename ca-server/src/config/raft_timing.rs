//! Validates the failure detection settings in `[raft]`.

use std::ops::RangeInclusive;
use std::time::Duration;

use mintmark_consensus::RaftTiming;
use mintmark_runtime::config::DurationText;

use super::RawRaft;
use super::faults::ConfigFaultCollector;

/// Valid heartbeat intervals. Followers can only sign while their state is at most one second old, and rely on
/// heartbeats to stay current.
const HEARTBEAT_RANGE: RangeInclusive<Duration> =
    Duration::from_millis(10)..=Duration::from_millis(250);
const HEARTBEATS_PER_ELECTION_TIMEOUT_MIN: u32 = 4;
const DISK_STALL_TIMEOUT_MIN: Duration = Duration::from_millis(500);
const TIMEOUT_MAX: Duration = Duration::from_secs(60);

pub(super) fn check(raw: &RawRaft, faults: &mut ConfigFaultCollector) -> RaftTiming {
    let mut duration = |key, text: Option<&str>, default, range: RangeInclusive<Duration>| {
        let parsed = text.and_then(|text| faults.ok_or_add(key, DurationText::parse(text)));
        let value = parsed.map_or(default, |parsed| parsed.0);
        if range.contains(&value) {
            return value;
        }
        let (min, max) = (range.start(), range.end());
        faults.add(
            key,
            format!("is {value:?}, but must be between {min:?} and {max:?}"),
        );
        default
    };
    let defaults = RaftTiming::default();
    let heartbeat = duration(
        "raft.heartbeat_interval",
        raw.heartbeat_interval.as_deref(),
        defaults.heartbeat,
        HEARTBEAT_RANGE,
    );
    let election_timeout_min = heartbeat.saturating_mul(HEARTBEATS_PER_ELECTION_TIMEOUT_MIN);
    RaftTiming {
        heartbeat,
        election_timeout: duration(
            "raft.election_timeout",
            raw.election_timeout.as_deref(),
            defaults.election_timeout,
            election_timeout_min..=TIMEOUT_MAX,
        ),
        disk_stall_timeout: duration(
            "raft.disk_stall_timeout",
            raw.disk_stall_timeout.as_deref(),
            defaults.disk_stall_timeout,
            DISK_STALL_TIMEOUT_MIN..=TIMEOUT_MAX,
        ),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn checked(heartbeat: &str, election: &str, stall: &str) -> (RaftTiming, bool) {
        let raw = RawRaft {
            heartbeat_interval: Some(heartbeat.to_owned()),
            election_timeout: Some(election.to_owned()),
            disk_stall_timeout: Some(stall.to_owned()),
            ..RawRaft::default()
        };
        let mut faults = ConfigFaultCollector::default();
        (check(&raw, &mut faults), faults.is_empty())
    }

    #[test]
    fn timing_settings_are_parsed_and_bounded() {
        let expected = RaftTiming {
            heartbeat: Duration::from_millis(250),
            election_timeout: Duration::from_secs(1),
            disk_stall_timeout: Duration::from_secs(10),
        };
        assert_eq!(checked("250ms", "1s", "10s"), (expected, true));
        for (heartbeat, election, stall) in [
            ("0s", "1s", "3s"),
            ("251ms", "5s", "3s"),
            ("250ms", "999ms", "3s"),
            ("100ms", "61s", "3s"),
            ("100ms", "1s", "499ms"),
            ("fast", "1s", "3s"),
        ] {
            let (_, is_valid) = checked(heartbeat, election, stall);
            assert!(!is_valid, "{heartbeat}, {election}, {stall}");
        }
    }
}
