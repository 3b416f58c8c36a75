//! Authorizes commands by the kind of actor, dispatches them, and names them in the audit log.
//!
//! An unauthorized command changes nothing. An admin SVID is authorized only while an admin entry for it exists.
//! Finer-grained permissions are checked in `rights`.

use mintmark_identity::clock::Timestamp;
use mintmark_identity::spiffe_id::SpiffeId;
use mintmark_proto::mintmark::audit::v1::{AuthorityChange, Leaf};
use mintmark_proto::mintmark::raft::v1::actor::Kind;
use mintmark_proto::mintmark::raft::v1::command::Body;
use mintmark_proto::mintmark::raft::v1::{
    Command, CommandResult, PruneExpired, RecordDenial, Refusal,
};
use mintmark_proto::mintmark::state::v1::Grant;

use super::State;
use super::agents::attestation_leaf;
use super::api_keys::api_key_leaf_subject;
use super::apply_context::{ApplyContext, leaf_with_subject};
use super::approvals::{
    audit_action_and_subject, authenticator_leaf_subject, request_leaf_subject,
};
use super::audit::DECISION_DENIED;
use super::format::{FORMAT_NEWEST, FORMAT_WITHDRAWALS};
use super::grants::grant_leaf_subject;
use super::incidents::incident_leaf_subject;
use super::join_tokens::join_token_leaf_subject;
use super::operators::{operator_leaf_subject, operator_state_action};
use super::refusals::{CommandRefusal, Decision};
use super::replacement::refused_replacement_leaf;
use super::reports::report_leaf_subject;
use super::secrets::{secret_access_action, secret_access_leaf_subject, secret_leaf_subject};
use super::token_exchanges::{exchange_leaf, token_issuer_leaf_subject};

/// The command version that this build writes and understands.
pub const COMMAND_VERSION: u32 = 1;

/// Maximum number of entries per pruning, because each appends a leaf. The next pruning removes the rest.
const PRUNED_ENTRIES_MAX: usize = 1_000;

/// Returns true if this build understands the command. A server must stop at an unknown command, because other servers
/// may apply it.
#[must_use]
pub fn is_known_command(command: &Command) -> bool {
    let is_known = match &command.body {
        Some(Body::RaiseFormat(body)) => body.format <= FORMAT_NEWEST,
        body => body.is_some(),
    };
    command.version == COMMAND_VERSION && is_known
}

impl State {
    /// Passes the command to the module that implements it.
    #[expect(clippy::too_many_lines, reason = "a line for each command")]
    pub(super) fn dispatch(
        &mut self,
        context: &mut ApplyContext<'_>,
        body: &Body,
    ) -> Decision<CommandResult> {
        match body {
            Body::InitializeCluster(body) => self.initialize_cluster(context, body),
            Body::CreateEntries(body) => self.create_entries(context, body),
            Body::UpdateEntries(body) => self.update_entries(context, body),
            Body::DeleteEntries(body) => self.delete_entries(context, body),
            Body::CreateJoinToken(body) => self.create_join_token(context, body),
            Body::AttestNode(body) => self.attest_node(context, body),
            Body::RecordResume(body) => self.record_resume(context, body),
            Body::BanAgent(body) => self.ban_agent(context, body),
            Body::EvictAgent(body) => self.evict_agent(context, body),
            Body::IssueBatch(body) => self.issue_batch(context, body),
            Body::PrepareAuthority(body) => self.prepare_authority(context, body),
            Body::ProveAuthority(body) => self.prove_authority(context, body),
            Body::PublishAuthority(body) => self.publish_authority(context, body),
            Body::ActivateAuthority(body) => self.activate_authority(context, body),
            Body::RetireAuthority(body) => self.retire_authority(context, body),
            Body::TaintAuthority(body) => self.taint_authority(context, body),
            Body::RevokeAuthority(body) => self.revoke_authority(context, body),
            Body::AcknowledgeBundle(body) => self.acknowledge_bundle(body),
            Body::AdmitServer(body) => self.admit_server(context, body),
            Body::RemoveServer(body) => self.remove_server(context, body),
            Body::ForgetServer(body) => self.forget_server(context, body),
            Body::WrapDataKey(body) => self.wrap_data_key(context, body),
            Body::PutVaultRecord(body) => self.put_vault_record(context, body),
            Body::SignCheckpoint(body) => self.sign_checkpoint(context, body),
            Body::ChangeSettings(body) => self.change_settings(context, body),
            Body::RecordDenial(body) => self.record_denial(context, body),
            Body::PruneExpired(PruneExpired {}) => self.prune_expired(context),
            Body::RaiseFormat(body) => self.raise_format(context, body),
            Body::BeginEpoch(body) => self.begin_epoch(context, body),
            Body::HoldIssuing(body) => self.hold_issuing(context, body),
            Body::AdoptAgent(body) => self.adopt_agent(context, body),
            Body::NoteBackup(body) => self.record_backup(context, body),
            Body::AdoptAuthorities(body) => self.adopt_authorities(context, body),
            Body::ReplaceAuthorities(body) => self.replace_authorities(context, body),
            Body::ControlReplacement(body) => self.control_replacement(context, body),
            Body::ReplaceDataKey(body) => self.replace_data_key(context, body),
            Body::ResealVaultRecords(body) => self.reseal_vault_records(context, body),
            Body::DropDataKeys(body) => self.drop_data_keys(context, body),
            Body::ReplaceTrustDomainKey(body) => self.replace_trust_domain_key(context, body),
            Body::ConfirmTrustDomainKey(body) => self.confirm_trust_domain_key(context, body),
            Body::PutGrant(body) => self.put_grant(context, body),
            Body::EndGrant(body) => self.end_grant(context, body),
            Body::PutOperator(body) => self.put_operator(context, body),
            Body::SetOperatorState(body) => self.set_operator_state(context, body),
            Body::EnableGovernance(body) => self.enable_governance(context, body),
            Body::ChangeWitnesses(body) => self.change_witnesses(context, body),
            Body::RecordCosignatures(body) => self.record_cosignatures(context, body),
            Body::CreateApiKey(body) => self.create_api_key(context, body),
            Body::RotateApiKey(body) => self.rotate_api_key(context, body),
            Body::RevokeApiKey(body) => self.revoke_api_key(context, body),
            Body::EndSession(body) => self.end_session(context, body),
            Body::EraseOperatorName(body) => self.erase_operator_name(context, body),
            Body::RecordSocketUse(body) => self.record_admin_socket_use(context, body),
            Body::ChangeApprovalRule(body) => self.change_approval_rule(context, body),
            Body::OpenRequest(body) => self.open_request(context, body),
            Body::ApproveAction(body) => self.approve_action(context, body),
            Body::DenyAction(body) => self.deny_action(context, body),
            Body::AllowOnce(_) => Err(CommandRefusal::invalid("this stands in requests only")),
            Body::AddAuthenticator(body) => self.add_authenticator(context, body),
            Body::WithdrawAuthenticator(body) => self.withdraw_authenticator(context, body),
            Body::ChangePolicy(body) => self.change_policy(context, body),
            Body::RecordReport(body) => self.record_report(context, body),
            Body::ConfirmGrant(body) => self.confirm_grant(context, body),
            Body::OpenIncident(body) => self.open_incident(context, body),
            Body::ChangeIncident(body) => self.change_incident(context, body),
            Body::RecordFindings(body) => self.record_findings(context, body),
            Body::WithholdAccess(body) => self.withhold_access(context, body),
            Body::CreateSecret(body) => self.create_secret(context, body),
            Body::UpdateSecret(body) => self.update_secret(context, body),
            Body::DeleteSecret(body) => self.delete_secret(context, body),
            Body::ChangeSecretAccess(body) => self.change_secret_access(context, body),
            Body::ReleaseSecret(body) => self.release_secret(context, body),
            Body::PutTokenIssuer(body) => self.put_token_issuer(context, body),
            Body::RemoveTokenIssuer(body) => self.remove_token_issuer(context, body),
            Body::ExchangeToken(body) => self.exchange_token(context, body),
            Body::CreateDelegation(body) => self.create_delegation(context, body),
            Body::EndDelegation(body) => self.end_delegation(context, body),
            Body::PutFederation(body) => self.put_federation(context, body),
            Body::RemoveFederation(body) => self.remove_federation(context, body),
            Body::RecordBundleFetch(body) => self.record_bundle_fetch(context, body),
            Body::AppendAuthorities(body) => self.append_authorities(context, body),
        }
    }

    /// Checks that this kind of actor may send this kind of command.
    pub(super) fn check_actor(&self, context: &ApplyContext<'_>, body: &Body) -> Decision<()> {
        let (now, actor) = (context.now, context.actor);
        if self.needs_approval(actor, body) {
            return match context.approval {
                Some(_) => Ok(()),
                None => Err(CommandRefusal::approval_needed()),
            };
        }
        let allowed = match actor.kind() {
            Kind::Local => true,
            Kind::Server => {
                let first = matches!(body, Body::InitializeCluster(_));
                first || self.server(actor.node_id).is_some()
            }
            Kind::Admin => {
                let offered = match self.format_version() {
                    ..FORMAT_WITHDRAWALS => is_admin_command(body) || was_for_admins(body),
                    _ => is_admin_command(body),
                };
                offered && self.is_admin(now, &actor.spiffe_id)
            }
            Kind::Agent => is_of_agent(body, &actor.spiffe_id),
            // The authenticator identifies its owner.
            Kind::Nobody if is_by_authenticator(body) => true,
            Kind::Nobody => matches!(
                body,
                Body::AttestNode(_)
                    | Body::RecordResume(_)
                    | Body::IssueBatch(_)
                    | Body::AdmitServer(_)
                    | Body::RecordDenial(_)
                    | Body::PutOperator(_)
                    | Body::ExchangeToken(_)
            ),
            Kind::Operator if is_of_operator(body, &actor.spiffe_id) => true,
            Kind::Operator => return Self::check_roles(&context.roles, body),
            Kind::Unspecified => false,
        };
        if allowed {
            return Ok(());
        }
        let detail = "the caller may not do this";
        Err(CommandRefusal::new(Refusal::NotAuthorized, detail))
    }

    /// Returns true if an unexpired admin entry exists for this identity.
    pub(super) fn is_admin(&self, now: Timestamp, id: &str) -> bool {
        let Ok(id) = SpiffeId::parse(id) else {
            return false;
        };
        self.entries
            .with_spiffe_id(&id)
            .any(|entry| entry.admin && entry.is_live(now))
    }

    fn record_denial(
        &mut self,
        context: &mut ApplyContext<'_>,
        body: &RecordDenial,
    ) -> Decision<CommandResult> {
        let leaf = Leaf {
            action: body.action.clone(),
            subject: body.subject.clone(),
            decision: DECISION_DENIED.to_owned(),
            reason: body.reason.clone(),
            ..Leaf::default()
        };
        self.append_leaf(context, leaf);
        Ok(CommandResult::default())
    }

    fn prune_expired(&mut self, context: &mut ApplyContext<'_>) -> Decision<CommandResult> {
        self.tokens.prune(context.now);
        self.idempotency.prune(context.now);
        self.serials.prune(context.now);
        self.authorities.prune(context.now);
        if self.authorities.prune_foreign(context.now) {
            self.refresh_bundle(context);
        }
        self.token_exchanges.prune(context.now);
        if let Some(evictions) = &mut self.evictions {
            evictions.prune(context.now);
        }
        self.prune_grants(context);
        self.prune_operators(context.now);
        self.prune_delegations(context.now);
        self.prune_tokens_of_former_operators(context.now);
        self.prune_api_keys(context.now);
        self.prune_authenticators();
        self.prune_operator_names();
        self.prune_requests(context);
        self.detection.prune(context.now);
        for id in self.entries.expired(context.now, PRUNED_ENTRIES_MAX) {
            self.delete_entry(context, id.as_str(), "expired");
        }
        Ok(CommandResult::default())
    }
}

/// Returns true for commands that an `admin` SVID may send. The others come from the admin socket, jobs or agents. A
/// test in `ca-server`'s `policy` checks that the API exposes the same set.
pub(super) fn is_admin_command(body: &Body) -> bool {
    matches!(
        body,
        Body::CreateEntries(_)
            | Body::UpdateEntries(_)
            | Body::DeleteEntries(_)
            | Body::CreateJoinToken(_)
            | Body::BanAgent(_)
            | Body::EvictAgent(_)
            | Body::IssueBatch(_)
            | Body::PutGrant(_)
            | Body::EndGrant(_)
            | Body::SetOperatorState(_)
            | Body::CreateApiKey(_)
            | Body::RotateApiKey(_)
            | Body::RevokeApiKey(_)
            | Body::EraseOperatorName(_)
            | Body::OpenRequest(_)
            | Body::DenyAction(_)
            | Body::WithdrawAuthenticator(_)
            | Body::RecordReport(_)
            | Body::ConfirmGrant(_)
            | Body::OpenIncident(_)
            | Body::ChangeIncident(_)
            | Body::CreateSecret(_)
            | Body::UpdateSecret(_)
            | Body::DeleteSecret(_)
            | Body::ChangeSecretAccess(_)
            | Body::PutTokenIssuer(_)
            | Body::RemoveTokenIssuer(_)
            | Body::PutFederation(_)
            | Body::RemoveFederation(_)
            | Body::AppendAuthorities(_)
    )
}

/// Returns true for further commands that earlier formats accept from an `admin` SVID, although no API exposes them.
fn was_for_admins(body: &Body) -> bool {
    matches!(
        body,
        Body::PrepareAuthority(_)
            | Body::PublishAuthority(_)
            | Body::ActivateAuthority(_)
            | Body::RetireAuthority(_)
            | Body::TaintAuthority(_)
            | Body::RevokeAuthority(_)
            | Body::AdmitServer(_)
            | Body::RemoveServer(_)
            | Body::ChangeSettings(_)
            | Body::ChangeWitnesses(_)
            | Body::RecordDenial(_)
            | Body::ReplaceAuthorities(_)
            | Body::ControlReplacement(_)
    )
}

/// Returns true for commands that an agent may send about itself.
fn is_of_agent(body: &Body, agent: &str) -> bool {
    match body {
        Body::AttestNode(body) => body.agent_id == agent,
        Body::RecordResume(body) => body.agent_id == agent,
        Body::AcknowledgeBundle(body) => body
            .acknowledgements
            .iter()
            .all(|item| item.agent_id == agent),
        // Each intent and each secret is authorized individually.
        Body::IssueBatch(_) | Body::RecordDenial(_) | Body::ReleaseSecret(_) => true,
        _ => false,
    }
}

fn is_by_authenticator(body: &Body) -> bool {
    matches!(body, Body::ApproveAction(body) if body.assertion.is_some())
}

/// Returns true for commands that operators send about themselves.
fn is_of_operator(body: &Body, operator: &str) -> bool {
    let id = SpiffeId::parse(operator).ok().and_then(|id| id.operator());
    matches!((body, id), (Body::EndSession(body), Some(id)) if body.id == id.to_string())
}

/// Builds the audit leaf for a command that was refused as a whole.
#[expect(clippy::too_many_lines, reason = "a line for each command")]
pub(super) fn refused_command_leaf(context: &ApplyContext<'_>, body: &Body) -> Leaf {
    let plain =
        |action: &str, subject: &str| leaf_with_subject(context, action, subject.to_owned());
    let server = |action: &str, id: u64| plain(action, &format!("server/{id}"));
    let authority = |action: &str, id: &str| Leaf {
        authority: Some(AuthorityChange {
            authority_id: id.to_owned(),
            ..Default::default()
        }),
        ..plain(action, id)
    };
    let grant = |action: &str, made: Option<&Grant>| {
        plain(
            action,
            &grant_leaf_subject(made.map_or("", |made| &made.id)),
        )
    };
    match body {
        Body::InitializeCluster(body) => plain("cluster.initialize", &body.trust_domain),
        Body::CreateEntries(_) => plain("entry.create", ""),
        Body::UpdateEntries(_) => plain("entry.update", ""),
        Body::DeleteEntries(_) => plain("entry.delete", ""),
        Body::CreateJoinToken(body) => {
            let hash = body
                .token
                .as_ref()
                .map(|token| join_token_leaf_subject(&token.token_sha256));
            plain("token.create", &hash.unwrap_or_default())
        }
        Body::AttestNode(body) => attestation_leaf(context, body),
        Body::RecordResume(body) => plain("agent.resume", &body.agent_id),
        Body::BanAgent(body) => plain("agent.ban", &body.agent_id),
        Body::EvictAgent(body) => plain("agent.evict", &body.agent_id),
        Body::IssueBatch(_) => plain("svid.issue", ""),
        Body::PrepareAuthority(body) => {
            let made = body.authority.as_ref();
            authority("authority.prepare", made.map_or("", |made| &made.id))
        }
        Body::ProveAuthority(body) => authority("authority.prove", &body.authority_id),
        Body::PublishAuthority(body) => authority("authority.publish", &body.authority_id),
        Body::ActivateAuthority(body) => authority("authority.activate", &body.authority_id),
        Body::RetireAuthority(body) => authority("authority.retire", &body.authority_id),
        Body::TaintAuthority(body) => authority("authority.taint", &body.authority_id),
        Body::RevokeAuthority(body) => authority("authority.revoke", &body.authority_id),
        Body::AcknowledgeBundle(_) => plain("bundle.acknowledge", ""),
        Body::AdmitServer(body) => {
            let id = body.server.as_ref().map_or(0, |server| server.node_id);
            server("server.admit", id)
        }
        Body::RemoveServer(body) => server("server.remove", body.node_id),
        Body::ForgetServer(body) => server("server.forget", body.node_id),
        Body::WrapDataKey(body) => {
            server("vault.wrap", body.key.as_ref().map_or(0, |key| key.node_id))
        }
        Body::PutVaultRecord(body) => plain(
            "vault.put",
            body.record.as_ref().map_or("", |record| &record.name),
        ),
        Body::SignCheckpoint(body) => {
            let signed = body.checkpoint.as_ref();
            let size = signed.map_or(0, |checkpoint| checkpoint.size);
            plain("checkpoint.sign", &format!("size/{size}"))
        }
        Body::ChangeSettings(_) => plain("settings.change", "settings"),
        Body::RecordDenial(body) => plain(&body.action, &body.subject),
        Body::PruneExpired(_) => plain("state.prune", ""),
        Body::RaiseFormat(body) => plain("cluster.format", &format!("format/{}", body.format)),
        Body::BeginEpoch(body) => plain("cluster.epoch", &format!("epoch/{}", body.epoch)),
        Body::HoldIssuing(body) => plain("cluster.hold", &body.agent_id),
        Body::AdoptAgent(body) => plain("agent.adopt", &body.agent_id),
        Body::NoteBackup(_) => plain("backup.create", ""),
        Body::AdoptAuthorities(body) => plain(
            "authority.adopt",
            body.authorities.first().map_or("", |one| &one.id),
        ),
        Body::ReplaceAuthorities(_) => plain("replacement.start", ""),
        Body::ControlReplacement(body) => refused_replacement_leaf(context, body),
        Body::ReplaceDataKey(_) => plain("vault.rekey", ""),
        Body::ResealVaultRecords(_) => plain("vault.reseal", ""),
        Body::DropDataKeys(body) => {
            plain("vault.drop", &format!("data-key/{}", body.before_version))
        }
        Body::ReplaceTrustDomainKey(_) => plain("trust-domain-key.prepare", "trust-domain-key"),
        Body::ConfirmTrustDomainKey(body) => server("trust-domain-key.confirm", body.node_id),
        Body::PutGrant(body) => grant("grant.create", body.grant.as_ref()),
        Body::EndGrant(body) => plain("grant.end", &grant_leaf_subject(&body.id)),
        Body::PutOperator(_) => plain("operator.sign-in", ""),
        Body::SetOperatorState(body) => plain(
            operator_state_action(body),
            &operator_leaf_subject(&body.id),
        ),
        Body::EnableGovernance(body) => grant("governance.enable", body.first.as_ref()),
        Body::ChangeWitnesses(_) => plain("witnesses.change", "witnesses"),
        Body::RecordCosignatures(_) => plain("checkpoint.cosign", ""),
        Body::CreateApiKey(body) => plain(
            "key.create",
            &api_key_leaf_subject(body.key.as_ref().map_or("", |key| &key.id)),
        ),
        Body::RotateApiKey(body) => plain("key.rotate", &api_key_leaf_subject(&body.id)),
        Body::RevokeApiKey(body) => plain("key.revoke", &api_key_leaf_subject(&body.id)),
        Body::EndSession(body) => plain("operator.sign-out", &operator_leaf_subject(&body.id)),
        Body::EraseOperatorName(body) => {
            plain("operator.erase-name", &operator_leaf_subject(&body.id))
        }
        Body::RecordSocketUse(body) => plain("private-socket.read", &body.action),
        Body::ChangeApprovalRule(_) => plain("approvals.change", "approvals"),
        Body::OpenRequest(body) => plain("request.open", &request_leaf_subject(&body.id)),
        Body::ApproveAction(body) => plain("request.approve", &request_leaf_subject(&body.id)),
        Body::DenyAction(body) => plain("request.deny", &request_leaf_subject(&body.id)),
        Body::AllowOnce(body) => {
            let (action, subject) = audit_action_and_subject(body);
            plain(action, subject)
        }
        // The subject is empty because the ID is only determined when the command is applied.
        Body::AddAuthenticator(_) => plain("authenticator.add", ""),
        Body::WithdrawAuthenticator(body) => plain(
            "authenticator.withdraw",
            &authenticator_leaf_subject(&body.id),
        ),
        Body::ChangePolicy(_) => plain("policy.change", "policy"),
        Body::RecordReport(body) => plain("report.create", &report_leaf_subject(body)),
        Body::ConfirmGrant(body) => plain("grant.confirm", &grant_leaf_subject(&body.id)),
        Body::OpenIncident(_) => plain("incident.open", ""),
        Body::ChangeIncident(body) => plain("incident.change", &incident_leaf_subject(body.number)),
        Body::RecordFindings(_) => plain("detection.record", ""),
        Body::WithholdAccess(body) => plain(
            "operator.withhold",
            &operator_leaf_subject(&body.operator_id),
        ),
        Body::CreateSecret(body) => {
            let name = body.secret.as_ref().map_or("", |secret| &secret.name);
            plain("secret.create", &secret_leaf_subject(name))
        }
        Body::UpdateSecret(body) => {
            let action = match body.value {
                Some(_) => "secret.rotate",
                None => "secret.update",
            };
            plain(action, &secret_leaf_subject(&body.name))
        }
        Body::DeleteSecret(body) => plain("secret.delete", &secret_leaf_subject(&body.name)),
        Body::ChangeSecretAccess(body) => plain(
            secret_access_action(body.allow),
            &secret_access_leaf_subject(&body.name, &body.entry_id),
        ),
        Body::ReleaseSecret(body) => plain("secret.release", &secret_leaf_subject(&body.name)),
        Body::PutTokenIssuer(body) => {
            let name = body.issuer.as_ref().map_or("", |issuer| &issuer.name);
            plain("issuer.create", &token_issuer_leaf_subject(name))
        }
        Body::RemoveTokenIssuer(body) => {
            plain("issuer.remove", &token_issuer_leaf_subject(&body.name))
        }
        Body::ExchangeToken(body) => exchange_leaf(context, body, String::new()),
        Body::CreateDelegation(body) => plain("delegation.create", &body.program),
        Body::EndDelegation(body) => plain("delegation.end", &body.program),
        Body::PutFederation(body) => plain("federation.update", &body.trust_domain),
        Body::RemoveFederation(body) => plain("federation.remove", &body.trust_domain),
        Body::RecordBundleFetch(body) => plain("federation.refresh", &body.trust_domain),
        Body::AppendAuthorities(body) => plain(
            "authority.append",
            body.authorities.first().map_or("", |one| &one.id),
        ),
    }
}
