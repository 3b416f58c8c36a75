//! Small reconciliation jobs: unsealing, the server's own record, readiness and gauges. Each periodically compares the
//! actual state with the desired one.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use mintmark_consensus::RaftRole;
use mintmark_identity::clock::Timestamp;
use mintmark_identity::workload_secret::WorkloadSecret;
use mintmark_proto::mintmark::raft::v1::{Actor, AdmitServer, RecordSvidPrefix, command};
use mintmark_proto::mintmark::state::v1::{Authority, AuthorityState, Server};
use mintmark_runtime::boot_instant::BootInstant;
use mintmark_runtime::error_text::describe_with_causes;
use mintmark_runtime::readiness::{PendingCondition, Readiness};
use mintmark_runtime::task::periodic::{LoopWaker, PeriodicSchedule};
use mintmark_vault::kek::KekError;
use tokio::sync::mpsc;

use crate::authority::rotation::plan::{ROTATED_KINDS, replacement_deadline};
use crate::cluster::settings::ConfigDrift;
use crate::cluster::witnesses;
use crate::config::Config;
use crate::metrics::GaugeReadings;
use crate::request::check_accepted;
use crate::server_context::ServerContext;
use crate::state::{
    DEFAULT_SVID_PREFIX, FORMAT_GUARDS, FederatedTrustDomain, ISSUANCE_CLOCK_SKEW_MAX, State,
    authority_kind_name,
};

const CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// How long a server stays ready without contact with a quorum.
const QUORUM_SILENCE_MAX: Duration = Duration::from_secs(5);

fn schedule(context: &ServerContext, period: Duration) -> PeriodicSchedule {
    PeriodicSchedule::new(period, LoopWaker::new(), context.tasks.cancellation_token())
}

/// Polls for a missing KEK and unseals the vault when it appears. A wrong KEK is sent to `fatal_errors`.
pub async fn unseal_when_kek_appears(context: ServerContext, fatal_errors: mpsc::Sender<KekError>) {
    let vault = context.keyring.vault();
    if !vault.is_sealed() {
        return;
    }
    tracing::warn!(
        "this server is sealed: its key-encryption key is absent; it replicates and does not issue. Put the key where \
         `kek` in its configuration says; no restart is needed unless systemd hands the key over"
    );
    let mut schedule = schedule(&context, CHECK_INTERVAL);
    while schedule.next().await {
        match vault.try_unseal(context.host.disk.as_ref()) {
            Ok(false) => {}
            Ok(true) => {
                tracing::info!("the key-encryption key is there: this server is unsealed");
                context.rotation.run_now();
                return;
            }
            // A partly written file must not stop the server, but a wrong key does.
            Err(error @ KekError::WrongKey { .. }) => {
                // The receiver is dropped only during shutdown.
                let _ = fatal_errors.send(error).await;
                return;
            }
            Err(error) => {
                tracing::warn!(error = %describe_with_causes(&error), "the KEK cannot be used yet")
            }
        }
    }
}

/// The record of this server in the cluster's list of servers.
#[derive(Debug, Clone)]
pub struct OwnServerRecord {
    pub name: String,
    pub peer_address: String,
    pub api_address: String,
}

impl OwnServerRecord {
    fn brought_up_to_date(&self, server: &Server) -> Option<Server> {
        let wanted = Server {
            name: self.name.clone(),
            peer_address: self.peer_address.clone(),
            api_address: self.api_address.clone(),
            ..server.clone()
        };
        (wanted != *server).then_some(wanted)
    }
}

/// Brings this server's record up to date: its addresses may have changed since it was admitted.
pub async fn update_server_record(context: ServerContext, record: OwnServerRecord) {
    let node_id = context.keyring.node_id();
    let mut schedule = schedule(&context, CHECK_INTERVAL);
    while schedule.next().await {
        let wanted = context.consensus.read(|state| {
            state
                .server(node_id)
                .and_then(|server| record.brought_up_to_date(server))
        });
        let Some(server) = wanted else { continue };
        let admit = AdmitServer {
            server: Some(server),
            ..AdmitServer::default()
        };
        propose_as_server(
            &context,
            command::Body::AdmitServer(admit),
            "the server's own record",
        )
        .await;
    }
}

/// Logs once where the configuration file differs from the cluster's settings, which the file does not change.
pub async fn log_config_drift(context: ServerContext, config: Arc<Config>) {
    let mut schedule = schedule(&context, CHECK_INTERVAL);
    while schedule.next().await {
        if context.consensus.read_index().await.is_err() {
            continue;
        }
        let Some(settings) = context.consensus.read(|state| state.settings().cloned()) else {
            continue;
        };
        if let Some(ConfigDrift {
            description: settings,
            fix_command: command,
        }) = ConfigDrift::between(&config, &settings)
        {
            tracing::warn!(
                settings,
                command,
                "the cluster's settings are not those of this server's file, and stay as they are; if the file is \
                 right, run the command"
            );
        }
        return;
    }
}

/// Records the prefix of the SVIDs with which this server attests nodes, so that the privilege model knows that they
/// lead to agents. Ends once the state has it.
pub async fn record_svid_prefix(context: ServerContext, configured: Option<String>) {
    let configured = configured.filter(|prefix| prefix != DEFAULT_SVID_PREFIX);
    let prefix = configured.unwrap_or_default();
    let node_id = context.keyring.node_id();
    let is_recorded = |state: &State| state.recorded_svid_prefix(node_id) == prefix;
    let mut schedule = schedule(&context, CHECK_INTERVAL);
    // A stale state can only keep an earlier prefix guarded until the next start.
    while !context.consensus.read(is_recorded) && schedule.next().await {
        if context.consensus.read(State::format_version) >= FORMAT_GUARDS {
            let prefix = prefix.clone();
            let body = command::Body::RecordSvidPrefix(RecordSvidPrefix { prefix });
            propose_as_server(&context, body, "the prefix of exchangeable SVIDs").await;
        }
    }
}

/// Proposes a change of this server's own. If it fails, whoever wants it tries again.
pub(super) async fn propose_as_server(
    context: &ServerContext,
    body: command::Body,
    description: &'static str,
) {
    let actor = Actor::server(context.keyring.node_id());
    match context.consensus.propose(body, actor, None).await {
        Ok(proposed) if check_accepted(&proposed.result).is_ok() => {}
        Ok(proposed) => tracing::warn!(
            what = description,
            detail = proposed.result.detail,
            "was not changed"
        ),
        Err(error) => tracing::debug!(what = description, %error, "is not changed yet"),
    }
}

/// The last known quorum age, and when it was observed. Kept here because consensus forgets the age at every election.
#[derive(Debug, Default)]
struct QuorumContact(Option<(BootInstant, Duration)>);

impl QuorumContact {
    /// Records the age reported by consensus. Returns true if the quorum has been unreachable for too long.
    fn is_lost(&mut self, now: BootInstant, age: Option<Duration>) -> bool {
        let known = self
            .0
            .map(|(then, age)| now.since(then).saturating_add(age));
        let age = known.into_iter().chain(age).min();
        self.0 = age.map(|age| (now, age));
        age.is_none_or(|age| age >= QUORUM_SILENCE_MAX)
    }
}

/// Marks the server as not ready while it has no quorum, including before the first contact.
pub async fn watch_quorum(
    context: ServerContext,
    readiness: Readiness,
    quorum_condition: PendingCondition,
) {
    let (mut quorum_condition, mut touch) = (Some(quorum_condition), QuorumContact::default());
    let mut schedule = schedule(&context, Duration::from_millis(100));
    while schedule.next().await {
        let was_lost = quorum_condition.is_some();
        let lost = touch.is_lost(
            context.consensus.now(),
            context.consensus.time_since_quorum(),
        );
        hold(&mut quorum_condition, lost, || {
            readiness.add_condition("quorum")
        });
        context.metrics.set_quorum_reachable(!lost);
        match (was_lost, lost) {
            (false, true) => tracing::warn!(
                "no quorum answers, so this server is not ready: most servers are stopped, unreachable or too slow, or \
                 this one is catching up; `mintmark cluster status` shows which of them respond"
            ),
            (true, false) => tracing::info!("a quorum answers"),
            _ => {}
        }
    }
}

/// Marks the server as not ready until an authority of each kind is first active. Later gaps do not affect readiness,
/// since all servers share the same authorities.
pub async fn watch_authorities(context: ServerContext, authority_condition: PendingCondition) {
    let mut schedule = schedule(&context, Duration::from_millis(100));
    while schedule.next().await {
        let now = context.host.clock.now();
        let signs = context.consensus.read(|state| {
            let active = state
                .all_authorities()
                .filter(|one| state.is_signing_authority(&one.id, now));
            active.count() >= ROTATED_KINDS.len()
        });
        if signs {
            authority_condition.complete();
            return;
        }
    }
}

/// Marks the server as not ready while its clock is skewed, or the cluster's time was pushed ahead by another clock.
pub async fn watch_clock(
    context: ServerContext,
    readiness: Readiness,
    clock_condition: PendingCondition,
) {
    let (mut clock, mut time) = (Some(clock_condition), None);
    let mut schedule = schedule(&context, Duration::from_millis(100));
    while schedule.next().await {
        let good = context.consensus.check_clock().is_good();
        hold(&mut clock, !good, || readiness.add_condition("clock"));
        let now = context.host.clock.now();
        let ahead = context
            .consensus
            .read(|state| state.last_command_time().since(now));
        let was_ahead = time.is_some();
        hold(&mut time, good && ahead > ISSUANCE_CLOCK_SKEW_MAX, || {
            readiness.add_condition("cluster time")
        });
        if time.is_some() && !was_ahead {
            let seconds = ahead.as_secs();
            tracing::error!(
                seconds,
                "the cluster's time is ahead of the clocks: nothing is issued until they have caught up"
            );
        }
    }
}

fn hold(
    pending_condition: &mut Option<PendingCondition>,
    closed: bool,
    make: impl FnOnce() -> PendingCondition,
) {
    if !closed {
        *pending_condition = None;
    } else if pending_condition.is_none() {
        *pending_condition = Some(make());
    }
}

/// Marks the server as not ready while issuance is on hold, and logs the operator action required.
pub async fn watch_issuance_hold(context: ServerContext, readiness: Readiness) {
    let mut gate = None;
    let mut schedule = schedule(&context, Duration::from_secs(1));
    while schedule.next().await {
        let held = context
            .consensus
            .read(|state| state.issuance_hold().cloned());
        let was_held = gate.is_some();
        hold(&mut gate, held.is_some(), || {
            readiness.add_condition("restore to be confirmed")
        });
        if let Some(held) = held.filter(|_| !was_held) {
            tracing::error!(
                agent = held.agent_id,
                "an agent has an SVID that the servers do not remember, so nothing is issued; if an older copy of \
                 their data was restored on purpose, run `mintmark cluster confirm-restore --audit FILE`"
            );
        } else if was_held && gate.is_none() {
            tracing::info!("the restore is confirmed: this server issues again");
        }
    }
}

/// Periodically updates the gauges, including the free space in `data_dir`.
pub async fn update_gauges(context: ServerContext, data_dir: PathBuf) {
    let mut schedule = schedule(&context, CHECK_INTERVAL);
    while schedule.next().await {
        let space = context.host.disk.space(&data_dir).unwrap_or_default();
        let readings = readings(&context);
        let audit_bytes = context.audit.disk_bytes();
        context.metrics.set_gauges(&GaugeReadings {
            disk_space: space,
            audit_bytes,
            audit_disk_full_at: crate::health::audit_disk_full_at(&context),
            ..readings
        });
    }
}

fn readings(context: &ServerContext) -> GaugeReadings {
    let raft = context.consensus.watch_status().borrow().clone();
    let mut readings = GaugeReadings {
        push_streams: context.push_streams.open_stream_count(),
        is_leader: raft.role == RaftRole::Leader,
        leader_id: raft.leader.unwrap_or_default(),
        term: raft.term,
        applied_index: raft.applied_log_index.unwrap_or_default(),
        last_log_index: raft.last_log_index.unwrap_or_default(),
        is_vault_sealed: context.keyring.vault().is_sealed(),
        clock_state: context.consensus.check_clock(),
        links: context.consensus.link_statistics(),
        differing_members: context.consensus.diverged_member_count(),
        servers_in_other_epochs: context.job_failures.servers_in_other_epochs().len(),
        ..GaugeReadings::default()
    };
    let now = context.host.clock.now();
    context.consensus.read(|state| {
        readings.cluster_time_ahead = state.last_command_time().since(now);
        readings.entries = state.entry_count();
        readings.attested_agents = state.agent_records().filter(|one| !one.banned).count();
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

#[cfg(test)]
mod tests {
    use mintmark_identity::clock::ManualClock;
    use mintmark_proto::mintmark::raft::v1::RaiseFormat;

    use super::*;
    use crate::api::fixture::TestServer;

    const SECOND: Duration = Duration::from_secs(1);

    #[tokio::test(start_paused = true)]
    async fn a_custom_svid_prefix_is_recorded_once_the_format_allows_it() {
        let server = TestServer::new().await;
        let context = &server.context;
        let record = async |prefix: &str| {
            record_svid_prefix(context.clone(), Some(prefix.to_owned())).await;
            let node_id = context.keyring.node_id();
            let recorded = |state: &State| state.recorded_svid_prefix(node_id).to_owned();
            context.consensus.read(recorded)
        };
        assert_eq!(record(DEFAULT_SVID_PREFIX).await, "");
        let early = tokio::time::timeout(CHECK_INTERVAL * 5, record("/racks/")).await;
        assert!(early.is_err(), "it waits for the format");
        let format = FORMAT_GUARDS;
        let raise = command::Body::RaiseFormat(RaiseFormat { format });
        server.apply(raise).await;
        assert_eq!(record("/racks/").await, "/racks/");
        assert_eq!(record(DEFAULT_SVID_PREFIX).await, "");
    }

    #[tokio::test(start_paused = true)]
    async fn a_quorum_is_lost_after_a_long_silence_and_found_with_the_next_answer() {
        let (mut touch, clock) = (QuorumContact::default(), ManualClock::default());
        let now = || BootInstant::now(&clock);
        tokio::time::advance(SECOND * 60).await;
        assert!(touch.is_lost(now(), None), "never heard of one");
        assert!(touch.is_lost(now(), Some(QUORUM_SILENCE_MAX)));
        assert!(!touch.is_lost(now(), Some(Duration::ZERO)));
        // An election resets the age, but is shorter than the limit.
        tokio::time::advance(SECOND * 4).await;
        assert!(!touch.is_lost(now(), None));
        assert!(
            !touch.is_lost(now(), Some(SECOND * 30)),
            "an old word takes nothing back"
        );
        tokio::time::advance(SECOND).await;
        assert!(touch.is_lost(now(), None));
        assert!(touch.is_lost(now(), Some(SECOND * 35)));
        assert!(!touch.is_lost(now(), Some(SECOND)));
        clock.sleep(SECOND * 4);
        assert!(touch.is_lost(now(), None), "the machine slept");
    }
}
