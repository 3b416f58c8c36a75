//! Keys of every kind that signs tokens, and tokens that no issuer would make.
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    reason = "tests"
)]

use std::sync::OnceLock;

use aws_lc_rs::encoding::{AsDer as _, PublicKeyX509Der};
use aws_lc_rs::rand::SystemRandom;
use aws_lc_rs::rsa::KeySize;
use aws_lc_rs::signature::{
    self, EcdsaKeyPair, EcdsaSigningAlgorithm, KeyPair as _, RsaEncoding, RsaKeyPair,
};
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use mintmark_identity::bundle::{Bundle, BundleSet, JwtAuthority};
use mintmark_identity::clock::Timestamp;
use mintmark_identity::jose::JwsAlgorithm;
use mintmark_identity::svid::jwt::Audience;
use mintmark_identity::trust_domain::TrustDomain;
use serde_json::{Value, json};

/// A key that signs.
pub enum Key {
    Ec(EcdsaKeyPair),
    Rsa(RsaKeyPair),
}

impl Key {
    pub fn ec(algorithm: &'static EcdsaSigningAlgorithm) -> Self {
        Self::Ec(EcdsaKeyPair::generate(algorithm).unwrap())
    }

    pub fn spki(&self) -> Vec<u8> {
        let der: PublicKeyX509Der<'_> = match self {
            Self::Ec(key) => key.public_key().as_der().unwrap(),
            Self::Rsa(key) => key.public_key().as_der().unwrap(),
        };
        der.as_ref().to_vec()
    }

    /// A raw JWS signature; for ECDSA the key's own algorithm is used whatever is asked for.
    pub fn sign(&self, algorithm: JwsAlgorithm, message: &[u8]) -> Vec<u8> {
        let random = SystemRandom::new();
        match self {
            Self::Ec(key) => key.sign(&random, message).unwrap().as_ref().to_vec(),
            Self::Rsa(key) => {
                let padding: &'static dyn RsaEncoding = match algorithm {
                    JwsAlgorithm::Rs384 => &signature::RSA_PKCS1_SHA384,
                    JwsAlgorithm::Rs512 => &signature::RSA_PKCS1_SHA512,
                    JwsAlgorithm::Ps256 => &signature::RSA_PSS_SHA256,
                    JwsAlgorithm::Ps384 => &signature::RSA_PSS_SHA384,
                    JwsAlgorithm::Ps512 => &signature::RSA_PSS_SHA512,
                    _ => &signature::RSA_PKCS1_SHA256,
                };
                let mut signed = vec![0; key.public_modulus_len()];
                key.sign(padding, &random, message, &mut signed).unwrap();
                signed
            }
        }
    }
}

pub fn p256() -> &'static Key {
    static KEY: OnceLock<Key> = OnceLock::new();
    KEY.get_or_init(|| Key::ec(&signature::ECDSA_P256_SHA256_FIXED_SIGNING))
}

pub fn other_p256() -> &'static Key {
    static KEY: OnceLock<Key> = OnceLock::new();
    KEY.get_or_init(|| Key::ec(&signature::ECDSA_P256_SHA256_FIXED_SIGNING))
}

pub fn p384() -> &'static Key {
    static KEY: OnceLock<Key> = OnceLock::new();
    KEY.get_or_init(|| Key::ec(&signature::ECDSA_P384_SHA384_FIXED_SIGNING))
}

pub fn p521() -> &'static Key {
    static KEY: OnceLock<Key> = OnceLock::new();
    KEY.get_or_init(|| Key::ec(&signature::ECDSA_P521_SHA512_FIXED_SIGNING))
}

pub fn rsa() -> &'static Key {
    static KEY: OnceLock<Key> = OnceLock::new();
    KEY.get_or_init(|| Key::Rsa(RsaKeyPair::generate(KeySize::Rsa2048).unwrap()))
}

/// The key that signs in each algorithm.
pub fn key_for(algorithm: JwsAlgorithm) -> &'static Key {
    match algorithm {
        JwsAlgorithm::Es256 => p256(),
        JwsAlgorithm::Es384 => p384(),
        JwsAlgorithm::Es512 => p521(),
        _ => rsa(),
    }
}

pub fn domain(name: &str) -> TrustDomain {
    TrustDomain::parse(name).unwrap()
}

pub fn audience(value: &str) -> Audience {
    Audience::new([value]).unwrap()
}

/// The moment at which the tests happen.
pub fn now() -> Timestamp {
    Timestamp::from_unix_secs(1_800_000_000)
}

/// A bundle of `example.org` with all keys, each under the name of its first algorithm.
pub fn bundles() -> BundleSet {
    let mut bundle = Bundle::empty(domain("example.org"));
    for (kid, key) in [
        ("ES256", p256()),
        ("ES384", p384()),
        ("ES512", p521()),
        ("RS256", rsa()),
    ] {
        bundle
            .jwt
            .push(JwtAuthority::parse(kid, &key.spki()).unwrap());
    }
    [bundle].into_iter().collect()
}

/// The header and the claims of a good token, to be spoiled.
pub fn header() -> Value {
    json!({"alg": "ES256", "kid": "ES256", "typ": "JWT"})
}

pub fn claims() -> Value {
    json!({
        "sub": "spiffe://example.org/w",
        "aud": ["a"],
        "iat": now().unix_secs(),
        "exp": now().unix_secs() + 300,
    })
}

/// `base` with `changes` laid over it; `null` removes a member.
pub fn with(mut base: Value, changes: &Value) -> Value {
    let members = base.as_object_mut().unwrap();
    for (name, value) in changes.as_object().unwrap() {
        if value.is_null() {
            members.remove(name);
        } else {
            members.insert(name.clone(), value.clone());
        }
    }
    base
}

/// Signs any header over any payload.
pub fn sign_raw(key: &Key, algorithm: JwsAlgorithm, header: &str, payload: &str) -> String {
    let input = format!(
        "{}.{}",
        URL_SAFE_NO_PAD.encode(header),
        URL_SAFE_NO_PAD.encode(payload)
    );
    let signature = URL_SAFE_NO_PAD.encode(key.sign(algorithm, input.as_bytes()));
    format!("{input}.{signature}")
}

/// A token by the P-256 key with changes to its header and its claims.
pub fn token(header_changes: &Value, claim_changes: &Value) -> String {
    let header = with(header(), header_changes).to_string();
    let claims = with(claims(), claim_changes).to_string();
    sign_raw(p256(), JwsAlgorithm::Es256, &header, &claims)
}
