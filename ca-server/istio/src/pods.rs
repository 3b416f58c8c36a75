//! Looks up a caller and the pods of its node in the Kubernetes API.

use mintmark_attestation::k8s_psat::objects::{
    Node, Review, ReviewRequest, ReviewSpec, TOKEN_REVIEWS_PATH,
};
use mintmark_k8s::pod::Pod;
use mintmark_k8s::{KubernetesError, is_object_name};
use mintmark_kubernetes::clusters::Cluster;
use mintmark_runtime::error_text::describe_with_causes;
use mintmark_runtime::request_log;
use serde::de::DeserializeOwned;

use crate::ProxyError;
use crate::settings::ServiceAccount;

/// `items` is required, so that a malformed response is reported as an outage instead of a missing pod.
#[derive(serde::Deserialize)]
struct PodList {
    items: Vec<Pod>,
}

/// The audience of the tokens that Istio mounts into its proxies.
const AUDIENCE: &str = "istio-ca";

/// The pod that a token was issued to.
pub(crate) struct TokenOwner {
    pub account: ServiceAccount,
    pod_name: String,
    pub pod_uid: String,
}

pub(crate) struct ClusterApi(pub Cluster);

impl ClusterApi {
    pub(crate) async fn review_token(&self, token: &str) -> Result<TokenOwner, ProxyError> {
        let audiences = &[AUDIENCE.to_owned()];
        let request = ReviewRequest {
            api_version: "authentication.k8s.io/v1",
            kind: "TokenReview",
            spec: ReviewSpec { token, audiences },
        };
        let review = self.0.api.create::<Review>(TOKEN_REVIEWS_PATH, &request);
        let review = review.await.map_err(|error| self.failed(&error))?.status;
        // An authenticator without audience support accepts tokens for any audience, and returns an empty audience
        // list.
        if !review.authenticated || !review.audiences.iter().any(|one| one == AUDIENCE) {
            return Err(ProxyError::Token(
                "it has expired, is from another cluster, or lacks the audience istio-ca",
            ));
        }
        let account = review.user.service_account();
        let account = account.and_then(|(namespace, name)| ServiceAccount::new(namespace, name));
        let owner = account.zip(review.user.pod());
        let (account, (name, uid)) = owner.ok_or(ProxyError::Token("it is not bound to a pod"))?;
        Ok(TokenOwner {
            account,
            pod_name: name.to_owned(),
            pod_uid: uid.to_owned(),
        })
    }

    /// Returns the caller's pod. A later pod with the same name may be on another node, so the UID must match.
    pub(crate) async fn pod_of(&self, caller: &TokenOwner) -> Result<Pod, ProxyError> {
        let (namespace, name) = (caller.account.namespace(), &caller.pod_name);
        let path = format!("/api/v1/namespaces/{namespace}/pods/{name}");
        let pod = self.get::<Pod>(&path).await?.filter(|pod| {
            pod.metadata.uid == caller.pod_uid
                && runs_as(pod, &caller.account)
                && is_object_name(&pod.spec.node_name)
        });
        pod.ok_or(ProxyError::Token("its pod no longer runs"))
    }

    pub(crate) async fn pods_on_node(
        &self,
        node: &str,
        account: &ServiceAccount,
    ) -> Result<Vec<Pod>, ProxyError> {
        let (namespace, name) = (account.namespace(), account.name());
        let fields = format!("spec.nodeName%3D{node},spec.serviceAccountName%3D{name}");
        let path = format!("/api/v1/namespaces/{namespace}/pods?fieldSelector={fields}");
        let list = self.get::<PodList>(&path).await?;
        let mut pods = list.map(|list| list.items).unwrap_or_default();
        pods.retain(|pod| pod.spec.node_name == node && runs_as(pod, account));
        Ok(pods)
    }

    pub(crate) async fn node_uid(&self, name: &str) -> Result<String, ProxyError> {
        let node = self.get::<Node>(&format!("/api/v1/nodes/{name}")).await?;
        let node = node.ok_or(ProxyError::Token("its pod's node no longer exists"))?;
        Ok(node.metadata.uid)
    }

    async fn get<T: DeserializeOwned>(&self, path: &str) -> Result<Option<T>, ProxyError> {
        match self.0.api.get(path).await {
            Ok(object) => Ok(Some(object)),
            Err(error) if error.is_not_found() => Ok(None),
            Err(error) => Err(self.failed(&error)),
        }
    }

    /// Logs the error and returns only a summary, because the error may contain file paths and the caller may be
    /// unauthenticated.
    fn failed(&self, error: &KubernetesError) -> ProxyError {
        let cluster = self.0.name.as_str();
        if request_log::may_log_server_state(cluster) {
            let error = describe_with_causes(error);
            tracing::warn!(cluster, error, "cannot look up an Istio proxy");
        }
        self.unavailable(match error {
            KubernetesError::Status { status, .. } if status.as_u16() == 403 => {
                "denies this server access: install the chart there with istio=ambient"
            }
            _ => "cannot be queried: see the server's log",
        })
    }

    pub(crate) fn unavailable(&self, problem: &'static str) -> ProxyError {
        let cluster = self.0.name.as_str().to_owned();
        ProxyError::ApiUnavailable { cluster, problem }
    }
}

/// Includes terminating pods, which still serve traffic during their grace period.
fn runs_as(pod: &Pod, account: &ServiceAccount) -> bool {
    pod.is_active()
        && pod.metadata.namespace == account.namespace()
        && pod.spec.service_account_name == account.name()
}
