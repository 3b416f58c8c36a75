//! The replicated state of a trust domain. The state can be modified only through this crate.
//!
//! - [`State::apply`] is deterministic. It does not use clocks, randomness, I/O or private keys, so the same commands
//!   produce the same state on every server.
//! - Command time never decreases within an epoch.
//! - Every audited decision appends a leaf to the audit log's Merkle tree. The tree's size and root hash are part of
//!   the state.
//!
//! `core` contains the code shared by all commands, and each of the other modules implements one feature. Commands are
//! ordered and stored by `mintmark-consensus`.
//!
//! Each feature keeps its data in a struct with private fields, and other features must use that struct's methods.
//! Rules that involve several features, or that append audit events, are methods of [`State`].

mod agents;
mod audit;
mod authorities;
mod cluster;
mod compliance;
mod core;
mod entries;
mod exchange;
mod federation;
mod governance;
mod issuance;
mod kubernetes;
mod secrets;
#[cfg(feature = "testing")]
pub mod testing;

use std::cell::OnceCell;

use mintmark_identity::clock::Timestamp;
use mintmark_proto::mintmark::raft::v1::actor::Kind as ActorKind;
use mintmark_proto::mintmark::raft::v1::command::Body;
use mintmark_proto::mintmark::raft::v1::{Actor, Command, CommandResult, Refusal};
use sha2::{Digest as _, Sha256};

pub use agents::departures::{AgentCount, DEPARTED_RECORD_RETENTION, has_departed};
pub use agents::evictions::EVICTIONS_MAX;
pub use agents::join_tokens::{
    JOIN_TOKENS_MAX, UNUSED_TOKENS_PER_OPERATOR_MAX, join_token_leaf_subject,
};
pub use agents::machines::pod_identity_prefix;
pub use agents::node_limit::CLUSTER_NODES_MAX;
pub use agents::node_names::{NAME_CONFLICTS_MAX, NodeNameConflict, names_its_parent};
pub use agents::pending_agents::{PENDING_AGENT_PREFIX, pending_agent_id};
pub use agents::unknown_agents::UnknownAgentAction;
pub use agents::{ACKNOWLEDGEMENT_BATCH_MAX, AGENT_ID_SELECTOR, RESUME_OFFLINE_MAX};
pub use audit::storage::DAMAGED_OBJECTS_MAX;
pub use audit::witnesses::{
    DEFAULT_QUORUM_OUTAGE_MAX, DEFAULT_RENEWAL_GRACE, MissingQuorumEffect, witness_mode_name,
};
pub use audit::{
    DECISION_ACCEPTED, DECISION_DENIED, LEAF_LENGTH_MAX, RECENT_ROOTS_MAX, changes, erased,
};
pub use authorities::acknowledgements::missing_acknowledgements;
pub use authorities::authority_lifetime::{
    JWT_KEY_LIFETIME_RANGE, authority_validity, new_authority_lifetime,
};
pub use authorities::bundle_pollers::BUNDLE_POLLERS_MAX;
pub use authorities::foreign_authorities::{FOREIGN_AUTHORITIES_MAX, other_trust_domain_of};
pub use authorities::jwt_keys::{JWT_KEY_LEAD_TIME, has_outdated_jwt_key_type};
pub use authorities::post_quantum::{POST_QUANTUM_PROFILE_VERSION, matches_post_quantum_mode};
pub use authorities::replacement::ROTATED_KINDS;
pub use authorities::{authority_kind_name, is_pending_or_in_bundle};
pub use cluster::data_key::{DataKeyStep, RESEALED_RECORDS_MAX, next_data_key_step};
pub use cluster::epoch::{
    BACKUP_FINGERPRINT_PREFIX, BACKUP_RECIPIENTS_MAX, EPOCH_DENIED_AGENTS_MAX,
};
pub use cluster::servers::peer_keys::{PEER_KEY_LIFETIME, PeerKeyStep, peer_key_created_at};
pub use cluster::servers::{SERVERS_MAX, is_valid_name_or_address};
pub use cluster::settings::{
    RETENTION_FOREVER, SettingChange, diff_settings, keeps_for_a_time, to_key_values,
};
pub use compliance::detection::{FINDINGS_MAX, LOCKOUT_DURATION, LOCKOUTS_MAX};
pub use compliance::incidents::{
    INCIDENT_NOTES_MAX, INCIDENT_TEXT_MAX, INCIDENTS_MAX, NotificationDuty,
};
pub use compliance::reports::report_leaf_subject;
pub use core::after_restore::{AfterRestore, Withdrawal};
pub use core::apply_context::ISSUANCE_CLOCK_SKEW_MAX;
pub use core::command::{
    COMMAND_VERSION, Needs, accepts_admin_svid, after_restore, command_name, every_command,
    is_known_command, min_format, required_permission,
};
pub use core::event::{EVENTS_MAX, Event, EventsDropped, StatePosition};
pub use core::format::{
    FORMAT_ATTESTATION_HANDOVER, FORMAT_AUDIT_ARCHIVE, FORMAT_AUDIT_ERASURE,
    FORMAT_AUTHORITY_REPLACEMENT, FORMAT_COMPACT_AUDIT_LOG, FORMAT_ENTRY_OWNERS, FORMAT_EPOCHS,
    FORMAT_FIRST, FORMAT_FUTURE_NODES, FORMAT_GRANTS, FORMAT_GUARDS, FORMAT_KEPT_ACKNOWLEDGEMENTS,
    FORMAT_KEY_REVOCATIONS, FORMAT_KUBERNETES_CLUSTERS, FORMAT_LARGE_RESTORES, FORMAT_LOG_JOURNAL,
    FORMAT_MACHINE_BANS, FORMAT_MESH_PROXIES, FORMAT_NEWEST, FORMAT_NON_VOTERS, FORMAT_OFFLINE_CA,
    FORMAT_PARTNER_PINS, FORMAT_POST_QUANTUM, FORMAT_POST_QUANTUM_CALLERS, FORMAT_RELEASE_0_3,
    FORMAT_RENEWAL_PROGRESS, FORMAT_ROTATION_DEADLINES, FORMAT_TOKENLESS_JOINS, FORMAT_WITNESSES,
};
pub use core::refusals::{newer_format_needed_message, refusal_code};
pub use core::snapshot::SnapshotError;
pub use entries::authorization::ENTRY_DEPTH_MAX;
pub use entries::change_log::{AgentSvidUpdate, Change as LoggedChange, ChangeLog};
pub use entries::entry_graph::EntryGraph;
pub use entries::{ENTRY_BATCH_MAX, RegistrationEntries};
pub use exchange::delegations::{DELEGATED_TOKEN_TTL_MAX, DELEGATIONS_PER_PERSON_MAX};
pub use exchange::token_exchanges::{
    EXCHANGED_SVID_TTL_MAX, SPENT_TOKENS_MAX, TOKEN_ISSUERS_MAX, TOKEN_LIFETIME_MAX,
};
pub use federation::partner_authorities::with_authorities_among;
pub use federation::{FEDERATED_DOMAINS_MAX, FederatedTrustDomain, limit_skipped_keys};
pub use governance::api_keys::{API_KEYS_MAX, api_key_selector, api_key_sign_in_selectors};
pub use governance::approvals::{
    ACTION_BYTES_MAX, APPROVAL_DELAY_RANGE, APPROVALS_MAX, AUTHENTICATORS_MAX,
    AUTHENTICATORS_PER_OPERATOR_MAX, EMERGENCY_CONFIRMATION_TIMEOUT, OPEN_REQUESTS_MAX,
    OPEN_REQUESTS_PER_REQUESTER_MAX, POLICY_BYTES_MAX, REQUEST_TTL, decode_action, describe_action,
    describe_rule, encode_action,
};
pub use governance::grants::GRANTS_MAX;
pub use governance::operators::OPERATORS_MAX;
pub use governance::privilege::{
    Admission, DEFAULT_SVID_PREFIX, Holder, Privilege, Step, Target, Via,
};
pub use governance::rights::TRIAL_ENTRY_TTL_MAX;
pub use governance::sessions::{OPERATOR_SVID_TTL, operator_name_vault_record};
pub use issuance::pods::ScheduledPod;
pub use issuance::{INTENT_BATCH_MAX, intent_format};
pub use kubernetes::connected_cluster::{
    ConnectedCluster, STATIC_ENTRY_MARKER, cluster_of_agent, cluster_of_entry, federation_manager,
};
pub use secrets::{SECRETS_MAX, SECRETS_PER_TENANT_MAX};

use core::apply_context::ApplyContext;
use core::command::ReplicatedCommand as _;
use core::event::History;
use core::idempotency::IdempotencyLookup;
use core::refusals::{CommandRefusal, expand_refusal_reasons};

/// The outcome of applying one command.
#[derive(Debug, Clone, PartialEq)]
pub struct ApplyOutcome {
    /// The result returned to the proposer.
    pub result: CommandResult,
    /// The canonical encoding of each appended leaf, in order. Their hashes have already been added to the tree.
    pub leaves: Vec<Vec<u8>>,
    /// Index of the first appended leaf, which equals the size of the tree before the command.
    pub first_leaf_index: u64,
    /// The resulting events, in order.
    pub events: Vec<Event>,
}

/// The replicated state of a trust domain.
#[derive(Debug, Clone, Default)]
pub struct State {
    /// `None` before the cluster was initialised.
    cluster: Option<cluster::settings::ClusterRecord>,
    now: Timestamp,
    applied_index: u64,
    entries: RegistrationEntries,
    nodes: agents::AttestedAgents,
    /// `None` until the cluster's format supports the expiry of agent records.
    downtime: Option<agents::downtime::Downtime>,
    tokens: agents::join_tokens::JoinTokens,
    instances: agents::instances::JoinedInstances,
    tpm_enrolments: agents::tpm_enrolments::TpmEnrolments,
    serials: issuance::UnexpiredSerials,
    authorities: authorities::Authorities,
    servers: cluster::servers::Servers,
    vault: cluster::vault::SealedVault,
    replacement: authorities::replacement::LatestReplacement,
    audit: audit::AuditTree,
    storage: audit::storage::LogStorage,
    idempotency: core::idempotency::RememberedResults,
    epochs: cluster::epoch::EpochHistory,
    /// `None` until the cluster's format supports eviction records.
    evictions: Option<agents::evictions::Evictions>,
    keys: cluster::trust_domain_key_change::TrustDomainKeyStatus,
    operators: governance::operators::Operators,
    grants: governance::grants::Grants,
    witnesses: audit::witnesses::WitnessStatus,
    api_keys: governance::api_keys::ApiKeys,
    approvals: governance::approvals::Approvals,
    incidents: compliance::incidents::IncidentList,
    detection: compliance::detection::DetectionProgress,
    token_exchanges: exchange::token_exchanges::TokenExchanges,
    delegations: exchange::delegations::Delegations,
    secrets: secrets::WorkloadSecrets,
    svid_prefixes: governance::privilege::SvidPrefixes,
    federation: federation::FederatedDomains,
    pollers: authorities::bundle_pollers::RecentPollers,
    kubernetes: kubernetes::ConnectedClusters,
    /// Recent events. They are local to this process and not part of the replicated state. A server that starts from a
    /// snapshot has no events, so its agents receive a full resync.
    events: History<Event>,
    /// Local to this process, like `events`.
    change_log: ChangeLog,
    /// One fingerprint for the start of `events`, plus one for each command that added events. Local to this process.
    fingerprints: History<u64>,
}

impl PartialEq for State {
    fn eq(&self, other: &Self) -> bool {
        self.cluster == other.cluster
            && self.now == other.now
            && self.applied_index == other.applied_index
            && self.entries == other.entries
            && self.nodes == other.nodes
            && self.downtime == other.downtime
            && self.tokens == other.tokens
            && self.instances == other.instances
            && self.tpm_enrolments == other.tpm_enrolments
            && self.serials == other.serials
            && self.authorities == other.authorities
            && self.servers == other.servers
            && self.vault == other.vault
            && self.replacement == other.replacement
            && self.audit == other.audit
            && self.storage == other.storage
            && self.idempotency == other.idempotency
            && self.epochs == other.epochs
            && self.evictions == other.evictions
            && self.keys == other.keys
            && self.operators == other.operators
            && self.grants == other.grants
            && self.witnesses == other.witnesses
            && self.api_keys == other.api_keys
            && self.approvals == other.approvals
            && self.incidents == other.incidents
            && self.detection == other.detection
            && self.token_exchanges == other.token_exchanges
            && self.delegations == other.delegations
            && self.secrets == other.secrets
            && self.svid_prefixes == other.svid_prefixes
            && self.federation == other.federation
            && self.pollers == other.pollers
            && self.kubernetes == other.kubernetes
    }
}

impl State {
    /// Creates an empty state.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Applies the command at this Raft log index. Several commands may share an index, in which case they are applied
    /// independently and in order.
    ///
    /// Call [`is_known_command`] first. This method rejects commands that this build does not recognize, but a newer
    /// build might apply them.
    pub fn apply(&mut self, index: u64, command: &Command) -> ApplyOutcome {
        self.skip_log_entry(index);
        self.now = self.now.max(Timestamp::from_unix_millis(command.time_ms));
        self.update_departures();
        let anonymous = Actor {
            kind: ActorKind::Unspecified.into(),
            ..Actor::default()
        };
        let actor = command.actor.as_ref().unwrap_or(&anonymous);
        let mut context = ApplyContext {
            now: self.now,
            log_index: index,
            actor,
            roles: self.roles_of_actor(actor, self.now),
            role_granting_ids: OnceCell::new(),
            secret_granting_ids: OnceCell::new(),
            approval: None,
            changes: Vec::new(),
            request_sha256: command.body.as_ref().map(body_sha256).unwrap_or_default(),
            leaves: Vec::new(),
            events: Vec::new(),
        };
        let first_leaf_index = self.audit_size();
        let mut result = self.decide(&mut context, command);
        self.update_departures();
        result.first_leaf_index = first_leaf_index;
        result.epoch = self.epoch();
        expand_refusal_reasons(&mut result, self.format_version());
        let ApplyContext { leaves, events, .. } = context;
        self.audit.remember_root();
        let position = self.position();
        for event in &events {
            if *event == Event::Initialized {
                self.restart_history(StatePosition {
                    index: 0,
                    ..position
                });
            }
            self.events.push(position, event.clone());
        }
        if !events.is_empty() {
            self.record_fingerprint(position);
        }
        ApplyOutcome {
            result,
            leaves,
            first_leaf_index,
            events,
        }
    }

    fn restart_history(&mut self, position: StatePosition) {
        self.events = History::starting_at(position);
        self.change_log = ChangeLog::starting_at(position);
        self.fingerprints = History::starting_at(position);
        self.record_fingerprint(position);
    }

    /// The audit root covers all earlier changes. The position and the time cover commands without an audit event.
    fn record_fingerprint(&mut self, position: StatePosition) {
        let digest = Sha256::new()
            .chain_update(self.audit_root())
            .chain_update(position.to_sequence_number().to_be_bytes())
            .chain_update(self.now.unix_millis().to_be_bytes())
            .finalize();
        let prefix = digest.first_chunk().copied().unwrap_or_default();
        self.fingerprints.push(position, u64::from_be_bytes(prefix));
    }

    /// Records a log entry that does not contain a command.
    pub fn skip_log_entry(&mut self, index: u64) {
        self.applied_index = self.applied_index.max(index);
    }

    /// Runs the checks common to all commands, then decides the outcome and stores the result.
    fn decide(&mut self, context: &mut ApplyContext<'_>, command: &Command) -> CommandResult {
        let Some(body) = &command.body else {
            return CommandRefusal::invalid("the command has no body").into_command_result();
        };
        if command.version != COMMAND_VERSION {
            return CommandRefusal::invalid("the command's version is unknown")
                .into_command_result();
        }
        if self.cluster.is_none() && !matches!(body, Body::InitializeCluster(_)) {
            return core::refusals::not_initialized_refusal().into_command_result();
        }
        let remembered = match self.idempotency.remembered(context, command, body) {
            Ok(IdempotencyLookup::Result(result)) => return *result,
            Ok(IdempotencyLookup::Key(key)) => Ok(key),
            Err(refused) => Err(refused),
        };
        let decided = remembered.and_then(|key| {
            context.approval = self.find_approval(context, body)?;
            self.check_source(context.actor, body)?;
            self.check_rules(context, body)?;
            self.check_policy_was_evaluated(context, body)?;
            context.changes = self.changes_for_audit(context, body);
            Ok(key)
        });
        let (key, decided) = match decided {
            Ok(key) => (key, Body::APPLY(self, context, body)),
            Err(refused) => (None, Err(refused)),
        };
        let result = decided.unwrap_or_else(|refused| {
            // The denial cannot be recorded until the cluster is initialized, because there is no audit log yet.
            if self.cluster.is_some() {
                let leaf = body.audit_event(context);
                self.append_denial(context, leaf, &refused);
            }
            refused.into_command_result()
        });
        self.void_requests_reached_anew(context);
        if let Some(approval) = context.approval {
            self.approvals
                .record_approval_used(approval, &result, context.now);
        }
        if let Some((key, request)) = key
            && is_final(&result, self.format_version())
        {
            let stored = core::refusals::to_stored_result(&result, self.format_version());
            self.idempotency
                .remember(key, request, &stored, context.now);
        }
        result
    }
}

/// Returns true if the result should be stored and returned again for retries. Stale commands are rebuilt and resent
/// under the same key, and transient rejections are retried later. An inherently invalid command would fail again, so
/// its result does not need to be stored.
fn is_final(result: &CommandResult, format: u32) -> bool {
    use Refusal::{ApprovalNeeded, AuthorityInUse, NotAcknowledged, NotInitialized, Stale};
    match result.refusal() {
        Refusal::Unspecified => true,
        Stale | NotAcknowledged | NotInitialized | AuthorityInUse | ApprovalNeeded => false,
        refusal => {
            let has_reason = result.reason.is_some();
            debug_assert!(
                has_reason || refusal == Refusal::Invalid,
                "a stored refusal must have a numbered reason: {}",
                result.detail
            );
            has_reason || format < FORMAT_RELEASE_0_3
        }
    }
}

/// Returns the SHA-256 hash of the encoded command body. Returns zeros for a batch of intents, because the audit event
/// of each intent has its own hash.
fn body_sha256(body: &Body) -> [u8; 32] {
    if matches!(body, Body::IssueBatch(_)) {
        return [0; 32];
    }
    let mut bytes = Vec::with_capacity(body.encoded_len());
    body.encode(&mut bytes);
    Sha256::digest(bytes).into()
}

/// Read access to the history.
impl State {
    /// Returns this state's position in the history.
    #[must_use]
    pub fn position(&self) -> StatePosition {
        StatePosition {
            epoch: self.epoch(),
            index: self.applied_index,
        }
    }

    /// Returns a fingerprint of the changes up to `position`. A position alone is ambiguous, because a server whose
    /// disk was rolled back reuses positions for different changes.
    ///
    /// Equal fingerprints imply equal histories. The converse holds only from the first event after this process loaded
    /// a snapshot. Returns `None` if the position is no longer retained.
    #[must_use]
    pub fn history_fingerprint(&self, position: StatePosition) -> Option<u64> {
        self.fingerprints.last_until(position).copied()
    }

    /// Returns the latest timestamp of any applied command. Only a new epoch can lower it.
    #[must_use]
    pub fn last_command_time(&self) -> Timestamp {
        self.now
    }

    /// Like [`Self::events_after`], but with the position of each event.
    ///
    /// # Errors
    /// Returns [`EventsDropped`] if some of the events are no longer retained.
    #[cfg(feature = "testing")]
    pub fn events_since(
        &self,
        after: StatePosition,
    ) -> Result<impl Iterator<Item = (StatePosition, Event)> + '_, EventsDropped> {
        Ok(self.events.since(after)?.cloned())
    }

    /// Returns the events since `after`, oldest first.
    ///
    /// # Errors
    /// Returns [`EventsDropped`] if some of the events are no longer retained.
    pub fn events_after(
        &self,
        after: StatePosition,
    ) -> Result<impl ExactSizeIterator<Item = &Event>, EventsDropped> {
        Ok(self.events.since(after)?.map(|(_, event)| event))
    }
}
