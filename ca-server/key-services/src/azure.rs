//! A key in Azure Key Vault or Managed HSM.
//!
//! Key Vault wraps with RSA-OAEP, which has no associated data, so a hash of that data is wrapped along with the
//! secret. Requests are sent only to the configured key. Only the version is taken from a stored or returned key ID.

#[cfg(any(test, feature = "testing"))]
pub mod fake;

use async_trait::async_trait;
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use mintmark_cloud::azure::Credentials;
use mintmark_cloud::{CloudError, Endpoint, JsonApi};
use mintmark_identity::jose::jwk::Jwk;
use mintmark_identity::json::JsonObject;
use mintmark_identity::secret::SecretBytes;
use serde::Deserialize;
use serde_json::{Value, json};
use sha2::{Digest as _, Sha256};
use zeroize::Zeroizing;

use crate::key::KeyErrors as _;
use crate::{
    ErrorKind, KeyContext, KeyService, KeyServiceError, PublicKey, SignatureAlgorithm, Wrapped,
    ecdsa_der_from_fixed,
};

const API_VERSION: &str = "7.4";
const WRAPPING_ALGORITHM: &str = "RSA-OAEP-256";

/// `service = "azure_key_vault"`
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct AzureKeyVaultConfig {
    /// The key identifier: `https://VAULT.vault.azure.net/keys/NAME`, optionally followed by `/VERSION`.
    pub key: String,
}

impl AzureKeyVaultConfig {
    /// Validates the settings without contacting Azure.
    ///
    /// # Errors
    /// [`ErrorKind::Misconfigured`].
    pub fn open(&self, context: &KeyContext) -> Result<AzureKey, KeyServiceError> {
        let name = format!("Azure Key Vault key {}", self.key);
        let invalid =
            |detail: &str| KeyServiceError::new(ErrorKind::Misconfigured, name.as_str(), detail);
        let (vault, key, version) = parse_key_id(&self.key).ok_or_else(|| {
            invalid("`key` must be https://VAULT.vault.azure.net/keys/NAME, optionally followed by /VERSION")
        })?;
        let endpoint =
            Endpoint::api(vault).map_err(|problem| invalid(&format!("`key`: {problem}")))?;
        let credentials = Credentials {
            environment: context.environment.clone(),
            resource: token_audience(&endpoint.authority()),
            tenant: None,
        };
        Ok(AzureKey {
            api: credentials.api(&context.host, "Key Vault", endpoint),
            key: key.to_owned(),
            version: version.map(str::to_owned),
            name,
        })
    }
}

/// Splits a key identifier into the vault's URL, the name and the version.
fn parse_key_id(id: &str) -> Option<(&str, &str, Option<&str>)> {
    let (vault, rest) = id.trim_end_matches('/').split_once("/keys/")?;
    let (key, version) = rest
        .split_once('/')
        .map_or((rest, None), |(key, version)| (key, Some(version)));
    let is_name = |text: &str| {
        !text.is_empty() && text.chars().all(|c| c.is_ascii_alphanumeric() || c == '-')
    };
    (is_name(key) && version.is_none_or(is_name)).then_some((vault, key, version))
}

/// Returns the vault's parent domain, which differs between clouds, and between Key Vault and Managed HSM.
fn token_audience(authority: &str) -> String {
    let mut parents = authority
        .match_indices('.')
        .filter_map(|(at, _)| authority.get(at + 1..));
    let domain =
        parents.find(|parent| parent.starts_with("vault.") || parent.starts_with("managedhsm."));
    format!("https://{}", domain.unwrap_or("vault.azure.net"))
}

/// A client for one key.
#[derive(Debug)]
pub struct AzureKey {
    api: JsonApi,
    name: String,
    key: String,
    /// `None` follows the current version.
    version: Option<String>,
}

impl AzureKey {
    /// `bad_parameter` is the error kind to report if the service rejects the request's content.
    fn classify(&self, error: &CloudError, bad_parameter: ErrorKind) -> KeyServiceError {
        const UNUSABLE: [&str; 3] = ["disabled key", "expired key", "not yet valid"];
        self.cloud_error(error, |status, code, message| match (status, code) {
            (_, "KeyDisabled") => ErrorKind::KeyDisabled,
            (403, _) if UNUSABLE.iter().any(|text| message.contains(text)) => {
                ErrorKind::KeyDisabled
            }
            (_, "KeyOperationForbidden") => ErrorKind::WrongKeyType,
            (403, _) => ErrorKind::PermissionDenied,
            (404, "KeyNotFound") => ErrorKind::KeyNotFound,
            (400, _) => bad_parameter,
            _ => ErrorKind::InvalidResponse,
        })
    }

    /// Returns the identifier and the JWK of the configured or current version.
    async fn fetch(&self) -> Result<(String, Value), KeyServiceError> {
        let version = self.version.as_ref().map(|version| format!("/{version}"));
        let path = format!(
            "/keys/{}{}?api-version={API_VERSION}",
            self.key,
            version.unwrap_or_default()
        );
        let bundle = self.api.get(&path).await;
        let bundle: Value =
            bundle.map_err(|error| self.classify(&error, ErrorKind::InvalidResponse))?;
        if bundle["attributes"]["enabled"] == false {
            return Err(self.error(ErrorKind::KeyDisabled, "its attribute `enabled` is false"));
        }
        let id = bundle["key"]["kid"].as_str().unwrap_or_default();
        self.version_of(id, ErrorKind::InvalidResponse)?;
        Ok((id.to_owned(), bundle["key"].clone()))
    }

    fn version_of<'a>(
        &self,
        id: &'a str,
        otherwise: ErrorKind,
    ) -> Result<&'a str, KeyServiceError> {
        let version = parse_key_id(id).and_then(|(_, _, version)| version);
        version
            .ok_or_else(|| self.error(otherwise, format!("{id:?} does not identify a key version")))
    }

    /// Runs an operation with the version in the key identifier `id`.
    async fn operate(
        &self,
        id: &str,
        operation: &str,
        algorithm: &str,
        value: &[u8],
        bad_parameter: ErrorKind,
    ) -> Result<Vec<u8>, KeyServiceError> {
        let version = self.version_of(id, ErrorKind::KeyChanged)?;
        let path = format!(
            "/keys/{}/{version}/{operation}?api-version={API_VERSION}",
            self.key
        );
        let body = json!({ "alg": algorithm, "value": URL_SAFE_NO_PAD.encode(value) });
        let response: Value = match self.api.post(&path, &body).await {
            Ok(response) => response,
            Err(error) => {
                let error = self.classify(&error, bad_parameter);
                // If the key exists but lacks this version, it is a different key or was purged and recreated.
                if error.kind == ErrorKind::KeyNotFound && self.fetch().await.is_ok() {
                    return Err(
                        self.error(ErrorKind::KeyChanged, format!("it lacks the version {id}"))
                    );
                }
                return Err(error);
            }
        };
        let result = response["value"]
            .as_str()
            .and_then(|text| URL_SAFE_NO_PAD.decode(text.trim_end_matches('=')).ok());
        result.ok_or_else(|| self.error(ErrorKind::InvalidResponse, "it has no value"))
    }

    /// Fails unless the key permits these operations, so that health checks detect the problem before a real call does.
    fn require_operations(&self, jwk: &Value, operations: &[&str]) -> Result<(), KeyServiceError> {
        let permitted = jwk["key_ops"].as_array().map_or(&[][..], Vec::as_slice);
        match operations
            .iter()
            .find(|name| !permitted.iter().any(|one| one == **name))
        {
            Some(name) => Err(self.error(
                ErrorKind::WrongKeyType,
                format!("it does not permit {name}"),
            )),
            None => Ok(()),
        }
    }
}

/// Returns `EC` or `RSA`, regardless of whether the key is HSM-backed.
fn key_type(jwk: &Value) -> &str {
    jwk["kty"]
        .as_str()
        .unwrap_or_default()
        .trim_end_matches("-HSM")
}

fn spki(jwk: &Value) -> Option<Vec<u8>> {
    let mut public = json!({ "kty": key_type(jwk) });
    for member in ["crv", "x", "y", "n", "e"] {
        public[member] = jwk[member]
            .as_str()
            .map(|text| text.trim_end_matches('='))
            .into();
    }
    let public = JsonObject::parse(public.to_string().as_bytes()).ok()?;
    Jwk::from_object(&public).ok()?.to_spki().ok()
}

#[async_trait]
impl KeyService for AzureKey {
    fn name(&self) -> String {
        self.name.clone()
    }

    async fn wrap(
        &self,
        plaintext: &[u8],
        associated_data: &[u8],
    ) -> Result<Wrapped, KeyServiceError> {
        let (key_id, jwk) = self.fetch().await?;
        if key_type(&jwk) != "RSA" {
            return Err(self.error(ErrorKind::WrongKeyType, "a wrapping key must be RSA"));
        }
        self.require_operations(&jwk, &["wrapKey", "unwrapKey"])?;
        let bound = Zeroizing::new([&Sha256::digest(associated_data)[..], plaintext].concat());
        let wrapping = self.operate(
            &key_id,
            "wrapkey",
            WRAPPING_ALGORITHM,
            &bound,
            ErrorKind::WrongKeyType,
        );
        let ciphertext = wrapping.await?;
        Ok(Wrapped { key_id, ciphertext })
    }

    /// Uses the key version that wrapped the secret, so unwrapping still works after rotation.
    async fn unwrap(
        &self,
        wrapped: &Wrapped,
        associated_data: &[u8],
    ) -> Result<SecretBytes, KeyServiceError> {
        let (id, invalid) = (&wrapped.key_id, ErrorKind::InvalidCiphertext);
        let bound = self.operate(
            id,
            "unwrapkey",
            WRAPPING_ALGORITHM,
            &wrapped.ciphertext,
            invalid,
        );
        let bound = Zeroizing::new(bound.await?);
        let secret = bound.strip_prefix(&Sha256::digest(associated_data)[..]);
        let secret = secret
            .ok_or_else(|| self.error(invalid, "it was wrapped with other associated data"))?;
        Ok(SecretBytes::new(secret.to_vec()))
    }

    async fn public_key(&self) -> Result<PublicKey, KeyServiceError> {
        let (id, jwk) = self.fetch().await?;
        self.require_operations(&jwk, &["sign"])?;
        PublicKey::from_spki(&self.name, id, spki(&jwk).unwrap_or_default())
    }

    async fn sign_unverified(
        &self,
        key: &PublicKey,
        message: &[u8],
    ) -> Result<Vec<u8>, KeyServiceError> {
        let algorithm = match key.algorithm {
            SignatureAlgorithm::EcdsaP256Sha256 => "ES256",
            SignatureAlgorithm::EcdsaP384Sha384 => "ES384",
            SignatureAlgorithm::RsaPkcs1Sha256 => "RS256",
            SignatureAlgorithm::MlDsa65 => {
                return Err(self.error(ErrorKind::WrongKeyType, "ML-DSA is not supported"));
            }
        };
        let digest = key.algorithm.digest(message).unwrap_or_default();
        let signing = self.operate(
            &key.version,
            "sign",
            algorithm,
            &digest,
            ErrorKind::WrongKeyType,
        );
        let signature = signing.await?;
        if key.algorithm == SignatureAlgorithm::RsaPkcs1Sha256 {
            return Ok(signature);
        }
        ecdsa_der_from_fixed(&signature).ok_or_else(|| {
            self.error(
                ErrorKind::InvalidResponse,
                "the signature has the wrong length",
            )
        })
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests;
