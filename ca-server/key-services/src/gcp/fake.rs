//! A fake Cloud KMS, based on the REST API reference. It has one key ring, whose keys are named after their algorithms:
//! `aes`, `aes2`, `p256`, `p384`, `rsa`, `pss` and `mldsa`.
#![allow(
    clippy::unwrap_used,
    clippy::missing_panics_doc,
    missing_docs,
    reason = "tests"
)]

use std::sync::{Arc, Mutex, MutexGuard};

use aws_lc_rs::aead::{AES_256_GCM, Aad, Nonce, RandomizedNonceKey};
use aws_lc_rs::digest::{Digest, SHA256, SHA384, digest};
use aws_lc_rs::encoding::AsDer as _;
use aws_lc_rs::signature::{self, EcdsaKeyPair, KeyPair as _};
use axum::extract::State;
use axum::response::{IntoResponse as _, Response};
use axum::{Json, Router};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use http::{HeaderMap, Uri};
use mintmark_cloud::gcp::testing::{FakeGoogle, FakeGoogleHandle, api_error};
use mintmark_cloud::pkcs7::testing::rsa_key;
use mintmark_cloud::testing::FakeServer;
use mintmark_identity::key_manager::{KeyAlgorithm, SigningKey};
use mintmark_identity::pem;
use mintmark_runtime::Host;
use serde_json::{Value, json};

use super::{checksum, decode};

/// The prefix of each key's resource name.
pub const KEYS: &str = "projects/shop-prod/locations/europe-west1/keyRings/ca/cryptoKeys";

/// The HTTP status, the status name and the message of an error.
pub type Failure = (u16, &'static str, &'static str);

pub const DISABLED: Failure = (
    400,
    "FAILED_PRECONDITION",
    "The version is not enabled, current state is: DISABLED.",
);

#[derive(Debug, Default)]
pub struct Faults {
    /// Fails every authenticated request.
    pub failure: Option<Failure>,
    /// Removes this field from responses.
    pub dropped_field: Option<&'static str>,
}

struct Kms {
    google: FakeGoogleHandle,
    faults: Arc<Mutex<Faults>>,
    p256: EcdsaKeyPair,
    p384: EcdsaKeyPair,
    ml_dsa: SigningKey,
}

/// Accepts the access tokens of a [`FakeGoogle`].
#[derive(Debug)]
pub struct FakeCloudKms {
    pub server: FakeServer,
    faults: Arc<Mutex<Faults>>,
}

impl FakeCloudKms {
    pub async fn start(host: &Host, google: &FakeGoogle) -> Self {
        let faults = Arc::default();
        let kms = Kms {
            google: google.handle.clone(),
            faults: Arc::clone(&faults),
            p256: EcdsaKeyPair::generate(&signature::ECDSA_P256_SHA256_ASN1_SIGNING).unwrap(),
            p384: EcdsaKeyPair::generate(&signature::ECDSA_P384_SHA384_ASN1_SIGNING).unwrap(),
            ml_dsa: SigningKey::generate(KeyAlgorithm::MlDsa65).unwrap(),
        };
        let router = Router::new().fallback(serve).with_state(Arc::new(kms));
        let server = FakeServer::start(host, router).await;
        Self { server, faults }
    }

    pub fn faults(&self) -> MutexGuard<'_, Faults> {
        self.faults.lock().unwrap()
    }
}

async fn serve(
    State(kms): State<Arc<Kms>>,
    headers: HeaderMap,
    uri: Uri,
    body: String,
) -> Response {
    if let Some(rejection) = kms.google.reject_unauthenticated(&headers) {
        return rejection;
    }
    let faults = kms.faults.lock().unwrap();
    let body = serde_json::from_str(&body).unwrap_or_default();
    match faults.failure.map_or_else(|| kms.call(&uri, &body), Err) {
        Ok(mut response) => {
            let fields = response.as_object_mut().unwrap();
            fields.remove(faults.dropped_field.unwrap_or_default());
            Json(response).into_response()
        }
        Err((status, code, message)) => api_error(status, code, message),
    }
}

fn with_checksum(field: &str, bytes: &[u8]) -> Value {
    json!({ (field): STANDARD.encode(bytes), (format!("{field}Crc32c")): checksum(bytes) })
}

/// Reports whether the checksum in the request was correct.
fn confirm(response: &mut Value, flag: &str, bytes: &[u8], claimed: &Value) {
    response[format!("verified{flag}Crc32c")] = (*claimed == checksum(bytes)).into();
}

impl Kms {
    fn call(&self, uri: &Uri, body: &Value) -> Result<Value, Failure> {
        let not_found = (404, "NOT_FOUND", "CryptoKey not found.");
        let rest = uri
            .path()
            .strip_prefix(&format!("/v1/{KEYS}/"))
            .ok_or(not_found)?;
        let (key, call) = rest.split_at(rest.find(['/', ':']).ok_or(not_found)?);
        let is_symmetric = match key {
            "aes" | "aes2" => true,
            "p256" | "p384" | "rsa" | "pss" | "mldsa" => false,
            _ => return Err(not_found),
        };
        match (call, is_symmetric) {
            (":encrypt" | "/cryptoKeyVersions/1:encrypt", true) => Ok(encrypt(key, body)),
            (":decrypt", true) => decrypt(key, body),
            ("/cryptoKeyVersions/1/publicKey", false) => self.public_key(key, uri.query()),
            ("/cryptoKeyVersions/1:asymmetricSign", false) => Ok(self.sign(key, body)),
            _ => Err((
                400,
                "FAILED_PRECONDITION",
                "Operation requested for Key has incorrect key purpose.",
            )),
        }
    }

    fn public_key(&self, key: &str, query: Option<&str>) -> Result<Value, Failure> {
        if (key == "mldsa") != (query == Some("publicKeyFormat=NIST_PQC")) {
            return Err((
                400,
                "INVALID_ARGUMENT",
                "The public key format is not supported for this algorithm.",
            ));
        }
        let (algorithm, spki) = match key {
            "p256" => ("EC_SIGN_P256_SHA256", self.p256.public_key().as_der()),
            "p384" => ("EC_SIGN_P384_SHA384", self.p384.public_key().as_der()),
            "rsa" => (
                "RSA_SIGN_PKCS1_2048_SHA256",
                rsa_key(0).public_key().as_der(),
            ),
            "pss" => ("RSA_SIGN_PSS_2048_SHA256", rsa_key(0).public_key().as_der()),
            _ => {
                let raw = self.ml_dsa.spki_der().last_chunk::<1952>().unwrap();
                let key = json!({ "data": STANDARD.encode(raw), "crc32cChecksum": checksum(raw) });
                return Ok(json!({ "algorithm": "PQ_SIGN_ML_DSA_65", "publicKey": key }));
            }
        };
        let pem = pem::encode("PUBLIC KEY", spki.unwrap().as_ref());
        Ok(json!({ "algorithm": algorithm, "pemCrc32c": checksum(pem.as_bytes()), "pem": pem }))
    }

    fn sign(&self, key: &str, body: &Value) -> Value {
        if key == "mldsa" {
            let data = decode(&body["data"]).unwrap();
            let mut response = with_checksum("signature", &self.ml_dsa.sign(&data).unwrap());
            confirm(&mut response, "Data", &data, &body["dataCrc32c"]);
            return response;
        }
        let (name, hash) = if key == "p384" {
            ("sha384", &SHA384)
        } else {
            ("sha256", &SHA256)
        };
        let digest =
            Digest::import_less_safe(&decode(&body["digest"][name]).unwrap(), hash).unwrap();
        let mut signed = vec![0; 256];
        match key {
            "p256" => signed = self.p256.sign_digest(&digest).unwrap().as_ref().to_vec(),
            "p384" => signed = self.p384.sign_digest(&digest).unwrap().as_ref().to_vec(),
            _ => rsa_key(0)
                .sign_digest(&signature::RSA_PKCS1_SHA256, &digest, &mut signed)
                .unwrap(),
        }
        let mut response = with_checksum("signature", &signed);
        confirm(
            &mut response,
            "Digest",
            digest.as_ref(),
            &body["digestCrc32c"],
        );
        response
    }
}

fn cipher(key: &str) -> RandomizedNonceKey {
    RandomizedNonceKey::new(&AES_256_GCM, digest(&SHA256, key.as_bytes()).as_ref()).unwrap()
}

fn encrypt(key: &str, body: &Value) -> Value {
    let plaintext = decode(&body["plaintext"]).unwrap();
    let associated = decode(&body["additionalAuthenticatedData"]).unwrap();
    let mut sealed = plaintext.clone();
    let nonce = cipher(key)
        .seal_in_place_append_tag(Aad::from(&associated), &mut sealed)
        .unwrap();
    let mut response = with_checksum("ciphertext", &[&nonce.as_ref()[..], &sealed].concat());
    confirm(
        &mut response,
        "Plaintext",
        &plaintext,
        &body["plaintextCrc32c"],
    );
    let claimed = &body["additionalAuthenticatedDataCrc32c"];
    confirm(
        &mut response,
        "AdditionalAuthenticatedData",
        &associated,
        claimed,
    );
    response
}

fn decrypt(key: &str, body: &Value) -> Result<Value, Failure> {
    let mut ciphertext = decode(&body["ciphertext"]).unwrap();
    let associated = decode(&body["additionalAuthenticatedData"]).unwrap();
    let (nonce, sealed) = ciphertext.split_at_mut(12);
    let nonce = Nonce::try_assume_unique_for_key(nonce).unwrap();
    match cipher(key).open_in_place(nonce, Aad::from(&associated), sealed) {
        Ok(plaintext) => Ok(with_checksum("plaintext", plaintext)),
        Err(_) => Err((
            400,
            "INVALID_ARGUMENT",
            "Decryption failed: the ciphertext is invalid.",
        )),
    }
}
