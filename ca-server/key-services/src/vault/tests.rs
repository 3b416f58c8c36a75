//! The client and the transit backend against fakes. `chaos-tests/slow/tests/key_services` uses real servers.
#![allow(clippy::unwrap_used, reason = "tests")]

use std::path::Path;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use axum::response::{IntoResponse as _, Redirect};
use axum::routing::post;
use axum::{Json, Router};
use http::{HeaderMap, StatusCode, Uri};
use mintmark_cloud::testing::FakeServer;
use mintmark_identity::clock::Timestamp;
use mintmark_identity::key_manager::KeyAlgorithm;
use mintmark_runtime::testing::MemoryHost;
use serde_json::{Value, json};

use crate::testing::{FakeKey, FakeVault, signing_conformance, wrapping_conformance};
use crate::{ErrorKind, KeyConfig, KeyContext, KeyService, KeyServiceError, SignatureAlgorithm};

const SECRET_FILE: &str = "/etc/secret";
const LEASE: Duration = Duration::from_secs(600);

/// A fake Vault with the wrapping key `kek`, whose logins accept the secret `right`.
struct Site {
    context: KeyContext,
    vault: FakeVault,
    kek: FakeKey,
    server: FakeServer,
    /// The path, namespace and body of each login.
    logins: Arc<Mutex<Vec<Value>>>,
}

impl Site {
    async fn start() -> Self {
        let host = MemoryHost::new(Timestamp::from_unix_secs(1_800_000_000), 1).host();
        host.disk.create_dir_all(Path::new("/etc"), 0o755).unwrap();
        let (vault, kek) = (FakeVault::new("right"), FakeKey::wrapping("kek"));
        vault.add_key(kek.clone());
        let logins = Arc::<Mutex<Vec<Value>>>::default();
        let (seen, issuer) = (Arc::clone(&logins), vault.clone());
        let log_in = move |uri: Uri, headers: HeaderMap, Json(body): Json<Value>| async move {
            let namespace = headers
                .get("x-vault-namespace")
                .map(|one| one.to_str().unwrap());
            let mut seen = seen.lock().unwrap();
            seen.push(json!([uri.path(), namespace, body]));
            if body["secret_id"] != "right" && body["jwt"] != "right" {
                let errors = json!({ "errors": ["invalid role or secret ID"] });
                return (StatusCode::BAD_REQUEST, Json(errors)).into_response();
            }
            let token = format!("token-{}", seen.len());
            issuer.set_token(&token);
            let auth = json!({ "client_token": token, "lease_duration": LEASE.as_secs() });
            Json(json!({ "auth": auth })).into_response()
        };
        let router = vault.router().route("/v1/auth/{*path}", post(log_in));
        let site = Self {
            server: FakeServer::start(&host, router).await,
            context: KeyContext {
                host,
                environment: mintmark_runtime::environment::Environment::default(),
                state_dir: "/state".into(),
            },
            vault,
            kek,
            logins,
        };
        site.write_secret(b"right");
        site
    }

    fn write_secret(&self, content: &[u8]) {
        let disk = &self.context.host.disk;
        disk.write_atomic(Path::new(SECRET_FILE), content, 0o600)
            .unwrap();
    }

    /// Opens `kek` with a token file. `changes` replace settings, or remove them with `null`.
    fn try_open(&self, changes: &Value) -> Result<Arc<dyn KeyService>, KeyServiceError> {
        let mut table = json!({ "service": "openbao", "address": self.server.url, "key": "kek", "token_file": SECRET_FILE });
        for (name, value) in changes.as_object().unwrap() {
            table[name] = value.clone();
        }
        let config: KeyConfig = serde_json::from_value(table).unwrap();
        config.open(&self.context)
    }

    fn open(&self, changes: &Value) -> Arc<dyn KeyService> {
        self.try_open(changes).unwrap()
    }

    fn open_with_approle(&self) -> Arc<dyn KeyService> {
        let approle = json!({ "role_id": "ca", "secret_id_file": SECRET_FILE });
        self.open(&json!({ "token_file": null, "approle": approle }))
    }

    fn logins(&self) -> Vec<Value> {
        self.logins.lock().unwrap().clone()
    }
}

async fn failure(key: &Arc<dyn KeyService>) -> Option<ErrorKind> {
    let wrapped = key.wrap(b"secret", b"server").await;
    wrapped.err().map(|error| error.kind)
}

#[tokio::test(start_paused = true)]
async fn the_fakes_conform_directly_and_through_transit() {
    let site = Site::start().await;
    wrapping_conformance(&site.kek).await;
    wrapping_conformance(&*site.open(&json!({}))).await;
    for (kind, algorithm) in [
        (KeyAlgorithm::EcP256, SignatureAlgorithm::EcdsaP256Sha256),
        (KeyAlgorithm::EcP384, SignatureAlgorithm::EcdsaP384Sha384),
        (KeyAlgorithm::MlDsa65, SignatureAlgorithm::MlDsa65),
    ] {
        let key = FakeKey::signing(kind.as_str(), kind);
        site.vault.add_key(key.clone());
        signing_conformance(&key, algorithm).await;
        signing_conformance(&*site.open(&json!({ "key": kind.as_str() })), algorithm).await;
    }
}

#[tokio::test(start_paused = true)]
async fn each_failure_has_its_own_error_and_costs_one_call() {
    let site = Site::start().await;
    let key = site.open(&json!({}));
    let wrapped = key.wrap(b"secret", b"server").await.unwrap();
    for kind in [
        ErrorKind::Unavailable,
        ErrorKind::WrongCredentials,
        ErrorKind::PermissionDenied,
        ErrorKind::KeyNotFound,
        ErrorKind::KeyDisabled,
    ] {
        site.kek.fail_with(Some(kind));
        let before = site.kek.calls();
        let error = key.unwrap(&wrapped, b"server").await.unwrap_err();
        assert_eq!((error.kind, site.kek.calls()), (kind, before + 1));
        let text = error.to_string();
        assert!(text.starts_with(&kind.code().to_string()) && text.ends_with(kind.advice()));
    }
    site.kek.fail_with(None);
    site.kek.replace_key();
    let error = key.unwrap(&wrapped, b"server").await.unwrap_err();
    assert_eq!(error.kind, ErrorKind::KeyChanged);
    site.kek.set_delay(Duration::from_secs(3600));
    assert_eq!(failure(&key).await, Some(ErrorKind::Unavailable));
}

#[tokio::test(start_paused = true)]
async fn a_token_file_is_reread_however_it_was_saved() {
    let site = Site::start().await;
    let key = site.open(&json!({}));
    for (content, outcome) in [
        (&b"right\n"[..], None),
        (b"\xef\xbb\xbfright\r\n", None),
        (b"\xff\xfer\0i\0g\0h\0t\0\r\0\n\0", None),
        (b"wrong", Some(ErrorKind::WrongCredentials)),
        (b"\n", Some(ErrorKind::WrongCredentials)),
        (b"right\nright", Some(ErrorKind::WrongCredentials)),
    ] {
        site.write_secret(content);
        assert_eq!(failure(&key).await, outcome, "{content:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_login_is_shared_and_repeated_when_its_token_expires_or_is_revoked() {
    let site = Site::start().await;
    let kubernetes = json!({ "role": "ca", "token_file": SECRET_FILE, "mount": "auth/prod/" });
    let key =
        site.open(&json!({ "token_file": null, "namespace": "team/", "kubernetes": kubernetes }));
    assert_eq!(tokio::join!(failure(&key), failure(&key)), (None, None));
    let login = json!(["/v1/auth/prod/login", "team", { "role": "ca", "jwt": "right" }]);
    assert_eq!(site.logins(), [login]);

    tokio::time::sleep(LEASE).await;
    assert_eq!((failure(&key).await, site.logins().len()), (None, 2));
    site.vault.set_token("revoked");
    assert_eq!((failure(&key).await, site.logins().len()), (None, 3));
}

#[tokio::test(start_paused = true)]
async fn a_rejected_approle_secret_is_sent_once_an_hour_and_a_new_one_at_once() {
    let site = Site::start().await;
    let key = site.open_with_approle();
    site.write_secret(b"wrong");
    for _ in 0..90 {
        assert_eq!(failure(&key).await, Some(ErrorKind::WrongCredentials));
        tokio::time::sleep(Duration::from_secs(60)).await;
    }
    assert_eq!(site.logins().len(), 2);
    site.write_secret(b"right");
    assert_eq!(failure(&key).await, None);
}

#[tokio::test(start_paused = true)]
async fn an_operators_retry_sends_one_login_during_the_pause() {
    let site = Site::start().await;
    let key = site.open_with_approle();
    site.write_secret(b"wrong");
    for logins in [1, 2] {
        let error = key.keep_alive().await.unwrap_err();
        assert!(error.detail.contains("ID: 2027-01-15T09:00:00Z"), "{error}");
        assert_eq!(failure(&key).await, Some(ErrorKind::WrongCredentials));
        assert_eq!(site.logins().len(), logins);
        key.allow_retry().await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_token_that_outlives_its_secret_is_reported_and_stays_in_use() {
    let site = Site::start().await;
    let key = site.open_with_approle();
    key.keep_alive().await.unwrap();
    site.write_secret(b"wrong");
    let error = key.keep_alive().await.unwrap_err();
    assert_eq!(
        (error.kind, failure(&key).await),
        (ErrorKind::WrongCredentials, None)
    );
}

#[tokio::test(start_paused = true)]
async fn redirects_are_followed_but_not_in_circles_or_to_plaintext() {
    let site = Site::start().await;
    let target = Arc::new(Mutex::new(String::new()));
    let location = Arc::clone(&target);
    let redirect = move |uri: Uri| async move {
        Redirect::temporary(&format!("{}{uri}", location.lock().unwrap()))
    };
    let standby = FakeServer::start(&site.context.host, Router::new().fallback(redirect)).await;
    let key = site.open(&json!({ "address": standby.url }));
    for (url, outcome) in [
        (site.server.url.as_str(), None),
        (standby.url.as_str(), Some(ErrorKind::Unavailable)),
        ("http://192.0.2.1:8200", Some(ErrorKind::InvalidResponse)),
    ] {
        url.clone_into(&mut target.lock().unwrap());
        assert_eq!(failure(&key).await, outcome, "{url}");
    }
}

#[tokio::test(start_paused = true)]
async fn variables_fill_in_missing_settings_unless_they_disagree() {
    let mut site = Site::start().await;
    let (url, bare) = (
        site.server.url.clone(),
        json!({ "address": null, "token_file": null }),
    );
    for (address, token) in [("VAULT_ADDR", "VAULT_TOKEN"), ("BAO_ADDR", "BAO_TOKEN")] {
        site.context.environment = [(address, url.as_str()), (token, "right")]
            .into_iter()
            .collect();
        assert_eq!(failure(&site.open(&bare)).await, None);
    }
    let variables = [("VAULT_TOKEN", "first"), ("BAO_TOKEN", "second")];
    site.context.environment = variables.into_iter().collect();
    let error = site.try_open(&json!({ "token_file": null })).unwrap_err();
    assert_eq!(
        error.detail,
        "VAULT_TOKEN and BAO_TOKEN differ; unset one of them"
    );
    assert_eq!(failure(&site.open(&json!({}))).await, None);
}

#[tokio::test(start_paused = true)]
async fn unusable_settings_are_rejected_without_a_request() {
    let site = Site::start().await;
    for (changes, named) in [
        (json!({ "address": null }), "`address` is missing"),
        (json!({ "address": "http://192.0.2.1" }), "not encrypted"),
        (json!({ "address": "https://a/?b" }), "query"),
        (json!({ "token_file": null }), "VAULT_TOKEN"),
        (json!({ "kubernetes": { "role": "ca" } }), "only one"),
        (json!({ "token_file": null, "cert": {} }), "https://"),
        (
            json!({ "address": "https://a", "token_file": null, "cert": {} }),
            "`client_cert_file`",
        ),
        (
            json!({ "address": "https://a", "client_cert_file": "/a" }),
            "`client_key_file`",
        ),
        (json!({ "key": "transit/kek" }), "`mount`"),
        (json!({ "key": "" }), "`key`"),
        (json!({ "mount": "../sys" }), "`mount`"),
        (json!({ "namespace": "a\nb" }), "`namespace`"),
    ] {
        let error = site.try_open(&changes).unwrap_err();
        assert_eq!(error.kind, ErrorKind::Misconfigured);
        assert!(error.detail.contains(named), "{error}");
    }
    assert_eq!((site.kek.calls(), site.logins().len()), (0, 0));
}

#[test]
fn an_unexpected_response_is_not_quoted() {
    let parsed = super::parse_response::<u32>("key", "path", StatusCode::OK, b"\"hunter2\"");
    assert!(!parsed.unwrap_err().to_string().contains("hunter2"));
}
