//! Fetches the pod list from the kubelet, sharing one request among concurrent and closely spaced callers.
//!
//! At most one request is in flight at a time, because the response can be a megabyte or more on a node with many pods.
//! At most two are sent per second, plus one for each new container. The last successful response is kept as a fallback.

use std::{collections::BTreeMap, fmt, io, sync::Arc, time::Duration};

use futures_util::{
    FutureExt as _,
    future::{BoxFuture, Shared},
};
use http::StatusCode;
use mintmark_k8s::{
    KubernetesAccess, KubernetesClient, KubernetesEndpoint, KubernetesError, pod::PodList,
};
use mintmark_runtime::{Host, error_text::describe_with_causes, http::client::HttpError};
use parking_lot::Mutex;
use tokio::time::Instant;

use super::{KUBELET_WAIT_TIMEOUT, pods::Pods};
use crate::{code, workload::attestor::DependencyProblem};

/// How long a response is reused.
const POD_LIST_CACHE_TTL: Duration = Duration::from_millis(500);
/// How long an unfinished request is reused before a new one replaces it.
const ABANDONED_REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum number of remembered containers. Forgetting one costs at most one more request.
const CONTAINERS_MAX: usize = 1_024;

/// A client for this node's kubelet.
pub struct KubeletClient {
    name: String,
    api: KubernetesClient,
    pending_request: Mutex<Option<PendingRequest>>,
    /// See [`Self::first_request_for`].
    first_requests: Mutex<BTreeMap<String, u64>>,
    last: Arc<Mutex<LastAnswer>>,
}

/// A shared request and its start time.
#[derive(Clone)]
struct PendingRequest {
    number: u64,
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
            first_requests: Mutex::default(),
            last: Arc::default(),
        }
    }

    /// Returns the kubelet's name for messages.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Records that a container exists, and returns the number of the first request after it was first recorded.
    pub fn first_request_for(&self, container: &str) -> u64 {
        let next = next_number(self.pending_request.lock().as_ref());
        let mut known = self.first_requests.lock();
        let first = *known.entry(container.to_owned()).or_insert(next);
        if known.len() > CONTAINERS_MAX {
            let oldest = known.values().min().copied();
            known.retain(|_, request| Some(*request) != oldest);
        }
        first
    }

    pub fn last_known_pods(&self) -> Option<Arc<Pods>> {
        self.last.lock().pods.clone()
    }

    /// Returns a recent pod list.
    pub async fn pods(&self) -> PodListOutcome {
        self.pods_no_older_than(POD_LIST_CACHE_TTL).await
    }

    /// Returns the time at which a pod list expires, and that list, from request `number_min` or a later one.
    pub async fn pods_from(&self, number_min: u64) -> (Instant, PodListOutcome) {
        let request = self.shared_request(POD_LIST_CACHE_TTL, number_min);
        let next = request
            .since
            .checked_add(POD_LIST_CACHE_TTL)
            .unwrap_or(request.since);
        (next, request.answer.await)
    }

    /// Returns a pod list no older than `max_cache_age` or the default cache TTL, whichever is longer.
    pub async fn pods_no_older_than(&self, max_cache_age: Duration) -> PodListOutcome {
        self.shared_request(max_cache_age.max(POD_LIST_CACHE_TTL), 0)
            .answer
            .await
    }

    fn shared_request(&self, max_cache_age: Duration, number_min: u64) -> PendingRequest {
        let mut request = self.pending_request.lock();
        let current = request.as_ref().filter(|request| {
            let is_done = request.answer.peek().is_some();
            request.number >= number_min
                && request.since.elapsed()
                    < if is_done {
                        max_cache_age
                    } else {
                        ABANDONED_REQUEST_TIMEOUT
                    }
        });
        if let Some(current) = current {
            return current.clone();
        }
        let number = next_number(request.as_ref());
        let new = PendingRequest {
            number,
            since: Instant::now(),
            answer: self.fetch(number).boxed().shared(),
        };
        request.insert(new).clone()
    }

    fn fetch(&self, number: u64) -> impl Future<Output = PodListOutcome> + Send + 'static {
        let (api, name, last) = (self.api.clone(), self.name.clone(), Arc::clone(&self.last));
        async move {
            let answer = api.get::<PodList>("/pods").await;
            let mut last = last.lock();
            match answer {
                Ok(pods) => {
                    if last.fails_since.take().is_some() {
                        tracing::info!(name, "the kubelet is reachable again");
                    }
                    let pods = Arc::new(Pods::new(pods, number, last.pods.as_deref()));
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

fn next_number(last: Option<&PendingRequest>) -> u64 {
    last.map_or(0, |request| request.number.saturating_add(1))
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
             false if the certificate is self-signed (Helm: kubeletCaConfigMap or verifyKubelet)"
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
