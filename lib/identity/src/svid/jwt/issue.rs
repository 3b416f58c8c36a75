//! Builds the signing input of a JWT-SVID.
//!
//! The header contains exactly `alg`, `kid` and `typ` (JWT-SVID section 2). `sub`, `aud`, `exp` and `iat` are always
//! present, and dates are whole seconds.

use serde::Serialize;
use serde_json::{Map, Value};
use sha2::{Digest as _, Sha256};

use super::Audience;
use crate::bundle::KID_BYTES_MAX;
use crate::clock::Timestamp;
use crate::entry::FixedClaims;
use crate::jose::{self, JwsAlgorithm};
use crate::spiffe_id::SpiffeId;

/// The claims of a JWT-SVID.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct JwtClaims {
    /// The subject.
    pub spiffe_id: SpiffeId,
    /// The intended recipients.
    pub audience: Audience,
    /// When the token is issued.
    pub issued_at: Timestamp,
    /// When the token expires.
    pub expires_at: Timestamp,
    /// A unique token ID, if the entry requests one.
    pub jti: Option<String>,
    /// The issuer URL, if the trust domain has one for OIDC.
    pub issuer: Option<String>,
    /// The workload that acts on the subject's behalf, if any (RFC 8693, section 4.1).
    pub actor: Option<SpiffeId>,
}

/// An error building a token.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum JwtIssueError {
    /// The subject is a trust domain, not a workload.
    #[error("SPIFFE ID {id} has no path; a token requires a workload ID")]
    SubjectWithoutPath {
        /// The rejected ID.
        id: SpiffeId,
    },
    /// After rounding to whole seconds, the token would be expired when issued.
    #[error("token expiry {expires_at} is not after its issue time {issued_at}")]
    AlreadyExpired {
        /// The requested issue time.
        issued_at: Timestamp,
        /// The requested expiry.
        expires_at: Timestamp,
    },
    /// The key ID is empty or too long.
    #[error("key ID is empty or longer than 1024 bytes")]
    InvalidKeyId,
}

/// The encoded header and claims that an authority signs.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct JwtSigningInput(String);

#[derive(Serialize)]
struct Header<'a> {
    alg: &'static str,
    kid: &'a str,
    typ: &'static str,
}

#[derive(Serialize)]
struct ActorClaim<'a> {
    sub: &'a str,
}

#[derive(Serialize)]
struct Payload<'a> {
    #[serde(skip_serializing_if = "Option::is_none")]
    act: Option<ActorClaim<'a>>,
    aud: &'a [String],
    exp: i64,
    iat: i64,
    #[serde(skip_serializing_if = "Option::is_none")]
    iss: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    jti: Option<&'a str>,
    sub: &'a str,
    #[serde(flatten)]
    fixed: Map<String, Value>,
}

/// Encodes the header and claims for signing with the key `kid`.
///
/// # Errors
/// If the claims or the key ID are invalid.
pub fn jwt_signing_input(
    claims: &JwtClaims,
    kid: &str,
    algorithm: JwsAlgorithm,
) -> Result<JwtSigningInput, JwtIssueError> {
    jwt_signing_input_with(claims, &FixedClaims::default(), kid, algorithm)
}

/// Like [`jwt_signing_input`], but adds the fixed claims of an entry.
///
/// # Errors
/// If the claims or the key ID are invalid.
#[expect(clippy::expect_used, reason = "the types above hold only JSON values")]
pub fn jwt_signing_input_with(
    claims: &JwtClaims,
    fixed: &FixedClaims,
    kid: &str,
    algorithm: JwsAlgorithm,
) -> Result<JwtSigningInput, JwtIssueError> {
    if !claims.spiffe_id.has_path() {
        return Err(JwtIssueError::SubjectWithoutPath {
            id: claims.spiffe_id.clone(),
        });
    }
    if !(1..=KID_BYTES_MAX).contains(&kid.len()) {
        return Err(JwtIssueError::InvalidKeyId);
    }
    let (iat, exp) = (claims.issued_at.unix_secs(), claims.expires_at.unix_secs());
    if exp <= iat {
        let (issued_at, expires_at) = (claims.issued_at, claims.expires_at);
        return Err(JwtIssueError::AlreadyExpired {
            issued_at,
            expires_at,
        });
    }
    let header = Header {
        alg: algorithm.name(),
        kid,
        typ: "JWT",
    };
    let actor = claims.actor.as_ref().map(SpiffeId::as_str);
    let payload = Payload {
        act: actor.map(|sub| ActorClaim { sub }),
        aud: claims.audience.values(),
        exp,
        iat,
        iss: claims.issuer.as_deref(),
        jti: claims.jti.as_deref(),
        sub: claims.spiffe_id.as_str(),
        fixed: fixed.to_map(),
    };
    let header = serde_json::to_vec(&header).expect("serializing strings to memory cannot fail");
    let payload = serde_json::to_vec(&payload).expect("serializing strings to memory cannot fail");
    Ok(JwtSigningInput(jose::encode_signing_input(
        &header, &payload,
    )))
}

impl JwtSigningInput {
    /// The bytes to sign.
    #[must_use]
    pub fn bytes(&self) -> &[u8] {
        self.0.as_bytes()
    }

    /// Returns the hash that the audit log records. [`svid_hash_of_token`] recomputes it from the signed token.
    #[must_use]
    pub fn svid_hash(&self) -> [u8; 32] {
        Sha256::digest(self.0.as_bytes()).into()
    }

    /// Appends the signature and returns the token. An ECDSA signature must be `r || s`, as JWS requires.
    #[must_use]
    pub fn into_signed_token(self, raw_signature: &[u8]) -> String {
        jose::attach_signature(&self.0, raw_signature)
    }
}

/// Recomputes the hash that was committed before `token` was signed: the SHA-256 of its signing input.
#[must_use]
pub fn svid_hash_of_token(token: &str) -> [u8; 32] {
    let signed = token.rsplit_once('.').map_or(token, |(signed, _)| signed);
    Sha256::digest(signed.as_bytes()).into()
}
