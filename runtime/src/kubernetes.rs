//! Asking a Kubernetes API.
//!
//! Responsible for: how a cluster is reached from inside a pod or with a kubeconfig file, requests in JSON, and following
//! objects as they change.
//! Always holds: files are read again for each request, so that tokens and certificates rotate; the cluster's own root is
//! the only one trusted; no program is run to get a credential. Not here: what the objects mean.

use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use ::http::{HeaderValue, Method, Request, StatusCode, header};
use bytes::Bytes;
use mintmark_identity::pem::{self, PemError};
use mintmark_identity::text;
use rustls_pki_types::pem::PemObject as _;
use rustls_pki_types::{CertificateDer, PrivateKeyDer};
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::config::ConfigError;
use crate::dial::DialTarget;
use crate::host::Host;
use crate::http::client::{HttpClient, HttpError};
use crate::network::Address;
use crate::tls::web::{CertificateChecks, WebTrust, web_client_config};

mod kubeconfig;
mod watch;

pub use self::watch::{ObjectChange, ObjectWatch};

/// What Kubernetes puts into each pod that may ask its API.
const SERVICE_ACCOUNT: &str = "/var/run/secrets/kubernetes.io/serviceaccount";
/// For one request.
const TIMEOUT: Duration = Duration::from_secs(10);
/// Bytes of one answer: a node with the most pods that Kubernetes supports answers with about 2 MiB.
const ANSWER_MAX: usize = 32 * 1024 * 1024;
/// Kubernetes allows no longer names of objects.
pub const OBJECT_NAME_LEN_MAX: usize = 253;
/// Bytes of a message that are repeated in an error.
const MESSAGE_MAX: usize = 300;

/// Where a cluster's API is, and who asks.
#[derive(Clone)]
pub struct KubernetesClient {
    host: Host,
    access: KubernetesAccess,
}

impl fmt::Debug for KubernetesClient {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Kubernetes").field(&self.access).finish()
    }
}

/// Where the address and the credentials are.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum KubernetesAccess {
    /// In the pod that this process runs in.
    InCluster,
    /// In a kubeconfig file.
    Kubeconfig(PathBuf),
    /// As given: for a kubelet, which has no configuration of its own.
    Direct(KubernetesEndpoint),
}

/// An address, and the files that belong to it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KubernetesEndpoint {
    /// Where it listens.
    pub address: Address,
    /// PEM: whoever vouches for it. Without a file, what vouches for the API in the own pod.
    pub ca_file: Option<PathBuf>,
    /// What is checked with them.
    pub checks: CertificateChecks,
    /// What shows who asks. Without a file, the token of the own pod.
    pub token_file: Option<PathBuf>,
}

/// Why a request was not answered as hoped.
#[derive(Debug, thiserror::Error)]
pub enum KubernetesError {
    /// This process is in no pod, or in one without a token.
    #[error("this process is in no Kubernetes pod that may ask the API: {0}")]
    NotInCluster(String),
    /// A file is missing or damaged.
    #[error("{} cannot be used: {problem}", path.display())]
    File {
        /// The file that cannot be used.
        path: PathBuf,
        /// What is wrong with it.
        problem: String,
    },
    /// The kubeconfig file is none.
    #[error("the kubeconfig file cannot be read")]
    Config(#[from] ConfigError),
    /// The API server did not answer.
    #[error("the Kubernetes API does not answer")]
    Http(#[from] HttpError),
    /// The API server refused the request.
    #[error("the Kubernetes API answers {status}: {message}")]
    Status {
        /// The HTTP status of the API server's answer.
        status: StatusCode,
        /// Its own words.
        message: String,
    },
    /// Its answer is not what was asked for.
    #[error("the Kubernetes API gives an answer that makes no sense: {0}")]
    UnexpectedResponse(String),
}

impl KubernetesError {
    /// Whether the object that was asked for does not exist.
    #[must_use]
    pub fn is_not_found(&self) -> bool {
        matches!(self, Self::Status { status, .. } if *status == StatusCode::NOT_FOUND)
    }
}

/// Everything for one connection.
struct ConnectionSettings {
    address: Address,
    trust: WebTrust,
    token: Option<String>,
}

/// What the API says when it refuses.
#[derive(serde::Deserialize)]
struct ErrorResponse {
    #[serde(default)]
    message: String,
}

impl KubernetesClient {
    /// The cluster that `access` leads to. Nothing is read yet.
    #[must_use]
    pub fn new(host: Host, access: KubernetesAccess) -> Self {
        Self { host, access }
    }

    /// An object, or a list of them.
    ///
    /// # Errors
    /// [`KubernetesError`].
    pub async fn get<T: DeserializeOwned>(&self, path: &str) -> Result<T, KubernetesError> {
        self.ask(Method::GET, path, None, Bytes::new()).await
    }

    /// Makes an object, and returns it as the API completed it.
    ///
    /// # Errors
    /// [`KubernetesError`].
    pub async fn create<T: DeserializeOwned>(
        &self,
        path: &str,
        object: &(impl Serialize + Sync),
    ) -> Result<T, KubernetesError> {
        let body = encode(object)?;
        self.ask(Method::POST, path, Some("application/json"), body)
            .await
    }

    /// Makes those fields of an object so that `object` has, whether it exists or not; others' fields stay.
    ///
    /// # Errors
    /// [`KubernetesError`].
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

    /// Replaces an object by one with the same version, and returns it as the API completed it.
    ///
    /// # Errors
    /// [`KubernetesError`], also when somebody else has changed the object.
    pub async fn replace<T: DeserializeOwned>(
        &self,
        path: &str,
        object: &(impl Serialize + Sync),
    ) -> Result<T, KubernetesError> {
        let body = encode(object)?;
        self.ask(Method::PUT, path, Some("application/json"), body)
            .await
    }

    /// Deletes an object, whether it exists or not.
    ///
    /// # Errors
    /// [`KubernetesError`].
    pub async fn delete(&self, path: &str) -> Result<(), KubernetesError> {
        let deleted = self.ask(Method::DELETE, path, None, Bytes::new()).await;
        match deleted {
            Err(error) if error.is_not_found() => Ok(()),
            deleted => deleted.map(|serde::de::IgnoredAny| ()),
        }
    }

    /// The namespace of the own pod.
    ///
    /// # Errors
    /// [`KubernetesError::NotInCluster`].
    pub fn own_namespace(&self) -> Result<String, KubernetesError> {
        self.read_own("namespace")
    }

    async fn ask<T: DeserializeOwned>(
        &self,
        method: Method,
        path: &str,
        kind: Option<&'static str>,
        body: Bytes,
    ) -> Result<T, KubernetesError> {
        let (client, request) = self.prepare(method, path, kind, body)?;
        let answer = client.send(request).await?;
        let (status, body) = (answer.status(), answer.into_body());
        if !status.is_success() {
            return Err(refusal(status, &body));
        }
        serde_json::from_slice(&body)
            .map_err(|error| KubernetesError::UnexpectedResponse(error.to_string()))
    }

    /// A request with its credentials, and the client that sends it.
    fn prepare(
        &self,
        method: Method,
        path: &str,
        kind: Option<&'static str>,
        body: Bytes,
    ) -> Result<(HttpClient, Request<Bytes>), KubernetesError> {
        let ConnectionSettings {
            address,
            trust,
            token,
        } = self.reach()?;
        let config = web_client_config(Arc::clone(&self.host.clock), trust)
            .map_err(|error| KubernetesError::UnexpectedResponse(error.to_string()))?;
        let client = HttpClient {
            network: Arc::clone(&self.host.network),
            target: DialTarget::tcp(address, Some(config)),
            timeout: TIMEOUT,
            response_bytes_max: ANSWER_MAX,
        };
        let mut request = Request::builder()
            .method(method)
            .uri(path)
            .header(header::ACCEPT, "application/json");
        if let Some(kind) = kind {
            request = request.header(header::CONTENT_TYPE, kind);
        }
        if let Some(token) = token {
            let mut bearer = HeaderValue::from_str(&format!("Bearer {token}"))
                .map_err(|_| KubernetesError::NotInCluster("its token is no token".to_owned()))?;
            bearer.set_sensitive(true);
            request = request.header(header::AUTHORIZATION, bearer);
        }
        let request = request
            .body(body)
            .map_err(|error| KubernetesError::UnexpectedResponse(error.to_string()))?;
        Ok((client, request))
    }

    fn reach(&self) -> Result<ConnectionSettings, KubernetesError> {
        match &self.access {
            KubernetesAccess::InCluster => Ok(ConnectionSettings {
                address: own_api()?,
                trust: WebTrust {
                    roots: self.own_roots()?,
                    ..WebTrust::default()
                },
                token: Some(self.read_own("token")?),
            }),
            KubernetesAccess::Kubeconfig(path) => {
                kubeconfig::load_kubeconfig(&*self.host.disk, path)
            }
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
                        identity: None,
                    },
                    token: Some(token),
                })
            }
        }
    }

    fn own_roots(&self) -> Result<Vec<CertificateDer<'static>>, KubernetesError> {
        let path = Path::new(SERVICE_ACCOUNT).join("ca.crt");
        let content = self
            .host
            .disk
            .read(&path)
            .map_err(|error| no_pod(&path, &error))?;
        certificates(&path, &content)
    }

    fn read_own(&self, name: &str) -> Result<String, KubernetesError> {
        let path = Path::new(SERVICE_ACCOUNT).join(name);
        let content = self
            .host
            .disk
            .read(&path)
            .map_err(|error| no_pod(&path, &error))?;
        text_of(&path, &content)
    }

    fn read(&self, path: &Path) -> Result<Vec<u8>, KubernetesError> {
        read(&*self.host.disk, path)
    }
}

/// Whether Kubernetes takes this as the name of an object. Such a name can be a part of a path.
#[must_use]
pub fn is_object_name(name: &str) -> bool {
    let is_inner = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit();
    name.len() <= OBJECT_NAME_LEN_MAX
        && name.starts_with(is_inner)
        && name.ends_with(is_inner)
        && name.chars().all(|c| is_inner(c) || "-.".contains(c))
}

/// What an answer means that is no success.
fn refusal(status: StatusCode, body: &[u8]) -> KubernetesError {
    let said = serde_json::from_slice(body).map(|refusal: ErrorResponse| refusal.message);
    let said = said.unwrap_or_else(|_| String::from_utf8_lossy(body).into_owned());
    let message = said.chars().take(MESSAGE_MAX).collect();
    KubernetesError::Status { status, message }
}

/// Where a pod finds the API of its cluster.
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
    address.ok_or_else(|| KubernetesError::NotInCluster(format!("{host} is no address")))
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

fn read(disk: &dyn crate::disk::Disk, path: &Path) -> Result<Vec<u8>, KubernetesError> {
    disk.read(path).map_err(|error| unusable(path, error))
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
        .map_err(|_| unusable(path, "it has no private key in PEM"))
}

fn encode(object: &impl Serialize) -> Result<Bytes, KubernetesError> {
    serde_json::to_vec(object)
        .map(Bytes::from)
        .map_err(|error| KubernetesError::UnexpectedResponse(error.to_string()))
}

#[cfg(test)]
mod tests;
