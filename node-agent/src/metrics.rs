//! All of the agent's metrics and their names. No label has a value that a workload could choose.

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
                "Entries that this agent may serve",
                &self.entries,
            ),
            ("x509_svids", "X.509-SVIDs in the cache", &self.x509_svids),
            ("jwt_svids", "JWT-SVIDs in the cache", &self.jwt_svids),
            ("streams", "Streams that workloads have open", &self.streams),
            (
                "broker_streams",
                "Streams that brokers have open",
                &self.broker_streams,
            ),
            (
                "connected",
                "Whether the stream to a server is open",
                &self.connected,
            ),
            (
                "quorum_answers",
                "Whether that server hears from a quorum of the servers",
                &self.quorum_reachable,
            ),
            (
                "svid_expiry_timestamp_seconds",
                "When the agent's own SVID ends",
                &self.agent_svid_expiry,
            ),
            (
                "next_workload_svid_expiry_timestamp_seconds",
                "When the next workload SVID ends",
                &self.next_svid_expiry,
            ),
            (
                "last_update_timestamp_seconds",
                "When the last update came",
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
                "Old: use mintmark_agent_svids_issued_total",
                &self.x509_svids_issued,
            ),
            (
                "issue_failures",
                "Old: use mintmark_agent_svids_refused_total",
                &self.issue_failures,
            ),
            (
                "attestations_failed",
                "Callers not attested",
                &self.attestations_failed,
            ),
            (
                "denied",
                "Callers without an identity",
                &self.callers_denied,
            ),
            (
                "broker_requests",
                "Requests of brokers for identities of workloads",
                &self.broker_requests,
            ),
            (
                "broker_requests_refused",
                "Requests refused on the brokers' socket",
                &self.broker_requests_refused,
            ),
            (
                "updates_refused",
                "Updates that were refused",
                &self.updates_refused,
            ),
            (
                "failovers",
                "Times the agent turned to another server",
                &self.failovers,
            ),
            (
                "asked_too",
                "Times a server was asked because another had not answered yet",
                &self.hedged_calls,
            ),
            (
                "svids_in_log",
                "SVIDs that were looked up in the audit log, and are there",
                &self.svids_found_in_audit_log,
            ),
            (
                "svids_outside_log",
                "SVIDs that servers issued to this agent outside the audit log",
                &self.svids_missing_from_audit_log,
            ),
            ("sds_nacks", "Secrets that Envoy refused", &self.sds_nacks),
        ] {
            agent.register(name, help, counter.clone());
        }
    }
}
