//! A fake Key Vault, based on the REST API reference. Its keys are `rsa`, `p256`, `p384`, and `signer`, a sign-only RSA
//! key.
#![allow(
    clippy::unwrap_used,
    clippy::missing_panics_doc,
    missing_docs,
    reason = "tests"
)]

use std::sync::{Arc, Mutex, MutexGuard};

use aws_lc_rs::digest::{Digest, SHA256, SHA384};
use aws_lc_rs::encoding::AsDer as _;
use aws_lc_rs::rsa::{
    OAEP_SHA256_MGF1SHA256, OaepPrivateDecryptingKey, OaepPublicEncryptingKey, PrivateDecryptingKey,
};
use aws_lc_rs::signature::{self, EcdsaKeyPair, KeyPair as _};
use axum::extract::State;
use axum::response::{IntoResponse as _, Response};
use axum::{Json, Router};
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use http::{HeaderMap, StatusCode, Uri};
use mintmark_cloud::azure::testing::reject_unauthenticated;
use mintmark_cloud::pkcs7::testing::rsa_key;
use mintmark_cloud::testing::FakeServer;
use mintmark_identity::jose::jwk::Jwk;
use mintmark_runtime::Host;
use serde_json::{Value, json};

/// The HTTP status, the innermost code and the message of an error.
pub type Failure = (u16, &'static str, &'static str);

pub const DISABLED: Failure = (
    403,
    "KeyDisabled",
    "The operation is not allowed on a disabled key.",
);
const BAD_PARAMETER: Failure = (400, "BadParameter", "The parameter is incorrect.");

#[derive(Debug)]
pub struct VaultState {
    /// Fails every authenticated request.
    pub failure: Option<Failure>,
    /// The versions of each key, with the current version last. For RSA, the version is the index of the test key.
    pub versions: Vec<usize>,
}

struct Vault {
    state: Arc<Mutex<VaultState>>,
    p256: EcdsaKeyPair,
    p384: EcdsaKeyPair,
}

/// Accepts the access tokens of a `FakeAzure`.
#[derive(Debug)]
pub struct FakeKeyVault {
    pub server: FakeServer,
    state: Arc<Mutex<VaultState>>,
}

impl FakeKeyVault {
    pub async fn start(host: &Host) -> Self {
        let state = Arc::new(Mutex::new(VaultState {
            failure: None,
            versions: vec![0],
        }));
        let vault = Vault {
            state: Arc::clone(&state),
            p256: EcdsaKeyPair::generate(&signature::ECDSA_P256_SHA256_FIXED_SIGNING).unwrap(),
            p384: EcdsaKeyPair::generate(&signature::ECDSA_P384_SHA384_FIXED_SIGNING).unwrap(),
        };
        let router = Router::new().fallback(serve).with_state(Arc::new(vault));
        let server = FakeServer::start(host, router).await;
        Self { server, state }
    }

    pub fn state(&self) -> MutexGuard<'_, VaultState> {
        self.state.lock().unwrap()
    }
}

async fn serve(
    State(vault): State<Arc<Vault>>,
    headers: HeaderMap,
    uri: Uri,
    body: String,
) -> Response {
    if let Some(rejection) = reject_unauthenticated(&headers, "https://vault.azure.net") {
        return rejection;
    }
    match vault.call(&uri, &serde_json::from_str(&body).unwrap_or_default()) {
        Ok(response) => Json(response).into_response(),
        Err((status, code, message)) => {
            let error = match status {
                403 => {
                    json!({ "code": "Forbidden", "message": message, "innererror": { "code": code } })
                }
                _ => json!({ "code": code, "message": message }),
            };
            (
                StatusCode::from_u16(status).unwrap(),
                Json(json!({ "error": error })),
            )
                .into_response()
        }
    }
}

impl Vault {
    fn call(&self, uri: &Uri, body: &Value) -> Result<Value, Failure> {
        let state = self.state.lock().unwrap();
        state.failure.map_or(Ok(()), Err)?;
        uri.query()
            .filter(|query| query.starts_with("api-version="))
            .ok_or(BAD_PARAMETER)?;
        let not_found = (
            404,
            "KeyNotFound",
            "A key with this name was not found in this key vault.",
        );
        let mut parts = uri.path().split('/').skip(2);
        let name = parts
            .next()
            .filter(|name| ["rsa", "signer", "p256", "p384"].contains(name));
        let version = parts
            .next()
            .map_or(state.versions.last().copied(), |text| text.parse().ok());
        let (name, version) = name
            .zip(version.filter(|one| state.versions.contains(one)))
            .ok_or(not_found)?;
        let Some(operation) = parts.next() else {
            return Ok(self.bundle(name, version));
        };
        let value = URL_SAFE_NO_PAD
            .decode(body["value"].as_str().unwrap())
            .unwrap();
        let result = self.operate(
            name,
            version,
            (operation, body["alg"].as_str().unwrap()),
            &value,
        );
        Ok(json!({ "value": URL_SAFE_NO_PAD.encode(result.ok_or(BAD_PARAMETER)?) }))
    }

    fn bundle(&self, name: &str, version: usize) -> Value {
        let spki = match name {
            "p256" => self.p256.public_key().as_der(),
            "p384" => self.p384.public_key().as_der(),
            _ => rsa_key(version).public_key().as_der(),
        };
        let mut key = json!(Jwk::from_spki(spki.unwrap().as_ref()).unwrap().members());
        key["kty"] = format!("{}-HSM", key["kty"].as_str().unwrap()).into();
        key["kid"] = format!("https://ca.vault.example/keys/{name}/{version:032}").into();
        key["key_ops"] = match name {
            "rsa" => json!(["sign", "verify", "wrapKey", "unwrapKey"]),
            _ => json!(["sign", "verify"]),
        };
        json!({ "key": key, "attributes": { "enabled": true } })
    }

    fn operate(
        &self,
        name: &str,
        version: usize,
        call: (&str, &str),
        value: &[u8],
    ) -> Option<Vec<u8>> {
        let digest = |hash| Digest::import_less_safe(value, hash).ok();
        let private = || {
            PrivateDecryptingKey::from_pkcs8(rsa_key(version).as_der().unwrap().as_ref()).unwrap()
        };
        let (oaep, mut output) = (&OAEP_SHA256_MGF1SHA256, vec![0; 256]);
        Some(match (name, call) {
            ("p256", ("sign", "ES256")) => self
                .p256
                .sign_digest(&digest(&SHA256)?)
                .ok()?
                .as_ref()
                .to_vec(),
            ("p384", ("sign", "ES384")) => self
                .p384
                .sign_digest(&digest(&SHA384)?)
                .ok()?
                .as_ref()
                .to_vec(),
            ("rsa" | "signer", ("sign", "RS256")) => {
                rsa_key(version)
                    .sign_digest(&signature::RSA_PKCS1_SHA256, &digest(&SHA256)?, &mut output)
                    .ok()?;
                output
            }
            ("rsa", ("wrapkey", "RSA-OAEP-256")) => {
                let key = OaepPublicEncryptingKey::new(private().public_key()).ok()?;
                key.encrypt(oaep, value, &mut output, None).ok()?.to_vec()
            }
            ("rsa", ("unwrapkey", "RSA-OAEP-256")) => {
                let key = OaepPrivateDecryptingKey::new(private()).ok()?;
                key.decrypt(oaep, value, &mut output, None).ok()?.to_vec()
            }
            _ => return None,
        })
    }
}
