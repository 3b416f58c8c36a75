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
use mintmark_state::{DEFAULT_SVID_PREFIX, FORMAT_FUTURE_NODES, FORMAT_GUARDS, State};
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
         the key at the location that `kek` configures; a restart is needed only for a systemd credential or variable, or if you edit `kek`"
    );
    let mut schedule = schedule(stop, CHECK_INTERVAL);
    while schedule.next().await {
        let (status, reader) = (seal.clone(), Arc::clone(&disk));
        let attempt = disk.run(move || status.try_unseal(&*reader));
        match attempt.await.unwrap_or(Ok(false)) {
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

/// Records the SVID prefix and the allow-list by which this server attests nodes, so that the privilege model covers
/// those nodes. Returns once both are in the state.
pub async fn record_attestation(
    consensus: Consensus,
    prefix: Option<String>,
    allow_list: Vec<String>,
    stop: CancellationToken,
) {
    let prefix = prefix
        .filter(|prefix| prefix != DEFAULT_SVID_PREFIX)
        .unwrap_or_default();
    let configured = RecordSvidPrefix { prefix, allow_list };
    let node_id = consensus.node_id();
    let recorded = |state: &State| (state.recorded_attestation(node_id), state.format_version());
    let mut schedule = schedule(stop, CHECK_INTERVAL);
    // A stale state could match although an earlier configuration has replaced the record, which would hide nodes.
    // With nothing to record, it can only leave an earlier record in place until the next start.
    let has_settings = configured != RecordSvidPrefix::default();
    while has_settings && consensus.read_index().await.is_err() && schedule.next().await {}
    while consensus.read(recorded).0 != configured && schedule.next().await {
        let (current, format) = consensus.read(recorded);
        let mut next = configured.clone();
        if format < FORMAT_FUTURE_NODES {
            next.allow_list.clear();
        }
        if format >= FORMAT_GUARDS && next != current {
            let body = command::Body::RecordSvidPrefix(next);
            propose_as_server(&consensus, body, "the attestation settings").await;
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
    async fn an_allow_list_waits_for_its_format_without_delaying_the_prefix() {
        let server = TestServer::new().await;
        let consensus = &server.consensus;
        let items = vec!["gcp_iit:project-id:shop".to_owned()];
        for (format, expected) in [(FORMAT_GUARDS, &[][..]), (FORMAT_FUTURE_NODES, &items[..])] {
            server
                .apply(command::Body::RaiseFormat(RaiseFormat { format }))
                .await;
            let (prefix, stop) = (Some("/racks/".to_owned()), CancellationToken::new());
            let job = record_attestation(consensus.clone(), prefix, items.clone(), stop);
            let ended = tokio::time::timeout(CHECK_INTERVAL * 5, job).await;
            assert_eq!(ended.is_err(), expected.is_empty());
            let node_id = consensus.node_id();
            let record = consensus.read(|state| state.recorded_attestation(node_id));
            assert_eq!(
                (&*record.prefix, &*record.allow_list),
                ("/racks/", expected)
            );
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_custom_svid_prefix_is_recorded_once_the_format_allows_it() {
        let server = TestServer::new().await;
        let consensus = &server.consensus;
        let record = async |prefix: &str| {
            record_attestation(
                consensus.clone(),
                Some(prefix.to_owned()),
                Vec::new(),
                CancellationToken::new(),
            )
            .await;
            let node_id = consensus.node_id();
            let recorded = |state: &State| state.recorded_attestation(node_id).prefix;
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
