//! Jobs get SVIDs for their tokens, or do not.
#![allow(clippy::unwrap_used, clippy::indexing_slicing, reason = "tests")]

use mintmark_proto::mintmark::raft::v1::{CreateEntries, DeleteEntries, RaiseFormat};
use mintmark_proto::mintmark::state::v1::{Entry, Selector};
use mintmark_proto::spire::entry::BatchCreateEntryRequest;
use mintmark_proto::spire::entry::entry_server::Entry as _;
use mintmark_proto::spire::types;
use mintmark_runtime::testing::FakeIdentityProvider;
use rcgen::{CertificateParams, KeyPair};
use serde_json::{Value, json};
use wire::exchange_server::Exchange as _;

use super::*;
use crate::testing::{TestServer, anonymous_request, local_request};

const PARENT: &str = "spiffe://example.org/spire/issuer/github";

/// A cluster that accepts the tokens of a platform.
struct Place {
    server: TestServer,
    provider: FakeIdentityProvider,
    service: ExchangeService,
}

impl Place {
    async fn new() -> Self {
        let server = Box::pin(TestServer::issuing(false)).await;
        let format = RaiseFormat {
            format: FORMAT_RELEASE_0_3,
        };
        server.apply(command::Body::RaiseFormat(format)).await;
        let provider = FakeIdentityProvider::start(&server.host, "127.0.0.1:9000").await;
        let service = server.services.exchange.clone();
        let place = Self {
            server,
            provider,
            service,
        };
        let added = place.add_issuer(|_| {}).await.unwrap();
        assert_eq!(added.parent_id, PARENT);
        assert_eq!(added.issuer.unwrap().audience, "mintmark:example.org");
        place
            .create("deploy", "/ci/deploy", &["repository_id:7"])
            .await;
        place
    }

    async fn add_issuer(
        &self,
        change: impl FnOnce(&mut wire::TokenIssuer),
    ) -> Result<wire::PutIssuerResponse, Status> {
        let mut issuer = wire::TokenIssuer {
            name: "github".to_owned(),
            platform: wire::TokenPlatform::Github.into(),
            url: self.provider.issuer.clone(),
            ..wire::TokenIssuer::default()
        };
        change(&mut issuer);
        let asked = wire::PutIssuerRequest {
            issuer: Some(issuer),
            replace: false,
        };
        let put = self.service.put_issuer(local_request(asked)).await;
        put.map(Response::into_inner)
    }

    async fn create(&self, id: &str, path: &str, selectors: &[&str]) {
        let selector = |value: &&str| Selector {
            kind: "github".to_owned(),
            value: (*value).to_owned(),
        };
        let entry = Entry {
            id: id.to_owned(),
            spiffe_id: format!("spiffe://example.org{path}"),
            parent_id: PARENT.to_owned(),
            selectors: selectors.iter().map(selector).collect(),
            ..Entry::default()
        };
        let entries = vec![entry];
        let created = self
            .server
            .apply(command::Body::CreateEntries(CreateEntries { entries }));
        assert_eq!(created.await.items[0].detail, "");
    }

    fn token(&self, changes: &Value) -> String {
        let mut claims = json!({
            "aud": "mintmark:example.org", "repository_id": "7", "event_name": "push", "jti": "a-b-c",
        });
        for (name, value) in changes.as_object().unwrap() {
            claims[name] = value.clone();
        }
        self.provider.id_token(&claims)
    }

    async fn exchange(
        &self,
        key: &KeyPair,
        token: &str,
        change: impl FnOnce(&mut wire::ExchangeTokenRequest),
    ) -> Result<wire::ExchangeTokenResponse, Status> {
        let csr = CertificateParams::default().serialize_request(key).unwrap();
        let mut request = wire::ExchangeTokenRequest {
            token: token.to_owned(),
            csr: csr.der().to_vec(),
            ..wire::ExchangeTokenRequest::default()
        };
        change(&mut request);
        let asked = self.service.exchange_token(anonymous_request(request));
        asked.await.map(Response::into_inner)
    }

    /// Returns the error message for a token with these claims.
    async fn refusal(&self, changes: Value) -> String {
        let key = KeyPair::generate().unwrap();
        let refused = self.exchange(&key, &self.token(&changes), |_| {}).await;
        refused.unwrap_err().message().to_owned()
    }
}

#[tokio::test(start_paused = true)]
async fn a_job_gets_svids_for_its_token_once() {
    let place = Box::pin(Place::new()).await;
    let (key, token) = (KeyPair::generate().unwrap(), place.token(&json!({})));
    let with_audience = |request: &mut wire::ExchangeTokenRequest| {
        request.audiences = vec!["bank".to_owned(), "shop".to_owned()];
    };
    let given = place.exchange(&key, &token, with_audience).await.unwrap();
    assert_eq!(given.spiffe_id, "spiffe://example.org/ci/deploy");
    assert_eq!(given.jwt_svids.len(), 2);
    let now = place.server.host.clock.now().unix_millis();
    assert!(given.not_after_ms > now && given.not_after_ms <= now + 3_600_000);
    assert!(given.jwt_not_after_ms > now);
    // Relying parties that check `jti` accept each value only once.
    let claims = |token: &str| {
        use base64::Engine as _;
        let part = token.split('.').nth(1).unwrap();
        let json = base64::engine::general_purpose::URL_SAFE_NO_PAD
            .decode(part)
            .unwrap();
        serde_json::from_slice::<Value>(&json).unwrap()
    };
    let [one, two] = [0, 1].map(|n: usize| claims(&given.jwt_svids[n]));
    assert_eq!(
        (&one["aud"], &one["sub"]),
        (&json!(["bank"]), &json!("spiffe://example.org/ci/deploy"))
    );
    assert!(one["jti"].is_string() && one["jti"] != two["jti"]);

    // The answer was lost.
    place.exchange(&key, &token, |_| {}).await.unwrap();
    let other = KeyPair::generate().unwrap();
    let refused = place.exchange(&other, &token, |_| {}).await.unwrap_err();
    assert!(refused.message().contains("MM-1381"), "{refused}");
    assert!(refused.message().contains("already exchanged"), "{refused}");
    // The same token with another signature is the same token.
    let (signed, _) = token.rsplit_once('.').unwrap();
    let resigned = place.provider.behaviour().signer.sign_again(signed);
    assert_ne!(resigned, token);
    let refused = place.exchange(&other, &resigned, |_| {}).await.unwrap_err();
    assert!(refused.message().contains("already exchanged"), "{refused}");
}

#[tokio::test(start_paused = true)]
async fn who_gets_nothing_hears_why() {
    let place = Box::pin(Place::new()).await;
    for (changes, says) in [
        (json!({ "aud": "https://github.com/acme" }), "audience"),
        (
            json!({ "aud": ["mintmark:example.org", "other"] }),
            "audience",
        ),
        (json!({ "iss": "https://elsewhere" }), "unknown issuer"),
        (json!({ "exp": 1_000 }), "expired"),
        // The error lists the selectors that an operator needs to write the entry.
        (json!({ "repository_id": "8" }), "github:repository_id:8"),
        (
            json!({ "event_name": "pull_request" }),
            "github:event_name:pull_request",
        ),
    ] {
        let told = place.refusal(changes.clone()).await;
        assert!(told.contains("MM-1380"), "{changes}: {told}");
        assert!(told.contains(says), "{changes}: {told}");
    }
    let key = KeyPair::generate().unwrap();
    let refused = place.exchange(&key, "token", |_| {}).await.unwrap_err();
    assert!(refused.message().contains("three parts"), "{refused}");
}

#[tokio::test(start_paused = true)]
async fn servers_ask_only_issuers_that_an_admin_added() {
    let place = Box::pin(Place::new()).await;
    let host = &place.server.host;
    let thief = FakeIdentityProvider::start(host, "127.0.0.1:9001").await;
    let own = &place.provider.issuer;
    // Each of these would match the real issuer in a partial comparison.
    for issuer in [
        thief.issuer.clone(),
        format!("{own}1"),
        format!("{own}/"),
        format!("{}#{own}", thief.issuer),
        own.replace("http://", "http://127.0.0.1:9001/"),
    ] {
        let claims = json!({ "iss": issuer, "aud": "mintmark:example.org", "repository_id": "7" });
        let (key, token) = (KeyPair::generate().unwrap(), thief.id_token(&claims));
        let refused = place.exchange(&key, &token, |_| {}).await.unwrap_err();
        assert!(refused.message().contains("unknown issuer"), "{refused}");
    }
    let asked = [&thief, &place.provider].map(|one| one.behaviour().keys_asked);
    assert_eq!(asked, [0, 0]);
}

#[tokio::test(start_paused = true)]
async fn a_token_for_several_identities_gives_the_one_that_is_named() {
    let place = Box::pin(Place::new()).await;
    place.create("test", "/ci/test", &["repository_id:7"]).await;
    let told = place.refusal(json!({})).await;
    assert!(
        told.contains("/ci/test") && told.contains("/ci/deploy"),
        "{told}"
    );
    let (key, token) = (
        KeyPair::generate().unwrap(),
        place.token(&json!({ "jti": "2" })),
    );
    let named = |id: &'static str| {
        move |request: &mut wire::ExchangeTokenRequest| id.clone_into(&mut request.spiffe_id)
    };
    let refused = place
        .exchange(&key, &token, named("spiffe://example.org/ci/admin"))
        .await;
    assert!(
        refused
            .unwrap_err()
            .message()
            .contains("for spiffe://example.org/ci/admin matches")
    );
    let given = place
        .exchange(&key, &token, named("spiffe://example.org/ci/test"))
        .await;
    assert_eq!(given.unwrap().spiffe_id, "spiffe://example.org/ci/test");
    let ids = vec!["test".to_owned(), "deploy".to_owned()];
    place
        .server
        .apply(command::Body::DeleteEntries(DeleteEntries { ids }))
        .await;
    assert!(
        place
            .refusal(json!({ "jti": "3" }))
            .await
            .contains("no entry")
    );
}

#[tokio::test(start_paused = true)]
async fn an_issuer_that_is_down_is_named_and_uploaded_keys_need_none() {
    let place = Box::pin(Place::new()).await;
    place.provider.behaviour().is_down = true;
    let told = place.refusal(json!({})).await;
    assert!(told.contains("MM-1383"), "{told}");
    assert!(
        told.contains(&place.provider.issuer) && told.contains("503"),
        "{told}"
    );
    let removed = wire::RemoveIssuerRequest {
        name: "github".to_owned(),
    };
    place
        .service
        .remove_issuer(local_request(removed))
        .await
        .unwrap();
    let keys = place.provider.behaviour().signer.key_set();
    place.add_issuer(|issuer| issuer.keys = keys).await.unwrap();
    let key = KeyPair::generate().unwrap();
    place
        .exchange(&key, &place.token(&json!({})), |_| {})
        .await
        .unwrap();
}

#[tokio::test(start_paused = true)]
async fn an_issuer_that_could_never_be_used_is_not_added() {
    let place = Box::pin(Place::new()).await;
    let refused = async |change: fn(&mut wire::TokenIssuer)| {
        let added = place.add_issuer(change).await;
        added.unwrap_err().message().to_owned()
    };
    assert!(
        refused(|one| one.url = "http://ci.example.org".to_owned())
            .await
            .contains("encrypted")
    );
    assert!(
        refused(|one| one.keys = b"{}".to_vec())
            .await
            .contains("keys")
    );
    assert!(
        refused(|one| one.audience = one.url.clone())
            .await
            .contains("audience")
    );
    assert!(refused(|_| {}).await.contains("already exists"));
    let listed = place
        .service
        .list_issuers(local_request(wire::ListIssuersRequest {}));
    assert_eq!(listed.await.unwrap().into_inner().issuers.len(), 1);
}

#[tokio::test(start_paused = true)]
async fn an_entry_for_the_jobs_of_everybody_is_refused() {
    let place = Box::pin(Place::new()).await;
    let id = |path: &str| {
        let (trust_domain, path) = ("example.org".to_owned(), path.to_owned());
        Some(types::Spiffeid { trust_domain, path })
    };
    let selector = types::Selector {
        r#type: "github".to_owned(),
        value: "ref:refs/heads/main".to_owned(),
    };
    let entry = types::Entry {
        spiffe_id: id("/ci/test"),
        parent_id: id("/spire/issuer/github"),
        selectors: vec![selector],
        ..types::Entry::default()
    };
    let request = BatchCreateEntryRequest {
        entries: vec![entry],
        output_mask: None,
    };
    let service = place.server.services.entry.clone();
    let created = service.batch_create_entry(local_request(request)).await;
    let results = created.unwrap().into_inner().results;
    let said = &results[0].status.as_ref().unwrap().message;
    assert!(said.contains("MM-1382"), "{said}");
    assert!(said.contains("github:repository_id"), "{said}");
}

#[tokio::test(start_paused = true)]
async fn a_csr_with_the_wrong_key_type_does_not_use_the_token() {
    let place = Box::pin(Place::new()).await;
    let format = mintmark_state::FORMAT_NEWEST;
    place
        .server
        .apply(command::Body::RaiseFormat(RaiseFormat { format }))
        .await;
    let entries = vec![Entry {
        key_type: "ec-p384".to_owned(),
        ..mintmark_state::testing::entry(
            "build",
            "/spire/issuer/github",
            "/ci/build",
            &["github:repository_id:8"],
        )
    }];
    place
        .server
        .apply(command::Body::CreateEntries(CreateEntries { entries }))
        .await;
    let token = place.token(&json!({"repository_id": "8"}));
    let key = KeyPair::generate().unwrap();
    let refused = place.exchange(&key, &token, |_| {}).await.unwrap_err();
    assert_eq!(refused.metadata().get(KEY_TYPE_HEADER).unwrap(), "ec-p384");
    let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P384_SHA384).unwrap();
    place.exchange(&key, &token, |_| {}).await.unwrap();
}
