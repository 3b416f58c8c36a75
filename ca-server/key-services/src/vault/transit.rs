//! A key in the transit engine.

use std::collections::BTreeMap;
use std::num::NonZeroU32;
use std::path::PathBuf;

use async_trait::async_trait;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use mintmark_identity::secret::SecretBytes;
use rustls_pki_types::SubjectPublicKeyInfoDer;
use rustls_pki_types::pem::PemObject as _;
use serde::Deserialize;
use serde_json::{Value, json};
use zeroize::Zeroizing;

use super::{
    AppRoleConfig, CertLoginConfig, ConnectionConfig, KubernetesLoginConfig, VaultClient,
    checked_path,
};
use crate::key::ml_dsa_65_spki;
use crate::{
    CredentialLifetime, ErrorKind, KeyContext, KeyService, KeyServiceError, PublicKey,
    SignatureAlgorithm, Wrapped,
};

/// The settings of a transit key. See [`ConnectionConfig`] for the connection settings.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct TransitConfig {
    address: Option<String>,
    namespace: Option<String>,
    ca_file: Option<PathBuf>,
    client_cert_file: Option<PathBuf>,
    client_key_file: Option<PathBuf>,
    token_file: Option<PathBuf>,
    approle: Option<AppRoleConfig>,
    kubernetes: Option<KubernetesLoginConfig>,
    cert: Option<CertLoginConfig>,
    mount: Option<String>,
    key: String,
    key_version: Option<NonZeroU32>,
}

impl TransitConfig {
    /// Validates the settings without any I/O.
    ///
    /// # Errors
    /// [`ErrorKind::Misconfigured`].
    pub fn open(&self, context: &KeyContext) -> Result<TransitKey, KeyServiceError> {
        let invalid = |detail| KeyServiceError::new(ErrorKind::Misconfigured, "Vault key", detail);
        let mount = checked_path("mount", self.mount.as_deref().unwrap_or("transit"));
        let mount = mount.map_err(invalid)?;
        let key = checked_path("key", &self.key).map_err(invalid)?;
        if key.contains('/') {
            let detail = "`key` is a name without slashes; the engine's path belongs in `mount`";
            return Err(invalid(detail.to_owned()));
        }
        let connection = ConnectionConfig {
            address: self.address.clone(),
            namespace: self.namespace.clone(),
            ca_file: self.ca_file.clone(),
            client_cert_file: self.client_cert_file.clone(),
            client_key_file: self.client_key_file.clone(),
            token_file: self.token_file.clone(),
            approle: self.approle.clone(),
            kubernetes: self.kubernetes.clone(),
            cert: self.cert.clone(),
        };
        let subject = format!("Vault key {mount}/{key}");
        Ok(TransitKey {
            client: VaultClient::new(&subject, connection, &context.host, &context.environment)?,
            mount,
            key,
            version: self.key_version.map(NonZeroU32::get),
        })
    }
}

/// A client for one transit key.
#[derive(Debug)]
pub struct TransitKey {
    client: VaultClient,
    mount: String,
    key: String,
    version: Option<u32>,
}

/// The result of reading a transit key.
#[derive(Debug, Deserialize)]
pub struct KeyDescription {
    #[serde(rename = "type")]
    key_type: String,
    latest_version: u32,
    /// Maps each key version to its creation time (for symmetric keys) or to an object containing the public key.
    keys: BTreeMap<u32, Value>,
    #[serde(default)]
    min_encryption_version: u32,
    #[serde(default)]
    soft_deleted: bool,
}

impl KeyDescription {
    /// Returns the pinned or latest version and its entry, provided that the version can be used for encryption or
    /// signing.
    fn usable(&self, name: &str, pinned: Option<u32>) -> Result<(u32, &Value), KeyServiceError> {
        let version = pinned.unwrap_or(self.latest_version);
        let (kind, detail) = match self.keys.get(&version) {
            _ if self.soft_deleted => (ErrorKind::KeyDisabled, "it is soft-deleted".to_owned()),
            Some(entry) if version >= self.min_encryption_version => return Ok((version, entry)),
            _ if version > self.latest_version => (
                ErrorKind::KeyNotFound,
                format!("it has no version {version}"),
            ),
            _ => (
                ErrorKind::KeyDisabled,
                format!("version {version} is below its minimum version"),
            ),
        };
        Err(KeyServiceError::new(kind, name, detail))
    }

    /// Returns the public key of the pinned or latest version. `name` is used in error messages.
    ///
    /// # Errors
    /// If the version is missing or disabled, or the key is not a supported signing key.
    pub fn public_key(
        &self,
        name: &str,
        pinned: Option<u32>,
    ) -> Result<PublicKey, KeyServiceError> {
        let (version, entry) = self.usable(name, pinned)?;
        let text = entry.get("public_key").and_then(Value::as_str);
        let text = text.unwrap_or_default();
        let spki = match SubjectPublicKeyInfoDer::from_pem_slice(text.as_bytes()) {
            Ok(spki) => Some(spki.to_vec()),
            // ML-DSA keys are returned raw.
            Err(_) => ml_dsa_65_spki(&STANDARD.decode(text).unwrap_or_default()),
        };
        PublicKey::from_spki(name, version.to_string(), spki.unwrap_or_default()).map_err(|error| {
            let detail = format!("it is {}, but {}", self.key_type, error.detail);
            KeyServiceError::new(error.kind, name, detail)
        })
    }
}

#[derive(Deserialize)]
struct Encrypted {
    ciphertext: String,
}

#[derive(Deserialize)]
struct Decrypted {
    plaintext: String,
}

#[derive(Deserialize)]
struct Signed {
    signature: String,
}

impl TransitKey {
    fn path(&self, operation: &str) -> String {
        format!("{}/{operation}/{}", self.mount, self.key)
    }

    async fn describe(&self) -> Result<KeyDescription, KeyServiceError> {
        self.client.read(&self.path("keys")).await
    }

    /// Transit keys have no unique ID, but a recreated key can be recognized by its later creation time.
    fn key_id(&self, version: u32, created: &Value) -> String {
        format!("{}/{}:v{version}:{created}", self.mount, self.key)
    }

    /// Returns true if `key_id` does not match any version of the key.
    async fn is_replaced(&self, key_id: &str) -> bool {
        self.describe().await.is_ok_and(|description| {
            let mut versions = description.keys.iter();
            !versions.any(|(version, created)| self.key_id(*version, created) == key_id)
        })
    }

    fn decode(&self, text: &str) -> Result<Vec<u8>, KeyServiceError> {
        let invalid = |_| {
            self.client
                .error(ErrorKind::InvalidResponse, "invalid base64")
        };
        STANDARD.decode(text).map_err(invalid)
    }
}

#[async_trait]
impl KeyService for TransitKey {
    fn name(&self) -> String {
        self.client.name().to_owned()
    }

    async fn keep_alive(&self) -> Result<CredentialLifetime, KeyServiceError> {
        self.client.keep_alive().await
    }

    async fn allow_retry(&self) {
        self.client.allow_retry().await;
    }

    async fn check_sign_permission(&self) -> Result<(), KeyServiceError> {
        self.client
            .check_update_permission(&self.path("sign"))
            .await
    }

    async fn wrap(
        &self,
        plaintext: &[u8],
        associated_data: &[u8],
    ) -> Result<Wrapped, KeyServiceError> {
        // Check that the key exists first. Encrypting with a nonexistent key name would create the key if the token has
        // permission to do so.
        let description = self.describe().await?;
        let (version, created) = description.usable(self.client.name(), self.version)?;
        let body = json!({
            "plaintext": STANDARD.encode(plaintext),
            "associated_data": STANDARD.encode(associated_data),
            "key_version": version,
        });
        let Encrypted { ciphertext } = self.client.write(&self.path("encrypt"), &body).await?;
        Ok(Wrapped {
            key_id: self.key_id(version, created),
            ciphertext: ciphertext.into_bytes(),
        })
    }

    async fn unwrap(
        &self,
        wrapped: &Wrapped,
        associated_data: &[u8],
    ) -> Result<SecretBytes, KeyServiceError> {
        let body = json!({
            "ciphertext": String::from_utf8_lossy(&wrapped.ciphertext),
            "associated_data": STANDARD.encode(associated_data),
        });
        let error = match self.client.write(&self.path("decrypt"), &body).await {
            Ok(Decrypted { plaintext }) => {
                return self
                    .decode(&Zeroizing::new(plaintext))
                    .map(SecretBytes::new);
            }
            Err(error) => error,
        };
        if error.kind == ErrorKind::InvalidCiphertext && self.is_replaced(&wrapped.key_id).await {
            let detail = format!("the secret was wrapped by {}", wrapped.key_id);
            return Err(self.client.error(ErrorKind::KeyChanged, detail));
        }
        Err(error)
    }

    async fn public_key(&self) -> Result<PublicKey, KeyServiceError> {
        let description = self.describe().await?;
        description.public_key(self.client.name(), self.version)
    }

    async fn sign_unverified(
        &self,
        key: &PublicKey,
        message: &[u8],
    ) -> Result<Vec<u8>, KeyServiceError> {
        let version = key.version.parse::<u32>();
        let version = version.map_err(|error| self.client.error(ErrorKind::KeyChanged, error))?;
        let body = match key.algorithm.digest(message) {
            None => json!({ "key_version": version, "input": STANDARD.encode(message) }),
            Some(digest) => json!({
                "key_version": version,
                "input": STANDARD.encode(digest),
                "prehashed": true,
                "hash_algorithm": match key.algorithm {
                    SignatureAlgorithm::EcdsaP384Sha384 => "sha2-384",
                    _ => "sha2-256",
                },
                // The default for RSA is PSS. ECDSA ignores this.
                "signature_algorithm": "pkcs1v15",
            }),
        };
        let Signed { signature } = self.client.write(&self.path("sign"), &body).await?;
        // The format is `vault:vVERSION:BASE64`.
        self.decode(signature.rsplit(':').next().unwrap_or_default())
    }
}
