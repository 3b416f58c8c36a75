//! Starts a new epoch in the restored state, before any server runs.

use std::path::Path;
use std::sync::Arc;

use mintmark_consensus::store::StorePaths;
use mintmark_consensus::store::checkpoint::CheckpointStore;
use mintmark_consensus::store::leaves::LeafStore;
use mintmark_identity::authority_key::AuthorityKey;
use mintmark_identity::clock::Timestamp;
use mintmark_identity::entropy::draw_bytes;
use mintmark_identity::statement::{TrustDomainKeyPin, trust_domain_key_pin};
use mintmark_identity::svid::x509::CaCertificate;
use mintmark_identity::svid::x509::peer_certificate::PeerName;
use mintmark_proto::mintmark::raft::v1 as pb;
use mintmark_proto::mintmark::raft::v1::BeginEpoch;
use mintmark_proto::mintmark::state::v1::{Server, WrappedDataKey};
use mintmark_runtime::error_text::describe_with_causes;
use mintmark_runtime::host::Host;
use mintmark_runtime::network::Address;
use mintmark_vault::seal::SealKey;
use mintmark_vault::trust_domain_key::TrustDomainKey;
use mintmark_vault::wrap::WrapContext;
use mintmark_vault::{Vault, open_record, seal_record};

use super::denials::LostDenial;
use super::replay::Replay;
use super::{RestoreError, RestoreReport};
use crate::app::identity_files::{ClusterMembership, IdentityFiles, PeerKey};
use crate::authority::log_key::generate_log_key;
use crate::config::Config;
use crate::state::State;

/// Maximum number of epochs that a restore skips. The copy of the log that asks for it is not authenticated.
const SKIPPED_EPOCHS_MAX: u64 = 32;

/// Returns the pin of the state's trust-domain key.
pub fn trust_domain_pin_of(state: &State) -> Result<TrustDomainKeyPin, RestoreError> {
    let key = state.trust_domain_key();
    let key =
        key.ok_or_else(|| RestoreError::BeginEpoch("there is no cluster in it".to_owned()))?;
    let broken =
        |error: &dyn std::error::Error| RestoreError::BeginEpoch(describe_with_causes(error));
    let certificate = CaCertificate::parse(&key.certificate).map_err(|error| broken(&error))?;
    trust_domain_key_pin(&certificate).map_err(|error| broken(&error))
}

/// A restored state with the lost denials replayed. Its epoch starts once the data keys are available.
pub struct NewEpoch {
    replay: Replay,
    host: Host,
    vault: Vault,
    peer_key: PeerKey,
    server: Server,
    known_until: Timestamp,
    ground: &'static str,
    /// The highest epoch that earlier restores are known to have started.
    taken_epoch: u64,
}

impl NewEpoch {
    /// Replays the denials, and generates this server's keys if it has none.
    pub fn begin(
        host: &Host,
        config: &Config,
        identity_files: &IdentityFiles,
        state: State,
        lost_denials: &[LostDenial],
    ) -> Result<Self, RestoreError> {
        let known_until = state.last_command_time();
        let replay = Replay::in_newest_format(state, lost_denials, host.clock.now())?;
        let vault = Vault::open_or_create(
            &*host.disk,
            &identity_files.vault_file(),
            config.kek.clone(),
            &*host.entropy,
        )
        .map_err(crate::app::error::StartError::from)?;
        let peer_key = identity_files.peer_key()?;
        let ground = if identity_files.membership().is_some() {
            "recovered"
        } else {
            "restored"
        };
        let epoch = replay.state.epoch().saturating_add(1);
        let text = |advertised: Option<&Address>, listen: &Address| {
            advertised.unwrap_or(listen).to_string()
        };
        let listen = &config.listen;
        let server = Server {
            node_id: replay.state.first_server_id(epoch),
            name: config.name.clone(),
            incarnation: identity_files.incarnation().to_vec(),
            peer_address: text(listen.advertise_peer.as_ref(), &listen.peer),
            api_address: text(listen.advertise_api.as_ref(), &listen.api),
            peer_spki_sha256: peer_key.verified_csr().spki_sha256().to_vec(),
            vault_public_key: vault.public_key().as_bytes().to_vec(),
            issuing: true,
            ..Server::default()
        };
        Ok(Self {
            replay,
            host: host.clone(),
            vault,
            peer_key,
            server,
            known_until,
            ground,
            taken_epoch: 0,
        })
    }

    /// Makes the restore end in a later epoch than this one. Bundle sequence numbers start with the epoch, and federation
    /// partners refuse one that goes back.
    pub fn later_than(mut self, taken_epoch: u64) -> Self {
        self.taken_epoch = taken_epoch;
        self
    }

    /// Returns this server's node ID in the new epoch.
    pub fn node_id(&self) -> u64 {
        self.server.node_id
    }

    /// Starts the epoch with data keys unwrapped by this server's vault.
    pub fn with_vault_data_keys(self, wrapped: &[WrappedDataKey]) -> Result<Self, RestoreError> {
        let cluster_id = self.replay.state.cluster_id().unwrap_or_default();
        let open = |wrapped: &WrappedDataKey| {
            let key = self.vault.data_key(&cluster_id, wrapped)?;
            Ok((wrapped.version, key))
        };
        let keys: Result<Vec<_>, RestoreError> = wrapped.iter().map(open).collect();
        self.begin_epoch(keys?)
    }

    /// Starts the epoch with data keys from a backup.
    pub fn with_backup_data_keys<'a>(
        self,
        keys: impl Iterator<Item = (u32, &'a [u8])>,
    ) -> Result<Self, RestoreError> {
        let parse = |(version, key)| {
            let malformed = || RestoreError::BeginEpoch("a data key has a wrong length".to_owned());
            Ok((version, SealKey::from_slice(key).ok_or_else(malformed)?))
        };
        let keys: Result<Vec<_>, RestoreError> = keys.map(parse).collect();
        self.begin_epoch(keys?)
    }

    fn begin_epoch(mut self, keys: Vec<(u32, SealKey)>) -> Result<Self, RestoreError> {
        let failed =
            |error: &dyn std::error::Error| RestoreError::BeginEpoch(describe_with_causes(error));
        let state = &self.replay.state;
        let entropy = &*self.host.entropy;
        let cluster_id = state.cluster_id().unwrap_or_default();
        let epoch = state.epoch().saturating_add(1);
        let trust_domain = state.trust_domain().cloned();
        let trust_domain =
            trust_domain.ok_or_else(|| RestoreError::BeginEpoch("it has no cluster".to_owned()))?;
        let key = trust_domain_key(state, &cluster_id, &keys)?;
        let name = PeerName {
            trust_domain: trust_domain.clone(),
            epoch,
            node_id: self.server.node_id,
        };
        let spki = self.peer_key.verified_csr().public_key_spki();
        let certificate = key.certify_peer(&name, spki, entropy);
        self.server.peer_certificate = certificate.map_err(|error| failed(&error))?;
        let (version, newest) = keys
            .iter()
            .max_by_key(|(version, _)| *version)
            .ok_or_else(|| RestoreError::BeginEpoch("it has no data key".to_owned()))?;
        let seal = |name: &str, bytes: &[u8]| {
            seal_record(newest, *version, &cluster_id, name, bytes, entropy)
                .map_err(|error| crate::app::error::StartError::Init(describe_with_causes(&error)))
        };
        let (log_key, log_key_record) = generate_log_key(&self.host, &trust_domain, epoch, seal)?;
        let wrap = |(version, key): &(u32, SealKey)| {
            let context = WrapContext {
                cluster_id: &cluster_id,
                data_key_version: *version,
            };
            let wrapped = self.vault.public_key().wrap(&context, key, entropy);
            Ok(WrappedDataKey {
                node_id: self.server.node_id,
                version: *version,
                wrapped: wrapped.map_err(|error| failed(&error))?,
            })
        };
        let wrapped_data_keys: Result<Vec<_>, RestoreError> = keys.iter().map(wrap).collect();
        let body = BeginEpoch {
            epoch,
            ground: self.ground.to_owned(),
            known_until_ms: self.known_until.unix_millis(),
            log_key: Some(log_key),
            log_key_record: Some(log_key_record),
            only_server: Some(self.server.clone()),
            wrapped_data_keys: wrapped_data_keys?,
            ..BeginEpoch::default()
        };
        self.replay.begin_epoch(body)?;
        let limit = epoch.saturating_add(SKIPPED_EPOCHS_MAX);
        for taken in epoch..=self.taken_epoch.min(limit) {
            let epoch = taken.saturating_add(1);
            let (key, record) = generate_log_key(&self.host, &trust_domain, epoch, seal)?;
            self.replay.begin_epoch(BeginEpoch {
                epoch,
                ground: self.ground.to_owned(),
                known_until_ms: self.known_until.unix_millis(),
                log_key: Some(key),
                log_key_record: Some(record),
                ..BeginEpoch::default()
            })?;
        }
        Ok(self)
    }

    /// Writes the audit events and the state, and finally this server's membership.
    pub async fn write_to_disk(
        self,
        host: &Host,
        mut identity_files: IdentityFiles,
        paths: &StorePaths,
        leaves: &LeafStore,
        pin: TrustDomainKeyPin,
    ) -> Result<RestoreReport, RestoreError> {
        let Self {
            replay,
            server,
            known_until,
            ..
        } = self;
        let state = replay.state;
        let first = state
            .audit_size()
            .saturating_sub(replay.leaves.len() as u64);
        leaves.append(first, replay.leaves).await?;
        leaves.flush().await?;
        save(host, paths.state_file().as_path(), &state, &server).await?;
        let key = state.trust_domain_key().map(|key| key.certificate.clone());
        identity_files.save_membership(ClusterMembership::new(
            server.node_id,
            state.cluster_id().unwrap_or_default(),
            &key.unwrap_or_default(),
            &server.peer_certificate,
            false,
        ))?;
        Ok(RestoreReport {
            epoch: state.epoch(),
            node_id: server.node_id,
            known_until,
            entries: state.entry_count(),
            agents: state.agent_records().len(),
            replayed_denial_count: replay.replayed_count,
            manual_denials: replay.manual_denials,
            pin,
        })
    }
}

fn trust_domain_key(
    state: &State,
    cluster_id: &[u8],
    keys: &[(u32, SealKey)],
) -> Result<TrustDomainKey, RestoreError> {
    let failed =
        |error: &dyn std::error::Error| RestoreError::BeginEpoch(describe_with_causes(error));
    let missing = || RestoreError::BeginEpoch("its trust-domain key is missing".to_owned());
    let known = state.trust_domain_key().ok_or_else(missing)?;
    let record = state
        .vault_record(&known.vault_record)
        .ok_or_else(missing)?;
    let key = keys
        .iter()
        .find(|(version, _)| *version == record.data_key_version);
    let (_, key) = key.ok_or_else(missing)?;
    let bytes = open_record(key, cluster_id, record)?;
    let key = AuthorityKey::from_bytes(bytes.expose()).map_err(|error| failed(&error))?;
    TrustDomainKey::new(&known.certificate, key).map_err(|error| failed(&error))
}

/// Writes the checkpoint from which the new server's Raft log continues.
async fn save(
    host: &Host,
    path: &Path,
    state: &State,
    server: &Server,
) -> Result<(), RestoreError> {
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
