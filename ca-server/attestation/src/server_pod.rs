//! Verifies that a joining server is a pod of the cluster's StatefulSet.
//!
//! The Kubernetes API reviews the token and reports the token's pod and the pod's owner. A pod that is being removed by
//! a scale-down is rejected. `ca-server` determines whether this join method is allowed.

use std::time::Duration;

use mintmark_k8s::pod::Pod;
use mintmark_k8s::{KubernetesAccess, KubernetesClient, KubernetesError};
use mintmark_runtime::error_text::describe_with_causes;
use mintmark_runtime::host::Host;
use serde::de::DeserializeOwned;
use sha2::{Digest as _, Sha256};

use crate::k8s_psat::objects::{
    Review, ReviewRequest, ReviewSpec, StatefulSet, TOKEN_REVIEWS_PATH,
};
use crate::{AttestationError, Verified};

/// The audience of server pod tokens. No other service accepts this audience.
pub const SERVER_TOKEN_AUDIENCE: &str = "mintmark-server";
/// Timeout for all API calls about one token.
const TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum token length in bytes. Kubernetes tokens are typically about 1,200 bytes long.
const TOKEN_MAX: usize = 16 * 1024;

/// The pod that a verified token belongs to.
#[derive(Debug)]
pub struct ServerPodEvidence {
    /// The pod's name, which is also the server's name.
    pub name: String,
    pub namespace: String,
    /// Recorded in the audit log.
    pub token_sha256: [u8; 32],
}

/// Verifies tokens of pods in this server's own namespace.
#[derive(Debug, Clone)]
pub struct ServerPodVerifier {
    api: KubernetesClient,
    stateful_set: String,
}

/// Returns the StatefulSet's replica count. Pod ordinals are less than this number.
///
/// # Errors
/// If the Kubernetes API call fails.
pub async fn count_replicas(
    api: &KubernetesClient,
    stateful_set: &str,
) -> Result<u32, KubernetesError> {
    let path = stateful_set_path(&api.own_namespace()?, stateful_set);
    let found: StatefulSet = api.get(&path).await?;
    Ok(found.spec.replicas)
}

/// Parses the StatefulSet ordinal from a pod's name.
#[must_use]
pub fn pod_ordinal(stateful_set: &str, pod: &str) -> Option<u32> {
    let text = pod.strip_prefix(stateful_set)?.strip_prefix('-')?;
    let number: u32 = text.parse().ok()?;
    // Ordinals have no leading zeros, so `ca-server-01` is not one of our pods.
    (number.to_string() == text).then_some(number)
}

fn stateful_set_path(namespace: &str, name: &str) -> String {
    format!("/apis/apps/v1/namespaces/{namespace}/statefulsets/{name}")
}

impl ServerPodVerifier {
    /// Creates a verifier without contacting the API.
    #[must_use]
    pub fn new(host: &Host, access: KubernetesAccess, stateful_set: String) -> Self {
        let api = KubernetesClient::new(host.clone(), access);
        Self { api, stateful_set }
    }

    /// Verifies a token.
    ///
    /// # Errors
    /// Fails if the token does not belong to a current pod of the StatefulSet, or if the API is unavailable.
    pub async fn verify(
        &self,
        token: &str,
    ) -> Result<Verified<ServerPodEvidence>, AttestationError> {
        if token.is_empty() || token.len() > TOKEN_MAX {
            return Err(AttestationError::Malformed("it is not a pod token"));
        }
        match tokio::time::timeout(TIMEOUT, self.ask(token)).await {
            Ok(verified) => verified,
            Err(_) => Err(unconfirmed("did not respond in time")),
        }
    }

    async fn ask(&self, token: &str) -> Result<Verified<ServerPodEvidence>, AttestationError> {
        let audiences = [SERVER_TOKEN_AUDIENCE.to_owned()];
        let request = ReviewRequest {
            api_version: "authentication.k8s.io/v1",
            kind: "TokenReview",
            spec: ReviewSpec {
                token,
                audiences: &audiences,
            },
        };
        let review = self.api.create::<Review>(TOKEN_REVIEWS_PATH, &request);
        let review = review.await.map_err(|error| unasked(&error))?.status;
        // An API server that does not support audiences accepts tokens for any audience and returns an empty audience
        // list.
        let is_ours = review
            .audiences
            .iter()
            .any(|one| one == SERVER_TOKEN_AUDIENCE);
        if !review.authenticated || !is_ours {
            return Err(refused("the token has expired or has the wrong audience"));
        }
        let own_namespace = self.api.own_namespace().map_err(|error| unasked(&error))?;
        let owner = review.user.service_account().zip(review.user.pod());
        let Some(((namespace, _), (name, uid))) = owner else {
            return Err(refused("the token is not bound to a pod"));
        };
        let number = pod_ordinal(&self.stateful_set, name);
        let Some(number) = number.filter(|_| namespace == own_namespace) else {
            return Err(self.not_ours(name));
        };
        let path = format!("/api/v1/namespaces/{namespace}/pods/{name}");
        let pod: Pod = self.get(&path).await?;
        let path = stateful_set_path(namespace, &self.stateful_set);
        let set: StatefulSet = self.get(&path).await?;
        let mut owners = pod.metadata.owner_references.iter();
        let is_owned = owners.any(|owner| {
            owner.controller && owner.kind == "StatefulSet" && owner.uid == set.metadata.uid
        });
        if pod.metadata.uid != uid || !is_owned {
            return Err(self.not_ours(name));
        }
        if number >= set.spec.replicas {
            let problem = format!("{name} is about to be removed: the StatefulSet is scaling down");
            return Err(refused(&problem));
        }
        Ok(Verified(ServerPodEvidence {
            name: name.to_owned(),
            namespace: namespace.to_owned(),
            token_sha256: Sha256::digest(token).into(),
        }))
    }

    async fn get<T: DeserializeOwned>(&self, path: &str) -> Result<T, AttestationError> {
        self.api.get(path).await.map_err(|error| {
            if error.is_not_found() {
                return refused("the token's pod no longer exists");
            }
            unasked(&error)
        })
    }

    fn not_ours(&self, pod: &str) -> AttestationError {
        let set = &self.stateful_set;
        refused(&format!("{pod} does not belong to the StatefulSet {set}"))
    }
}

fn refused(problem: &str) -> AttestationError {
    AttestationError::Refused(format!("this pod cannot join as a server: {problem}"))
}

fn unconfirmed(problem: &str) -> AttestationError {
    AttestationError::VerifierUnavailable(format!("the Kubernetes API {problem}"))
}

/// Logs the full error and returns only a summary, because the caller is unauthenticated.
fn unasked(error: &KubernetesError) -> AttestationError {
    let error = describe_with_causes(error);
    tracing::warn!(error, "failed to review a joining server's token");
    unconfirmed("cannot be queried: see the server's log")
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use std::path::Path;

    use axum::routing::{get, post};
    use axum::{Json, Router};
    use mintmark_identity::clock::Timestamp;
    use mintmark_k8s::testing::FakeKubernetesApi;
    use mintmark_runtime::disk::{MODE_DIRECTORY, MODE_SECRET};
    use mintmark_runtime::testing::MemoryHost;
    use serde_json::{Value, json};

    use super::*;

    /// Verifies a token of the pod `pod`, in a namespace whose StatefulSet has two replicas.
    async fn verify(pod: &'static str, change: fn(&mut Value)) -> Result<String, String> {
        let mut world = json!({
            "review": {"status": {
                "authenticated": true,
                "audiences": ["mintmark-server"],
                "user": {"username": "system:serviceaccount:mintmark:ca-server", "extra": {
                    "authentication.kubernetes.io/pod-name": [pod],
                    "authentication.kubernetes.io/pod-uid": ["p"],
                }},
            }},
            "pod": {"metadata": {"uid": "p", "ownerReferences": [
                {"kind": "StatefulSet", "uid": "s", "controller": true},
            ]}},
            "set": {"metadata": {"uid": "s"}, "spec": {"replicas": 2}},
        });
        change(&mut world);
        let answer = |name: &str| {
            let answer = world.get(name).cloned().unwrap();
            async move || Json(answer)
        };
        let router = Router::new()
            .route(TOKEN_REVIEWS_PATH, post(answer("review")))
            .route(
                "/api/v1/namespaces/mintmark/pods/{name}",
                get(answer("pod")),
            )
            .route(
                "/apis/apps/v1/namespaces/mintmark/statefulsets/ca-server",
                get(answer("set")),
            );
        let machine = MemoryHost::new(Timestamp::from_unix_secs(1_790_000_000), 1);
        let host = machine.host();
        let api = FakeKubernetesApi::start(&host, "127.0.0.1:6443", "/k", router).await;
        let own = Path::new("/var/run/secrets/kubernetes.io/serviceaccount");
        host.disk.create_dir_all(own, MODE_DIRECTORY).unwrap();
        let namespace = host
            .disk
            .write_atomic(&own.join("namespace"), b"mintmark", MODE_SECRET);
        namespace.unwrap();
        let access = KubernetesAccess::Kubeconfig(api.config("token: server"));
        let verifier = ServerPodVerifier::new(&host, access, "ca-server".to_owned());
        let verified = verifier.verify("a.b.c").await;
        verified
            .map(|pod| pod.name.clone())
            .map_err(|error| error.to_string())
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_pod_that_the_stateful_set_keeps_is_a_server() {
        assert_eq!(verify("ca-server-1", |_| {}).await.unwrap(), "ca-server-1");
        let scaled = verify("ca-server-2", |_| {}).await.unwrap_err();
        assert!(scaled.contains("about to be removed"), "{scaled}");
        let other = verify("web-1", |_| {}).await.unwrap_err();
        assert!(
            other.contains("not belong to the StatefulSet ca-server"),
            "{other}"
        );
        let similar = verify("ca-server-01", |_| {}).await.unwrap_err();
        assert!(
            similar.contains("not belong to the StatefulSet"),
            "{similar}"
        );
        type WorldChange = fn(&mut Value);
        let changes: [(&str, WorldChange); 6] = [
            ("a refused token", |world| {
                *world.pointer_mut("/review/status/authenticated").unwrap() = json!(false);
            }),
            ("for another service", |world| {
                *world.pointer_mut("/review/status/audiences").unwrap() = json!(["vault"]);
            }),
            ("of another namespace", |world| {
                let account = json!("system:serviceaccount:other:ca-server");
                *world.pointer_mut("/review/status/user/username").unwrap() = account;
            }),
            ("of a pod that was replaced", |world| {
                *world.pointer_mut("/pod/metadata/uid").unwrap() = json!("q");
            }),
            ("of a pod that only ends with the StatefulSet", |world| {
                *world
                    .pointer_mut("/pod/metadata/ownerReferences/0/controller")
                    .unwrap() = json!(false);
            }),
            ("of a pod that somebody else made", |world| {
                *world
                    .pointer_mut("/pod/metadata/ownerReferences/0/uid")
                    .unwrap() = json!("t");
            }),
        ];
        for (what, change) in changes {
            assert!(verify("ca-server-1", change).await.is_err(), "{what}");
        }
    }
}
