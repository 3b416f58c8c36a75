//! An upstream CA behind cert-manager, which signs `CertificateRequest` objects.
//!
//! Each attempt creates one certificate request and deletes it afterwards. Requests left behind by a crashed server are
//! deleted by the next attempt.

use std::path::PathBuf;
use std::time::Duration;

use async_trait::async_trait;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use http::StatusCode;
use mintmark_identity::pem;
use mintmark_k8s::{KubernetesAccess, KubernetesClient, KubernetesError, is_object_name};
use mintmark_key_services::{CredentialLifetime, Expiry, KeyContext};
use mintmark_runtime::error_text::describe_with_causes;
use mintmark_runtime::host::Host;
use mintmark_signer::authority::upstream::{
    Pinned, SignedIntermediate, SigningRequest, UpstreamAuthority, UpstreamCause, UpstreamError,
};
use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::json;

use self::objects::{Object, ObjectList, Progress};

mod objects;
#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests;

const GROUP: &str = "cert-manager.io";
/// Combined timeout for approval and issuance.
const ISSUANCE_TIMEOUT: Duration = Duration::from_mins(2);
/// Timeout for a whole attempt, including creating and deleting the request. A request older than this is no longer in
/// use by any server.
const ATTEMPT_TIMEOUT: Duration = Duration::from_mins(3);
const POLL_INTERVAL_MIN: Duration = Duration::from_millis(250);
const POLL_INTERVAL_MAX: Duration = Duration::from_secs(5);
/// The label that holds the Unix time after which any server may delete a request.
const EXPIRES_LABEL: &str = "mintmark-expires";
/// Maximum number of abandoned requests deleted per attempt.
const CLEANUP_MAX: usize = 20;

/// The `[upstream.cert_manager]` table.
#[derive(Debug, Clone, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RawSettings {
    issuer: String,
    issuer_kind: Option<String>,
    issuer_group: Option<String>,
    namespace: Option<String>,
    kubeconfig: Option<PathBuf>,
    roots: PathBuf,
}

impl RawSettings {
    pub fn check(&self, report: &mut dyn FnMut(&'static str, String)) -> Option<Settings> {
        let kind = self.issuer_kind.as_deref().unwrap_or("Issuer");
        let group = self.issuer_group.as_deref().unwrap_or(GROUP);
        let mut faults = Vec::new();
        for (key, name) in [
            ("upstream.cert_manager.issuer", Some(self.issuer.as_str())),
            ("upstream.cert_manager.issuer_group", Some(group)),
            ("upstream.cert_manager.namespace", self.namespace.as_deref()),
        ] {
            if let Some(name) = name.filter(|name| !is_object_name(name)) {
                faults.push((key, format!("{name:?} is not a valid Kubernetes name")));
            }
        }
        if group == GROUP && !["Issuer", "ClusterIssuer"].contains(&kind) {
            let problem = format!(
                "{kind:?} is neither \"Issuer\" nor \"ClusterIssuer\"; for an external issuer, also set issuer_group"
            );
            faults.push(("upstream.cert_manager.issuer_kind", problem));
        }
        if self.kubeconfig.is_some() && self.namespace.is_none() {
            let problem = "is required with kubeconfig".to_owned();
            faults.push(("upstream.cert_manager.namespace", problem));
        }
        let is_valid = faults.is_empty();
        for (key, problem) in faults {
            report(key, problem);
        }
        let access = self.kubeconfig.clone();
        is_valid.then(|| Settings {
            issuer: self.issuer.clone(),
            kind: kind.to_owned(),
            group: group.to_owned(),
            namespace: self.namespace.clone(),
            access: access.map_or(KubernetesAccess::InCluster, KubernetesAccess::Kubeconfig),
            roots: self.roots.clone(),
        })
    }
}

#[derive(Debug, Clone)]
pub struct Settings {
    issuer: String,
    kind: String,
    group: String,
    /// Defaults to the namespace of the server's pod if `None`.
    namespace: Option<String>,
    access: KubernetesAccess,
    roots: PathBuf,
}

impl Settings {
    /// # Errors
    /// If no namespace is configured, and the server does not run in a pod.
    pub fn open(&self, context: &KeyContext) -> Result<CertManager, UpstreamError> {
        let client = KubernetesClient::new(context.host.clone(), self.access.clone());
        let namespace = match &self.namespace {
            Some(namespace) => namespace.clone(),
            None => client.own_namespace().map_err(unusable_client)?,
        };
        Ok(CertManager {
            host: context.host.clone(),
            client,
            namespace,
            settings: self.clone(),
        })
    }
}

#[derive(Debug)]
pub struct CertManager {
    host: Host,
    client: KubernetesClient,
    namespace: String,
    settings: Settings,
}

#[async_trait]
impl UpstreamAuthority for CertManager {
    fn name(&self) -> String {
        let Settings { kind, issuer, .. } = &self.settings;
        format!("cert-manager {kind} {issuer}")
    }

    fn pinned(&self) -> Result<Pinned, UpstreamError> {
        Pinned::read_roots(&*self.host.disk, &self.settings.roots)
    }

    async fn check(&self) -> Result<(), UpstreamError> {
        self.own_requests().await?;
        self.check_issuer().await
    }

    async fn keep_alive(&self) -> Result<CredentialLifetime, UpstreamError> {
        let lifetime = CredentialLifetime::default();
        // The kubelet renews a pod's own token.
        let KubernetesAccess::Kubeconfig(path) = &self.settings.access else {
            return Ok(lifetime);
        };
        let credentials = self.client.current_credentials().await;
        let (chain, token) = credentials.map_err(unusable_client)?;
        let name = format!("the credential in {}", path.display());
        let certificate = chain
            .first()
            .and_then(|der| Expiry::of_certificate(&name, der));
        let token = token.and_then(|token| Expiry::of_jwt(&name, &token));
        Ok(lifetime.limited_by(certificate).limited_by(token))
    }

    async fn sign(&self, request: &SigningRequest) -> Result<SignedIntermediate, UpstreamError> {
        self.delete_abandoned_requests().await?;
        let path = self.create_request(request).await?;
        let signed = self.wait_for_certificate(&path).await;
        if let Err(error) = self.client.delete(&path).await {
            let error = describe_with_causes(&error);
            tracing::warn!(%path, %error, "cannot delete a CertificateRequest; the next renewal retries");
        }
        signed
    }

    fn timeout(&self) -> Duration {
        ATTEMPT_TIMEOUT
    }
}

impl CertManager {
    fn collection(&self, plural: &str) -> String {
        format!("/apis/{GROUP}/v1/namespaces/{}/{plural}", self.namespace)
    }

    async fn own_requests(&self) -> Result<Vec<Object>, UpstreamError> {
        let requests = self.collection("certificaterequests");
        let path = format!(
            "{requests}?labelSelector=app.kubernetes.io/managed-by%3Dmintmark&limit={CLEANUP_MAX}"
        );
        let list = self.client.get::<ObjectList>(&path).await;
        Ok(list.map_err(|error| self.request_error(error))?.items)
    }

    /// Other clusters can share the namespace, so only expired requests are deleted.
    async fn delete_abandoned_requests(&self) -> Result<(), UpstreamError> {
        let now = self.host.clock.now().unix_secs();
        for Object { metadata, .. } in self.own_requests().await? {
            let expires = metadata.labels.get(EXPIRES_LABEL);
            let expires = expires.and_then(|seconds| seconds.parse::<i64>().ok());
            if expires.is_some_and(|expires| expires < now) && is_object_name(&metadata.name) {
                let path = format!(
                    "{}/{}",
                    self.collection("certificaterequests"),
                    metadata.name
                );
                let deleted = self.client.delete(&path).await;
                deleted.map_err(|error| self.request_error(error))?;
            }
        }
        Ok(())
    }

    /// Returns the path of the new request.
    async fn create_request(&self, request: &SigningRequest) -> Result<String, UpstreamError> {
        let name = format!(
            "mintmark-{}",
            hex::encode(request.template().serial.as_bytes())
        );
        let expires = self.host.clock.now().saturating_add(ATTEMPT_TIMEOUT);
        let Settings {
            issuer,
            kind,
            group,
            ..
        } = &self.settings;
        let object = json!({
            "apiVersion": format!("{GROUP}/v1"),
            "kind": "CertificateRequest",
            "metadata": {
                "name": name,
                "labels": {
                    "app.kubernetes.io/managed-by": "mintmark",
                    EXPIRES_LABEL: expires.unix_secs().to_string(),
                },
            },
            "spec": {
                "request": STANDARD.encode(request.csr_pem()),
                "duration": format!("{}s", request.ttl().as_secs()),
                "issuerRef": {"name": issuer, "kind": kind, "group": group},
                "isCA": true,
                // The webhook rejects usages that differ from those in the CSR.
                "usages": ["cert sign", "crl sign"],
            },
        });
        let requests = self.collection("certificaterequests");
        let created = self.client.create::<IgnoredAny>(&requests, &object).await;
        created.map_err(|error| self.request_error(error))?;
        Ok(format!("{requests}/{name}"))
    }

    async fn wait_for_certificate(&self, path: &str) -> Result<SignedIntermediate, UpstreamError> {
        let deadline = tokio::time::Instant::now() + ISSUANCE_TIMEOUT;
        let mut interval = POLL_INTERVAL_MIN;
        loop {
            tokio::time::sleep(interval).await;
            interval = POLL_INTERVAL_MAX.min(interval * 2);
            let reason = match self.client.get::<Object>(path).await {
                Ok(object) => match object.status.progress()? {
                    Progress::Issued { certificate, ca } => return parse_chain(certificate, ca),
                    Progress::Pending(reason) => reason,
                },
                Err(error) if error.is_not_found() => {
                    let problem = "its CertificateRequest was deleted before it was signed; check what cleans up the namespace";
                    return Err(UpstreamError::new(UpstreamCause::Unavailable, problem));
                }
                // The issuer may already have signed, so a brief outage of the API server must not cause a second request.
                Err(error) => match self.request_error(error) {
                    error if error.cause == UpstreamCause::Unavailable => error.problem,
                    error => return Err(error),
                },
            };
            if tokio::time::Instant::now() >= deadline {
                let seconds = ISSUANCE_TIMEOUT.as_secs();
                let problem = format!("it issued no certificate within {seconds} s: {reason}");
                return Err(UpstreamError::new(UpstreamCause::Unavailable, problem));
            }
        }
    }

    /// Only cert-manager's built-in issuers are checked, because external issuers have their own APIs.
    async fn check_issuer(&self) -> Result<(), UpstreamError> {
        let Settings {
            issuer,
            kind,
            group,
            ..
        } = &self.settings;
        if group != GROUP {
            return Ok(());
        }
        let path = match kind.as_str() {
            "Issuer" => format!("{}/{issuer}", self.collection("issuers")),
            _ => format!("/apis/{GROUP}/v1/clusterissuers/{issuer}"),
        };
        let (cause, problem) = match self.client.get::<Object>(&path).await {
            Ok(object) => match object.status.reason_if_not_ready() {
                None => return Ok(()),
                Some(reason) => (
                    UpstreamCause::Unavailable,
                    format!(
                        "the issuer is not ready: {reason}; see `kubectl describe {kind} {issuer} -n {}`",
                        self.namespace
                    ),
                ),
            },
            Err(error) if error.is_not_found() => (
                UpstreamCause::NotFound,
                format!(
                    "the issuer does not exist; compare upstream.cert_manager with `kubectl get issuers,clusterissuers -n {}`",
                    self.namespace
                ),
            ),
            Err(error) => return Err(api_error(error, &format!("get the {kind} {issuer}"))),
        };
        Err(UpstreamError::new(cause, problem))
    }

    fn request_error(&self, error: KubernetesError) -> UpstreamError {
        let namespace = &self.namespace;
        let access =
            format!("create, get, list and delete certificaterequests in namespace {namespace}");
        api_error(error, &access)
    }
}

fn api_error(error: KubernetesError, access: &str) -> UpstreamError {
    let status = match &error {
        KubernetesError::Status { status, .. } => *status,
        KubernetesError::Http(_) | KubernetesError::UnexpectedResponse(_) => {
            StatusCode::BAD_GATEWAY
        }
        _ => return unusable_client(error),
    };
    let (cause, advice) = match status {
        StatusCode::UNAUTHORIZED => (
            UpstreamCause::Credentials,
            "renew the server's Kubernetes credentials".to_owned(),
        ),
        StatusCode::FORBIDDEN => (
            UpstreamCause::Denied,
            format!("allow the server to {access}"),
        ),
        StatusCode::NOT_FOUND => (
            UpstreamCause::NotFound,
            "check that cert-manager is installed and that the namespace exists".to_owned(),
        ),
        StatusCode::BAD_REQUEST | StatusCode::NOT_ACCEPTABLE | StatusCode::UNPROCESSABLE_ENTITY => {
            (
                UpstreamCause::Configuration,
                "correct upstream.cert_manager".to_owned(),
            )
        }
        _ => (
            UpstreamCause::Unavailable,
            "check the Kubernetes API server and cert-manager's webhook".to_owned(),
        ),
    };
    UpstreamError::new(cause, format!("{}; {advice}", describe_with_causes(&error)))
}

fn unusable_client(error: KubernetesError) -> UpstreamError {
    let error = describe_with_causes(&error);
    let problem =
        format!("{error}; outside a pod, set upstream.cert_manager.kubeconfig and namespace");
    UpstreamError::new(UpstreamCause::Configuration, problem)
}

/// `certificate` can include intermediates, and issuers may leave `ca` empty. Both are base64-encoded PEM.
fn parse_chain(certificate: &str, ca: &str) -> Result<SignedIntermediate, UpstreamError> {
    let parse = |encoded: &str| {
        let chain = pem::parse_certificates(&STANDARD.decode(encoded).ok()?).ok()?;
        Some(chain.into_iter().map(|der| der.to_vec()))
    };
    let mut chain = parse(certificate).into_iter().flatten();
    let certificate = chain.next().ok_or_else(|| {
        let problem = "status.certificate of the CertificateRequest is not a PEM certificate; check the issuer's log";
        UpstreamError::new(UpstreamCause::InvalidCertificate, problem)
    })?;
    Ok(SignedIntermediate {
        certificate,
        issuer_chain: chain.chain(parse(ca).into_iter().flatten()).collect(),
    })
}
