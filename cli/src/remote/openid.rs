//! What the command line asks of an identity provider: tokens.
//!
//! Always: answers are bounded in size and time; no token stands in an error.
//!
//! Not here: verifying tokens, which the servers do.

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

/// For one answer.
const TIMEOUT: Duration = Duration::from_secs(15);
/// Bytes of one: an ID token can name hundreds of groups.
const ANSWER_MAX: usize = 512 * 1024;
/// Characters of a refusal that are repeated.
const SAID_MAX: usize = 300;
/// Claims with a name for people, the best first. The servers choose in the same way.
const DISPLAY_NAME_CLAIMS: [&str; 3] = ["name", "preferred_username", "email"];

/// What a provider gives for a code or a refresh token.
#[derive(Deserialize)]
pub struct ProviderTokens {
    /// Says who signed in.
    pub id_token: Option<String>,
    /// Gets the next ones.
    pub refresh_token: Option<String>,
}

impl ProviderTokens {
    /// What the provider calls whoever signed in. Nothing is verified, so this is only for that person to read.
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

/// Why there are no tokens.
#[derive(Debug, thiserror::Error)]
pub enum TokenError {
    /// The provider does not agree: a session there has ended, or somebody lost a right.
    #[error("the identity provider refuses: {0}")]
    Refused(ProviderRefusal),
    /// It cannot be asked, or does not answer as one.
    #[error("the identity provider does not answer: {0}")]
    Unreachable(String),
}

/// What a provider says that does not agree (RFC 6749, sections 4.1.2.1 and 5.2).
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
pub struct ProviderRefusal {
    /// A word for programs.
    pub error: String,
    /// Its own words.
    #[serde(default)]
    pub error_description: String,
}

impl ProviderRefusal {
    /// Whether it would agree if less were asked for. Keycloak says `not_allowed`.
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

/// Asks for tokens.
pub async fn request_tokens(
    host: &Host,
    endpoint: &str,
    fields: &[(&str, &str)],
) -> Result<ProviderTokens, TokenError> {
    let address: WebAddress = endpoint
        .parse()
        .map_err(|error| TokenError::Unreachable(format!("its address {error}")))?;
    let web = WebClient {
        host: host.clone(),
        timeout: TIMEOUT,
        response_bytes_max: ANSWER_MAX,
    };
    let answer = web.post_form(&address, fields).await;
    let answer = answer.map_err(|error| TokenError::Unreachable(describe_with_causes(&error)))?;
    let (status, body) = (answer.status(), answer.into_body());
    if status == StatusCode::OK {
        let tokens = serde_json::from_slice(&body);
        // What serde says may repeat a part of a token.
        return tokens
            .map_err(|_| TokenError::Unreachable("its answer holds no tokens".to_owned()));
    }
    let is_busy = matches!(
        status,
        StatusCode::REQUEST_TIMEOUT | StatusCode::TOO_MANY_REQUESTS
    );
    Err(match serde_json::from_slice::<ProviderRefusal>(&body) {
        Ok(refusal) if status.is_client_error() && !is_busy => TokenError::Refused(refusal),
        _ => TokenError::Unreachable(format!("it answers {status}")),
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
