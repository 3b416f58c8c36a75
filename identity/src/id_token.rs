//! ID tokens of OpenID Connect: what an identity provider says of somebody who signed in there.
//!
//! Responsible for: a provider's keys, and everything between the text of a token and the claims that may be believed.
//! Always holds: the algorithm is judged before anything else, and is one that needs a private key; what [`IdToken`] says
//! was signed by a key of the provider, for this client, and is not over.
//! Not here: fetching keys, and what somebody may do (`ca-server`).

use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use serde_json::{Map, Value};
use sha2::{Digest as _, Sha256};

use crate::clock::Timestamp;
use crate::jose::jwk::Jwk;
use crate::jose::{CompactJws, CompactJwsError, JwsAlgorithm, parse_numeric_date};
use crate::json::{JsonError, JsonNode, JsonObject};

/// The largest token that is looked at, in bytes: somebody may be in hundreds of groups.
pub const ID_TOKEN_BYTES_MAX: usize = 64 << 10;
/// The most that the provider's clock may differ from ours.
pub const ID_TOKEN_LEEWAY: Duration = Duration::from_secs(60);
/// The most keys of a provider that are kept.
const KEYS_MAX: usize = 64;

/// The claim `nonce` of a token that is for this key: whoever has only a copy of the token cannot use it.
#[must_use]
pub fn nonce_for_key(nonce: &[u8], spki: &[u8]) -> String {
    let hash = Sha256::new().chain_update(nonce).chain_update(spki);
    URL_SAFE_NO_PAD.encode(hash.finalize())
}

/// Who says to have made a token. Nothing is verified, so this only tells which keys to try.
#[must_use]
pub fn claimed_issuer(token: &str) -> Option<String> {
    let jws = CompactJws::parse(token).ok()?;
    let payload = (token.len() <= ID_TOKEN_BYTES_MAX)
        .then(|| jws.payload())?
        .ok()?;
    payload.text("iss").map(str::to_owned)
}

/// The keys by which a provider signs.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct ProviderKeys(Vec<ProviderKey>);

#[derive(Debug, Clone, PartialEq, Eq)]
struct ProviderKey {
    kid: Option<String>,
    /// The only algorithm that it is for, if the provider says so.
    algorithm: Option<JwsAlgorithm>,
    spki: Vec<u8>,
}

/// The document is not a JWK Set with a key that can verify.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ProviderKeysError {
    /// Not JSON, or not an object without duplicates.
    #[error("not a JWK Set")]
    Malformed(#[source] Box<dyn std::error::Error + Send + Sync>),
    /// No key can verify a signature.
    #[error("no key for signatures in the JWK Set")]
    Empty,
}

impl ProviderKeys {
    /// Reads a JWK Set. Keys of other kinds and uses are left out.
    ///
    /// # Errors
    /// When no key is left.
    pub fn parse(document: &[u8]) -> Result<Self, ProviderKeysError> {
        let malformed = |error: JsonError| ProviderKeysError::Malformed(Box::new(error));
        let document = JsonObject::parse(document).map_err(malformed)?;
        let Some(JsonNode::Array(keys)) = document.get("keys") else {
            return Err(ProviderKeysError::Empty);
        };
        let keys: Vec<_> = keys.iter().filter_map(ProviderKey::read).collect();
        if keys.is_empty() {
            return Err(ProviderKeysError::Empty);
        }
        Ok(Self(keys.into_iter().take(KEYS_MAX).collect()))
    }

    /// The keys that a token of this header may be signed by.
    fn candidates(&self, header: &Header) -> impl Iterator<Item = &ProviderKey> {
        let is_named = |key: &ProviderKey| header.kid.is_none() || key.kid == header.kid;
        let is_for = |only| only == header.algorithm;
        let keys = self.0.iter();
        keys.filter(move |key| is_named(key) && key.algorithm.is_none_or(is_for))
    }
}

impl ProviderKey {
    fn read(node: &JsonNode) -> Option<Self> {
        let JsonNode::Object(object) = node else {
            return None;
        };
        let is_for_signatures = matches!(object.text("use"), None | Some("sig"));
        if object.duplicate_member_name().is_some() || !is_for_signatures {
            return None;
        }
        let algorithm = match object.text("alg") {
            None => None,
            Some(name) => Some(JwsAlgorithm::from_name(name)?),
        };
        Some(Self {
            kid: object.text("kid").map(str::to_owned),
            algorithm,
            spki: Jwk::from_object(object).ok()?.to_spki().ok()?,
        })
    }
}

/// The issuer and the audience that a token must have.
#[derive(Debug, Clone, Copy)]
pub struct ExpectedClaims<'a> {
    /// The provider, letter by letter as in its own configuration document.
    pub issuer: &'a str,
    /// The client that asked for it.
    pub client_id: &'a str,
}

/// Claims of a provider that were found good.
#[derive(Debug, Clone, PartialEq)]
pub struct IdToken {
    /// What the provider calls the person; never given to another one.
    pub subject: String,
    /// The value that whoever asked for the token bound it to.
    pub nonce: Option<String>,
    /// When the provider made it.
    pub issued_at: Timestamp,
    /// From when on it is worthless.
    pub expires_at: Timestamp,
    claims: Map<String, Value>,
}

/// Why a token was refused.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum IdTokenError {
    /// The token is larger than 64 KiB.
    #[error("ID token has {length} bytes; at most 65536 are accepted")]
    TooLarge {
        /// In bytes.
        length: usize,
    },
    /// It is not a signed token.
    #[error("ID token is not a signed JWT")]
    Malformed(#[source] Box<dyn std::error::Error + Send + Sync>),
    /// `alg` is `none`, one with a shared secret, or unknown.
    #[error("ID token is signed with {found:?}, not with one of RS, ES or PS with 256, 384 or 512")]
    UnsupportedAlgorithm {
        /// Algorithm that the token names.
        found: String,
    },
    /// The token is of another kind, or demands an extension.
    #[error("token is not an ID token: its header says {found}")]
    WrongTokenType {
        /// What is wrong with it.
        found: String,
    },
    /// The provider has no such key, as far as is known.
    #[error("ID token is signed by the key {kid:?}, which the provider does not publish")]
    UnknownKey {
        /// The key that it names.
        kid: String,
    },
    /// The signature is not the provider's.
    #[error("ID token's signature does not verify, so it was altered or forged")]
    InvalidSignature,
    /// A claim that must be there is missing, or of the wrong type.
    #[error("claim {claim:?} of the ID token is missing or malformed")]
    InvalidClaim {
        /// Name of the claim, such as `aud`.
        claim: &'static str,
    },
    /// Another provider made it.
    #[error("ID token is from the issuer {found:?}, not from {expected:?}")]
    IssuerMismatch {
        /// The issuer that it names.
        found: String,
        /// Issuer that the token should name.
        expected: String,
    },
    /// It was made for another client.
    #[error("ID token is for another client than {expected:?}")]
    ClientIdMismatch {
        /// The client that it should be for.
        expected: String,
    },
    /// It was made for another service.
    #[error("ID token is for {found}, not for the audience {expected:?} alone")]
    AudienceMismatch {
        /// The audiences that it names.
        found: String,
        /// The only one that it should name.
        expected: String,
    },
    /// It has expired.
    #[error("ID token expired at {at}; it is {now} here")]
    Expired {
        /// Its `exp`.
        at: Timestamp,
        /// Time on this machine.
        now: Timestamp,
    },
    /// Its time has not come.
    #[error("ID token was issued at {at}, and it is only {now} here: one of the clocks is wrong")]
    NotYetValid {
        /// When it was made.
        at: Timestamp,
        /// Time on this machine.
        now: Timestamp,
    },
}

impl From<CompactJwsError> for IdTokenError {
    fn from(error: CompactJwsError) -> Self {
        Self::Malformed(Box::new(error))
    }
}

impl From<JsonError> for IdTokenError {
    fn from(error: JsonError) -> Self {
        Self::Malformed(Box::new(error))
    }
}

impl IdToken {
    /// Verifies a token with the provider's keys.
    ///
    /// # Errors
    /// The first rule that it breaks; newer keys may help against [`IdTokenError::UnknownKey`], and against
    /// [`IdTokenError::InvalidSignature`] if the provider gave another key the same name.
    pub fn verify(
        token: &str,
        keys: &ProviderKeys,
        expected: ExpectedClaims<'_>,
        now: Timestamp,
    ) -> Result<Self, IdTokenError> {
        Self::verify_for(token, keys, now, |payload| check_parties(payload, expected))
    }

    /// Verifies a token that was made for a program, such as a CI job: it names this audience and no other, so nobody who got
    /// it for himself can use it here.
    ///
    /// # Errors
    /// As [`Self::verify`].
    pub fn verify_machine_token(
        token: &str,
        keys: &ProviderKeys,
        issuer: &str,
        audience: &str,
        now: Timestamp,
    ) -> Result<Self, IdTokenError> {
        Self::verify_for(token, keys, now, |payload| {
            check_issuer(payload, issuer)?;
            let found = audiences(payload)?;
            if found == [audience] {
                return Ok(());
            }
            let found: Vec<_> = found.into_iter().take(4).map(shown).collect();
            Err(IdTokenError::AudienceMismatch {
                found: format!("{found:?}"),
                expected: audience.to_owned(),
            })
        })
    }

    fn verify_for(
        token: &str,
        keys: &ProviderKeys,
        now: Timestamp,
        check_parties: impl FnOnce(&JsonObject) -> Result<(), IdTokenError>,
    ) -> Result<Self, IdTokenError> {
        let length = token.len();
        if length > ID_TOKEN_BYTES_MAX {
            return Err(IdTokenError::TooLarge { length });
        }
        let jws = CompactJws::parse(token)?;
        let header = Header::read(&jws.header()?)?;
        let (message, signature) = (jws.signing_input(), jws.signature()?);
        let mut candidates = keys.candidates(&header).peekable();
        if candidates.peek().is_none() {
            let kid = header.kid.clone().unwrap_or_default();
            return Err(IdTokenError::UnknownKey { kid });
        }
        let verifies = |key: &ProviderKey| header.algorithm.verify(&key.spki, message, &signature);
        if !candidates.any(|key| verifies(key).is_ok()) {
            return Err(IdTokenError::InvalidSignature);
        }
        let payload = jws.payload()?;
        check_parties(&payload)?;
        let (issued_at, expires_at) = check_dates(&payload, now)?;
        let subject = payload.text("sub").filter(|subject| !subject.is_empty());
        let subject = subject.ok_or(IdTokenError::InvalidClaim { claim: "sub" })?;
        Ok(Self {
            subject: subject.to_owned(),
            nonce: payload.text("nonce").map(str::to_owned),
            issued_at,
            expires_at,
            claims: payload.into_map()?,
        })
    }

    /// A claim that is text.
    #[must_use]
    pub fn string_claim(&self, claim: &str) -> Option<&str> {
        self.claims.get(claim)?.as_str()
    }

    /// When the person last showed the provider who they are, if it says that.
    #[must_use]
    pub fn authenticated_at(&self) -> Option<Timestamp> {
        let seconds = self.claims.get("auth_time")?.as_f64()?;
        #[expect(clippy::cast_possible_truncation, reason = "it saturates")]
        let millis = (seconds * 1_000.0) as i64;
        Some(Timestamp::from_unix_millis(millis))
    }

    /// A claim that is one text or several. What is not text in it is left out. It may stand below others, as
    /// `realm_access.roles` does.
    #[must_use]
    pub fn string_list_claim(&self, claim: &str) -> Vec<&str> {
        match find(&self.claims, claim) {
            Some(Value::String(one)) => vec![one],
            Some(Value::Array(several)) => several.iter().filter_map(Value::as_str).collect(),
            _ => Vec::new(),
        }
    }

    /// A claim that is one value or several, as text: numbers and truth values too.
    #[must_use]
    pub fn claim_values_as_strings(&self, claim: &str) -> Vec<String> {
        let text = |value: &Value| match value {
            Value::String(text) => Some(text.clone()),
            Value::Number(number) => Some(number.to_string()),
            Value::Bool(value) => Some(value.to_string()),
            _ => None,
        };
        match find(&self.claims, claim) {
            Some(Value::Array(several)) => several.iter().filter_map(text).collect(),
            Some(one) => text(one).into_iter().collect(),
            None => Vec::new(),
        }
    }

    /// Whether the provider left a claim out because it was too long, and names another place for it
    /// (OpenID Connect Core section 5.6.2).
    #[must_use]
    pub fn is_distributed_claim(&self, claim: &str) -> bool {
        let names = self.claims.get("_claim_names").and_then(Value::as_object);
        names.is_some_and(|names| names.contains_key(claim))
    }
}

/// The claim of this name, or the one to which its parts lead. Names may contain dots themselves, as URLs do.
fn find<'a>(claims: &'a Map<String, Value>, name: &str) -> Option<&'a Value> {
    let below = |at| {
        let (first, rest) = name.split_at_checked(at)?;
        find(claims.get(first)?.as_object()?, rest.get(1..)?)
    };
    let mut dots = name.match_indices('.').map(|(at, _)| at);
    claims.get(name).or_else(|| dots.find_map(below))
}

struct Header {
    algorithm: JwsAlgorithm,
    kid: Option<String>,
}

impl Header {
    fn read(header: &JsonObject) -> Result<Self, IdTokenError> {
        let name = header.text("alg").unwrap_or_default();
        let algorithm = JwsAlgorithm::from_name(name)
            .ok_or_else(|| IdTokenError::UnsupportedAlgorithm { found: shown(name) })?;
        let found = match (header.get("typ"), header.get("crit")) {
            (_, Some(_)) => "crit".to_owned(),
            (None, None) => return Ok(Self::new(algorithm, header)),
            (Some(JsonNode::String(typ)), None) if typ.eq_ignore_ascii_case("JWT") => {
                return Ok(Self::new(algorithm, header));
            }
            (Some(JsonNode::String(typ)), None) => format!("typ {:?}", shown(typ)),
            (Some(_), None) => "a typ that is no text".to_owned(),
        };
        Err(IdTokenError::WrongTokenType { found })
    }

    fn new(algorithm: JwsAlgorithm, header: &JsonObject) -> Self {
        let kid = header.text("kid").map(str::to_owned);
        Self { algorithm, kid }
    }
}

/// As much of a text from outside as an error may repeat.
fn shown(text: &str) -> String {
    text.chars().take(64).collect()
}

/// Issuer, audience and authorized party (OpenID Connect Core section 3.1.3.7).
fn check_parties(payload: &JsonObject, expected: ExpectedClaims<'_>) -> Result<(), IdTokenError> {
    check_issuer(payload, expected.issuer)?;
    let audience = audiences(payload)?;
    let is_ours = |party: &str| party == expected.client_id;
    let is_for_us = audience.iter().any(|party| is_ours(party));
    // A token for several has to say who asked for it.
    let is_by_us = match payload.get("azp") {
        None => audience.len() == 1,
        Some(party) => party.text().is_some_and(is_ours),
    };
    if is_for_us && is_by_us {
        return Ok(());
    }
    Err(IdTokenError::ClientIdMismatch {
        expected: expected.client_id.to_owned(),
    })
}

fn check_issuer(payload: &JsonObject, expected: &str) -> Result<(), IdTokenError> {
    let issuer = payload.text("iss");
    let issuer = issuer.ok_or(IdTokenError::InvalidClaim { claim: "iss" })?;
    match issuer == expected {
        true => Ok(()),
        false => Err(IdTokenError::IssuerMismatch {
            found: shown(issuer),
            expected: expected.to_owned(),
        }),
    }
}

/// For whom the token is. One text is a list of one.
fn audiences(payload: &JsonObject) -> Result<Vec<&str>, IdTokenError> {
    let audiences = match payload.get("aud") {
        Some(JsonNode::String(one)) => Some(vec![one.as_str()]),
        Some(JsonNode::Array(several)) => several.iter().map(JsonNode::text).collect(),
        _ => None,
    };
    audiences.ok_or(IdTokenError::InvalidClaim { claim: "aud" })
}

/// Returns when the token was made, and when it ends.
fn check_dates(
    payload: &JsonObject,
    now: Timestamp,
) -> Result<(Timestamp, Timestamp), IdTokenError> {
    let needed = |claim| match parse_numeric_date(payload, claim) {
        Ok(Some(at)) => Ok(at),
        _ => Err(IdTokenError::InvalidClaim { claim }),
    };
    let (issued_at, expires_at) = (needed("iat")?, needed("exp")?);
    if now >= expires_at.saturating_add(ID_TOKEN_LEEWAY) {
        return Err(IdTokenError::Expired {
            at: expires_at,
            now,
        });
    }
    let not_before = parse_numeric_date(payload, "nbf")
        .map_err(|_| IdTokenError::InvalidClaim { claim: "nbf" })?;
    let begins = not_before.map_or(issued_at, |at| at.max(issued_at));
    if now.saturating_add(ID_TOKEN_LEEWAY) < begins {
        return Err(IdTokenError::NotYetValid { at: begins, now });
    }
    Ok((issued_at, expires_at))
}

#[cfg(test)]
mod tests;
