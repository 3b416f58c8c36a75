//! Authenticated requests to Vault or OpenBao.
//!
//! Credential and CA files are read on each use, so they can be replaced. There are no background tasks: the client
//! logs in as part of a request, and its owner schedules [`VaultClient::keep_alive`].

mod login;
mod renewal;

use std::fmt;
use std::path::Path;
use std::time::Duration;

use bytes::Bytes;
use http::{HeaderValue, Response, StatusCode};
use mintmark_identity::pem;
use mintmark_identity::svid::x509::usability::certificate_validity;
use mintmark_runtime::Host;
use mintmark_runtime::environment::Environment;
use mintmark_runtime::error_text::describe_with_causes;
use mintmark_runtime::http::client::HttpError;
use mintmark_runtime::http::vault::VaultApi;
use mintmark_runtime::http::web::{Retries, WebClient, WebError};
use mintmark_runtime::tls::client_certificate::ClientCertificate;
use rustls_pki_types::CertificateDer;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use tokio::sync::Mutex;
use zeroize::Zeroizing;

use self::login::Session;
use super::connection::{Connection, ConnectionConfig, Credentials};
use super::response::parse_response;
use crate::secret_file::read_secret;
use crate::{ErrorKind, KeyServiceError};

const TIMEOUT: Duration = Duration::from_secs(10);
/// Enough for several hundred versions of an ML-DSA key.
const RESPONSE_BYTES_MAX: usize = 1024 * 1024;

/// A client for one server, with one identity.
pub struct VaultClient {
    name: String,
    host: Host,
    connection: Connection,
    session: Mutex<Session>,
}

#[derive(Deserialize)]
struct Data<T> {
    data: T,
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
        self.data(path, &self.request(path, None).await?)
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
        self.data(path, &self.request(path, Some(body)).await?)
    }

    /// Checks that the token may post to `path`, if the server discloses its capabilities.
    ///
    /// # Errors
    /// If it may not, or the request fails.
    pub async fn check_update_permission(&self, path: &str) -> Result<(), KeyServiceError> {
        let body = json!({ "paths": [path] });
        let response = self.inquire("sys/capabilities-self", Some(&body)).await?;
        let response = response.unwrap_or_default();
        let capabilities = response["data"]["capabilities"].as_array();
        if capabilities.is_none_or(|all| all.iter().any(|one| one == "update" || one == "root")) {
            return Ok(());
        }
        let detail = format!("the token lacks `update` on {path}");
        Err(self.error(ErrorKind::PermissionDenied, detail))
    }

    /// Sends a request that the use of a key does not depend on, and returns the whole response. The inner error means
    /// that the server declined it, although the server is available and the credentials are valid.
    async fn inquire(
        &self,
        path: &str,
        body: Option<&Value>,
    ) -> Result<Result<Value, ErrorKind>, KeyServiceError> {
        let response = self.request(path, body).await?;
        match parse_response(&self.name, path, response.status(), response.body()) {
            Err(error)
                if matches!(
                    error.kind,
                    ErrorKind::Unavailable | ErrorKind::WrongCredentials
                ) =>
            {
                Err(error)
            }
            parsed => Ok(parsed.map_err(|error| error.kind)),
        }
    }

    fn data<T: DeserializeOwned>(
        &self,
        path: &str,
        response: &Response<Bytes>,
    ) -> Result<T, KeyServiceError> {
        let Data { data } = parse_response(&self.name, path, response.status(), response.body())?;
        Ok(data)
    }

    async fn request(
        &self,
        path: &str,
        body: Option<&Value>,
    ) -> Result<Response<Bytes>, KeyServiceError> {
        let (token, is_cached) = self.token().await?;
        let response = self.send(path, body, Some(&token)).await?;
        if !is_cached || response.status() != StatusCode::FORBIDDEN {
            return Ok(response);
        }
        // The token may have been revoked or exhausted, or may predate a change to the role's policies.
        self.session.lock().await.discard_token();
        let (token, _) = self.token().await?;
        self.send(path, body, Some(&token)).await
    }

    /// Returns a token, and whether it is from an earlier login.
    async fn token(&self) -> Result<(HeaderValue, bool), KeyServiceError> {
        match &self.connection.credentials {
            Credentials::Token(token) => Ok((self.header(token)?, false)),
            Credentials::TokenFile(path) => Ok((self.header(&self.secret(path)?)?, false)),
            Credentials::Login(login) => self.session_token(login).await,
        }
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
            client_certificate: self.client_certificate()?,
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
                _ if is_certificate_alert(&detail) => {
                    let detail = format!("the server requires a client certificate that it trusts (check `client_cert_file`): {detail}");
                    self.error(ErrorKind::WrongCredentials, detail)
                }
                // The alert is lost if the server closes the connection before the request is written.
                WebError::Http(HttpError::ConnectionBroken { .. }) if api.address.is_https() => {
                    let detail = format!("{detail} (if it requires mutual TLS, check `client_cert_file`)");
                    self.error(ErrorKind::Unavailable, detail)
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

    fn client_certificate(&self) -> Result<Option<ClientCertificate>, KeyServiceError> {
        let Some((chain_file, key_file)) = &self.connection.client_files else {
            return Ok(None);
        };
        let unusable = |detail: String| self.error(ErrorKind::WrongCredentials, detail);
        let certificate = ClientCertificate::read(&*self.host.disk, chain_file, key_file);
        let certificate = certificate.map_err(unusable)?;
        let validity = certificate.chain().next().and_then(certificate_validity);
        if let Some((_, end)) = validity.filter(|(_, end)| *end < self.host.clock.now()) {
            let file = chain_file.display();
            return Err(unusable(format!(
                "the certificate in {file} expired at {end}"
            )));
        }
        Ok(Some(certificate))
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

/// In TLS 1.3, a server rejects a client certificate after the handshake, which the HTTP client reports as a broken
/// connection.
fn is_certificate_alert(error: &str) -> bool {
    let alert = error.split_once("received fatal alert: ");
    alert.is_some_and(|(_, name)| name.contains("Certificate") || name.contains("UnknownCA"))
}
