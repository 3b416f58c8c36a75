#![allow(clippy::unwrap_used, clippy::indexing_slicing, reason = "tests")]

use axum::body::Body;
use ca_server_api::testing::TestServer;
use http::Request;
use mintmark_proto::mintmark::raft::v1::{TaintAuthority, command};
use mintmark_proto::mintmark::state::v1::AuthorityKind;
use serde_json::Value;
use tower::ServiceExt as _;

use super::*;

async fn get(server: &TestServer, path: &str) -> (StatusCode, String) {
    let router = openid_router(server.consensus.clone(), server.clock.clone());
    let request = Request::get(path).body(Body::empty()).unwrap();
    let answer = router.oneshot(request).await.unwrap();
    let status = answer.status();
    let body = axum::body::to_bytes(answer.into_body(), 1 << 20).await;
    (status, String::from_utf8(body.unwrap().into()).unwrap())
}

fn json(answer: &(StatusCode, String)) -> Value {
    assert_eq!(answer.0, StatusCode::OK, "{}", answer.1);
    serde_json::from_str(&answer.1).unwrap()
}

#[tokio::test(start_paused = true)]
async fn anonymous_clients_get_only_two_documents() {
    let issuer = "https://id.example.org/prod";
    let server = Box::pin(TestServer::issuing_with(|settings| {
        settings.jwt_issuer = issuer.to_owned();
    }))
    .await;
    let described = json(&get(&server, "/.well-known/openid-configuration").await);
    assert_eq!(described["issuer"], issuer);
    assert_eq!(described["jwks_uri"], format!("{issuer}/keys"));
    // A proxy may hand the whole path on.
    let keys = json(&get(&server, "/prod/keys").await);
    let active = |kind| {
        let consensus = &server.consensus;
        consensus.read(|state| state.active_authority(kind).unwrap().id.clone())
    };
    assert_eq!(keys["keys"][0]["kid"], active(AuthorityKind::Jwt));
    for path in [
        "/",
        "/live",
        "/metrics",
        "/audit/1/checkpoint",
        "/prod",
        "/keys/",
    ] {
        assert_eq!(get(&server, path).await.0, StatusCode::NOT_FOUND, "{path}");
    }
    let taint = TaintAuthority {
        authority_id: active(AuthorityKind::Jwt),
        ..TaintAuthority::default()
    };
    server.apply(command::Body::TaintAuthority(taint)).await;
    let left = get(&server, "/keys").await;
    assert!(!left.1.contains(keys["keys"][0]["kid"].as_str().unwrap()));
}

/// The members of SPIRE's documents, as its `support/oidc-discovery-provider` writes them.
#[tokio::test(start_paused = true)]
async fn readers_of_spires_discovery_provider_find_all_that_they_know_in_the_same_place() {
    for (issuer, keys_at) in [
        ("https://oidc.example.org", "https://oidc.example.org/keys"),
        // Its issuer may have a port, and a slash at the end.
        (
            "https://oidc.example.org:8443/",
            "https://oidc.example.org:8443/keys",
        ),
        (
            "https://example.org/some/path",
            "https://example.org/some/path/keys",
        ),
    ] {
        let server = Box::pin(TestServer::issuing_with(|settings| {
            settings.jwt_issuer = issuer.to_owned();
        }))
        .await;
        let described = json(&get(&server, "/.well-known/openid-configuration").await);
        assert_eq!(described["issuer"], issuer);
        assert_eq!(described["jwks_uri"], keys_at);
        assert_eq!(described["authorization_endpoint"], "");
        assert_eq!(described["response_types_supported"][0], "id_token");
        assert_eq!(described["subject_types_supported"][0], "public");
        let algorithms = &described["id_token_signing_alg_values_supported"];
        let keys = json(&get(&server, "/keys").await);
        for key in keys["keys"].as_array().unwrap() {
            assert!(
                algorithms.as_array().unwrap().contains(&key["alg"]),
                "{key}"
            );
            let expected = ["kty", "kid", "crv", "alg", "x", "y"];
            assert!(expected.iter().all(|name| key[name].is_string()), "{key}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_cluster_without_an_issuer_shows_nothing() {
    let server = Box::pin(TestServer::issuing(false)).await;
    let asked = get(&server, "/keys").await;
    assert_eq!(asked.0, StatusCode::NOT_FOUND);
}
