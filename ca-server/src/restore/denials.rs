//! Finds bans, deletions and revocations that a restore lost, and repeats them.
//!
//! Always: repeating a denial only takes away. Where the log does not say enough, the denial is handed back, for a
//! person to repeat.
//!
//! Not here: reading a copy of the log (`log_copy`).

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

/// One denial, as a leaf of the audit log tells it.
#[derive(Debug, Clone, PartialEq, Default)]
pub struct LostDenial {
    /// As leaves name it, such as `agent.ban`.
    pub action: String,
    /// The agent, entry, key or other subject.
    pub subject: String,
    pub at: Timestamp,
    /// What became of a grant.
    pub grant: Option<GrantChange>,
    /// How it stood with another trust domain after a change.
    pub federation: Option<FederationChange>,
    /// The selectors of an entry after a change, as far as the log has them.
    pub selectors: Vec<String>,
}

impl LostDenial {
    /// That this API key is revoked: nobody can tell whether it was.
    #[must_use]
    pub fn api_key_revocation(id: &str) -> Self {
        Self {
            action: "key.revoke".to_owned(),
            subject: format!("key/{id}"),
            ..Self::default()
        }
    }

    /// What it takes away.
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

/// What a denial takes away. Operators choose by these words what a restore repeats.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum DenialKind {
    /// Agents that were banned or evicted.
    AgentBans,
    /// Registration entries that were deleted.
    EntryDeletions,
    /// Registration entries that were changed: the old version may give more.
    EntryChanges,
    /// Authorities that were tainted or revoked.
    Authorities,
    /// Grants that were ended or cut short.
    Grants,
    /// Operators who were suspended, or whose name was erased; authenticators that were withdrawn.
    Operators,
    /// API keys that were revoked, or got a new secret.
    ApiKeys,
    /// Issuers of tokens that were removed or changed.
    Issuers,
    /// Servers that were removed, and the trust-domain key that they may have.
    Servers,
    /// Settings that may have been made stricter.
    Settings,
    /// Federations that were ended, or got another endpoint or bundle.
    Federations,
    /// Secrets that were deleted, withdrawn from an entry, or got another value.
    Secrets,
}

/// No kind is called this.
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

    /// The word for it.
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

    /// Whether the log never says enough to repeat it.
    #[must_use]
    pub const fn needs_operator(self) -> bool {
        matches!(self, Self::EntryChanges | Self::Servers | Self::Settings)
    }

    /// What an accepted leaf with this action may take away. A test compares this list with all commands.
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

/// How a denial is repeated.
#[derive(Debug, Clone, PartialEq)]
pub enum DenialReplayStep {
    /// By this command.
    Command(Body),
    /// With others of its kind, or as the new epoch begins.
    Deferred,
    /// The state has nothing that it could take away.
    NothingToReplay,
    /// A person has to, after this command if there is one.
    NeedsOperator(Option<Body>),
}

/// Denials that are repeated together, and those with which the new epoch begins.
#[derive(Debug, Default)]
pub struct PendingDenials {
    /// Agents that the state does not know.
    pub agents: Vec<String>,
    /// Authorities that must not be in the bundle.
    pub authorities: Vec<String>,
    entries: Vec<String>,
}

impl PendingDenials {
    /// How to repeat a denial in this state.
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
            // One that is unknown here must not come back when somebody vouches for it.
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
        // The log hides the name of an agent that had yet to join; there was no SVID to deny.
        let Ok(agent) = SpiffeId::parse(&denial.subject) else {
            return DenialReplayStep::NothingToReplay;
        };
        let (agent_id, is_ban) = (denial.subject.clone(), denial.action == "agent.ban");
        let is_known = state.agent_record(&agent).is_some();
        if !is_known || !is_ban {
            // An evicted agent is no longer known, but somebody may still have its old SVIDs.
            self.agents.push(agent_id.clone());
        }
        match (is_known, is_ban) {
            (false, _) => DenialReplayStep::Deferred,
            (true, true) => DenialReplayStep::Command(Body::BanAgent(BanAgent { agent_id })),
            (true, false) => DenialReplayStep::Command(Body::EvictAgent(EvictAgent { agent_id })),
        }
    }

    /// Commands for what was put off and does not wait for the epoch.
    pub fn entry_deletion_commands(&self) -> impl Iterator<Item = Body> {
        let batches = self.entries.chunks(ENTRY_BATCH_MAX);
        batches.map(|ids| Body::DeleteEntries(DeleteEntries { ids: ids.to_vec() }))
    }
}

/// The part of a subject behind the word for what it is: `key/ID`.
fn id_in(subject: &str) -> &str {
    subject.split_once('/').map_or(subject, |(_, id)| id)
}

pub(crate) fn has_entry(state: &State, id: &str) -> bool {
    EntryId::parse(id).is_ok_and(|id| state.entry(&id).is_some())
}

/// The log does not have the whole new version. Until somebody gives it, only those have the identity who had it before
/// and after the change; and power over the cluster is not given back on the chance that it stayed.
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
        // The change only gave more time, so there is nothing to take away.
        Some(new) if new.scope == old.scope && new.outlasts(old) => {
            DenialReplayStep::NothingToReplay
        }
        Some(mut new) if old.outlasts(&new) => {
            // An earlier review may have come with a later end, which is no denial.
            new.until = new.until.into_iter().chain(old.until).min();
            let grant = Some((&new).into());
            DenialReplayStep::Command(Body::PutGrant(PutGrant { grant }))
        }
        // Others have it now, or it gives something else: nobody can tell what is left of the old one.
        _ => DenialReplayStep::Command(Body::EndGrant(EndGrant { id: id.to_owned() })),
    }
}

/// The grant after a change, if nothing else was changed but what its leaf shows.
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
        // The next sign-in gives this person another id.
        None => DenialReplayStep::NeedsOperator(None),
    }
}

/// A rule keeps an operator out for an hour, which begins again with the restore.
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

/// The log does not have the new version of an issuer. Until somebody gives it, none of its tokens count.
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

/// Also a key that only got a new secret: the old one may have leaked, and nobody has the new one.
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

/// The log does not have the new value, and the old one may have leaked. Until somebody stores it again, nobody gets the
/// secret.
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

/// Also one that the state does not know: a configuration file must not begin it again.
fn ended_federation(subject: &str) -> Body {
    Body::RemoveFederation(RemoveFederation {
        trust_domain: subject.to_owned(),
        even_unknown: true,
        ..RemoveFederation::default()
    })
}

/// The log does not have the new bundle, and the old one may have a key that was withdrawn: until somebody federates again,
/// nobody of that trust domain is believed.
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
