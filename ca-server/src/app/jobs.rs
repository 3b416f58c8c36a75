//! Small reconciliation jobs for unsealing and the server's own record. Each job periodically compares the
//! actual state with the desired state.

use std::sync::Arc;
use std::time::Duration;

use ca_server_api::check_accepted;
use mintmark_consensus::Consensus;
use mintmark_proto::mintmark::raft::v1::{Actor, AdmitServer, RecordSvidPrefix, command};
use mintmark_proto::mintmark::state::v1::Server;
use mintmark_runtime::disk::Disk;
use mintmark_runtime::error_text::describe_with_causes;
use mintmark_runtime::task::periodic::{LoopWaker, PeriodicSchedule};
use mintmark_signer::SealStatus;
use mintmark_signer::authority::rotation::AuthorityRotation;
use mintmark_signer::kek::KekError;
use mintmark_state::{DEFAULT_SVID_PREFIX, FORMAT_GUARDS, State};
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;

use crate::cluster::config_drift::ConfigDrift;
use crate::config::Config;

const CHECK_INTERVAL: Duration = Duration::from_secs(2);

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

#[cfg(test)]
mod tests {
    use mintmark_proto::mintmark::raft::v1::RaiseFormat;

    use super::*;
    use ca_server_api::testing::TestServer;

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
}
