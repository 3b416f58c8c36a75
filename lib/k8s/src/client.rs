//! A minimal Kubernetes API client with JSON requests and watches, configured in-cluster or from a kubeconfig.
//!
//! Credential files are reread for each request, so tokens and certificates can rotate. The system's roots are
//! trusted only for a kubeconfig without a CA, and a credential plugin runs only with
//! [`KubernetesAccess::KubeconfigWithExec`].

use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::{HeaderValue, Method, Request, Response, StatusCode, header};
use mintmark_identity::clock::Timestamp;
use mintmark_identity::pem::{self, PemError};
use mintmark_identity::svid::x509::usability::{check_roots, check_validity};
use mintmark_identity::text;
use mintmark_runtime::boot_instant::OsClock;
use mintmark_runtime::config::ConfigError;
use mintmark_runtime::dial::DialTarget;
use mintmark_runtime::disk::Disk;
use mintmark_runtime::host::Host;
use mintmark_runtime::http::client::{HttpClient, HttpError};
use mintmark_runtime::http::outbound::{Proxy, https_network};
use mintmark_runtime::network::{Address, Network};
use mintmark_runtime::tls::failure::{TrustSource, explain_tls_failure};
use mintmark_runtime::tls::system_roots::load_system_roots;
use mintmark_runtime::tls::web::{CertificateChecks, WebTrust, web_client_config};
use rustls_pki_types::pem::PemObject as _;
use rustls_pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use serde::Serialize;
use serde::de::DeserializeOwned;

use self::exec::CredentialCache;

mod exec;
mod expiry;
mod kubeconfig;
mod watch;

pub use self::watch::{ObjectChange, ObjectWatch};

/// The directory in which Kubernetes mounts a pod's service account.
const SERVICE_ACCOUNT: &str = "/var/run/secrets/kubernetes.io/serviceaccount";
/// Timeout per request.
const TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum response size. A node with the maximum supported number of pods returns about 2 MiB.
const ANSWER_MAX: usize = 32 * 1024 * 1024;
/// Maximum length of a Kubernetes object name.
pub const OBJECT_NAME_LEN_MAX: usize = 253;
/// Maximum number of characters of a message to include in an error.
const MESSAGE_MAX: usize = 300;

/// A client for one cluster's API. Clones share the credentials of a plugin.
#[derive(Clone)]
pub struct KubernetesClient {
    host: Host,
    access: KubernetesAccess,
    credentials: Arc<CredentialCache>,
}

impl fmt::Debug for KubernetesClient {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Kubernetes").field(&self.access).finish()
    }
}

/// The source of the API's address and credentials.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum KubernetesAccess {
    /// The service account of this process's pod.
    InCluster,
    /// A kubeconfig file.
    Kubeconfig(PathBuf),
    /// A kubeconfig file whose credentials must be inline. The file is supplied by the cluster's admin, who could
    /// otherwise have any file that this process can read sent to them as a bearer token.
    SelfContainedKubeconfig(PathBuf),
    /// A kubeconfig file that may name a credential plugin. Anyone who can write the file can run programs as this process.
    KubeconfigWithExec(PathBuf),
    /// Explicit settings, as needed for a kubelet.
    Direct(KubernetesEndpoint),
}

impl KubernetesAccess {
    /// Uses a kubeconfig if there is one, and otherwise the pod's service account.
    #[must_use]
    pub fn new(kubeconfig: Option<PathBuf>, allow_exec: bool) -> Self {
        match kubeconfig {
            Some(path) if allow_exec => Self::KubeconfigWithExec(path),
            Some(path) => Self::Kubeconfig(path),
            None => Self::InCluster,
        }
    }

    /// Validates a kubeconfig and the files that it references, without contacting the cluster or running a plugin.
    ///
    /// # Errors
    /// Fails if the kubeconfig cannot be used to send requests.
    pub fn check(&self, disk: &dyn Disk) -> Result<(), KubernetesError> {
        let (Self::Kubeconfig(path)
        | Self::SelfContainedKubeconfig(path)
        | Self::KubeconfigWithExec(path)) = self
        else {
            return Ok(());
        };
        let (mut settings, plugin) = kubeconfig::load_kubeconfig(disk, path, self)?;
        // The system's roots are loaded for each request, which leaves only the client certificate to check.
        if settings.trust.roots.is_empty() {
            settings.trust.checks = CertificateChecks::None;
        }
        web_client_config(Arc::new(OsClock), settings.trust)
            .map_err(|error| unusable(path, error))?;
        let installed = plugin.map_or(Ok(()), |plugin| plugin.check_installed(disk));
        installed.map_err(|problem| unusable(path, problem))
    }

    /// Reports an expired CA or client certificate in a kubeconfig. [`Self::check`] reports all other problems.
    pub fn expiry_problem(&self, disk: &dyn Disk, now: Timestamp) -> Option<String> {
        let (Self::Kubeconfig(path)
        | Self::SelfContainedKubeconfig(path)
        | Self::KubeconfigWithExec(path)) = self
        else {
            return None;
        };
        let trust = kubeconfig::load_kubeconfig(disk, path, self).ok()?.0.trust;
        let own = trust.identity.as_ref().and_then(|(chain, _)| chain.first());
        let checked = own.map_or(Ok(()), |leaf| check_validity(leaf, now));
        let problem = checked.and(check_roots(&trust.roots, now)).err()?;
        Some(format!("{}: {problem}", path.display()))
    }
}

/// An explicit address and its credential files.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KubernetesEndpoint {
    /// The server's address.
    pub address: Address,
    /// PEM file with the CAs to trust. Defaults to the CA of the pod's service account.
    pub ca_file: Option<PathBuf>,
    /// How the server's certificate is verified.
    pub checks: CertificateChecks,
    /// File with the bearer token. Defaults to the pod's service account token.
    pub token_file: Option<PathBuf>,
}

/// An error from a Kubernetes API request.
#[derive(Debug, thiserror::Error)]
pub enum KubernetesError {
    /// This process is not running in a pod, or the pod has no token.
    #[error("this process is not running in a Kubernetes pod with API access: {0}")]
    NotInCluster(String),
    /// A file is missing or invalid.
    #[error("cannot use {}: {problem}", path.display())]
    File {
        /// The file that cannot be used.
        path: PathBuf,
        /// The reason why it cannot be used.
        problem: String,
    },
    /// The kubeconfig file is invalid.
    #[error("cannot read the kubeconfig file")]
    Config(#[from] ConfigError),
    /// The API server did not respond.
    #[error("the Kubernetes API is not responding")]
    Http(#[from] HttpError),
    /// The API server rejected the request.
    #[error("the Kubernetes API returned {status}: {message}")]
    Status {
        /// The HTTP status of the response.
        status: StatusCode,
        /// The API server's error message.
        message: String,
    },
    /// The response is not in the expected format.
    #[error("the Kubernetes API returned an invalid response: {0}")]
    UnexpectedResponse(String),
}

impl KubernetesError {
    /// Returns true if the requested object does not exist.
    #[must_use]
    pub fn is_not_found(&self) -> bool {
        matches!(self, Self::Status { status, .. } if *status == StatusCode::NOT_FOUND)
    }
}

/// The address, trust and token for one connection.
struct ConnectionSettings {
    address: Address,
    trust: WebTrust,
    token: Option<String>,
    route: Route,
}

/// How to reach an API server that is behind a gateway or a proxy.
#[derive(Default)]
struct Route {
    path_prefix: String,
    server_name: Option<ServerName<'static>>,
    proxy: Option<Proxy>,
}

/// The body of an error response.
#[derive(serde::Deserialize)]
struct ErrorResponse {
    #[serde(default)]
    message: String,
}

impl KubernetesClient {
    /// Creates a client without doing any I/O.
    #[must_use]
    pub fn new(host: Host, access: KubernetesAccess) -> Self {
        Self {
            host,
            access,
            credentials: Arc::default(),
        }
    }

    /// Gets an object or a list.
    ///
    /// # Errors
    /// See [`KubernetesError`].
    pub async fn get<T: DeserializeOwned>(&self, path: &str) -> Result<T, KubernetesError> {
        self.ask(Method::GET, path, None, Bytes::new()).await
    }

    /// Creates an object, and returns it as stored.
    ///
    /// # Errors
    /// See [`KubernetesError`].
    pub async fn create<T: DeserializeOwned>(
        &self,
        path: &str,
        object: &(impl Serialize + Sync),
    ) -> Result<T, KubernetesError> {
        let body = encode(object)?;
        self.ask(Method::POST, path, Some("application/json"), body)
            .await
    }

    /// Creates or updates an object with server-side apply, leaving other managers' fields unchanged.
    ///
    /// # Errors
    /// See [`KubernetesError`].
    pub async fn apply<T: DeserializeOwned>(
        &self,
        path: &str,
        object: &(impl Serialize + Sync),
    ) -> Result<T, KubernetesError> {
        let path = format!("{path}?fieldManager=mintmark&force=true");
        let kind = "application/apply-patch+yaml";
        let body = encode(object)?;
        self.ask(Method::PATCH, &path, Some(kind), body).await
    }

    /// Replaces an object if its resource version matches, and returns it as stored.
    ///
    /// # Errors
    /// See [`KubernetesError`]. A concurrent change is an error too.
    pub async fn replace<T: DeserializeOwned>(
        &self,
        path: &str,
        object: &(impl Serialize + Sync),
    ) -> Result<T, KubernetesError> {
        let body = encode(object)?;
        self.ask(Method::PUT, path, Some("application/json"), body)
            .await
    }

    /// Deletes an object. Succeeds if it does not exist.
    ///
    /// # Errors
    /// See [`KubernetesError`].
    pub async fn delete(&self, path: &str) -> Result<(), KubernetesError> {
        let deleted = self.ask(Method::DELETE, path, None, Bytes::new()).await;
        match deleted {
            Err(error) if error.is_not_found() => Ok(()),
            deleted => deleted.map(|serde::de::IgnoredAny| ()),
        }
    }

    /// Returns the namespace of this process's pod.
    ///
    /// # Errors
    /// [`KubernetesError::NotInCluster`] outside a pod.
    pub fn own_namespace(&self) -> Result<String, KubernetesError> {
        self.read_own("namespace")
    }

    /// Returns the client certificate chain, which may be empty, and the token that the next request would present.
    ///
    /// # Errors
    /// If they cannot be loaded.
    pub async fn current_credentials(
        &self,
    ) -> Result<(Vec<CertificateDer<'static>>, Option<String>), KubernetesError> {
        let ConnectionSettings { trust, token, .. } = self.reach().await?;
        let chain = trust.identity.map(|(chain, _)| chain);
        Ok((chain.unwrap_or_default(), token))
    }

    async fn ask<T: DeserializeOwned>(
        &self,
        method: Method,
        path: &str,
        kind: Option<&'static str>,
        body: Bytes,
    ) -> Result<T, KubernetesError> {
        let (client, request) = self.prepare(method, path, kind, body).await?;
        let response = client.send(request).await;
        let response = response.map_err(|error| self.explained(&client, error))?;
        self.observe(response.status());
        decode(&response)
    }

    /// Discards a plugin's credential once the API server rejects it.
    fn observe(&self, status: StatusCode) {
        if status == StatusCode::UNAUTHORIZED {
            self.credentials.reject();
        }
    }

    /// Builds an authenticated request and the client to send it with.
    async fn prepare(
        &self,
        method: Method,
        path: &str,
        kind: Option<&'static str>,
        body: Bytes,
    ) -> Result<(HttpClient, Request<Bytes>), KubernetesError> {
        let ConnectionSettings {
            address,
            mut trust,
            token,
            route,
        } = self.reach().await?;
        trust.allows_tls12 = self.host.outbound.allows_tls12(&address);
        let config = web_client_config(Arc::clone(&self.host.clock), trust)
            .map_err(|error| KubernetesError::UnexpectedResponse(error.to_string()))?;
        let client = HttpClient {
            network: self.network_towards(&address, route.proxy.as_ref())?,
            target: match route.server_name {
                Some(name) => DialTarget::NamedTls {
                    address,
                    name,
                    config: Arc::new(config),
                },
                None => DialTarget::tcp(address, Some(config)),
            },
            timeout: TIMEOUT,
            response_bytes_max: ANSWER_MAX,
        };
        let mut request = Request::builder()
            .method(method)
            .uri(format!("{}{path}", route.path_prefix))
            .header(header::ACCEPT, "application/json");
        if let Some(kind) = kind {
            request = request.header(header::CONTENT_TYPE, kind);
        }
        if let Some(token) = token {
            let mut bearer = HeaderValue::from_str(&format!("Bearer {token}"))
                .map_err(|_| KubernetesError::NotInCluster("its token is invalid".to_owned()))?;
            bearer.set_sensitive(true);
            request = request.header(header::AUTHORIZATION, bearer);
        }
        let request = request
            .body(body)
            .map_err(|error| KubernetesError::UnexpectedResponse(error.to_string()))?;
        Ok((client, request))
    }

    /// Applies the proxy to a kubeconfig's cluster, as `kubectl` does. The pod's own API server and the kubelet are
    /// always reached directly.
    fn network_towards(
        &self,
        address: &Address,
        proxy: Option<&Proxy>,
    ) -> Result<Arc<dyn Network>, KubernetesError> {
        let (KubernetesAccess::Kubeconfig(path)
        | KubernetesAccess::SelfContainedKubeconfig(path)
        | KubernetesAccess::KubeconfigWithExec(path)) = &self.access
        else {
            return Ok(Arc::clone(&self.host.network));
        };
        https_network(&self.host, address, proxy, TIMEOUT).map_err(|error| unusable(path, error))
    }

    /// Adds the explanation to a failed TLS handshake.
    fn explained(&self, client: &HttpClient, error: HttpError) -> HttpError {
        let address = match (&client.target, &self.access) {
            // The kubelet attestor provides its own advice.
            (_, KubernetesAccess::Direct(_))
            | (DialTarget::Unix(_) | DialTarget::UnixOfUser(..), _) => return error,
            (DialTarget::Tcp { address, .. } | DialTarget::NamedTls { address, .. }, _) => address,
        };
        error.map_connect(|cause| {
            explain_tls_failure(cause, &self.host, address, TrustSource::Configured)
        })
    }

    async fn reach(&self) -> Result<ConnectionSettings, KubernetesError> {
        match &self.access {
            KubernetesAccess::InCluster => Ok(ConnectionSettings {
                address: own_api()?,
                trust: WebTrust {
                    roots: self.own_roots()?,
                    ..WebTrust::default()
                },
                token: Some(self.read_own("token")?),
                route: Route::default(),
            }),
            KubernetesAccess::Kubeconfig(path)
            | KubernetesAccess::SelfContainedKubeconfig(path)
            | KubernetesAccess::KubeconfigWithExec(path) => self.load_kubeconfig(path).await,
            KubernetesAccess::Direct(direct) => {
                let roots = match &direct.ca_file {
                    _ if direct.checks == CertificateChecks::None => Vec::new(),
                    Some(path) => certificates(path, &self.read(path)?)?,
                    None => self.own_roots()?,
                };
                let token = match &direct.token_file {
                    Some(path) => text_of(path, &self.read(path)?)?,
                    None => self.read_own("token")?,
                };
                Ok(ConnectionSettings {
                    address: direct.address.clone(),
                    trust: WebTrust {
                        roots,
                        checks: direct.checks,
                        ..WebTrust::default()
                    },
                    token: Some(token),
                    route: Route::default(),
                })
            }
        }
    }

    async fn load_kubeconfig(&self, path: &Path) -> Result<ConnectionSettings, KubernetesError> {
        let (mut settings, plugin) =
            kubeconfig::load_kubeconfig(&*self.host.disk, path, &self.access)?;
        if settings.trust.roots.is_empty() {
            settings.trust.roots = load_system_roots(&self.host);
            if settings.trust.roots.is_empty() {
                let problem = "its cluster has no certificate-authority, and this host has no root certificates; add certificate-authority-data, or set SSL_CERT_FILE";
                return Err(unusable(path, problem));
            }
        }
        let Some(plugin) = plugin else {
            return Ok(settings);
        };
        let credential = self.credentials.get(plugin, self.host.clock.now()).await;
        let credential = credential.map_err(|problem| unusable(path, problem))?;
        settings.token = Some(credential.token.clone()).filter(|token| !token.is_empty());
        if !credential.client_certificate_data.is_empty() {
            let chain = certificates(path, credential.client_certificate_data.as_bytes());
            let key = private_key(path, credential.client_key_data.as_bytes());
            let problem = "its credential plugin returned an invalid client certificate or key";
            let identity = chain.ok().zip(key.ok());
            settings.trust.identity = Some(identity.ok_or_else(|| unusable(path, problem))?);
        }
        Ok(settings)
    }

    fn own_roots(&self) -> Result<Vec<CertificateDer<'static>>, KubernetesError> {
        let path = Path::new(SERVICE_ACCOUNT).join("ca.crt");
        let content = self
            .host
            .disk
            .read_credential(&path)
            .map_err(|error| no_pod(&path, &error))?;
        certificates(&path, &content)
    }

    fn read_own(&self, name: &str) -> Result<String, KubernetesError> {
        let path = Path::new(SERVICE_ACCOUNT).join(name);
        let content = self
            .host
            .disk
            .read_credential(&path)
            .map_err(|error| no_pod(&path, &error))?;
        text_of(&path, &content)
    }

    fn read(&self, path: &Path) -> Result<Vec<u8>, KubernetesError> {
        read(&*self.host.disk, path)
    }
}

/// Returns true for a valid Kubernetes object name, which is also safe to use in a URL path.
#[must_use]
pub fn is_object_name(name: &str) -> bool {
    let is_inner = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit();
    name.len() <= OBJECT_NAME_LEN_MAX
        && name.starts_with(is_inner)
        && name.ends_with(is_inner)
        && name.chars().all(|c| is_inner(c) || "-.".contains(c))
}

fn decode<T: DeserializeOwned>(response: &Response<Bytes>) -> Result<T, KubernetesError> {
    if !response.status().is_success() {
        return Err(refusal(response.status(), response.body()));
    }
    serde_json::from_slice(response.body())
        .map_err(|error| KubernetesError::UnexpectedResponse(error.to_string()))
}

/// Converts an error response.
fn refusal(status: StatusCode, body: &[u8]) -> KubernetesError {
    let said = serde_json::from_slice(body).map(|refusal: ErrorResponse| refusal.message);
    let said = said.unwrap_or_else(|_| String::from_utf8_lossy(body).into_owned());
    let message = said.chars().take(MESSAGE_MAX).collect();
    KubernetesError::Status { status, message }
}

/// Reads the API server's address from the pod's environment.
#[expect(
    clippy::disallowed_methods,
    reason = "this is how Kubernetes tells a pod where its API is"
)]
fn own_api() -> Result<Address, KubernetesError> {
    let variable = |name: &str| {
        std::env::var(name).map_err(|_| KubernetesError::NotInCluster(format!("{name} is not set")))
    };
    let (host, port) = (
        variable("KUBERNETES_SERVICE_HOST")?,
        variable("KUBERNETES_SERVICE_PORT")?,
    );
    let port = port.parse().ok();
    let address = port.and_then(|port| Address::new(&host, port).ok());
    address.ok_or_else(|| KubernetesError::NotInCluster(format!("{host} is not a valid address")))
}

fn no_pod(path: &Path, error: &std::io::Error) -> KubernetesError {
    KubernetesError::NotInCluster(format!("{}: {error}", path.display()))
}

fn unusable(path: &Path, problem: impl fmt::Display) -> KubernetesError {
    KubernetesError::File {
        path: path.to_owned(),
        problem: problem.to_string(),
    }
}

fn read(disk: &dyn Disk, path: &Path) -> Result<Vec<u8>, KubernetesError> {
    disk.read_credential(path)
        .map_err(|error| unusable(path, error))
}

fn text_of(path: &Path, content: &[u8]) -> Result<String, KubernetesError> {
    let text = text::decode_text(content).map_err(|error| unusable(path, error))?;
    Ok(text.trim().to_owned())
}

fn certificates(
    path: &Path,
    content: &[u8],
) -> Result<Vec<CertificateDer<'static>>, KubernetesError> {
    let found =
        pem::parse_certificates(content).map_err(|error: PemError| unusable(path, error))?;
    if found.is_empty() {
        return Err(unusable(path, "it has no certificate"));
    }
    Ok(found)
}

fn private_key(path: &Path, content: &[u8]) -> Result<PrivateKeyDer<'static>, KubernetesError> {
    let text = text::decode_text(content).map_err(|error| unusable(path, error))?;
    PrivateKeyDer::from_pem_slice(text.as_bytes())
        .map_err(|_| unusable(path, "it has no PEM private key"))
}

fn encode(object: &impl Serialize) -> Result<Bytes, KubernetesError> {
    serde_json::to_vec(object)
        .map(Bytes::from)
        .map_err(|error| KubernetesError::UnexpectedResponse(error.to_string()))
}

#[cfg(test)]
mod tests;
