//! Verification of OpenID Connect ID tokens.
//!
//! The algorithm is checked first and must be asymmetric. An [`IdToken`] has been signed by one of the provider's keys,
//! was issued for this client, and has not expired. `ca-server` fetches the keys and authorizes the subject.

use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use mintmark_identity::clock::Timestamp;
use mintmark_identity::jose::jwk::Jwk;
use mintmark_identity::jose::{CompactJws, CompactJwsError, JwsAlgorithm, parse_numeric_date};
use mintmark_identity::json::{JsonError, JsonNode, JsonObject};
use serde_json::{Map, Value};
use sha2::{Digest as _, Sha256};

/// Maximum size of a token in bytes. It is generous because a user may be in hundreds of groups.
pub const ID_TOKEN_BYTES_MAX: usize = 64 << 10;
/// Maximum clock skew between the provider and this host.
pub const ID_TOKEN_LEEWAY: Duration = Duration::from_secs(60);
/// Maximum number of keys kept per provider.
const KEYS_MAX: usize = 64;
/// Maximum number of skipped keys that are described individually.
const SKIPPED_MAX: usize = 8;

/// Returns the `nonce` claim that binds a token to this key, so that a stolen token is useless on its own.
#[must_use]
pub fn nonce_for_key(nonce: &[u8], spki: &[u8]) -> String {
    let hash = Sha256::new().chain_update(nonce).chain_update(spki);
    URL_SAFE_NO_PAD.encode(hash.finalize())
}

/// Returns the token's unverified issuer. Use it only to choose which keys to try.
#[must_use]
pub fn claimed_issuer(token: &str) -> Option<String> {
    let jws = CompactJws::parse(token).ok()?;
    let payload = (token.len() <= ID_TOKEN_BYTES_MAX)
        .then(|| jws.payload())?
        .ok()?;
    payload.text("iss").map(str::to_owned)
}

/// A provider's signing keys.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct ProviderKeys {
    keys: Vec<ProviderKey>,
    skipped: Vec<String>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
struct ProviderKey {
    kid: Option<String>,
    /// The only algorithm allowed for this key, if the provider specifies one.
    algorithm: Option<JwsAlgorithm>,
    spki: Vec<u8>,
}

/// An error parsing a provider's JWK Set.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ProviderKeysError {
    /// The document is not a JSON object, or has duplicate members.
    #[error("not a JWK Set")]
    Malformed(#[source] Box<dyn std::error::Error + Send + Sync>),
    /// No key can verify a signature.
    #[error("no key for signatures in the JWK Set")]
    Empty,
    /// Every signing key was skipped.
    #[error("no usable key for signatures in the JWK Set: {}", .0.join("; "))]
    Unusable(Vec<String>),
}

impl ProviderKeys {
    /// Parses a JWK Set, skipping keys of unsupported types and uses.
    ///
    /// # Errors
    /// If the document is malformed or has no usable key.
    pub fn parse(document: &[u8]) -> Result<Self, ProviderKeysError> {
        let malformed = |error: JsonError| ProviderKeysError::Malformed(Box::new(error));
        let document = JsonObject::parse(document).map_err(malformed)?;
        let Some(JsonNode::Array(nodes)) = document.get("keys") else {
            return Err(ProviderKeysError::Empty);
        };
        let (mut keys, mut skipped) = (Vec::new(), Vec::new());
        for (index, node) in nodes.iter().enumerate() {
            match ProviderKey::read(node) {
                Ok(None) => {}
                Ok(Some(key)) if keys.len() < KEYS_MAX => keys.push(key),
                Ok(Some(_)) => {
                    skipped.push(format!("keys[{index}]: only {KEYS_MAX} keys are used"))
                }
                Err(why) => skipped.push(format!("keys[{index}]: {why}")),
            }
        }
        let more = skipped.len().saturating_sub(SKIPPED_MAX);
        skipped.truncate(SKIPPED_MAX);
        skipped.extend((more > 0).then(|| format!("and {more} more")));
        match (keys.is_empty(), skipped.is_empty()) {
            (true, true) => Err(ProviderKeysError::Empty),
            (true, false) => Err(ProviderKeysError::Unusable(skipped)),
            (false, _) => Ok(Self { keys, skipped }),
        }
    }

    /// Describes the signing keys that were skipped. Tokens signed with them are rejected.
    #[must_use]
    pub fn skipped(&self) -> &[String] {
        &self.skipped
    }

    /// Returns the keys that match the header's key ID and algorithm.
    fn candidates(&self, header: &Header) -> impl Iterator<Item = &ProviderKey> {
        let is_named = |key: &ProviderKey| header.kid.is_none() || key.kid == header.kid;
        let is_for = |only| only == header.algorithm;
        let keys = self.keys.iter();
        keys.filter(move |key| is_named(key) && key.algorithm.is_none_or(is_for))
    }
}

impl ProviderKey {
    /// Returns `None` for a key that is not meant for signatures, and the reason if a key is unusable.
    fn read(node: &JsonNode) -> Result<Option<Self>, String> {
        let JsonNode::Object(object) = node else {
            return Err("not a JSON object".to_owned());
        };
        if object.duplicate_member_name().is_some() {
            return Err("a member appears twice".to_owned());
        }
        if !matches!(object.text("use"), None | Some("sig")) {
            return Ok(None);
        }
        let algorithm = object.text("alg").map(|name| {
            let unsupported = || format!("unsupported algorithm {:?}", shown(name));
            JwsAlgorithm::from_name(name).ok_or_else(unsupported)
        });
        let algorithm = algorithm.transpose()?;
        let spki = Jwk::from_object(object).and_then(|key| key.to_spki());
        Ok(Some(Self {
            kid: object.text("kid").map(str::to_owned),
            algorithm,
            spki: spki.map_err(|error| error.to_string())?,
        }))
    }
}

/// The issuer and the audience that a token must have.
#[derive(Debug, Clone, Copy)]
pub struct ExpectedClaims<'a> {
    /// The issuer, exactly as in the provider's discovery document.
    pub issuer: &'a str,
    /// The client that requested the token.
    pub client_id: &'a str,
}

/// The verified claims of an ID token.
#[derive(Debug, Clone, PartialEq)]
pub struct IdToken {
    /// The provider's identifier for the user. It is never reassigned.
    pub subject: String,
    /// The value that the client bound the token to.
    pub nonce: Option<String>,
    /// When the token was issued.
    pub issued_at: Timestamp,
    /// When the token expires.
    pub expires_at: Timestamp,
    claims: Map<String, Value>,
}

/// An error verifying an ID token.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum IdTokenError {
    /// The token is larger than 64 KiB.
    #[error("ID token is {length} bytes long; the maximum is 65536")]
    TooLarge {
        /// In bytes.
        length: usize,
    },
    /// The input is not a signed token.
    #[error("ID token is not a signed JWT")]
    Malformed(#[source] Box<dyn std::error::Error + Send + Sync>),
    /// `alg` is `none`, symmetric or unknown.
    #[error(
        "ID token uses the unsupported algorithm {found:?}; expected RS, ES or PS with 256, 384 or 512"
    )]
    UnsupportedAlgorithm {
        /// The algorithm specified in the token.
        found: String,
    },
    /// The token has the wrong type, or requires a critical extension.
    #[error("token is not an ID token: its header has {found}")]
    WrongTokenType {
        /// The offending header.
        found: String,
    },
    /// None of the provider's known keys matches the token.
    #[error("ID token is signed with key {kid:?}, which is not in the provider's JWKS")]
    UnknownKey {
        /// The token's key ID.
        kid: String,
    },
    /// The signature does not verify with the provider's keys.
    #[error("ID token's signature does not verify, so it was altered or forged")]
    InvalidSignature,
    /// A required claim is missing or has the wrong type.
    #[error("claim {claim:?} of the ID token is missing or malformed")]
    InvalidClaim {
        /// Name of the claim, such as `aud`.
        claim: &'static str,
    },
    /// The token is from another issuer.
    #[error("ID token has the issuer {found:?}, expected {expected:?}")]
    IssuerMismatch {
        /// The token's issuer.
        found: String,
        /// The expected issuer.
        expected: String,
    },
    /// The token was issued for another client.
    #[error("ID token was not issued for the client {expected:?}")]
    ClientIdMismatch {
        /// The expected client ID.
        expected: String,
    },
    /// The token's audience is not exactly the expected one.
    #[error("ID token is for {found}, but its only audience must be {expected:?}")]
    AudienceMismatch {
        /// The token's audiences.
        found: String,
        /// The expected audience.
        expected: String,
    },
    /// It has expired.
    #[error("ID token expired at {at}; the current time is {now}")]
    Expired {
        /// Its `exp`.
        at: Timestamp,
        /// The current time on this host.
        now: Timestamp,
    },
    /// The token is not valid yet.
    #[error("ID token was issued at {at}, but the current time is {now}: check both clocks")]
    NotYetValid {
        /// The later of its `iat` and `nbf`.
        at: Timestamp,
        /// The current time on this host.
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
    /// The first violation found. Refreshing the keys may resolve [`IdTokenError::UnknownKey`], and also
    /// [`IdTokenError::InvalidSignature`] if the provider has reused a key ID.
    pub fn verify(
        token: &str,
        keys: &ProviderKeys,
        expected: ExpectedClaims<'_>,
        now: Timestamp,
    ) -> Result<Self, IdTokenError> {
        Self::verify_for(token, keys, now, |payload| check_parties(payload, expected))
    }

    /// Verifies a token issued to a workload, such as a CI job. `audience` must be its only audience, so that another
    /// recipient cannot replay the token here.
    ///
    /// # Errors
    /// See [`Self::verify`].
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

    /// Returns a claim if it is a string.
    #[must_use]
    pub fn string_claim(&self, claim: &str) -> Option<&str> {
        self.claims.get(claim)?.as_str()
    }

    /// Returns when the user last authenticated with the provider, if the token has `auth_time`.
    #[must_use]
    pub fn authenticated_at(&self) -> Option<Timestamp> {
        let seconds = self.claims.get("auth_time")?.as_f64()?;
        #[expect(clippy::cast_possible_truncation, reason = "it saturates")]
        let millis = (seconds * 1_000.0) as i64;
        Some(Timestamp::from_unix_millis(millis))
    }

    /// Returns a claim that is a string or an array of strings, skipping other values. The claim may be nested, as in
    /// `realm_access.roles`.
    #[must_use]
    pub fn string_list_claim(&self, claim: &str) -> Vec<&str> {
        match find(&self.claims, claim) {
            Some(Value::String(one)) => vec![one],
            Some(Value::Array(several)) => several.iter().filter_map(Value::as_str).collect(),
            _ => Vec::new(),
        }
    }

    /// Returns the values of a scalar or array claim as strings, including numbers and booleans.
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

    /// Returns true if the provider omitted the claim because of its size and included a reference to another source
    /// instead (OpenID Connect Core section 5.6.2).
    #[must_use]
    pub fn is_distributed_claim(&self, claim: &str) -> bool {
        let names = self.claims.get("_claim_names").and_then(Value::as_object);
        names.is_some_and(|names| names.contains_key(claim))
    }
}

/// Looks up a claim by name or by dotted path. Names may themselves contain dots, as URLs do.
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
            (Some(_), None) => "a typ that is not a string".to_owned(),
        };
        Err(IdTokenError::WrongTokenType { found })
    }

    fn new(algorithm: JwsAlgorithm, header: &JsonObject) -> Self {
        let kid = header.text("kid").map(str::to_owned);
        Self { algorithm, kid }
    }
}

/// Truncates untrusted text for use in an error.
fn shown(text: &str) -> String {
    text.chars().take(64).collect()
}

/// Checks the issuer, audience and authorized party (OpenID Connect Core section 3.1.3.7).
fn check_parties(payload: &JsonObject, expected: ExpectedClaims<'_>) -> Result<(), IdTokenError> {
    check_issuer(payload, expected.issuer)?;
    let audience = audiences(payload)?;
    let is_ours = |party: &str| party == expected.client_id;
    let is_for_us = audience.iter().any(|party| is_ours(party));
    // A token with several audiences must specify its authorized party.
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

/// Returns the `aud` claim, treating a single string as a list of one.
fn audiences(payload: &JsonObject) -> Result<Vec<&str>, IdTokenError> {
    let audiences = match payload.get("aud") {
        Some(JsonNode::String(one)) => Some(vec![one.as_str()]),
        Some(JsonNode::Array(several)) => several.iter().map(JsonNode::text).collect(),
        _ => None,
    };
    audiences.ok_or(IdTokenError::InvalidClaim { claim: "aud" })
}

/// Validates the token's timestamps and returns its issue and expiry times.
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
