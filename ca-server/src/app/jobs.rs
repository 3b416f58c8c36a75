//! Small jobs that keep a server in step: unsealing, its own record, its readiness, its gauges.
//!
//! Always: each looks at what is and at what should be, again and again, and does the difference.
//!
//! Not here: rotation (`authority::rotation`), membership (`cluster::reconcile`).

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use mintmark_consensus::RaftRole;
use mintmark_identity::clock::Timestamp;
use mintmark_identity::workload_secret::WorkloadSecret;
use mintmark_proto::mintmark::raft::v1::{Actor, AdmitServer, command};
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
use crate::state::{FederatedTrustDomain, ISSUANCE_CLOCK_SKEW_MAX, authority_kind_name};

/// How often jobs look.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// How long a server may hear nothing from a quorum and still be ready.
const QUORUM_SILENCE_MAX: Duration = Duration::from_secs(5);

fn schedule(context: &ServerContext, period: Duration) -> PeriodicSchedule {
    PeriodicSchedule::new(period, LoopWaker::new(), context.tasks.cancellation_token())
}

/// Looks for an absent KEK until it is there. A wrong one goes to `fatal_errors`.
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
            // A half-written file is no reason to end the server, but a wrong key is.
            Err(error @ KekError::WrongKey { .. }) => {
                // Nobody listens any more when the server is ending already.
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
    /// Where peers reach it.
    pub peer_address: String,
    /// Where agents reach it.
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

/// Says once, as soon as this server knows what the cluster has, where its file names other settings. They are the
/// cluster's: the file does not change them.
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

/// How long ago a quorum stood behind what this server knows, and when that was so. An election alone forgets
/// the age that the consensus tells, so it is kept here.
#[derive(Debug, Default)]
struct QuorumContact(Option<(BootInstant, Duration)>);

impl QuorumContact {
    /// Takes over what the consensus tells; true when the quorum has been silent too long.
    fn is_lost(&mut self, now: BootInstant, age: Option<Duration>) -> bool {
        let known = self
            .0
            .map(|(then, age)| now.since(then).saturating_add(age));
        let age = known.into_iter().chain(age).min();
        self.0 = age.map(|age| (now, age));
        age.is_none_or(|age| age >= QUORUM_SILENCE_MAX)
    }
}

/// Closes readiness while no quorum answers. The gate is closed from the start, until the first answer.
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

/// Holds back readiness until an authority of each kind signs for the first time. Later there is nothing
/// that another server would do better: all of them have the same authorities.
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

/// Makes the server unready while a clock keeps it from signing: its own, or one that was ahead and took the
/// cluster's time along.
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

/// Closes readiness while issuing is held, and says what an operator has to do.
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

/// Shows the gauges; `data_dir` is where the server writes.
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

    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    #[tokio::test(start_paused = true)]
    async fn a_quorum_is_lost_after_a_long_silence_and_found_with_the_next_answer() {
        let (mut touch, clock) = (QuorumContact::default(), ManualClock::default());
        let now = || BootInstant::now(&clock);
        tokio::time::advance(SECOND * 60).await;
        assert!(touch.is_lost(now(), None), "never heard of one");
        assert!(touch.is_lost(now(), Some(QUORUM_SILENCE_MAX)));
        assert!(!touch.is_lost(now(), Some(Duration::ZERO)));
        // An election forgets the age, and takes less than the silence that counts.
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
