//! Workload API calls for JWT-SVIDs and JWT bundles.

use std::collections::BTreeMap;

use mintmark_identity::spiffe_id::SpiffeId;
use mintmark_identity::svid::jwt::UnverifiedJwtSvid;
use mintmark_identity::trust_domain::TrustDomain;
use mintmark_proto::spiffe::workload as wire;
use prost_types::value::Kind;
use prost_types::{Struct, Value};
use serde_json::json;

use super::{Client, answer, checked_hint, first_of_each_hint, trust_domain};
use crate::error::ClientError;

/// A JWT-SVID received from the agent.
#[derive(Clone)]
pub struct JwtToken {
    /// The SPIFFE ID reported by the agent, checked against the token's subject.
    pub spiffe_id: SpiffeId,
    /// The compact JWS. It is a bearer credential until it expires.
    pub token: String,
    /// A label set by the operator. It has no security significance.
    pub hint: String,
}

impl std::fmt::Debug for JwtToken {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("JwtToken")
            .field("spiffe_id", &self.spiffe_id)
            .finish_non_exhaustive()
    }
}

/// The contents of a token that the agent has validated.
#[derive(Debug, Clone)]
pub struct ValidatedJwt {
    /// The token's subject (`sub`).
    pub spiffe_id: SpiffeId,
    /// All claims of the token.
    pub claims: serde_json::Map<String, serde_json::Value>,
}

impl Client {
    /// Fetches a token for each identity of this process, or only for `spiffe_id` if given.
    ///
    /// # Errors
    /// If the call fails; see [`ClientError`].
    pub async fn fetch_jwt(
        &mut self,
        audience: &[String],
        spiffe_id: Option<&SpiffeId>,
    ) -> Result<Vec<JwtToken>, ClientError> {
        let request = wire::JwtsvidRequest {
            audience: audience.to_vec(),
            spiffe_id: spiffe_id.map(ToString::to_string).unwrap_or_default(),
        };
        let response = answer(self.service.fetch_jwt_svids(request)).await?;
        if response.svids.is_empty() {
            return Err(ClientError::malformed("svids", "is empty"));
        }
        let tokens = response
            .svids
            .into_iter()
            .map(token)
            .collect::<Result<Vec<_>, _>>()?;
        if let Some(asked) = spiffe_id
            && let Some(other) = tokens.iter().find(|token| token.spiffe_id != *asked)
        {
            let reason = format!("{} was not requested", other.spiffe_id);
            return Err(ClientError::malformed("spiffe_id", reason));
        }
        Ok(first_of_each_hint(tokens, |token| &token.hint))
    }

    /// Asks the agent to validate a token for an audience. This is the recommended way to validate tokens, because the
    /// agent has all bundles and applies all rules (Workload API, section 6.3).
    ///
    /// # Errors
    /// [`ClientError::Invalid`] if the token is invalid.
    pub async fn validate_jwt(
        &mut self,
        audience: &str,
        token: &str,
    ) -> Result<ValidatedJwt, ClientError> {
        let request = wire::ValidateJwtsvidRequest {
            audience: audience.to_owned(),
            svid: token.to_owned(),
        };
        let response = answer(self.service.validate_jwt_svid(request)).await?;
        let spiffe_id = response
            .spiffe_id
            .parse()
            .map_err(|e| ClientError::malformed_spiffe_id("spiffe_id", &e))?;
        let claims = response
            .claims
            .ok_or_else(|| ClientError::malformed("claims", "is missing"))?;
        Ok(ValidatedJwt {
            spiffe_id,
            claims: self::claims(claims),
        })
    }

    /// Fetches the current JWT bundles, one JWK Set per trust domain.
    ///
    /// # Errors
    /// If the call fails; see [`ClientError`].
    pub async fn fetch_jwt_bundles(
        &mut self,
    ) -> Result<BTreeMap<TrustDomain, Vec<u8>>, ClientError> {
        self.watch_jwt_bundles().await?.next().await
    }

    /// Opens the stream of JWT bundles.
    ///
    /// # Errors
    /// If the call fails; see [`ClientError`].
    pub async fn watch_jwt_bundles(&mut self) -> Result<JwtBundlesStream, ClientError> {
        let messages = self.service.jwt_bundles().await?;
        Ok(JwtBundlesStream { messages })
    }
}

/// An open stream of JWT bundles.
#[derive(Debug)]
pub struct JwtBundlesStream {
    messages: tonic::Streaming<wire::JwtBundlesResponse>,
}

impl JwtBundlesStream {
    /// Waits for the next update, which holds the complete JWK Set of every trust domain.
    ///
    /// # Errors
    /// [`ClientError::Malformed`] if a response must be discarded; the stream stays open. Any other error means that
    /// the stream has ended.
    pub async fn next(&mut self) -> Result<BTreeMap<TrustDomain, Vec<u8>>, ClientError> {
        jwt_bundles(self.messages.message().await?.ok_or(ClientError::Closed)?)
    }
}

/// Parses a JWT bundles response.
#[doc(hidden)]
pub fn jwt_bundles(
    message: wire::JwtBundlesResponse,
) -> Result<BTreeMap<TrustDomain, Vec<u8>>, ClientError> {
    if message.bundles.is_empty() {
        return Err(ClientError::malformed("bundles", "is empty"));
    }
    message
        .bundles
        .into_iter()
        .map(|(id, jwks)| Ok((trust_domain("bundles", &id)?, jwks)))
        .collect()
}

/// Parses an issued JWT-SVID and checks its subject.
#[doc(hidden)]
pub fn token(svid: wire::Jwtsvid) -> Result<JwtToken, ClientError> {
    let spiffe_id = svid
        .spiffe_id
        .parse()
        .map_err(|e| ClientError::malformed_spiffe_id("spiffe_id", &e))?;
    if svid.svid.is_empty() {
        return Err(ClientError::malformed("svid", "is empty"));
    }
    let content = UnverifiedJwtSvid::parse(&svid.svid)
        .map_err(|error| ClientError::malformed("svid", error.to_string()))?;
    if content.spiffe_id != spiffe_id {
        return Err(ClientError::malformed(
            "spiffe_id",
            "is not the subject of the token",
        ));
    }
    Ok(JwtToken {
        spiffe_id,
        token: svid.svid,
        hint: checked_hint(svid.hint)?,
    })
}

/// Converts claims to JSON.
#[doc(hidden)]
#[must_use]
pub fn claims(fields: Struct) -> serde_json::Map<String, serde_json::Value> {
    fields
        .fields
        .into_iter()
        .map(|(name, value)| (name, json_value(value)))
        .collect()
}

/// Largest magnitude up to which an `f64` represents every integer exactly.
const EXACT_INTEGER_MAX: f64 = 9_007_199_254_740_992.0;

fn json_value(value: Value) -> serde_json::Value {
    match value.kind {
        None | Some(Kind::NullValue(_)) => serde_json::Value::Null,
        Some(Kind::BoolValue(b)) => json!(b),
        // Numeric dates arrive as doubles, so print whole numbers as integers.
        #[expect(clippy::cast_possible_truncation, reason = "guarded: whole and exact")]
        Some(Kind::NumberValue(n)) if n.fract() == 0.0 && n.abs() < EXACT_INTEGER_MAX => {
            json!(n as i64)
        }
        Some(Kind::NumberValue(n)) => json!(n),
        Some(Kind::StringValue(s)) => json!(s),
        Some(Kind::ListValue(list)) => list.values.into_iter().map(json_value).collect(),
        Some(Kind::StructValue(fields)) => serde_json::Value::Object(claims(fields)),
    }
}
