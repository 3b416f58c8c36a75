//! Classifies the bans, deletions and revocations that were lost in a restore and found by `log_copy`, and determines
//! how to replay each of them.
//!
//! A replay can only remove access, because the copy of the log is not authenticated. If an event is not detailed
//! enough for an exact replay, the affected object is restricted or removed, and is listed for operator review.

mod clusters;
mod entries;
mod federations;
mod rules;

use std::collections::BTreeMap;
use std::fmt;
use std::str::FromStr;

use mintmark_governance::grant::{Grant, GrantId};
use mintmark_governance::operator::OperatorId;
use mintmark_governance::workload_secret::SecretName;
use mintmark_identity::clock::Timestamp;
use mintmark_identity::entry::EntryId;
use mintmark_identity::spiffe_id::SpiffeId;
use mintmark_proto::key_binding::is_binding_method;
use mintmark_proto::mintmark::audit::v1::{Change, EntryChange, FederationChange, GrantChange};
use mintmark_proto::mintmark::cluster::v1 as wire;
pub use mintmark_proto::mintmark::cluster::v1::Remedy;
use mintmark_proto::mintmark::raft::v1::{
    BanAgent, BeginEpoch, ChangeSecretAccess, CommandResult, DeleteEntries, DeleteSecret,
    DeleteTpmEnrolment, EndGrant, EraseOperatorName, EvictAgent, ItemResult, LostBan, PutGrant,
    Refusal, RemoveServer, RemoveTokenIssuer, RestoreInstance, RevokeApiKey, SetOperatorState,
    TaintAuthority, WithdrawAuthenticator, WithholdAccess, command::Body,
};
use mintmark_proto::mintmark::state::v1 as pb;
use prost::Message as _;
use sha2::{Digest as _, Sha256};
use thiserror::Error;

use self::federations::ended_federation;
use mintmark_state::{
    ENTRY_BATCH_MAX, FORMAT_GUARDS, LOCKOUT_DURATION, State, Withdrawal, operator_name_vault_record,
};

/// A denial, as recorded by an audit event.
#[derive(Debug, Clone, PartialEq, Default)]
pub struct LostDenial {
    /// The audit action, such as `agent.ban`.
    pub action: String,
    /// The agent, entry, key or other subject.
    pub subject: String,
    pub at: Timestamp,
    /// For a grant, its state after the change.
    pub grant: Option<GrantChange>,
    /// For a federation, its state after the change.
    pub federation: Option<FederationChange>,
    /// For an entry change, the entry's new state, limited to the fields that all log formats record.
    pub entry: Option<EntryChange>,
    /// The whole change, if the log has it.
    pub change: Option<Change>,
    /// For a ban, the agent's certificate selector, node UID selector or instance name, if recorded in the log.
    pub certificate_selector: String,
    /// For a ban, the selector with the name of the agent's Kubernetes node, if recorded in the log.
    pub node_name_selector: String,
    /// The action that the restore took instead of an exact replay. Used in reports.
    pub remedy: Remedy,
}

impl LostDenial {
    /// Creates a precautionary revocation for an API key that may have been revoked.
    #[must_use]
    pub fn api_key_revocation(id: &str) -> Self {
        Self {
            action: "key.revoke".to_owned(),
            subject: format!("key/{id}"),
            ..Self::default()
        }
    }

    /// Creates a precautionary removal of the archive's retention period, which may have been lengthened.
    #[must_use]
    pub fn archive_retention_removal() -> Self {
        Self {
            action: Withdrawal::SettingsChange.action().to_owned(),
            subject: rules::ARCHIVE_RETENTION.to_owned(),
            ..Self::default()
        }
    }

    /// Returns the denial's category.
    #[must_use]
    pub fn kind(&self) -> Option<DenialKind> {
        DenialKind::of_action(&self.action)
    }

    /// Converts the denial to a report item.
    #[must_use]
    pub fn to_report(&self, remedy: Remedy) -> Self {
        Self {
            action: self.action.clone(),
            subject: self.subject.clone(),
            at: self.at,
            remedy,
            ..Self::default()
        }
    }
}

impl From<LostDenial> for wire::LostDenial {
    fn from(denial: LostDenial) -> Self {
        Self {
            action: denial.action,
            subject: denial.subject,
            at_ms: denial.at.unix_millis(),
            grant: denial.grant,
            federation: denial.federation,
            // Servers of release 0.3 read these instead of `entry`.
            selectors: denial.entry.clone().unwrap_or_default().selectors,
            entry: denial.entry,
            change: denial.change,
            certificate_selector: denial.certificate_selector,
            node_name_selector: denial.node_name_selector,
            remedy: denial.remedy.into(),
        }
    }
}

impl From<wire::LostDenial> for LostDenial {
    fn from(denial: wire::LostDenial) -> Self {
        Self {
            remedy: denial.remedy(),
            action: denial.action,
            subject: denial.subject,
            at: Timestamp::from_unix_millis(denial.at_ms),
            grant: denial.grant,
            federation: denial.federation,
            entry: denial.entry,
            change: denial.change,
            certificate_selector: denial.certificate_selector,
            node_name_selector: denial.node_name_selector,
        }
    }
}

/// A category of denials. Operators use these categories to select which denials are replayed during a restore.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum DenialKind {
    /// Agents that were banned, evicted or replaced, identity documents that were used, and deleted TPM enrolments.
    AgentBans,
    /// Registration entries that were deleted.
    EntryDeletions,
    /// Registration entries that were changed, since the old version may grant more.
    EntryChanges,
    /// Authorities that were tainted or revoked.
    Authorities,
    /// Grants that were ended or shortened.
    Grants,
    /// Operators who were suspended or whose name was erased, and authenticators that were withdrawn.
    Operators,
    /// API keys that were revoked or rotated.
    ApiKeys,
    /// Token issuers that were removed or changed.
    Issuers,
    /// Servers that were removed, and the trust-domain key that they may still hold.
    Servers,
    /// Settings that may have been made stricter.
    Settings,
    /// Federations that were removed, or whose endpoint or bundle changed.
    Federations,
    /// Secrets that were deleted, rotated or withdrawn from an entry.
    Secrets,
    /// Kubernetes clusters that were connected, changed or deleted.
    Kubernetes,
}

/// An error parsing the name of a denial kind.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
#[error("valid kinds are {}", DenialKind::ALL.map(DenialKind::name).join(", "))]
pub struct DenialKindError;

impl DenialKind {
    /// All kinds of denials.
    pub const ALL: [Self; 13] = [
        Self::AgentBans,
        Self::EntryDeletions,
        Self::EntryChanges,
        Self::Authorities,
        Self::Grants,
        Self::Operators,
        Self::ApiKeys,
        Self::Issuers,
        Self::Servers,
        Self::Settings,
        Self::Federations,
        Self::Secrets,
        Self::Kubernetes,
    ];

    /// Returns the name used on the command line.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::AgentBans => "bans",
            Self::EntryDeletions => "deletions",
            Self::EntryChanges => "changes",
            Self::Authorities => "authorities",
            Self::Grants => "grants",
            Self::Operators => "operators",
            Self::ApiKeys => "keys",
            Self::Issuers => "issuers",
            Self::Servers => "servers",
            Self::Settings => "settings",
            Self::Federations => "federations",
            Self::Secrets => "secrets",
            Self::Kubernetes => "kubernetes",
        }
    }

    /// Returns true if the log never records enough detail to replay this kind of denial.
    #[must_use]
    pub const fn needs_operator(self) -> bool {
        matches!(self, Self::EntryChanges | Self::Servers | Self::Settings)
    }

    /// Returns the kind of denial that an accepted event with this action may represent.
    #[must_use]
    pub fn of_action(action: &str) -> Option<Self> {
        use Withdrawal as W;
        Some(match Withdrawal::of_action(action)? {
            W::AgentBan
            | W::AgentEviction
            | W::AgentKeyReplacement
            | W::InstanceJoin
            | W::TpmDeletion => Self::AgentBans,
            W::EntryDeletion => Self::EntryDeletions,
            W::EntryUpdate => Self::EntryChanges,
            W::AuthorityTaint | W::AuthorityRevocation => Self::Authorities,
            W::GrantUpdate | W::GrantEnd => Self::Grants,
            W::OperatorSuspension
            | W::OperatorLockout
            | W::OperatorNameErasure
            | W::AuthenticatorWithdrawal => Self::Operators,
            W::KeyRotation | W::KeyRevocation => Self::ApiKeys,
            W::IssuerUpdate | W::IssuerRemoval => Self::Issuers,
            W::ServerRemoval | W::ServerCompromise | W::TrustDomainKeyReplacement => Self::Servers,
            W::SettingsChange | W::WitnessesChange | W::ApprovalRuleChange | W::PolicyChange => {
                Self::Settings
            }
            W::FederationUpdate | W::FederationRefresh | W::FederationRemoval => Self::Federations,
            W::SecretRotation | W::SecretDeletion | W::SecretWithdrawal => Self::Secrets,
            W::KubernetesAssignment | W::KubernetesDeletion => Self::Kubernetes,
        })
    }
}

impl fmt::Display for DenialKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

impl FromStr for DenialKind {
    type Err = DenialKindError;

    fn from_str(text: &str) -> Result<Self, DenialKindError> {
        let mut all = Self::ALL.into_iter();
        all.find(|kind| kind.name() == text).ok_or(DenialKindError)
    }
}

/// How to replay a denial.
#[derive(Debug, Clone, PartialEq)]
#[expect(clippy::large_enum_variant, reason = "a step is consumed at once")]
pub enum DenialReplayStep {
    /// Apply this command.
    Command(Body),
    /// The denial is applied later, in a batch or when the new epoch starts.
    Deferred,
    /// The state does not contain the target of the denial.
    NothingToReplay,
    /// Commands to try in order until one is accepted. An operator must complete the remaining steps manually.
    NeedsOperator(Vec<(Remedy, Body)>),
}

impl DenialReplayStep {
    const LIST_ONLY: Self = Self::NeedsOperator(Vec::new());

    fn withdraw(body: Option<Body>) -> Self {
        Self::NeedsOperator(Vec::from_iter(body.map(|body| (Remedy::Withdrawn, body))))
    }
}

/// The outcome of a command that replays a denial.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ReplayOutcome {
    Applied,
    /// The target no longer exists or is already denied.
    NotNeeded,
    /// The command was rejected but the denial is still needed, so it must be reported.
    Refused,
}

impl From<Refusal> for ReplayOutcome {
    fn from(refusal: Refusal) -> Self {
        match refusal {
            Refusal::Unspecified => Self::Applied,
            Refusal::NotFound | Refusal::AuthorityState => Self::NotNeeded,
            _ => Self::Refused,
        }
    }
}

impl From<&CommandResult> for ReplayOutcome {
    fn from(result: &CommandResult) -> Self {
        let mut items = result.items.iter().map(ItemResult::refusal);
        let refused_item = items.find(|refusal| *refusal != Refusal::Unspecified);
        refused_item.unwrap_or_else(|| result.refusal()).into()
    }
}

/// Deferred denials, which are applied in batches or when the new epoch starts.
#[derive(Debug, Default)]
pub struct PendingDenials {
    /// Agents whose old SVIDs must not readmit them.
    evicted_agents: Vec<String>,
    /// Bans that cannot be expressed with `BanAgent`, by agent ID.
    bans: BTreeMap<String, LostBan>,
    /// Authorities that must not be in the bundle.
    authorities: Vec<String>,
    entries: Vec<String>,
}

impl PendingDenials {
    /// Determines how to replay a denial against this state.
    pub fn replay_step(
        &mut self,
        denial: &LostDenial,
        state: &State,
        now: Timestamp,
    ) -> DenialReplayStep {
        use Withdrawal as W;
        let subject = denial.subject.as_str();
        let Some(withdrawal) = Withdrawal::of_action(&denial.action) else {
            return DenialReplayStep::NothingToReplay;
        };
        match withdrawal {
            W::AgentBan => self.ban(denial, state),
            // The restored state may still contain the replaced key. The agent that has the new key re-attests
            // automatically.
            W::AgentEviction | W::AgentKeyReplacement => self.eviction(subject, state),
            W::InstanceJoin => restored_instance(subject, String::new()),
            W::TpmDeletion => deleted_tpm(subject, state),
            W::KubernetesAssignment => clusters::changed_assignment(denial, state),
            W::KubernetesDeletion => DenialReplayStep::Command(clusters::deletion(subject)),
            W::EntryDeletion if has_entry(state, subject) => {
                self.entries.push(subject.to_owned());
                DenialReplayStep::Deferred
            }
            W::EntryDeletion => DenialReplayStep::NothingToReplay,
            W::EntryUpdate => entries::changed_entry(denial, state),
            W::AuthorityTaint if state.authority(subject).is_some() => {
                let authority_id = subject.to_owned();
                DenialReplayStep::Command(Body::TaintAuthority(TaintAuthority {
                    authority_id,
                    ..TaintAuthority::default()
                }))
            }
            // Record the authority even if it is unknown, so that a statement cannot be used to readmit it later.
            W::AuthorityTaint | W::AuthorityRevocation => {
                self.authorities.push(subject.to_owned());
                DenialReplayStep::Deferred
            }
            W::GrantUpdate | W::GrantEnd => changed_grant(denial, state, now),
            W::OperatorSuspension => suspended_operator(subject, state),
            W::OperatorNameErasure => erased_name(subject, state),
            W::OperatorLockout => withheld_access(denial, state, now),
            W::AuthenticatorWithdrawal => withdrawn_authenticator(subject, state),
            W::KeyRotation | W::KeyRevocation => revoked_key(subject, state),
            W::IssuerUpdate | W::IssuerRemoval => token_issuer(denial, state),
            W::FederationRemoval => DenialReplayStep::Command(ended_federation(subject)),
            W::FederationUpdate | W::FederationRefresh => {
                federations::changed_federation(denial, state)
            }
            W::SecretRotation | W::SecretDeletion => secret(denial, state),
            W::SecretWithdrawal => withdrawn_secret(subject, state),
            W::SettingsChange => rules::changed_settings(denial, state),
            W::ApprovalRuleChange => rules::changed_approval_rule(denial, state),
            W::PolicyChange => rules::changed_policy(subject),
            // No server has ID 0, so this reports a compromise without removing a member. The cluster then replaces its
            // keys, without waiting for federation partners.
            W::ServerCompromise | W::TrustDomainKeyReplacement => {
                DenialReplayStep::withdraw(Some(Body::RemoveServer(RemoveServer {
                    node_id: 0,
                    compromised: true,
                })))
            }
            // Withdrawing these would stop the cluster.
            W::ServerRemoval | W::WitnessesChange => DenialReplayStep::LIST_ONLY,
        }
    }

    fn ban(&mut self, denial: &LostDenial, state: &State) -> DenialReplayStep {
        let Some(agent) = named_agent(&denial.subject, state) else {
            return DenialReplayStep::LIST_ONLY;
        };
        let (agent_id, certificate) = (agent.to_string(), &denial.certificate_selector);
        let method = certificate.split(':').next();
        if method.is_some_and(is_binding_method) {
            return restored_instance(certificate, agent_id);
        }
        // The state may predate the format that recorded this selector, and the epoch would then be refused.
        let certificate = match certificate.parse() {
            Ok(selector) if !state.is_machine_selector(&selector) => "",
            _ => certificate,
        };
        let is_known = state.agent_record(&agent).is_some();
        if state.format_version() >= FORMAT_GUARDS && (!is_known || !certificate.is_empty()) {
            let node_name = denial.node_name_selector.parse().ok();
            let node_name = node_name.filter(|one| state.is_node_name_selector(one));
            let ban = LostBan {
                agent_id: agent_id.clone(),
                certificate_selector: certificate.to_owned(),
                node_name_selector: node_name.map(|one| one.to_string()).unwrap_or_default(),
            };
            self.bans.insert(agent_id, ban);
            return DenialReplayStep::Deferred;
        }
        if is_known {
            return DenialReplayStep::Command(Body::BanAgent(BanAgent { agent_id }));
        }
        // A running cluster that uses an earlier format cannot store a ban for an unknown agent. It can only reject the
        // agent's old SVIDs.
        self.evicted_agents.push(agent_id);
        DenialReplayStep::LIST_ONLY
    }

    fn eviction(&mut self, subject: &str, state: &State) -> DenialReplayStep {
        let Some(agent) = named_agent(subject, state) else {
            return DenialReplayStep::LIST_ONLY;
        };
        let agent_id = agent.to_string();
        // An eviction lifts a ban. An eviction in the log copy may cancel a ban from the same copy, but not a ban that
        // is already in the state.
        self.bans.remove(&agent_id);
        self.evicted_agents.push(agent_id.clone());
        match state.agent_record(&agent) {
            Some(record) if record.banned => DenialReplayStep::LIST_ONLY,
            Some(_) => DenialReplayStep::Command(Body::EvictAgent(EvictAgent { agent_id })),
            None => DenialReplayStep::Deferred,
        }
    }

    /// Adds the deferred denials to the command that starts the new epoch, so that they take effect with it.
    #[must_use]
    pub fn add_to(&self, epoch: BeginEpoch) -> BeginEpoch {
        BeginEpoch {
            denied_agents: self.evicted_agents.clone(),
            revoked_authorities: self.authorities.clone(),
            bans: self.bans.values().cloned().collect(),
            ..epoch
        }
    }

    /// Returns the commands for the deferred entry deletions.
    pub fn entry_deletion_commands(&self) -> impl Iterator<Item = Body> {
        let batches = self.entries.chunks(ENTRY_BATCH_MAX);
        batches.map(|ids| Body::DeleteEntries(DeleteEntries { ids: ids.to_vec() }))
    }
}

/// Strips the type prefix from a subject such as `key/ID`.
pub(super) fn id_in(subject: &str) -> &str {
    subject.split_once('/').map_or(subject, |(_, id)| id)
}

#[must_use]
pub fn has_entry(state: &State, id: &str) -> bool {
    EntryId::parse(id).is_ok_and(|id| state.entry(&id).is_some())
}

/// Resolves the subject of an agent event. The subject is a hash of the agent ID if the ID is too long to fit in a
/// leaf.
fn named_agent(subject: &str, state: &State) -> Option<SpiffeId> {
    let Some(hash) = subject.strip_prefix("sha256:") else {
        return SpiffeId::parse(subject).ok();
    };
    let mut ids = state.agent_records().map(|record| &record.agent_id);
    let id = ids.find(|id| hex::encode(Sha256::digest(id)) == hash)?;
    SpiffeId::parse(id).ok()
}

fn restored_instance(instance: &str, banned_agent_id: String) -> DenialReplayStep {
    DenialReplayStep::Command(Body::RestoreInstance(RestoreInstance {
        instance: instance.to_owned(),
        banned_agent_id,
    }))
}

fn deleted_tpm(subject: &str, state: &State) -> DenialReplayStep {
    let ek_sha256 = hex::decode(id_in(subject)).unwrap_or_default();
    if state.tpm_enrolment(&ek_sha256).is_none() {
        return DenialReplayStep::NothingToReplay;
    }
    DenialReplayStep::Command(Body::DeleteTpmEnrolment(DeleteTpmEnrolment { ek_sha256 }))
}

fn changed_grant(denial: &LostDenial, state: &State, now: Timestamp) -> DenialReplayStep {
    let id = id_in(&denial.subject);
    let old = id.parse::<GrantId>().ok().and_then(|id| state.grant(&id));
    let Some(old) = old else {
        return DenialReplayStep::NothingToReplay;
    };
    let change = denial.grant.as_ref();
    let change = change.filter(|_| denial.action == "grant.update");
    let new = change.and_then(|change| after(old, change));
    let is_alike = |new: &Grant| new.role == old.role && old.scope.contains_scope(&new.scope);
    match new.filter(|new| is_alike(new) && new.is_live(now)) {
        // The change only extended the grant, so there is nothing to remove.
        Some(new) if new.scope == old.scope && new.outlasts(old) => {
            DenialReplayStep::NothingToReplay
        }
        Some(mut new) if old.outlasts(&new) => {
            // The change that brought the review date forward may also have extended the expiry. The extension must not
            // be replayed.
            new.until = new.until.into_iter().chain(old.until).min();
            let grant = Some((&new).into());
            DenialReplayStep::Command(Body::PutGrant(PutGrant { grant }))
        }
        // The holder or the role changed, so it is unknown how much of the old grant remains.
        _ => DenialReplayStep::Command(Body::EndGrant(EndGrant { id: id.to_owned() })),
    }
}

/// Reconstructs the changed grant, provided that the audit event shows every field that changed.
fn after(old: &Grant, change: &GrantChange) -> Option<Grant> {
    let time = |millis: i64| (millis != 0).then(|| Timestamp::from_unix_millis(millis));
    let new = Grant {
        role: change.role.parse().ok()?,
        scope: change.scope.parse().ok()?,
        until: time(change.until_ms),
        review_by: time(change.review_by_ms),
        ..old.clone()
    };
    let sha256 = Sha256::digest(pb::Grant::from(&new).encode_to_vec());
    (sha256.as_slice() == change.grant_sha256).then_some(new)
}

fn erased_name(subject: &str, state: &State) -> DenialReplayStep {
    let id = id_in(subject).to_owned();
    let record = id.parse().ok().map(|id| operator_name_vault_record(&id));
    match record.and_then(|name| state.vault_record(&name)) {
        Some(_) => DenialReplayStep::Command(Body::EraseOperatorName(EraseOperatorName { id })),
        None => DenialReplayStep::NothingToReplay,
    }
}

fn suspended_operator(subject: &str, state: &State) -> DenialReplayStep {
    let id = id_in(subject).to_owned();
    let suspension = SetOperatorState {
        id,
        suspended: true,
    };
    keep_operator_out(subject, state, Body::SetOperatorState(suspension))
}

/// Replays a detection rule's lockout. Its one-hour duration restarts with the restore.
fn withheld_access(denial: &LostDenial, state: &State, now: Timestamp) -> DenialReplayStep {
    if now >= denial.at.saturating_add(LOCKOUT_DURATION) {
        return DenialReplayStep::NothingToReplay;
    }
    let lockout = WithholdAccess {
        operator_id: id_in(&denial.subject).to_owned(),
        rule: "restore".to_owned(),
    };
    keep_operator_out(&denial.subject, state, Body::WithholdAccess(lockout))
}

/// If an operator's first sign-in was lost in the restore, they could simply sign in again. For an API key, the key is
/// revoked instead. A user cannot be identified from the log and would be assigned a new ID, so sign-in is disabled.
fn keep_operator_out(subject: &str, state: &State, command: Body) -> DenialReplayStep {
    let Ok(id) = id_in(subject).parse::<OperatorId>() else {
        return DenialReplayStep::NothingToReplay;
    };
    if state.operator(&id).is_some() {
        DenialReplayStep::Command(command)
    } else if state.api_key(&id).is_some() {
        revoked_key(subject, state)
    } else {
        DenialReplayStep::withdraw(rules::turn_sign_in_off(state))
    }
}

fn withdrawn_authenticator(subject: &str, state: &State) -> DenialReplayStep {
    let id = id_in(subject).to_owned();
    let mut all = state.authenticators();
    if all.any(|one| one.id == id && one.withdrawn_at_ms == 0) {
        DenialReplayStep::Command(Body::WithdrawAuthenticator(WithdrawAuthenticator { id }))
    } else {
        DenialReplayStep::NothingToReplay
    }
}

/// The log does not contain the issuer's new configuration, so the issuer is removed until an operator adds it again.
fn token_issuer(denial: &LostDenial, state: &State) -> DenialReplayStep {
    let name = id_in(&denial.subject).to_owned();
    if !state.token_issuers().any(|issuer| issuer.name == name) {
        return DenialReplayStep::NothingToReplay;
    }
    let removal = Body::RemoveTokenIssuer(RemoveTokenIssuer { name });
    match denial.action.as_str() {
        "issuer.update" => DenialReplayStep::withdraw(Some(removal)),
        _ => DenialReplayStep::Command(removal),
    }
}

/// Revokes the key even if it was only rotated, because the old secret may have leaked and the new secret was lost in
/// the restore.
fn revoked_key(subject: &str, state: &State) -> DenialReplayStep {
    let id = id_in(subject).to_owned();
    let is_known = id
        .parse::<OperatorId>()
        .is_ok_and(|id| state.api_key(&id).is_some());
    if is_known {
        DenialReplayStep::Command(Body::RevokeApiKey(RevokeApiKey { id }))
    } else {
        DenialReplayStep::NothingToReplay
    }
}

/// The log does not contain a secret's new value, and the old value may have leaked, so the secret is deleted until an
/// operator stores it again.
fn secret(denial: &LostDenial, state: &State) -> DenialReplayStep {
    let name = id_in(&denial.subject).to_owned();
    let is_known = SecretName::parse(&name).is_ok_and(|name| state.secret(&name).is_some());
    if !is_known {
        return DenialReplayStep::NothingToReplay;
    }
    let deletion = Body::DeleteSecret(DeleteSecret { name });
    match denial.action.as_str() {
        "secret.rotate" => DenialReplayStep::withdraw(Some(deletion)),
        _ => DenialReplayStep::Command(deletion),
    }
}

/// The subject is `secret/NAME/ENTRY`.
fn withdrawn_secret(subject: &str, state: &State) -> DenialReplayStep {
    let Some((name, entry_id)) = id_in(subject).split_once('/') else {
        return DenialReplayStep::NothingToReplay;
    };
    let secret = SecretName::parse(name).ok();
    let secret = secret.and_then(|name| state.secret(&name));
    if !secret.is_some_and(|secret| secret.entry_ids.contains(entry_id)) {
        return DenialReplayStep::NothingToReplay;
    }
    DenialReplayStep::Command(Body::ChangeSecretAccess(ChangeSecretAccess {
        name: name.to_owned(),
        entry_id: entry_id.to_owned(),
        allow: false,
    }))
}

#[cfg(test)]
mod tests;
