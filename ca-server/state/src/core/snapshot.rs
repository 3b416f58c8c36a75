//! Encodes and decodes snapshots of the whole state.
//!
//! A decoded state, including its rebuilt indexes, is equal to the original and behaves identically. Decoding validates
//! the snapshot. `mintmark_consensus` stores and transfers snapshots.

use std::mem::take;

use mintmark_governance::api_key::ApiKey;
use mintmark_governance::grant::Grant;
use mintmark_governance::operator::Operator;
use mintmark_identity::clock::Timestamp;
use mintmark_identity::entry::RegistrationEntry;
use mintmark_identity::spiffe_id::SpiffeId;
use mintmark_identity::trust_domain::TrustDomain;
use mintmark_proto::convert::ids::selectors_from_state;
use mintmark_proto::mintmark::state::v1::{Entry, LiveSerial, Snapshot, TreeRoot};
use mintmark_tlog::{Frontier, Hash};
use prost::Message as _;

use crate::State;
use crate::agents::AttestedAgent;
use crate::agents::evictions::Evictions;
use crate::agents::instances::JoinedInstances;
use crate::audit::witnesses::WitnessStatus;
use crate::authorities::bundles::TrustDomainBundle;
use crate::cluster::epoch::EpochHistory;
use crate::cluster::settings::{ClusterRecord, check_log_key, check_settings};
use crate::cluster::trust_domain_key_change::TrustDomainKeyStatus;
use crate::compliance::detection::DetectionProgress;
use crate::compliance::incidents::IncidentList;
use crate::core::format::{FORMAT_FIRST, FORMAT_NEWEST};
use crate::exchange::delegations::Delegations;
use crate::exchange::token_exchanges::TokenExchanges;
use crate::federation::FederatedDomains;
use crate::governance::approvals::Approvals;
use crate::governance::privilege::SvidPrefixes;
use crate::issuance::SERIAL_LENGTH;
use crate::kubernetes::connected_cluster::ConnectedCluster;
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

impl State {
    /// Encodes the whole state as a snapshot.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        let mut snapshot = Snapshot {
            version: self.format_version(),
            applied_index: self.applied_index,
            command_time_ms: self.now.unix_millis(),
            nodes: self.agent_records().cloned().collect(),
            join_tokens: self.tokens.iter().cloned().collect(),
            authorities: self.authorities.iter().cloned().collect(),
            servers: self.servers().cloned().collect(),
            vault_records: self.vault.records().cloned().collect(),
            wrapped_data_keys: self.vault.all_wrapped_keys().cloned().collect(),
            audit_frontier: self.audit.frontier.encode(),
            last_checkpoint: self.audit.last_checkpoint.clone(),
            recent_roots: self.recent_roots(),
            idempotency: self.idempotency.records().collect(),
            live_serials: self.live_serials(),
            entry_counter: self.entries.deleted_revision_max,
            next_node_id: self.servers.next_id,
            server_left_at_ms: self.servers.last_departure_ms,
            hold: self.epochs.hold.clone(),
            rebirth: self.epochs.rebirth.clone(),
            backed_up_at_ms: self.epochs.backed_up_at_ms,
            replacement: self.replacement.clone(),
            data_key_known_outside: self.vault.exposed_data_key_version,
            key_change: self.keys.change.clone(),
            trust_domain_key_known_outside: self.keys.may_be_exposed,
            operators: self.operators().map(Into::into).collect(),
            grants: self.grants().map(Into::into).collect(),
            api_keys: self.api_keys().map(Into::into).collect(),
            governed_since_ms: self
                .grants
                .governance_enabled_at
                .map_or(0, Timestamp::unix_millis),
            witnessing: self.witnesses.encode(),
            evictions: self.evictions.as_ref().map(Evictions::encode),
            approvals: self.approvals.encode(),
            incidents: self.incidents.encode(),
            detection: self.detection.encode(),
            token_exchanges: self.token_exchanges.encode(),
            delegations: self.delegations.encode(),
            secrets: self.secrets.encode(),
            svid_prefixes: self.svid_prefixes.encode(),
            tpm_enrolments: self.tpm_enrolments.values().cloned().collect(),
            kubernetes_clusters: self
                .kubernetes
                .values()
                .map(ConnectedCluster::encode)
                .collect(),
            joined_instances: self.instances.encode(),
            federated_domains: self.federation.records().cloned().collect(),
            ended_federations: self.federation.ended_federations(),
            bundle_pollers: self.federation.pollers_record(),
            foreign_authorities: self.authorities.foreign().cloned().collect(),
            authority_request: self.authorities.request.clone(),
            ..Snapshot::default()
        };
        if let Some(cluster) = &self.cluster {
            snapshot.trust_domain = cluster.trust_domain.as_str().to_owned();
            snapshot.cluster_id = cluster.cluster_id.to_vec();
            snapshot.epoch = cluster.epoch;
            snapshot.settings = Some(cluster.settings.clone());
            snapshot.trust_domain_key = Some(cluster.trust_domain_key.clone());
            snapshot.log_key = Some(cluster.log_key.clone());
            snapshot.bundle_counter = cluster.bundle.change_count;
        }
        self.encode_with_entries(snapshot)
    }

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
        for entry in self.entries.iter() {
            bytes.push(ENTRIES_KEY);
            bytes.extend(Entry::from(entry).encode_length_delimited_to_vec());
        }
        bytes.extend(rest.encode_to_vec());
        bytes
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
        let mut state = Self {
            now: Timestamp::from_unix_millis(snapshot.command_time_ms),
            applied_index: snapshot.applied_index,
            ..Self::default()
        };
        state.restore_entries(take(&mut snapshot.entries))?;
        state.entries.deleted_revision_max = snapshot.entry_counter;
        state.restore_nodes(&snapshot)?;
        state.restore_tokens(&snapshot)?;
        state.restore_serials(&snapshot)?;
        state.restore_audit(&snapshot)?;
        state.restore_the_rest(&snapshot)?;
        state.restore_operators(&snapshot)?;
        state.incidents = IncidentList::from(snapshot.incidents.take());
        state.detection = DetectionProgress::decode(snapshot.detection.take())
            .ok_or(SnapshotError::InvalidRecord("detection"))?;
        state.cluster = state.restore_cluster(&snapshot)?;
        state.restart_history(state.position());
        Ok(state)
    }

    fn recent_roots(&self) -> Vec<TreeRoot> {
        let roots = self.audit.recent_roots.iter();
        roots
            .map(|(size, root)| TreeRoot {
                size: *size,
                root: root.to_vec(),
            })
            .collect()
    }

    fn live_serials(&self) -> Vec<LiveSerial> {
        let serials = self.serials.iter();
        serials
            .map(|(serial, not_after_ms)| LiveSerial {
                serial: serial.to_vec(),
                not_after_ms,
            })
            .collect()
    }

    /// Consumes the messages, so that the memory of each message can be reused for the next entry.
    fn restore_entries(&mut self, entries: Vec<Entry>) -> Result<(), SnapshotError> {
        for wire in entries {
            let entry = RegistrationEntry::try_from(&wire);
            self.entries
                .put(entry.map_err(|_| SnapshotError::InvalidRecord("entry"))?);
        }
        Ok(())
    }

    fn restore_nodes(&mut self, snapshot: &Snapshot) -> Result<(), SnapshotError> {
        for record in &snapshot.nodes {
            let id = SpiffeId::parse(&record.agent_id);
            let selectors = selectors_from_state("selectors", &record.selectors);
            let (Ok(id), Ok(selectors)) = (id, selectors) else {
                return Err(SnapshotError::InvalidRecord("attested node"));
            };
            self.nodes.put(
                id,
                AttestedAgent {
                    record: record.clone(),
                    selectors,
                },
            );
        }
        for stored in &snapshot.tpm_enrolments {
            let hash = stored.enrolment.as_ref().map(|one| &*one.ek_sha256);
            let hash = hash.and_then(|hash| hash.try_into().ok());
            let hash = hash.ok_or(SnapshotError::InvalidRecord("TPM enrolment"))?;
            self.tpm_enrolments.insert(hash, stored.clone());
        }
        for stored in &snapshot.kubernetes_clusters {
            let cluster = ConnectedCluster::decode(stored);
            let cluster = cluster.ok_or(SnapshotError::InvalidRecord("Kubernetes cluster"))?;
            self.kubernetes.insert(cluster.name().to_owned(), cluster);
        }
        let instances = JoinedInstances::decode(&snapshot.joined_instances);
        self.instances = instances.ok_or(SnapshotError::InvalidRecord("instance"))?;
        Ok(())
    }

    fn restore_tokens(&mut self, snapshot: &Snapshot) -> Result<(), SnapshotError> {
        for token in &snapshot.join_tokens {
            let hash = <[u8; 32]>::try_from(&*token.token_sha256);
            let hash = hash.map_err(|_| SnapshotError::InvalidRecord("join token"))?;
            self.tokens.put(hash, token.clone());
        }
        Ok(())
    }

    fn restore_serials(&mut self, snapshot: &Snapshot) -> Result<(), SnapshotError> {
        for live in &snapshot.live_serials {
            let serial = <[u8; SERIAL_LENGTH]>::try_from(&*live.serial);
            let serial = serial.map_err(|_| SnapshotError::InvalidRecord("serial number"))?;
            self.serials.insert(serial, live.not_after_ms);
        }
        Ok(())
    }

    fn restore_audit(&mut self, snapshot: &Snapshot) -> Result<(), SnapshotError> {
        let frontier = Frontier::decode(&snapshot.audit_frontier);
        self.audit.frontier =
            frontier.map_err(|_| SnapshotError::InvalidRecord("audit frontier"))?;
        self.audit
            .last_checkpoint
            .clone_from(&snapshot.last_checkpoint);
        for known in &snapshot.recent_roots {
            let last = self.audit.recent_roots.back().map(|(size, _)| *size);
            let root = Hash::try_from(&*known.root);
            match root {
                Ok(root) if last.is_none_or(|last| last < known.size) => {
                    self.audit.recent_roots.push_back((known.size, root));
                }
                _ => return Err(SnapshotError::InvalidRecord("tree root")),
            }
        }
        // Every command records the resulting tree root, so the last recorded root must match the current root.
        let tree = (self.audit.frontier.size(), self.audit.frontier.root());
        if self
            .audit
            .recent_roots
            .back()
            .is_some_and(|last| *last != tree)
        {
            return Err(SnapshotError::InvalidRecord("tree root"));
        }
        Ok(())
    }

    fn restore_the_rest(&mut self, snapshot: &Snapshot) -> Result<(), SnapshotError> {
        for authority in &snapshot.authorities {
            self.authorities.put(authority.clone());
        }
        for authority in &snapshot.foreign_authorities {
            self.authorities.put_foreign(authority.clone());
        }
        let request = &snapshot.authority_request;
        self.authorities.request.clone_from(request);
        for server in &snapshot.servers {
            self.servers.by_id.insert(server.node_id, server.clone());
        }
        self.servers.next_id = snapshot.next_node_id;
        self.servers.last_departure_ms = snapshot.server_left_at_ms;
        self.epochs = EpochHistory {
            hold: snapshot.hold.clone(),
            rebirth: snapshot.rebirth.clone(),
            backed_up_at_ms: snapshot.backed_up_at_ms,
        };
        if let Some(wire) = &snapshot.evictions {
            let evictions =
                Evictions::decode(wire).ok_or(SnapshotError::InvalidRecord("eviction"))?;
            self.evictions = Some(evictions);
        }
        if let Some(wire) = &snapshot.token_exchanges {
            let exchanges = TokenExchanges::decode(wire);
            self.token_exchanges = exchanges.ok_or(SnapshotError::InvalidRecord("token"))?;
        }
        let delegations = Delegations::decode(&snapshot.delegations);
        self.delegations = delegations.ok_or(SnapshotError::InvalidRecord("delegation"))?;
        self.svid_prefixes = SvidPrefixes::decode(&snapshot.svid_prefixes);
        let secrets = WorkloadSecrets::decode(&snapshot.secrets);
        self.secrets = secrets.ok_or(SnapshotError::InvalidRecord("secret"))?;
        let federation = FederatedDomains::decode(snapshot);
        self.federation =
            federation.ok_or(SnapshotError::InvalidRecord("federated trust domain"))?;
        self.replacement.clone_from(&snapshot.replacement);
        self.vault.exposed_data_key_version = snapshot.data_key_known_outside;
        self.keys = TrustDomainKeyStatus {
            change: snapshot.key_change.clone(),
            may_be_exposed: snapshot.trust_domain_key_known_outside,
        };
        let witnesses = WitnessStatus::decode(snapshot.witnessing.as_ref());
        self.witnesses = witnesses.ok_or(SnapshotError::InvalidRecord("record of witnesses"))?;
        for record in &snapshot.vault_records {
            self.vault.put_record(record.clone());
        }
        for key in &snapshot.wrapped_data_keys {
            self.vault.put_wrapped_key(key.clone());
        }
        for record in &snapshot.idempotency {
            if !self.idempotency.insert_record(record) {
                return Err(SnapshotError::InvalidRecord("idempotency record"));
            }
        }
        Ok(())
    }

    fn restore_operators(&mut self, snapshot: &Snapshot) -> Result<(), SnapshotError> {
        for wire in &snapshot.operators {
            let operator =
                Operator::try_from(wire).map_err(|_| SnapshotError::InvalidRecord("operator"))?;
            self.operators.insert(operator.id, operator);
        }
        for wire in &snapshot.grants {
            let grant = Grant::try_from(wire).map_err(|_| SnapshotError::InvalidRecord("grant"))?;
            let checked = grant.validate();
            checked.map_err(|_| SnapshotError::InvalidRecord("grant"))?;
            self.grants.put(grant);
        }
        for wire in &snapshot.api_keys {
            let key =
                ApiKey::try_from(wire).map_err(|_| SnapshotError::InvalidRecord("API key"))?;
            self.api_keys.insert(key.id, key);
        }
        let approvals = Approvals::decode(snapshot.approvals.as_ref());
        self.approvals = approvals.ok_or(SnapshotError::InvalidRecord("request"))?;
        let since_ms = snapshot.governed_since_ms;
        self.grants.governance_enabled_at =
            (since_ms != 0).then(|| Timestamp::from_unix_millis(since_ms));
        Ok(())
    }

    fn restore_cluster(&self, snapshot: &Snapshot) -> Result<Option<ClusterRecord>, SnapshotError> {
        if snapshot.trust_domain.is_empty() {
            return Ok(None);
        }
        let wrong = |what| move |_| SnapshotError::InvalidRecord(what);
        let trust_domain = TrustDomain::parse(&snapshot.trust_domain)
            .map_err(|_| SnapshotError::InvalidRecord("trust domain"))?;
        let cluster_id = <[u8; 16]>::try_from(&*snapshot.cluster_id)
            .map_err(|_| SnapshotError::InvalidRecord("cluster id"))?;
        let settings = snapshot.settings.clone().unwrap_or_default();
        let ttls = check_settings(&settings).map_err(wrong("settings record"))?;
        let log_key = snapshot.log_key.clone().unwrap_or_default();
        let log_verifier = check_log_key(&log_key, &trust_domain).map_err(wrong("log key"))?;
        let bundle = TrustDomainBundle::from_authorities(
            &trust_domain,
            &self.authorities,
            &settings,
            snapshot.epoch,
            snapshot.bundle_counter,
        );
        Ok(Some(ClusterRecord {
            trust_domain,
            cluster_id,
            epoch: snapshot.epoch,
            settings,
            ttls,
            trust_domain_key: snapshot.trust_domain_key.clone().unwrap_or_default(),
            log_key,
            log_verifier,
            bundle,
            format: snapshot.version,
        }))
    }
}
