//! The subset of JSON Web Signature that SPIFFE uses: the compact serialisation and the nine algorithms of JWT-SVID
//! section 2.1.
//!
//! An algorithm is used only with a key of the matching type, which prevents algorithm confusion. Parsing is strict.
//! Headers that reference or embed a key (`jku`, `jwk`, `x5u`, `x5c`) are ignored. Claims are handled in `svid::jwt`.

pub mod jwk;

use aws_lc_rs::signature::{self, UnparsedPublicKey, VerificationAlgorithm};
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;

use self::jwk::{Curve, Jwk};
use crate::clock::Timestamp;
use crate::json::{JsonError, JsonNode, JsonObject};

/// A signature algorithm of JWT-SVID section 2.1.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum JwsAlgorithm {
    /// RSASSA-PKCS1-v1_5 with SHA-256.
    Rs256,
    /// RSASSA-PKCS1-v1_5 with SHA-384.
    Rs384,
    /// RSASSA-PKCS1-v1_5 with SHA-512.
    Rs512,
    /// ECDSA on P-256 with SHA-256.
    Es256,
    /// ECDSA on P-384 with SHA-384.
    Es384,
    /// ECDSA on P-521 with SHA-512.
    Es512,
    /// RSASSA-PSS with SHA-256.
    Ps256,
    /// RSASSA-PSS with SHA-384.
    Ps384,
    /// RSASSA-PSS with SHA-512.
    Ps512,
}

/// An error verifying a JWS signature.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum JwsError {
    /// The key type does not match the algorithm.
    #[error("wrong key type for {}", .algorithm.name())]
    KeyMismatch {
        /// The requested algorithm.
        algorithm: JwsAlgorithm,
    },
    /// The signature does not verify.
    #[error("invalid signature")]
    InvalidSignature,
}

impl JwsAlgorithm {
    /// All algorithms, in the order of the specification.
    pub const ALL: [Self; 9] = [
        Self::Rs256,
        Self::Rs384,
        Self::Rs512,
        Self::Es256,
        Self::Es384,
        Self::Es512,
        Self::Ps256,
        Self::Ps384,
        Self::Ps512,
    ];

    /// Looks up an algorithm by its case-sensitive registered name.
    #[must_use]
    pub fn from_name(name: &str) -> Option<Self> {
        Self::ALL
            .into_iter()
            .find(|algorithm| algorithm.name() == name)
    }

    /// The registered name.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Rs256 => "RS256",
            Self::Rs384 => "RS384",
            Self::Rs512 => "RS512",
            Self::Es256 => "ES256",
            Self::Es384 => "ES384",
            Self::Es512 => "ES512",
            Self::Ps256 => "PS256",
            Self::Ps384 => "PS384",
            Self::Ps512 => "PS512",
        }
    }

    /// Returns the token signing algorithm for a key, which is determined by the curve for EC keys and is RS256 for
    /// RSA. Returns `None` for key types that JWT-SVID does not support, such as Ed25519.
    #[must_use]
    pub const fn for_key(key: &Jwk) -> Option<Self> {
        match key.curve() {
            Some(Curve::P256) => Some(Self::Es256),
            Some(Curve::P384) => Some(Self::Es384),
            Some(Curve::P521) => Some(Self::Es512),
            None if key.is_rsa() => Some(Self::Rs256),
            None => None,
        }
    }

    const fn curve(self) -> Option<Curve> {
        match self {
            Self::Es256 => Some(Curve::P256),
            Self::Es384 => Some(Curve::P384),
            Self::Es512 => Some(Curve::P521),
            _ => None,
        }
    }

    fn verifier(self) -> &'static dyn VerificationAlgorithm {
        match self {
            Self::Rs256 => &signature::RSA_PKCS1_2048_8192_SHA256,
            Self::Rs384 => &signature::RSA_PKCS1_2048_8192_SHA384,
            Self::Rs512 => &signature::RSA_PKCS1_2048_8192_SHA512,
            Self::Es256 => &signature::ECDSA_P256_SHA256_FIXED,
            Self::Es384 => &signature::ECDSA_P384_SHA384_FIXED,
            Self::Es512 => &signature::ECDSA_P521_SHA512_FIXED,
            Self::Ps256 => &signature::RSA_PSS_2048_8192_SHA256,
            Self::Ps384 => &signature::RSA_PSS_2048_8192_SHA384,
            Self::Ps512 => &signature::RSA_PSS_2048_8192_SHA512,
        }
    }

    /// Verifies a JWS signature (`r || s` for ECDSA) with the key in `spki`.
    ///
    /// # Errors
    /// Returns [`JwsError::KeyMismatch`] if the key type does not match the algorithm, or
    /// [`JwsError::InvalidSignature`] if the signature is invalid.
    pub fn verify(self, spki: &[u8], message: &[u8], signature: &[u8]) -> Result<(), JwsError> {
        let mismatch = JwsError::KeyMismatch { algorithm: self };
        let key = Jwk::from_spki(spki).map_err(|_| mismatch)?;
        let fits = match self.curve() {
            Some(curve) => key.curve() == Some(curve),
            None => key.is_rsa(),
        };
        if !fits {
            return Err(mismatch);
        }
        UnparsedPublicKey::new(self.verifier(), spki)
            .verify(message, signature)
            .map_err(|_| JwsError::InvalidSignature)
    }
}

/// The text is not a JWS in compact serialization.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the messages describe the variants")]
pub enum CompactJwsError {
    #[error("expected three base64url parts separated by dots")]
    NotThreeParts,
    #[error("{part} is not unpadded base64url")]
    Encoding { part: &'static str },
    #[error("{part} is not a JSON object, or has duplicate members")]
    Json {
        part: &'static str,
        #[source]
        source: JsonError,
    },
}

/// An unverified JWS, split into parts that are decoded on demand.
#[derive(Debug)]
pub struct CompactJws<'a> {
    signing_input: &'a str,
    header: &'a str,
    payload: &'a str,
    signature: &'a str,
}

impl<'a> CompactJws<'a> {
    /// Splits the text into its three parts.
    pub fn parse(text: &'a str) -> Result<Self, CompactJwsError> {
        let (signing_input, signature) = text
            .rsplit_once('.')
            .ok_or(CompactJwsError::NotThreeParts)?;
        let (header, payload) = signing_input
            .split_once('.')
            .ok_or(CompactJwsError::NotThreeParts)?;
        let parts = [header, payload, signature];
        if parts
            .iter()
            .any(|part| part.is_empty() || part.contains('.'))
        {
            return Err(CompactJwsError::NotThreeParts);
        }
        Ok(Self {
            signing_input,
            header,
            payload,
            signature,
        })
    }

    /// The bytes that the signature covers.
    pub const fn signing_input(&self) -> &'a [u8] {
        self.signing_input.as_bytes()
    }

    /// Decodes the protected header.
    pub fn header(&self) -> Result<JsonObject, CompactJwsError> {
        object("header", self.header)
    }

    /// Decodes the payload.
    pub fn payload(&self) -> Result<JsonObject, CompactJwsError> {
        object("payload", self.payload)
    }

    /// Decodes the signature.
    pub fn signature(&self) -> Result<Vec<u8>, CompactJwsError> {
        decode("signature", self.signature)
    }
}

/// Decodes canonical base64url, with no padding or trailing bits, so that a token has only one encoding.
fn decode(part: &'static str, text: &str) -> Result<Vec<u8>, CompactJwsError> {
    URL_SAFE_NO_PAD
        .decode(text)
        .map_err(|_| CompactJwsError::Encoding { part })
}

fn object(part: &'static str, text: &str) -> Result<JsonObject, CompactJwsError> {
    let bytes = decode(part, text)?;
    JsonObject::parse(&bytes).map_err(|source| CompactJwsError::Json { part, source })
}

/// The value of a claim is not a date.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct NumericDateError;

/// Parses a NumericDate (RFC 7519 section 2): a number of seconds with an optional fraction.
pub fn parse_numeric_date(
    payload: &JsonObject,
    claim: &str,
) -> Result<Option<Timestamp>, NumericDateError> {
    let number = match payload.get(claim) {
        None => return Ok(None),
        Some(JsonNode::Number(number)) => number,
        Some(_) => return Err(NumericDateError),
    };
    if let Some(seconds) = number.as_i64() {
        return Ok(Some(Timestamp::from_unix_secs(seconds)));
    }
    let seconds = number.as_f64().ok_or(NumericDateError)?;
    #[expect(
        clippy::cast_possible_truncation,
        reason = "a float cast saturates; that is wanted"
    )]
    let millis = (seconds * 1_000.0).floor() as i64;
    Ok(Some(Timestamp::from_unix_millis(millis)))
}

/// Joins a signing input and a raw signature into a compact JWS.
pub fn attach_signature(signing_input: &str, signature: &[u8]) -> String {
    format!("{signing_input}.{}", URL_SAFE_NO_PAD.encode(signature))
}

/// Encodes header and payload as the bytes to sign.
pub fn encode_signing_input(header: &[u8], payload: &[u8]) -> String {
    format!(
        "{}.{}",
        URL_SAFE_NO_PAD.encode(header),
        URL_SAFE_NO_PAD.encode(payload)
    )
}
