//! A key in Google Cloud KMS.
//!
//! Requests and responses carry CRC32C checksums, so that a corrupted ciphertext is never stored.

#[cfg(any(test, feature = "testing"))]
pub mod fake;

use std::path::PathBuf;

use async_trait::async_trait;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use mintmark_cloud::gcp::Credentials;
use mintmark_cloud::{CloudError, Endpoint, JsonApi};
use mintmark_identity::secret::SecretBytes;
use rustls_pki_types::SubjectPublicKeyInfoDer;
use rustls_pki_types::pem::PemObject as _;
use serde::Deserialize;
use serde_json::{Value, json};

use crate::key::KeyErrors as _;
use crate::{
    ErrorKind, KeyContext, KeyService, KeyServiceError, PublicKey, SignatureAlgorithm, Wrapped,
};

const ENDPOINT: &str = "https://cloudkms.googleapis.com";
const COLLECTIONS: [&str; 5] = [
    "projects",
    "locations",
    "keyRings",
    "cryptoKeys",
    "cryptoKeyVersions",
];
const VERSION_SEPARATOR: &str = "/cryptoKeyVersions/";
/// The algorithm is fixed per key, and PSS cannot be distinguished from PKCS#1 v1.5 by the public key alone.
const CLASSICAL_ALGORITHMS: [&str; 5] = [
    "EC_SIGN_P256_SHA256",
    "EC_SIGN_P384_SHA384",
    "RSA_SIGN_PKCS1_2048_SHA256",
    "RSA_SIGN_PKCS1_3072_SHA256",
    "RSA_SIGN_PKCS1_4096_SHA256",
];
const ML_DSA_65: &str = "PQ_SIGN_ML_DSA_65";
/// The SubjectPublicKeyInfo header that precedes a 1952-byte ML-DSA-65 key (RFC 9881).
const ML_DSA_65_SPKI_HEADER: &[u8] =
    b"\x30\x82\x07\xb2\x30\x0b\x06\x09\x60\x86\x48\x01\x65\x03\x04\x03\x12\x03\x82\x07\xa1\x00";

/// `service = "gcp_kms"`
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct GcpKmsConfig {
    /// The resource name of a key, or for signing, of a key version.
    pub key: String,
    /// Overrides `GOOGLE_APPLICATION_CREDENTIALS`.
    pub credentials_file: Option<PathBuf>,
    /// The URL of a regional or private endpoint.
    pub endpoint: Option<String>,
}

impl GcpKmsConfig {
    /// Validates the settings without contacting Google.
    ///
    /// # Errors
    /// [`ErrorKind::Misconfigured`].
    pub fn open(&self, context: &KeyContext) -> Result<GcpKmsKey, KeyServiceError> {
        let invalid = |detail: &str| {
            KeyServiceError::new(ErrorKind::Misconfigured, name_of(&self.key), detail)
        };
        if !is_resource_name(&self.key) {
            return Err(invalid(
                "`key` must be projects/PROJECT/locations/LOCATION/keyRings/RING/cryptoKeys/KEY, followed by /cryptoKeyVersions/NUMBER for a signing key",
            ));
        }
        let endpoint = Endpoint::api(self.endpoint.as_deref().unwrap_or(ENDPOINT))
            .map_err(|problem| invalid(&format!("`endpoint`: {problem}")))?;
        let credentials = Credentials::new(&context.environment, self.credentials_file.as_deref());
        Ok(GcpKmsKey {
            api: credentials.api(&context.host, "Cloud KMS", endpoint),
            key: self.key.clone(),
        })
    }
}

fn name_of(key: &str) -> String {
    format!("Google Cloud KMS key {key}")
}

fn is_resource_name(text: &str) -> bool {
    let parts: Vec<_> = text.split('/').collect();
    let is_id = |id: &str| {
        id.starts_with(|c: char| c != '.')
            && id
                .chars()
                .all(|c| c.is_ascii_alphanumeric() || "-_.:".contains(c))
    };
    let mut pairs = parts.chunks(2).zip(COLLECTIONS);
    matches!(parts.len(), 8 | 10)
        && pairs.all(
            |(pair, collection)| matches!(pair, [found, id] if *found == collection && is_id(id)),
        )
}

/// A client for one key.
#[derive(Debug)]
pub struct GcpKmsKey {
    api: JsonApi,
    key: String,
}

impl GcpKmsKey {
    fn without_version(&self) -> &str {
        self.key
            .split(VERSION_SEPARATOR)
            .next()
            .unwrap_or(&self.key)
    }

    fn classify(&self, error: &CloudError) -> KeyServiceError {
        self.cloud_error(error, |_, code, message| match code {
            "PERMISSION_DENIED" => ErrorKind::PermissionDenied,
            "NOT_FOUND" => ErrorKind::KeyNotFound,
            // This status has several possible causes, which can be distinguished only by the message.
            "FAILED_PRECONDITION" if message.contains("is not enabled") => ErrorKind::KeyDisabled,
            "FAILED_PRECONDITION" if message.contains("purpose") => ErrorKind::WrongKeyType,
            "INVALID_ARGUMENT" if message.contains("checksum") => ErrorKind::Unavailable,
            "INVALID_ARGUMENT" if message.contains("Decryption failed") => {
                ErrorKind::InvalidCiphertext
            }
            _ => ErrorKind::InvalidResponse,
        })
    }

    async fn post(&self, name: &str, method: &str, body: &Value) -> Result<Value, KeyServiceError> {
        let path = format!("/v1/{name}:{method}");
        let response = self.api.post(&path, body).await;
        response.map_err(|error| self.classify(&error))
    }

    /// Decodes `field` and verifies its checksum. Also checks the flags that confirm that the service verified the
    /// request's checksums.
    fn checked(
        &self,
        response: &Value,
        field: &str,
        flags: &[&str],
    ) -> Result<Vec<u8>, KeyServiceError> {
        let bytes = decode(&response[field])
            .ok_or_else(|| self.error(ErrorKind::InvalidResponse, format!("it has no {field}")))?;
        let is_confirmed = flags.iter().all(|flag| response[flag] == true);
        self.require_intact(
            is_confirmed && response[format!("{field}Crc32c")] == checksum(&bytes),
        )?;
        Ok(bytes)
    }

    fn require_intact(&self, is_intact: bool) -> Result<(), KeyServiceError> {
        let corrupted = || {
            self.error(
                ErrorKind::Unavailable,
                "a checksum does not match, so data was corrupted in transit",
            )
        };
        is_intact.then_some(()).ok_or_else(corrupted)
    }

    /// Post-quantum keys must be requested in a format that the service rejects for all other key types.
    async fn fetch_public_key(&self) -> Result<Value, KeyServiceError> {
        let path = format!("/v1/{}/publicKey", self.key);
        let error = match self.api.get(&path).await {
            Ok(response) => return Ok(response),
            Err(error) => self.classify(&error),
        };
        if error.kind != ErrorKind::InvalidResponse {
            return Err(error);
        }
        let path = format!("{path}?publicKeyFormat=NIST_PQC");
        self.api
            .get(&path)
            .await
            .map_err(|error| self.classify(&error))
    }
}

/// JSON carries 64-bit integers as strings.
fn checksum(bytes: &[u8]) -> String {
    crc32c::crc32c(bytes).to_string()
}

fn decode(value: &Value) -> Option<Vec<u8>> {
    STANDARD.decode(value.as_str()?).ok()
}

fn request(field: &str, bytes: &[u8], associated_data: &[u8]) -> Value {
    json!({
        (field): STANDARD.encode(bytes),
        (format!("{field}Crc32c")): checksum(bytes),
        "additionalAuthenticatedData": STANDARD.encode(associated_data),
        "additionalAuthenticatedDataCrc32c": checksum(associated_data),
    })
}

#[async_trait]
impl KeyService for GcpKmsKey {
    fn name(&self) -> String {
        name_of(&self.key)
    }

    async fn wrap(
        &self,
        plaintext: &[u8],
        associated_data: &[u8],
    ) -> Result<Wrapped, KeyServiceError> {
        let body = request("plaintext", plaintext, associated_data);
        let response = self.post(&self.key, "encrypt", &body).await?;
        let flags = [
            "verifiedPlaintextCrc32c",
            "verifiedAdditionalAuthenticatedDataCrc32c",
        ];
        Ok(Wrapped {
            key_id: self.without_version().to_owned(),
            ciphertext: self.checked(&response, "ciphertext", &flags)?,
        })
    }

    /// The ciphertext identifies the key version, so unwrapping still works after rotation.
    async fn unwrap(
        &self,
        wrapped: &Wrapped,
        associated_data: &[u8],
    ) -> Result<SecretBytes, KeyServiceError> {
        let (key, body) = (
            self.without_version(),
            request("ciphertext", &wrapped.ciphertext, associated_data),
        );
        match self.post(key, "decrypt", &body).await {
            Ok(response) => self
                .checked(&response, "plaintext", &[])
                .map(SecretBytes::new),
            // A name mismatch alone does not imply a different key, because a project can be referenced by ID or by
            // number.
            Err(error) if error.kind == ErrorKind::InvalidCiphertext && wrapped.key_id != key => {
                Err(self.error(
                    ErrorKind::KeyChanged,
                    format!("the secret was wrapped by {}", wrapped.key_id),
                ))
            }
            Err(error) => Err(error),
        }
    }

    async fn public_key(&self) -> Result<PublicKey, KeyServiceError> {
        if !self.key.contains(VERSION_SEPARATOR) {
            let detail =
                "a signing key has no primary version: append /cryptoKeyVersions/NUMBER to `key`";
            return Err(self.error(ErrorKind::Misconfigured, detail));
        }
        let response = self.fetch_public_key().await?;
        let algorithm = response["algorithm"].as_str().unwrap_or_default();
        let spki = if algorithm == ML_DSA_65 {
            let key = decode(&response["publicKey"]["data"]).unwrap_or_default();
            self.require_intact(response["publicKey"]["crc32cChecksum"] == checksum(&key))?;
            [ML_DSA_65_SPKI_HEADER, &key].concat()
        } else if CLASSICAL_ALGORITHMS.contains(&algorithm) {
            let pem = response["pem"].as_str().unwrap_or_default().as_bytes();
            self.require_intact(response["pemCrc32c"] == checksum(pem))?;
            let spki = SubjectPublicKeyInfoDer::from_pem_slice(pem);
            spki.map_err(|error| self.error(ErrorKind::InvalidResponse, error))?
                .to_vec()
        } else {
            let supported = CLASSICAL_ALGORITHMS.join(", ");
            let detail = format!("its algorithm is {algorithm}, not {supported} or {ML_DSA_65}");
            return Err(self.error(ErrorKind::WrongKeyType, detail));
        };
        PublicKey::from_spki(&self.name(), self.key.clone(), spki)
    }

    /// The configured name includes the version, so `key` cannot refer to a different version.
    async fn sign_unverified(
        &self,
        key: &PublicKey,
        message: &[u8],
    ) -> Result<Vec<u8>, KeyServiceError> {
        let (body, flag) = match key.algorithm.digest(message) {
            Some(digest) => {
                let hash = if key.algorithm == SignatureAlgorithm::EcdsaP384Sha384 {
                    "sha384"
                } else {
                    "sha256"
                };
                let body = json!({ "digest": { (hash): STANDARD.encode(&digest) }, "digestCrc32c": checksum(&digest) });
                (body, "verifiedDigestCrc32c")
            }
            None => (
                json!({ "data": STANDARD.encode(message), "dataCrc32c": checksum(message) }),
                "verifiedDataCrc32c",
            ),
        };
        let response = self.post(&self.key, "asymmetricSign", &body).await?;
        self.checked(&response, "signature", &[flag])
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests;
