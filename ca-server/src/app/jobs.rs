//! Small reconciliation jobs for unsealing, the server's own record, and readiness. Each job periodically compares the
//! actual state with the desired state.

use std::sync::Arc;
use std::time::Duration;

use ca_server_api::check_accepted;
use ca_server_api::metrics::Metrics;
use mintmark_consensus::Consensus;
use mintmark_identity::clock::Clock;
use mintmark_proto::mintmark::raft::v1::{Actor, AdmitServer, RecordSvidPrefix, command};
use mintmark_proto::mintmark::state::v1::Server;
use mintmark_queries::rotation::ROTATED_KINDS;
use mintmark_runtime::boot_instant::BootInstant;
use mintmark_runtime::disk::Disk;
use mintmark_runtime::error_text::describe_with_causes;
use mintmark_runtime::readiness::{PendingCondition, Readiness};
use mintmark_runtime::task::periodic::{LoopWaker, PeriodicSchedule};
use mintmark_signer::SealStatus;
use mintmark_signer::authority::rotation::AuthorityRotation;
use mintmark_signer::kek::KekError;
use mintmark_state::{DEFAULT_SVID_PREFIX, FORMAT_GUARDS, ISSUANCE_CLOCK_SKEW_MAX, State};
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;

use crate::cluster::config_drift::ConfigDrift;
use crate::config::Config;

const CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// How long a server stays ready without contact with a quorum.
const QUORUM_SILENCE_MAX: Duration = Duration::from_secs(5);

fn schedule(stop: CancellationToken, period: Duration) -> PeriodicSchedule {
    PeriodicSchedule::new(period, LoopWaker::new(), stop)
}

/// Polls for a missing local KEK and unseals the vault when it appears. A wrong KEK is sent to `fatal_errors`.
pub async fn unseal_when_kek_appears(
    seal: SealStatus,
    disk: Arc<dyn Disk>,
    rotation: AuthorityRotation,
    fatal_errors: mpsc::Sender<KekError>,
    stop: CancellationToken,
) {
    if !seal.is_sealed() || !seal.kek_health().copies.is_empty() {
        return;
    }
    tracing::warn!(
        "this server is sealed: its key-encryption key is missing, so it replicates but does not issue. Provide \
         the key at the location that `kek` configures; a restart is needed only for a systemd credential"
    );
    let mut schedule = schedule(stop, CHECK_INTERVAL);
    while schedule.next().await {
        match seal.try_unseal(disk.as_ref()) {
            Ok(false) => {}
            Ok(true) => {
                tracing::info!("the key-encryption key is available: this server is unsealed");
                rotation.run_now();
                return;
            }
            // An incorrect key is fatal, but a partially written file is not.
            Err(error @ KekError::WrongKey { .. }) => {
                // The receiver is dropped only during shutdown.
                let _ = fatal_errors.send(error).await;
                return;
            }
            Err(error) => {
                tracing::warn!(error = %describe_with_causes(&error), "cannot use the KEK yet")
            }
        }
    }
}

/// This server's record in the cluster's server list.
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

/// Updates this server's record, since its addresses may have changed after it was admitted.
pub async fn update_server_record(
    consensus: Consensus,
    record: OwnServerRecord,
    stop: CancellationToken,
) {
    let node_id = consensus.node_id();
    let mut schedule = schedule(stop, CHECK_INTERVAL);
    while schedule.next().await {
        let wanted = consensus.read(|state| {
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
            &consensus,
            command::Body::AdmitServer(admit),
            "the server's own record",
        )
        .await;
    }
}

/// Logs any differences between the configuration file and the cluster's settings, once. The file does not override
/// those settings.
pub async fn log_config_drift(consensus: Consensus, config: Arc<Config>, stop: CancellationToken) {
    let mut schedule = schedule(stop, CHECK_INTERVAL);
    while schedule.next().await {
        if consensus.read_index().await.is_err() {
            continue;
        }
        let Some(settings) = consensus.read(|state| state.settings().cloned()) else {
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
                "the cluster's settings differ from this server's configuration file, and were not changed; to \
                 apply the file, run the command"
            );
        }
        return;
    }
}

/// Records the prefix of the SVIDs that this server accepts for node attestation, so that the privilege model treats
/// them as granting agent identities. Returns once the prefix is in the state.
pub async fn record_svid_prefix(
    consensus: Consensus,
    configured: Option<String>,
    stop: CancellationToken,
) {
    let configured = configured.filter(|prefix| prefix != DEFAULT_SVID_PREFIX);
    let prefix = configured.unwrap_or_default();
    let node_id = consensus.node_id();
    let is_recorded = |state: &State| state.recorded_svid_prefix(node_id) == prefix;
    let mut schedule = schedule(stop, CHECK_INTERVAL);
    // At worst, a stale state causes a previous prefix to remain guarded until the next start.
    while !consensus.read(is_recorded) && schedule.next().await {
        if consensus.read(State::format_version) >= FORMAT_GUARDS {
            let prefix = prefix.clone();
            let body = command::Body::RecordSvidPrefix(RecordSvidPrefix { prefix });
            propose_as_server(&consensus, body, "the prefix of exchangeable SVIDs").await;
        }
    }
}

/// Proposes a command on this server's own behalf. Failures are only logged, because the calling job retries.
pub(super) async fn propose_as_server(
    consensus: &Consensus,
    body: command::Body,
    description: &'static str,
) {
    let actor = Actor::server(consensus.node_id());
    match consensus.propose(body, actor, None).await {
        Ok(proposed) if check_accepted(&proposed.result).is_ok() => {}
        Ok(proposed) => tracing::warn!(
            what = description,
            detail = proposed.result.detail,
            "the change was rejected"
        ),
        Err(error) => tracing::debug!(what = description, %error, "cannot apply the change yet"),
    }
}

/// The last known quorum age and when it was observed. Stored here because consensus resets the age on every election.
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
    consensus: Consensus,
    metrics: Metrics,
    readiness: Readiness,
    quorum_condition: PendingCondition,
    stop: CancellationToken,
) {
    let (mut quorum_condition, mut touch) = (Some(quorum_condition), QuorumContact::default());
    let mut schedule = schedule(stop, Duration::from_millis(100));
    while schedule.next().await {
        let was_lost = quorum_condition.is_some();
        let lost = touch.is_lost(consensus.now(), consensus.time_since_quorum());
        hold(&mut quorum_condition, lost, || {
            readiness.add_condition("quorum")
        });
        metrics.set_quorum_reachable(!lost);
        match (was_lost, lost) {
            (false, true) => tracing::warn!(
                "no quorum, so this server is not ready: most servers are stopped, unreachable or too slow, or \
                 this one is catching up; `mintmark cluster status` shows which of them respond"
            ),
            (true, false) => tracing::info!("a quorum answers"),
            _ => {}
        }
    }
}

/// Marks the server as not ready until an authority of each kind has become active for the first time. Later gaps do
/// not affect readiness, since all servers share the same authorities.
pub async fn watch_authorities(
    consensus: Consensus,
    clock: Arc<dyn Clock>,
    authority_condition: PendingCondition,
    stop: CancellationToken,
) {
    let mut schedule = schedule(stop, Duration::from_millis(100));
    while schedule.next().await {
        let now = clock.now();
        let signs = consensus.read(|state| {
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

/// Marks the server as not ready while its clock is skewed, or while the cluster's time is ahead because of another
/// server's clock.
pub async fn watch_clock(
    consensus: Consensus,
    clock: Arc<dyn Clock>,
    readiness: Readiness,
    clock_condition: PendingCondition,
    stop: CancellationToken,
) {
    let (mut skew, mut time) = (Some(clock_condition), None);
    let mut schedule = schedule(stop, Duration::from_millis(100));
    while schedule.next().await {
        let good = consensus.check_clock().is_good();
        hold(&mut skew, !good, || readiness.add_condition("clock"));
        let now = clock.now();
        let ahead = consensus.read(|state| state.last_command_time().since(now));
        let was_ahead = time.is_some();
        hold(&mut time, good && ahead > ISSUANCE_CLOCK_SKEW_MAX, || {
            readiness.add_condition("cluster time")
        });
        if time.is_some() && !was_ahead {
            let seconds = ahead.as_secs();
            tracing::error!(
                seconds,
                "the cluster's time is ahead of the system clocks: issuance is paused until they catch up"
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
pub async fn watch_issuance_hold(
    consensus: Consensus,
    readiness: Readiness,
    stop: CancellationToken,
) {
    let mut gate = None;
    let mut schedule = schedule(stop, Duration::from_secs(1));
    while schedule.next().await {
        let held = consensus.read(|state| state.issuance_hold().cloned());
        let was_held = gate.is_some();
        hold(&mut gate, held.is_some(), || {
            readiness.add_condition("restore to be confirmed")
        });
        if let Some(held) = held.filter(|_| !was_held) {
            tracing::error!(
                agent = held.agent_id,
                "an agent has an SVID that the servers have no record of, so issuance is paused; if an older \
                 copy of their data was restored intentionally, run `mintmark cluster confirm-restore --audit \
                 FILE`"
            );
        } else if was_held && gate.is_none() {
            tracing::info!("the restore is confirmed: issuance has resumed");
        }
    }
}

#[cfg(test)]
mod tests {
    use mintmark_identity::clock::ManualClock;
    use mintmark_proto::mintmark::raft::v1::RaiseFormat;

    use super::*;
    use ca_server_api::testing::TestServer;

    const SECOND: Duration = Duration::from_secs(1);

    #[tokio::test(start_paused = true)]
    async fn a_custom_svid_prefix_is_recorded_once_the_format_allows_it() {
        let server = TestServer::new().await;
        let consensus = &server.consensus;
        let record = async |prefix: &str| {
            record_svid_prefix(
                consensus.clone(),
                Some(prefix.to_owned()),
                CancellationToken::new(),
            )
            .await;
            let node_id = consensus.node_id();
            let recorded = |state: &State| state.recorded_svid_prefix(node_id).to_owned();
            consensus.read(recorded)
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
