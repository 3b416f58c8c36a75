//! All of the server's metrics and their names.
//!
//! Metric names include the unit, and counters are exported with a `_total` suffix. Labels never contain SPIFFE IDs or
//! other caller-controlled values.

mod cpu;
mod external_keys;
mod issuance;
mod links;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use mintmark_access::Action;
use mintmark_audit::archive::ArchiveMetrics;
use mintmark_audit::detection::DetectionMetrics;
use mintmark_audit::sink::SinkMetrics;
use mintmark_backup::schedule::BackupMetrics;
use mintmark_consensus::{ClockState, LinkStatistics};
use mintmark_fanout::FanoutMetrics;
use mintmark_kubernetes::publication::PublicationMetrics;
use mintmark_proto::issuance::{IssuanceBlocker, IssuanceBlockers};
use mintmark_runtime::disk::DiskSpace;
use mintmark_runtime::grpc::ListenerMetrics;
use mintmark_runtime::metrics::Metrics as Registry;
use mintmark_runtime::metrics::svids::SvidMetrics;
use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::info::Info;

use self::cpu::CpuMetrics;
use self::external_keys::ExternalKeyMetrics;
use self::issuance::IssuanceMetrics;
use self::links::LinkMetrics;
use crate::request_limits::RequestLimit;

/// Prefix of every name.
pub const METRIC_PREFIX: &str = "mintmark";

/// `kind` and `result` of a signature.
#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct SigningLabels {
    kind: &'static str,
    result: &'static str,
}

/// `method` and `result` of an attestation.
#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct AttestationLabels {
    method: &'static str,
    result: &'static str,
}

/// The action that was denied.
#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct RefusalLabels {
    action: &'static str,
}

/// The configuration key of a limit.
#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct LimitLabels {
    limit: &'static str,
}

/// Labels for the authority expiry metric: kind and state.
#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct ExpiryLabels {
    authority: &'static str,
    state: &'static str,
}

/// The kind of authority that is due for rotation.
#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct RotationLabels {
    authority: &'static str,
}

/// An incident and one of its notification duties.
#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct DutyLabels {
    incident: u64,
    duty: &'static str,
}

/// The server's metrics. Clones share the same values.
#[derive(Debug, Clone)]
pub struct Metrics {
    registry: Registry,
    /// Outcomes of SVID requests.
    pub svids: SvidMetrics,
    signing_requests: Family<SigningLabels, Counter>,
    issued_svids: Family<SigningLabels, Counter>,
    rejected_requests: Family<RefusalLabels, Counter>,
    limit_hits: Family<LimitLabels, Counter>,
    agent_attestations: Family<AttestationLabels, Counter>,
    entries: Gauge,
    attested_agents: Gauge,
    streaming_agents: Gauge,
    expected_agents: Gauge,
    departed_agents: Gauge,
    push_streams: Gauge,
    /// Work done for push streams.
    pub fanout: FanoutMetrics,
    ca_expiry: Family<ExpiryLabels, Gauge>,
    ca_rotation_due: Family<RotationLabels, Gauge>,
    svid_expiry: Gauge,
    bundle_sequence: Gauge<u64, AtomicU64>,
    federated_bundles: Gauge,
    federated_bundles_failing: Gauge,
    quorum_answers: Gauge,
    raft_is_leader: Gauge,
    raft_term: Gauge<u64, AtomicU64>,
    raft_applied_index: Gauge<u64, AtomicU64>,
    raft_last_log_index: Gauge<u64, AtomicU64>,
    raft_leader_changes: Counter,
    issuance: IssuanceMetrics,
    links: LinkMetrics,
    pub cpu: CpuMetrics,
    pub external_keys: ExternalKeyMetrics,
    clock_offset: Gauge<f64, AtomicU64>,
    clock_good: Gauge,
    cluster_time_ahead: Gauge<f64, AtomicU64>,
    differing_members: Gauge,
    servers_in_other_epochs: Gauge,
    audit_leaves: Gauge<u64, AtomicU64>,
    audit_checkpoint: Gauge,
    audit_bytes: Gauge<u64, AtomicU64>,
    audit_disk_full: Gauge,
    backup: Gauge,
    pub scheduled_backups: BackupMetrics,
    incident_deadlines: Family<DutyLabels, Gauge>,
    grant_review_due: Gauge,
    secret_rotation_due: Gauge,
    held: Gauge,
    unconfirmed_emergencies: Gauge,
    witness_quorum_age: Gauge<u64, AtomicU64>,
    witness_quorum_late: Gauge,
    data_free: Gauge<u64, AtomicU64>,
    data_size: Gauge<u64, AtomicU64>,
    sealed: Gauge,
    last_leader: Arc<AtomicU64>,
    /// Per audit sink.
    pub audit_sinks: SinkMetrics,
    pub audit_archive: ArchiveMetrics,
    /// For the audit log's detection rules.
    pub detection: DetectionMetrics,
    /// Per trust bundle publisher.
    pub publication: PublicationMetrics,
    pub api_listener: ListenerMetrics,
    pub admin_listener: ListenerMetrics,
}

/// A consistent set of gauge values.
#[derive(Debug, Clone, Default)]
pub struct GaugeReadings {
    pub entries: usize,
    pub attested_agents: usize,
    /// Agents that are expected to hold a push stream.
    pub streaming_agents: usize,
    /// Streaming agents that have not departed.
    pub expected_agents: usize,
    pub departed_agents: usize,
    /// Open push streams on this server.
    pub push_streams: usize,
    /// Kind, state and expiry (Unix seconds) of each authority in the bundle.
    pub authority_expiries: Vec<(&'static str, &'static str, i64)>,
    /// Kind and latest rotation time (Unix seconds) of each active authority.
    pub rotation_deadlines: Vec<(&'static str, i64)>,
    /// Sequence number of the bundle.
    pub bundle_sequence: u64,
    /// Bundles of other trust domains.
    pub federated_bundles: usize,
    /// Trust domains whose last bundle fetch failed.
    pub federated_bundles_failing: usize,
    pub is_leader: bool,
    /// The leader's node ID, or 0 if unknown.
    pub leader_id: u64,
    pub term: u64,
    /// Last applied log entry.
    pub applied_index: u64,
    /// Last log entry.
    pub last_log_index: u64,
    pub links: LinkStatistics,
    /// Number of leaves in the audit log.
    pub audit_leaves: u64,
    /// Size of the audit log on disk.
    pub audit_bytes: u64,
    /// When the audit log is expected to fill the disk, in Unix seconds, or 0 without a forecast.
    pub audit_disk_full_at: i64,
    /// When the last checkpoint was signed, in Unix seconds.
    pub checkpoint_signed_at: i64,
    /// When the last backup was made, in Unix seconds.
    pub backed_up_at: i64,
    /// Deadlines of open incidents, in Unix seconds: incident, duty, deadline.
    pub incident_deadlines: Vec<(u64, &'static str, i64)>,
    /// Time at which the next grant lapses unless reviewed, in Unix seconds, or 0 if there is no such grant.
    pub grant_review_due: i64,
    /// Time at which the next secret is due for rotation, in Unix seconds, or 0 if no secret has a rotation period.
    pub secret_rotation_due: i64,
    /// Whether issuance is on hold until an operator confirms a restore.
    pub is_issuance_held: bool,
    /// Unapproved critical actions that have not been confirmed yet.
    pub unconfirmed_emergencies: usize,
    /// Time since a quorum of witnesses cosigned the audit log, or 0 if no witness quorum is required.
    pub witness_quorum_age: Duration,
    /// Whether `witness_quorum_age` exceeds the cluster's limit.
    pub is_witness_quorum_late: bool,
    pub disk_space: DiskSpace,
    /// Whether the vault is sealed.
    pub is_vault_sealed: bool,
    pub clock_state: ClockState,
    /// How far the cluster's time is ahead of this server's clock.
    pub cluster_time_ahead: Duration,
    /// Number of members whose state has diverged from this server's.
    pub differing_members: usize,
    /// Servers of this cluster that run in another epoch.
    pub servers_in_other_epochs: usize,
}

impl Default for Metrics {
    fn default() -> Self {
        Self::new()
    }
}

impl Metrics {
    /// Creates all metrics in a new registry.
    #[must_use]
    pub fn new() -> Self {
        let metrics = Self {
            registry: Registry::new(METRIC_PREFIX),
            svids: SvidMetrics::default(),
            signing_requests: Family::default(),
            issued_svids: Family::default(),
            rejected_requests: Family::default(),
            limit_hits: Family::default(),
            agent_attestations: Family::default(),
            entries: Gauge::default(),
            attested_agents: Gauge::default(),
            streaming_agents: Gauge::default(),
            expected_agents: Gauge::default(),
            departed_agents: Gauge::default(),
            push_streams: Gauge::default(),
            fanout: FanoutMetrics::default(),
            ca_expiry: Family::default(),
            ca_rotation_due: Family::default(),
            svid_expiry: Gauge::default(),
            bundle_sequence: Gauge::default(),
            federated_bundles: Gauge::default(),
            federated_bundles_failing: Gauge::default(),
            quorum_answers: Gauge::default(),
            raft_is_leader: Gauge::default(),
            raft_term: Gauge::default(),
            raft_applied_index: Gauge::default(),
            raft_last_log_index: Gauge::default(),
            raft_leader_changes: Counter::default(),
            issuance: IssuanceMetrics::default(),
            links: LinkMetrics::default(),
            cpu: CpuMetrics::default(),
            external_keys: ExternalKeyMetrics::default(),
            clock_offset: Gauge::default(),
            clock_good: Gauge::default(),
            cluster_time_ahead: Gauge::default(),
            differing_members: Gauge::default(),
            servers_in_other_epochs: Gauge::default(),
            audit_leaves: Gauge::default(),
            audit_checkpoint: Gauge::default(),
            audit_bytes: Gauge::default(),
            audit_disk_full: Gauge::default(),
            backup: Gauge::default(),
            scheduled_backups: BackupMetrics::default(),
            incident_deadlines: Family::default(),
            grant_review_due: Gauge::default(),
            secret_rotation_due: Gauge::default(),
            held: Gauge::default(),
            unconfirmed_emergencies: Gauge::default(),
            witness_quorum_age: Gauge::default(),
            witness_quorum_late: Gauge::default(),
            data_free: Gauge::default(),
            data_size: Gauge::default(),
            audit_sinks: SinkMetrics::default(),
            audit_archive: ArchiveMetrics::default(),
            detection: DetectionMetrics::default(),
            publication: PublicationMetrics::default(),
            sealed: Gauge::default(),
            last_leader: Arc::default(),
            api_listener: ListenerMetrics::default(),
            admin_listener: ListenerMetrics::default(),
        };
        metrics.register_issuance();
        metrics.register_raft();
        metrics.register_agreement();
        metrics.register_compliance();
        metrics
    }

    fn register_compliance(&self) {
        self.registry.register(|registry| {
            let help = "Notification deadline of an incident, Unix seconds";
            let name = "incident_deadline_timestamp_seconds";
            registry.register(name, help, self.incident_deadlines.clone());
            let help = "When the next unconfirmed grant expires, Unix seconds; 0: none";
            let name = "grant_review_due_timestamp_seconds";
            registry.register(name, help, self.grant_review_due.clone());
            let help = "When the next secret is due for rotation, Unix seconds; 0: none has a rotation period";
            let name = "secret_rotation_due_timestamp_seconds";
            registry.register(name, help, self.secret_rotation_due.clone());
            self.detection.register(registry);
self.scheduled_backups.register(registry);
        });
    }

    fn register_issuance(&self) {
        self.registry.register(|registry| {
            let build = Info::new(vec![("version", env!("CARGO_PKG_VERSION"))]);
            registry.register("build", "The running version", build);
            self.svids.register(registry);
            self.issuance.register(registry);
            let help =
                "Deprecated: use mintmark_svids_issued_total and mintmark_svids_refused_total";
            registry.register("signing_requests", help, self.signing_requests.clone());
            let help = "Deprecated: use mintmark_svids_issued_total";
            registry.register("issued_svids", help, self.issued_svids.clone());
            let help = "Requests that were denied";
            registry.register("rejected_requests", help, self.rejected_requests.clone());
            let help = "Requests that were rate-limited or shed, by the setting of the limit";
            registry.register("limit_hits", help, self.limit_hits.clone());
            let help = "Agent attestations and resumptions";
            registry.register("agent_attestations", help, self.agent_attestations.clone());
            registry.register("entries", "Registration entries", self.entries.clone());
            registry.register(
                "attested_agents",
                "Attested agents that are not banned",
                self.attested_agents.clone(),
            );
            let help = "Attested agents that are expected to keep a stream open to a server";
            registry.register("streaming_agents", help, self.streaming_agents.clone());
            let help = "Streaming agents that have not departed";
            registry.register("expected_agents", help, self.expected_agents.clone());
            let help = "Attested agents that are not banned and whose SVID has expired";
            registry.register("departed_agents", help, self.departed_agents.clone());
            let help = "Push streams open on this server";
            registry.register("agent_push_streams", help, self.push_streams.clone());
            self.fanout.register(registry);
            let help = "Expiry of each authority in the bundle, Unix seconds";
            registry.register("ca_expiry_timestamp_seconds", help, self.ca_expiry.clone());
            let help = "Rotation deadline of each active authority, Unix seconds";
            let name = "ca_rotation_due_timestamp_seconds";
            registry.register(name, help, self.ca_rotation_due.clone());
            let help = "Expiry of this server's own SVID, Unix seconds";
            registry.register(
                "svid_expiry_timestamp_seconds",
                help,
                self.svid_expiry.clone(),
            );
            let help = "Sequence number of the trust bundle";
            registry.register("bundle_sequence", help, self.bundle_sequence.clone());
            let help = "Federated bundles that are available to workloads";
            registry.register("federated_bundles", help, self.federated_bundles.clone());
            let help = "Trust domains whose last bundle fetch failed";
            let name = "federated_bundles_failing";
            registry.register(name, help, self.federated_bundles_failing.clone());
            let help = "1 while the key-encryption key is missing";
            registry.register("vault_sealed", help, self.sealed.clone());
            self.external_keys.register(registry);
        });
    }

    fn register_raft(&self) {
        self.registry.register(|registry| {
            let help = "1 while this server can reach a quorum";
            registry.register("quorum_answers", help, self.quorum_answers.clone());
            let help = "1 on the leader";
            registry.register("raft_is_leader", help, self.raft_is_leader.clone());
            registry.register("raft_term", "Raft term", self.raft_term.clone());
            let help = "Index of the last Raft log entry that this server has applied";
            registry.register("raft_applied_index", help, self.raft_applied_index.clone());
            let help = "Index of this server's last Raft log entry";
            registry.register(
                "raft_last_log_index",
                help,
                self.raft_last_log_index.clone(),
            );
            let help = "Leader changes seen by this server";
            registry.register(
                "raft_leader_changes",
                help,
                self.raft_leader_changes.clone(),
            );
            self.links.register(registry);
            self.cpu.register(registry);
            let help = "Events in the audit log";
            registry.register("audit_leaves", help, self.audit_leaves.clone());
            let help = "Size of the audit log on this server's disk";
            registry.register("audit_log_bytes", help, self.audit_bytes.clone());
            let help =
                "When the audit log is expected to fill the disk, Unix seconds; 0: no forecast";
            let name = "audit_disk_full_timestamp_seconds";
            registry.register(name, help, self.audit_disk_full.clone());
            let help = "When the last checkpoint was signed, Unix seconds";
            let name = "audit_last_checkpoint_timestamp_seconds";
            registry.register(name, help, self.audit_checkpoint.clone());
            registry.register(
                "backup_last_timestamp_seconds",
                "When the last backup of the cluster was created, Unix seconds",
                self.backup.clone(),
            );
            registry.register(
                "issuing_held",
                "1 while issuance is paused until a restore is confirmed",
                self.held.clone(),
            );
            let help = "Emergency actions that have not been confirmed yet";
            registry.register(
                "unconfirmed_emergencies",
                help,
                self.unconfirmed_emergencies.clone(),
            );
            let help = "Seconds since a quorum of witnesses last covered the whole audit log";
            let name = "witness_quorum_age_seconds";
            registry.register(name, help, self.witness_quorum_age.clone());
            let help = "1 while the witnesses' cosignatures are overdue";
            registry.register(
                "witness_quorum_late",
                help,
                self.witness_quorum_late.clone(),
            );
            let help = "Free bytes of the file system that holds the data";
            registry.register("data_free_bytes", help, self.data_free.clone());
            let help = "Size of the file system that holds the data";
            registry.register("data_size_bytes", help, self.data_size.clone());
            self.audit_sinks.register(registry);
            self.audit_archive.register(registry);
            self.publication.register(registry);
            let api = registry.sub_registry_with_prefix("api");
            self.api_listener.register(api);
            let admin = registry.sub_registry_with_prefix("admin");
            self.admin_listener.register(admin);
        });
    }

    fn register_agreement(&self) {
        self.registry.register(|registry| {
            let help = "How far this server's clock is ahead of the voters' median";
            registry.register("clock_offset_seconds", help, self.clock_offset.clone());
            let help = "1 while this server's clock is in sync with the voters";
            registry.register("clock_good", help, self.clock_good.clone());
            let help = "How far the time of the last command is ahead of this server's clock";
            registry.register(
                "cluster_time_ahead_seconds",
                help,
                self.cluster_time_ahead.clone(),
            );
            let help = "Members whose replicated state differs from this server's";
            registry.register("differing_members", help, self.differing_members.clone());
            let help = "Servers that run as a separate cluster with the same identities";
            registry.register("split_servers", help, self.servers_in_other_epochs.clone());
        });
    }

    #[must_use]
    pub fn registry(&self) -> Registry {
        self.registry.clone()
    }

    /// Counts a signing request.
    pub fn count_issued(&self, kind: &'static str, was_signed: bool) {
        let result = if was_signed { "ok" } else { "error" };
        let labels = SigningLabels { kind, result };
        self.signing_requests.get_or_create(&labels).inc();
        if was_signed {
            self.issued_svids.get_or_create(&labels).inc();
        }
    }

    /// Counts an attestation or a resumption.
    pub fn count_attestation(&self, method: &'static str, accepted: bool) {
        let result = if accepted { "ok" } else { "error" };
        self.agent_attestations
            .get_or_create(&AttestationLabels { method, result })
            .inc();
    }

    /// Counts a request that was denied by policy.
    pub fn count_denied(&self, action: Action) {
        self.rejected_requests
            .get_or_create(&RefusalLabels {
                action: action.name(),
            })
            .inc();
    }

    /// Counts a request that was rate-limited or shed.
    pub fn count_limit_hit(&self, limit: RequestLimit) {
        let limit = limit.setting();
        self.limit_hits.get_or_create(&LimitLabels { limit }).inc();
    }

    /// Requests that this limit has rejected so far.
    #[must_use]
    pub fn limit_hits(&self, limit: RequestLimit) -> u64 {
        let limit = limit.setting();
        self.limit_hits.get_or_create(&LimitLabels { limit }).get()
    }

    /// Records why this server, and each member by node ID, cannot issue.
    pub fn set_issuance(&self, own: &IssuanceBlockers, members: &BTreeMap<u64, IssuanceBlockers>) {
        let lacks_quorum =
            own.contains(&IssuanceBlocker::NoQuorum) || own.contains(&IssuanceBlocker::DiskStalled);
        self.quorum_answers.set(i64::from(!lacks_quorum));
        self.issuance.set(own, members);
    }

    pub fn set_own_svid_expiry(&self, unix_seconds: i64) {
        self.svid_expiry.set(unix_seconds);
    }

    pub fn set_gauges(&self, readings: &GaugeReadings) {
        let number = |count: usize| i64::try_from(count).unwrap_or(i64::MAX);
        self.entries.set(number(readings.entries));
        self.attested_agents.set(number(readings.attested_agents));
        self.streaming_agents.set(number(readings.streaming_agents));
        self.expected_agents.set(number(readings.expected_agents));
        self.departed_agents.set(number(readings.departed_agents));
        self.push_streams.set(number(readings.push_streams));
        self.ca_expiry.clear();
        for (authority, state, end) in readings.authority_expiries.iter().copied() {
            self.ca_expiry
                .get_or_create(&ExpiryLabels { authority, state })
                .set(end);
        }
        self.ca_rotation_due.clear();
        for (authority, due) in readings.rotation_deadlines.iter().copied() {
            self.ca_rotation_due
                .get_or_create(&RotationLabels { authority })
                .set(due);
        }
        self.bundle_sequence.set(readings.bundle_sequence);
        self.federated_bundles
            .set(number(readings.federated_bundles));
        self.federated_bundles_failing
            .set(number(readings.federated_bundles_failing));
        self.raft_is_leader.set(i64::from(readings.is_leader));
        self.raft_term.set(readings.term);
        self.links.set(&readings.links);
        self.raft_applied_index.set(readings.applied_index);
        self.raft_last_log_index.set(readings.last_log_index);
        self.audit_leaves.set(readings.audit_leaves);
        self.audit_bytes.set(readings.audit_bytes);
        self.audit_disk_full.set(readings.audit_disk_full_at);
        self.audit_checkpoint.set(readings.checkpoint_signed_at);
        self.backup.set(readings.backed_up_at);
        self.incident_deadlines.clear();
        for (incident, duty, deadline) in readings.incident_deadlines.iter().copied() {
            let labels = DutyLabels { incident, duty };
            self.incident_deadlines.get_or_create(&labels).set(deadline);
        }
        self.grant_review_due.set(readings.grant_review_due);
        self.secret_rotation_due.set(readings.secret_rotation_due);
        self.held.set(readings.is_issuance_held.into());
        let unconfirmed = i64::try_from(readings.unconfirmed_emergencies);
        self.unconfirmed_emergencies
            .set(unconfirmed.unwrap_or(i64::MAX));
        let age = readings.witness_quorum_age.as_secs();
        self.witness_quorum_age.set(age);
        self.witness_quorum_late
            .set(readings.is_witness_quorum_late.into());
        self.data_free.set(readings.disk_space.free_bytes);
        self.data_size.set(readings.disk_space.total_bytes);
        self.sealed.set(i64::from(readings.is_vault_sealed));
        if let ClockState::Good(offset) | ClockState::Skewed(offset) = readings.clock_state {
            self.clock_offset.set(offset.as_secs_f64());
        }
        self.clock_good
            .set(i64::from(readings.clock_state.is_good()));
        let ahead = readings.cluster_time_ahead.as_secs_f64();
        self.cluster_time_ahead.set(ahead);
        self.differing_members
            .set(number(readings.differing_members));
        self.servers_in_other_epochs
            .set(number(readings.servers_in_other_epochs));
        let before = self.last_leader.swap(readings.leader_id, Ordering::Relaxed);
        if readings.leader_id != 0 && readings.leader_id != before {
            self.raft_leader_changes.inc();
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests")]

    use mintmark_consensus::ClockOffset;

    use super::*;

    #[test]
    fn counters_and_gauges_are_exported() {
        let metrics = Metrics::new();
        metrics.count_issued("x509", true);
        metrics.count_issued("x509", false);
        metrics.count_attestation("join_token", true);
        metrics.count_denied(Action::BanAgent);
        let authorities = vec![("x509", "active", 1_800_000_000)];
        let readings = GaugeReadings {
            entries: 7,
            leader_id: 1,
            authority_expiries: authorities,
            rotation_deadlines: vec![("x509", 1_700_000_000)],
            disk_space: DiskSpace {
                free_bytes: 5,
                total_bytes: 9,
                device: 0,
            },
            clock_state: ClockState::Skewed(ClockOffset(-7_250)),
            differing_members: 1,
            servers_in_other_epochs: 2,
            incident_deadlines: vec![(3, "gdpr", 1_800_000_001)],
            secret_rotation_due: 1_800_000_002,
            ..GaugeReadings::default()
        };
        metrics.set_gauges(&readings);
        metrics.set_gauges(&readings);
        let text = metrics.registry().open_metrics_text().unwrap();
        for line in [
            "mintmark_signing_requests_total{kind=\"x509\",result=\"ok\"} 1",
            "mintmark_signing_requests_total{kind=\"x509\",result=\"error\"} 1",
            "mintmark_issued_svids_total{kind=\"x509\",result=\"ok\"} 1",
            "mintmark_agent_attestations_total{method=\"join_token\",result=\"ok\"} 1",
            "mintmark_rejected_requests_total{action=\"agent.BanAgent\"} 1",
            "mintmark_ca_expiry_timestamp_seconds{authority=\"x509\",state=\"active\"} 1800000000",
            "mintmark_ca_rotation_due_timestamp_seconds{authority=\"x509\"} 1700000000",
            "mintmark_data_free_bytes 5",
            "mintmark_incident_deadline_timestamp_seconds{incident=\"3\",duty=\"gdpr\"} 1800000001",
            "mintmark_secret_rotation_due_timestamp_seconds 1800000002",
            "mintmark_data_size_bytes 9",
            "mintmark_entries 7",
            "mintmark_clock_offset_seconds -7.25",
            "mintmark_clock_good 0",
            "mintmark_differing_members 1",
            "mintmark_split_servers 2",
            "mintmark_raft_leader_changes_total 1",
        ] {
            assert!(
                text.lines().any(|shown| shown == line),
                "{line} is not in\n{text}"
            );
        }
    }
}
