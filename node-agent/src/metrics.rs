//! Defines all of the agent's metrics and their names. Labels never contain workload-controlled values.

use mintmark_runtime::metrics::svids::SvidMetrics;
use prometheus_client::{
    metrics::{counter::Counter, gauge::Gauge},
    registry::Registry,
};

pub const METRIC_PREFIX: &str = "mintmark_agent";

#[derive(Clone, Debug, Default)]
pub struct Metrics {
    /// Entries that this agent may serve.
    pub entries: Gauge,
    /// X.509-SVIDs in the cache.
    pub x509_svids: Gauge,
    /// JWT-SVIDs in the cache.
    pub jwt_svids: Gauge,
    /// Streams that workloads have open.
    pub streams: Gauge,
    /// Streams that brokers have open.
    pub broker_streams: Gauge,
    /// Outcomes of SVID requests to servers.
    pub svids: SvidMetrics,
    /// Whether the stream to a server is open.
    pub connected: Gauge,
    /// Whether that server has a quorum.
    pub quorum_reachable: Gauge,
    /// Expiry of the agent's own SVID, in Unix seconds.
    pub agent_svid_expiry: Gauge,
    /// Earliest expiry of a workload SVID, in Unix seconds, or 0 if there is none.
    pub next_svid_expiry: Gauge,
    /// Time of the last update, in Unix seconds.
    pub last_update: Gauge,
    /// Messages sent to streams.
    pub stream_messages_sent: Counter,
    /// X.509-SVIDs received from servers.
    pub x509_svids_issued: Counter,
    /// Requests for X.509-SVIDs that failed.
    pub issue_failures: Counter,
    /// Callers that could not be attested.
    pub attestations_failed: Counter,
    /// Callers without an identity.
    pub callers_denied: Counter,
    /// Requests of brokers.
    pub broker_requests: Counter,
    /// Rejected broker requests, including those from non-brokers.
    pub broker_requests_refused: Counter,
    /// Updates that were refused.
    pub updates_refused: Counter,
    /// Failovers to another server.
    pub failovers: Counter,
    /// Hedged requests sent because a server had not responded yet.
    pub hedged_calls: Counter,
    /// Secrets that Envoy refused.
    pub sds_nacks: Counter,
    /// SVIDs whose inclusion in the audit log was verified.
    pub svids_found_in_audit_log: Counter,
    /// SVIDs found to be missing from the audit log.
    pub svids_missing_from_audit_log: Counter,
}

impl Metrics {
    pub fn register(&self, agent: &mut Registry) {
        self.svids.register(agent);
        for (name, help, gauge) in [
            (
                "entries",
                "Entries that this agent is authorized to serve",
                &self.entries,
            ),
            ("x509_svids", "X.509-SVIDs in the cache", &self.x509_svids),
            ("jwt_svids", "JWT-SVIDs in the cache", &self.jwt_svids),
            ("streams", "Open workload streams", &self.streams),
            (
                "broker_streams",
                "Open broker streams",
                &self.broker_streams,
            ),
            (
                "connected",
                "Whether the stream to a server is open",
                &self.connected,
            ),
            (
                "quorum_answers",
                "Whether the connected server can reach a quorum",
                &self.quorum_reachable,
            ),
            (
                "svid_expiry_timestamp_seconds",
                "Expiry time of the agent's own SVID",
                &self.agent_svid_expiry,
            ),
            (
                "next_workload_svid_expiry_timestamp_seconds",
                "Earliest expiry time of the workload SVIDs",
                &self.next_svid_expiry,
            ),
            (
                "last_update_timestamp_seconds",
                "Time of the last update received",
                &self.last_update,
            ),
        ] {
            agent.register(name, help, gauge.clone());
        }
        self.register_counters(agent);
    }

    fn register_counters(&self, agent: &mut Registry) {
        for (name, help, counter) in [
            (
                "pushes",
                "Messages sent to streams",
                &self.stream_messages_sent,
            ),
            (
                "issued",
                "Deprecated: use mintmark_agent_svids_issued_total",
                &self.x509_svids_issued,
            ),
            (
                "issue_failures",
                "Deprecated: use mintmark_agent_svids_refused_total",
                &self.issue_failures,
            ),
            (
                "attestations_failed",
                "Callers that failed attestation",
                &self.attestations_failed,
            ),
            (
                "denied",
                "Callers without an identity",
                &self.callers_denied,
            ),
            (
                "broker_requests",
                "Broker requests for workload identities",
                &self.broker_requests,
            ),
            (
                "broker_requests_refused",
                "Requests rejected on the broker socket",
                &self.broker_requests_refused,
            ),
            ("updates_refused", "Rejected updates", &self.updates_refused),
            ("failovers", "Failovers to another server", &self.failovers),
            (
                "asked_too",
                "Hedged requests sent because another server had not responded yet",
                &self.hedged_calls,
            ),
            (
                "svids_in_log",
                "SVIDs verified to be in the audit log",
                &self.svids_found_in_audit_log,
            ),
            (
                "svids_outside_log",
                "SVIDs issued to this agent that are missing from the audit log",
                &self.svids_missing_from_audit_log,
            ),
            ("sds_nacks", "Secrets rejected by Envoy", &self.sds_nacks),
        ] {
            agent.register(name, help, counter.clone());
        }
    }
}
