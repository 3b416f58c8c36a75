//! Requests tokens from an OpenID Connect provider.
//!
//! Responses are subject to size limits and timeouts, and tokens never appear in error messages. Tokens are verified by
//! the servers.

use std::fmt;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use http::StatusCode;
use mintmark_runtime::error_text::describe_with_causes;
use mintmark_runtime::host::Host;
use mintmark_runtime::http::address::WebAddress;
use mintmark_runtime::http::web::WebClient;
use serde::Deserialize;
use serde_json::{Map, Value};

use crate::BoxFuture;

/// Timeout per request.
const TIMEOUT: Duration = Duration::from_secs(15);
/// Maximum response size in bytes. An ID token can list hundreds of groups.
const ANSWER_MAX: usize = 512 * 1024;
/// Maximum number of characters shown from provider-supplied text.
const SAID_MAX: usize = 300;
/// Claims that hold a display name, in order of preference. The servers use the same order.
const DISPLAY_NAME_CLAIMS: [&str; 3] = ["name", "preferred_username", "email"];

/// The tokens returned for an authorization code or a refresh token.
#[derive(Deserialize)]
pub struct ProviderTokens {
    pub id_token: Option<String>,
    pub refresh_token: Option<String>,
}

impl ProviderTokens {
    /// Returns the user's display name from the ID token. The name is unverified, so it must be shown only to that
    /// user.
    pub fn unverified_user_name(&self) -> Option<String> {
        let claims = self.id_token.as_deref()?.split('.').nth(1)?;
        let claims = URL_SAFE_NO_PAD.decode(claims).ok()?;
        let claims: Map<String, Value> = serde_json::from_slice(&claims).ok()?;
        let mut names = DISPLAY_NAME_CLAIMS
            .iter()
            .filter_map(|claim| claims.get(*claim)?.as_str());
        let name = names.find(|name| !name.trim().is_empty())?;
        Some(name.chars().take(SAID_MAX).collect())
    }
}

/// An error requesting tokens.
#[derive(Debug, thiserror::Error)]
pub enum TokenError {
    /// The provider rejected the request, for example because the session ended or access was revoked.
    #[error("the identity provider rejected the request: {0}")]
    Refused(ProviderRefusal),
    /// The provider is unreachable or returned an invalid response.
    #[error("the identity provider is unavailable: {0}")]
    Unreachable(String),
}

/// An OAuth error response (RFC 6749, sections 4.1.2.1 and 5.2).
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
pub struct ProviderRefusal {
    /// The machine-readable error code.
    pub error: String,
    #[serde(default)]
    pub error_description: String,
}

impl ProviderRefusal {
    /// Returns true if requesting fewer scopes could succeed. Keycloak reports this as `not_allowed`.
    pub fn is_scope_error(&self) -> bool {
        matches!(&*self.error, "invalid_scope" | "not_allowed")
    }
}

impl fmt::Display for ProviderRefusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let said = format!("{} {}", self.error, self.error_description);
        let said: String = said.trim().chars().take(SAID_MAX).collect();
        f.write_str(&said)
    }
}

pub fn request_tokens<'a>(
    host: &'a Host,
    endpoint: &'a str,
    fields: &'a [(&'a str, &'a str)],
) -> BoxFuture<'a, Result<ProviderTokens, TokenError>> {
    Box::pin(async move {
        let address: WebAddress = endpoint
            .parse()
            .map_err(|error| TokenError::Unreachable(format!("its address {error}")))?;
        let web = WebClient {
            host: host.clone(),
            timeout: TIMEOUT,
            response_bytes_max: ANSWER_MAX,
        };
        let answer = web.post_form(&address, fields).await;
        let answer =
            answer.map_err(|error| TokenError::Unreachable(describe_with_causes(&error)))?;
        let (status, body) = (answer.status(), answer.into_body());
        if status == StatusCode::OK {
            let tokens = serde_json::from_slice(&body);
            // The serde error could contain part of a token.
            return tokens.map_err(|_| {
                TokenError::Unreachable("its response contains no tokens".to_owned())
            });
        }
        let is_busy = matches!(
            status,
            StatusCode::REQUEST_TIMEOUT | StatusCode::TOO_MANY_REQUESTS
        );
        Err(match serde_json::from_slice::<ProviderRefusal>(&body) {
            Ok(refusal) if status.is_client_error() && !is_busy => TokenError::Refused(refusal),
            _ => TokenError::Unreachable(format!("it answers {status}")),
        })
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_token_says_what_the_provider_calls_somebody() {
        let name = |claims: &str| {
            let claims = URL_SAFE_NO_PAD.encode(claims);
            let tokens = ProviderTokens {
                id_token: Some(format!("e30.{claims}.c2ln")),
                refresh_token: None,
            };
            tokens.unverified_user_name()
        };
        let both = r#"{"sub":"1","name":" ","email":"ada@example.org"}"#;
        assert_eq!(name(both).as_deref(), Some("ada@example.org"));
        assert_eq!(name(r#"{"name":"Ada"}"#).as_deref(), Some("Ada"));
        assert_eq!(name(r#"{"sub":"1"}"#), None);
        assert_eq!(name("no claims"), None);
    }
}
