//! Starts a new epoch in the restored state, before any server runs.

use std::path::Path;
use std::sync::Arc;

use mintmark_consensus::store::StorePaths;
use mintmark_consensus::store::checkpoint::CheckpointStore;
use mintmark_consensus::store::leaves::LeafStore;
use mintmark_identity::clock::Timestamp;
use mintmark_identity::entropy::draw_bytes;
use mintmark_identity::statement::{TrustDomainKeyPin, trust_domain_key_pin};
use mintmark_identity::svid::x509::{CaCertificate, VerifiedCsr};
use mintmark_proto::mintmark::raft::v1 as pb;
use mintmark_proto::mintmark::raft::v1::BeginEpoch;
use mintmark_proto::mintmark::state::v1::Server;
use mintmark_runtime::error_text::describe_with_causes;
use mintmark_runtime::host::Host;
use mintmark_signer::RestoredKeys;
use mintmark_state::State;

use super::denials::LostDenial;
use super::error::NewEpochError;
use super::replay::Replay;

/// Maximum number of epochs that a restore may skip. The limit is needed because the epoch comes from an
/// unauthenticated copy of the log.
const SKIPPED_EPOCHS_MAX: u64 = 32;

/// Returns the pin of the state's trust-domain key.
///
/// # Errors
/// If the state has no valid key.
pub fn trust_domain_pin_of(state: &State) -> Result<TrustDomainKeyPin, NewEpochError> {
    let key = state.trust_domain_key();
    let key =
        key.ok_or_else(|| NewEpochError::Refused("it contains no initialized cluster".to_owned()))?;
    let broken =
        |error: &dyn std::error::Error| NewEpochError::Refused(describe_with_causes(error));
    let certificate = CaCertificate::parse(&key.certificate).map_err(|error| broken(&error))?;
    trust_domain_key_pin(&certificate).map_err(|error| broken(&error))
}

/// The result of a restore.
#[derive(Debug, Clone)]
pub struct RestoreReport {
    pub epoch: u64,
    /// ID of the new server.
    pub node_id: u64,
    /// The restored state is complete up to this time.
    pub known_until: Timestamp,
    pub entries: usize,
    pub agents: usize,
    /// Number of denials that were replayed.
    pub replayed_denial_count: usize,
    /// Denials that an operator has to repeat.
    pub manual_denials: Vec<LostDenial>,
    /// Pin of the trust-domain key, which a restore does not change.
    pub pin: TrustDomainKeyPin,
}

/// The only server of the new epoch.
pub struct FirstServer<'a> {
    /// The server's record. Its node ID and peer certificate are assigned by this module.
    pub record: Server,
    pub peer_key: &'a VerifiedCsr,
    pub keys: RestoredKeys,
    /// Whether it was a member of the old cluster.
    pub is_survivor: bool,
}

/// A restored state in a new epoch, with the lost denials replayed.
#[derive(Debug)]
pub struct NewEpoch {
    replay: Replay,
    server: Server,
    known_until: Timestamp,
}

impl NewEpoch {
    /// Replays the denials and starts an epoch after `taken_epoch`, the highest epoch known from earlier restores.
    /// Bundle sequence numbers are prefixed with the epoch, and federation partners reject any decrease.
    ///
    /// # Errors
    /// Fails if the keys cannot be decrypted or the state rejects a command.
    pub fn begin(
        host: &Host,
        state: State,
        lost_denials: &[LostDenial],
        first: FirstServer<'_>,
        taken_epoch: u64,
    ) -> Result<Self, NewEpochError> {
        let (keys, entropy) = (&first.keys, &*host.entropy);
        let known_until = state.last_command_time();
        let mut replay = Replay::in_newest_format(state, lost_denials, host.clock.now())?;
        let next_epoch = |state: &State| {
            let (log_key, log_key_record) = keys.next_log_key(state, entropy)?;
            let ground = if first.is_survivor {
                "recovered"
            } else {
                "restored"
            };
            Ok::<_, NewEpochError>(BeginEpoch {
                epoch: state.epoch().saturating_add(1),
                ground: ground.to_owned(),
                known_until_ms: known_until.unix_millis(),
                log_key: Some(log_key),
                log_key_record: Some(log_key_record),
                ..BeginEpoch::default()
            })
        };
        let body = next_epoch(&replay.state)?;
        let epoch = body.epoch;
        let node_id = replay.state.first_server_id(epoch);
        let (peer_certificate, wrapped_data_keys) =
            keys.credentials_for(&replay.state, node_id, first.peer_key, entropy)?;
        let server = Server {
            node_id,
            peer_certificate,
            ..first.record
        };
        replay.begin_epoch(BeginEpoch {
            only_server: Some(server.clone()),
            wrapped_data_keys,
            ..body
        })?;
        for _ in epoch..=taken_epoch.min(epoch.saturating_add(SKIPPED_EPOCHS_MAX)) {
            replay.begin_epoch(next_epoch(&replay.state)?)?;
        }
        Ok(Self {
            replay,
            server,
            known_until,
        })
    }

    #[must_use]
    pub fn state(&self) -> &State {
        &self.replay.state
    }

    /// Returns the record of the new server.
    #[must_use]
    pub fn server(&self) -> &Server {
        &self.server
    }

    /// Returns the size of the state and of the new audit events.
    #[must_use]
    pub fn encoded_bytes(&self) -> u64 {
        let leaves: usize = self.replay.leaves.iter().map(Vec::len).sum();
        self.state().encode().len().saturating_add(leaves) as u64
    }

    /// Describes the restored cluster.
    ///
    /// # Errors
    /// If the state has no valid trust-domain key.
    pub fn report(&self) -> Result<RestoreReport, NewEpochError> {
        let (replay, state, server) = (&self.replay, self.state(), &self.server);
        let pin = trust_domain_pin_of(state)?;
        Ok(RestoreReport {
            epoch: state.epoch(),
            node_id: server.node_id,
            known_until: self.known_until,
            entries: state.entry_count(),
            agents: state.agent_records().len(),
            replayed_denial_count: replay.replayed_count,
            manual_denials: replay.manual_denials.clone(),
            pin,
        })
    }

    /// Appends the new audit events to `leaves`, which already contains the restored state's events, and writes the
    /// state to disk.
    ///
    /// # Errors
    /// If a store cannot be written.
    pub async fn write_to_disk(
        self,
        host: &Host,
        paths: &StorePaths,
        leaves: &LeafStore,
    ) -> Result<RestoreReport, NewEpochError> {
        let report = self.report()?;
        let (replay, server) = (self.replay, self.server);
        let state = replay.state;
        let first = state
            .audit_size()
            .saturating_sub(replay.leaves.len() as u64);
        leaves.append(first, replay.leaves).await?;
        leaves.flush().await?;
        save(host, paths.state_file().as_path(), &state, &server).await?;
        Ok(report)
    }
}

/// Writes the checkpoint from which the new server's Raft log continues.
async fn save(
    host: &Host,
    path: &Path,
    state: &State,
    server: &Server,
) -> Result<(), NewEpochError> {
    let applied = pb::LogId {
        leader: Some(pb::LeaderId::default()),
        index: 1,
    };
    let membership = pb::Membership {
        configs: vec![pb::membership::Config {
            voters: vec![server.node_id],
        }],
        nodes: vec![pb::membership::Node {
            node_id: server.node_id,
            address: server.peer_address.clone(),
        }],
    };
    let head = pb::CheckpointHead {
        applied: Some(applied),
        membership: Some(pb::StoredMembership {
            log_id: Some(applied),
            membership: Some(membership),
        }),
        snapshot_id: format!(
            "epoch-{}-{}",
            state.epoch(),
            hex::encode(draw_bytes::<4>(&*host.entropy))
        ),
        length: 0,
        sha256: Vec::new(),
    };
    let content = pb::SnapshotContent {
        command_index: state.position().index,
        state: state.encode(),
        leaf_count: state.audit_size(),
    };
    let checkpoints = CheckpointStore::open(Arc::clone(&host.disk), path)?;
    let content = prost::Message::encode_to_vec(&content);
    checkpoints.save(head, content.into()).await?;
    Ok(())
}
