//! Metrics for SVID requests, shared by the issuing and the requesting side.
//!
//! Label values are fixed strings or error codes.

use std::time::Duration;

use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::histogram::Histogram;
use prometheus_client::registry::Registry;

/// Bucket bounds in seconds, ranging from a round trip between nearby servers up to a client timeout.
const BUCKETS: [f64; 12] = [
    0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 5.0, 30.0,
];

/// The kind of an SVID.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SvidKind {
    /// X.509-SVIDs.
    X509,
    /// JWT-SVIDs.
    Jwt,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct KindLabel {
    kind: &'static str,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct RefusalLabels {
    kind: &'static str,
    reason: String,
}

/// Counters and latencies of SVID requests. Clones share their values.
#[derive(Clone, Debug)]
pub struct SvidMetrics {
    issued: Family<KindLabel, Counter>,
    refused: Family<RefusalLabels, Counter>,
    seconds: Family<KindLabel, Histogram>,
}

impl Default for SvidMetrics {
    fn default() -> Self {
        Self {
            issued: Family::default(),
            refused: Family::default(),
            seconds: Family::new_with_constructor(|| Histogram::new(BUCKETS)),
        }
    }
}

impl SvidMetrics {
    /// Registers the metrics.
    pub fn register(&self, registry: &mut Registry) {
        registry.register("svids_issued", "SVIDs issued", self.issued.clone());
        let help = "SVIDs requested but not issued, by error code";
        registry.register("svids_refused", help, self.refused.clone());
        let help = "Latency of requests that issued at least one SVID";
        registry.register("svid_issuing_seconds", help, self.seconds.clone());
    }

    /// Records one request. `refusal_reasons` has one element per SVID: `None` if it was issued, otherwise the reason.
    pub fn record_request(
        &self,
        kind: SvidKind,
        duration: Duration,
        refusal_reasons: impl IntoIterator<Item = Option<String>>,
    ) {
        let kind = match kind {
            SvidKind::X509 => "x509",
            SvidKind::Jwt => "jwt",
        };
        let mut issued = 0_u64;
        for refused in refusal_reasons {
            match refused {
                None => issued = issued.saturating_add(1),
                Some(reason) => {
                    let refusal = RefusalLabels { kind, reason };
                    self.refused.get_or_create(&refusal).inc();
                }
            }
        }
        if issued > 0 {
            let kind = KindLabel { kind };
            self.issued.get_or_create(&kind).inc_by(issued);
            self.seconds
                .get_or_create(&kind)
                .observe(duration.as_secs_f64());
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests")]

    use super::*;
    use crate::metrics::Metrics;

    #[test]
    fn one_request_counts_each_svid_and_its_time_once() {
        let (metrics, svids) = (Metrics::new("m"), SvidMetrics::default());
        metrics.register(|registry| svids.register(registry));
        let took = Duration::from_millis(3);
        let outcomes = [None, Some("MM-1212".to_owned()), None];
        svids.record_request(SvidKind::X509, took, outcomes);
        svids.record_request(SvidKind::Jwt, took, [Some("MM-1303".to_owned())]);
        let text = metrics.prometheus_text().unwrap();
        for line in [
            "m_svids_issued_total{kind=\"x509\"} 2",
            "m_svids_refused_total{kind=\"x509\",reason=\"MM-1212\"} 1",
            "m_svids_refused_total{kind=\"jwt\",reason=\"MM-1303\"} 1",
            "m_svid_issuing_seconds_bucket{le=\"0.0025\",kind=\"x509\"} 0",
            "m_svid_issuing_seconds_bucket{le=\"0.005\",kind=\"x509\"} 1",
            "m_svid_issuing_seconds_count{kind=\"x509\"} 1",
        ] {
            assert!(text.lines().any(|shown| shown == line), "{line}\n{text}");
        }
        assert!(!text.contains("seconds_count{kind=\"jwt\"}"), "{text}");
    }
}
