//! The transit API over fake keys, so that whole servers can use them through an ordinary configuration.

use std::sync::{Arc, Mutex};

use aws_lc_rs::digest::{Digest, SHA256, SHA384};
use aws_lc_rs::signature::{
    ECDSA_P256_SHA256_ASN1_SIGNING, ECDSA_P384_SHA384_ASN1_SIGNING, EcdsaKeyPair,
};
use axum::extract::{Path, State};
use axum::response::{IntoResponse as _, Response};
use axum::routing::any;
use axum::{Json, Router};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use http::{HeaderMap, StatusCode};
use mintmark_identity::key_manager::{KeyAlgorithm, SigningKey};
use mintmark_identity::pem;
use mintmark_runtime::Host;
use mintmark_runtime::drain::drain;
use mintmark_runtime::http::HttpServer;
use mintmark_runtime::task::Tasks;
use serde_json::{Value, json};

use super::FakeKey;
use crate::{ErrorKind, KeyService as _, Wrapped};

/// A Vault with one token and a transit engine at `transit`. Its keys cannot be RSA keys. Clones share state.
#[derive(Debug, Clone)]
pub struct FakeVault {
    token: Arc<Mutex<String>>,
    keys: Arc<Mutex<Vec<FakeKey>>>,
}

impl FakeVault {
    /// Creates a server without keys that accepts `token`.
    #[must_use]
    pub fn new(token: &str) -> Self {
        Self {
            token: Arc::new(Mutex::new(token.to_owned())),
            keys: Arc::default(),
        }
    }

    /// Replaces the accepted token.
    pub fn set_token(&self, token: &str) {
        token.clone_into(&mut self.token.lock().unwrap());
    }

    /// Serves a key under its name. Its faults become the responses that a real server gives.
    pub fn add_key(&self, key: FakeKey) {
        self.keys.lock().unwrap().push(key);
    }

    fn accepts(&self, headers: &HeaderMap) -> bool {
        let token = headers.get("x-vault-token");
        token.is_some_and(|token| token == self.token.lock().unwrap().as_str())
    }

    /// Returns the routes of the API.
    pub fn router(&self) -> Router {
        Router::new()
            .route("/v1/transit/{operation}/{key}", any(handle))
            .route("/v1/auth/token/lookup-self", any(look_up_token))
            .with_state(self.clone())
    }

    /// Serves plain HTTP on the host's network until `tasks` end.
    pub async fn serve(&self, host: &Host, address: &str, tasks: &Tasks) {
        let address = address.parse().unwrap();
        let listener = host.network.listen(&address).await.unwrap();
        let (server, owner) = (HttpServer::new(self.router()), tasks.clone());
        tasks.spawn("fake vault", async move {
            let (_trigger, watch) = drain();
            server.serve(listener, &owner, watch).await;
        });
    }
}

/// The token never expires.
async fn look_up_token(State(vault): State<FakeVault>, headers: HeaderMap) -> Response {
    match vault.accepts(&headers) {
        true => Json(json!({ "data": { "ttl": 0 } })).into_response(),
        false => rejection(ErrorKind::WrongCredentials),
    }
}

async fn handle(
    State(vault): State<FakeVault>,
    Path((operation, name)): Path<(String, String)>,
    headers: HeaderMap,
    body: Bytes,
) -> Response {
    if !vault.accepts(&headers) {
        return rejection(ErrorKind::WrongCredentials);
    }
    let keys = vault.keys.lock().unwrap().clone();
    let Some(key) = keys.iter().find(|key| key.short_name() == name) else {
        return rejection(ErrorKind::KeyNotFound);
    };
    let body = serde_json::from_slice(&body).unwrap_or_default();
    match run(key, &operation, &body).await {
        Ok(data) => Json(json!({ "data": data })).into_response(),
        Err(kind) => rejection(kind),
    }
}

async fn run(key: &FakeKey, operation: &str, body: &Value) -> Result<Value, ErrorKind> {
    let bytes = |field: &str| {
        let text = body[field].as_str().unwrap_or_default();
        let decoded = STANDARD.decode(text.trim_start_matches("vault:v1:"));
        decoded.map_err(|_| ErrorKind::InvalidCiphertext)
    };
    let versioned = |bytes: &[u8]| format!("vault:v1:{}", STANDARD.encode(bytes));
    match operation {
        "keys" => {
            key.begin_call().await.map_err(|error| error.kind)?;
            let entry = match key.signing_key() {
                Ok(key) => json!({ "public_key": pem::encode("PUBLIC KEY", key.spki_der()) }),
                Err(_) => json!(key.generation()),
            };
            Ok(json!({ "type": "fake", "latest_version": 1, "keys": { "1": entry } }))
        }
        "encrypt" => {
            let (plaintext, associated_data) = (bytes("plaintext")?, bytes("associated_data")?);
            let wrapped = key.wrap(&plaintext, &associated_data).await;
            let wrapped = wrapped.map_err(|error| error.kind)?;
            Ok(json!({ "ciphertext": versioned(&wrapped.ciphertext) }))
        }
        "decrypt" => {
            let wrapped = Wrapped {
                key_id: key.key_id(),
                ciphertext: bytes("ciphertext")?,
            };
            let secret = key.unwrap(&wrapped, &bytes("associated_data")?).await;
            let secret = secret.map_err(|error| error.kind)?;
            Ok(json!({ "plaintext": STANDARD.encode(secret.expose()) }))
        }
        "sign" => {
            key.begin_call().await.map_err(|error| error.kind)?;
            let signing_key = key.signing_key().map_err(|error| error.kind)?;
            let signature = sign_input(&signing_key, &bytes("input")?);
            key.count_signature();
            Ok(json!({ "signature": versioned(&signature) }))
        }
        _ => Err(ErrorKind::KeyNotFound),
    }
}

/// Signs a digest with ECDSA, or a message with ML-DSA.
fn sign_input(key: &SigningKey, input: &[u8]) -> Vec<u8> {
    let (curve, hash) = match key.algorithm() {
        KeyAlgorithm::EcP256 => (&ECDSA_P256_SHA256_ASN1_SIGNING, &SHA256),
        KeyAlgorithm::EcP384 => (&ECDSA_P384_SHA384_ASN1_SIGNING, &SHA384),
        _ => return key.sign(input).unwrap(),
    };
    let pair = EcdsaKeyPair::from_pkcs8(curve, &key.to_pkcs8().unwrap()).unwrap();
    let digest = Digest::import_less_safe(input, hash).unwrap();
    pair.sign_digest(&digest).unwrap().as_ref().to_vec()
}

fn rejection(kind: ErrorKind) -> Response {
    let (status, message) = match kind {
        ErrorKind::Unavailable => (503, "Vault is sealed"),
        ErrorKind::WrongCredentials => (403, "permission denied"),
        ErrorKind::PermissionDenied => (403, "1 error occurred:\n\t* permission denied\n\n"),
        ErrorKind::KeyNotFound => (404, ""),
        ErrorKind::KeyDisabled => (400, "refusing to use soft-deleted key"),
        ErrorKind::KeyChanged => (400, "invalid ciphertext: version is too new"),
        ErrorKind::WrongKeyType => (400, "key type does not support the operation"),
        ErrorKind::InvalidCiphertext => (400, "cipher: message authentication failed"),
        ErrorKind::Misconfigured | ErrorKind::InvalidResponse => (400, "bad request"),
    };
    let status = StatusCode::from_u16(status).unwrap();
    (status, Json(json!({ "errors": [message] }))).into_response()
}
