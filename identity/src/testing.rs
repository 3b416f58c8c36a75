//! What the crate offers to tests, its own and others'.
//!
//! Responsible for: tokens of an identity provider, and signatures of a security key. (`ManualClock` and `SeededEntropy` stand beside what they fake.)
//! Not here: anything that production code calls.
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::indexing_slicing,
    reason = "tests fail by panicking"
)]

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use sha2::{Digest as _, Sha256};

use crate::jose::jwk::Jwk;
use crate::jose::{attach_signature, encode_signing_input};
use crate::key_manager::{KeyAlgorithm, SigningKey};
use crate::webauthn::{ApprovalPageOrigin, Assertion};

/// A security key, with the browser that asks it.
#[derive(Debug, Clone)]
pub struct SoftwareAuthenticator {
    key: std::sync::Arc<SigningKey>,
    /// Where the browser is.
    page: ApprovalPageOrigin,
    /// For which host the browser asks.
    pub host: String,
    /// Whether somebody has given the PIN.
    pub knows_user: bool,
    /// Whether the page is a part of another one.
    pub is_framed: bool,
}

/// What a [`SoftwareAuthenticator`] has signed.
#[derive(Debug, Clone)]
pub struct SignedAssertion {
    /// The authenticator's part.
    pub authenticator_data: Vec<u8>,
    /// The browser's part.
    pub client_data: Vec<u8>,
    /// r and s.
    pub signature: Vec<u8>,
}

impl SignedAssertion {
    /// The same, to be verified.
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
    /// One with a new key, in a browser on this page.
    ///
    /// # Panics
    /// If the cryptographic library makes no key.
    #[must_use]
    pub fn new(page: ApprovalPageOrigin) -> Self {
        Self {
            key: SigningKey::generate(KeyAlgorithm::EcP256)
                .expect("a key")
                .into(),
            host: page.host().to_owned(),
            page,
            knows_user: true,
            is_framed: false,
        }
    }

    /// The public key, as browsers give it to the page.
    #[must_use]
    pub fn public_key(&self) -> &[u8] {
        self.key.spki_der()
    }

    /// Signs a challenge.
    ///
    /// # Panics
    /// If the cryptographic library does not sign.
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

/// Signs tokens as an identity provider does, good ones and others.
#[derive(Debug)]
pub struct TokenSigner {
    kid: String,
    key: SigningKey,
}

impl TokenSigner {
    /// A signer with a new P-256 key of this name.
    ///
    /// # Panics
    /// If the cryptographic library makes no key.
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

    /// A token with these claims.
    #[must_use]
    pub fn sign(&self, claims: &serde_json::Value) -> String {
        let header = serde_json::json!({ "alg": "ES256", "kid": self.kid, "typ": "JWT" });
        self.sign_with(&header, claims)
    }

    /// The same header and claims with another signature.
    ///
    /// # Panics
    /// If the key does not sign.
    #[must_use]
    pub fn sign_again(&self, signed: &str) -> String {
        let signature = self.key.sign_jws(signed.as_bytes()).expect("a signature");
        attach_signature(signed, &signature)
    }

    /// A token with this header, true or not.
    ///
    /// # Panics
    /// If the key does not sign.
    #[must_use]
    pub fn sign_with(&self, header: &serde_json::Value, claims: &serde_json::Value) -> String {
        let (header, claims) = (header.to_string(), claims.to_string());
        let input = encode_signing_input(header.as_bytes(), claims.as_bytes());
        let signature = self.key.sign_jws(input.as_bytes()).expect("a signature");
        attach_signature(&input, &signature)
    }
}
