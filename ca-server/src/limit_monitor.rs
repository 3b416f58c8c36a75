//! Reports exceeded limits in the log and in `mintmark doctor`.
//!
//! The monitor polls existing metric counters, so rejecting a request only costs a counter increment.

use std::collections::BTreeMap;
use std::time::Duration;

use ca_server_api::metrics::Metrics;
use ca_server_api::request_limits::RequestLimit;
use mintmark_proto::mintmark::cluster::v1::Trouble;
use tokio::time::Instant;

use crate::config::limits;

/// How long an exceeded limit continues to be reported, and the minimum interval between warnings about the same limit.
const REPORT_PERIOD: Duration = Duration::from_secs(60);
/// How long after a loss of contact with the cluster its queued requests may still be shed.
const BACKLOG_PERIOD: Duration = Duration::from_secs(10);

/// Maps each of the API listener's connection rejection reasons to the corresponding setting.
const CONNECTION_LIMITS: [(&str, &str); 5] = [
    ("listener", limits::CONNECTIONS),
    ("handshakes", limits::HANDSHAKES),
    ("no_certificate", limits::UNAUTHENTICATED),
    ("address", limits::UNAUTHENTICATED_PER_ADDRESS),
    ("identity", limits::PER_IDENTITY),
];

/// Problem IDs, as used by `mintmark doctor`.
const CONNECTION_LIMIT: &str = "connection-limit";
const CONNECTION_OVERLOAD: &str = "connection-overload";
const RATE_LIMIT: &str = "rate-limit";
const OVERLOAD: &str = "overload";

/// Remembers when each limit was last hit.
#[derive(Debug, Default)]
pub struct LimitMonitor {
    limits: BTreeMap<(&'static str, &'static str), LimitHistory>,
    has_had_contact: bool,
    out_of_contact_at: Option<Instant>,
}

#[derive(Debug, Default)]
struct LimitHistory {
    hits: u64,
    /// Number of hits before the current episode. An episode ends after a [`REPORT_PERIOD`] with no hits.
    earlier_hits: u64,
    hit_at: Option<Instant>,
    logged_at: Option<Instant>,
}

impl LimitMonitor {
    /// Records whether this server can commit. Requests that time out while it cannot are no sign of overload.
    pub fn record_contact(&mut self, has_contact: bool) {
        self.has_had_contact |= has_contact;
        if self.has_had_contact && !has_contact {
            self.out_of_contact_at = Some(Instant::now());
        }
    }

    /// Logs new hits, and returns a health problem for each limit that was hit recently.
    pub fn check(&mut self, metrics: &Metrics) -> Vec<Trouble> {
        let connections = CONNECTION_LIMITS.map(|(reason, setting)| {
            let hits = metrics.api_listener.connections_refused(reason);
            (CONNECTION_LIMIT, setting, hits)
        });
        let requests = RequestLimit::ALL.map(|limit| {
            let id = match limit {
                RequestLimit::QueueWait => OVERLOAD,
                _ => RATE_LIMIT,
            };
            (id, limit.setting(), metrics.limit_hits(limit))
        });
        let shed = metrics.api_listener.connections_refused("overload");
        let handshakes = (CONNECTION_OVERLOAD, limits::HANDSHAKES, shed);
        let all = connections.into_iter().chain([handshakes]).chain(requests);
        all.filter_map(|(id, setting, hits)| self.observe(id, setting, hits))
            .collect()
    }

    fn observe(&mut self, id: &'static str, setting: &'static str, hits: u64) -> Option<Trouble> {
        let now = Instant::now();
        let is_recent = |at: Option<Instant>| at.is_some_and(|at| now - at < REPORT_PERIOD);
        let history = self.limits.entry((id, setting)).or_default();
        let has_new_hits = std::mem::replace(&mut history.hits, hits) != hits;
        if id == OVERLOAD
            && self
                .out_of_contact_at
                .is_some_and(|at| now - at < BACKLOG_PERIOD)
        {
            history.hit_at = None;
        } else if has_new_hits {
            history.hit_at = Some(now);
        }
        if !is_recent(history.hit_at) {
            history.earlier_hits = hits;
            return None;
        }
        let what = describe(id, setting, hits.saturating_sub(history.earlier_hits));
        if has_new_hits && !is_recent(history.logged_at) {
            history.logged_at = Some(now);
            tracing::warn!("{what}");
        }
        let id = id.to_owned();
        Some(Trouble { id, what })
    }
}

fn describe(id: &str, setting: &str, count: u64) -> String {
    let plural = if count == 1 { "" } else { "s" };
    let files = match setting {
        limits::CONNECTIONS => " or the open-file limit",
        _ => "",
    };
    match id {
        CONNECTION_LIMIT => {
            format!("refused {count} connection{plural}: `{setting}`{files} was reached")
        }
        CONNECTION_OVERLOAD => {
            format!("overloaded: closed {count} connection{plural} before the TLS handshake")
        }
        OVERLOAD => format!("overloaded: shed {count} request{plural} (see `{setting}`)"),
        _ => format!("rejected {count} request{plural}: `{setting}` was reached"),
    }
}

#[cfg(test)]
mod tests {
    use mintmark_runtime::testing::CapturedLog;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn requests_that_were_shed_during_an_outage_are_not_an_overload() {
        let (metrics, mut monitor) = (Metrics::default(), LimitMonitor::default());
        for (has_contact, reported) in [(true, 1), (false, 0), (true, 0)] {
            monitor.record_contact(has_contact);
            metrics.count_limit_hit(RequestLimit::QueueWait);
            assert_eq!(monitor.check(&metrics).len(), reported);
        }
        tokio::time::sleep(BACKLOG_PERIOD).await;
        assert_eq!(monitor.check(&metrics), []);
        metrics.count_limit_hit(RequestLimit::QueueWait);
        assert!(monitor.check(&metrics)[0].what.contains("shed 1 request "));
    }

    #[tokio::test(start_paused = true)]
    async fn a_limit_is_logged_once_a_minute_and_reported_until_a_minute_has_passed() {
        let (log, _guard) = CapturedLog::start();
        let (metrics, mut monitor) = (Metrics::default(), LimitMonitor::default());
        assert_eq!(monitor.check(&metrics), []);
        let mut troubles = Vec::new();
        for _ in 0..45 {
            metrics.count_limit_hit(RequestLimit::QueueWait);
            troubles = monitor.check(&metrics);
            tokio::time::sleep(Duration::from_secs(2)).await;
        }
        let expected = Trouble {
            id: OVERLOAD.to_owned(),
            what: "overloaded: shed 45 requests (see `limits.queue_wait`)".to_owned(),
        };
        assert_eq!(troubles, [expected]);
        assert_eq!(monitor.check(&metrics), troubles);
        tokio::time::sleep(REPORT_PERIOD).await;
        assert_eq!(monitor.check(&metrics), []);
        assert_eq!(log.count(&["limits.queue_wait"]), 2, "{}", log.text());
    }
}
