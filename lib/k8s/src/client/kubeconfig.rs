//! Parses the subset of kubeconfig that uses files, tokens, certificates and credential plugins.
//!
//! Unsupported options that would affect trust or identity are rejected with an error that names the option.

use std::path::{Path, PathBuf};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use mintmark_runtime::config::{self, ConfigFormat};
use mintmark_runtime::disk::Disk;
use mintmark_runtime::http::address::{BaseUrl, with_ipv6_brackets};
use mintmark_runtime::http::outbound::Proxy;
use mintmark_runtime::tls::web::WebTrust;
use rustls_pki_types::ServerName;
use serde::{Deserialize, Deserializer};
use serde_json::json;

use super::exec::Plugin;
use super::{
    ConnectionSettings, KubernetesAccess, KubernetesError, Route, certificates, private_key, read,
    text_of, unusable,
};

#[derive(Deserialize)]
#[serde(rename_all = "kebab-case")]
struct Kubeconfig {
    #[serde(default)]
    current_context: String,
    contexts: Option<Vec<NamedItem>>,
    clusters: Option<Vec<NamedItem>>,
    users: Option<Vec<NamedItem>>,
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
    #[serde(default, deserialize_with = "non_empty")]
    certificate_authority: Option<PathBuf>,
    #[serde(default, deserialize_with = "non_empty")]
    certificate_authority_data: Option<String>,
    #[serde(default)]
    insecure_skip_tls_verify: bool,
    #[serde(default, deserialize_with = "non_empty")]
    tls_server_name: Option<String>,
    #[serde(default, deserialize_with = "non_empty")]
    proxy_url: Option<String>,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "kebab-case")]
struct User {
    #[serde(default, deserialize_with = "non_empty")]
    client_certificate: Option<PathBuf>,
    #[serde(default, deserialize_with = "non_empty")]
    client_certificate_data: Option<String>,
    #[serde(default, deserialize_with = "non_empty")]
    client_key: Option<PathBuf>,
    #[serde(default, deserialize_with = "non_empty")]
    client_key_data: Option<String>,
    #[serde(default, deserialize_with = "non_empty")]
    token: Option<String>,
    #[serde(rename = "tokenFile", default, deserialize_with = "non_empty")]
    token_file: Option<PathBuf>,
    #[serde(default, deserialize_with = "non_empty")]
    username: Option<String>,
    #[serde(rename = "as", default, deserialize_with = "non_empty")]
    impersonated_user: Option<String>,
    exec: Option<Plugin>,
    auth_provider: Option<serde::de::IgnoredAny>,
}

/// Templates write an empty string for an unused key, which client-go treats as absent.
fn non_empty<'de, D: Deserializer<'de>, T: From<String>>(input: D) -> Result<Option<T>, D::Error> {
    let text = Option::<String>::deserialize(input)?;
    Ok(text.filter(|text| !text.is_empty()).map(T::from))
}

/// Loads the connection settings of the current context, and the plugin that supplies its credentials, if any. The roots
/// are empty if the cluster has no CA.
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
    let (server, route) = locate(&cluster).map_err(|problem| unusable(path, problem))?;

    let files = KubeconfigFileReader { disk, path };
    let roots = files.either(
        cluster.certificate_authority,
        cluster.certificate_authority_data,
    )?;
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
    let info = json!({
        "server": cluster.server,
        "tls-server-name": cluster.tls_server_name,
        "proxy-url": cluster.proxy_url,
        "certificate-authority-data": roots.as_ref().map(|pem| STANDARD.encode(pem)),
    });
    // As in client-go, a static credential takes precedence.
    let plugin = user.exec.filter(|_| token.is_none() && identity.is_none());
    let plugin = plugin.map(|plugin| plugin.resolve(&files.beside(Path::new("")), info));
    let plugin = plugin
        .transpose()
        .map_err(|problem| unusable(path, problem))?;
    let settings = ConnectionSettings {
        address: server.host_and_port().clone(),
        trust: WebTrust {
            roots: roots.map_or(Ok(Vec::new()), |pem| certificates(path, &pem))?,
            identity,
            ..WebTrust::default()
        },
        token,
        route,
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
    list: Option<Vec<NamedItem>>,
    name: &str,
    content: impl Fn(NamedItem) -> Option<T>,
) -> Option<T> {
    let found = list?.into_iter().find(|one| one.name == name);
    found.and_then(content)
}

fn locate(cluster: &Cluster) -> Result<(BaseUrl, Route), String> {
    let server = with_ipv6_brackets(&cluster.server)
        .parse::<BaseUrl>()
        .ok()
        .filter(BaseUrl::is_https)
        .ok_or_else(|| format!("{:?} is not https://HOST[:PORT][/PATH]", cluster.server))?;
    let server_name = cluster.tls_server_name.as_ref().map(|name| {
        ServerName::try_from(name.clone())
            .map_err(|_| format!("tls-server-name {name:?} is not a host name or an IP address"))
    });
    let proxy = cluster
        .proxy_url
        .as_ref()
        .map(|url| Proxy::parse("proxy-url", url));
    let route = Route {
        path_prefix: server.path_prefix().to_owned(),
        server_name: server_name.transpose()?,
        proxy: proxy.transpose().map_err(|error| error.to_string())?,
    };
    Ok((server, route))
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
            // `base64` wraps its output.
            let data = STANDARD.decode(data.split_whitespace().collect::<String>());
            let data = data.map_err(|_| unusable(self.path, "its data is not base64"))?;
            return Ok(Some(data));
        }
        file.map(|file| read(self.disk, &self.beside(&file)))
            .transpose()
    }
}
