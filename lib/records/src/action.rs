//! The actions in approval requests: their canonical encoding, and their text for approvers.

mod text;

use mintmark_governance::grant::Grant;
use mintmark_proto::mintmark::raft::v1::Command;
use mintmark_proto::mintmark::raft::v1::command::Body;
use prost::Message as _;

pub use self::text::describe_rule;

/// Encodes an action in the form stored in requests, which is a command with only its body set.
#[must_use]
pub fn encode_action(body: Body) -> Vec<u8> {
    let command = Command {
        body: Some(body),
        ..Command::default()
    };
    command.encode_to_vec()
}

/// Decodes an action. Returns `None` unless the bytes are its canonical encoding.
#[must_use]
pub fn decode_action(action: &[u8]) -> Option<Body> {
    let body = Command::decode(action).ok()?.body?;
    (encode_action(body.clone()) == action).then_some(body)
}

/// Describes an action as a summary line followed by one line per detail. Returns `None` if this build cannot interpret
/// the bytes, in which case the request cannot be approved.
#[must_use]
#[expect(
    clippy::too_many_lines,
    reason = "lists every command, so that a new one does not compile without a decision"
)]
pub fn describe_action(action: &[u8]) -> Option<Vec<String>> {
    match &decode_action(action)? {
        Body::EvictAgent(body) => Some(vec![format!(
            "lift the ban on {}: its node can attest again",
            body.agent_id
        )]),
        Body::ReadmitInstance(body) => Some(text::readmit_instance(body)),
        Body::CreateTpmEnrolments(body) => Some(text::create_tpm_enrolments(body)),
        Body::ChangeWitnesses(body) => Some(text::witnesses(body)),
        Body::TaintAuthority(body) => Some(text::taint_authority(body)),
        Body::RevokeAuthority(body) => Some(text::revoke_authority(body)),
        Body::AppendAuthorities(body) => Some(text::foreign_authorities(&body.authorities)),
        Body::ImportAuthority(body) => Some(text::import_authority(body)),
        Body::ReplaceAuthorities(body) => Some(text::replace_authorities(body)),
        Body::ControlReplacement(body) => text::control_replacement(body),
        Body::MigrateKek(body) => Some(text::migrate_kek(body)),
        Body::RemoveServer(body) => Some(vec![text::remove_server(*body)]),
        Body::ChangeSettings(body) => body.settings.as_ref().map(text::settings),
        Body::RaiseFormat(body) => Some(text::raise_format(body)),
        Body::CreateEntries(body) => Some(text::entries("create entries", body.entries.iter())),
        Body::UpdateEntries(body) => Some(text::entries(
            "change entries to",
            body.updates.iter().filter_map(|one| one.entry.as_ref()),
        )),
        Body::PutTokenIssuer(body) => Some(text::token_issuer(body.issuer.as_ref()?, body.replace)),
        Body::PutFederation(body) => Some(text::federation(body)),
        Body::ChangeApprovalRule(body) => Some(text::approval_rule(body)),
        Body::AllowOnce(body) => text::allowed(body.action.clone()?),
        Body::AddAuthenticator(body) => body.authenticator.as_ref().map(text::new_authenticator),
        Body::ChangePolicy(body) => Some(text::policy(&body.text)),
        Body::PutGrant(body) => Some(text::grant(&Grant::try_from(body.grant.as_ref()?).ok()?)),
        Body::ConfirmGrant(body) => Some(text::confirm_grant(body)),
        Body::SetOperatorState(body) => (!body.suspended)
            .then(|| vec![format!("let the suspended operator {} back in", body.id)]),
        Body::ConnectKubernetesCluster(body) => text::connect_kubernetes_cluster(body),
        Body::ChangeSecretAccess(body) => text::change_secret_access(body),
        // The other commands need no review, or are requested through `AllowOnce`. A test in the state checks this.
        Body::AcknowledgeBundle(_)
        | Body::ActivateAuthority(_)
        | Body::AdmitServer(_)
        | Body::AdoptAgent(_)
        | Body::AdoptAuthorities(_)
        | Body::ApproveAction(_)
        | Body::AttestNode(_)
        | Body::BanAgent(_)
        | Body::BeginEpoch(_)
        | Body::ChangeIncident(_)
        | Body::ConfirmTrustDomainKey(_)
        | Body::RenewPeerKey(_)
        | Body::RetirePeerKey(_)
        | Body::CreateApiKey(_)
        | Body::CreateDelegation(_)
        | Body::CreateJoinToken(_)
        | Body::CreateSecret(_)
        | Body::DeleteEntries(_)
        | Body::DeleteKubernetesCluster(_)
        | Body::DeleteSecret(_)
        | Body::DeleteTpmEnrolment(_)
        | Body::DenyAction(_)
        | Body::DropDataKeys(_)
        | Body::EnableGovernance(_)
        | Body::EndDelegation(_)
        | Body::EndGrant(_)
        | Body::EndSession(_)
        | Body::EraseOperatorName(_)
        | Body::ExchangeToken(_)
        | Body::ForgetServer(_)
        | Body::HoldIssuing(_)
        | Body::InitializeCluster(_)
        | Body::IssueBatch(_)
        | Body::NoteBackup(_)
        | Body::OpenIncident(_)
        | Body::OpenRequest(_)
        | Body::PrepareAuthority(_)
        | Body::ProveAuthority(_)
        | Body::PruneAgents(_)
        | Body::ReplaceKubernetesNode(_)
        | Body::PruneExpired(_)
        | Body::PublishAuthority(_)
        | Body::PutOperator(_)
        | Body::PutVaultRecord(_)
        | Body::RecordBundleFetch(_)
        | Body::RecordBundlePoll(_)
        | Body::RecordAuditArchive(_)
        | Body::ReleaseAuditEvents(_)
        | Body::RecordCosignatures(_)
        | Body::RecordDenial(_)
        | Body::RecordFindings(_)
        | Body::RecordReport(_)
        | Body::RecordResume(_)
        | Body::RecordSocketUse(_)
        | Body::RecordSvidPrefix(_)
        | Body::ReleaseSecret(_)
        | Body::RemoveFederation(_)
        | Body::RemoveTokenIssuer(_)
        | Body::ReplaceDataKey(_)
        | Body::ReplaceTrustDomainKey(_)
        | Body::RequestAuthority(_)
        | Body::ResealVaultRecords(_)
        | Body::RestoreInstance(_)
        | Body::RetireAuthority(_)
        | Body::RevokeApiKey(_)
        | Body::RevokeJoinToken(_)
        | Body::RotateApiKey(_)
        | Body::SignCheckpoint(_)
        | Body::UpdateSecret(_)
        | Body::WithdrawAuthenticator(_)
        | Body::WithholdAccess(_)
        | Body::WrapDataKey(_) => None,
    }
}
