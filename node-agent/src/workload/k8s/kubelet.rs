//! Fetches the pod list from the kubelet, sharing one request among concurrent and closely spaced callers.
//!
//! At most one request is in flight at a time and at most two are sent per second, because the response can be a
//! megabyte or more on a node with many pods. The last successful response is kept as a fallback.

use std::{fmt, io, sync::Arc, time::Duration};

use futures_util::{
    FutureExt as _,
    future::{BoxFuture, Shared},
};
use http::StatusCode;
use mintmark_k8s::{KubernetesAccess, KubernetesClient, KubernetesEndpoint, KubernetesError};
use mintmark_runtime::{Host, error_text::describe_with_causes, http::client::HttpError};
use parking_lot::{Mutex, MutexGuard};
use tokio::time::Instant;

use super::{KUBELET_WAIT_TIMEOUT, pods::Pods};
use crate::{code, workload::attestor::DependencyProblem};

/// How long a response is reused.
const POD_LIST_CACHE_TTL: Duration = Duration::from_millis(500);
/// How long an unfinished request is reused before a new one replaces it.
const ABANDONED_REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// A client for this node's kubelet.
pub struct KubeletClient {
    name: String,
    api: KubernetesClient,
    pending_request: Mutex<Option<PendingRequest>>,
    last: Arc<Mutex<LastAnswer>>,
}

/// A shared request and its start time.
#[derive(Clone)]
struct PendingRequest {
    since: Instant,
    answer: Shared<BoxFuture<'static, PodListOutcome>>,
}

/// The last successful response, and when requests started to fail.
#[derive(Default)]
struct LastAnswer {
    pods: Option<Arc<Pods>>,
    fails_since: Option<Instant>,
}

/// The outcome of a request.
#[derive(Clone)]
pub enum PodListOutcome {
    /// The pods of this node.
    Pods(Arc<Pods>),
    /// The request failed.
    NoAnswer {
        problem: DependencyProblem,
        /// Whether the problem may resolve without intervention.
        is_transient: bool,
        /// The last list that was fetched successfully.
        last_known_pods: Option<Arc<Pods>>,
    },
}

impl fmt::Debug for KubeletClient {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Kubelet").field(&self.api).finish()
    }
}

impl KubeletClient {
    /// Creates a client without doing any I/O.
    pub fn new(host: Host, kubelet: &KubernetesEndpoint) -> Self {
        Self {
            name: format!("the kubelet at {}", kubelet.address),
            api: KubernetesClient::new(host, KubernetesAccess::Direct(kubelet.clone())),
            pending_request: Mutex::default(),
            last: Arc::default(),
        }
    }

    /// Returns the kubelet's name for messages.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Returns the earliest time at which a newer list can be fetched, and a recent pod list.
    pub async fn pods(&self) -> (Instant, PodListOutcome) {
        let asked = self.asked(POD_LIST_CACHE_TTL);
        let next = asked
            .since
            .checked_add(POD_LIST_CACHE_TTL)
            .unwrap_or(asked.since);
        (next, asked.answer.await)
    }

    /// Returns a pod list no older than `max_cache_age` or the default cache TTL, whichever is longer.
    pub async fn pods_no_older_than(&self, max_cache_age: Duration) -> PodListOutcome {
        self.asked(max_cache_age.max(POD_LIST_CACHE_TTL))
            .answer
            .await
    }

    fn asked(&self, max_cache_age: Duration) -> PendingRequest {
        let mut asked = lock(&self.pending_request);
        let current = asked.as_ref().filter(|asked| {
            let is_done = asked.answer.peek().is_some();
            asked.since.elapsed()
                < if is_done {
                    max_cache_age
                } else {
                    ABANDONED_REQUEST_TIMEOUT
                }
        });
        if let Some(current) = current {
            return current.clone();
        }
        let new = PendingRequest {
            since: Instant::now(),
            answer: self.ask().boxed().shared(),
        };
        asked.insert(new).clone()
    }

    fn ask(&self) -> impl Future<Output = PodListOutcome> + Send + 'static {
        let (api, name, last) = (self.api.clone(), self.name.clone(), Arc::clone(&self.last));
        async move {
            let answer = api.get::<Pods>("/pods").await;
            let mut last = lock(&last);
            match answer {
                Ok(pods) => {
                    if last.fails_since.take().is_some() {
                        tracing::info!(name, "the kubelet is reachable again");
                    }
                    let pods = Arc::new(pods);
                    last.pods = Some(Arc::clone(&pods));
                    PodListOutcome::Pods(pods)
                }
                Err(error) => {
                    let problem = problem(&name, &error);
                    if last.fails_since.is_none() {
                        let problem = problem.text();
                        tracing::warn!(code = %code::CALLER_NOT_ATTESTED, problem, "new pods cannot be attested");
                    }
                    let since = last.fails_since.get_or_insert_with(Instant::now);
                    let is_transient =
                        is_transient(&error) && since.elapsed() < KUBELET_WAIT_TIMEOUT;
                    PodListOutcome::NoAnswer {
                        problem,
                        is_transient,
                        last_known_pods: last.pods.clone(),
                    }
                }
            }
        }
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock()
}

/// Returns true if the connection failed because of a certificate.
fn is_untrusted(error: &KubernetesError) -> bool {
    matches!(error, KubernetesError::Http(HttpError::Connect { source, .. })
        if source.kind() == io::ErrorKind::InvalidData)
}

/// Returns true for transient errors caused by a kubelet restart.
fn is_transient(error: &KubernetesError) -> bool {
    match error {
        KubernetesError::Http(_) => !is_untrusted(error),
        KubernetesError::Status { status, .. } => status.is_server_error(),
        _ => false,
    }
}

fn problem(name: &str, error: &KubernetesError) -> DependencyProblem {
    let description = match error {
        // The error's message starts with the address.
        KubernetesError::Http(error) => format!("the kubelet at {}", describe_with_causes(error)),
        KubernetesError::Status { status, message } => {
            format!("{name} returned {status}: {message}")
        }
        KubernetesError::UnexpectedResponse(why) => {
            format!("cannot list pods from {name}: {why}")
        }
        error => describe_with_causes(error),
    };
    let advice = match error {
        error if is_untrusted(error) => {
            "set workload.k8s.kubelet_ca to the CA of its certificate, or set workload.k8s.verify_kubelet = \
             false if the certificate is self-signed"
        }
        KubernetesError::Status { status, .. } if *status == StatusCode::FORBIDDEN => {
            "allow the agent's service account to `get` `nodes/pods`, or `nodes/proxy` before Kubernetes 1.33"
        }
        KubernetesError::Status { status, .. } if *status == StatusCode::UNAUTHORIZED => {
            "check that workload.k8s.token_path points to a token for this cluster, and that the kubelet can \
             reach the API server"
        }
        KubernetesError::NotInCluster(_) | KubernetesError::File { .. } => {
            "outside a pod, set workload.k8s.token_path and workload.k8s.kubelet_ca"
        }
        _ => "check that the kubelet is running, and that workload.k8s.kubelet is its address",
    };
    DependencyProblem {
        description,
        advice: advice.to_owned(),
    }
}
