//! Kubernetes node attestation with the projected service account token of the agent's pod.
//!
//! The cluster's API server reviews the token, and the service account, pod and node are all taken from the API
//! server's responses. The node supplies only the cluster name, and each API server is configured under exactly one
//! name. A slow API server delays only the nodes in its own cluster.

mod claims;
pub mod objects;
pub mod review_slots;
pub mod settings;
pub mod verify;

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use mintmark_identity::clock::Clock;
use mintmark_identity::node_attestors::AttestorKind;
use mintmark_identity::trust_domain::TrustDomain;
use mintmark_k8s::pod::Pod;
use mintmark_k8s::{KubernetesClient, KubernetesError};
use mintmark_runtime::host::Host;
use mintmark_runtime::{error_text, request_log};
use parking_lot::Mutex;
use serde::Deserialize;
use serde::de::DeserializeOwned;

use self::claims::explain_refused_token;
use self::objects::{Review, ReviewRequest, ReviewSpec, ReviewStatus, TOKEN_REVIEWS_PATH};
use self::review_slots::ReviewSlots;
use self::settings::ClusterSettings;
use self::verify::KubernetesResponses;
use super::{AttestationError, AttestingNode, NodeAttestor, NodeEvidence, Verified};

/// The name of this method, as in SPIRE.
pub const METHOD: &str = AttestorKind::K8sPsat.name();
/// Maximum number of concurrent token reviews per cluster. Additional requests are queued.
const CONCURRENT_REVIEWS_MAX: usize = 32;
/// Maximum number of concurrent reviews per source address, so that a flood of invalid tokens from one address cannot
/// starve other nodes.
const REVIEWS_PER_ADDRESS_MAX: usize = CONCURRENT_REVIEWS_MAX / 2;
/// Timeout for all API calls of one attestation, including queueing. An agent abandons its call after 20 s.
const TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum token length in bytes. Kubernetes tokens are about 1,200 bytes long.
const TOKEN_MAX: usize = 16 * 1024;

/// The clusters that admins connect while the server runs.
pub trait ConnectedClusters: Send + Sync + Debug {
    /// Returns true if no cluster was ever connected.
    fn is_empty(&self) -> bool;

    /// Returns the settings of a connected cluster, and a client for its API.
    fn find(&self, name: &str) -> Option<(ClusterSettings, KubernetesClient)>;
}

/// Attests nodes in both statically configured and connected Kubernetes clusters.
#[derive(Debug)]
pub struct K8sPsatAttestor {
    configured: Vec<KubernetesCluster>,
    connected: Option<Arc<dyn ConnectedClusters>>,
    /// The review slots of connected clusters, keyed by cluster name.
    review_slots: Mutex<BTreeMap<String, Arc<ReviewSlots>>>,
    clock: Arc<dyn Clock>,
}

#[derive(Debug, Clone)]
struct KubernetesCluster {
    settings: ClusterSettings,
    api: KubernetesClient,
    review_slots: Arc<ReviewSlots>,
    clock: Arc<dyn Clock>,
}

/// The JSON payload that an agent sends.
#[derive(Deserialize)]
struct AttestationPayload {
    cluster: String,
    token: String,
}

impl K8sPsatAttestor {
    #[must_use]
    pub fn new(host: &Host, clusters: &[ClusterSettings]) -> Self {
        let cluster = |settings: &ClusterSettings| KubernetesCluster {
            api: KubernetesClient::new(host.clone(), settings.access.clone()),
            settings: settings.clone(),
            review_slots: Arc::default(),
            clock: Arc::clone(&host.clock),
        };
        Self {
            configured: clusters.iter().map(cluster).collect(),
            connected: None,
            review_slots: Mutex::default(),
            clock: Arc::clone(&host.clock),
        }
    }

    /// Also attests the nodes of connected clusters.
    #[must_use]
    pub fn with_connected(self, clusters: Arc<dyn ConnectedClusters>) -> Self {
        let connected = Some(clusters);
        Self { connected, ..self }
    }

    fn find(&self, name: &str) -> Option<KubernetesCluster> {
        let mut configured = self.configured.iter();
        if let Some(cluster) = configured.find(|one| one.settings.name == name) {
            return Some(cluster.clone());
        }
        let (settings, api) = self.connected.as_ref()?.find(name)?;
        let mut slots = self.review_slots.lock();
        Some(KubernetesCluster {
            settings,
            api,
            review_slots: Arc::clone(slots.entry(name.to_owned()).or_default()),
            clock: Arc::clone(&self.clock),
        })
    }
}

#[async_trait]
impl NodeAttestor for K8sPsatAttestor {
    fn method(&self) -> &'static str {
        METHOD
    }

    async fn attest(
        &self,
        trust_domain: &TrustDomain,
        payload: &[u8],
        node: &mut dyn AttestingNode,
    ) -> Result<Verified<NodeEvidence>, AttestationError> {
        let shown: AttestationPayload = serde_json::from_slice(payload)
            .map_err(|_| AttestationError::Malformed("expected JSON with a cluster and a token"))?;
        if shown.token.is_empty() || shown.token.len() > TOKEN_MAX {
            return Err(AttestationError::Malformed(
                "the token is missing or too large",
            ));
        }
        let cluster = self.find(&shown.cluster).ok_or_else(|| {
            let name: String = shown.cluster.chars().take(64).collect();
            AttestationError::Refused(format!(
                "the Kubernetes cluster {name:?} is not configured on this server: run `mintmark kubernetes \
                 create NAME`, add it to the server's attestation.k8s_psat.clusters, or correct the agent's \
                 `cluster`"
            ))
        })?;
        let attesting = cluster.attest(trust_domain, &shown.token, node.rate_limit_address());
        match tokio::time::timeout(TIMEOUT, attesting).await {
            Ok(attested) => attested,
            Err(_) => Err(cluster.unconfirmed(&format!(
                "did not respond within {} s: the agent will retry",
                TIMEOUT.as_secs()
            ))),
        }
    }
}

impl KubernetesCluster {
    async fn attest(
        &self,
        trust_domain: &TrustDomain,
        token: &str,
        source_address: &str,
    ) -> Result<Verified<NodeEvidence>, AttestationError> {
        let _place = self.review_slots.acquire(source_address).await;
        let answers = self.ask(token).await?;
        self.settings
            .verify_responses(trust_domain, token, &answers)
    }

    async fn ask(&self, token: &str) -> Result<KubernetesResponses, AttestationError> {
        let review = self.review(token).await?;
        let agent = self.settings.token_owner(&review)?;
        let path = format!(
            "/api/v1/namespaces/{}/pods/{}",
            agent.namespace, agent.pod_name
        );
        let pod: Pod = self.get(&path, "the pod").await?;
        let path = format!("/api/v1/nodes/{}", self.settings.node_name(&pod)?);
        let node = self.get(&path, "the node").await?;
        Ok(KubernetesResponses { review, pod, node })
    }

    /// Submits a TokenReview and returns its status if the token is authenticated.
    async fn review(&self, token: &str) -> Result<ReviewStatus, AttestationError> {
        let audiences = &self.settings.audiences;
        let request = ReviewRequest {
            api_version: "authentication.k8s.io/v1",
            kind: "TokenReview",
            spec: ReviewSpec { token, audiences },
        };
        let review = self
            .api
            .create::<Review>(TOKEN_REVIEWS_PATH, &request)
            .await;
        let review = review.map_err(|error| self.unasked(&error))?.status;
        if !review.authenticated {
            if request_log::may_log_about_caller() {
                tracing::info!(
                    cluster = self.settings.name,
                    reason = review.error,
                    "the Kubernetes API rejected a node's token"
                );
            }
            let cause = explain_refused_token(token, audiences, self.clock.now());
            let problem = format!("the token was rejected; {cause}");
            return Err(self.settings.refusal_error(&problem));
        }
        Ok(review)
    }

    async fn get<T: DeserializeOwned>(
        &self,
        path: &str,
        what: &str,
    ) -> Result<T, AttestationError> {
        self.api.get(path).await.map_err(|error| {
            if error.is_not_found() {
                let problem = format!("{what} named in the token no longer exists");
                self.settings.refusal_error(&problem)
            } else {
                self.unasked(&error)
            }
        })
    }

    fn unconfirmed(&self, problem: &str) -> AttestationError {
        let name = &self.settings.name;
        AttestationError::VerifierUnavailable(format!(
            "the Kubernetes API of cluster {name:?} {problem}"
        ))
    }

    /// Logs the full error and returns only a summary, because the error may contain file paths and the caller is
    /// unauthenticated.
    fn unasked(&self, error: &KubernetesError) -> AttestationError {
        let cluster = &self.settings.name;
        if request_log::may_log_server_state(cluster) {
            tracing::warn!(
                cluster,
                error = error_text::describe_with_causes(error),
                "failed to review a node's token"
            );
        }
        self.unconfirmed(match error {
            KubernetesError::Status { status, .. } if matches!(status.as_u16(), 401 | 403) => {
                "denied this server access: its service account needs the roles in `mintmark help node-attestation`"
            }
            KubernetesError::Http(_) => "did not respond to this server: see the server's log",
            _ => "cannot be queried: see the server's log",
        })
    }
}

#[cfg(test)]
#[allow(
    clippy::unwrap_used,
    clippy::indexing_slicing,
    clippy::panic,
    reason = "tests"
)]
mod tests;
