//! `[limits]`: connection and request limits of the API listener.

use std::time::Duration;

use ca_server_api::request_limits::{RequestLimit, RequestLimits};
use mintmark_runtime::config::DurationText;
use mintmark_runtime::grpc::ConnectionLimits;
use serde::Deserialize;

use super::faults::ConfigFaultCollector;

pub const CONNECTIONS: &str = "limits.connections";
pub const HANDSHAKES: &str = "limits.handshakes";
pub const UNAUTHENTICATED: &str = "limits.unauthenticated_connections";
pub const UNAUTHENTICATED_PER_ADDRESS: &str = "limits.unauthenticated_connections_per_address";
pub const PER_IDENTITY: &str = "limits.connections_per_identity";

/// Maximum value for a count or rate.
const COUNT_MAX: u32 = 1_000_000;
const QUEUE_WAIT_MIN: Duration = Duration::from_millis(10);
/// During a burst, requests may wait up to three times this long, and agents time out after 20 s.
const QUEUE_WAIT_MAX: Duration = Duration::from_secs(5);

const DEFAULT_CONNECTIONS: usize = 32_768;
/// Default limit on concurrent handshakes. A single address may use half of the limit, which is enough for 5,000 agents
/// connecting at once.
const DEFAULT_HANDSHAKES: usize = 12_288;
const DEFAULT_UNAUTHENTICATED: usize = 4096;

/// `[limits]`
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct RawLimits {
    pub connections: Option<u32>,
    pub handshakes: Option<u32>,
    pub unauthenticated_connections: Option<u32>,
    pub unauthenticated_connections_per_address: Option<u32>,
    pub connections_per_identity: Option<u32>,
    pub attempts_per_second: Option<u32>,
    pub statements_per_second: Option<u32>,
    pub x509_svids_per_second: Option<u32>,
    pub jwt_svids_per_second: Option<u32>,
    pub queries_per_second: Option<u32>,
    pub queue_wait: Option<String>,
}

/// Validated limits.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Limits {
    pub listener: ListenerLimits,
    pub requests: RequestLimits,
}

/// The configured connection limits. Defaults depend on the open-file limit.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct ListenerLimits {
    pub connections: Option<usize>,
    handshakes: Option<usize>,
    unauthenticated: Option<usize>,
    unauthenticated_per_address: Option<usize>,
    per_identity: Option<usize>,
}

impl ListenerLimits {
    /// Returns the effective maximum for `limits.handshakes`, if the configured value exceeds it.
    #[must_use]
    pub fn exceeded_handshakes_max(&self) -> Option<usize> {
        let effective = self.resolve(usize::MAX).max_handshakes;
        (self.handshakes? > effective).then_some(effective)
    }

    /// Computes the limits for a process that has enough file descriptors for `room` connections.
    #[must_use]
    pub fn resolve(&self, room: usize) -> ConnectionLimits {
        let defaults = ConnectionLimits::default();
        let all = self.connections.unwrap_or(DEFAULT_CONNECTIONS).min(room);
        let handshakes = self.handshakes.unwrap_or(DEFAULT_HANDSHAKES);
        let unauthenticated = DEFAULT_UNAUTHENTICATED.min(all.div_ceil(4));
        // Always reserve part of the listener's capacity for agents, regardless of the configuration.
        let unauthenticated = self
            .unauthenticated
            .map_or(unauthenticated, |wanted| wanted.min(all.div_ceil(2)));
        // A fleet behind one address needs a connection per enrolling agent. The listener keeps the other half for
        // addresses with few connections.
        let per_address = unauthenticated
            .div_ceil(2)
            .max(defaults.max_anonymous_connections_per_ip);
        ConnectionLimits {
            max_connections: all,
            max_handshakes: handshakes.min(all.saturating_mul(2).div_ceil(3)),
            max_anonymous_connections: unauthenticated,
            max_anonymous_connections_per_ip: self
                .unauthenticated_per_address
                .unwrap_or(per_address),
            max_connections_per_identity: self
                .per_identity
                .unwrap_or(defaults.max_connections_per_identity),
            ..defaults
        }
    }
}

impl RawLimits {
    pub(super) fn check(&self, faults: &mut ConfigFaultCollector) -> Limits {
        let mut size = |key, value| usize::try_from(check_count(key, value, faults)?).ok();
        let listener = ListenerLimits {
            connections: size(CONNECTIONS, self.connections),
            handshakes: size(HANDSHAKES, self.handshakes),
            unauthenticated: size(UNAUTHENTICATED, self.unauthenticated_connections),
            unauthenticated_per_address: size(
                UNAUTHENTICATED_PER_ADDRESS,
                self.unauthenticated_connections_per_address,
            ),
            per_identity: size(PER_IDENTITY, self.connections_per_identity).or(Some(
                ConnectionLimits::default().max_connections_per_identity,
            )),
        };
        let all = listener.connections.unwrap_or(DEFAULT_CONNECTIONS);
        if listener.unauthenticated > Some(all.div_ceil(2)) {
            let problem = format!(
                "must be at most half of {CONNECTIONS} ({all}), or unauthenticated clients could lock agents out"
            );
            faults.add(UNAUTHENTICATED, problem);
        }
        let pool = listener.resolve(usize::MAX).max_anonymous_connections;
        if listener.unauthenticated_per_address > Some(pool.div_ceil(2)) {
            let problem = format!(
                "must be at most half of {UNAUTHENTICATED} ({pool}), or one address could lock new agents out"
            );
            faults.add(UNAUTHENTICATED_PER_ADDRESS, problem);
        }
        if listener.per_identity.is_some_and(|count| count < 4) {
            let problem =
                "must be at least 4: an agent's connections overlap when it renews its SVID";
            faults.add(PER_IDENTITY, problem);
        }
        let requests = self.check_requests(faults);
        Limits { listener, requests }
    }

    fn check_requests(&self, faults: &mut ConfigFaultCollector) -> RequestLimits {
        let defaults = RequestLimits::default();
        let queue_wait = self.check_queue_wait(faults);
        let mut rate = |limit: RequestLimit, value| check_count(limit.setting(), value, faults);
        RequestLimits {
            attempts_per_second: rate(RequestLimit::Attempts, self.attempts_per_second)
                .unwrap_or(defaults.attempts_per_second),
            statements_per_second: rate(RequestLimit::Statements, self.statements_per_second)
                .unwrap_or(defaults.statements_per_second),
            x509_svids_per_second: rate(RequestLimit::X509Svids, self.x509_svids_per_second)
                .unwrap_or(defaults.x509_svids_per_second),
            jwt_svids_per_second: rate(RequestLimit::JwtSvids, self.jwt_svids_per_second)
                .unwrap_or(defaults.jwt_svids_per_second),
            queries_per_second: rate(RequestLimit::Queries, self.queries_per_second)
                .unwrap_or(defaults.queries_per_second),
            queue_wait: queue_wait.unwrap_or(defaults.queue_wait),
        }
    }

    fn check_queue_wait(&self, faults: &mut ConfigFaultCollector) -> Option<Duration> {
        let (key, text) = (RequestLimit::QueueWait.setting(), self.queue_wait.as_ref()?);
        let wait = faults.ok_or_add(key, DurationText::parse(text))?.0;
        if !(QUEUE_WAIT_MIN..=QUEUE_WAIT_MAX).contains(&wait) {
            faults.add(key, "must be between 10ms and 5s");
        }
        Some(wait)
    }
}

fn check_count(
    key: &'static str,
    value: Option<u32>,
    faults: &mut ConfigFaultCollector,
) -> Option<u32> {
    if value.is_some_and(|value| !(1..=COUNT_MAX).contains(&value)) {
        faults.add(key, format!("must be between 1 and {COUNT_MAX}"));
    }
    value
}

#[cfg(test)]
mod tests {
    use mintmark_runtime::hardening::tcp_connections_within;

    use super::*;

    fn check(raw: &RawLimits) -> (Limits, Vec<&'static str>) {
        let mut faults = ConfigFaultCollector::default();
        let limits = raw.check(&mut faults);
        (limits, faults.0.iter().map(|fault| fault.key).collect())
    }

    #[test]
    fn ten_thousand_agents_and_a_flood_fit_under_twenty_thousand_files() {
        let limits = ListenerLimits::default().resolve(tcp_connections_within(20_000));
        assert!(limits.max_connections >= 10_000 + limits.max_anonymous_connections);
        assert!(limits.max_handshakes / 2 >= 5_000);
        assert!(limits.max_anonymous_connections_per_ip * 2 <= limits.max_anonymous_connections);
        // Three servers have room for 5,000 agents that enrol from one address.
        assert!(limits.max_anonymous_connections_per_ip * 3 >= 6_000);
    }

    #[test]
    fn settings_replace_the_defaults() {
        let (limits, faults) = check(&RawLimits {
            connections: Some(100),
            handshakes: Some(1_000),
            unauthenticated_connections_per_address: Some(7),
            attempts_per_second: Some(3),
            queue_wait: Some("250ms".to_owned()),
            ..RawLimits::default()
        });
        assert_eq!(faults, [""; 0]);
        let listener = limits.listener.resolve(20_000);
        assert_eq!(listener.max_connections, 100);
        assert_eq!(listener.max_handshakes, 67);
        assert_eq!(listener.max_anonymous_connections, 25);
        assert_eq!(listener.max_anonymous_connections_per_ip, 7);
        assert_eq!(limits.requests.attempts().burst, 30);
        assert_eq!(limits.requests.queue_wait, Duration::from_millis(250));
    }

    #[test]
    fn each_invalid_value_is_reported_with_its_key() {
        let (_, faults) = check(&RawLimits {
            connections: Some(100),
            handshakes: Some(0),
            unauthenticated_connections: Some(51),
            unauthenticated_connections_per_address: Some(26),
            connections_per_identity: Some(1),
            queries_per_second: Some(u32::MAX),
            queue_wait: Some("1m".to_owned()),
            ..RawLimits::default()
        });
        let (wait, queries) = ("limits.queue_wait", "limits.queries_per_second");
        let pool = [UNAUTHENTICATED, UNAUTHENTICATED_PER_ADDRESS];
        let expected = [&[HANDSHAKES], &pool[..], &[PER_IDENTITY, wait, queries]];
        assert_eq!(faults, expected.concat());
    }
}
