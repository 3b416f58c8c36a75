//! People and tools sign in, or do not.
#![allow(
    clippy::unwrap_used,
    clippy::indexing_slicing,
    clippy::panic,
    reason = "tests"
)]

use std::time::Duration;

use base64::Engine as _;
use mintmark_access::decide;
use mintmark_access::permit::CallerRights;
use mintmark_governance::grant::{Grant, GrantId};
use mintmark_governance::id_token::nonce_for_key;
use mintmark_governance::role::OperatorRole;
use mintmark_identity::clock::Timestamp;
use mintmark_identity::spiffe_id::SpiffeId;
use mintmark_identity::svid::x509::{Serial, VerifiedCsr, VerifiedX509Svid};
use mintmark_identity::validity::Validity;
use mintmark_proto::mintmark::exchange::v1 as exchange;
use mintmark_proto::mintmark::exchange::v1::exchange_server::Exchange as _;
use mintmark_proto::mintmark::raft::v1::{
    ChangeSettings, CreateEntries, EnableGovernance, RaiseFormat, SetOperatorState,
};
use mintmark_proto::mintmark::state::v1 as settings;
use mintmark_runtime::testing::{CLIENT_ID, FakeIdentityProvider};
use rcgen::{CertificateParams, KeyPair};
use serde_json::{Value, json};
use wire::sign_in_server::SignIn as _;

use super::*;
use crate::issuance::admission::Turn;
use crate::issuance::svid_requests::RequestedEntry;
use crate::testing::{TestServer, anonymous_request, local_request, request_with_chain};

const PROVIDER: &str = "127.0.0.1:9000";
const MINUTE: Duration = Duration::from_secs(60);

/// A cluster whose admins are the group `ops` and all API key holders.
struct Place {
    server: TestServer,
    provider: FakeIdentityProvider,
    service: SignInService,
}

impl Place {
    async fn new() -> Self {
        let fixture = Box::pin(TestServer::issuing(false)).await;
        let format = RaiseFormat { format: 4 };
        fixture.apply(command::Body::RaiseFormat(format)).await;
        let first = Grant {
            id: GrantId::from_bytes([1; 16]),
            who: ["oidc:group:ops".parse().unwrap()].into(),
            role: OperatorRole::Admin,
            scope: "/".parse().unwrap(),
            until: None,
            review_by: None,
            basis: String::new(),
            created_at: Timestamp::from_unix_secs(0),
        };
        let enable = EnableGovernance {
            first: Some((&first).into()),
        };
        fixture.apply(command::Body::EnableGovernance(enable)).await;
        let provider = FakeIdentityProvider::start(&fixture.host, PROVIDER).await;
        let known = settings::Provider {
            issuer: provider.issuer.clone(),
            client_id: CLIENT_ID.to_owned(),
            groups_claim: "groups".to_owned(),
            second_factor_acr: Vec::new(),
            second_factor_amr: vec!["mfa".to_owned()],
        };
        let consensus = &fixture.consensus;
        let before = consensus.read(|state| state.settings().cloned()).unwrap();
        let change = ChangeSettings {
            settings: Some(settings::Settings {
                provider: Some(known),
                ..before
            }),
            expected_revision: 0,
        };
        fixture.apply(command::Body::ChangeSettings(change)).await;
        let service = fixture.services.sign_in.clone();
        Self {
            server: fixture,
            provider,
            service,
        }
    }

    async fn nonce(&self) -> Vec<u8> {
        let asked = self
            .service
            .get_nonce(anonymous_request(wire::GetNonceRequest {}));
        asked.await.unwrap().into_inner().nonce
    }

    /// Signs in with a token that has these claims, and is for this key unless they say otherwise.
    async fn sign_in(&self, key: &KeyPair, changes: Value) -> Result<wire::Session, Status> {
        let nonce = self.nonce().await;
        let mut claims = json!({ "nonce": nonce_for_key(&nonce, &spki(key)) });
        let more = changes.as_object().unwrap().clone();
        claims.as_object_mut().unwrap().extend(more);
        self.show(key, nonce, self.provider.id_token(&claims)).await
    }

    async fn show(
        &self,
        key: &KeyPair,
        nonce: Vec<u8>,
        id_token: String,
    ) -> Result<wire::Session, Status> {
        let request = wire::SignInByTokenRequest {
            nonce,
            id_token,
            csr: csr(key),
        };
        let asked = self.service.sign_in_by_token(anonymous_request(request));
        asked.await.map(Response::into_inner)
    }

    async fn renew(
        &self,
        key: &KeyPair,
        session: &wire::Session,
        claims: Value,
    ) -> Result<wire::Session, Status> {
        let request = wire::RenewRequest {
            certificate_chain: session.certificate_chain.clone(),
            id_token: self.provider.id_token(&claims),
            csr: csr(key),
        };
        let asked = self.service.renew(anonymous_request(request));
        asked.await.map(Response::into_inner)
    }

    /// Calls `WhoAmI` with the session's certificate chain.
    async fn who(&self, session: &wire::Session) -> wire::WhoAmIResponse {
        let request = request_with_chain(wire::WhoAmIRequest {}, &session.certificate_chain);
        self.service.who_am_i(request).await.unwrap().into_inner()
    }

    async fn by_key(&self, key: &str) -> Result<wire::Session, Status> {
        let csr = csr(&KeyPair::generate().unwrap());
        let request = wire::SignInByKeyRequest {
            key: key.to_owned(),
            csr,
        };
        let asked = self.service.sign_in_by_key(anonymous_request(request));
        asked.await.map(Response::into_inner)
    }

    async fn make_key(&self, life_seconds: u64) -> wire::CreateKeyResponse {
        let label = "deployments".to_owned();
        let request = wire::CreateKeyRequest {
            label,
            life_seconds,
        };
        let made = self.service.create_key(local_request(request)).await;
        made.unwrap().into_inner()
    }
}

/// Lets time pass at once; then the servers need a moment to know that they are a quorum.
async fn pass(time: Duration) {
    tokio::time::advance(time).await;
    tokio::time::sleep(Duration::from_secs(3)).await;
}

fn spki(key: &KeyPair) -> Vec<u8> {
    VerifiedCsr::verify(&csr(key))
        .unwrap()
        .public_key_spki()
        .to_vec()
}

fn csr(key: &KeyPair) -> Vec<u8> {
    let params = CertificateParams::default();
    params.serialize_request(key).unwrap().der().to_vec()
}

/// The refusal, which has this code.
fn refused<T: std::fmt::Debug>(outcome: Result<T, Status>, code: &str) -> String {
    let said = outcome.unwrap_err().message().to_owned();
    assert!(said.starts_with(code), "{code}: {said}");
    said
}

#[tokio::test(start_paused = true)]
async fn a_person_signs_in_and_has_the_roles_of_a_group() {
    let place = Place::new().await;
    let key = KeyPair::generate().unwrap();
    let session = place
        .sign_in(&key, json!({ "amr": ["mfa"] }))
        .await
        .unwrap();
    let me = place.who(&session).await;
    assert_eq!(
        (me.caller.as_str(), me.roles[0].as_str()),
        (session.spiffe_id.as_str(), "admin")
    );
    assert!(
        me.selectors.contains(&"factor:second".to_owned()),
        "{:?}",
        me.selectors
    );
    assert_eq!(me.name, "Ada Lovelace");
    // The same person maps to the same operator on the next sign-in. The name appears in no audit
    // event or certificate.
    let again = place
        .sign_in(&KeyPair::generate().unwrap(), json!({}))
        .await
        .unwrap();
    assert_eq!(again.spiffe_id, session.spiffe_id);
    for certificate in &session.certificate_chain {
        assert!(!certificate.windows(3).any(|part| part == b"Ada"));
    }
    // Until it is erased.
    let operator_id = session.spiffe_id.rsplit_once('/').unwrap().1.to_owned();
    let names = place
        .service
        .list_names(local_request(wire::ListNamesRequest {}))
        .await;
    assert_eq!(
        names.unwrap().into_inner().names[&operator_id],
        "Ada Lovelace"
    );
    let erase = wire::EraseNameRequest { operator_id };
    place
        .service
        .erase_name(local_request(erase.clone()))
        .await
        .unwrap();
    assert_eq!(place.who(&session).await.name, "");
    refused(
        place.service.erase_name(local_request(erase)).await,
        "MM-1203",
    );
}

/// Returns the permit of an agent that has just authenticated with its SVID.
fn agent_permit(agent: &SpiffeId, now: Timestamp) -> Permit {
    let serial = Serial::from_bytes([1; 16]).unwrap();
    let validity = Validity::issued_at(now, MINUTE);
    let svid = VerifiedX509Svid {
        spiffe_id: agent.clone(),
        serial: serial.to_string(),
        validity,
        chain_validity: validity,
        authority_id: String::new(),
        anchor_id: String::new(),
        hybrid: false,
        public_key_spki: Vec::new(),
    };
    let rights = CallerRights {
        admin: false,
        agent: Some(Ok(serial)),
        roles: None,
        approvals_enabled: false,
    };
    let caller = Caller::verified(&svid, rights, "192.0.2.1".to_owned());
    decide(&caller, Action::IssueJwt).unwrap()
}

#[tokio::test(start_paused = true)]
async fn a_person_lets_a_program_get_tokens_that_name_both() {
    let place = Place::new().await;
    let format = RaiseFormat { format: 5 };
    let server = &place.server;
    server.apply(command::Body::RaiseFormat(format)).await;
    let agent = server.join("t", &[]).await;
    let program = "spiffe://example.org/assistant";
    let entry = settings::Entry {
        id: "assistant".to_owned(),
        spiffe_id: program.to_owned(),
        parent_id: agent.to_string(),
        selectors: vec![settings::Selector {
            kind: "unix".to_owned(),
            value: "uid:7".to_owned(),
        }],
        ..settings::Entry::default()
    };
    let entries = vec![entry];
    server
        .apply(command::Body::CreateEntries(CreateEntries { entries }))
        .await;
    let key = KeyPair::generate().unwrap();
    let session = place.sign_in(&key, json!({})).await.unwrap();
    let person = session.spiffe_id.clone();

    let act = async |on_behalf_of: &str| {
        let permit = agent_permit(&agent, server.host.clock.now());
        let wanted = RequestedEntry {
            entry_id: "assistant",
            revision: None,
            on_behalf_of,
        };
        let requests = &server.svid_requests;
        let audience = ["mail".to_owned()];
        let asked = requests.issue_jwt_by_entry(permit, Turn::NORMAL, wanted, &audience);
        asked.await.map(|signed| signed.token)
    };
    assert!(act(&person).await.is_err());
    let service = server.services.exchange.clone();
    let asked = exchange::CreateDelegationRequest {
        program: program.to_owned(),
        audience: "mail".to_owned(),
        ..Default::default()
    };
    let nobody = anonymous_request(asked.clone());
    assert!(service.create_delegation(nobody).await.is_err());
    let request = request_with_chain(asked, &session.certificate_chain);
    let made = service.create_delegation(request).await.unwrap();
    let made = made.into_inner();
    assert_eq!(made.spiffe_id, person);
    assert_eq!(
        made.delegation.unwrap().until_ms,
        session.session_until_ms,
        "it ends with the session"
    );

    let token = act(&person).await.unwrap();
    let claims = token.split('.').nth(1).unwrap();
    let claims = base64::engine::general_purpose::URL_SAFE_NO_PAD.decode(claims);
    let claims: Value = serde_json::from_slice(&claims.unwrap()).unwrap();
    assert_eq!(
        (&claims["sub"], &claims["act"], &claims["aud"]),
        (&json!(person), &json!({ "sub": program }), &json!(["mail"]))
    );
    assert!(claims["jti"].is_string());

    let asked = exchange::EndDelegationRequest {
        program: program.to_owned(),
        audience: String::new(),
    };
    let request = request_with_chain(asked, &session.certificate_chain);
    service.end_delegation(request).await.unwrap();
    assert!(act(&person).await.is_err());
    let asked = exchange::ListDelegationsRequest {};
    let request = request_with_chain(asked, &session.certificate_chain);
    let listed = service.list_delegations(request).await.unwrap();
    assert!(listed.into_inner().delegations.is_empty());
}

#[tokio::test(start_paused = true)]
async fn what_is_wrong_with_a_token_keeps_its_bearer_out() {
    let place = Place::new().await;
    let (key, other) = (KeyPair::generate().unwrap(), KeyPair::generate().unwrap());
    let now = place.server.host.clock.now().unix_secs();
    for (changes, says) in [
        (json!({ "exp": now - 100 }), "expired"),
        (json!({ "iat": now + 100 }), "clocks"),
        (json!({ "aud": "wiki" }), "not issued for the client"),
        (
            json!({ "aud": [CLIENT_ID, "wiki"], "azp": "wiki" }),
            "not issued for the client",
        ),
        (json!({ "iss": "https://evil.example" }), "issuer"),
        (
            json!({ "nonce": "made-for-another-key" }),
            "not bound to this key",
        ),
        (json!({ "nonce": null }), "not bound to this key"),
    ] {
        let said = refused(place.sign_in(&key, changes).await, "MM-1351");
        assert!(said.contains(says), "{says}: {said}");
    }
    // A copied token is worth nothing with another key, and with the right one it is good once.
    let nonce = place.nonce().await;
    let bound = json!({ "nonce": nonce_for_key(&nonce, &spki(&key)) });
    let token = place.provider.id_token(&bound);
    let stolen = place.show(&other, nonce.clone(), token.clone()).await;
    refused(stolen, "MM-1351");
    place
        .show(&key, nonce.clone(), token.clone())
        .await
        .unwrap();
    refused(
        place.show(&key, nonce.clone(), token.clone()).await,
        "MM-1351",
    );
    refused(
        place.show(&key, b"made up".to_vec(), token.clone()).await,
        "MM-1210",
    );
    // `none`, and HMAC with a publicly known secret.
    for alg in ["none", "HS256"] {
        let nonce = place.nonce().await;
        let header = json!({ "alg": alg, "kid": "first" });
        let forged = place
            .provider
            .behaviour()
            .signer
            .sign_with(&header, &json!({}));
        refused(place.show(&key, nonce, forged).await, "MM-1351");
    }
    let mut altered = token.into_bytes();
    let last = altered.len() - 10;
    altered[last] = if altered[last] == b'A' { b'B' } else { b'A' };
    let altered = String::from_utf8(altered).unwrap();
    refused(
        place.show(&key, place.nonce().await, altered).await,
        "MM-1351",
    );
    // Slow ones find their nonce over.
    let late = place.nonce().await;
    pass(10 * MINUTE).await;
    refused(place.show(&key, late, String::new()).await, "MM-1210");
}

#[tokio::test(start_paused = true)]
async fn nobody_signs_in_without_a_grant_or_while_suspended() {
    let place = Place::new().await;
    let key = KeyPair::generate().unwrap();
    let said = place.sign_in(&key, json!({ "groups": ["sales"] })).await;
    let said = said.unwrap_err().message().to_owned();
    assert!(
        said.contains("no grant") && said.contains("oidc:group:sales"),
        "{said}"
    );
    let session = place.sign_in(&key, json!({})).await.unwrap();
    let id = session.spiffe_id.rsplit_once('/').unwrap().1.to_owned();
    let suspend = SetOperatorState {
        id,
        suspended: true,
    };
    place
        .server
        .apply(command::Body::SetOperatorState(suspend))
        .await;
    let said = place.sign_in(&key, json!({})).await.unwrap_err();
    assert!(said.message().contains("suspended"), "{said:?}");
    assert!(place.who(&session).await.roles.is_empty());
    let renewed = place.renew(&key, &session, json!({})).await.unwrap_err();
    assert!(renewed.message().contains("suspended"), "{renewed:?}");
}

#[tokio::test(start_paused = true)]
async fn a_provider_that_is_down_slow_or_lies_lets_nobody_in_until_it_is_back() {
    let place = Place::new().await;
    let ask = || {
        place
            .service
            .get_nonce(anonymous_request(wire::GetNonceRequest {}))
    };
    place.provider.behaviour().is_down = true;
    let said = refused(ask().await, "MM-1352");
    assert!(said.contains("503"), "{said}");
    // The next request does not wait for the provider again, and recovery needs no restart.
    place.provider.behaviour().is_down = false;
    refused(ask().await, "MM-1352");
    tokio::time::sleep(Duration::from_secs(5)).await;
    place.provider.behaviour().delay = Duration::from_secs(6);
    refused(ask().await, "MM-1352");
    tokio::time::sleep(Duration::from_secs(5)).await;
    place.provider.behaviour().delay = Duration::ZERO;
    place.provider.behaviour().says_to_be = Some("https://login.example.org".to_owned());
    let said = refused(ask().await, "MM-1352");
    assert!(said.contains("reports the issuer"), "{said}");
    tokio::time::sleep(Duration::from_secs(5)).await;
    place.provider.behaviour().says_to_be = None;
    ask().await.unwrap();
    // Cached provider data is sufficient during an outage.
    place.provider.behaviour().is_down = true;
    pass(70 * MINUTE).await;
    place
        .sign_in(&KeyPair::generate().unwrap(), json!({}))
        .await
        .unwrap();
}

#[tokio::test(start_paused = true)]
async fn new_keys_of_the_provider_are_found_once_a_minute_at_most() {
    let place = Place::new().await;
    let key = KeyPair::generate().unwrap();
    place.sign_in(&key, json!({})).await.unwrap();
    pass(MINUTE).await;
    place.provider.behaviour().signer = mintmark_governance::testing::TokenSigner::new("second");
    place.sign_in(&key, json!({})).await.unwrap();
    // A provider that lost its keys may call the new one by the name of the old one.
    pass(MINUTE).await;
    place.provider.behaviour().signer = mintmark_governance::testing::TokenSigner::new("second");
    place.sign_in(&key, json!({})).await.unwrap();
    let asked = place.provider.behaviour().keys_asked;
    let unknown = mintmark_governance::testing::TokenSigner::new("unknown").sign(&json!({}));
    for _ in 0..20 {
        let nonce = place.nonce().await;
        refused(place.show(&key, nonce, unknown.clone()).await, "MM-1351");
    }
    assert_eq!(place.provider.behaviour().keys_asked, asked);
}

#[tokio::test(start_paused = true)]
async fn a_provider_is_asked_for_the_scopes_that_it_offers_or_an_operator_names() {
    for (offered, asked) in [
        (None, "openid profile offline_access"),
        (Some("openid email"), "openid profile"),
        (
            Some("openid groups offline_access"),
            "openid profile offline_access groups",
        ),
    ] {
        let mut place = Place::new().await;
        let words = |text: &str| text.split(' ').map(str::to_owned).collect::<Vec<_>>();
        place.provider.behaviour().rules.scopes = offered.map(words);
        let ask = async |service: &SignInService| {
            let given = service
                .get_nonce(anonymous_request(wire::GetNonceRequest {}))
                .await;
            given.unwrap().into_inner()
        };
        assert_eq!(ask(&place.service).await.scopes, words(asked));
        place.service.settings = SignInSettings {
            scopes: Some(words("openid roles")),
            callback_port: 8400,
        };
        let given = ask(&place.service).await;
        assert_eq!(
            (given.scopes, given.callback_port),
            (words("openid roles"), 8400)
        );
    }
}

#[tokio::test(start_paused = true)]
async fn a_session_is_renewed_while_the_provider_agrees_for_twelve_hours_at_most() {
    let place = Place::new().await;
    let (key, other) = (KeyPair::generate().unwrap(), KeyPair::generate().unwrap());
    let mut session = place
        .sign_in(&key, json!({ "amr": ["mfa"] }))
        .await
        .unwrap();
    let until = session.session_until_ms;
    // By another key, for another person, or by a token of this morning.
    refused(place.renew(&other, &session, json!({})).await, "MM-13");
    let said = refused(
        place
            .renew(&key, &session, json!({ "sub": "another" }))
            .await,
        "MM-1351",
    );
    assert!(said.contains("different users"), "{said}");
    let now = place.server.host.clock.now().unix_secs();
    refused(
        place
            .renew(&key, &session, json!({ "iat": now - 601 }))
            .await,
        "MM-1351",
    );
    // Entra ID makes tokens that are five minutes old.
    place.provider.behaviour().rules.token_age = 5 * MINUTE;
    // The last SVID has expired each time: the machine slept.
    for _ in 0..5 {
        pass(130 * MINUTE).await;
        session = place.renew(&key, &session, json!({})).await.unwrap();
        assert_eq!(session.session_until_ms, until);
        let me = place.who(&session).await;
        assert!(
            me.selectors.contains(&"factor:second".to_owned()),
            "{:?}",
            me.selectors
        );
    }
    // A role that the provider takes away is gone.
    let left = place.renew(&key, &session, json!({ "groups": [] })).await;
    assert!(left.unwrap_err().message().contains("no grant"));
    pass(80 * MINUTE).await;
    refused(place.renew(&key, &session, json!({})).await, "MM-13");
}

#[tokio::test(start_paused = true)]
async fn who_signs_out_has_no_role_and_no_renewal() {
    let place = Place::new().await;
    let key = KeyPair::generate().unwrap();
    let session = place.sign_in(&key, json!({})).await.unwrap();
    let out = request_with_chain(wire::SignOutRequest {}, &session.certificate_chain);
    place.service.sign_out(out).await.unwrap();
    assert!(place.who(&session).await.roles.is_empty());
    refused(place.renew(&key, &session, json!({})).await, "MM-13");
    refused(
        place
            .service
            .sign_out(anonymous_request(wire::SignOutRequest {}))
            .await,
        "MM-13",
    );
    pass(MINUTE).await;
    place.sign_in(&key, json!({})).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_key_opens_what_grants_say_until_it_ends_or_is_revoked() {
    let place = Place::new().await;
    let made = place.make_key(3_600 * 24).await;
    let said = place.by_key(&made.key).await.unwrap_err();
    assert!(
        said.message().contains(&format!("key:id:{}", made.id)),
        "{said:?}"
    );
    let grant = Grant {
        id: GrantId::from_bytes([2; 16]),
        who: [format!("key:id:{}", made.id).parse().unwrap()].into(),
        role: OperatorRole::Developer,
        scope: "/acme".parse().unwrap(),
        until: None,
        review_by: None,
        basis: String::new(),
        created_at: Timestamp::from_unix_secs(0),
    };
    let put = mintmark_proto::mintmark::raft::v1::PutGrant {
        grant: Some((&grant).into()),
    };
    place.server.apply(command::Body::PutGrant(put)).await;
    let session = place.by_key(&made.key).await.unwrap();
    assert_eq!(place.who(&session).await.roles, ["developer /acme"]);
    // Both secrets are good for an hour, then the new one alone.
    let rotate = |overlap_seconds| {
        let request = wire::RotateKeyRequest {
            id: made.id.clone(),
            life_seconds: 3_600 * 24 * 30,
            overlap_seconds,
        };
        place.service.rotate_key(local_request(request))
    };
    let next = rotate(3_600).await.unwrap().into_inner();
    place.by_key(&made.key).await.unwrap();
    place.by_key(&next.key).await.unwrap();
    let said = refused(rotate(0).await, "MM-1206");
    assert!(said.contains("; the older one "), "{said}");
    pass(60 * MINUTE).await;
    refused(place.by_key(&made.key).await, "MM-1354");
    let session = place.by_key(&next.key).await.unwrap();
    let listed = place
        .service
        .list_keys(local_request(wire::ListKeysRequest {}))
        .await;
    let listed = listed.unwrap().into_inner().keys;
    assert_eq!((listed.len(), listed[0].until_ms.len()), (1, 1));
    assert!(listed[0].last_used_at_ms > 0);
    let revoke = wire::RevokeKeyRequest { id: made.id };
    place
        .service
        .revoke_key(local_request(revoke))
        .await
        .unwrap();
    refused(place.by_key(&next.key).await, "MM-1354");
    assert!(
        place.who(&session).await.roles.is_empty(),
        "the session ended with the key"
    );
    for life in [0, 91 * 86_400] {
        let request = wire::CreateKeyRequest {
            label: "x".to_owned(),
            life_seconds: life,
        };
        refused(
            place.service.create_key(local_request(request)).await,
            "MM-1201",
        );
    }
}

/// Unauthenticated callers that fail ten thousand times lock out only themselves, and only briefly.
#[tokio::test(start_paused = true)]
async fn nobody_is_locked_out_by_somebody_elses_failures() {
    let place = Place::new().await;
    let key = KeyPair::generate().unwrap();
    let nonce = place.nonce().await;
    let made = place.make_key(3_600).await;
    let (mut limited, mut refused) = (0, 0);
    for number in 0..10_000 {
        let guess = format!("mmk_{number:032x}_{}", "0".repeat(64));
        let said = place.by_key(&guess).await.unwrap_err();
        match said.code() {
            tonic::Code::ResourceExhausted => limited += 1,
            _ => refused += 1,
        }
    }
    assert!(limited > 9_000 && refused >= 100, "{limited} {refused}");
    // From the same address: who has a nonce or a key of the cluster is not counted with them.
    let bound = json!({ "nonce": nonce_for_key(&nonce, &spki(&key)) });
    let token = place.provider.id_token(&bound);
    place.show(&key, nonce, token).await.unwrap();
    let said = place.by_key(&made.key).await.unwrap_err();
    assert!(said.message().contains("no grant"), "{said:?}");
}

#[tokio::test(start_paused = true)]
async fn a_session_has_what_its_own_sign_in_showed() {
    let place = Place::new().await;
    let second = Grant {
        id: GrantId::from_bytes([2; 16]),
        who: ["oidc:group:sales".parse().unwrap()].into(),
        role: OperatorRole::Auditor,
        scope: "/".parse().unwrap(),
        until: None,
        review_by: None,
        basis: String::new(),
        created_at: Timestamp::from_unix_secs(0),
    };
    let grant = Some((&second).into());
    let put = mintmark_proto::mintmark::raft::v1::PutGrant { grant };
    place.server.apply(command::Body::PutGrant(put)).await;
    let (thief, person) = (KeyPair::generate().unwrap(), KeyPair::generate().unwrap());
    let less = json!({ "groups": ["sales"] });
    let stolen = place.sign_in(&thief, less.clone()).await.unwrap();
    assert_eq!(place.who(&stolen).await.roles, ["auditor"]);
    pass(MINUTE).await;
    let own = place.sign_in(&person, json!({})).await.unwrap();
    assert_eq!(own.spiffe_id, stolen.spiffe_id);
    assert_eq!(place.who(&own).await.roles, ["admin"]);
    assert!(place.who(&stolen).await.roles.is_empty());
    place.renew(&thief, &stolen, less).await.unwrap_err();
    place.renew(&person, &own, json!({})).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn who_renews_with_any_certificate_has_no_more_attempts() {
    let place = Place::new().await;
    let key = KeyPair::generate().unwrap();
    let mut refused = 0;
    for number in 0..200_u32 {
        let session = wire::Session {
            certificate_chain: vec![number.to_be_bytes().to_vec()],
            ..wire::Session::default()
        };
        let error = place.renew(&key, &session, json!({})).await.unwrap_err();
        refused += u32::from(error.code() == tonic::Code::ResourceExhausted);
    }
    assert!(refused > 50, "{refused}");
}
