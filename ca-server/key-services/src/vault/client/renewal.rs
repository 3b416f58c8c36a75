//! Renews a fixed token, and finds the expiry that renewals cannot prevent.

use std::time::Duration;

use mintmark_identity::clock::Timestamp;
use serde_json::{Value, json};

use super::VaultClient;
use crate::vault::connection::Credentials;
use crate::{CredentialLifetime, ErrorKind, Expiry, KeyServiceError};

/// A token is renewed after this fraction of its TTL, which leaves time for retries.
const RENEWAL_DIVISOR: u32 = 3;
/// An increment, in seconds, that exceeds any maximum TTL worth reporting.
const TEN_YEARS: u64 = 10 * 365 * 86_400;
/// Minimum notice for a token from `vault token create`, which usually only an operator replaces.
const MANUAL_TOKEN_NOTICE: Duration = Duration::from_hours(7 * 24);

struct Renewal {
    ttl: Duration,
    /// Whether the token's maximum TTL shortened it.
    is_capped: bool,
}

impl VaultClient {
    /// Renews a fixed token or repeats the login, and reports how long the credentials last.
    ///
    /// # Errors
    /// If the server is unavailable, or a restarted client could not authenticate.
    pub async fn keep_alive(&self) -> Result<CredentialLifetime, KeyServiceError> {
        let mut lifetime = match &self.connection.credentials {
            Credentials::Token(_) => {
                self.keep_token_alive("the token in the environment")
                    .await?
            }
            Credentials::TokenFile(path) => {
                let name = format!("the token in {}", path.display());
                self.keep_token_alive(&name).await?
            }
            Credentials::Login(login) => {
                CredentialLifetime::default().limited_by(self.check_login(login).await?)
            }
        };
        let files = self.connection.client_files.as_ref();
        if let Some(((file, _), certificate)) = files.zip(self.client_certificate()?) {
            let name = format!("a certificate in {}", file.display());
            for der in certificate.chain() {
                lifetime = lifetime.limited_by(Expiry::of_certificate(&name, der));
            }
        }
        Ok(lifetime)
    }

    async fn keep_token_alive(&self, name: &str) -> Result<CredentialLifetime, KeyServiceError> {
        let lookup = self.inquire("auth/token/lookup-self", None).await?;
        let is_hidden = matches!(lookup, Err(ErrorKind::PermissionDenied));
        let lookup = lookup.unwrap_or_default();
        let token = &lookup["data"];
        let positive = |field: &str| token[field].as_u64().filter(|number| *number > 0);
        let warn = |problem: &str| CredentialLifetime {
            renew_in: None,
            expiry: Some(Expiry::unpredictable(format!("{name} {problem}"))),
        };
        if token["ttl"] == 0 && token["expire_time"].is_null() {
            return Ok(CredentialLifetime::default());
        }
        // A lookup does not show the maximum TTL of the token's mount or role, but a renewal that exceeds it does. The
        // second renewal restores the TTL that the token was created with.
        let usual_ttl = positive("creation_ttl");
        let longest = match usual_ttl.is_some() && positive("period").is_none() {
            true => self.renew(token, Some(TEN_YEARS)).await?,
            false => None,
        };
        let renewal = self.renew(token, usual_ttl).await?;
        let time_left = match longest.as_ref().or(renewal.as_ref()) {
            Some(renewal) => renewal.is_capped.then_some(renewal.ttl),
            None if is_hidden => {
                return Ok(warn(
                    "cannot be renewed or looked up without the `default` policy",
                ));
            }
            None => positive("ttl").map(Duration::from_secs),
        };
        let ttl = renewal.map(|renewal| renewal.ttl).or(time_left);
        let lifetime = CredentialLifetime {
            renew_in: ttl.map(|ttl| ttl / RENEWAL_DIVISOR),
            expiry: token_expiry(name, token, time_left, self.host.clock.now()),
        };
        Ok(match positive("num_uses") {
            Some(_) => lifetime.and(warn("allows a limited number of requests")),
            None => lifetime,
        })
    }

    /// Returns `None` if the token cannot be renewed.
    async fn renew(
        &self,
        token: &Value,
        increment: Option<u64>,
    ) -> Result<Option<Renewal>, KeyServiceError> {
        if token["renewable"] == false {
            return Ok(None);
        }
        let body = json!({ "increment": increment.unwrap_or(0) });
        let response = self.inquire("auth/token/renew-self", Some(&body)).await?;
        let response = response.unwrap_or_default();
        let seconds = response["auth"]["lease_duration"].as_u64();
        Ok(seconds
            .filter(|seconds| *seconds > 0)
            .map(|seconds| Renewal {
                ttl: Duration::from_secs(seconds),
                is_capped: response["warnings"]
                    .to_string()
                    .contains("TTL value is capped"),
            }))
    }
}

/// `token` is the result of a lookup, and `time_left` the limit that a renewal has revealed, if any.
fn token_expiry(
    name: &str,
    token: &Value,
    time_left: Option<Duration>,
    now: Timestamp,
) -> Option<Expiry> {
    let created_at = token["creation_time"].as_i64();
    let created_at = created_at.map_or(now, Timestamp::from_unix_secs);
    let end = time_left.map(|left| now.saturating_add(left)).or_else(|| {
        let limit = token["explicit_max_ttl"].as_u64().filter(|ttl| *ttl > 0)?;
        Some(created_at.saturating_add(Duration::from_secs(limit)))
    })?;
    let mut expiry = Expiry::new(name, created_at, end);
    if !token["path"]
        .as_str()
        .is_some_and(|path| path.contains("/login"))
    {
        expiry.warn_from = expiry
            .warn_from
            .min(end.saturating_sub(MANUAL_TOKEN_NOTICE));
    }
    Some(expiry)
}
