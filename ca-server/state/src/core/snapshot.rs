//! Encodes and decodes snapshots of the whole state.
//!
//! A decoded state, including its rebuilt indexes, is equal to the original and behaves identically. Decoding validates
//! the snapshot. `mintmark_consensus` stores and transfers snapshots.

use std::mem::take;

use mintmark_identity::clock::Timestamp;
use mintmark_proto::mintmark::state::v1::{Entry, Snapshot};
use prost::Message as _;

use crate::State;
use crate::agents::AttestedAgents;
use crate::agents::downtime::Downtime;
use crate::agents::evictions::Evictions;
use crate::agents::instances::JoinedInstances;
use crate::agents::join_tokens::JoinTokens;
use crate::agents::tpm_enrolments::TpmEnrolments;
use crate::audit::AuditTree;
use crate::audit::storage::LogStorage;
use crate::audit::witnesses::WitnessStatus;
use crate::authorities::Authorities;
use crate::authorities::bundle_pollers::RecentPollers;
use crate::authorities::replacement::LatestReplacement;
use crate::cluster::epoch::EpochHistory;
use crate::cluster::servers::Servers;
use crate::cluster::settings::ClusterRecord;
use crate::cluster::trust_domain_key_change::TrustDomainKeyStatus;
use crate::cluster::vault::SealedVault;
use crate::compliance::detection::DetectionProgress;
use crate::compliance::incidents::IncidentList;
use crate::core::format::{FORMAT_FIRST, FORMAT_NEWEST};
use crate::core::idempotency::RememberedResults;
use crate::entries::RegistrationEntries;
use crate::exchange::delegations::Delegations;
use crate::exchange::token_exchanges::TokenExchanges;
use crate::federation::FederatedDomains;
use crate::governance::api_keys::ApiKeys;
use crate::governance::approvals::Approvals;
use crate::governance::grants::Grants;
use crate::governance::operators::Operators;
use crate::governance::privilege::SvidPrefixes;
use crate::issuance::UnexpiredSerials;
use crate::kubernetes::ConnectedClusters;
use crate::secrets::WorkloadSecrets;

/// The protobuf key that precedes each entry: its field number and wire type.
const ENTRIES_KEY: u8 = 8 << 3 | 2;

/// An error decoding a snapshot.
#[derive(Debug, thiserror::Error)]
pub enum SnapshotError {
    /// The bytes are not a snapshot message.
    #[error("the snapshot is not a valid protobuf message")]
    InvalidEncoding(#[source] prost::DecodeError),
    /// The snapshot has a format that this build does not support.
    #[error(
        "the snapshot has format version {0}, but this version supports only up to {FORMAT_NEWEST}"
    )]
    UnsupportedVersion(u32),
    /// A record violates an invariant of the state.
    #[error("the snapshot contains an invalid {0}")]
    InvalidRecord(&'static str),
}

impl RegistrationEntries {
    /// Encodes the snapshot with all entries. They are encoded one at a time, because converting all of them to
    /// messages would take more memory than the whole state.
    fn encode_with_entries(&self, mut rest: Snapshot) -> Vec<u8> {
        // Fields are encoded in field number order, and default values are omitted.
        let before = Snapshot {
            version: take(&mut rest.version),
            trust_domain: take(&mut rest.trust_domain),
            cluster_id: take(&mut rest.cluster_id),
            epoch: take(&mut rest.epoch),
            applied_index: take(&mut rest.applied_index),
            command_time_ms: take(&mut rest.command_time_ms),
            settings: take(&mut rest.settings),
            ..Snapshot::default()
        };
        let mut bytes = before.encode_to_vec();
        for entry in self.iter() {
            bytes.push(ENTRIES_KEY);
            bytes.extend(Entry::from(entry).encode_length_delimited_to_vec());
        }
        bytes.extend(rest.encode_to_vec());
        bytes
    }
}

impl State {
    /// Encodes the whole state as a snapshot.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        let mut snapshot = Snapshot {
            version: self.format_version(),
            applied_index: self.applied_index,
            command_time_ms: self.now.unix_millis(),
            nodes: self.agent_records().cloned().collect(),
            downtime: self.downtime.as_ref().map(Downtime::encode),
            join_tokens: self.tokens.iter().cloned().collect(),
            servers: self.servers().cloned().collect(),
            idempotency: self.idempotency.records().collect(),
            live_serials: self.serials.live_serials(),
            next_node_id: self.next_server_id(),
            server_left_at_ms: self.servers.last_departure_ms(),
            operators: self.operators().map(Into::into).collect(),
            grants: self.grants().map(Into::into).collect(),
            api_keys: self.api_keys().map(Into::into).collect(),
            governed_since_ms: self
                .governance_enabled_at()
                .map_or(0, Timestamp::unix_millis),
            witnessing: self.witnesses.encode(),
            audit_storage: self.storage.encode(),
            evictions: self.evictions.as_ref().map(Evictions::encode),
            approvals: self.approvals.encode(),
            incidents: self.incidents.encode(),
            detection: self.detection.encode(),
            token_exchanges: self.token_exchanges.encode(),
            delegations: self.delegations.encode(),
            secrets: self.secrets.encode(),
            svid_prefixes: self.svid_prefixes.encode(),
            joined_instances: self.instances.encode(),
            federated_domains: self.federation.records().cloned().collect(),
            ended_federations: self.federation.ended_federations(),
            ..Snapshot::default()
        };
        if let Some(cluster) = &self.cluster {
            cluster.encode_into(&mut snapshot);
        }
        self.entries.encode_into(&mut snapshot);
        self.tpm_enrolments.encode_into(&mut snapshot);
        self.kubernetes.encode_into(&mut snapshot);
        self.audit.encode_into(&mut snapshot);
        self.authorities.encode_into(&mut snapshot);
        self.epochs.encode_into(&mut snapshot);
        self.keys.encode_into(&mut snapshot);
        self.vault.encode_into(&mut snapshot);
        self.pollers.encode_into(&mut snapshot);
        self.replacement.encode_into(&mut snapshot);
        self.entries.encode_with_entries(snapshot)
    }

    /// Decodes the output of [`State::encode`].
    ///
    /// # Errors
    /// If the bytes are not a snapshot, have an unsupported version or contain an invalid record.
    pub fn decode(bytes: &[u8]) -> Result<Self, SnapshotError> {
        let mut snapshot = Snapshot::decode(bytes).map_err(SnapshotError::InvalidEncoding)?;
        if !(FORMAT_FIRST..=FORMAT_NEWEST).contains(&snapshot.version) {
            return Err(SnapshotError::UnsupportedVersion(snapshot.version));
        }
        let invalid = SnapshotError::InvalidRecord;
        let evictions = snapshot.evictions.take();
        let evictions = evictions.map(|wire| Evictions::decode(&wire).ok_or(invalid("eviction")));
        let mut state = Self {
            now: Timestamp::from_unix_millis(snapshot.command_time_ms),
            applied_index: snapshot.applied_index,
            entries: RegistrationEntries::decode(&mut snapshot)?,
            nodes: AttestedAgents::decode(&snapshot)?,
            downtime: snapshot
                .downtime
                .take()
                .map(|wire| Downtime::decode(wire, snapshot.command_time_ms)),
            tpm_enrolments: TpmEnrolments::decode(&snapshot)?,
            kubernetes: ConnectedClusters::decode(&snapshot)?,
            instances: JoinedInstances::decode(&snapshot.joined_instances)
                .ok_or(invalid("instance"))?,
            tokens: JoinTokens::decode(&snapshot)?,
            serials: UnexpiredSerials::decode(&snapshot)?,
            audit: AuditTree::decode(&snapshot)?,
            authorities: Authorities::decode(&snapshot),
            servers: Servers::decode(&snapshot),
            epochs: EpochHistory::decode(&snapshot),
            evictions: evictions.transpose()?,
            token_exchanges: match &snapshot.token_exchanges {
                Some(wire) => TokenExchanges::decode(wire).ok_or(invalid("token"))?,
                None => TokenExchanges::default(),
            },
            delegations: Delegations::decode(&snapshot.delegations).ok_or(invalid("delegation"))?,
            svid_prefixes: SvidPrefixes::decode(&snapshot.svid_prefixes),
            secrets: WorkloadSecrets::decode(&snapshot.secrets).ok_or(invalid("secret"))?,
            federation: FederatedDomains::decode(&snapshot)
                .ok_or(invalid("federated trust domain"))?,
            pollers: RecentPollers::decode(&snapshot),
            replacement: LatestReplacement::decode(&snapshot),
            keys: TrustDomainKeyStatus::decode(&snapshot),
            witnesses: WitnessStatus::decode(snapshot.witnessing.as_ref())
                .ok_or(invalid("record of witnesses"))?,
            vault: SealedVault::decode(&snapshot),
            idempotency: RememberedResults::decode(&snapshot)?,
            operators: Operators::decode(&snapshot)?,
            grants: Grants::decode(&snapshot)?,
            api_keys: ApiKeys::decode(&snapshot)?,
            approvals: Approvals::decode(snapshot.approvals.as_ref()).ok_or(invalid("request"))?,
            incidents: IncidentList::from(snapshot.incidents.take()),
            detection: DetectionProgress::decode(snapshot.detection.take())
                .ok_or(invalid("detection"))?,
            ..Self::default()
        };
        state.storage = LogStorage::decode(snapshot.audit_storage.take(), state.audit_size())
            .ok_or(invalid("audit storage record"))?;
        state.cluster = ClusterRecord::decode(&snapshot, &state.authorities)?;
        state.restart_history(state.position());
        Ok(state)
    }
}
