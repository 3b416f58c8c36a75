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
    /// Path of a token file. If no credentials are configured, `VAULT_TOKEN` or `BAO_TOKEN` is used.
    pub token_file: Option<PathBuf>,
    /// Log in with AppRole.
    pub approle: Option<AppRoleConfig>,
    /// Log in with a Kubernetes service account.
    pub kubernetes: Option<KubernetesLoginConfig>,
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

pub(super) enum Credentials {
    Token(Zeroizing<String>),
    TokenFile(PathBuf),
    Login(Login),
}

/// A login method that obtains a token using a role and a secret read from a file.
pub(super) struct Login {
    pub path: String,
    /// The name of the role's field, and the role.
    pub role: (&'static str, String),
    /// The name of the secret's field, and its file.
    pub secret: (&'static str, PathBuf),
    /// Whether the server locks out the role after several failed login attempts.
    pub has_lockout: bool,
}

pub(super) struct Connection {
    pub address: WebAddress,
    pub namespace: Option<HeaderValue>,
    pub ca_file: Option<PathBuf>,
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
        Ok(Connection {
            address: parsed,
            namespace,
            ca_file: setting(self.ca_file, environment, "CACERT")?,
            credentials,
        })
    }

    fn credentials(&self, environment: &Environment) -> Result<Credentials, String> {
        let login_path = |setting, mount: &Option<String>, default| {
            let mount = checked_path(setting, mount.as_deref().unwrap_or(default))?;
            let mount = mount.strip_prefix("auth/").unwrap_or(&mount);
            Ok::<_, String>(format!("auth/{mount}/login"))
        };
        match (&self.token_file, &self.approle, &self.kubernetes) {
            (Some(path), None, None) => Ok(Credentials::TokenFile(path.clone())),
            (None, Some(approle), None) => Ok(Credentials::Login(Login {
                path: login_path("approle.mount", &approle.mount, "approle")?,
                role: ("role_id", approle.role_id.clone()),
                secret: ("secret_id", approle.secret_id_file.clone()),
                has_lockout: true,
            })),
            (None, None, Some(kubernetes)) => {
                let file = kubernetes.token_file.clone();
                Ok(Credentials::Login(Login {
                    path: login_path("kubernetes.mount", &kubernetes.mount, "kubernetes")?,
                    role: ("role", kubernetes.role.clone()),
                    secret: ("jwt", file.unwrap_or_else(|| SERVICE_ACCOUNT_TOKEN.into())),
                    has_lockout: false,
                }))
            }
            (None, None, None) => {
                let token: String = setting(None, environment, "TOKEN")?.ok_or(
                    "set `token_file`, `approle` or `kubernetes`, or the variable VAULT_TOKEN or BAO_TOKEN",
                )?;
                Ok(Credentials::Token(Zeroizing::new(token)))
            }
            _ => Err("set only one of `token_file`, `approle` and `kubernetes`".to_owned()),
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
