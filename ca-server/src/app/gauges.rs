//! Samples the values of the server's gauges.

use std::path::PathBuf;
use std::time::Duration;

use ca_server_api::cluster::witnesses;
use ca_server_api::health::OtherEpochs;
use ca_server_api::metrics::{GaugeReadings, Metrics};
use mintmark_audit::AuditLog;
use mintmark_consensus::{Consensus, RaftRole};
use mintmark_fanout::PushStreams;
use mintmark_governance::workload_secret::WorkloadSecret;
use mintmark_identity::clock::Timestamp;
use mintmark_proto::mintmark::state::v1::{Authority, AuthorityState};
use mintmark_queries::rotation::{ROTATED_KINDS, replacement_deadline};
use mintmark_runtime::disk::Disk;
use mintmark_runtime::host::Host;
use mintmark_runtime::task::periodic::{LoopWaker, PeriodicSchedule};
use mintmark_signer::SealStatus;
use mintmark_signer::authority::rotation::AuthorityRotation;
use mintmark_state::{FederatedTrustDomain, authority_kind_name};
use tokio_util::sync::CancellationToken;

use crate::disk_sampler::DiskSampler;
use crate::health::audit_disk_full_at;

const SAMPLE_INTERVAL: Duration = Duration::from_secs(2);

/// The job that updates the gauges.
#[derive(Clone)]
pub struct GaugeSampler {
    pub host: Host,
    pub consensus: Consensus,
    pub audit: AuditLog,
    pub seal: SealStatus,
    pub rotation: AuthorityRotation,
    pub push_streams: PushStreams,
    pub other_epochs: OtherEpochs,
    pub metrics: Metrics,
    /// The directory whose free space is reported.
    pub data_dir: PathBuf,
}

impl GaugeSampler {
    /// Updates the gauges until `stop` is cancelled.
    pub async fn run(self, stop: CancellationToken) {
        let mut schedule = PeriodicSchedule::new(SAMPLE_INTERVAL, LoopWaker::new(), stop);
        let mut sampler = DiskSampler::default();
        while schedule.next().await {
            let (path, usage) = (self.data_dir.clone(), self.audit.disk_usage());
            let read =
                move |disk: &dyn Disk| (disk.space(&path).unwrap_or_default(), usage.total_bytes());
            let (disk_space, audit_bytes) = sampler.sample(&self.host.disk, read).await;
            self.metrics.set_gauges(&GaugeReadings {
                disk_space,
                audit_bytes,
                audit_disk_full_at: audit_disk_full_at(&self.consensus, self.host.clock.now()),
                ..self.readings()
            });
            let archive = &self.metrics.audit_archive;
            archive.update(&self.audit, &self.consensus);
            let external_keys = &self.metrics.external_keys;
            external_keys.set_kek(&self.seal.kek_health());
            external_keys.set_upstream(&self.rotation.upstream_status());
        }
    }

    fn readings(&self) -> GaugeReadings {
        let raft = self.consensus.watch_status().borrow().clone();
        let mut readings = GaugeReadings {
            push_streams: self.push_streams.open_stream_count(),
            is_leader: raft.role == RaftRole::Leader,
            leader_id: raft.leader.unwrap_or_default(),
            term: raft.term,
            applied_index: raft.applied_log_index.unwrap_or_default(),
            last_log_index: raft.last_log_index.unwrap_or_default(),
            is_vault_sealed: self.seal.is_sealed(),
            clock_state: self.consensus.check_clock(),
            links: self.consensus.link_statistics(),
            differing_members: self.consensus.diverged_member_count(),
            servers_in_other_epochs: self.other_epochs.servers().len(),
            ..GaugeReadings::default()
        };
        let now = self.host.clock.now();
        self.consensus.read(|state| {
            readings.cluster_time_ahead = state.last_command_time().since(now);
            readings.entries = state.entry_count();
            let (present, departed) = (state.present_agent_count(), state.departed_agent_count());
            readings.attested_agents = present.all.saturating_add(departed.all);
            readings.departed_agents = departed.all;
            readings.expected_agents = present.streaming;
            readings.streaming_agents = state.streaming_agent_count();
            readings.bundle_sequence = state.bundle_sequence();
            let others = || state.federated_domains();
            readings.federated_bundles = others().filter(|one| one.bundle().is_some()).count();
            let is_failing = |one: &&FederatedTrustDomain| one.record().failing_since_ms > 0;
            readings.federated_bundles_failing = others().filter(is_failing).count();
            readings.audit_leaves = state.audit_size();
            let signed_at = state
                .latest_checkpoint()
                .map_or(0, |last| last.signed_at_ms);
            readings.checkpoint_signed_at = Timestamp::from_unix_millis(signed_at).unix_secs();
            readings.backed_up_at = state.last_backup_time().map_or(0, Timestamp::unix_secs);
            let duties = state.pending_notification_duties();
            readings.incident_deadlines = duties
                .map(|(incident, duty, due)| (incident, duty.name(), due.unix_secs()))
                .collect();
            let live = state.grants().filter(|grant| grant.is_live(now));
            let next_review = live.filter_map(|grant| grant.review_by).min();
            readings.grant_review_due = next_review.map_or(0, Timestamp::unix_secs);
            let next_rotation = state
                .secrets()
                .filter_map(WorkloadSecret::rotation_due_at)
                .min();
            readings.secret_rotation_due = next_rotation.map_or(0, Timestamp::unix_secs);
            readings.is_issuance_held = state.issuance_hold().is_some();
            readings.unconfirmed_emergencies = state.unconfirmed_and_overdue_emergencies().0;
            if let Some(witnesses) = witnesses::witness_status(state, now) {
                readings.witness_quorum_age = Duration::from_secs(witnesses.missing_seconds);
                readings.is_witness_quorum_late = witnesses.is_late;
            }
            readings.authority_expiries = state.all_authorities().filter_map(expiry).collect();
            let active = ROTATED_KINDS
                .into_iter()
                .filter_map(|k| state.active_authority(k));
            readings.rotation_deadlines = active
                .map(|one| {
                    (
                        authority_kind_name(one.kind()),
                        replacement_deadline(one).unix_secs(),
                    )
                })
                .collect();
        });
        readings
    }
}

fn expiry(authority: &Authority) -> Option<(&'static str, &'static str, i64)> {
    let state = match authority.state() {
        AuthorityState::Published => "published",
        AuthorityState::Active => "active",
        AuthorityState::Old => "old",
        _ => return None,
    };
    let end = Timestamp::from_unix_millis(authority.not_after_ms).unix_secs();
    Some((authority_kind_name(authority.kind()), state, end))
}
