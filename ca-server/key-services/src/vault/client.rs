//! Authenticated requests to Vault or OpenBao.
//!
//! Credential and CA files are read on each use, so they can be replaced. There are no background tasks. The client
//! logs in again or renews a fixed token as part of a request.

use std::fmt;
use std::path::Path;
use std::time::Duration;

use bytes::Bytes;
use http::{HeaderValue, Response, StatusCode};
use mintmark_identity::clock::Timestamp;
use mintmark_identity::pem;
use mintmark_runtime::Host;
use mintmark_runtime::environment::Environment;
use mintmark_runtime::error_text::describe_with_causes;
use mintmark_runtime::http::client::HttpError;
use mintmark_runtime::http::vault::VaultApi;
use mintmark_runtime::http::web::{Retries, WebClient, WebError};
use rustls_pki_types::CertificateDer;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use tokio::sync::Mutex;
use zeroize::Zeroizing;

use super::connection::{Connection, ConnectionConfig, Credentials, Login};
use super::response::parse_response;
use crate::secret_file::read_secret;
use crate::{ErrorKind, KeyServiceError};

const TIMEOUT: Duration = Duration::from_secs(10);
/// Enough for several hundred versions of an ML-DSA key.
const RESPONSE_BYTES_MAX: usize = 1024 * 1024;
/// Minimum time between two renewals of a fixed token.
const RENEWAL_INTERVAL: Duration = Duration::from_secs(60);
/// Delay before a rejected AppRole secret is retried. By default, five failures less than 15 minutes apart lock the
/// role for all servers.
const REJECTED_SECRET_PAUSE: Duration = Duration::from_secs(3600);

/// A client for one server, with one identity.
pub struct VaultClient {
    name: String,
    host: Host,
    connection: Connection,
    session: Mutex<Session>,
}

#[derive(Default)]
struct Session {
    /// The token from the last login, and the time until which it is used.
    token: Option<(HeaderValue, Timestamp)>,
    rejected: Option<RejectedSecret>,
    renewed_at: Option<Timestamp>,
}

struct RejectedSecret {
    secret: Zeroizing<String>,
    at: Timestamp,
    error: KeyServiceError,
}

#[derive(Deserialize)]
struct Data<T> {
    data: T,
}

#[derive(Deserialize)]
struct LoginResponse {
    auth: Lease,
}

#[derive(Deserialize)]
struct Lease {
    client_token: String,
    lease_duration: u64,
}

impl fmt::Debug for VaultClient {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("VaultClient").field(&self.name).finish()
    }
}

impl VaultClient {
    /// Validates the settings without any I/O. Every error message is prefixed with `subject`, such as
    /// `Vault key transit/a`.
    ///
    /// # Errors
    /// [`ErrorKind::Misconfigured`].
    pub fn new(
        subject: &str,
        config: ConnectionConfig,
        host: &Host,
        environment: &Environment,
    ) -> Result<Self, KeyServiceError> {
        let connection = config
            .resolve(environment)
            .map_err(|detail| KeyServiceError::new(ErrorKind::Misconfigured, subject, detail))?;
        let address = connection.address.to_string();
        Ok(Self {
            name: format!("{subject} at {}", address.trim_end_matches('/')),
            host: host.clone(),
            connection,
            session: Mutex::default(),
        })
    }

    /// Returns the subject and the server's address.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Creates an error about this client's subject.
    #[must_use]
    pub fn error(&self, kind: ErrorKind, detail: impl fmt::Display) -> KeyServiceError {
        KeyServiceError::new(kind, &self.name, detail)
    }

    /// Reads a path under `/v1/`, and returns the response's `data`.
    ///
    /// # Errors
    /// If the login or the request fails.
    pub async fn read<T: DeserializeOwned + Send>(&self, path: &str) -> Result<T, KeyServiceError> {
        self.request(path, None).await
    }

    /// Posts to a path under `/v1/`, and returns the response's `data`.
    ///
    /// # Errors
    /// If the login or the request fails.
    pub async fn write<T: DeserializeOwned + Send>(
        &self,
        path: &str,
        body: &Value,
    ) -> Result<T, KeyServiceError> {
        self.request(path, Some(body)).await
    }

    async fn request<T: DeserializeOwned + Send>(
        &self,
        path: &str,
        body: Option<&Value>,
    ) -> Result<T, KeyServiceError> {
        let (token, is_cached) = self.token().await?;
        let mut response = self.send(path, body, Some(&token)).await?;
        // The token may have been revoked or exhausted, or may predate a change to the role's policies.
        if is_cached && response.status() == StatusCode::FORBIDDEN {
            self.session.lock().await.token = None;
            let (token, _) = self.token().await?;
            response = self.send(path, body, Some(&token)).await?;
        }
        let Data { data } = parse_response(&self.name, path, response.status(), response.body())?;
        self.renew_fixed_token(&token).await;
        Ok(data)
    }

    /// Returns a token, and whether it is from an earlier login.
    async fn token(&self) -> Result<(HeaderValue, bool), KeyServiceError> {
        let login = match &self.connection.credentials {
            Credentials::Token(token) => return Ok((self.header(token)?, false)),
            Credentials::TokenFile(path) => return Ok((self.header(&self.secret(path)?)?, false)),
            Credentials::Login(login) => login,
        };
        // Hold the lock during login, so that concurrent requests share a single login.
        let mut session = self.session.lock().await;
        let now = self.host.clock.now();
        if let Some((token, _)) = session.token.as_ref().filter(|(_, until)| now < *until) {
            return Ok((token.clone(), true));
        }
        let lease = self.log_in(login, &mut session).await?;
        let token = self.header(&Zeroizing::new(lease.client_token))?;
        let until = now.saturating_add(Duration::from_secs(lease.lease_duration / 2));
        session.token = Some((token.clone(), until));
        Ok((token, false))
    }

    async fn log_in(&self, login: &Login, session: &mut Session) -> Result<Lease, KeyServiceError> {
        let ((role_field, role), (secret_field, file)) = (&login.role, &login.secret);
        let (secret, now) = (self.secret(file)?, self.host.clock.now());
        if let Some(rejected) = &session.rejected
            && rejected.secret == secret
            && now.since(rejected.at) < REJECTED_SECRET_PAUSE
        {
            return Err(rejected.error.clone());
        }
        let body = json!({ *role_field: role, *secret_field: secret.as_str() });
        let response = self.send(&login.path, Some(&body), None).await?;
        let status = response.status();
        let mut error = match parse_response(&self.name, &login.path, status, response.body()) {
            Ok(LoginResponse { auth }) => return Ok(auth),
            Err(error) => error,
        };
        if matches!(status, StatusCode::BAD_REQUEST | StatusCode::FORBIDDEN) {
            error.kind = ErrorKind::WrongCredentials;
        }
        // A locked role returns 403 even for the correct secret, so only 400 indicates an invalid secret.
        if login.has_lockout && status == StatusCode::BAD_REQUEST {
            session.rejected = Some(RejectedSecret {
                secret,
                at: now,
                error: error.clone(),
            });
        } else if login.has_lockout && status == StatusCode::FORBIDDEN {
            error.detail += " (the mount may be wrong, or the role locked after failed logins)";
        }
        Err(error)
    }

    /// Keeps a periodic token alive. Many tokens cannot be renewed, so a failure is not an error.
    async fn renew_fixed_token(&self, token: &HeaderValue) {
        if matches!(self.connection.credentials, Credentials::Login(_)) {
            return;
        }
        let now = self.host.clock.now();
        {
            let renewed_at = &mut self.session.lock().await.renewed_at;
            if renewed_at.is_some_and(|at| now.since(at) < RENEWAL_INTERVAL) {
                return;
            }
            *renewed_at = Some(now);
        }
        let body = json!({});
        let _ = self
            .send("auth/token/renew-self", Some(&body), Some(token))
            .await;
    }

    fn secret(&self, path: &Path) -> Result<Zeroizing<String>, KeyServiceError> {
        read_secret(&*self.host.disk, path)
            .map_err(|detail| self.error(ErrorKind::WrongCredentials, detail))
    }

    fn header(&self, token: &str) -> Result<HeaderValue, KeyServiceError> {
        let mut header = HeaderValue::from_str(token).map_err(|_| {
            self.error(
                ErrorKind::WrongCredentials,
                "the token has control characters",
            )
        })?;
        header.set_sensitive(true);
        Ok(header)
    }

    /// Sends a request without retrying, because callers retry with their own deadlines and repeated logins count
    /// towards a lockout.
    async fn send(
        &self,
        path: &str,
        body: Option<&Value>,
        token: Option<&HeaderValue>,
    ) -> Result<Response<Bytes>, KeyServiceError> {
        let api = VaultApi {
            web: WebClient {
                host: self.host.clone(),
                timeout: TIMEOUT,
                response_bytes_max: RESPONSE_BYTES_MAX,
            },
            address: self.connection.address.clone(),
            namespace: self.connection.namespace.clone(),
            roots: self.roots()?,
        };
        let response = api.send(path, body, token, Retries::NONE).await;
        response.map_err(|error| {
            let detail = describe_with_causes(&error);
            match error {
                WebError::Redirect { .. } => {
                    let detail = format!("{detail}; check its `api_addr`");
                    self.error(ErrorKind::InvalidResponse, detail)
                }
                WebError::Http(HttpError::TooLong { .. }) => {
                    self.error(ErrorKind::InvalidResponse, detail)
                }
                // Standbys redirect to each other during an election.
                WebError::TooManyRedirects { .. } => self.error(ErrorKind::Unavailable, detail),
                _ if error.is_temporary() => self.error(ErrorKind::Unavailable, detail),
                _ => {
                    let detail = format!("{detail} (check `address` and `ca_file`)");
                    self.error(ErrorKind::Misconfigured, detail)
                }
            }
        })
    }

    fn roots(&self) -> Result<Option<Vec<CertificateDer<'static>>>, KeyServiceError> {
        let Some(path) = &self.connection.ca_file else {
            return Ok(None);
        };
        let content = self.host.disk.read(path).map_err(|e| e.to_string());
        let roots =
            content.and_then(|pem| pem::parse_certificates(&pem).map_err(|e| e.to_string()));
        match roots {
            Ok(roots) => Ok(Some(roots)),
            // With plain HTTP, the CA file is needed only if a standby redirects to HTTPS.
            Err(_) if !self.connection.address.is_https() => Ok(Some(Vec::new())),
            Err(error) => {
                let detail = format!("cannot read {}: {error}", path.display());
                Err(self.error(ErrorKind::Misconfigured, detail))
            }
        }
    }
}
