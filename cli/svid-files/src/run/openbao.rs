//! Reads secrets from a Vault or OpenBao server that trusts this process's identity (`mintmark oidc setup`).
//!
//! The process logs in with a JWT-SVID and needs no other credential. Its leases are renewed while the command runs and
//! revoked when it exits. Only errors, warnings and field names from server responses are ever printed.

mod lease;
mod settings;

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures_util::future::{join, join_all};
use http::{HeaderValue, StatusCode};
use mintmark_cli_common::certificates::read_certificates;
use mintmark_cli_common::context::Context;
use mintmark_cli_common::oidc::role_name;
use mintmark_client::failure::{Exit, Failure};
use mintmark_client::notice::print_note;
use mintmark_client::workload_api::{self, workload_api_failure};
use mintmark_identity::secret::SecretBytes;
use mintmark_proto::code;
use mintmark_runtime::environment::Environment;
use mintmark_runtime::error_text::describe_with_causes;
use mintmark_runtime::http::vault::{VaultApi, response_messages};
use mintmark_runtime::http::web::{Retries, WebClient};
use mintmark_runtime::tls::client_certificate::ClientCertificate;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::{Map, Value, json};

use self::lease::Lease;
pub use self::settings::OpenBaoArgs;
use self::settings::misconfigured;
use super::secret_binding::Product;

/// Timeout per request, from connecting to the last byte.
const HTTP_TIMEOUT: Duration = Duration::from_secs(30);
const RESPONSE_BYTES_MAX: usize = 1024 * 1024;
/// Retries for long enough to ride out a short leader election. A retried read may create a second credential, which is
/// revoked along with the token.
const RETRIES: Retries = Retries {
    attempts: 5,
    within: HTTP_TIMEOUT,
};
/// Retry delays for when a performance standby responds with 412 because the login has not been replicated to it yet.
const REPLICATION_PAUSES_MS: [u64; 3] = [250, 750, 2000];

/// The response to a login or token renewal.
#[derive(Deserialize)]
struct LoginResponse {
    auth: Login,
}

#[derive(Deserialize)]
struct Login {
    client_token: String,
    #[serde(flatten)]
    lease: Lease,
}

/// The response to reading a path.
#[derive(Deserialize)]
struct SecretResponse {
    #[serde(flatten)]
    lease: Lease,
    data: Map<String, Value>,
}

impl SecretResponse {
    /// The versioned KV engine nests the stored fields under `data`, next to `metadata`.
    fn fields(&self) -> &Map<String, Value> {
        match (self.data.get("data"), self.data.get("metadata")) {
            (Some(Value::Object(stored)), Some(_)) => stored,
            _ => &self.data,
        }
    }

    fn field(&self, name: &str) -> Option<SecretBytes> {
        let text = match self.fields().get(name)? {
            Value::String(text) => text.clone(),
            Value::Null => return None,
            other => other.to_string(),
        };
        Some(SecretBytes::new(text.into_bytes()))
    }
}

/// An authenticated session with a server.
pub struct OpenBaoSession {
    server: Server,
    token: HeaderValue,
    login: Lease,
    has_expired: AtomicBool,
    /// Responses by path, cached so that all fields of a dynamic credential come from the same request.
    read: BTreeMap<String, SecretResponse>,
}

impl OpenBaoSession {
    /// Logs in to the server, which must be the same for all `products`.
    pub async fn log_in(
        args: &OpenBaoArgs,
        products: &[Product],
        context: &Context,
    ) -> Result<Self, Failure> {
        let server = Server::new(args, products, context)?;
        let audiences = args.audiences(products);
        let mut client = workload_api::client(&context.args, &context.host).await?;
        let svids = client.fetch_jwt(&audiences, None).await;
        let svids = svids.map_err(|e| workload_api_failure("fetch a JWT-SVID", &e))?;
        let Some(svid) = svids.into_iter().next() else {
            let what = "the agent returned no JWT-SVID";
            return Err(Failure::new(code::OPENBAO_FAILED, what).with_exit(Exit::Failure));
        };
        let own_name = role_name(&svid.spiffe_id);
        let role = args.role.as_deref().unwrap_or(&own_name);
        let mount = args.mount.trim_matches('/');
        let path = format!("auth/{mount}/login");
        let operation = format!("log in as {role}");
        let body = json!({ "role": role, "jwt": svid.token });
        let response = server.request(&path, Some(&body), None).await;
        let LoginResponse { auth } = response.map_err(|rejection| {
            let failure = server.failure(&operation, &rejection);
            if !matches!(rejection.exit, Exit::Denied | Exit::NotFound) {
                return failure;
            }
            failure.with_next_step(format!(
                "check the namespace, the mount ({mount}), the role and the audience ({}), or set them with the --vault-* flags. \
                 The `mintmark oidc setup` command for {} and {} prints the server's configuration",
                audiences.join(", "),
                server.product.keyword(),
                svid.spiffe_id
            ))
        })?;
        let token = HeaderValue::from_str(&auth.client_token);
        let mut token = token.map_err(|_| server.failure(&operation, &invalid_response()))?;
        token.set_sensitive(true);
        Ok(Self {
            server,
            token,
            login: auth.lease,
            has_expired: AtomicBool::new(false),
            read: BTreeMap::new(),
        })
    }

    /// Reads a field of the secret at `path`.
    pub async fn read(&mut self, path: &str, field: &str) -> Result<SecretBytes, Failure> {
        let response = match self.read.remove(path) {
            Some(response) => response,
            None => self.read_path(path).await?,
        };
        let response = self.read.entry(path.to_owned()).or_insert(response);
        response.field(field).ok_or_else(|| {
            let what = format!("{path} in {} has no field {field}", self.server);
            let fields = response
                .fields()
                .iter()
                .filter(|(_, value)| !value.is_null());
            let names: Vec<&str> = fields.map(|(name, _)| name.as_str()).collect();
            Failure::new(code::OPENBAO_FAILED, what)
                .with_exit(Exit::NotFound)
                .with_next_step(format!("use one of its fields: {}", names.join(", ")))
        })
    }

    async fn read_path(&self, path: &str) -> Result<SecretResponse, Failure> {
        let rejection = match self.server.request(path, None, Some(&self.token)).await {
            Ok(response) => return Ok(response),
            Err(rejection) => rejection,
        };
        let failure = self.server.failure(&format!("read {path}"), &rejection);
        if matches!(rejection.exit, Exit::Denied | Exit::NotFound)
            && let Some(corrected) = self.kv2_path(path).await
        {
            let next = format!("this is a KV version 2 engine, so write the path as {corrected}");
            return Err(failure.with_next_step(next));
        }
        Err(failure)
    }

    /// Converts a `vault kv get` style path to its API path. The mount lookup is permitted for any token with access to
    /// the mount.
    async fn kv2_path(&self, path: &str) -> Option<String> {
        let lookup = format!("sys/internal/ui/mounts/{path}");
        let response = self.server.request(&lookup, None, Some(&self.token));
        let SecretResponse { data, .. } = response.await.ok()?;
        let mount = data.get("path")?.as_str()?;
        let name = path.strip_prefix(mount)?;
        let is_versioned = data.get("options")?.get("version")? == "2";
        (is_versioned && !name.starts_with("data/")).then(|| format!("{mount}data/{name}"))
    }

    fn leases(&self) -> impl Iterator<Item = (&String, &Lease)> {
        let leases = self.read.iter().map(|(path, read)| (path, &read.lease));
        leases.filter(|(_, lease)| !lease.lease_id.is_empty())
    }

    /// Renews the token and all leases for as long as the server allows, and reports each expiry.
    pub async fn renew_leases(&self) -> Infallible {
        let leases = self.leases().map(|(path, one)| self.keep_lease(path, one));
        let renewing = join(join_all(leases), std::future::pending::<()>());
        // The server revokes all leases when their token expires.
        tokio::select! {
            () = self.keep_login(), if self.login.lease_duration > 0 => {}
            _ = renewing => {}
        }
        self.has_expired.store(true, Ordering::Relaxed);
        for (path, _) in self.leases() {
            warn_expired(
                path,
                "the login reached its maximum TTL or could not be renewed",
            );
        }
        std::future::pending().await
    }

    async fn keep_login(&self) {
        let renew = async || {
            let renewed = self.post("auth/token/renew-self", json!({}), "renew the login");
            let LoginResponse { auth } = renewed.await?;
            Ok(auth.lease.lease_duration)
        };
        let what = format!("the login to {}", self.server);
        let clock = &*self.server.api.web.host.clock;
        self.login.keep(clock, &what, renew).await;
    }

    async fn keep_lease(&self, path: &str, lease: &Lease) {
        let operation = format!("renew {path}");
        let renew = async || {
            let body = json!({ "lease_id": lease.lease_id });
            let renewed: Lease = self.post("sys/leases/renew", body, &operation).await?;
            Ok(renewed.lease_duration)
        };
        if lease.lease_duration > 0 {
            let clock = &*self.server.api.web.host.clock;
            lease.keep(clock, path, renew).await;
            warn_expired(
                path,
                "the lease reached its maximum TTL or could not be renewed",
            );
        }
    }

    async fn post<T: DeserializeOwned>(
        &self,
        path: &str,
        body: Value,
        operation: &str,
    ) -> Result<T, Failure> {
        let response = self.server.send(path, Some(&body), Some(&self.token));
        let parsed = response.await.and_then(|body| parse(&body));
        parsed.map_err(|rejection| self.server.failure(operation, &rejection))
    }

    /// Revokes the token, and with it all credentials created in the session.
    pub async fn log_out(self) {
        if self.has_expired.load(Ordering::Relaxed) {
            return;
        }
        let (path, body) = ("auth/token/revoke-self", json!({}));
        if let Err(rejection) = self.server.send(path, Some(&body), Some(&self.token)).await {
            print_note(&format!(
                "warning: cannot revoke the login to {}, so the login and its credentials remain valid until \
                 they expire: {}",
                self.server, rejection.reason
            ));
        }
    }
}

fn warn_expired(path: &str, why: &str) {
    print_note(&format!(
        "warning[{}]: the credentials from {path} have expired, because {why}; restart the command to get new ones",
        code::LEASE_EXPIRED
    ));
}

struct Server {
    product: Product,
    api: VaultApi,
}

/// A failed request, with its exit code and reason.
struct Rejection {
    exit: Exit,
    reason: String,
}

impl std::fmt::Display for Server {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(self.product.name())?;
        match self.api.namespace.as_ref().map(HeaderValue::as_bytes) {
            Some(name) => write!(f, " (namespace {})", String::from_utf8_lossy(name)),
            None => Ok(()),
        }
    }
}

impl Server {
    fn new(args: &OpenBaoArgs, products: &[Product], context: &Context) -> Result<Self, Failure> {
        let environment = Environment::from_process();
        let product = products.first().copied().unwrap_or(Product::OpenBao);
        let settings = args.resolve(product, &environment)?;
        for other in products {
            if args.resolve(*other, &environment)? != settings {
                let what =
                    "the vault: and bao: references point to different servers or namespaces";
                return Err(misconfigured(what.to_owned())
                    .with_reason("the VAULT_* and BAO_* variables differ")
                    .with_next_step("nest two `mintmark run` commands, one for each server"));
            }
        }
        let roots = settings
            .ca_file
            .map(|file| read_certificates(&file, context));
        let roots = match roots.transpose() {
            // With plain HTTP, the CA file is needed only if a standby redirects to HTTPS.
            Err(_) if !settings.address.is_https() => Some(Vec::new()),
            roots => roots?,
        };
        let web = WebClient {
            host: context.host.clone(),
            timeout: HTTP_TIMEOUT,
            response_bytes_max: RESPONSE_BYTES_MAX,
        };
        let files = settings.client_files;
        let client_certificate = files
            .map(|(chain, key)| ClientCertificate::read(&*context.host.disk, &chain, &key))
            .transpose()
            .map_err(|problem| {
                misconfigured(problem).with_next_step(
                    "correct VAULT_CLIENT_CERT and VAULT_CLIENT_KEY, or their BAO_ equivalents",
                )
            })?;
        let api = VaultApi {
            client_certificate,
            web,
            address: settings.address,
            namespace: settings.namespace,
            roots,
        };
        Ok(Self { product, api })
    }

    /// Sends a request, prints the server's warnings and parses the response.
    async fn request<T: DeserializeOwned>(
        &self,
        path: &str,
        body: Option<&Value>,
        token: Option<&HeaderValue>,
    ) -> Result<T, Rejection> {
        let response = self.send(path, body, token).await?;
        for warning in response_messages(&response) {
            print_note(&format!("warning: {path} in {self}: {warning}"));
        }
        parse(&response)
    }

    /// Returns the body of a successful response.
    async fn send(
        &self,
        path: &str,
        body: Option<&Value>,
        token: Option<&HeaderValue>,
    ) -> Result<bytes::Bytes, Rejection> {
        let mut pauses = REPLICATION_PAUSES_MS.into_iter();
        let response = loop {
            let response = Box::pin(self.api.send(path, body, token, RETRIES)).await;
            let response = response.map_err(|error| Rejection {
                exit: Exit::Unavailable,
                reason: describe_with_causes(&error),
            })?;
            match (response.status(), pauses.next()) {
                (StatusCode::PRECONDITION_FAILED, Some(pause)) => {
                    tokio::time::sleep(Duration::from_millis(pause)).await;
                }
                _ => break response,
            }
        };
        let status = response.status();
        let exit = match status.as_u16() {
            200..300 => return Ok(response.into_body()),
            404 => Exit::NotFound,
            // 472 and 473: the node is a standby.
            408 | 412 | 429 | 472 | 473 => Exit::Unavailable,
            400..500 => Exit::Denied,
            _ => Exit::Unavailable,
        };
        let mut reason = response_messages(response.body()).join("; ");
        if reason.is_empty() {
            // For a deleted KV version, the response still has the metadata.
            reason = match (exit, parse::<SecretResponse>(response.body())) {
                (Exit::NotFound, Ok(_)) => "its latest version was deleted".to_owned(),
                _ => format!("it returned {status}"),
            };
        }
        Err(Rejection { exit, reason })
    }

    fn failure(&self, operation: &str, rejection: &Rejection) -> Failure {
        let what = match rejection.exit {
            Exit::Denied => format!("{self} does not allow this process to {operation}"),
            _ => format!("cannot {operation} in {self}"),
        };
        let failure = Failure::new(code::OPENBAO_FAILED, what)
            .with_exit(rejection.exit)
            .with_reason(&rejection.reason);
        match rejection.exit {
            Exit::Unavailable => failure.with_next_step(format!(
                "check that {} is the right address, that the server is unsealed, and that --vault-ca has its CA",
                self.api.address
            )),
            _ => failure,
        }
    }
}

/// Parses a response, discarding serde's error because it could contain part of a secret.
fn parse<T: DeserializeOwned>(body: &[u8]) -> Result<T, Rejection> {
    serde_json::from_slice(body).map_err(|_| invalid_response())
}

fn invalid_response() -> Rejection {
    Rejection {
        exit: Exit::Failure,
        reason: "it returned an invalid response".to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_field_is_found_in_both_kinds_of_answers_and_never_shown() {
        let made = r#"{"lease_id": "l", "data": {"username": "u", "ttl": 7, "data": "d"}}"#;
        let stored = r#"{"data": {"data": {"username": "u"}, "metadata": {"version": 1}}}"#;
        let read = |text: &str, field: &str| {
            let answer: SecretResponse = serde_json::from_str(text).unwrap();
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
        let refused = parse::<SecretResponse>(br#"{"data": "hunter2"}"#)
            .err()
            .unwrap();
        assert!(!refused.reason.contains("hunter2"), "{}", refused.reason);
    }
}
