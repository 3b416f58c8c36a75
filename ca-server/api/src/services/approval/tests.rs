//! People ask, approve and get the answer of their own call.
#![allow(
    clippy::unwrap_used,
    clippy::indexing_slicing,
    clippy::panic,
    reason = "tests"
)]

use std::sync::Arc;
use std::time::Duration;

use axum::body::{Body, to_bytes};
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use mintmark_audit::detection::DetectionJob;
use mintmark_events::detection::rule::parse_rules;
use mintmark_governance::approval::{ActionStatement, sign_approval};
use mintmark_governance::id_token::nonce_for_key;
use mintmark_governance::testing::SoftwareAuthenticator;
use mintmark_governance::webauthn::{ApprovalPageOrigin, registration_challenge};
use mintmark_identity::clock::Timestamp;
use mintmark_identity::key_manager::{KeyAlgorithm, SigningKey};
use mintmark_pages::approval_router;
use mintmark_proto::header::{IDEMPOTENCY_HEADER, REASON_HEADER};
use mintmark_proto::mintmark::approval::v1::ApprovalRule;
use mintmark_proto::mintmark::cluster::v1::cluster_server::Cluster as _;
use mintmark_proto::mintmark::cluster::v1::{
    ChangeSettingsRequest, CreateBackupRequest, CreateServerTokenRequest, RemoveServerRequest,
    RevokeAuthorityRequest, TaintAuthorityRequest,
};
use mintmark_proto::mintmark::raft::v1::{
    AdmitServer, ChangeSettings, EnableGovernance, RaiseFormat,
};
use mintmark_proto::mintmark::signin::v1::sign_in_server::SignIn as _;
use mintmark_proto::mintmark::signin::v1::{GetNonceRequest, SignInByTokenRequest, WhoAmIRequest};
use mintmark_proto::mintmark::state::v1::{AuthorityKind, Provider, Role, Server};
use mintmark_proto::spire::localauthority as spire;
use mintmark_proto::spire::localauthority::local_authority_server::LocalAuthority as _;
use mintmark_proto::spire::svid::MintX509svidRequest;
use mintmark_proto::spire::svid::svid_server::Svid as _;
use mintmark_runtime::http::ConnectionInfo;
use mintmark_runtime::task::Tasks;
use mintmark_runtime::task::periodic::{LoopWaker, PeriodicSchedule};
use mintmark_runtime::testing::{CLIENT_ID, FakeIdentityProvider};
use mintmark_state::FORMAT_NEWEST;
use mintmark_state::testing::{grant, put_grant};
use rcgen::{CertificateParams, KeyPair, SanType};
use serde_json::json;
use tonic::Code;
use tonic::metadata::MetadataValue;
use tower::ServiceExt as _;
use wire::approvals_server::Approvals as _;

use super::*;
use crate::approval_gate::GuardedApprovals;
use crate::services::cluster::ClusterService;
use crate::testing::{TestServer, anonymous_request, local_request, request_with_chain};

const PROVIDER: &str = "127.0.0.1:9000";

/// A signed-in user.
struct Person {
    key: SigningKey,
    chain: Vec<Vec<u8>>,
}

/// A cluster in which another person approves critical actions.
struct Place {
    server: TestServer,
    provider: FakeIdentityProvider,
    approvals: ApprovalService,
    cluster: ClusterService,
}

impl Place {
    async fn new() -> Self {
        Box::pin(Self::in_format(FORMAT_NEWEST)).await
    }

    async fn in_format(format: u32) -> Self {
        let server = Box::pin(TestServer::issuing(false)).await;
        let raise = command::Body::RaiseFormat(RaiseFormat { format });
        server.apply(raise).await;
        let first = Some(grant(0, &["oidc:group:ops"], Role::Admin, "/"));
        let enable = command::Body::EnableGovernance(EnableGovernance { first });
        server.apply(enable).await;
        let guests = grant(1, &["oidc:group:guests"], Role::Auditor, "/");
        server.apply(put_grant(guests)).await;
        let provider = FakeIdentityProvider::start(&server.host, PROVIDER).await;
        let consensus = &server.consensus;
        let mut settings = consensus.read(|state| state.settings().cloned()).unwrap();
        settings.provider = Some(Provider {
            issuer: provider.issuer.clone(),
            client_id: CLIENT_ID.to_owned(),
            groups_claim: "groups".to_owned(),
            ..Provider::default()
        });
        let change = ChangeSettings {
            settings: Some(settings),
            expected_revision: 0,
        };
        server.apply(command::Body::ChangeSettings(change)).await;
        let place = Self {
            approvals: server.services.approvals.clone(),
            cluster: server.services.cluster.clone(),
            server,
            provider,
        };
        let rule = Some(ApprovalRule {
            approvals: 1,
            ..ApprovalRule::default()
        });
        let asked = local_request(wire::ChangeRuleRequest {
            rule,
            ..wire::ChangeRuleRequest::default()
        });
        Box::pin(place.approvals.change_rule(asked)).await.unwrap();
        place
    }

    async fn sign_in(&self, name: &str, group: &str) -> Person {
        let service = self.server.services.sign_in.clone();
        let nonce = service.get_nonce(anonymous_request(GetNonceRequest {}));
        let nonce = nonce.await.unwrap().into_inner().nonce;
        let pair = KeyPair::generate().unwrap();
        let key = SigningKey::from_pkcs8(KeyAlgorithm::EcP256, &pair.serialize_der()).unwrap();
        let claims = json!({
            "sub": name, "groups": [group], "nonce": nonce_for_key(&nonce, key.spki_der()),
        });
        let csr = CertificateParams::default().serialize_request(&pair);
        let asked = SignInByTokenRequest {
            nonce,
            id_token: self.provider.id_token(&claims),
            csr: csr.unwrap().der().to_vec(),
        };
        let session = service.sign_in_by_token(anonymous_request(asked)).await;
        Person {
            key,
            chain: session.unwrap().into_inner().certificate_chain,
        }
    }

    async fn approve(&self, id: &str, person: &Person) -> Result<ActionRequest, Status> {
        let asked = wire::GetRequestRequest { id: id.to_owned() };
        let found = self
            .approvals
            .get_request(request_with_chain(asked, &person.chain));
        let found = found.await?.into_inner();
        let (request, cluster) = (found.request.unwrap(), found.context.unwrap());
        let statement = ActionStatement {
            trust_domain: &cluster.trust_domain,
            cluster_id: &cluster.cluster_id,
            epoch: request.epoch,
            request: id.parse().unwrap(),
            requester: &request.requester,
            reason: &request.reason,
            expires_at: Timestamp::from_unix_millis(request.expires_at_ms),
            action: &request.action,
            changes: &request.changes,
        };
        let asked = wire::ApproveRequest {
            id: id.to_owned(),
            public_key: person.key.spki_der().to_vec(),
            signature: sign_approval(&person.key, &statement.sha256()).unwrap(),
        };
        let approved = self
            .approvals
            .approve(request_with_chain(asked, &person.chain));
        Ok(approved.await?.into_inner().request.unwrap())
    }

    /// Registers an authenticator for `person`.
    async fn add_authenticator(&self, key: &SoftwareAuthenticator, person: &Person) {
        let sign_in = self.server.services.sign_in.clone();
        let whoami = sign_in.who_am_i(request_with_chain(WhoAmIRequest {}, &person.chain));
        let operator = whoami.await.unwrap().into_inner().caller;
        let owned = key.sign(&registration_challenge(&operator));
        let authenticator = Some(wire::NewAuthenticator {
            name: "phone".to_owned(),
            public_key: key.public_key().to_vec(),
            assertion: Some(wire::Assertion {
                credential_id: vec![7],
                authenticator_data: owned.authenticator_data,
                client_data: owned.client_data,
                signature: owned.signature,
            }),
        });
        let asked = wire::AddAuthenticatorRequest { authenticator };
        let added = self
            .approvals
            .add_authenticator(request_with_chain(asked, &person.chain));
        added.await.unwrap();
    }

    fn authority(&self) -> String {
        let active = |state: &State| state.active_authority(AuthorityKind::X509).cloned();
        self.server.consensus.read(active).unwrap().id
    }
}

/// The request that a refused call became.
fn needed(status: &Status) -> String {
    let message = status.message();
    assert!(message.starts_with("MM-1370"), "{message}");
    let (_, id) = message.split_once("mintmark request approve ").unwrap();
    id[..32].to_owned()
}

/// Marks a request as the repetition of the call that opened the approval request `id`, if there is one.
fn repeating<T>(id: Option<&str>, mut request: Request<T>) -> Request<T> {
    if let Some(id) = id {
        let metadata = request.metadata_mut();
        metadata.insert(IDEMPOTENCY_HEADER, id.parse().unwrap());
    }
    request
}

#[tokio::test(start_paused = true)]
async fn two_operators_taint_an_authority_remotely() {
    let place = Place::new().await;
    let (grace, ada) = (
        place.sign_in("grace", "ops").await,
        place.sign_in("ada", "ops").await,
    );
    tokio::time::sleep(Duration::from_secs(1)).await;
    let authority_id = place.authority();
    let call = |id: Option<&str>| {
        let authority_id = authority_id.clone();
        let asked = TaintAuthorityRequest { authority_id };
        place
            .cluster
            .taint_authority(repeating(id, request_with_chain(asked, &grace.chain)))
    };
    let id = needed(&call(None).await.unwrap_err());
    let own = place.approve(&id, &grace).await.unwrap_err();
    assert!(
        own.message().contains("cannot approve your own request"),
        "{own}"
    );
    assert_eq!(needed(&call(Some(&id)).await.unwrap_err()), id);
    let done = place.approve(&id, &ada).await.unwrap();
    assert_eq!(done.state(), RequestState::Done);
    let answer = call(Some(&id)).await.unwrap().into_inner();
    assert!(answer.authority.unwrap().tainted);
    // A key that was used for one action gives no answer for another.
    let asked = RevokeAuthorityRequest { authority_id };
    let other = place.cluster.revoke_authority(repeating(
        Some(&id),
        request_with_chain(asked, &grace.chain),
    ));
    assert!(other.await.is_err());
}

#[tokio::test(start_paused = true)]
async fn the_call_that_lifts_a_ban_gets_its_result_after_the_approval() {
    use mintmark_proto::spire::agent::{
        BanAgentRequest, DeleteAgentRequest, agent_server::Agent as _,
    };

    let place = Place::new().await;
    let grace = place.sign_in("grace", "ops").await;
    let ada = place.sign_in("ada", "ops").await;
    tokio::time::sleep(Duration::from_secs(1)).await;
    let agent = place.server.join("token", &[("node", "a")]).await;
    let (service, id) = (&place.server.services.agent, || Some((&agent).into()));
    service
        .ban_agent(local_request(BanAgentRequest { id: id() }))
        .await
        .unwrap();
    let call = |key: Option<&str>| {
        let asked = request_with_chain(DeleteAgentRequest { id: id() }, &grace.chain);
        service.delete_agent(repeating(key, asked))
    };
    let request = needed(&call(None).await.unwrap_err());
    place.approve(&request, &ada).await.unwrap();
    call(Some(&request)).await.unwrap();
    assert_eq!(call(None).await.unwrap_err().code(), Code::NotFound);
}

#[tokio::test(start_paused = true)]
async fn a_request_gets_the_reason_and_the_key_of_its_call() {
    let place = Place::new().await;
    let grace = place.sign_in("grace", "ops").await;
    tokio::time::sleep(Duration::from_secs(1)).await;
    let key = "5a".repeat(16);
    let call = request_with_chain(CreateServerTokenRequest::default(), &grace.chain);
    let mut call = repeating(Some(&key), call);
    let reason = MetadataValue::from_bytes(b"OPS-7");
    call.metadata_mut().insert_bin(REASON_HEADER, reason);
    let pending = place.cluster.create_server_token(call).await.unwrap_err();
    assert_eq!(needed(&pending), key);
    let id = RequestId::from_bytes([0x5a; 16]);
    let stored = |state: &State| state.action_request(&id).unwrap().reason.clone();
    assert_eq!(place.server.consensus.read(stored), "OPS-7");
}

#[tokio::test(start_paused = true)]
async fn the_calls_of_spire_wait_for_the_other_person_too() {
    let place = Place::new().await;
    let (grace, ada) = (
        place.sign_in("grace", "ops").await,
        place.sign_in("ada", "ops").await,
    );
    tokio::time::sleep(Duration::from_secs(1)).await;
    let service = place.server.services.local_authority.clone();
    let old = place.authority();
    let prepare = |id: Option<&str>| {
        let asked = spire::PrepareX509AuthorityRequest {};
        Box::pin(
            service.prepare_x509_authority(repeating(id, request_with_chain(asked, &grace.chain))),
        )
    };
    let id = needed(&prepare(None).await.unwrap_err());
    place.approve(&id, &ada).await.unwrap();
    let prepared = prepare(Some(&id)).await.unwrap().into_inner();
    let authority_id = prepared.prepared_authority.unwrap().authority_id;

    let activate = spire::ActivateX509AuthorityRequest { authority_id };
    let from_afar = request_with_chain(activate.clone(), &grace.chain);
    let refused = service.activate_x509_authority(from_afar).await;
    assert_eq!(refused.unwrap_err().code(), Code::PermissionDenied);
    let activated = service.activate_x509_authority(local_request(activate));
    activated.await.unwrap();

    let taint = |id: Option<&str>| {
        let authority_id = old.clone();
        let asked = spire::TaintX509AuthorityRequest { authority_id };
        service.taint_x509_authority(repeating(id, request_with_chain(asked, &grace.chain)))
    };
    let id = needed(&taint(None).await.unwrap_err());
    place.approve(&id, &ada).await.unwrap();
    taint(Some(&id)).await.unwrap();
    // Their SVIDs are the old authority's.
    let (grace, ada) = (
        place.sign_in("grace", "ops").await,
        place.sign_in("ada", "ops").await,
    );
    let revoke = || {
        let authority_id = old.clone();
        let asked = spire::RevokeX509AuthorityRequest { authority_id };
        service.revoke_x509_authority(request_with_chain(asked, &grace.chain))
    };
    let id = needed(&revoke().await.unwrap_err());
    let done = place.approve(&id, &ada).await.unwrap();
    assert_eq!(done.state(), RequestState::Done);
}

#[tokio::test(start_paused = true)]
async fn an_approval_that_exposes_server_secrets_is_single_use() {
    let place = Place::new().await;
    let (grace, ada) = (
        place.sign_in("grace", "ops").await,
        place.sign_in("ada", "ops").await,
    );
    tokio::time::sleep(Duration::from_secs(1)).await;
    let token = |id: Option<&str>| {
        let asked = CreateServerTokenRequest {
            ttl_seconds: 600,
            non_voter: false,
        };
        place
            .cluster
            .create_server_token(repeating(id, request_with_chain(asked, &grace.chain)))
    };
    let id = needed(&token(None).await.unwrap_err());
    place.approve(&id, &ada).await.unwrap();
    let made = token(Some(&id)).await.unwrap().into_inner();
    assert!(!made.token.is_empty());
    assert!(token(Some(&id)).await.is_err());

    let pair = KeyPair::generate().unwrap();
    let mut params = CertificateParams::default();
    let web = "spiffe://example.org/acme/web".try_into().unwrap();
    params.subject_alt_names = vec![SanType::URI(web)];
    let csr = params.serialize_request(&pair).unwrap().der().to_vec();
    let service = place.server.services.svid.clone();
    let mint = |id: Option<&str>| {
        let (csr, ttl) = (csr.clone(), 600);
        let asked = MintX509svidRequest { csr, ttl };
        Box::pin(service.mint_x509svid(repeating(id, request_with_chain(asked, &grace.chain))))
    };
    let id = needed(&mint(None).await.unwrap_err());
    place.approve(&id, &ada).await.unwrap();
    assert!(mint(Some(&id)).await.is_ok());
    assert!(mint(Some(&id)).await.is_err());
}

#[tokio::test(start_paused = true)]
async fn no_token_is_handed_out_after_its_approver_lost_the_role_in_any_format() {
    for format in 5..=FORMAT_NEWEST {
        let place = Box::pin(Place::in_format(format)).await;
        let role = |role| put_grant(grant(2, &["oidc:group:sec"], role, "/"));
        place.server.apply(role(Role::Security)).await;
        let grace = place.sign_in("grace", "ops").await;
        let ada = place.sign_in("ada", "sec").await;
        tokio::time::sleep(Duration::from_secs(1)).await;
        let token = |id: Option<&str>| {
            let asked = repeating(
                id,
                request_with_chain(CreateServerTokenRequest::default(), &grace.chain),
            );
            place.cluster.create_server_token(asked)
        };
        let id = needed(&token(None).await.unwrap_err());
        place.approve(&id, &ada).await.unwrap();
        place.server.apply(role(Role::Auditor)).await;
        let ended = token(Some(&id)).await.unwrap_err();
        assert!(ended.message().starts_with("MM-1372"), "{format}: {ended}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_requester_with_a_scope_does_not_get_the_diff() {
    let place = Place::new().await;
    let tenants = grant(2, &["oidc:group:acme"], Role::Tenant, "/acme");
    place.server.apply(put_grant(tenants)).await;
    let tenant = place.sign_in("tina", "acme").await;
    let grace = place.sign_in("grace", "ops").await;
    let wish = wire::ElevateRequest {
        role: Role::Auditor.into(),
        scope: "/".to_owned(),
        until_ms: place.server.host.clock.now().unix_millis() + 3_600_000,
        reason: String::new(),
    };
    let opened = place
        .approvals
        .elevate(request_with_chain(wish, &tenant.chain));
    let opened = opened.await.unwrap().into_inner().request.unwrap();
    assert!(opened.changes.is_empty());
    for (person, sees_diff) in [(&tenant, false), (&grace, true)] {
        let id = opened.id.clone();
        let asked = request_with_chain(wire::GetRequestRequest { id }, &person.chain);
        let found = place
            .approvals
            .get_request(asked)
            .await
            .unwrap()
            .into_inner();
        assert_eq!(found.request.unwrap().changes.is_empty(), !sees_diff);
    }
}

#[tokio::test(start_paused = true)]
async fn others_see_their_own_requests_only() {
    let place = Place::new().await;
    let grace = place.sign_in("grace", "ops").await;
    let guest = place.sign_in("bob", "guests").await;
    tokio::time::sleep(Duration::from_secs(1)).await;
    let settings = |id: Option<&str>| {
        let asked = ChangeSettingsRequest {
            jwt_issuer: Some("https://example.org".to_owned()),
            ..ChangeSettingsRequest::default()
        };
        place
            .cluster
            .change_settings(repeating(id, request_with_chain(asked, &grace.chain)))
    };
    let id = needed(&settings(None).await.unwrap_err());
    // An auditor sees everything and approves nothing.
    let refused = place.approve(&id, &guest).await.unwrap_err();
    assert!(refused.message().starts_with("MM-1340"), "{refused}");
    let wish = wire::ElevateRequest {
        role: Role::Security.into(),
        scope: "/".to_owned(),
        until_ms: place.server.host.clock.now().unix_millis() + 3_600_000,
        reason: "OPS-512".to_owned(),
    };
    let wish = place
        .approvals
        .elevate(request_with_chain(wish, &guest.chain));
    let wish = wish.await.unwrap().into_inner().request.unwrap();
    assert_eq!(
        (wish.state(), wish.by_admins_only),
        (RequestState::Open, true)
    );
    tokio::time::sleep(Duration::from_secs(1)).await;
    let given = place.approve(&wish.id, &grace).await.unwrap();
    assert_eq!(given.state(), RequestState::Done);
    // With the new role, requests can be approved that come later.
    let refused = place.approve(&id, &guest).await.unwrap_err();
    assert!(
        refused.message().contains("before the request"),
        "{refused}"
    );
    let asked = wire::DenyRequest { id: id.clone() };
    let denied = place
        .approvals
        .deny(request_with_chain(asked, &guest.chain));
    let denied = denied.await.unwrap().into_inner().request.unwrap();
    assert_eq!(denied.state(), RequestState::Denied);
    let ended = settings(Some(&id)).await.unwrap_err();
    assert!(ended.message().starts_with("MM-1372"), "{ended}");
}

#[tokio::test(start_paused = true)]
async fn the_id_of_an_old_request_does_not_skip_the_policy() {
    let place = Place::new().await;
    let grace = place.sign_in("grace", "ops").await;
    tokio::time::sleep(Duration::from_secs(1)).await;
    // Whatever the policy is asked about is refused, because a test server cannot evaluate it.
    let guard = &place.server.guard;
    let give = async |role: Role, id: Option<&str>| {
        let call = repeating(id, request_with_chain((), &grace.chain));
        let (_, permit) = guard.authorize(&call, Action::Elevate).await.unwrap();
        let body = put_grant(grant(5, &["oidc:group:new"], role, "/"));
        let proposed = guard.propose(permit.proposer(), body, None).await;
        Status::from(proposed.map(drop).unwrap_err())
    };
    let was_judged = |status: &Status| status.message().starts_with("MM-1375");
    let id = needed(&give(Role::Auditor, None).await);
    let text = "package mintmark".to_owned();
    let change = command::Body::ChangePolicy(ChangePolicy { text });
    place.server.apply(change).await;

    // The same action gets the answer of its request, which the new policy has ended.
    let same = give(Role::Auditor, Some(&id)).await;
    assert!(same.message().starts_with("MM-1372"), "{same}");
    let other = give(Role::Admin, Some(&id)).await;
    assert!(was_judged(&other), "{other}");

    let service = &place.approvals;
    let wish = wire::ElevateRequest {
        role: Role::Security.into(),
        scope: "/".to_owned(),
        until_ms: guard.host.clock.now().unix_millis() + 3_600_000,
        reason: "OPS-512".to_owned(),
    };
    let wish = service.elevate(repeating(Some(&id), request_with_chain(wish, &grace.chain)));
    let refused = wish.await.unwrap_err();
    assert!(was_judged(&refused), "{refused}");

    // With approvals disabled, the action is not turned into a request.
    let off = local_request(wire::ChangeRuleRequest::default());
    place.approvals.change_rule(off).await.unwrap();
    for role in [Role::Auditor, Role::Admin] {
        let refused = give(role, Some(&id)).await;
        assert!(was_judged(&refused), "{refused}");
    }
}

#[tokio::test(start_paused = true)]
async fn the_id_of_another_request_does_not_make_an_authority_an_old_one() {
    let place = Place::new().await;
    let grace = place.sign_in("grace", "ops").await;
    tokio::time::sleep(Duration::from_secs(1)).await;
    let asked = CreateServerTokenRequest {
        ttl_seconds: 600,
        non_voter: false,
    };
    let token = place
        .cluster
        .create_server_token(request_with_chain(asked, &grace.chain));
    let id = needed(&token.await.unwrap_err());
    let service = place.server.services.local_authority.clone();
    let authority_id = place.authority();
    let asked = spire::TaintX509AuthorityRequest { authority_id };
    let taint = service.taint_x509_authority(repeating(
        Some(&id),
        request_with_chain(asked, &grace.chain),
    ));
    let refused = taint.await.unwrap_err();
    assert!(
        refused.message().contains("is not an old authority"),
        "{refused}"
    );
}

#[tokio::test(start_paused = true)]
async fn an_approval_for_a_non_voter_does_not_admit_a_voter() {
    let place = Place::new().await;
    let (grace, ada) = (
        place.sign_in("grace", "ops").await,
        place.sign_in("ada", "ops").await,
    );
    tokio::time::sleep(Duration::from_secs(1)).await;
    let token = |non_voter, id: Option<&str>| {
        let asked = CreateServerTokenRequest {
            ttl_seconds: 600,
            non_voter,
        };
        place
            .cluster
            .create_server_token(repeating(id, request_with_chain(asked, &grace.chain)))
    };
    let id = needed(&token(true, None).await.unwrap_err());
    place.approve(&id, &ada).await.unwrap();
    assert!(token(false, Some(&id)).await.is_err());
    let made = token(true, Some(&id)).await.unwrap();
    assert!(made.into_inner().non_voter);
}

#[tokio::test(start_paused = true)]
async fn two_operators_remove_a_server_remotely() {
    let place = Place::new().await;
    let (grace, ada) = (
        place.sign_in("grace", "ops").await,
        place.sign_in("ada", "ops").await,
    );
    let second = AdmitServer {
        server: Some(Server {
            name: "two".into(),
            incarnation: vec![8; 16],
            peer_address: "two:7000".into(),
            api_address: "two:8081".into(),
            peer_spki_sha256: vec![8; 32],
            peer_certificate: vec![1],
            vault_public_key: vec![2],
            issuing: true,
            ..Server::default()
        }),
        ..AdmitServer::default()
    };
    place.server.apply(command::Body::AdmitServer(second)).await;
    tokio::time::sleep(Duration::from_secs(1)).await;
    let stays = || {
        let stays = |state: &State| state.server(2).is_some_and(|server| !server.leaving);
        place.server.consensus.read(stays)
    };
    let asked = RemoveServerRequest {
        node_id: 2,
        ..RemoveServerRequest::default()
    };
    let removal = place
        .cluster
        .remove_server(request_with_chain(asked, &grace.chain));
    let id = needed(&removal.await.unwrap_err());
    assert!(stays());
    let done = place.approve(&id, &ada).await.unwrap();
    assert_eq!(done.state(), RequestState::Done);
    assert!(!stays());
}

#[tokio::test(start_paused = true)]
async fn an_approved_backup_is_given_once() {
    const RECIPIENT: &str = "age1xn0x9wshgn94jlzzjylcahjsu7t4geqtnzs7nz4j937mcgqvhd9sq8fqmm";
    let place = Place::new().await;
    let (grace, ada) = (
        place.sign_in("grace", "ops").await,
        place.sign_in("ada", "ops").await,
    );
    tokio::time::sleep(Duration::from_secs(1)).await;
    let backup = |id: Option<&str>| {
        let recipients = vec![RECIPIENT.to_owned()];
        let asked = CreateBackupRequest {
            recipients,
            will_confirm: true,
        };
        place
            .cluster
            .create_backup(repeating(id, request_with_chain(asked, &grace.chain)))
    };
    let id = needed(&backup(None).await.map(drop).unwrap_err());
    place.approve(&id, &ada).await.unwrap();
    backup(Some(&id)).await.map(drop).unwrap();
    assert!(backup(Some(&id)).await.is_err());
}

const WITHHOLDING_RULE: &str = "\
title: Request
name: request
detection: {selection: {action: request.open}, condition: selection}
fields: [actor]
mintmark_response: withhold-access
";

#[tokio::test(start_paused = true)]
async fn a_finding_keeps_its_operator_out_and_nobody_else() {
    let place = Place::new().await;
    let (grace, ada) = (
        place.sign_in("grace", "ops").await,
        place.sign_in("ada", "ops").await,
    );
    tokio::time::sleep(Duration::from_secs(1)).await;
    let token = |person: &Person| {
        let asked = CreateServerTokenRequest {
            ttl_seconds: 600,
            non_voter: false,
        };
        request_with_chain(asked, &person.chain)
    };
    let asked = place.cluster.create_server_token(token(&grace)).await;
    let id = needed(&asked.unwrap_err());

    let context = &place.server;
    let job = DetectionJob {
        consensus: context.consensus.clone(),
        leaves: Arc::clone(&context.audit.reader().leaves),
        rules: parse_rules("a.yaml", WITHHOLDING_RULE.as_bytes()).unwrap(),
        metrics: context.metrics.detection.clone(),
    };
    let stop = context.serving.cancellation_token().child_token();
    let schedule = PeriodicSchedule::new(Duration::from_secs(1), LoopWaker::new(), stop.clone());
    let tasks = Tasks::new();
    tasks.spawn("detection", job.run(schedule));
    tokio::time::sleep(Duration::from_secs(10)).await;
    stop.cancel();

    let known = |state: &State| state.action_request(&id.parse().unwrap()).cloned();
    let request = context.consensus.read(known).unwrap();
    assert_eq!(request.state(), RequestState::Void);
    let requester = SpiffeId::parse(&request.requester).unwrap();
    let (operator, now) = (requester.operator().unwrap(), context.host.clock.now());
    let until = |state: &State| state.operator_locked_out_until(&operator, now);
    assert!(context.consensus.read(until).is_some());
    let refused = place.cluster.create_server_token(token(&grace)).await;
    let refused = refused.unwrap_err();
    assert!(!refused.message().starts_with("MM-1370"), "{refused}");
    let asked = place.cluster.create_server_token(token(&ada)).await;
    assert_ne!(needed(&asked.unwrap_err()), id);
}

/// Encodes a signature in DER, as an authenticator returns it to the browser.
fn to_der(signature: &[u8]) -> Vec<u8> {
    let numbers = signature.chunks(32).flat_map(|number| {
        let zeros = number.iter().take_while(|byte| **byte == 0).count();
        let sign = (number[zeros] & 0x80 != 0).then_some(0);
        let digits: Vec<u8> = sign.into_iter().chain(number[zeros..].to_vec()).collect();
        [vec![2, digits.len() as u8], digits].concat()
    });
    let numbers: Vec<u8> = numbers.collect();
    [vec![0x30, numbers.len() as u8], numbers].concat()
}

#[tokio::test(start_paused = true)]
async fn a_page_without_a_session_takes_the_approval_of_an_authenticator() {
    let place = Place::new().await;
    let (grace, ada) = (
        place.sign_in("grace", "ops").await,
        place.sign_in("ada", "ops").await,
    );
    let page = ApprovalPageOrigin::parse("https://approvals.example.org").unwrap();
    let rule = |approvals, demands_authenticators| {
        local_request(wire::ChangeRuleRequest {
            rule: (approvals > 0).then_some(ApprovalRule {
                approvals,
                demands_authenticators,
                ..ApprovalRule::default()
            }),
            page: page.to_string(),
        })
    };
    place.approvals.change_rule(rule(0, false)).await.unwrap();
    let key = SoftwareAuthenticator::new(page.clone());
    place.add_authenticator(&key, &ada).await;
    place.approvals.change_rule(rule(1, true)).await.unwrap();
    tokio::time::sleep(Duration::from_secs(1)).await;

    let authority_id = place.authority();
    let asked = TaintAuthorityRequest { authority_id };
    let tainted = place
        .cluster
        .taint_authority(request_with_chain(asked, &grace.chain));
    let id = needed(&tainted.await.unwrap_err());
    let refused = place.approve(&id, &ada).await.unwrap_err();
    let code = mintmark_proto::code::AUTHENTICATOR_NEEDED.to_string();
    assert!(refused.message().starts_with(&code), "{refused}");

    let stranger = anonymous_request(());
    let connection = stranger.extensions().get::<ConnectionInfo>().unwrap();
    let ask = async |method: &str, body: String| {
        let request = http::Request::builder()
            .method(method)
            .uri(format!("/approve/{id}"))
            .header("content-type", "application/json")
            .extension(connection.clone())
            .body(Body::from(body))
            .unwrap();
        let gate = GuardedApprovals {
            guard: place.server.guard.clone(),
            rotation: place.server.signer.rotation.clone(),
        };
        let router = approval_router(place.server.consensus.clone(), gate);
        let answer = router.oneshot(request).await.unwrap();
        let status = answer.status().as_u16();
        let text = to_bytes(answer.into_body(), 1 << 20).await.unwrap();
        (status, String::from_utf8(text.to_vec()).unwrap())
    };
    let (status, shown) = ask("GET", String::new()).await;
    assert_eq!(status, 200, "{shown}");
    assert!(shown.contains("taint authority"), "{shown}");
    let action = place.server.consensus.read(|state| {
        let request = state.action_request(&id.parse().unwrap()).unwrap();
        state.action_sha256(request)
    });
    let form = |challenge: &[u8; 32]| {
        let signed = key.sign(challenge);
        let encode = |bytes: &[u8]| URL_SAFE_NO_PAD.encode(bytes);
        json!({
            "credential": encode(&[7]),
            "authenticator_data": encode(&signed.authenticator_data),
            "client_data": encode(&signed.client_data),
            "signature": encode(&to_der(&signed.signature)),
        })
        .to_string()
    };
    assert_eq!(ask("POST", form(&[1; 32])).await.0, 403);
    let (status, said) = ask("POST", form(&action)).await;
    assert_eq!((status, said.contains("You have approved it")), (200, true));
    assert_eq!(ask("GET", String::new()).await.0, 404, "it is done");
}
