//! Verifies JWT-SVIDs.
//!
//! The algorithm is checked first (JWT-SVID section 4). The key is looked up only among the JWT keys of the subject's
//! trust domain, and everything in a [`VerifiedJwtSvid`] is covered by the signature. There is no replay protection: a
//! token may be presented more than once (JWT-SVID section 7.1).

use std::time::Duration;

use serde_json::{Map, Value};

use super::Audience;
use crate::bundle::{BundleSet, KID_BYTES_MAX};
use crate::clock::Timestamp;
use crate::jose::{self, CompactJws, CompactJwsError, JwsAlgorithm, JwsError};
use crate::json::{JsonError, JsonNode, JsonObject};
use crate::spiffe_id::{SpiffeId, SpiffeIdError};
use crate::trust_domain::TrustDomain;

/// Maximum size of a token in bytes.
pub const JWT_SVID_BYTES_MAX: usize = 64 << 10;
/// Maximum allowed clock skew (JWT-SVID appendix A: "a small leeway").
pub const JWT_LEEWAY_MAX: Duration = Duration::from_secs(60);

/// The claims of a token whose signature, audience and dates have been verified.
#[derive(Debug, Clone, PartialEq)]
#[non_exhaustive]
pub struct VerifiedJwtSvid {
    /// The authenticated identity.
    pub spiffe_id: SpiffeId,
    /// All claims, including those not defined by SPIFFE. Non-SPIFFE claims should be treated as data and not used for
    /// authentication.
    pub claims: Map<String, Value>,
    /// When the token expires.
    pub expires_at: Timestamp,
}

/// An error verifying a JWT-SVID.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum JwtSvidError {
    /// The token is larger than 64 KiB.
    #[error("token is {length} bytes long; the limit is 65536")]
    TooLarge {
        /// In bytes.
        length: usize,
    },
    /// The token is not a JWS in compact serialisation.
    #[error("token is not a JWT in compact serialisation")]
    Malformed(#[source] Box<dyn std::error::Error + Send + Sync>),
    /// `alg` is missing or not allowed.
    #[error("alg is missing or not one of RS, ES or PS with 256, 384 or 512")]
    UnsupportedAlgorithm,
    /// `typ` is present and neither `JWT` nor `JOSE`.
    #[error("typ is neither \"JWT\" nor \"JOSE\"")]
    InvalidTypeHeader,
    /// The header has `crit`, and we support no critical extensions.
    #[error("header requires an unsupported extension (crit)")]
    UnsupportedCriticalHeader,
    /// `kid` is missing, empty or too long.
    #[error("kid is missing, empty or longer than 1024 bytes")]
    InvalidKeyId,
    /// A required claim is missing, or a claim has the wrong type.
    #[error("claim {claim:?} is missing or malformed")]
    InvalidClaim {
        /// Name of the claim, such as `aud`.
        claim: &'static str,
    },
    /// `sub` is not a SPIFFE ID.
    #[error("claim \"sub\" is not a SPIFFE ID")]
    Subject(#[source] SpiffeIdError),
    /// `sub` is the ID of a trust domain.
    #[error("claim \"sub\" is a SPIFFE ID without a path")]
    SubjectWithoutPath,
    /// There is no bundle for the subject's trust domain.
    #[error("no bundle for trust domain {trust_domain}")]
    NoBundle {
        /// The trust domain of the token's subject.
        trust_domain: TrustDomain,
    },
    /// The bundle has no JWT key with this ID.
    #[error("trust domain {trust_domain} has no JWT key {kid:?}")]
    UnknownKey {
        /// The trust domain of the token's subject.
        trust_domain: TrustDomain,
        /// The token's key ID.
        kid: String,
    },
    /// The signature does not verify with that key.
    #[error("token signature is invalid for the key in its header")]
    Signature(#[source] JwsError),
    /// The token's audience does not include the verifier.
    #[error("token audience does not match")]
    AudienceMismatch,
    /// The token has expired.
    #[error("token expired at {at}")]
    Expired {
        /// Its `exp`.
        at: Timestamp,
    },
    /// The token is not valid yet.
    #[error("token is not valid before {at}")]
    NotYetValid {
        /// Its `nbf`.
        at: Timestamp,
    },
}

impl From<CompactJwsError> for JwtSvidError {
    fn from(error: CompactJwsError) -> Self {
        Self::Malformed(Box::new(error))
    }
}

impl From<JsonError> for JwtSvidError {
    fn from(error: JsonError) -> Self {
        Self::Malformed(Box::new(error))
    }
}

/// Verifies a token against `bundles`. Its audience must include one of `expected_audience`. `leeway` is the allowed
/// clock skew, capped at 60 s.
///
/// # Errors
/// Returns the first violation found. Any error means that the caller is not authenticated.
pub fn verify_jwt_svid(
    token: &str,
    expected_audience: &Audience,
    bundles: &BundleSet,
    now: Timestamp,
    leeway: Duration,
) -> Result<VerifiedJwtSvid, JwtSvidError> {
    let (jws, header) = Header::of(token)?;
    let payload = jws.payload()?;
    let spiffe_id = subject(&payload)?;

    let trust_domain = spiffe_id.trust_domain();
    let bundle = bundles
        .get(trust_domain)
        .ok_or_else(|| JwtSvidError::NoBundle {
            trust_domain: trust_domain.clone(),
        })?;
    let authority = bundle
        .jwt_authority(&header.kid)
        .ok_or_else(|| JwtSvidError::UnknownKey {
            trust_domain: trust_domain.clone(),
            kid: header.kid.clone(),
        })?;
    header
        .algorithm
        .verify(
            authority.public_key_spki(),
            jws.signing_input(),
            &jws.signature()?,
        )
        .map_err(JwtSvidError::Signature)?;

    let audience = audience(&payload)?;
    if !audience
        .iter()
        .any(|value| expected_audience.contains(value))
    {
        return Err(JwtSvidError::AudienceMismatch);
    }
    let expires_at = check_dates(&payload, now, leeway.min(JWT_LEEWAY_MAX))?;
    Ok(VerifiedJwtSvid {
        spiffe_id,
        claims: payload.into_map()?,
        expires_at,
    })
}

/// The contents of a token whose signature has not been verified. Intended for workloads that inspect their own tokens.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct UnverifiedJwtSvid {
    /// The claimed subject.
    pub spiffe_id: SpiffeId,
    /// The claimed audience.
    pub audience: Vec<String>,
    /// The claimed key ID.
    pub kid: String,
    /// The claimed issue time.
    pub issued_at: Option<Timestamp>,
    /// The claimed expiry.
    pub expires_at: Timestamp,
}

impl UnverifiedJwtSvid {
    /// Parses a token without verifying it. Never use the result for authentication.
    ///
    /// # Errors
    /// Fails if the token does not pass the checks that can be performed without a key or clock.
    pub fn parse(token: &str) -> Result<Self, JwtSvidError> {
        let (jws, header) = Header::of(token)?;
        jws.signature()?;
        let payload = jws.payload()?;
        let svid = Self {
            spiffe_id: subject(&payload)?,
            audience: audience(&payload)?.into_iter().map(str::to_owned).collect(),
            kid: header.kid,
            issued_at: date(&payload, "iat")?,
            expires_at: date(&payload, "exp")?
                .ok_or(JwtSvidError::InvalidClaim { claim: "exp" })?,
        };
        payload.into_map()?;
        Ok(svid)
    }
}

struct Header {
    algorithm: JwsAlgorithm,
    kid: String,
}

impl Header {
    /// Splits the token and validates its header, starting with the algorithm.
    fn of(token: &str) -> Result<(CompactJws<'_>, Self), JwtSvidError> {
        if token.len() > JWT_SVID_BYTES_MAX {
            return Err(JwtSvidError::TooLarge {
                length: token.len(),
            });
        }
        let jws = CompactJws::parse(token)?;
        let header = jws.header()?;
        let algorithm = header.text("alg").and_then(JwsAlgorithm::from_name);
        let algorithm = algorithm.ok_or(JwtSvidError::UnsupportedAlgorithm)?;
        match header.get("typ") {
            None => {}
            Some(JsonNode::String(typ)) if typ == "JWT" || typ == "JOSE" => {}
            Some(_) => return Err(JwtSvidError::InvalidTypeHeader),
        }
        // Unknown members are ignored unless they are marked critical (decision A-7).
        if header.get("crit").is_some() {
            return Err(JwtSvidError::UnsupportedCriticalHeader);
        }
        let kid = header
            .text("kid")
            .filter(|kid| (1..=KID_BYTES_MAX).contains(&kid.len()));
        let kid = kid.ok_or(JwtSvidError::InvalidKeyId)?.to_owned();
        header.into_map()?;
        Ok((jws, Self { algorithm, kid }))
    }
}

fn subject(payload: &JsonObject) -> Result<SpiffeId, JwtSvidError> {
    let subject = payload
        .text("sub")
        .ok_or(JwtSvidError::InvalidClaim { claim: "sub" })?;
    let id = SpiffeId::parse(subject).map_err(JwtSvidError::Subject)?;
    if id.has_path() {
        Ok(id)
    } else {
        Err(JwtSvidError::SubjectWithoutPath)
    }
}

/// Accepts a string or an array of strings (RFC 7519 section 4.1.3; decision A-8).
fn audience(payload: &JsonObject) -> Result<Vec<&str>, JwtSvidError> {
    let malformed = JwtSvidError::InvalidClaim { claim: "aud" };
    let values = match payload.get("aud") {
        Some(JsonNode::String(value)) => vec![value.as_str()],
        Some(JsonNode::Array(values)) => values
            .iter()
            .map(JsonNode::text)
            .collect::<Option<_>>()
            .ok_or(malformed)?,
        _ => return Err(malformed),
    };
    if values.iter().all(|value| value.is_empty()) {
        return Err(JwtSvidError::InvalidClaim { claim: "aud" });
    }
    Ok(values)
}

fn check_dates(
    payload: &JsonObject,
    now: Timestamp,
    leeway: Duration,
) -> Result<Timestamp, JwtSvidError> {
    let expires_at = date(payload, "exp")?.ok_or(JwtSvidError::InvalidClaim { claim: "exp" })?;
    if now >= expires_at.saturating_add(leeway) {
        return Err(JwtSvidError::Expired { at: expires_at });
    }
    let not_before = date(payload, "nbf")?;
    if let Some(at) = not_before.filter(|at| now.saturating_add(leeway) < *at) {
        return Err(JwtSvidError::NotYetValid { at });
    }
    date(payload, "iat")?;
    Ok(expires_at)
}

fn date(payload: &JsonObject, claim: &'static str) -> Result<Option<Timestamp>, JwtSvidError> {
    jose::parse_numeric_date(payload, claim).map_err(|_| JwtSvidError::InvalidClaim { claim })
}
