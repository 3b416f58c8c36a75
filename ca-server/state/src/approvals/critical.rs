//! Classifies commands by whether they need approval.
//!
//! A command is critical if it grants privileges or takes something away from the whole trust domain. Revoking a single
//! party's access never waits for approval. The match is exhaustive, so a new command does not compile until it is
//! classified. `command` and `rights` decide who may send a command at all.

use mintmark_identity::entry::EntryId;
use mintmark_identity::grant::Grant;
use mintmark_identity::spiffe_id::SpiffeId;
use mintmark_proto::mintmark::approval::v1::allow_once::Action as Allowed;
use mintmark_proto::mintmark::raft::v1::actor::Kind;
use mintmark_proto::mintmark::raft::v1::command::Body;
use mintmark_proto::mintmark::raft::v1::intent::Subject;
use mintmark_proto::mintmark::raft::v1::{Actor, PutGrant};
use mintmark_proto::mintmark::state::v1::Entry;
use prost::Message as _;
use sha2::{Digest as _, Sha256};

use super::super::State;
use super::super::api_keys::api_key_selector;
use super::super::refusals::{CommandRefusal, Decision};

/// Whether a command needs approval.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CommandClass {
    /// It always needs approval.
    Critical,
    /// It needs approval if it grants privileges: an `admin` or `downstream` entry, a role, or a token that leads to
    /// either.
    CriticalIfPrivileged,
    /// It revokes a single party's access, or does not affect others.
    NoApprovalNeeded,
    /// It is sent by servers, agents or unauthenticated callers, or by users about themselves.
    Internal,
}

/// Classifies a command.
#[must_use]
#[expect(clippy::too_many_lines, reason = "a line for each command")]
pub fn command_class(body: &Body) -> CommandClass {
    match body {
        Body::TaintAuthority(_)
        | Body::RevokeAuthority(_)
        | Body::ReplaceAuthorities(_)
        | Body::ControlReplacement(_)
        | Body::PrepareAuthority(_)
        | Body::RemoveServer(_)
        | Body::ChangeSettings(_)
        | Body::ChangeWitnesses(_)
        | Body::ChangeApprovalRule(_)
        | Body::ChangePolicy(_)
        | Body::AddAuthenticator(_)
        | Body::RaiseFormat(_)
        | Body::BeginEpoch(_)
        | Body::NoteBackup(_)
        // These determine who gets an identity, or whom workloads trust.
        | Body::PutTokenIssuer(_)
        | Body::PutFederation(_)
        | Body::AppendAuthorities(_) => CommandClass::Critical,
        Body::CreateEntries(_)
        | Body::UpdateEntries(_)
        | Body::CreateJoinToken(_)
        | Body::IssueBatch(_)
        | Body::PutGrant(_)
        | Body::ConfirmGrant(_)
        | Body::RotateApiKey(_)
        | Body::AllowOnce(_)
        | Body::SetOperatorState(_) => CommandClass::CriticalIfPrivileged,
        Body::DeleteEntries(_)
        | Body::BanAgent(_)
        | Body::EvictAgent(_)
        | Body::EndGrant(_)
        | Body::CreateApiKey(_)
        | Body::RevokeApiKey(_)
        | Body::WithdrawAuthenticator(_)
        | Body::RemoveTokenIssuer(_)
        | Body::RemoveFederation(_)
        | Body::RecordReport(_)
        | Body::OpenIncident(_)
        | Body::ChangeIncident(_)
        // Secret values are released only to workloads and the admin socket.
        | Body::CreateSecret(_)
        | Body::UpdateSecret(_)
        | Body::DeleteSecret(_)
        | Body::ChangeSecretAccess(_)
        | Body::EraseOperatorName(_) => CommandClass::NoApprovalNeeded,
        Body::InitializeCluster(_)
        | Body::AttestNode(_)
        | Body::RecordResume(_)
        | Body::ProveAuthority(_)
        | Body::PublishAuthority(_)
        | Body::ActivateAuthority(_)
        | Body::RetireAuthority(_)
        | Body::AcknowledgeBundle(_)
        | Body::AdmitServer(_)
        | Body::ForgetServer(_)
        | Body::WrapDataKey(_)
        | Body::PutVaultRecord(_)
        | Body::SignCheckpoint(_)
        | Body::RecordDenial(_)
        | Body::PruneExpired(_)
        | Body::HoldIssuing(_)
        | Body::AdoptAgent(_)
        | Body::AdoptAuthorities(_)
        | Body::ReplaceDataKey(_)
        | Body::ResealVaultRecords(_)
        | Body::DropDataKeys(_)
        | Body::ReplaceTrustDomainKey(_)
        | Body::ConfirmTrustDomainKey(_)
        | Body::PutOperator(_)
        | Body::EnableGovernance(_)
        | Body::RecordCosignatures(_)
        | Body::EndSession(_)
        | Body::RecordSocketUse(_)
        | Body::OpenRequest(_)
        | Body::ApproveAction(_)
        | Body::DenyAction(_)
        | Body::RecordFindings(_)
        | Body::WithholdAccess(_)
        | Body::ExchangeToken(_)
        | Body::CreateDelegation(_)
        | Body::EndDelegation(_)
        | Body::ReleaseSecret(_)
        | Body::RecordBundleFetch(_) => CommandClass::Internal,
    }
}

impl State {
    /// Returns true if this actor's command needs approval first. Commands on the admin socket never do.
    #[must_use]
    pub fn needs_approval(&self, actor: &Actor, body: &Body) -> bool {
        let is_remote = matches!(actor.kind(), Kind::Admin | Kind::Operator);
        is_remote && self.approval_rule().is_some() && self.is_subject_to_approval(actor, body)
    }

    /// Returns true if a command is critical, or the site policy requires approvals for it.
    pub(super) fn is_subject_to_approval(&self, actor: &Actor, body: &Body) -> bool {
        let is_demanded = || {
            let is_request = matches!(body, Body::OpenRequest(_));
            actor.policy_approvals > 0 && !is_request && self.grants_anything(body)
        };
        self.is_critical(body) || is_demanded()
    }

    /// Returns true if a command grants privileges or takes something away from the whole trust domain.
    pub(super) fn is_critical(&self, body: &Body) -> bool {
        match command_class(body) {
            CommandClass::Critical => true,
            CommandClass::CriticalIfPrivileged => self.gives_power(body),
            CommandClass::NoApprovalNeeded | CommandClass::Internal => false,
        }
    }

    fn gives_power(&self, body: &Body) -> bool {
        match body {
            Body::CreateEntries(body) => self.gives_power_by(body.entries.iter()),
            Body::UpdateEntries(body) => {
                self.gives_power_by(body.updates.iter().filter_map(|one| one.entry.as_ref()))
            }
            Body::CreateJoinToken(body) => {
                let token = body.token.clone().unwrap_or_default();
                self.gives_power_by(body.alias_entry.iter())
                    || self.token_gives_power(&token.alias_spiffe_id, &token.token_sha256)
            }
            Body::RotateApiKey(body) => self.is_key_with_role(&body.id),
            Body::AllowOnce(body) => match &body.action {
                Some(Allowed::JoinNode(token)) => {
                    self.token_gives_power(&token.alias_spiffe_id, &token.token_sha256)
                }
                Some(Allowed::RotateKey(key)) => self.is_key_with_role(&key.id),
                _ => true,
            },
            Body::IssueBatch(body) => {
                let mut intents = body.intents.iter();
                intents.any(|intent| matches!(intent.subject, Some(Subject::AdminMint(_))))
            }
            Body::PutGrant(body) => !self.only_narrows(body),
            Body::SetOperatorState(body) => !body.suspended,
            _ => true,
        }
    }

    /// Returns true if any entry is `admin` or `downstream`, or assigns an identity that already has privileges.
    fn gives_power_by<'a>(&self, mut entries: impl Iterator<Item = &'a Entry>) -> bool {
        let ways = std::cell::OnceCell::new();
        entries.any(|entry| {
            let leads_to_power = || {
                let ways = ways.get_or_init(|| self.privileged_ids_and_ancestors());
                SpiffeId::parse(&entry.spiffe_id).is_ok_and(|id| ways.contains(&id))
            };
            entry.admin || entry.downstream || leads_to_power()
        })
    }

    /// Returns true if the token admits a server, or a node that could obtain a privileged identity.
    fn token_gives_power(&self, alias: &str, token_sha256: &[u8]) -> bool {
        let alias = SpiffeId::parse(alias).ok();
        if alias.as_ref().is_some_and(SpiffeId::is_server) {
            return true;
        }
        let ways = self.privileged_ids_and_ancestors();
        let hash = <[u8; 32]>::try_from(token_sha256).ok();
        let served = hash.map(|hash| self.entries_of_agent_with_token(&hash));
        let mut served = served.into_iter().flatten();
        alias.is_some_and(|alias| ways.contains(&alias))
            || served.any(|entry| ways.contains(&entry.spiffe_id))
    }

    /// Returns true if a grant names this key. The holder of a new secret gets the key's roles, and keeps them after
    /// losing their own.
    fn is_key_with_role(&self, id: &str) -> bool {
        let selector = id.parse().ok().and_then(|id| api_key_selector(&id));
        selector.is_some_and(|selector| {
            self.grants
                .iter()
                .any(|grant| grant.who.contains(&selector))
        })
    }

    /// Returns true if an update only shortens a grant or narrows its scope, which reduces its holders' access.
    fn only_narrows(&self, body: &PutGrant) -> bool {
        let new = body
            .grant
            .as_ref()
            .and_then(|one| Grant::try_from(one).ok());
        let old = new.as_ref().and_then(|new| self.grant(&new.id));
        let (Some(new), Some(old)) = (new, old) else {
            return false;
        };
        (&new.who, new.role) == (&old.who, old.role)
            && old.scope.contains_scope(&new.scope)
            && new.ends_no_later_than(old)
    }

    /// Hashes the objects that a command affects, to detect changes while its request is pending.
    pub(super) fn affected_objects_sha256(&self, body: &Body) -> Decision<Vec<u8>> {
        let mut hasher = Sha256::new();
        match body {
            Body::TaintAuthority(body) => hasher.update(self.authority_digest(&body.authority_id)?),
            Body::RevokeAuthority(body) => {
                hasher.update(self.authority_digest(&body.authority_id)?);
            }
            Body::RemoveServer(body) => {
                let server = self.server(body.node_id);
                let server = server.ok_or_else(|| CommandRefusal::no_server(body.node_id))?;
                hasher.update(&server.incarnation);
            }
            Body::SetOperatorState(body) => {
                let operator = body.id.parse().ok().and_then(|id| self.operator(&id));
                let operator = operator.ok_or_else(|| CommandRefusal::no_operator(&body.id))?;
                hasher.update([u8::from(operator.suspended)]);
            }
            Body::PutGrant(body) => {
                let id = body.grant.as_ref().and_then(|one| one.id.parse().ok());
                let old = id.and_then(|id| self.grant(&id));
                let old = old.map(mintmark_proto::mintmark::state::v1::Grant::from);
                hasher.update(old.unwrap_or_default().encode_to_vec());
            }
            Body::ConfirmGrant(body) => {
                let old = body.id.parse().ok().and_then(|id| self.grant(&id));
                let old = old.map(mintmark_proto::mintmark::state::v1::Grant::from);
                hasher.update(old.unwrap_or_default().encode_to_vec());
            }
            Body::UpdateEntries(body) => {
                for update in &body.updates {
                    let id = update.entry.as_ref().map_or("", |entry| &entry.id);
                    let id = EntryId::parse(id).ok();
                    let old = id
                        .and_then(|id| self.entry(&id))
                        .map(|entry| entry.revision);
                    hasher.update(old.unwrap_or_default().to_be_bytes());
                }
            }
            // An issuer or federation that was removed in the meantime must stay removed.
            Body::PutTokenIssuer(body) => {
                let name = body.issuer.as_ref().map_or("", |issuer| &issuer.name);
                let old = self.token_issuers().find(|one| one.name == name);
                let old = old.map(mintmark_proto::mintmark::exchange::v1::TokenIssuer::from);
                hasher.update(old.unwrap_or_default().encode_to_vec());
            }
            Body::PutFederation(body) => {
                let mut domains = self.federated_domains();
                let is_known = domains.any(|one| one.trust_domain().as_str() == body.trust_domain);
                hasher.update([u8::from(is_known)]);
            }
            Body::ChangeSettings(_) => {
                hasher.update(self.require_settings()?.revision.to_be_bytes())
            }
            Body::ChangeWitnesses(_) => {
                let settings = self.witness_status().and_then(|one| one.settings.clone());
                hasher.update(settings.unwrap_or_default().encode_to_vec());
            }
            Body::ChangeApprovalRule(_) => {
                hasher.update(
                    self.approval_rule()
                        .copied()
                        .unwrap_or_default()
                        .encode_to_vec(),
                );
                hasher.update(&self.approvals.page);
            }
            Body::ChangePolicy(_) => hasher.update(self.policy().revision.to_be_bytes()),
            _ => {}
        }
        Ok(hasher.finalize().to_vec())
    }

    fn authority_digest(&self, id: &str) -> Decision<[u8; 2]> {
        let authority = self
            .authority(id)
            .ok_or_else(CommandRefusal::no_authority)?;
        Ok([
            u8::try_from(authority.state).unwrap_or_default(),
            authority.tainted.into(),
        ])
    }
}

/// Returns true for actions that may skip approval in an emergency, because they contain damage or keep the service
/// running. None of them exports the cluster's keys or changes who has authority for more than a day.
pub(super) fn is_allowed_in_emergency(
    body: &Body,
    is_short_lived_grant: impl Fn(&PutGrant) -> bool,
) -> bool {
    match body {
        Body::TaintAuthority(_)
        | Body::RevokeAuthority(_)
        | Body::ReplaceAuthorities(_)
        | Body::ControlReplacement(_)
        | Body::RemoveServer(_) => true,
        Body::PutGrant(body) => is_short_lived_grant(body),
        Body::AllowOnce(body) => matches!(
            body.action,
            Some(Allowed::Mint(_) | Allowed::ConfirmRestore(_) | Allowed::PrepareAuthority(_))
        ),
        _ => false,
    }
}
