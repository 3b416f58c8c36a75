//! Parses the subset of kubeconfig that uses files, tokens, certificates and credential plugins.
//!
//! Unsupported options that would affect trust or identity are rejected with an error that names the option.

use std::path::{Path, PathBuf};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use mintmark_runtime::config::{self, ConfigFormat};
use mintmark_runtime::disk::Disk;
use mintmark_runtime::network::Address;
use mintmark_runtime::tls::web::WebTrust;
use serde::Deserialize;
use serde_json::json;

use super::exec::Plugin;
use super::{
    ConnectionSettings, KubernetesAccess, KubernetesError, certificates, private_key, read,
    text_of, unusable,
};

#[derive(Deserialize)]
#[serde(rename_all = "kebab-case")]
struct Kubeconfig {
    #[serde(default)]
    current_context: String,
    #[serde(default)]
    contexts: Vec<NamedItem>,
    #[serde(default)]
    clusters: Vec<NamedItem>,
    #[serde(default)]
    users: Vec<NamedItem>,
}

/// An element of the contexts, clusters or users list.
#[derive(Deserialize)]
struct NamedItem {
    name: String,
    context: Option<Context>,
    cluster: Option<Cluster>,
    user: Option<User>,
}

#[derive(Deserialize)]
struct Context {
    cluster: String,
    #[serde(default)]
    user: String,
}

#[derive(Deserialize)]
#[serde(rename_all = "kebab-case")]
struct Cluster {
    server: String,
    certificate_authority: Option<PathBuf>,
    certificate_authority_data: Option<String>,
    #[serde(default)]
    insecure_skip_tls_verify: bool,
    tls_server_name: Option<String>,
    proxy_url: Option<String>,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "kebab-case")]
struct User {
    client_certificate: Option<PathBuf>,
    client_certificate_data: Option<String>,
    client_key: Option<PathBuf>,
    client_key_data: Option<String>,
    token: Option<String>,
    #[serde(rename = "tokenFile")]
    token_file: Option<PathBuf>,
    username: Option<String>,
    #[serde(rename = "as")]
    impersonated_user: Option<String>,
    exec: Option<Plugin>,
    auth_provider: Option<serde::de::IgnoredAny>,
}

/// Loads the connection settings of the current context, and the plugin that supplies its credentials, if any.
pub(super) fn load_kubeconfig(
    disk: &dyn Disk,
    path: &Path,
    access: &KubernetesAccess,
) -> Result<(ConnectionSettings, Option<Plugin>), KubernetesError> {
    let content = read(disk, path)?;
    let text = text_of(path, &content)?;
    // Kubeconfig files usually have no extension to detect the format from.
    let config: Kubeconfig = config::parse(&text, ConfigFormat::Yaml, path)?;
    let missing = |what: &str, name: &str| unusable(path, format!("it has no {what} {name:?}"));

    let current = config.current_context.as_str();
    let context = find(config.contexts, current, |one| one.context);
    let context = context.ok_or_else(|| missing("context", current))?;
    let cluster = find(config.clusters, &context.cluster, |one| one.cluster);
    let cluster = cluster.ok_or_else(|| missing("cluster", &context.cluster))?;
    let user = match context.user.as_str() {
        "" => User::default(),
        name => find(config.users, name, |one| one.user).ok_or_else(|| missing("user", name))?,
    };
    check_supported(&cluster, &user, access).map_err(|problem| unusable(path, problem))?;

    let files = KubeconfigFileReader { disk, path };
    let roots = files.either(
        cluster.certificate_authority,
        cluster.certificate_authority_data,
    )?;
    let roots = roots.ok_or_else(|| unusable(path, "its cluster has no certificate-authority"))?;
    let chain = files.either(user.client_certificate, user.client_certificate_data)?;
    let key = files.either(user.client_key, user.client_key_data)?;
    let identity = match (chain, key) {
        (Some(chain), Some(key)) => Some((certificates(path, &chain)?, private_key(path, &key)?)),
        (None, None) => None,
        _ => {
            return Err(unusable(
                path,
                "a client certificate and its key must be set together",
            ));
        }
    };
    let token = match (user.token, user.token_file) {
        (Some(token), _) => Some(token),
        (None, Some(file)) => {
            let file = files.beside(&file);
            Some(text_of(&file, &read(disk, &file)?)?)
        }
        (None, None) => None,
    };
    let info =
        json!({"server": cluster.server, "certificate-authority-data": STANDARD.encode(&roots)});
    // As in client-go, a static credential takes precedence.
    let plugin = user.exec.filter(|_| token.is_none() && identity.is_none());
    let plugin = plugin.map(|plugin| plugin.resolve(&files.beside(Path::new("")), info));
    let plugin = plugin
        .transpose()
        .map_err(|problem| unusable(path, problem))?;
    let settings = ConnectionSettings {
        address: address(&cluster.server).ok_or_else(|| {
            unusable(
                path,
                format!("{:?} is not https://HOST:PORT", cluster.server),
            )
        })?,
        trust: WebTrust {
            roots: certificates(path, &roots)?,
            identity,
            ..WebTrust::default()
        },
        token,
    };
    Ok((settings, plugin))
}

fn check_supported(
    cluster: &Cluster,
    user: &User,
    access: &KubernetesAccess,
) -> Result<(), String> {
    let unsupported = [
        (cluster.insecure_skip_tls_verify, "insecure-skip-tls-verify"),
        (cluster.tls_server_name.is_some(), "tls-server-name"),
        (cluster.proxy_url.is_some(), "proxy-url"),
        (user.auth_provider.is_some(), "auth-provider"),
        (user.impersonated_user.is_some(), "as"),
        (user.username.is_some(), "username"),
    ];
    if let Some((_, key)) = unsupported.iter().find(|(is_used, _)| *is_used) {
        let problem = format!(
            "{key} is not supported; use certificate-authority, and a token or a client certificate"
        );
        return Err(problem);
    }
    let names_file = user.token_file.is_some() || user.client_key.is_some();
    if names_file && matches!(access, KubernetesAccess::SelfContainedKubeconfig(_)) {
        return Err("a connected cluster's kubeconfig must contain its credentials; replace tokenFile with token, or client-key with client-key-data".to_owned());
    }
    if user.exec.is_some() && !matches!(access, KubernetesAccess::KubeconfigWithExec(_)) {
        return Err("exec runs a program, which is not enabled; use a token or a client certificate, or set kubernetes.allow_exec = true on a server".to_owned());
    }
    Ok(())
}

fn find<T>(
    list: Vec<NamedItem>,
    name: &str,
    content: impl Fn(NamedItem) -> Option<T>,
) -> Option<T> {
    let found = list.into_iter().find(|one| one.name == name);
    found.and_then(content)
}

/// Parses `https://HOST[:PORT][/]`.
fn address(server: &str) -> Option<Address> {
    let rest = server.strip_prefix("https://")?;
    let authority = rest.strip_suffix('/').unwrap_or(rest);
    let with_port = Address::parse(authority);
    with_port
        .or_else(|_| Address::parse(&format!("{authority}:443")))
        .ok()
}

struct KubeconfigFileReader<'a> {
    disk: &'a dyn Disk,
    path: &'a Path,
}

impl KubeconfigFileReader<'_> {
    /// Resolves a path relative to the kubeconfig file.
    fn beside(&self, file: &Path) -> PathBuf {
        let folder = self.path.parent().unwrap_or(Path::new(""));
        folder.join(file)
    }

    /// Reads inline data or a file. As in kubectl, inline data takes precedence.
    fn either(
        &self,
        file: Option<PathBuf>,
        data: Option<String>,
    ) -> Result<Option<Vec<u8>>, KubernetesError> {
        if let Some(data) = data {
            let data = STANDARD.decode(data.trim());
            let data = data.map_err(|_| unusable(self.path, "its data is not base64"))?;
            return Ok(Some(data));
        }
        file.map(|file| read(self.disk, &self.beside(&file)))
            .transpose()
    }
}
