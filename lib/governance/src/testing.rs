//! Test doubles for an identity provider and a security key. Not for production use.
//!
//! `ManualClock` and `SeededEntropy` are defined next to the traits that they implement.
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::indexing_slicing,
    reason = "tests fail by panicking"
)]

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use mintmark_identity::jose::jwk::Jwk;
use mintmark_identity::jose::{attach_signature, encode_signing_input};
use mintmark_identity::key_manager::{KeyAlgorithm, SigningKey};
use sha2::{Digest as _, Sha256};

use crate::webauthn::{ApprovalPageOrigin, Assertion};

/// A simulated WebAuthn security key and browser.
#[derive(Debug, Clone)]
pub struct SoftwareAuthenticator {
    key: std::sync::Arc<SigningKey>,
    /// The origin that the browser is on.
    page: ApprovalPageOrigin,
    /// The relying party ID that the browser requests.
    pub host: String,
    /// Whether user verification succeeded.
    pub knows_user: bool,
    /// Whether the page is embedded in a cross-origin frame.
    pub is_framed: bool,
}

/// An assertion signed by a [`SoftwareAuthenticator`].
#[derive(Debug, Clone)]
pub struct SignedAssertion {
    /// The authenticator data.
    pub authenticator_data: Vec<u8>,
    /// The client data JSON.
    pub client_data: Vec<u8>,
    /// The signature, as `r || s` for ES256.
    pub signature: Vec<u8>,
}

impl SignedAssertion {
    /// Borrows the assertion for verification.
    #[must_use]
    pub fn assertion(&self) -> Assertion<'_> {
        Assertion {
            authenticator_data: &self.authenticator_data,
            client_data: &self.client_data,
            signature: &self.signature,
        }
    }
}

impl SoftwareAuthenticator {
    /// Creates an authenticator with a new key, used from this origin.
    ///
    /// # Panics
    /// If key generation fails.
    #[must_use]
    pub fn new(page: ApprovalPageOrigin) -> Self {
        Self::with_algorithm(page, KeyAlgorithm::EcP256)
    }

    /// Like [`Self::new`], with a key of this type.
    ///
    /// # Panics
    /// If key generation fails.
    #[must_use]
    pub fn with_algorithm(page: ApprovalPageOrigin, algorithm: KeyAlgorithm) -> Self {
        Self {
            key: SigningKey::generate(algorithm).expect("a key").into(),
            host: page.host().to_owned(),
            page,
            knows_user: true,
            is_framed: false,
        }
    }

    /// Returns the public key in the form that browsers pass to the page.
    #[must_use]
    pub fn public_key(&self) -> &[u8] {
        self.key.spki_der()
    }

    /// Signs a challenge.
    ///
    /// # Panics
    /// If signing fails.
    #[must_use]
    pub fn sign(&self, challenge: &[u8; 32]) -> SignedAssertion {
        let client_data = serde_json::json!({
            "type": "webauthn.get",
            "challenge": URL_SAFE_NO_PAD.encode(challenge),
            "origin": self.page.as_str(),
            "crossOrigin": self.is_framed,
        });
        let client_data = client_data.to_string().into_bytes();
        let flags = if self.knows_user { 5 } else { 1 };
        let mut authenticator_data = Sha256::digest(&self.host).to_vec();
        authenticator_data.extend([flags, 0, 0, 0, 1]);
        let message = [&*authenticator_data, &Sha256::digest(&client_data)].concat();
        SignedAssertion {
            signature: self.key.sign_jws(&message).expect("a signature"),
            authenticator_data,
            client_data,
        }
    }
}

/// Signs valid and invalid tokens, in place of an identity provider.
#[derive(Debug)]
pub struct TokenSigner {
    kid: String,
    key: SigningKey,
}

impl TokenSigner {
    /// Creates a signer with a new P-256 key and this key ID.
    ///
    /// # Panics
    /// If key generation fails.
    #[must_use]
    pub fn new(kid: &str) -> Self {
        Self {
            kid: kid.to_owned(),
            key: SigningKey::generate(KeyAlgorithm::EcP256).expect("a key"),
        }
    }

    /// The JWK Set with this key alone.
    ///
    /// # Panics
    /// Never.
    #[must_use]
    pub fn key_set(&self) -> Vec<u8> {
        let key = Jwk::from_spki(self.key.spki_der()).expect("our key");
        let mut members = serde_json::to_value(key.members()).expect("text");
        members["kid"] = self.kid.as_str().into();
        members["use"] = "sig".into();
        serde_json::to_vec(&serde_json::json!({ "keys": [members] })).expect("text")
    }

    /// Signs a token with these claims.
    #[must_use]
    pub fn sign(&self, claims: &serde_json::Value) -> String {
        let header = serde_json::json!({ "alg": "ES256", "kid": self.kid, "typ": "JWT" });
        self.sign_with(&header, claims)
    }

    /// Signs an encoded header and claims again, which yields a different signature.
    ///
    /// # Panics
    /// If signing fails.
    #[must_use]
    pub fn sign_again(&self, signed: &str) -> String {
        let signature = self.key.sign_jws(signed.as_bytes()).expect("a signature");
        attach_signature(signed, &signature)
    }

    /// Signs a token with an arbitrary, possibly invalid header.
    ///
    /// # Panics
    /// If signing fails.
    #[must_use]
    pub fn sign_with(&self, header: &serde_json::Value, claims: &serde_json::Value) -> String {
        let (header, claims) = (header.to_string(), claims.to_string());
        let input = encode_signing_input(header.as_bytes(), claims.as_bytes());
        let signature = self.key.sign_jws(input.as_bytes()).expect("a signature");
        attach_signature(&input, &signature)
    }
}
