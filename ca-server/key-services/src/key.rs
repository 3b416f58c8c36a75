//! The interface to keys that never leave their key service.

use std::fmt;

use async_trait::async_trait;
use aws_lc_rs::{digest, signature};
use der::asn1::{AnyRef, BitStringRef, UintRef};
use der::{Encode as _, Tag};
use mintmark_cloud::CloudError;
use mintmark_identity::key_manager::KeyAlgorithm;
use mintmark_identity::secret::SecretBytes;
use mintmark_identity::svid::x509::structure::PublicKeyParts;
use rustls_pki_types::alg_id;

use crate::{CredentialLifetime, ErrorKind, KeyServiceError};

/// A key in a key service. Wrapping keys support `wrap` and `unwrap`, and signing keys support the remaining methods.
///
/// Every call has a timeout and is not retried.
#[async_trait]
pub trait KeyService: Send + Sync + fmt::Debug {
    /// Returns the backend and key name for use in messages, such as `Vault key transit/mintmark`.
    fn name(&self) -> String;

    /// Renews credentials that expire when they are not used, and reports how long they last. Backends that obtain their
    /// credentials on demand have nothing to do.
    async fn keep_alive(&self) -> Result<CredentialLifetime, KeyServiceError> {
        Ok(CredentialLifetime::default())
    }

    /// Ends the pause after a rejected login, at an operator's request.
    async fn allow_retry(&self) {}

    /// Fails if the service reports that the credentials may not sign. Not all services can report that.
    async fn check_sign_permission(&self) -> Result<(), KeyServiceError> {
        Ok(())
    }

    /// Encrypts a secret of up to 64 bytes, bound to `associated_data`.
    async fn wrap(
        &self,
        plaintext: &[u8],
        associated_data: &[u8],
    ) -> Result<Wrapped, KeyServiceError>;

    /// Decrypts the result of [`Self::wrap`]. Fails unless `associated_data` is the same.
    async fn unwrap(
        &self,
        wrapped: &Wrapped,
        associated_data: &[u8],
    ) -> Result<SecretBytes, KeyServiceError>;

    /// Fetches the public key of the configured version, or of the current version if none is configured. Does not
    /// perform a signing operation.
    async fn public_key(&self) -> Result<PublicKey, KeyServiceError>;

    /// The backend-specific part of [`Self::sign`]. Signs with the exact version specified in `key`.
    async fn sign_unverified(
        &self,
        key: &PublicKey,
        message: &[u8],
    ) -> Result<Vec<u8>, KeyServiceError>;

    /// Signs a message (not a digest) and verifies the result. The signature is encoded as in X.509.
    async fn sign(&self, key: &PublicKey, message: &[u8]) -> Result<Vec<u8>, KeyServiceError> {
        let signature = self.sign_unverified(key, message).await?;
        if key.verifies(message, &signature) {
            return Ok(signature);
        }
        let detail = "its signature does not match the public key";
        Err(self.error(ErrorKind::KeyChanged, detail))
    }
}

/// Creates errors that name the key. These methods are generic, so they cannot be part of [`KeyService`].
pub(crate) trait KeyErrors: KeyService {
    fn error(&self, kind: ErrorKind, detail: impl fmt::Display) -> KeyServiceError {
        KeyServiceError::new(kind, self.name(), detail)
    }

    /// Converts a failed cloud API call. `classify` receives the HTTP status, code and message of a rejection.
    fn cloud_error(
        &self,
        error: &CloudError,
        classify: impl FnOnce(u16, &str, &str) -> ErrorKind,
    ) -> KeyServiceError {
        let kind = match error {
            CloudError::Unavailable(_) => ErrorKind::Unavailable,
            CloudError::Credentials(_) => ErrorKind::WrongCredentials,
            CloudError::Rejected {
                status,
                code,
                message,
                ..
            } => classify(*status, code, message),
        };
        self.error(kind, error)
    }
}

impl<K: KeyService + ?Sized> KeyErrors for K {}

/// An encrypted secret. Both fields must be stored.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Wrapped {
    /// The backend's identifier for the wrapping key, such as an ARN. Used to detect a reassigned alias.
    pub key_id: String,
    /// The ciphertext, in the backend's format.
    pub ciphertext: Vec<u8>,
}

/// The signature algorithm of a key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SignatureAlgorithm {
    /// ECDSA on P-256 with SHA-256.
    EcdsaP256Sha256,
    /// ECDSA on P-384 with SHA-384.
    EcdsaP384Sha384,
    /// RSA PKCS #1 v1.5 with SHA-256, for keys of 2048 to 8192 bits.
    RsaPkcs1Sha256,
    /// Pure ML-DSA-65 with an empty context.
    MlDsa65,
}

impl SignatureAlgorithm {
    /// Returns the digest that is signed, or `None` for ML-DSA, which signs the message itself.
    #[must_use]
    pub fn digest(self, message: &[u8]) -> Option<Vec<u8>> {
        let algorithm = match self {
            Self::EcdsaP256Sha256 | Self::RsaPkcs1Sha256 => &digest::SHA256,
            Self::EcdsaP384Sha384 => &digest::SHA384,
            Self::MlDsa65 => return None,
        };
        Some(digest::digest(algorithm, message).as_ref().to_vec())
    }
}

/// The public key of one version of a signing key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PublicKey {
    /// The backend's identifier of this version, such as an ARN or a number.
    pub version: String,
    /// The algorithm, which follows from the key type.
    pub algorithm: SignatureAlgorithm,
    /// The DER SubjectPublicKeyInfo.
    pub spki: Vec<u8>,
}

impl PublicKey {
    /// Determines the algorithm of a DER SubjectPublicKeyInfo. `name` is used in error messages.
    ///
    /// # Errors
    /// [`ErrorKind::WrongKeyType`] if the key is malformed or unsupported.
    pub fn from_spki(name: &str, version: String, spki: Vec<u8>) -> Result<Self, KeyServiceError> {
        let algorithm = match KeyAlgorithm::from_spki(&spki) {
            Some(KeyAlgorithm::EcP256) => SignatureAlgorithm::EcdsaP256Sha256,
            Some(KeyAlgorithm::EcP384) => SignatureAlgorithm::EcdsaP384Sha384,
            Some(KeyAlgorithm::MlDsa65) => SignatureAlgorithm::MlDsa65,
            // This parser accepts the sizes that verification accepts.
            _ if aws_lc_rs::rsa::PublicEncryptingKey::from_der(&spki).is_ok() => {
                SignatureAlgorithm::RsaPkcs1Sha256
            }
            _ => {
                let detail = "a signing key must be ECDSA P-256 or P-384, RSA with 2048 to 8192 bits, or ML-DSA-65";
                return Err(KeyServiceError::new(ErrorKind::WrongKeyType, name, detail));
            }
        };
        Ok(Self {
            version,
            algorithm,
            spki,
        })
    }

    /// Returns true if `signature` is this key's signature of `message`.
    #[must_use]
    pub fn verifies(&self, message: &[u8], signature: &[u8]) -> bool {
        let algorithm: &dyn signature::VerificationAlgorithm = match self.algorithm {
            SignatureAlgorithm::EcdsaP256Sha256 => &signature::ECDSA_P256_SHA256_ASN1,
            SignatureAlgorithm::EcdsaP384Sha384 => &signature::ECDSA_P384_SHA384_ASN1,
            SignatureAlgorithm::RsaPkcs1Sha256 => &signature::RSA_PKCS1_2048_8192_SHA256,
            SignatureAlgorithm::MlDsa65 => &signature::ML_DSA_65,
        };
        PublicKeyParts::parse(&self.spki).is_ok_and(|parts| {
            let key = signature::UnparsedPublicKey::new(algorithm, parts.key);
            key.verify(message, signature).is_ok()
        })
    }
}

/// Converts an ECDSA signature from `r || s`, as PKCS#11 and Azure return it, to DER.
#[must_use]
pub fn ecdsa_der_from_fixed(signature: &[u8]) -> Option<Vec<u8>> {
    if !matches!(signature.len(), 64 | 96) {
        return None;
    }
    let (r, s) = signature.split_at(signature.len() / 2);
    [UintRef::new(r).ok()?, UintRef::new(s).ok()?].to_der().ok()
}

/// Encodes a SubjectPublicKeyInfo from the contents of its algorithm identifier and the raw key.
pub(crate) fn encode_spki(algorithm: &[u8], key: &[u8]) -> Option<Vec<u8>> {
    let sequence = |contents: &[u8]| AnyRef::new(Tag::Sequence, contents).ok()?.to_der().ok();
    let key = BitStringRef::from_bytes(key).ok()?.to_der().ok()?;
    sequence(&[sequence(algorithm)?, key].concat())
}

/// Encodes a raw ML-DSA key. Returns `None` if its size indicates a different parameter set.
pub(crate) fn ml_dsa_65_spki(key: &[u8]) -> Option<Vec<u8>> {
    encode_spki(&alg_id::ML_DSA_65, key).filter(|_| key.len() == 1952)
}
