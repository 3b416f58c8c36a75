//! Reads and writes SPIFFE bundle documents and the plain JWK Sets of the Workload API.
//!
//! A bundle document is a JWK Set with two extra members. Unsupported keys are skipped and reported without affecting
//! the other keys (bundle specification section 4.1.3). Serialized documents always have a `keys` array, omit `kid` on
//! X.509 entries, and contain only members defined by the specification, with one exception: go-spiffe 2.8 and SPIRE
//! reject a document that has an ML-DSA key in `keys`, so [`Bundle::to_document`] lists ML-DSA roots in its own member.

use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde::Serialize;

use super::{Bundle, BundleCertificate, JwtAuthority, JwtAuthorityError};
use crate::jose::jwk::{Jwk, JwkError, JwkMembers};
use crate::json::{JsonError, JsonNode, JsonObject};
use crate::svid::x509::anchor::AnchorError;
use crate::trust_domain::TrustDomain;

/// Maximum size of a document, enough for a few thousand authorities.
pub const DOCUMENT_BYTES_MAX: usize = 4 << 20;
/// Maximum number of keys in a document. This is far more than any trust domain needs, but small enough that every key
/// can be validated.
pub const DOCUMENT_KEYS_MAX: usize = 4_096;
/// Longer refresh hints are clamped to this value.
pub const REFRESH_HINT_MAX: Duration = Duration::from_secs(365 * 86_400);
const X509_USE: &str = "x509-svid";
const JWT_USE: &str = "jwt-svid";
const WIT_USE: &str = "wit-svid";
/// The member that lists ML-DSA roots as base64 certificates.
const ML_DSA_ROOTS_MEMBER: &str = "mintmark_ml_dsa_roots";

/// An error that invalidates the whole document.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum DocumentError {
    /// The document is larger than 4 MiB.
    #[error("document has {length} bytes; at most 4194304 are read")]
    TooLarge {
        /// In bytes.
        length: usize,
    },
    /// The bytes are not one JSON object.
    #[error("document is not a JSON object")]
    Json(#[source] Box<dyn std::error::Error + Send + Sync>),
    /// The top-level object has a duplicate member.
    #[error("member {name:?} occurs twice")]
    DuplicateMember {
        /// The duplicated name.
        name: String,
    },
    /// `keys` is missing or not an array.
    #[error("member \"keys\" is missing or not an array")]
    MissingKeysArray,
    /// There are more than 4096 keys.
    #[error("document has {count} keys; at most 4096 are read")]
    TooManyKeys {
        /// The number of keys.
        count: usize,
    },
    /// `spiffe_sequence` is not an unsigned 64-bit integer.
    #[error("member \"spiffe_sequence\" is not an unsigned 64-bit integer")]
    InvalidSequenceNumber,
}

/// A key that was skipped during parsing.
#[derive(Debug, thiserror::Error)]
#[error("keys[{index}] of the bundle is unusable")]
pub struct SkippedKey {
    /// The key's zero-based index in `keys`, or its block index in a PEM file.
    pub index: usize,
    /// Why the key was skipped.
    #[source]
    pub reason: SkipReason,
}

/// The reason why a key was skipped.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum SkipReason {
    /// The entry is not a JSON object.
    #[error("entry is not an object")]
    NotAnObject,
    /// The entry has a duplicate member.
    #[error("member {name:?} occurs twice")]
    DuplicateMember {
        /// The duplicated name.
        name: String,
    },
    /// `use` is missing, not defined by any SVID specification, or not allowed in this document.
    #[error(
        "its \"use\" is missing or not a SPIFFE one that is allowed here, such as \"jwt-svid\""
    )]
    UnknownUse,
    /// The key is malformed or of an unknown type.
    #[error("key cannot be used")]
    InvalidKey(#[source] JwkError),
    /// The key or its `kid` cannot be used for tokens.
    #[error("key cannot verify tokens")]
    InvalidJwtAuthority(#[source] JwtAuthorityError),
    /// An earlier key with the same intended use has the same `kid`.
    #[error("kid {kid:?} is taken by an earlier key")]
    DuplicateKid {
        /// The duplicated key ID.
        kid: String,
    },
    /// `x5c` is missing, empty or not standard base64.
    #[error("x5c is missing, empty or not base64")]
    InvalidX5c,
    /// The certificate is not a valid trust anchor.
    #[error("certificate cannot be an anchor")]
    InvalidAnchor(#[source] AnchorError),
    /// The certificate's public key differs from the entry's.
    #[error("certificate is for another key")]
    CertificateKeyMismatch,
    /// A PEM file has a block that is not a certificate.
    #[error("it is a PEM block of type {label:?}, and only certificates are read from PEM")]
    NotACertificate {
        /// The label of the block.
        label: String,
    },
}

/// Which keys a JWK Set may hold.
#[derive(Clone, Copy, PartialEq, Eq)]
enum AllowedKeys {
    /// Keys for any use. Each must declare its `use`.
    AllUses,
    /// JWT keys only, so `use` is optional.
    JwtOnly,
}

impl Bundle {
    /// Parses a bundle document, skipping unsupported keys.
    ///
    /// # Errors
    /// Fails only if the document as a whole is invalid. If every key is skipped, the result is an empty bundle that
    /// cannot verify any SVID.
    pub fn from_document(
        trust_domain: &TrustDomain,
        document: &[u8],
    ) -> Result<(Self, Vec<SkippedKey>), DocumentError> {
        let object = parse_object(document)?;
        let mut bundle = Self::empty(trust_domain.clone());
        bundle.sequence = sequence(&object)?;
        bundle.refresh_hint = object.get("spiffe_refresh_hint").and_then(refresh_hint);
        let skipped = read_keys(&mut bundle, &object, AllowedKeys::AllUses)?;
        read_ml_dsa_roots(&mut bundle, &object);
        Ok((bundle, skipped))
    }

    /// Parses the plain JWK Set that the Workload API sends. `use` is optional, and keys with a use other than
    /// `jwt-svid` are skipped (decision A-10).
    ///
    /// # Errors
    /// If the document as a whole is invalid.
    pub fn from_workload_api_jwks(
        trust_domain: &TrustDomain,
        document: &[u8],
    ) -> Result<(Self, Vec<SkippedKey>), DocumentError> {
        let object = parse_object(document)?;
        let mut bundle = Self::empty(trust_domain.clone());
        let skipped = read_keys(&mut bundle, &object, AllowedKeys::JwtOnly)?;
        Ok((bundle, skipped))
    }

    /// Writes the bundle document, with any ML-DSA roots in a member that other implementations ignore.
    #[must_use]
    pub fn to_document(&self) -> Vec<u8> {
        to_json(&BundleDocumentJson::from(self))
    }

    /// Writes the bundle document without ML-DSA roots.
    #[must_use]
    pub fn to_classical_document(&self) -> Vec<u8> {
        to_json(&BundleDocumentJson::classical(self))
    }

    /// Writes the bundle document with ML-DSA roots as `AKP` keys, for consumers that have opted in.
    #[must_use]
    pub fn to_post_quantum_document(&self) -> Vec<u8> {
        let mut document = BundleDocumentJson::classical(self);
        document.keys.extend(self.post_quantum.iter().map(x509_jwk));
        to_json(&document)
    }

    /// Serializes the JWT keys as a plain JWK Set for the Workload API.
    #[must_use]
    pub fn jwks_for_workload_api(&self) -> Vec<u8> {
        let keys = self
            .jwt
            .iter()
            .map(|authority| jwt_jwk(JWT_USE, authority))
            .collect();
        to_json(&BundleDocumentJson {
            keys,
            spiffe_sequence: None,
            spiffe_refresh_hint: None,
            mintmark_ml_dsa_roots: Vec::new(),
        })
    }
}

pub(crate) fn parse_object(document: &[u8]) -> Result<JsonObject, DocumentError> {
    if document.len() > DOCUMENT_BYTES_MAX {
        return Err(DocumentError::TooLarge {
            length: document.len(),
        });
    }
    JsonObject::parse(document).map_err(|error| match error {
        JsonError::DuplicateMember { name } => DocumentError::DuplicateMember { name },
        other => DocumentError::Json(Box::new(other)),
    })
}

fn sequence(object: &JsonObject) -> Result<Option<u64>, DocumentError> {
    match object.get("spiffe_sequence") {
        None | Some(JsonNode::Null) => Ok(None),
        Some(JsonNode::Number(number)) => Ok(Some(
            number
                .as_u64()
                .ok_or(DocumentError::InvalidSequenceNumber)?,
        )),
        Some(_) => Err(DocumentError::InvalidSequenceNumber),
    }
}

/// Ignores a hint that is not a positive integer, because polling must continue at a nonzero interval.
fn refresh_hint(node: &JsonNode) -> Option<Duration> {
    let JsonNode::Number(number) = node else {
        return None;
    };
    let seconds = number.as_u64().filter(|seconds| *seconds > 0)?;
    Some(Duration::from_secs(seconds).min(REFRESH_HINT_MAX))
}

fn read_keys(
    bundle: &mut Bundle,
    object: &JsonObject,
    holds: AllowedKeys,
) -> Result<Vec<SkippedKey>, DocumentError> {
    let Some(JsonNode::Array(keys)) = object.get("keys") else {
        return Err(DocumentError::MissingKeysArray);
    };
    if keys.len() > DOCUMENT_KEYS_MAX {
        return Err(DocumentError::TooManyKeys { count: keys.len() });
    }
    let mut skipped = Vec::new();
    for (index, key) in keys.iter().enumerate() {
        if let Err(reason) = read_key(bundle, key, holds) {
            skipped.push(SkippedKey { index, reason });
        }
    }
    Ok(skipped)
}

fn read_key(bundle: &mut Bundle, key: &JsonNode, holds: AllowedKeys) -> Result<(), SkipReason> {
    let JsonNode::Object(key) = key else {
        return Err(SkipReason::NotAnObject);
    };
    if let Some(name) = key.duplicate_member_name() {
        return Err(SkipReason::DuplicateMember {
            name: name.to_owned(),
        });
    }
    let usage = match key.get("use") {
        None if holds == AllowedKeys::JwtOnly => JWT_USE,
        Some(JsonNode::String(usage)) => usage,
        _ => return Err(SkipReason::UnknownUse),
    };
    if holds == AllowedKeys::JwtOnly && usage != JWT_USE {
        return Err(SkipReason::UnknownUse);
    }
    match usage {
        X509_USE => add_unless_present(bundle, read_anchor(key)?),
        JWT_USE => {
            let authority = read_authority(key, &bundle.jwt)?;
            bundle.jwt.push(authority);
        }
        WIT_USE => {
            let authority = read_authority(key, &bundle.wit)?;
            bundle.wit.push(authority);
        }
        _ => return Err(SkipReason::UnknownUse),
    }
    Ok(())
}

fn add_unless_present(bundle: &mut Bundle, anchor: BundleCertificate) {
    if bundle.all_x509_authorities().all(|one| *one != anchor) {
        bundle.add_x509_authority(anchor);
    }
}

/// Ignores anything but ML-DSA-65 roots, so that all releases find the same classical roots in a document.
fn read_ml_dsa_roots(bundle: &mut Bundle, object: &JsonObject) {
    let Some(JsonNode::Array(roots)) = object.get(ML_DSA_ROOTS_MEMBER) else {
        return;
    };
    let parse =
        |root: &JsonNode| BundleCertificate::parse(&STANDARD.decode(root.text()?).ok()?).ok();
    let roots = roots.iter().take(DOCUMENT_KEYS_MAX).filter_map(parse);
    for root in roots.filter(BundleCertificate::is_post_quantum) {
        add_unless_present(bundle, root);
    }
}

/// Uses the first certificate and ignores the rest (X509-SVID section 6.2).
fn read_anchor(key: &JsonObject) -> Result<BundleCertificate, SkipReason> {
    let public_key = Jwk::from_anchor_object(key).map_err(SkipReason::InvalidKey)?;
    let Some(JsonNode::Array(certificates)) = key.get("x5c") else {
        return Err(SkipReason::InvalidX5c);
    };
    let Some(JsonNode::String(certificate)) = certificates.first() else {
        return Err(SkipReason::InvalidX5c);
    };
    let certificate = STANDARD
        .decode(certificate)
        .map_err(|_| SkipReason::InvalidX5c)?;
    let anchor = BundleCertificate::parse(&certificate).map_err(SkipReason::InvalidAnchor)?;
    if *anchor.public_key() != public_key {
        return Err(SkipReason::CertificateKeyMismatch);
    }
    Ok(anchor)
}

fn read_authority(key: &JsonObject, earlier: &[JwtAuthority]) -> Result<JwtAuthority, SkipReason> {
    let public_key = Jwk::from_object(key).map_err(SkipReason::InvalidKey)?;
    let spki = public_key.to_spki().map_err(SkipReason::InvalidKey)?;
    let kid = key.text("kid").unwrap_or_default();
    if earlier.iter().any(|authority| authority.kid() == kid) {
        return Err(SkipReason::DuplicateKid {
            kid: kid.to_owned(),
        });
    }
    JwtAuthority::parse(kid, &spki).map_err(SkipReason::InvalidJwtAuthority)
}

/// The serialized form of a document. Members are written in field order.
#[derive(Serialize)]
pub(crate) struct BundleDocumentJson {
    keys: Vec<JwkJson>,
    #[serde(skip_serializing_if = "Option::is_none")]
    spiffe_sequence: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    spiffe_refresh_hint: Option<u64>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    mintmark_ml_dsa_roots: Vec<String>,
}

#[derive(Serialize)]
struct JwkJson {
    #[serde(rename = "use")]
    usage: &'static str,
    #[serde(skip_serializing_if = "Option::is_none")]
    kid: Option<String>,
    #[serde(flatten)]
    key: JwkMembers,
    #[serde(skip_serializing_if = "Option::is_none")]
    x5c: Option<[String; 1]>,
}

impl From<&Bundle> for BundleDocumentJson {
    fn from(bundle: &Bundle) -> Self {
        let encode = |root: &BundleCertificate| STANDARD.encode(&root.certificate);
        Self {
            mintmark_ml_dsa_roots: bundle.post_quantum.iter().map(encode).collect(),
            ..Self::classical(bundle)
        }
    }
}

impl BundleDocumentJson {
    fn classical(bundle: &Bundle) -> Self {
        let x509 = bundle.x509.iter().map(x509_jwk);
        let jwt = bundle.jwt.iter().map(|key| jwt_jwk(JWT_USE, key));
        let wit = bundle.wit.iter().map(|key| jwt_jwk(WIT_USE, key));
        Self {
            keys: x509.chain(jwt).chain(wit).collect(),
            spiffe_sequence: bundle.sequence,
            // The hint is in whole seconds, and 0 would mean continuous polling.
            spiffe_refresh_hint: bundle.refresh_hint.map(|hint| hint.as_secs().max(1)),
            mintmark_ml_dsa_roots: Vec::new(),
        }
    }
}

fn x509_jwk(anchor: &BundleCertificate) -> JwkJson {
    JwkJson {
        usage: X509_USE,
        kid: None,
        key: anchor.public_key().members(),
        x5c: Some([STANDARD.encode(&anchor.certificate)]),
    }
}

fn jwt_jwk(usage: &'static str, authority: &JwtAuthority) -> JwkJson {
    let kid = Some(authority.kid().to_owned());
    JwkJson {
        usage,
        kid,
        key: authority.public_key().members(),
        x5c: None,
    }
}

#[expect(
    clippy::expect_used,
    reason = "the types above hold only strings and numbers"
)]
pub(crate) fn to_json(value: &impl Serialize) -> Vec<u8> {
    serde_json::to_vec(value).expect("serializing strings and numbers to memory cannot fail")
}
