//! Classifies and replays the bans, deletions and revocations that a restore lost, as found by `log_copy`.
//!
//! A replay only ever removes access. If the audit event lacks the necessary detail, the denial is reported for an
//! operator to repeat manually.

use std::fmt;
use std::str::FromStr;

use mintmark_identity::clock::Timestamp;
use mintmark_identity::entry::EntryId;
use mintmark_identity::grant::{Grant, GrantId};
use mintmark_identity::operator::OperatorId;
use mintmark_identity::selector::Selector;
use mintmark_identity::spiffe_id::SpiffeId;
use mintmark_identity::trust_domain::TrustDomain;
use mintmark_identity::workload_secret::SecretName;
use mintmark_proto::mintmark::audit::v1::{FederationChange, GrantChange};
use mintmark_proto::mintmark::cluster::v1 as wire;
use mintmark_proto::mintmark::raft::v1::{
    BanAgent, ChangeSecretAccess, DeleteEntries, DeleteSecret, EndGrant, EraseOperatorName,
    EvictAgent, PutGrant, RemoveFederation, RemoveTokenIssuer, RevokeApiKey, SetOperatorState,
    TaintAuthority, UpdateEntries, WithdrawAuthenticator, WithholdAccess, command::Body,
    update_entries::Update,
};
use mintmark_proto::mintmark::state::v1 as pb;
use prost::Message as _;
use sha2::{Digest as _, Sha256};
use thiserror::Error;

use crate::state::{ENTRY_BATCH_MAX, LOCKOUT_DURATION, State, operator_name_vault_record};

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
    /// For an entry, its selectors after the change, to the extent that the log has them.
    pub selectors: Vec<String>,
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

    /// Returns the denial's category.
    #[must_use]
    pub fn kind(&self) -> Option<DenialKind> {
        DenialKind::of_action(&self.action)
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
            selectors: denial.selectors,
        }
    }
}

impl From<wire::LostDenial> for LostDenial {
    fn from(denial: wire::LostDenial) -> Self {
        Self {
            action: denial.action,
            subject: denial.subject,
            at: Timestamp::from_unix_millis(denial.at_ms),
            grant: denial.grant,
            federation: denial.federation,
            selectors: denial.selectors,
        }
    }
}

/// A category of denials. Operators use these to select what a restore replays.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum DenialKind {
    /// Agents that were banned or evicted.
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
}

/// An error parsing the name of a denial kind.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
#[error("the kinds are {}", DenialKind::ALL.map(DenialKind::name).join(", "))]
pub struct DenialKindError;

impl DenialKind {
    /// All kinds of denials.
    pub const ALL: [Self; 12] = [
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
        }
    }

    /// Returns true if the log never has enough detail to replay this kind.
    #[must_use]
    pub const fn needs_operator(self) -> bool {
        matches!(self, Self::EntryChanges | Self::Servers | Self::Settings)
    }

    /// Returns the kind of denial that an accepted event with this action may represent. A test checks this list
    /// against all commands.
    #[must_use]
    pub fn of_action(action: &str) -> Option<Self> {
        Some(match action {
            "agent.ban" | "agent.evict" => Self::AgentBans,
            "entry.delete" => Self::EntryDeletions,
            "entry.update" => Self::EntryChanges,
            "authority.taint" | "authority.revoke" => Self::Authorities,
            "grant.update" | "grant.end" => Self::Grants,
            "operator.suspend"
            | "operator.withhold"
            | "operator.erase-name"
            | "authenticator.withdraw" => Self::Operators,
            "key.rotate" | "key.revoke" => Self::ApiKeys,
            "issuer.update" | "issuer.remove" => Self::Issuers,
            "server.remove" | "server.compromise" | "trust-domain-key.prepare" => Self::Servers,
            "settings.change" | "witnesses.change" | "approvals.change" | "policy.change" => {
                Self::Settings
            }
            "federation.remove" | "federation.update" => Self::Federations,
            "secret.rotate" | "secret.delete" | "secret.withdraw" => Self::Secrets,
            _ => return None,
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
pub enum DenialReplayStep {
    /// Apply this command.
    Command(Body),
    /// The denial is applied later, in a batch or when the new epoch starts.
    Deferred,
    /// The state does not contain the target of the denial.
    NothingToReplay,
    /// Apply the command, if any; an operator must do the rest.
    NeedsOperator(Option<Body>),
}

/// Deferred denials, which are applied in batches or when the new epoch starts.
#[derive(Debug, Default)]
pub struct PendingDenials {
    /// Agents to deny even though the state does not know them.
    pub agents: Vec<String>,
    /// Authorities that must not be in the bundle.
    pub authorities: Vec<String>,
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
        let subject = denial.subject.as_str();
        match denial.action.as_str() {
            "agent.ban" | "agent.evict" => self.agent(denial, state),
            "entry.delete" if has_entry(state, subject) => {
                self.entries.push(subject.to_owned());
                DenialReplayStep::Deferred
            }
            "entry.update" => changed_entry(denial, state),
            "authority.taint" if state.authority(subject).is_some() => {
                let authority_id = subject.to_owned();
                DenialReplayStep::Command(Body::TaintAuthority(TaintAuthority {
                    authority_id,
                    ..TaintAuthority::default()
                }))
            }
            // An unknown authority must not be readmitted later on the evidence of a statement.
            "authority.taint" | "authority.revoke" => {
                self.authorities.push(subject.to_owned());
                DenialReplayStep::Deferred
            }
            "grant.update" | "grant.end" => changed_grant(denial, state, now),
            "operator.suspend" | "operator.erase-name" => operator(denial, state),
            "operator.withhold" => withheld_access(denial, state, now),
            "authenticator.withdraw" => withdrawn_authenticator(subject, state),
            "key.rotate" | "key.revoke" => revoked_key(subject, state),
            "issuer.update" | "issuer.remove" => token_issuer(denial, state),
            "federation.remove" => DenialReplayStep::Command(ended_federation(subject)),
            "federation.update" => changed_federation(denial, state),
            "secret.rotate" | "secret.delete" => secret(denial, state),
            "secret.withdraw" => withdrawn_secret(subject, state),
            "server.remove"
            | "server.compromise"
            | "trust-domain-key.prepare"
            | "settings.change"
            | "witnesses.change"
            | "approvals.change"
            | "policy.change" => DenialReplayStep::NeedsOperator(None),
            _ => DenialReplayStep::NothingToReplay,
        }
    }

    fn agent(&mut self, denial: &LostDenial, state: &State) -> DenialReplayStep {
        // The log redacts the ID of an agent that had not joined yet; it had no SVID to deny.
        let Ok(agent) = SpiffeId::parse(&denial.subject) else {
            return DenialReplayStep::NothingToReplay;
        };
        let (agent_id, is_ban) = (denial.subject.clone(), denial.action == "agent.ban");
        let is_known = state.agent_record(&agent).is_some();
        if !is_known || !is_ban {
            // The state forgets an evicted agent, but its old SVIDs may still be presented.
            self.agents.push(agent_id.clone());
        }
        match (is_known, is_ban) {
            (false, _) => DenialReplayStep::Deferred,
            (true, true) => DenialReplayStep::Command(Body::BanAgent(BanAgent { agent_id })),
            (true, false) => DenialReplayStep::Command(Body::EvictAgent(EvictAgent { agent_id })),
        }
    }

    /// Returns the commands for the deferred entry deletions.
    pub fn entry_deletion_commands(&self) -> impl Iterator<Item = Body> {
        let batches = self.entries.chunks(ENTRY_BATCH_MAX);
        batches.map(|ids| Body::DeleteEntries(DeleteEntries { ids: ids.to_vec() }))
    }
}

/// Strips the type prefix from a subject such as `key/ID`.
fn id_in(subject: &str) -> &str {
    subject.split_once('/').map_or(subject, |(_, id)| id)
}

pub(crate) fn has_entry(state: &State, id: &str) -> bool {
    EntryId::parse(id).is_ok_and(|id| state.entry(&id).is_some())
}

/// The log does not contain the complete new entry. Until an operator restores it, the entry requires both the old and
/// the new selectors, and loses `admin` and `downstream` in case the change removed them.
fn changed_entry(denial: &LostDenial, state: &State) -> DenialReplayStep {
    let id = EntryId::parse(&denial.subject).ok();
    let Some(old) = id.and_then(|id| state.entry(&id)) else {
        return DenialReplayStep::NothingToReplay;
    };
    let mut new = old.clone();
    (new.admin, new.downstream) = (false, false);
    let selectors = denial.selectors.iter();
    new.selectors
        .extend(selectors.filter_map(|selector| selector.parse::<Selector>().ok()));
    if new == *old {
        return DenialReplayStep::NeedsOperator(None);
    }
    let update = Update {
        entry: Some((&new).into()),
        expected_revision: 0,
    };
    DenialReplayStep::NeedsOperator(Some(Body::UpdateEntries(UpdateEntries {
        updates: vec![update],
    })))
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
            // An earlier review date may have come with a later expiry, which must not be replayed.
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

fn operator(denial: &LostDenial, state: &State) -> DenialReplayStep {
    let id = id_in(&denial.subject).to_owned();
    let Ok(known) = id.parse::<OperatorId>() else {
        return DenialReplayStep::NothingToReplay;
    };
    if denial.action == "operator.erase-name" {
        return match state.vault_record(&operator_name_vault_record(&known)) {
            Some(_) => DenialReplayStep::Command(Body::EraseOperatorName(EraseOperatorName { id })),
            None => DenialReplayStep::NothingToReplay,
        };
    }
    match state.operator(&known) {
        Some(_) => DenialReplayStep::Command(Body::SetOperatorState(SetOperatorState {
            id,
            suspended: true,
        })),
        // The user would get a different ID at the next sign-in.
        None => DenialReplayStep::NeedsOperator(None),
    }
}

/// Replays a detection rule's lockout. Its one-hour duration restarts with the restore.
fn withheld_access(denial: &LostDenial, state: &State, now: Timestamp) -> DenialReplayStep {
    let operator_id = id_in(&denial.subject).to_owned();
    let is_known = operator_id
        .parse::<OperatorId>()
        .is_ok_and(|id| state.operator(&id).is_some());
    if !is_known || now >= denial.at.saturating_add(LOCKOUT_DURATION) {
        return DenialReplayStep::NothingToReplay;
    }
    DenialReplayStep::Command(Body::WithholdAccess(WithholdAccess {
        operator_id,
        rule: "restore".to_owned(),
    }))
}

fn withdrawn_authenticator(subject: &str, state: &State) -> DenialReplayStep {
    let id = id_in(subject).to_owned();
    let mut all = state.authenticators();
    match all.any(|one| one.id == id && one.withdrawn_at_ms == 0) {
        true => {
            DenialReplayStep::Command(Body::WithdrawAuthenticator(WithdrawAuthenticator { id }))
        }
        false => DenialReplayStep::NothingToReplay,
    }
}

/// The log does not contain the changed issuer, so it is removed until an operator adds it again.
fn token_issuer(denial: &LostDenial, state: &State) -> DenialReplayStep {
    let name = id_in(&denial.subject).to_owned();
    if !state.token_issuers().any(|issuer| issuer.name == name) {
        return DenialReplayStep::NothingToReplay;
    }
    let removal = Body::RemoveTokenIssuer(RemoveTokenIssuer { name });
    match denial.action.as_str() {
        "issuer.update" => DenialReplayStep::NeedsOperator(Some(removal)),
        _ => DenialReplayStep::Command(removal),
    }
}

/// Also revokes a key that was only rotated: the old secret may have leaked, and the new one is lost.
fn revoked_key(subject: &str, state: &State) -> DenialReplayStep {
    let id = id_in(subject).to_owned();
    let is_known = id
        .parse::<OperatorId>()
        .is_ok_and(|id| state.api_key(&id).is_some());
    match is_known {
        true => DenialReplayStep::Command(Body::RevokeApiKey(RevokeApiKey { id })),
        false => DenialReplayStep::NothingToReplay,
    }
}

/// The log does not contain a secret's new value and the old one may have leaked, so the secret is deleted until an
/// operator stores it again.
fn secret(denial: &LostDenial, state: &State) -> DenialReplayStep {
    let name = id_in(&denial.subject).to_owned();
    let is_known = SecretName::parse(&name).is_ok_and(|name| state.secret(&name).is_some());
    if !is_known {
        return DenialReplayStep::NothingToReplay;
    }
    let deletion = Body::DeleteSecret(DeleteSecret { name });
    match denial.action.as_str() {
        "secret.rotate" => DenialReplayStep::NeedsOperator(Some(deletion)),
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

/// Removes a federation even if the state does not know it, so that a configuration file cannot recreate it.
fn ended_federation(subject: &str) -> Body {
    Body::RemoveFederation(RemoveFederation {
        trust_domain: subject.to_owned(),
        even_unknown: true,
        ..RemoveFederation::default()
    })
}

/// The log does not contain the new bundle and the old one may include a revoked key, so a changed federation is
/// removed until an operator recreates it.
fn changed_federation(denial: &LostDenial, state: &State) -> DenialReplayStep {
    let domain = TrustDomain::parse(&denial.subject).ok();
    let Some(old) = domain.and_then(|domain| state.federated_domain(&domain)) else {
        return DenialReplayStep::NothingToReplay;
    };
    let endpoint = old.record().endpoint.clone().unwrap_or_default();
    let is_same = denial.federation.as_ref().is_some_and(|new| {
        let bundle = Sha256::digest(&old.record().bundle);
        (&new.url, &new.endpoint_id) == (&endpoint.url, &endpoint.spiffe_id)
            && new.bundle_sha256 == bundle.as_slice()
    });
    match is_same {
        true => DenialReplayStep::NothingToReplay,
        false => DenialReplayStep::NeedsOperator(Some(ended_federation(&denial.subject))),
    }
}

#[cfg(test)]
mod tests;
