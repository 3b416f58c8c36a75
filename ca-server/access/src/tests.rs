//! The table of roles, row by row, and what a refusal says.
#![allow(clippy::unwrap_used, clippy::panic, reason = "tests")]

use std::collections::BTreeSet;

use mintmark_governance::role::{OperatorRole, ScopedRole};
use mintmark_identity::clock::Timestamp;
use mintmark_identity::entry::RegistrationEntry;
use mintmark_identity::svid::x509::{Serial, VerifiedX509Svid};
use mintmark_identity::validity::Validity;
use mintmark_proto::mintmark::raft::v1::Refusal;
use mintmark_proto::mintmark::raft::v1::actor::Kind;
use mintmark_proto::mintmark::raft::v1::command::Body;

use mintmark_proto::mintmark::state::v1::Entry;

use super::permit::CallerRights;
use super::*;
use mintmark_state::testing::{
    TestCluster, admin_actor, entry, local_actor, operator_actor, unidentified_actor,
};
use mintmark_state::{Needs, every_command, required_permission};

const AGENT: &str = "spiffe://example.org/spire/agent/join_token/a";

fn serial() -> Serial {
    Serial::from_bytes([1; 16]).unwrap()
}

pub(crate) fn svid(id: &str) -> VerifiedX509Svid {
    let validity = Validity {
        not_before: Timestamp::from_unix_secs(0),
        not_after: Timestamp::from_unix_secs(60),
    };
    VerifiedX509Svid {
        spiffe_id: SpiffeId::parse(id).unwrap(),
        serial: serial().to_string(),
        validity,
        chain_validity: validity,
        authority_id: String::new(),
        anchor_id: String::new(),
        hybrid: false,
        public_key_spki: Vec::new(),
    }
}

fn holder(id: &str, caller_rights: CallerRights) -> Caller {
    Caller::verified(&svid(id), caller_rights, "10.0.0.1".to_owned())
}

fn rights_with(admin: bool, agent: Option<Result<Serial, AgentDenial>>) -> CallerRights {
    CallerRights {
        admin,
        agent,
        roles: None,
        approvals_enabled: false,
    }
}

/// Somebody with one role, as the state would tell it.
fn operator(role: OperatorRole, scope: &str) -> Caller {
    let power = ScopedRole {
        role,
        scope: scope.parse().unwrap(),
    };
    let scoped_roles = Some(Ok([power].into_iter().collect()));
    let rights_with = CallerRights {
        roles: scoped_roles,
        ..rights_with(false, None)
    };
    holder("spiffe://example.org/ops", rights_with)
}

fn allowed(caller: &Caller) -> BTreeSet<&'static str> {
    let permitted = Action::ALL
        .iter()
        .filter(|action| decide(caller, **action).is_ok());
    permitted.map(|action| action.name()).collect()
}

#[test]
fn anonymous_callers_may_only_attest_join_and_read_public_data() {
    let expected = BTreeSet::from([
        "agent.AttestAgent",
        "bundle.GetBundle",
        "mintmark.agent.GetResumeNonce",
        "mintmark.agent.GetStatement",
        "mintmark.agent.Resume",
        "mintmark.audit.GetCheckpoint",
        "mintmark.audit.GetInclusionProof",
        "mintmark.cluster.Join",
        "mintmark.exchange.ExchangeToken",
        "mintmark.signin.GetNonce",
        "mintmark.signin.Renew",
        "mintmark.signin.SignInByKey",
        "mintmark.signin.SignInByToken",
        "mintmark.signin.SignOut",
        "mintmark.signin.WhoAmI",
    ]);
    assert_eq!(allowed(&Caller::anonymous("10.0.0.1".to_owned())), expected);
    let workload = holder("spiffe://example.org/db", rights_with(false, None));
    assert_eq!(
        allowed(&workload),
        expected,
        "an ordinary SVID opens nothing"
    );
    let lapsed = Caller::with_expired_svid("expired".to_owned(), "10.0.0.1".to_owned());
    assert_eq!(allowed(&lapsed), expected);
}

#[test]
fn an_agent_may_serve_itself_and_administer_nothing() {
    let agent = holder(AGENT, rights_with(false, Some(Ok(serial()))));
    let allowed = allowed(&agent);
    for action in [
        "agent.RenewAgent",
        "svid.BatchNewX509SVID",
        "mintmark.agent.Sync",
    ] {
        assert!(allowed.contains(action), "{action}");
    }
    for action in [
        "agent.BanAgent",
        "entry.BatchCreateEntry",
        "svid.MintX509SVID",
    ] {
        assert!(!allowed.contains(action), "{action}");
    }
}

#[test]
fn administrators_may_not_act_as_agents() {
    for caller in [
        Caller::local(),
        holder("spiffe://example.org/ops", rights_with(true, None)),
    ] {
        let allowed = allowed(&caller);
        assert!(allowed.contains("entry.BatchCreateEntry"));
        assert!(allowed.contains("svid.MintJWTSVID"));
        assert!(!allowed.contains("svid.BatchNewX509SVID"));
        assert!(!allowed.contains("agent.RenewAgent"));
    }
}

#[test]
fn only_the_private_socket_changes_authorities_and_servers() {
    let admin = holder("spiffe://example.org/ops", rights_with(true, None));
    for action in [
        Action::PrepareAuthority,
        Action::TaintAuthority,
        Action::RevokeAuthority,
        Action::PrepareJwtAuthority,
        Action::ActivateJwtAuthority,
        Action::TaintJwtAuthority,
        Action::RevokeJwtAuthority,
        Action::PrepareX509Authority,
        Action::ActivateX509Authority,
        Action::TaintX509Authority,
        Action::TaintX509UpstreamAuthority,
        Action::RevokeX509Authority,
        Action::RevokeX509UpstreamAuthority,
        Action::ReplaceAuthorities,
        Action::ControlReplacement,
        Action::CreateServerToken,
        Action::RemoveServer,
    ] {
        assert!(decide(&admin, action).is_err());
        assert!(decide(&Caller::local(), action).is_ok());
    }
}

#[test]
fn a_rejected_agent_gets_the_reason() {
    for denial in [
        AgentDenial::Banned,
        AgentDenial::NotActive,
        AgentDenial::NotAttested,
    ] {
        let agent = holder(AGENT, rights_with(false, Some(Err(denial))));
        match decide(&agent, Action::RenewAgent) {
            Err(AccessDenied::Agent { source, .. }) => assert_eq!(source, denial),
            other => panic!("{other:?}"),
        }
        assert!(matches!(
            decide(&agent, Action::BanAgent),
            Err(AccessDenied::Forbidden { .. })
        ));
        assert!(
            decide(&agent, Action::GetBundle).is_ok(),
            "what is public stays public"
        );
    }
}

#[test]
fn permits_name_their_actor() {
    let actor = |caller: &Caller, action| decide(caller, action).unwrap().actor().clone();
    let agent = holder(AGENT, rights_with(false, Some(Ok(serial()))));
    assert_eq!(actor(&agent, Action::Sync).kind(), Kind::Agent);
    assert_eq!(actor(&agent, Action::Sync).spiffe_id, AGENT);
    assert_eq!(
        actor(&Caller::local(), Action::BanAgent).kind(),
        Kind::Local
    );
    let admin = holder("spiffe://example.org/ops", rights_with(true, None));
    assert_eq!(actor(&admin, Action::BanAgent).kind(), Kind::Admin);
    let nobody = Caller::anonymous("10.0.0.1".to_owned());
    assert_eq!(actor(&nobody, Action::AttestAgent).kind(), Kind::Nobody);
}

#[test]
fn an_agent_marked_admin_is_named_as_what_it_acts_as() {
    let both = holder(AGENT, rights_with(true, Some(Ok(serial()))));
    let acting = |action| decide(&both, action).unwrap().actor().kind();
    assert_eq!(acting(Action::Sync), Kind::Agent);
    assert_eq!(acting(Action::BanAgent), Kind::Admin);
}

/// Which operators may do what, by the first letter: Admin, Security, Tenant, Developer, aUditor. `-` is for none.
const RIGHTS: &[(&str, &str)] = &[
    ("agent.CountAgents", "ASTDU"),
    ("agent.ListAgents", "ASTDU"),
    ("agent.GetAgent", "ASTDU"),
    ("agent.DeleteAgent", "AS"),
    ("agent.BanAgent", "AS"),
    ("agent.AttestAgent", "public"),
    ("agent.RenewAgent", "-"),
    ("agent.CreateJoinToken", "AT"),
    ("agent.PostStatus", "-"),
    ("entry.CountEntries", "ASTDU"),
    ("entry.ListEntries", "ASTDU"),
    ("entry.GetEntry", "ASTDU"),
    ("entry.BatchCreateEntry", "ATD"),
    ("entry.BatchUpdateEntry", "AT"),
    ("entry.BatchDeleteEntry", "AST"),
    ("entry.GetAuthorizedEntries", "-"),
    ("entry.SyncAuthorizedEntries", "-"),
    ("bundle.GetBundle", "public"),
    ("bundle.CountBundles", "ASU"),
    ("bundle.AppendBundle", "A"),
    ("bundle.BatchCreateFederatedBundle", "A"),
    ("bundle.BatchUpdateFederatedBundle", "A"),
    ("bundle.BatchSetFederatedBundle", "A"),
    ("bundle.BatchDeleteFederatedBundle", "AS"),
    ("bundle.GetFederatedBundle", "ASU"),
    ("svid.MintX509SVID", "A"),
    ("svid.MintJWTSVID", "A"),
    ("svid.BatchNewX509SVID", "-"),
    ("svid.NewJWTSVID", "-"),
    ("trustdomain.ListFederationRelationships", "ASU"),
    ("trustdomain.GetFederationRelationship", "ASU"),
    ("trustdomain.BatchCreateFederationRelationship", "A"),
    ("trustdomain.BatchUpdateFederationRelationship", "A"),
    ("trustdomain.BatchDeleteFederationRelationship", "AS"),
    ("trustdomain.RefreshBundle", "A"),
    ("localauthority.GetJWTAuthorityState", "ASU"),
    ("localauthority.PrepareJWTAuthority", "-"),
    ("localauthority.ActivateJWTAuthority", "-"),
    ("localauthority.TaintJWTAuthority", "-"),
    ("localauthority.RevokeJWTAuthority", "-"),
    ("localauthority.GetX509AuthorityState", "ASU"),
    ("localauthority.PrepareX509Authority", "-"),
    ("localauthority.ActivateX509Authority", "-"),
    ("localauthority.TaintX509Authority", "-"),
    ("localauthority.TaintX509UpstreamAuthority", "-"),
    ("localauthority.RevokeX509Authority", "-"),
    ("localauthority.RevokeX509UpstreamAuthority", "-"),
    ("logger.GetLogger", "-"),
    ("logger.SetLogLevel", "-"),
    ("logger.ResetLogLevel", "-"),
    ("debug.GetInfo", "-"),
    ("mintmark.federation.GetInvitation", "ASU"),
    ("mintmark.federation.ListDomains", "ASU"),
    ("mintmark.federation.RemoveDomain", "AS"),
    ("mintmark.agent.GetStatement", "public"),
    ("mintmark.agent.GetResumeNonce", "public"),
    ("mintmark.agent.Resume", "public"),
    ("mintmark.agent.Sync", "-"),
    ("mintmark.agent.IssueX509", "-"),
    ("mintmark.agent.IssueJwt", "-"),
    ("mintmark.agent.ProveIssuance", "-"),
    ("mintmark.audit.GetLogInfo", "ASTDU"),
    ("mintmark.audit.Tail", "ASTDU"),
    ("mintmark.audit.Search", "ASTDU"),
    ("mintmark.audit.GetCheckpoint", "public"),
    ("mintmark.audit.GetInclusionProof", "public"),
    ("mintmark.audit.GetTile", "ASU"),
    ("mintmark.cluster.Join", "public"),
    ("mintmark.cluster.CreateServerToken", "-"),
    ("mintmark.cluster.ListJoinTokens", "ASTDU"),
    ("mintmark.cluster.RevokeJoinToken", "AST"),
    ("mintmark.cluster.RemoveServer", "-"),
    ("mintmark.cluster.FinishUpgrade", "-"),
    ("mintmark.cluster.MigrateKek", "-"),
    ("mintmark.cluster.CreateBackup", "-"),
    ("mintmark.cluster.ConfirmBackup", "-"),
    ("mintmark.cluster.ConfirmRestore", "-"),
    ("mintmark.cluster.PreviewRestore", "A"),
    ("mintmark.cluster.ChangeSettings", "-"),
    ("mintmark.cluster.ChangeWitnesses", "-"),
    ("mintmark.cluster.GetStatus", "ASU"),
    ("mintmark.cluster.ListAuthorities", "ASU"),
    ("mintmark.cluster.PrepareAuthority", "-"),
    ("mintmark.cluster.TaintAuthority", "-"),
    ("mintmark.cluster.RevokeAuthority", "-"),
    ("mintmark.cluster.ReplaceAuthorities", "-"),
    ("mintmark.cluster.ControlReplacement", "-"),
    ("mintmark.cluster.LocateAgents", "ASTDU"),
    ("mintmark.cluster.ExplainEntries", "ASTDU"),
    ("mintmark.cluster.CheckEntries", "ASTDU"),
    ("mintmark.cluster.ExplainAccess", "ASTDU"),
    ("mintmark.cluster.FindEntries", "ASTDU"),
    ("mintmark.cluster.FindAgents", "ASTDU"),
    ("mintmark.cluster.CountIssuances", "ASTDU"),
    ("mintmark.cluster.ListExpiring", "ASTDU"),
    ("mintmark.cluster.ListClassicalCallers", "ASU"),
    ("mintmark.compliance.RecordReport", "ASTDU"),
    ("mintmark.compliance.ConfirmGrant", "A"),
    ("mintmark.compliance.OpenIncident", "AS"),
    ("mintmark.compliance.ChangeIncident", "AS"),
    ("mintmark.compliance.ListIncidents", "ASU"),
    ("mintmark.governance.Enable", "-"),
    ("mintmark.governance.GetStatus", "ASU"),
    ("mintmark.governance.PutGrant", "A"),
    ("mintmark.governance.ListGrants", "ASU"),
    ("mintmark.governance.EndGrant", "AS"),
    ("mintmark.governance.ListOperators", "ASU"),
    ("mintmark.governance.SuspendOperator", "AS"),
    ("mintmark.governance.ResumeOperator", "A"),
    ("mintmark.approval.GetRule", "ASTDU"),
    ("mintmark.approval.ChangeRule", "A"),
    ("mintmark.approval.ListRequests", "ASTDU"),
    ("mintmark.approval.CheckRequests", "ASTDU"),
    ("mintmark.approval.GetRequest", "ASTDU"),
    ("mintmark.approval.Approve", "AS"),
    ("mintmark.approval.Deny", "ASTDU"),
    ("mintmark.approval.Elevate", "ASTDU"),
    ("mintmark.approval.AddAuthenticator", "AS"),
    ("mintmark.approval.ListAuthenticators", "ASTDU"),
    ("mintmark.approval.WithdrawAuthenticator", "ASTDU"),
    ("mintmark.approval.GetPolicy", "ASU"),
    ("mintmark.approval.ChangePolicy", "A"),
    ("mintmark.signin.GetNonce", "public"),
    ("mintmark.signin.SignInByToken", "public"),
    ("mintmark.signin.SignInByKey", "public"),
    ("mintmark.signin.Renew", "public"),
    ("mintmark.signin.SignOut", "public"),
    ("mintmark.signin.WhoAmI", "public"),
    ("mintmark.signin.ListNames", "ASU"),
    ("mintmark.signin.EraseName", "A"),
    ("mintmark.exchange.ExchangeToken", "public"),
    ("mintmark.exchange.PutIssuer", "A"),
    ("mintmark.exchange.RemoveIssuer", "AS"),
    ("mintmark.exchange.ListIssuers", "ASTDU"),
    ("mintmark.exchange.CreateDelegation", "ATD"),
    ("mintmark.exchange.ListDelegations", "ASTDU"),
    ("mintmark.exchange.EndDelegation", "ASTDU"),
    ("mintmark.secrets.CreateSecret", "AT"),
    ("mintmark.secrets.UpdateSecret", "AT"),
    ("mintmark.secrets.DeleteSecret", "AST"),
    ("mintmark.secrets.ListSecrets", "ASTDU"),
    ("mintmark.secrets.AllowEntry", "AT"),
    ("mintmark.secrets.WithdrawEntry", "AST"),
    ("mintmark.secrets.ReadSecret", "-"),
    ("mintmark.secrets.FetchSecret", "-"),
    ("mintmark.signin.CreateKey", "A"),
    ("mintmark.signin.ListKeys", "ASU"),
    ("mintmark.signin.RotateKey", "A"),
    ("mintmark.signin.RevokeKey", "AS"),
    ("mintmark.node.CreateTpmEnrolments", "A"),
    ("mintmark.node.GetTpmEnrolment", "ASU"),
    ("mintmark.node.ListTpmEnrolments", "ASU"),
    ("mintmark.node.DeleteTpmEnrolment", "AS"),
    ("mintmark.node.ReadmitInstance", "A"),
    ("mintmark.kubernetes.ConnectCluster", "A"),
    ("mintmark.kubernetes.ListClusters", "ASU"),
    ("mintmark.kubernetes.DeleteCluster", "AS"),
    ("mintmark.offlineca.CreateCsr", "-"),
    ("mintmark.offlineca.ImportChain", "-"),
];

fn letter(role: OperatorRole) -> char {
    match role {
        OperatorRole::Admin => 'A',
        OperatorRole::Security => 'S',
        OperatorRole::Tenant => 'T',
        OperatorRole::Developer => 'D',
        OperatorRole::Auditor => 'U',
    }
}

#[test]
fn the_table_of_operators_and_actions() {
    let names: Vec<_> = Action::ALL.iter().map(|action| action.name()).collect();
    let listed: Vec<_> = RIGHTS.iter().map(|(name, _)| *name).collect();
    assert_eq!(names, listed, "each action has a row");
    for (action, (name, rights)) in Action::ALL.iter().zip(RIGHTS) {
        for role in OperatorRole::ALL {
            for scope in ["/", "/acme"] {
                let decided = decide(&operator(role, scope), *action);
                let expected = *rights == "public" || rights.contains(letter(role));
                assert_eq!(decided.is_ok(), expected, "{role} in {scope}: {name}");
                if let Ok(permit) = decided {
                    assert_eq!(permit.is_granted_by_role(), *rights != "public", "{name}");
                }
            }
        }
    }
}

#[test]
fn only_admins_ask_for_what_is_for_the_private_socket_and_only_while_others_approve_it() {
    let caller = |role, approvals_enabled| {
        let power = ScopedRole {
            role,
            scope: "/".parse().unwrap(),
        };
        let roles = Some(Ok([power].into_iter().collect()));
        let rights_with = CallerRights {
            roles,
            approvals_enabled,
            ..rights_with(false, None)
        };
        holder("spiffe://example.org/ops", rights_with)
    };
    let local = Action::ALL
        .iter()
        .filter(|action| action.roles() == [CallerRole::Local] && action.permission().is_none());
    for action in local {
        let is_allowed = |role, on| decide(&caller(role, on), *action).is_ok();
        assert!(!is_allowed(OperatorRole::Admin, false), "{action:?}");
        assert!(!is_allowed(OperatorRole::Security, true), "{action:?}");
        let stays_local = [
            Action::EnableGovernance,
            Action::ActivateJwtAuthority,
            Action::ActivateX509Authority,
            Action::TaintX509UpstreamAuthority,
            Action::RevokeX509UpstreamAuthority,
            Action::GetLogger,
            Action::SetLogLevel,
            Action::ResetLogLevel,
            Action::GetDebugInfo,
            Action::ReadSecret,
            Action::CreateAuthorityCsr,
        ];
        let can_run_by_approval = !stays_local.contains(action);
        assert_eq!(
            is_allowed(OperatorRole::Admin, true),
            can_run_by_approval,
            "{action:?}"
        );
    }
}

/// Entries by identity and parent, and what each scope shows of them.
#[test]
fn the_table_of_roles_and_scopes() {
    use mintmark_state::testing::{
        TRUST_DOMAIN, TestCluster, entry, grant, put_grant, role_actor, spiffe_id_text,
    };
    let entries = [
        ("acme", "/acme/web", "/acme/node"),
        ("acme-node", "/acme/node", "/spire/server"),
        ("acme2", "/acme2/web", "/acme2/node"),
        ("lab", "/lab/web", "/lab/node"),
        ("borrowed", "/acme/x", "/lab/node"),
        ("lent", "/lab/x", "/acme/node"),
    ];
    let seen_by_acme = ["acme", "acme-node"];
    for role in OperatorRole::ALL {
        let scope = if role.can_be_scoped() { "/acme" } else { "/" };
        let mut cluster = TestCluster::with_governance();
        for (name, path, parent) in entries {
            cluster.create(entry(name, parent, path, &["node:a"]));
        }
        let who = format!("spiffe:id:spiffe://{TRUST_DOMAIN}/ops");
        let wire = mintmark_proto::mintmark::state::v1::Role::from(role);
        cluster.accept(local_actor(), put_grant(grant(1, &[&who], wire, scope)));
        let ops = SpiffeId::parse(&spiffe_id_text("/ops")).unwrap();
        let scoped_roles =
            svid_status::operator_roles(&ops, None, &cluster.state, cluster.timestamp());
        let rights_with = CallerRights {
            roles: scoped_roles,
            ..rights_with(false, None)
        };
        let caller = holder(ops.as_str(), rights_with);
        let permit = decide(&caller, Action::ListEntries).unwrap();
        assert_eq!(*permit.actor(), role_actor("/ops"));
        let view = permit.view(&cluster.state);
        let (shown, _) = view.next_entries(None, usize::MAX);
        let shown: BTreeSet<_> = shown.iter().map(|one| one.id.as_str()).collect();
        let expected: BTreeSet<_> = if role.can_be_scoped() {
            seen_by_acme.into()
        } else {
            entries.map(|(name, ..)| name).into()
        };
        assert_eq!(shown, expected, "{role}");
        for (name, path, parent) in entries {
            let is_shown = expected.contains(name);
            let path = SpiffeId::parse(&spiffe_id_text(path)).unwrap();
            let parent = SpiffeId::parse(&spiffe_id_text(parent)).unwrap();
            let has = |mut found: Box<dyn Iterator<Item = &RegistrationEntry> + '_>| {
                found.any(|one| one.id.as_str() == name)
            };
            assert_eq!(view.entry(&name.parse().unwrap()).is_some(), is_shown);
            assert_eq!(has(Box::new(view.entries_by_spiffe_id(&path))), is_shown);
            assert_eq!(has(Box::new(view.entries_by_parent(&parent))), is_shown);
            let selector = "node:a".parse().unwrap();
            assert_eq!(has(Box::new(view.entries_by_selector(&selector))), is_shown);
        }
    }
}

#[test]
fn a_denial_names_the_missing_role_and_how_to_grant_it() {
    let refused = decide(
        &operator(OperatorRole::Developer, "/acme"),
        Action::BatchUpdateEntry,
    );
    let text = refused.unwrap_err().to_string();
    assert!(text.contains("needs role admin or tenant"), "{text}");
    assert!(text.contains("mintmark grant create"), "{text}");
    // Nobody hears of roles before there are any.
    let workload = holder("spiffe://example.org/db", rights_with(false, None));
    let refused = decide(&workload, Action::BatchUpdateEntry).unwrap_err();
    assert!(matches!(refused, AccessDenied::Forbidden { .. }));
}

#[test]
fn a_rejected_operator_gets_the_reason() {
    for denial in [
        OperatorDenial::Unknown,
        OperatorDenial::SignedOut,
        OperatorDenial::Suspended,
    ] {
        let rights_with = CallerRights {
            roles: Some(Err(denial)),
            ..rights_with(false, None)
        };
        let id = format!("spiffe://example.org/mintmark/operator/{}", "ab".repeat(16));
        let operator = holder(&id, rights_with);
        match decide(&operator, Action::ListEntries) {
            Err(AccessDenied::Operator { source, .. }) => assert_eq!(source, denial),
            other => panic!("{other:?}"),
        }
        assert!(decide(&operator, Action::GetBundle).is_ok());
    }
}

/// The request by which people send a command. All others come from agents and jobs.
fn asked_by(body: &Body) -> Option<Action> {
    Some(match body {
        Body::CreateEntries(_) => Action::BatchCreateEntry,
        Body::UpdateEntries(_) => Action::BatchUpdateEntry,
        Body::DeleteEntries(_) => Action::BatchDeleteEntry,
        Body::CreateJoinToken(_) => Action::CreateJoinToken,
        Body::RevokeJoinToken(_) => Action::RevokeJoinToken,
        Body::BanAgent(_) => Action::BanAgent,
        // A confirmed restore sends this in the operator's name, like the bans that it repeats.
        Body::RestoreInstance(_) => Action::BanAgent,
        Body::ReadmitInstance(_) => Action::ReadmitInstance,
        Body::CreateTpmEnrolments(_) => Action::CreateTpmEnrolments,
        Body::DeleteTpmEnrolment(_) => Action::DeleteTpmEnrolment,
        Body::ConnectKubernetesCluster(_) => Action::ConnectKubernetesCluster,
        Body::DeleteKubernetesCluster(_) => Action::DeleteKubernetesCluster,
        Body::MigrateKek(_) => Action::MigrateKek,
        Body::RequestAuthority(_) => Action::CreateAuthorityCsr,
        Body::ImportAuthority(_) => Action::ImportAuthority,
        Body::EvictAgent(_) => Action::DeleteAgent,
        Body::IssueBatch(_) => Action::MintX509Svid,
        Body::PutGrant(_) => Action::PutGrant,
        Body::EndGrant(_) => Action::EndGrant,
        Body::SetOperatorState(_) => Action::ResumeOperator,
        Body::CreateApiKey(_) => Action::CreateKey,
        Body::RotateApiKey(_) => Action::RotateKey,
        Body::RevokeApiKey(_) => Action::RevokeKey,
        Body::EraseOperatorName(_) => Action::EraseName,
        Body::EnableGovernance(_) => Action::EnableGovernance,
        Body::RecordReport(_) => Action::RecordReport,
        Body::ConfirmGrant(_) => Action::ConfirmGrant,
        Body::OpenIncident(_) => Action::OpenIncident,
        Body::ChangeIncident(_) => Action::ChangeIncident,
        Body::CreateSecret(_) => Action::CreateSecret,
        Body::UpdateSecret(_) => Action::UpdateSecret,
        Body::DeleteSecret(_) => Action::DeleteSecret,
        Body::ChangeSecretAccess(_) => Action::WithdrawEntry,
        Body::ReleaseSecret(_) => Action::ReadSecret,
        Body::PutTokenIssuer(_) => Action::PutIssuer,
        Body::RemoveTokenIssuer(_) => Action::RemoveIssuer,
        Body::CreateDelegation(_) => Action::CreateDelegation,
        Body::EndDelegation(_) => Action::EndDelegation,
        Body::PutFederation(_) => Action::BatchCreateFederationRelationship,
        Body::RemoveFederation(_) => Action::BatchDeleteFederationRelationship,
        Body::AppendAuthorities(_) => Action::AppendBundle,
        Body::PrepareAuthority(_) => Action::PrepareAuthority,
        Body::TaintAuthority(_) => Action::TaintAuthority,
        Body::RevokeAuthority(_) => Action::RevokeAuthority,
        Body::ReplaceAuthorities(_) => Action::ReplaceAuthorities,
        Body::ControlReplacement(_) => Action::ControlReplacement,
        Body::RemoveServer(_) => Action::RemoveServer,
        Body::ChangeSettings(_) => Action::ChangeSettings,
        Body::ChangeWitnesses(_) => Action::ChangeWitnesses,
        Body::RaiseFormat(_) => Action::FinishUpgrade,
        Body::NoteBackup(_) => Action::CreateBackup,
        Body::BeginEpoch(_) => Action::ConfirmRestore,
        Body::ChangeApprovalRule(_) => Action::ChangeApprovalRule,
        // Whatever needs an approval becomes one.
        Body::OpenRequest(_) => Action::PutGrant,
        Body::ApproveAction(_) => Action::ApproveRequest,
        Body::DenyAction(_) => Action::DenyRequest,
        Body::AddAuthenticator(_) => Action::AddAuthenticator,
        Body::WithdrawAuthenticator(_) => Action::WithdrawAuthenticator,
        Body::ChangePolicy(_) => Action::ChangePolicy,
        _ => return None,
    })
}

#[test]
fn the_state_takes_from_admins_and_operators_what_the_api_offers_them_and_nothing_else() {
    let mut cluster = TestCluster::with_governance();
    let ops = Entry {
        admin: true,
        ..entry("ops", "/spire/agent/test/a", "/ops", &["unix:uid:0"])
    };
    cluster.create(ops);
    let sign_in = cluster.sign_in(1, &["group:admins"]);
    cluster.accept(unidentified_actor(), sign_in);
    let commands = every_command();
    assert!(commands.len() > 50, "{}", commands.len());
    for body in commands {
        let action = asked_by(&body);
        let is_taken = |actor| {
            let applied = cluster.clone().apply(actor, body.clone());
            let (refusal, detail) = (applied.result.refusal(), applied.result.detail);
            let is_about_sender = detail == "the caller is not authorized for this action"
                || refusal == Refusal::OutOfRole && detail == "no role permits this action";
            !is_about_sender
        };
        let for_admins = action.is_some_and(|action| action.roles().contains(&CallerRole::Admin));
        assert_eq!(is_taken(admin_actor("/ops")), for_admins, "{body:?}");
        let for_roles = action.is_some_and(|action| action.permission().is_some());
        assert_eq!(is_taken(operator_actor(1)), for_roles, "{body:?}");
        assert!(is_taken(local_actor()), "{body:?}");
    }
}

#[test]
fn each_rpc_needs_the_permission_that_its_command_declares() {
    // Any RPC can open a request, which needs the permission of its action.
    let is_direct = |body: &Body| !matches!(body, Body::OpenRequest(_));
    for body in every_command().into_iter().filter(is_direct) {
        let declared = match required_permission(&body) {
            Needs::NoRole => None,
            Needs::InAnyScope(permission) | Needs::Everywhere(permission) => Some(permission),
        };
        assert_eq!(
            asked_by(&body).and_then(Action::permission),
            declared,
            "{body:?}"
        );
    }
}

#[test]
fn an_agent_counts_only_with_the_key_that_its_serial_number_was_given_for() {
    use mintmark_state::testing::TestCluster;
    let path = "/spire/agent/test/a";
    let agent = format!("spiffe://example.org{path}");
    let mut cluster = TestCluster::with_authorities();
    cluster.join(path, &[]);
    let now = cluster.timestamp();
    let node = cluster
        .state
        .agent_record(&SpiffeId::parse(&agent).unwrap())
        .unwrap();
    let serial = Serial::from_bytes(node.current_serial.as_slice().try_into().unwrap()).unwrap();
    let shown = |key: &str| VerifiedX509Svid {
        serial: serial.to_string(),
        validity: Validity {
            not_before: now,
            not_after: now.saturating_add(std::time::Duration::from_secs(60)),
        },
        public_key_spki: key.as_bytes().to_vec(),
        ..svid(&agent)
    };
    let check = |key: &str| svid_status::check_agent_svid(&shown(key), &cluster.state, now);
    assert!(check(&format!("{path} key")).is_ok());
    assert_eq!(check("another key"), Err(AgentDenial::NotActive));
}
