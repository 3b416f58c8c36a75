//! Logs in, and avoids the lockout that follows repeated failures.

use std::path::Path;
use std::time::Duration;

use http::{HeaderValue, StatusCode};
use mintmark_identity::clock::Timestamp;
use mintmark_proto::code;
use serde_json::{Value, json};
use zeroize::Zeroizing;

use super::VaultClient;
use crate::vault::connection::{Login, LoginMethod};
use crate::vault::parse_response;
use crate::{ErrorKind, Expiry, KeyServiceError};

/// Delay before a rejected AppRole secret is retried. By default, five failures less than 15 minutes apart lock the
/// role for all servers.
const REJECTED_SECRET_PAUSE: Duration = Duration::from_secs(3600);

#[derive(Default)]
pub(super) struct Session {
    accepted: Option<AcceptedLogin>,
    rejected: Option<RejectedSecret>,
}

impl Session {
    pub(super) fn discard_token(&mut self) {
        self.accepted = None;
    }
}

#[derive(Clone)]
struct AcceptedLogin {
    secret: Zeroizing<String>,
    token: HeaderValue,
    use_until: Timestamp,
    /// The name of an AppRole role, which may differ from its ID.
    role_name: Option<String>,
}

struct RejectedSecret {
    secret: Zeroizing<String>,
    retry_at: Timestamp,
    error: KeyServiceError,
}

impl VaultClient {
    /// Ends the pause after a rejected AppRole login, at an operator's request.
    pub async fn allow_retry(&self) {
        self.session.lock().await.rejected = None;
    }

    /// Returns a token, and whether it is from an earlier login.
    pub(super) async fn session_token(
        &self,
        login: &Login,
    ) -> Result<(HeaderValue, bool), KeyServiceError> {
        // Hold the lock during login, so that concurrent requests share a single login.
        let mut session = self.session.lock().await;
        let now = self.host.clock.now();
        if let Some(accepted) = session.accepted.as_ref().filter(|one| now < one.use_until) {
            return Ok((accepted.token.clone(), true));
        }
        Ok((self.log_in(login, &mut session).await?.token, false))
    }

    /// Checks that a restarted server could log in, and returns the expiry of the secret. A token can outlive its secret
    /// by weeks, and stays in use if this fails.
    pub(super) async fn check_login(
        &self,
        login: &Login,
    ) -> Result<Option<Expiry>, KeyServiceError> {
        let mut session = self.session.lock().await;
        let accepted = self.log_in(login, &mut session).await?;
        drop(session);
        Ok(match &login.method {
            LoginMethod::AppRole(file) => self.secret_id_expiry(login, file, &accepted).await,
            LoginMethod::Kubernetes(file) => Expiry::of_jwt(
                &format!("the token in {}", file.display()),
                &accepted.secret,
            ),
            LoginMethod::Certificate => None,
        })
    }

    /// Returns `None` if the secret ID has no limit, or the role's policies do not allow the lookup.
    async fn secret_id_expiry(
        &self,
        login: &Login,
        file: &Path,
        accepted: &AcceptedLogin,
    ) -> Option<Expiry> {
        let role = accepted.role_name.as_ref()?;
        let path = format!("{}/role/{role}/secret-id/lookup", login.mount);
        let body = json!({ "secret_id": accepted.secret.as_str() });
        let response = self.send(&path, Some(&body), Some(&accepted.token)).await;
        let response: Value = serde_json::from_slice(response.ok()?.body()).ok()?;
        let (data, name) = (
            &response["data"],
            format!("the secret ID in {}", file.display()),
        );
        if data["secret_id_num_uses"].as_u64() > Some(0) {
            let description = format!("{name} allows a limited number of logins");
            return Some(Expiry::unpredictable(description));
        }
        let ttl = Duration::from_secs(data["secret_id_ttl"].as_u64().filter(|ttl| *ttl > 0)?);
        let end: Timestamp = data["expiration_time"].as_str()?.parse().ok()?;
        Some(Expiry::new(&name, end.saturating_sub(ttl), end))
    }

    async fn log_in(
        &self,
        login: &Login,
        session: &mut Session,
    ) -> Result<AcceptedLogin, KeyServiceError> {
        let secret = match &login.method {
            LoginMethod::AppRole(file) | LoginMethod::Kubernetes(file) => self.secret(file)?,
            LoginMethod::Certificate => Zeroizing::default(),
        };
        let now = self.host.clock.now();
        if let Some(rejected) = &session.rejected
            && rejected.secret == secret
            && now < rejected.retry_at
        {
            return Err(rejected.error.clone());
        }
        let (role, path) = (login.role.as_str(), format!("{}/login", login.mount));
        let body = match login.method {
            LoginMethod::AppRole(_) => json!({ "role_id": role, "secret_id": secret.as_str() }),
            LoginMethod::Kubernetes(_) => json!({ "role": role, "jwt": secret.as_str() }),
            LoginMethod::Certificate => json!({ "name": role }),
        };
        let response = self.send(&path, Some(&body), None).await?;
        let status = response.status();
        let mut error = match parse_response(&self.name, &path, status, response.body()) {
            Ok(response) => {
                let accepted = self.accepted_login(response, secret, now)?;
                return Ok(session.accepted.insert(accepted).clone());
            }
            Err(error) => error,
        };
        if matches!(status, StatusCode::BAD_REQUEST | StatusCode::FORBIDDEN) {
            error.kind = ErrorKind::WrongCredentials;
        }
        let has_lockout = matches!(login.method, LoginMethod::AppRole(_));
        // A locked role returns 403 even for the correct secret, so only 400 indicates an invalid secret.
        if has_lockout && status == StatusCode::BAD_REQUEST {
            let retry_at = now.saturating_add(REJECTED_SECRET_PAUSE).floor_to_second();
            error.detail += &format!(
                " ({}: next automatic login with this secret ID: {retry_at})",
                code::LOGIN_PAUSED
            );
            session.rejected = Some(RejectedSecret {
                secret,
                retry_at,
                error: error.clone(),
            });
        } else if has_lockout && status == StatusCode::FORBIDDEN {
            error.detail += " (the mount may be wrong, or the role locked after failed logins)";
        }
        Err(error)
    }

    fn accepted_login(
        &self,
        mut response: Value,
        secret: Zeroizing<String>,
        at: Timestamp,
    ) -> Result<AcceptedLogin, KeyServiceError> {
        let Some(Value::String(token)) =
            response.pointer_mut("/auth/client_token").map(Value::take)
        else {
            return Err(self.error(ErrorKind::InvalidResponse, "the login returned no token"));
        };
        let auth = &response["auth"];
        let lease = Duration::from_secs(auth["lease_duration"].as_u64().unwrap_or(0));
        Ok(AcceptedLogin {
            secret,
            token: self.header(&Zeroizing::new(token))?,
            use_until: at.saturating_add(lease / 2),
            role_name: auth["metadata"]["role_name"].as_str().map(str::to_owned),
        })
    }
}
