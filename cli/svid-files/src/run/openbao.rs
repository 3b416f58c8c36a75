//! Reads secrets from an OpenBao or Vault server that trusts this process's identity (`mintmark oidc setup openbao`).
//!
//! The process logs in with a JWT-SVID and needs no other credential. Its leases are renewed while the command runs and
//! revoked when it exits. Responses are never printed, apart from their error messages.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use clap::Args;
use futures_util::future::join_all;
use http::{HeaderValue, Method, Request, Response, StatusCode, header};
use mintmark_cli_common::certificates::read_certificates;
use mintmark_cli_common::context::Context;
use mintmark_cli_common::oidc::role_name;
use mintmark_cli_common::output::RetryWarnings;
use mintmark_client::failure::{Exit, Failure};
use mintmark_client::notice::print_note;
use mintmark_client::workload_api::{self, workload_api_failure};
use mintmark_identity::secret::SecretBytes;
use mintmark_runtime::http::address::WebAddress;
use mintmark_runtime::http::client::HttpClient;
use mintmark_runtime::http::web::{system_web_trust, web_dial_target};
use mintmark_runtime::tls::web::WebTrust;
use serde::Deserialize;
use serde_json::{Map, Value, json};

/// Timeout per request, from connecting to the last byte.
const HTTP_TIMEOUT: Duration = Duration::from_secs(30);
const ANSWER_MAX: usize = 1024 * 1024;
/// The session token header in both OpenBao and Vault.
const TOKEN_HEADER: &str = "x-vault-token";
const MIN_RENEWAL_INTERVAL: Duration = Duration::from_secs(1);

/// Flags for connecting to OpenBao or Vault.
#[derive(Debug, Args)]
#[command(next_help_heading = "OpenBao or Vault")]
pub struct OpenBaoArgs {
    /// Server URL.
    #[arg(long, value_name = "URL", env = "BAO_ADDR")]
    bao_address: Option<WebAddress>,
    /// PEM file of CA certificates for verifying the server (default: the system trust store).
    #[arg(long, value_name = "FILE", env = "BAO_CACERT")]
    bao_ca: Option<PathBuf>,
    /// Mount path of the auth method that trusts this cluster, as configured by `mintmark oidc setup openbao`.
    #[arg(long, value_name = "PATH", default_value = "spiffe")]
    bao_mount: String,
    /// Role to log in with (default: derived from the SPIFFE ID path, such as shop-web for /shop/web).
    #[arg(long, value_name = "NAME")]
    bao_role: Option<String>,
    /// Audience required by the role.
    #[arg(long, value_name = "AUDIENCE", default_value = "openbao")]
    bao_audience: String,
}

/// The response to a login or token renewal.
#[derive(Deserialize)]
struct LoginAnswer {
    auth: Login,
}

#[derive(Deserialize)]
struct Login {
    client_token: String,
    #[serde(default)]
    lease_duration: u64,
    #[serde(default)]
    renewable: bool,
}

/// The response to reading a path.
#[derive(Deserialize)]
struct SecretResponse {
    #[serde(default)]
    lease_id: String,
    #[serde(default)]
    lease_duration: u64,
    #[serde(default)]
    renewable: bool,
    data: Map<String, Value>,
}

impl SecretResponse {
    /// Returns a field. The versioned KV engine nests the stored fields under `data`, next to `metadata`.
    fn field(&self, name: &str) -> Option<SecretBytes> {
        let stored = match (self.data.get("data"), self.data.get("metadata")) {
            (Some(Value::Object(stored)), Some(_)) => stored,
            _ => &self.data,
        };
        let text = match stored.get(name)? {
            Value::String(text) => text.clone(),
            Value::Null => return None,
            other => other.to_string(),
        };
        Some(SecretBytes::new(text.into_bytes()))
    }
}

/// A lease that expires unless renewed.
#[derive(Debug, Clone)]
struct Lease {
    /// Empty for the session token itself.
    id: String,
    /// Description for messages.
    what: String,
    left: Duration,
}

/// An authenticated session with a server.
pub struct OpenBaoSession {
    server: OpenBaoServer,
    token: HeaderValue,
    leases: Vec<Lease>,
    /// Responses by path, cached so that all fields of a dynamic credential come from the same request.
    read: BTreeMap<String, SecretResponse>,
}

struct OpenBaoServer {
    address: WebAddress,
    client: HttpClient,
}

impl OpenBaoSession {
    pub async fn log_in(args: &OpenBaoArgs, context: &Context) -> Result<Self, Failure> {
        let server = OpenBaoServer::from_args(args, context)?;
        let audience = [args.bao_audience.clone()];
        let mut client = workload_api::client(&context.args, &context.host).await?;
        let svids = client.fetch_jwt(&audience, None).await;
        let svids = svids.map_err(|e| workload_api_failure("fetch a JWT-SVID", &e))?;
        let Some(svid) = svids.into_iter().next() else {
            let what = "the agent gave no JWT-SVID";
            return Err(Failure::new("MM-3752", Exit::Failure, what));
        };
        let own_name = role_name(&svid.spiffe_id);
        let role = args.bao_role.as_deref().unwrap_or(&own_name);
        let path = format!("auth/{}/login", args.bao_mount.trim_matches('/'));
        let login = json!({ "role": role, "jwt": svid.token });
        let operation = format!("log in as {role}");
        let answer = server.send(Method::POST, &path, &login, None);
        let answer = answer
            .await
            .map_err(|failure| failure.why_not(&operation))?;
        let LoginAnswer { auth } = parse(&answer, &operation)?;
        let token = HeaderValue::from_str(&auth.client_token);
        let mut token = token.map_err(|_| unreadable(&operation))?;
        token.set_sensitive(true);
        let own = Lease {
            id: String::new(),
            what: "the login".to_owned(),
            left: Duration::from_secs(auth.lease_duration),
        };
        let is_renewed = auth.renewable && auth.lease_duration > 0;
        Ok(Self {
            server,
            token,
            leases: is_renewed.then_some(own).into_iter().collect(),
            read: BTreeMap::new(),
        })
    }

    /// Reads a field of the secret at `path`.
    pub async fn read(&mut self, path: &str, field: &str) -> Result<SecretBytes, Failure> {
        let operation = format!("read {path}");
        if !self.read.contains_key(path) {
            let answer = self
                .server
                .send(Method::GET, path, &Value::Null, Some(&self.token));
            let answer = answer
                .await
                .map_err(|failure| failure.why_not(&operation))?;
            let answer: SecretResponse = parse(&answer, &operation)?;
            if answer.renewable && !answer.lease_id.is_empty() {
                self.leases.push(Lease {
                    id: answer.lease_id.clone(),
                    what: path.to_owned(),
                    left: Duration::from_secs(answer.lease_duration),
                });
            }
            self.read.insert(path.to_owned(), answer);
        }
        let found = self.read.get(path).and_then(|answer| answer.field(field));
        found.ok_or_else(|| {
            let what = format!("{path} in OpenBao has no field {field}");
            Failure::new("MM-3752", Exit::NotFound, what)
        })
    }

    /// Renews the session token and all leases before they expire.
    pub async fn renew_leases(&self) -> Infallible {
        join_all(self.leases.iter().map(|lease| self.keep_lease(lease))).await;
        std::future::pending().await
    }

    async fn keep_lease(&self, lease: &Lease) {
        let (mut left, mut complaints) = (lease.left, RetryWarnings::default());
        loop {
            let pause = left
                .saturating_mul(2)
                .checked_div(3)
                .unwrap_or(MIN_RENEWAL_INTERVAL);
            tokio::time::sleep(pause.max(MIN_RENEWAL_INTERVAL)).await;
            match self.renew(lease).await {
                Ok(renewed) => {
                    left = renewed;
                    complaints.reset();
                }
                Err(failure) => {
                    left = left.checked_div(3).unwrap_or_default();
                    let then = "retrying; if this persists, restart the command, because its credentials will expire";
                    complaints.warn_once(&failure, then);
                }
            }
        }
    }

    async fn renew(&self, lease: &Lease) -> Result<Duration, Failure> {
        let operation = format!("renew {}", lease.what);
        let (path, asked) = match lease.id.as_str() {
            "" => ("auth/token/renew-self", json!({})),
            id => ("sys/leases/renew", json!({ "lease_id": id })),
        };
        let answer = self
            .server
            .send(Method::POST, path, &asked, Some(&self.token));
        let answer = answer
            .await
            .map_err(|failure| failure.why_not(&operation))?;
        let seconds = match lease.id.as_str() {
            "" => {
                parse::<LoginAnswer>(&answer, &operation)?
                    .auth
                    .lease_duration
            }
            _ => {
                #[derive(Deserialize)]
                struct RenewedLease {
                    lease_duration: u64,
                }
                parse::<RenewedLease>(&answer, &operation)?.lease_duration
            }
        };
        Ok(Duration::from_secs(seconds))
    }

    /// Revokes the session token, and with it all credentials created in the session.
    pub async fn log_out(self) {
        let (path, nothing) = ("auth/token/revoke-self", json!({}));
        let answer = self
            .server
            .send(Method::POST, path, &nothing, Some(&self.token));
        if let Err(failure) = answer.await {
            let failure = failure.why_not("revoke the credentials of the command");
            print_note(&format!("{failure}\nthey expire automatically"));
        }
    }
}

/// A failed request, with its exit code and reason.
struct RequestFailure {
    exit: Exit,
    reason: String,
}

impl RequestFailure {
    fn why_not(self, operation: &str) -> Failure {
        let what = format!("OpenBao does not let this process {operation}");
        let what = match self.exit {
            Exit::Denied => what,
            _ => format!("cannot {operation} in OpenBao"),
        };
        Failure::new("MM-3752", self.exit, what).with_reason(self.reason)
    }
}

impl OpenBaoServer {
    fn from_args(args: &OpenBaoArgs, context: &Context) -> Result<Self, Failure> {
        let address = args.bao_address.clone().ok_or_else(|| {
            let what = "the address of OpenBao or Vault is not set";
            Failure::new("MM-3752", Exit::Usage, what)
                .with_next_step("add --bao-address https://HOST:8200, or set BAO_ADDR")
        })?;
        let trust = match &args.bao_ca {
            _ if !address.is_https() => None,
            Some(file) => Some(WebTrust {
                roots: read_certificates(file, context)?,
                ..WebTrust::default()
            }),
            None => Some(system_web_trust(&context.host)),
        };
        let target =
            web_dial_target(&context.host, address.host_and_port(), trust).map_err(|error| {
                let what = "there is no CA certificate to verify OpenBao with";
                Failure::new("MM-3752", Exit::Usage, what)
                    .with_cause(&error)
                    .with_next_step("specify its CA certificate: --bao-ca FILE")
            })?;
        let client = HttpClient {
            network: Arc::clone(&context.host.network),
            target,
            timeout: HTTP_TIMEOUT,
            response_bytes_max: ANSWER_MAX,
        };
        Ok(Self { address, client })
    }

    async fn send(
        &self,
        method: Method,
        path: &str,
        body: &Value,
        token: Option<&HeaderValue>,
    ) -> Result<Response<Bytes>, RequestFailure> {
        let failed = |reason: String| RequestFailure {
            exit: Exit::Unavailable,
            reason,
        };
        let body = match body {
            Value::Null => Bytes::new(),
            body => body.to_string().into(),
        };
        let above = self.address.path().trim_end_matches('/');
        let request = Request::builder()
            .method(method)
            .uri(format!("{above}/v1/{path}"))
            .header(header::CONTENT_TYPE, "application/json");
        let request = token.into_iter().fold(request, |request, token| {
            request.header(TOKEN_HEADER, token)
        });
        let request = request.body(body).map_err(|e| failed(e.to_string()))?;
        let answer = self.client.send(request).await;
        let answer =
            answer.map_err(|e| failed(mintmark_runtime::error_text::describe_with_causes(&e)))?;
        if answer.status().is_success() {
            return Ok(answer);
        }
        Err(RequestFailure {
            exit: match answer.status() {
                StatusCode::NOT_FOUND => Exit::NotFound,
                status if status.is_client_error() => Exit::Denied,
                _ => Exit::Unavailable,
            },
            reason: errors(&answer),
        })
    }
}

/// Extracts the error messages from a response.
fn errors(answer: &Response<Bytes>) -> String {
    #[derive(Deserialize)]
    struct ErrorAnswer {
        #[serde(default)]
        errors: Vec<String>,
    }
    let said = serde_json::from_slice::<ErrorAnswer>(answer.body());
    let said = said.map(|said| said.errors).unwrap_or_default();
    // Multiple errors are formatted as a list under a heading with their count.
    let lines = said.iter().flat_map(|error| error.lines());
    let lines = lines.map(|line| line.trim().trim_start_matches("* "));
    let reasons = lines.filter(|line| !line.is_empty() && !line.ends_with("occurred:"));
    let reasons: Vec<&str> = reasons.collect();
    match reasons.is_empty() {
        true => format!("it returned {}", answer.status()),
        false => reasons.join("; "),
    }
}

/// Parses a response, discarding serde's error because it could contain part of a secret.
fn parse<T: for<'de> Deserialize<'de>>(
    answer: &Response<Bytes>,
    operation: &str,
) -> Result<T, Failure> {
    serde_json::from_slice(answer.body()).map_err(|_| unreadable(operation))
}

fn unreadable(operation: &str) -> Failure {
    let what = format!("cannot {operation} in OpenBao");
    Failure::new("MM-3752", Exit::Failure, what).with_reason("it returned an invalid response")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn answer(text: &str) -> Response<Bytes> {
        Response::new(Bytes::copy_from_slice(text.as_bytes()))
    }

    #[test]
    fn a_field_is_found_in_both_kinds_of_answers_and_never_shown() {
        let made = r#"{"lease_id": "l", "data": {"username": "u", "ttl": 7, "data": "d"}}"#;
        let stored = r#"{"data": {"data": {"username": "u"}, "metadata": {"version": 1}}}"#;
        let read = |text: &str, field: &str| {
            let answer: SecretResponse = parse(&answer(text), "read it").unwrap();
            let found = answer.field(field)?;
            Some(String::from_utf8(found.expose().to_vec()).unwrap())
        };
        for (text, field, value) in [
            (made, "username", Some("u")),
            (made, "ttl", Some("7")),
            (made, "data", Some("d")),
            (made, "password", None),
            (stored, "username", Some("u")),
            (stored, "version", None),
        ] {
            assert_eq!(read(text, field).as_deref(), value, "{field}");
        }
        let wrong = r#"{"data": "hunter2"}"#;
        let refused = parse::<SecretResponse>(&answer(wrong), "read it")
            .err()
            .unwrap();
        assert!(!refused.to_string().contains("hunter2"), "{refused}");
    }

    #[test]
    fn the_servers_own_words_say_why_it_refuses() {
        assert_eq!(errors(&answer(r#"{"errors": ["a", "b"]}"#)), "a; b");
        let list = r#"{"errors": ["1 error occurred:\n\t* permission denied\n\n"]}"#;
        assert_eq!(errors(&answer(list)), "permission denied");
        assert_eq!(errors(&answer("<html>")), "it returned 200 OK");
    }
}
