//! A fake of Google's signing keys, token services, Compute Engine API and metadata servers, written from their
//! documentation.
#![allow(
    clippy::unwrap_used,
    clippy::indexing_slicing,
    clippy::missing_panics_doc,
    reason = "tests"
)]

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use aws_lc_rs::encoding::AsDer as _;
use aws_lc_rs::signature::KeyPair as _;
use axum::extract::{Path, Query};
use axum::response::{IntoResponse as _, Response};
use axum::routing::{get, post};
use axum::{Json, Router};
use http::{HeaderMap, StatusCode};
use mintmark_identity::jose::jwk::Jwk;
use mintmark_identity::jose::{CompactJws, JwsAlgorithm, attach_signature, encode_signing_input};
use mintmark_runtime::host::Host;
use serde_json::{Value, json};

use crate::pkcs7::testing::{rsa_key, rsa_key_pem, rsa_sign};
use crate::testing::FakeServer;

pub const PROJECT: &str = "shop-prod";
pub const ZONE: &str = "europe-west1-b";
pub const SERVICE_ACCOUNT: &str = "web@shop-prod.iam.gserviceaccount.com";

type Fields = BTreeMap<String, String>;
type Shared = axum::extract::State<FakeGoogleHandle>;

/// The state of the fake, which a test may change at any time.
#[derive(Debug, Default)]
pub struct GoogleState {
    url: String,
    /// The IDs of existing instances. Instance `N` is named `web-N`.
    pub instances: BTreeSet<u64>,
    /// The test key that signs identity tokens, and the only one that is published.
    pub signing_key: usize,
    /// Makes every Compute Engine request fail with this status.
    pub compute_status: Option<u16>,
    /// Makes every Compute Engine request exceed the quota.
    pub is_throttled: bool,
    /// Makes lists empty, like a partial response.
    pub lists_nothing: bool,
    /// Only the latest access token is valid.
    pub tokens_issued: u32,
    pub token_requests: u32,
    pub compute_requests: u32,
    pub key_requests: u32,
}

/// Shares the state of a [`FakeGoogle`].
#[derive(Debug, Clone)]
pub struct FakeGoogleHandle {
    host: Host,
    state: Arc<Mutex<GoogleState>>,
}

/// All services but the metadata servers, at one URL, which is also the issuer of identity tokens.
#[derive(Debug)]
pub struct FakeGoogle {
    pub handle: FakeGoogleHandle,
    server: FakeServer,
}

impl FakeGoogle {
    pub async fn start(host: &Host) -> Self {
        let handle = FakeGoogleHandle {
            host: host.clone(),
            state: Arc::default(),
        };
        let instances = "/compute/v1/projects/{project}/zones/{zone}/instances";
        let router = Router::new()
            .route("/.well-known/openid-configuration", get(discovery))
            .route("/oauth2/v3/certs", get(keys))
            .route("/token", post(jwt_bearer))
            .route("/v1/token", post(exchange))
            .route("/v1/projects/-/serviceAccounts/{call}", post(impersonate))
            .route(instances, get(list_instances))
            .route(&format!("{instances}/{{id}}"), get(get_instance))
            .with_state(handle.clone());
        let server = FakeServer::start(host, router).await;
        handle.state().url.clone_from(&server.url);
        Self { handle, server }
    }

    #[must_use]
    pub fn url(&self) -> &str {
        &self.server.url
    }

    pub fn state(&self) -> MutexGuard<'_, GoogleState> {
        self.handle.state()
    }

    /// Creates an instance, and returns its metadata server.
    pub async fn start_vm(&self, id: u64) -> FakeServer {
        self.state().instances.insert(id);
        let path = "/computeMetadata/v1/instance/service-accounts/{account}/{item}";
        let router = Router::new().route(path, get(metadata));
        FakeServer::start(
            &self.handle.host,
            router.with_state((self.handle.clone(), id)),
        )
        .await
    }

    /// Returns a key file with a test key. Only key 0 is accepted.
    #[must_use]
    pub fn service_account_key(&self, key: usize) -> String {
        json!({
            "type": "service_account",
            "project_id": PROJECT,
            "private_key_id": "1",
            "private_key": rsa_key_pem(key),
            "client_email": SERVICE_ACCOUNT,
            "token_uri": format!("{}/token", self.url()),
        })
        .to_string()
    }
}

impl FakeGoogleHandle {
    fn state(&self) -> MutexGuard<'_, GoogleState> {
        self.state.lock().unwrap()
    }

    /// Returns the claims of an instance identity token in the full format.
    #[must_use]
    pub fn claims(&self, instance: u64, audience: &str) -> Value {
        let now = self.host.clock.now().unix_secs();
        json!({
            "iss": self.state().url, "aud": audience, "iat": now, "exp": now + 3600,
            "sub": "107517467455664443765", "azp": "107517467455664443765",
            "email": SERVICE_ACCOUNT, "email_verified": true,
            "google": { "compute_engine": {
                "project_id": PROJECT, "project_number": 739_419_398_126_u64, "zone": ZONE,
                "instance_id": instance.to_string(), "instance_name": format!("web-{instance}"),
                "instance_creation_timestamp": now - 60,
            } },
        })
    }

    #[must_use]
    pub fn sign(&self, claims: &Value) -> String {
        let key = self.state().signing_key;
        let header = json!({ "alg": "RS256", "typ": "JWT", "kid": key.to_string() }).to_string();
        let input = encode_signing_input(header.as_bytes(), claims.to_string().as_bytes());
        attach_signature(&input, &rsa_sign(key, input.as_bytes()))
    }

    /// Returns the error response for a request without the latest access token.
    #[must_use]
    pub fn reject_unauthenticated(&self, headers: &HeaderMap) -> Option<Response> {
        let expected = format!("Bearer token-{}", self.state().tokens_issued);
        let is_valid = headers
            .get("authorization")
            .is_some_and(|value| value == &expected);
        (!is_valid).then(|| {
            api_error(
                401,
                "UNAUTHENTICATED",
                "Invalid authentication credentials.",
            )
        })
    }

    fn issue_token(&self) -> String {
        let mut state = self.state();
        state.tokens_issued += 1;
        format!("token-{}", state.tokens_issued)
    }

    fn grant(&self, token: impl FnOnce() -> Option<String>) -> Response {
        self.state().token_requests += 1;
        let Some(token) = token() else {
            let error =
                json!({ "error": "invalid_grant", "error_description": "Invalid JWT Signature." });
            return (StatusCode::BAD_REQUEST, Json(error)).into_response();
        };
        Json(json!({ "access_token": token, "expires_in": 3599, "token_type": "Bearer" }))
            .into_response()
    }

    fn reject_compute_request(&self, headers: &HeaderMap) -> Option<Response> {
        self.state().compute_requests += 1;
        if self.state().is_throttled {
            let errors = [json!({ "domain": "usageLimits", "reason": "rateLimitExceeded" })];
            let error = json!({ "code": 403, "message": "Quota exceeded.", "errors": errors, "status": "PERMISSION_DENIED" });
            return Some((StatusCode::FORBIDDEN, Json(json!({ "error": error }))).into_response());
        }
        let status = self.state().compute_status;
        let failure = status.map(|status| api_error(status, "FAILED", "The request failed."));
        failure.or_else(|| self.reject_unauthenticated(headers))
    }
}

/// Builds an error in the format of Google's APIs.
#[must_use]
pub fn api_error(status: u16, code: &str, message: &str) -> Response {
    let error = json!({ "error": { "code": status, "status": code, "message": message } });
    (StatusCode::from_u16(status).unwrap(), Json(error)).into_response()
}

fn spki(key: usize) -> Vec<u8> {
    let key = rsa_key(key);
    key.public_key().as_der().unwrap().as_ref().to_vec()
}

fn form(body: &str) -> Fields {
    form_urlencoded::parse(body.as_bytes())
        .into_owned()
        .collect()
}

async fn discovery(google: Shared) -> Json<Value> {
    let url = google.state().url.clone();
    Json(json!({ "issuer": url, "jwks_uri": format!("{url}/oauth2/v3/certs") }))
}

async fn keys(google: Shared) -> Json<Value> {
    google.state().key_requests += 1;
    let index = google.state().signing_key;
    let mut key = json!(Jwk::from_spki(&spki(index)).unwrap().members());
    key["kid"] = index.to_string().into();
    Json(json!({ "keys": [key] }))
}

async fn jwt_bearer(google: Shared, body: String) -> Response {
    let fields = form(&body);
    let jws = CompactJws::parse(&fields["assertion"]).unwrap();
    let claims = jws.payload().unwrap();
    let signature = jws.signature().unwrap();
    let audience = format!("{}/token", google.state().url);
    let is_valid = fields["grant_type"] == "urn:ietf:params:oauth:grant-type:jwt-bearer"
        && JwsAlgorithm::Rs256
            .verify(&spki(0), jws.signing_input(), &signature)
            .is_ok()
        && claims.text("aud") == Some(audience.as_str())
        && claims.text("iss") == Some(SERVICE_ACCOUNT)
        && claims.text("scope").is_some();
    google.grant(|| is_valid.then(|| google.issue_token()))
}

async fn exchange(google: Shared, body: String) -> Response {
    let fields = form(&body);
    let is_valid = fields["grant_type"] == "urn:ietf:params:oauth:grant-type:token-exchange"
        && fields["subject_token"] == "external-token"
        && fields["audience"].starts_with("//iam.googleapis.com/");
    google.grant(|| is_valid.then(|| google.issue_token()))
}

async fn impersonate(google: Shared, headers: HeaderMap) -> Response {
    google.state().token_requests += 1;
    google.reject_unauthenticated(&headers).unwrap_or_else(|| {
        let expiry = google
            .host
            .clock
            .now()
            .saturating_add(Duration::from_secs(3600));
        Json(json!({ "accessToken": google.issue_token(), "expireTime": expiry.to_string() }))
            .into_response()
    })
}

async fn list_instances(
    google: Shared,
    headers: HeaderMap,
    Query(query): Query<Fields>,
) -> Response {
    google.reject_compute_request(&headers).unwrap_or_else(|| {
        let state = google.state();
        let matches = |id: &&u64| query["filter"].contains(&format!("(id = {id})"));
        let items = state.instances.iter().filter(matches);
        let items: Vec<_> = items.map(|id| json!({ "id": id.to_string() })).collect();
        if items.is_empty() || state.lists_nothing {
            return Json(json!({})).into_response();
        }
        Json(json!({ "items": items })).into_response()
    })
}

async fn get_instance(
    google: Shared,
    headers: HeaderMap,
    Path((project, zone, id)): Path<(String, String, u64)>,
) -> Response {
    google.reject_compute_request(&headers).unwrap_or_else(|| {
        if project != PROJECT || zone != ZONE || !google.state().instances.contains(&id) {
            let errors = json!([{ "domain": "global", "reason": "notFound" }]);
            let error = json!({ "error": { "code": 404, "message": "The resource was not found", "errors": errors } });
            return (StatusCode::NOT_FOUND, Json(error)).into_response();
        }
        Json(json!({
            "id": id.to_string(),
            "tags": { "items": ["http-server"], "fingerprint": "42WmSpB8rSM=" },
            "labels": { "env": "prod", "cost-center": "17" },
            "metadata": { "items": [
                { "key": "role", "value": "web" },
                { "key": "startup-script", "value": "#".repeat(200) },
                { "key": "flag" },
            ] },
        }))
        .into_response()
    })
}

async fn metadata(
    axum::extract::State((google, id)): axum::extract::State<(FakeGoogleHandle, u64)>,
    headers: HeaderMap,
    Path((account, item)): Path<(String, String)>,
    Query(query): Query<Fields>,
) -> Response {
    if headers
        .get("metadata-flavor")
        .is_none_or(|value| value != "Google")
    {
        return (
            StatusCode::FORBIDDEN,
            "Missing Metadata-Flavor:Google header.",
        )
            .into_response();
    }
    match (account.as_str(), item.as_str()) {
        ("default" | SERVICE_ACCOUNT, "email") => SERVICE_ACCOUNT.into_response(),
        ("default" | SERVICE_ACCOUNT, "token") => google.grant(|| Some(google.issue_token())),
        ("default" | SERVICE_ACCOUNT, "identity") => {
            let mut claims = google.claims(id, &query["audience"]);
            if query.get("format").is_none_or(|format| format != "full") {
                claims.as_object_mut().unwrap().remove("google");
            }
            google.sign(&claims).into_response()
        }
        _ => (StatusCode::NOT_FOUND, "Not Found").into_response(),
    }
}
