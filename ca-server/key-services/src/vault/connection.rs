//! The address and credentials of a Vault or OpenBao server, read from the configuration and the environment.

use std::path::PathBuf;

use http::HeaderValue;
use mintmark_runtime::environment::Environment;
use mintmark_runtime::http::address::WebAddress;
use serde::Deserialize;
use zeroize::Zeroizing;

const SERVICE_ACCOUNT_TOKEN: &str = "/var/run/secrets/kubernetes.io/serviceaccount/token";

/// The settings that the transit and PKI tables share.
#[derive(Debug, Clone, Default)]
pub struct ConnectionConfig {
    /// The server's URL. Defaults to `VAULT_ADDR` or `BAO_ADDR`.
    pub address: Option<String>,
    /// Defaults to `VAULT_NAMESPACE` or `BAO_NAMESPACE`.
    pub namespace: Option<String>,
    /// PEM file that replaces the system's roots. Defaults to `VAULT_CACERT` or `BAO_CACERT`.
    pub ca_file: Option<PathBuf>,
    /// PEM file with a client certificate and its intermediates. Defaults to `VAULT_CLIENT_CERT` or `BAO_CLIENT_CERT`.
    pub client_cert_file: Option<PathBuf>,
    /// PEM file with its key. Defaults to `VAULT_CLIENT_KEY` or `BAO_CLIENT_KEY`.
    pub client_key_file: Option<PathBuf>,
    /// Path of a token file. If no credentials are configured, `VAULT_TOKEN` or `BAO_TOKEN` is used.
    pub token_file: Option<PathBuf>,
    /// Log in with AppRole.
    pub approle: Option<AppRoleConfig>,
    /// Log in with a Kubernetes service account.
    pub kubernetes: Option<KubernetesLoginConfig>,
    /// Log in with the client certificate.
    pub cert: Option<CertLoginConfig>,
}

/// An AppRole login.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct AppRoleConfig {
    role_id: String,
    secret_id_file: PathBuf,
    mount: Option<String>,
}

/// A login with a Kubernetes service account token.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct KubernetesLoginConfig {
    role: String,
    token_file: Option<PathBuf>,
    mount: Option<String>,
}

/// A login with the client certificate.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct CertLoginConfig {
    /// By default, the server selects a role that matches the certificate.
    role: Option<String>,
    mount: Option<String>,
}

pub(super) enum Credentials {
    Token(Zeroizing<String>),
    TokenFile(PathBuf),
    Login(Login),
}

/// A login that obtains a token.
pub(super) struct Login {
    /// The auth method's path, including `auth/`.
    pub mount: String,
    pub role: String,
    pub method: LoginMethod,
}

/// An auth method, and the file with its secret.
pub(super) enum LoginMethod {
    AppRole(PathBuf),
    Kubernetes(PathBuf),
    Certificate,
}

pub(super) struct Connection {
    pub address: WebAddress,
    pub namespace: Option<HeaderValue>,
    pub ca_file: Option<PathBuf>,
    /// The client certificate and its key.
    pub client_files: Option<(PathBuf, PathBuf)>,
    pub credentials: Credentials,
}

impl ConnectionConfig {
    pub(super) fn resolve(self, environment: &Environment) -> Result<Connection, String> {
        let credentials = self.credentials(environment)?;
        let address = setting(self.address, environment, "ADDR")?
            .ok_or("`address` is missing, and neither VAULT_ADDR nor BAO_ADDR is set")?;
        let parsed = address.parse::<WebAddress>();
        let parsed = parsed.map_err(|error| format!("the address {error}"))?;
        if parsed.path().contains('?') {
            return Err("the address must not have a query".to_owned());
        }
        let namespace = setting(self.namespace, environment, "NAMESPACE")?
            .filter(|namespace| namespace != "/")
            .map(|namespace| checked_path("namespace", &namespace))
            .transpose()?
            .and_then(|namespace| namespace.parse().ok());
        let is_required = self.cert.is_some() || self.client_cert_file.is_some();
        let client_files = match (
            setting(self.client_cert_file, environment, "CLIENT_CERT")?,
            setting(self.client_key_file, environment, "CLIENT_KEY")?,
        ) {
            _ if is_required && !parsed.is_https() => {
                return Err("a client certificate requires an https:// address".to_owned());
            }
            (Some(chain), Some(key)) => parsed.is_https().then_some((chain, key)),
            (None, None) if !is_required => None,
            _ => return Err("set both `client_cert_file` and `client_key_file`".to_owned()),
        };
        Ok(Connection {
            client_files,
            address: parsed,
            namespace,
            ca_file: setting(self.ca_file, environment, "CACERT")?,
            credentials,
        })
    }

    fn credentials(&self, environment: &Environment) -> Result<Credentials, String> {
        let mount_path = |setting, mount: &Option<String>, default| {
            let mount = checked_path(setting, mount.as_deref().unwrap_or(default))?;
            let mount = mount.strip_prefix("auth/").unwrap_or(&mount);
            Ok::<_, String>(format!("auth/{mount}"))
        };
        match (
            &self.token_file,
            &self.approle,
            &self.kubernetes,
            &self.cert,
        ) {
            (Some(path), None, None, None) => Ok(Credentials::TokenFile(path.clone())),
            (None, Some(approle), None, None) => Ok(Credentials::Login(Login {
                mount: mount_path("approle.mount", &approle.mount, "approle")?,
                role: approle.role_id.clone(),
                method: LoginMethod::AppRole(approle.secret_id_file.clone()),
            })),
            (None, None, Some(kubernetes), None) => {
                let file = kubernetes.token_file.clone();
                let file = file.unwrap_or_else(|| SERVICE_ACCOUNT_TOKEN.into());
                Ok(Credentials::Login(Login {
                    mount: mount_path("kubernetes.mount", &kubernetes.mount, "kubernetes")?,
                    role: kubernetes.role.clone(),
                    method: LoginMethod::Kubernetes(file),
                }))
            }
            (None, None, None, Some(cert)) => Ok(Credentials::Login(Login {
                mount: mount_path("cert.mount", &cert.mount, "cert")?,
                role: cert.role.clone().unwrap_or_default(),
                method: LoginMethod::Certificate,
            })),
            (None, None, None, None) => {
                let token: String = setting(None, environment, "TOKEN")?.ok_or(
                    "set `token_file`, `approle`, `kubernetes` or `cert`, or the variable VAULT_TOKEN or BAO_TOKEN",
                )?;
                Ok(Credentials::Token(Zeroizing::new(token)))
            }
            _ => Err("set only one of `token_file`, `approle`, `kubernetes` and `cert`".to_owned()),
        }
    }
}

/// Returns the configured value, falling back to `VAULT_suffix` or `BAO_suffix`. Fails if the two variables differ,
/// because guessing could send one server's token to the other server.
fn setting<T: From<String>>(
    configured: Option<T>,
    environment: &Environment,
    suffix: &str,
) -> Result<Option<T>, String> {
    if configured.is_some() {
        return Ok(configured);
    }
    let variable = |product| environment.get(&format!("{product}_{suffix}"));
    match (variable("VAULT"), variable("BAO")) {
        (Some(vault), Some(bao)) if vault != bao => Err(format!(
            "VAULT_{suffix} and BAO_{suffix} differ; unset one of them"
        )),
        (vault, bao) => Ok(vault.or(bao).map(|value| value.trim().to_owned().into())),
    }
}

/// Returns a mount path or name without surrounding slashes, if it is safe in a URL.
///
/// # Errors
/// The error message includes `setting`.
pub fn checked_path(setting: &str, value: &str) -> Result<String, String> {
    let path = value.trim_matches('/');
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || "-_.@".contains(c);
    let is_segment = |part: &str| !matches!(part, "" | "." | "..") && part.chars().all(is_allowed);
    if path.split('/').all(is_segment) {
        Ok(path.to_owned())
    } else {
        Err(format!(
            "`{setting}` must consist of letters, digits and `-_.@/`, but is {value:?}"
        ))
    }
}
