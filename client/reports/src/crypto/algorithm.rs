//! Describes algorithms in CycloneDX terms, and identifies the signature algorithm of a public key.

use std::borrow::Cow;

use mintmark_identity::entry::KeyType;
use mintmark_identity::jose::jwk::{Curve, Jwk};
use serde_json::{Value, json};
use x509_cert::der::Decode as _;
use x509_cert::der::asn1::UintRef;
use x509_cert::spki::{AlgorithmIdentifierRef, SubjectPublicKeyInfoRef};

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Algorithm {
    pub name: Cow<'static, str>,
    primitive: &'static str,
    /// The classical security level in bits, and the NIST post-quantum category (0 for none).
    levels: Option<(u32, u32)>,
    functions: &'static [&'static str],
}

const fn algorithm(
    name: &'static str,
    primitive: &'static str,
    levels: (u32, u32),
    functions: &'static [&'static str],
) -> Algorithm {
    Algorithm {
        name: Cow::Borrowed(name),
        primitive,
        levels: Some(levels),
        functions,
    }
}

const SIGN: &[&str] = &["keygen", "sign", "verify"];
const ENCRYPT: &[&str] = &["encrypt", "decrypt"];
const ENCAPSULATE: &[&str] = &["keygen", "encapsulate", "decapsulate"];
const DERIVE: &[&str] = &["keyderive"];

pub const ECDSA_P256: Algorithm = algorithm("ECDSA-P256-SHA256", "signature", (128, 0), SIGN);
pub const ED25519: Algorithm = algorithm("Ed25519", "signature", (128, 0), SIGN);
pub const ML_DSA_65: Algorithm = algorithm("ML-DSA-65", "signature", (192, 3), SIGN);
pub const X25519: Algorithm = algorithm("X25519", "key-agree", (128, 0), &["keygen", "keyderive"]);
pub const ML_KEM_768: Algorithm = algorithm("ML-KEM-768", "kem", (192, 3), ENCAPSULATE);
pub const AES_256_GCM: Algorithm = algorithm("AES-256-GCM", "ae", (256, 5), ENCRYPT);
pub const CHACHA20_POLY1305: Algorithm = algorithm("ChaCha20-Poly1305", "ae", (256, 5), ENCRYPT);
pub const HKDF_SHA256: Algorithm = algorithm("HKDF-SHA256", "kdf", (256, 5), DERIVE);
pub const HMAC_SHA256: Algorithm = algorithm("HMAC-SHA256", "mac", (256, 5), &["tag"]);
pub const SHA_256: Algorithm = algorithm("SHA-256", "hash", (128, 2), &["digest"]);
pub const SHA_384: Algorithm = algorithm("SHA-384", "hash", (192, 4), &["digest"]);
pub const ARGON2ID: Algorithm = algorithm("Argon2id", "kdf", (128, 1), DERIVE);
pub const SCRYPT: Algorithm = algorithm("scrypt", "kdf", (128, 1), DERIVE);
pub const UNKNOWN: Algorithm = Algorithm {
    name: Cow::Borrowed("unknown"),
    primitive: "unknown",
    levels: None,
    functions: &["unknown"],
};

/// The padding and hash algorithm used for signing.
#[derive(Debug, Clone, Copy)]
pub enum Scheme<'a> {
    /// The scheme that Mintmark uses for its own keys of the same type.
    Default,
    /// The DER `AlgorithmIdentifier` of a signature produced by the key.
    Identifier(&'a [u8]),
    Unknown,
}

impl Algorithm {
    pub fn of_key_type(key_type: KeyType) -> Self {
        match key_type {
            KeyType::EcP256 => ECDSA_P256,
            KeyType::EcP384 => algorithm("ECDSA-P384-SHA384", "signature", (192, 0), SIGN),
            KeyType::Rsa2048 => algorithm("RSA-2048", "signature", (112, 0), SIGN),
            KeyType::MlDsa65 => ML_DSA_65,
        }
    }

    /// Identifies the signature algorithm of a DER `SubjectPublicKeyInfo`.
    pub fn of_key(spki: &[u8], scheme: Scheme<'_>) -> Self {
        let Ok(jwk) = Jwk::from_spki(spki) else {
            return UNKNOWN;
        };
        // The security levels are taken from NIST SP 800-57 Part 1, table 2.
        let (key, default_scheme, level) = match jwk.curve() {
            Some(Curve::P256) => ("ECDSA-P256".to_owned(), "-SHA256", 128),
            Some(Curve::P384) => ("ECDSA-P384".to_owned(), "-SHA384", 192),
            Some(Curve::P521) => ("ECDSA-P521".to_owned(), "-SHA512", 256),
            None if jwk.is_rsa() => match rsa_bits(spki) {
                Some(bits @ ..3_072) => (format!("RSA-{bits}"), "-PKCS1-SHA256", 112),
                Some(bits @ 3_072..7_680) => (format!("RSA-{bits}"), "-PKCS1-SHA256", 128),
                Some(bits) => (format!("RSA-{bits}"), "-PKCS1-SHA256", 192),
                None => return UNKNOWN,
            },
            None => return ED25519,
        };
        let scheme = match scheme {
            Scheme::Default => default_scheme,
            Scheme::Identifier(der) => scheme_name(der),
            Scheme::Unknown => "",
        };
        // A signature is no stronger than the collision resistance of its hash.
        let level = match scheme.rsplit('-').next() {
            Some("SHA256") => level.min(128),
            Some("SHA384") => level.min(192),
            _ => level,
        };
        Self {
            name: format!("{key}{scheme}").into(),
            ..algorithm("", "signature", (level, 0), SIGN)
        }
    }

    pub fn reference(&self) -> String {
        format!("algorithm/{}", self.name)
    }

    /// Renders a CycloneDX component. `is_external` is set if the algorithm also runs outside Mintmark.
    pub fn to_component(&self, is_external: bool) -> Value {
        let mut properties = json!({
            "primitive": self.primitive,
            "executionEnvironment": if is_external { "unknown" } else { "software-plain-ram" },
            "cryptoFunctions": self.functions,
        });
        if let (Some(fields), Some((classical, quantum))) =
            (properties.as_object_mut(), self.levels)
        {
            fields.insert("classicalSecurityLevel".to_owned(), classical.into());
            fields.insert("nistQuantumSecurityLevel".to_owned(), quantum.into());
        }
        json!({
            "type": "cryptographic-asset",
            "bom-ref": self.reference(),
            "name": self.name,
            "cryptoProperties": {"assetType": "algorithm", "algorithmProperties": properties},
        })
    }
}

fn rsa_bits(spki: &[u8]) -> Option<usize> {
    let info = SubjectPublicKeyInfoRef::from_der(spki).ok()?;
    let integers = Vec::<UintRef<'_>>::from_der(info.subject_public_key.as_bytes()?).ok()?;
    let modulus = integers.first()?.as_bytes();
    let unused = usize::try_from(modulus.first()?.leading_zeros()).ok()?;
    modulus.len().checked_mul(8)?.checked_sub(unused)
}

/// Returns the suffix for a signature's `AlgorithmIdentifier`, or an empty string if the scheme is unknown.
fn scheme_name(der: &[u8]) -> &'static str {
    let oid = AlgorithmIdentifierRef::from_der(der).map(|one| one.oid.to_string());
    match oid.unwrap_or_default().as_str() {
        "1.2.840.10045.4.3.2" => "-SHA256",
        "1.2.840.10045.4.3.3" => "-SHA384",
        "1.2.840.10045.4.3.4" => "-SHA512",
        "1.2.840.113549.1.1.10" => "-PSS",
        "1.2.840.113549.1.1.11" => "-PKCS1-SHA256",
        "1.2.840.113549.1.1.12" => "-PKCS1-SHA384",
        "1.2.840.113549.1.1.13" => "-PKCS1-SHA512",
        _ => "",
    }
}
