//! The Pod Certificate signer, which handles certificate requests that kubelets submit on behalf of their pods.
//!
//! The entry is selected (`state::pods`) based on the API server's record of the pod. As for agents, each issuance is
//! logged before the certificate is signed. `Denied` is final for a pod, so it is used only for requests that can never
//! succeed. Any other unsuccessful request stays pending (`open_requests`), with the reason recorded in an event on the
//! pod.

mod open_requests;
mod request;
#[cfg(test)]
mod tests;

use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use mintmark_consensus::Consensus;
use mintmark_identity::svid::x509::VerifiedCsr;
use mintmark_identity::svid::x509::csr::CsrError;
use mintmark_k8s::object::ObjectMetadata;
use mintmark_k8s::pod::Pod;
use mintmark_k8s::{KubernetesClient, KubernetesError, is_object_name};
use mintmark_queries::explain::{NearMatch, explain_selectors};
use mintmark_runtime::error_text::describe_with_causes;
use mintmark_runtime::host::Host;
use mintmark_signer::issuance::{IssueError, SvidIssuer};
use mintmark_state::{ScheduledPod, State};
use serde::de::IgnoredAny;
use serde_json::Value;
use thiserror::Error;
use tokio::time::{Instant, MissedTickBehavior};

use self::open_requests::OpenRequests;
use self::request::{CertificateRequest, CertificateRequestStatus};
use super::events::{EventSubject, record_warning};
use super::object_stream::Watcher;
use super::scheduled_pod::to_scheduled_pod;
use super::settings::{ClusterName, SignerName};

/// Maximum number of requests handled concurrently. Requests for all pods on a node may arrive at once.
const CONCURRENT_REQUESTS_MAX: usize = 64;
/// How often waiting pods are checked for a matching entry.
const ENTRY_CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// Grace period for a request that arrives before the pod's entry has been created from a custom resource. During this
/// period, the signer checks for the entry on every state change, and does not yet warn that it is missing.
const ENTRY_GRACE: Duration = Duration::from_secs(1);
/// Minimum interval between entry checks during the grace period. Every SVID issuance also changes the state, and each
/// check iterates over all waiting pods.
const GRACE_CHECK_PAUSE: Duration = Duration::from_millis(10);
/// Maximum number of missing selectors for an entry to be suggested as a pod's nearest match.
const MISSING_SELECTORS_MAX: usize = 3;

/// The reason why a request cannot currently be completed.
#[derive(Debug, Error)]
pub enum PodCertificateError {
    /// Kubernetes deletes the request together with its pod.
    #[error("the pod was deleted or replaced")]
    PodGone,
    #[error("{advice}")]
    NoEntry {
        pod: Box<ScheduledPod>,
        advice: String,
    },
    /// The node's agent is banned. Contains the agent's SPIFFE ID.
    #[error("cannot issue certificates to pods on this node, because its agent is banned: {0}")]
    AgentBanned(String),
    /// The kubelet predates Kubernetes 1.36.
    #[error(
        "the kubelet's request has no CSR: upgrade the node to Kubernetes 1.37, or let the pod use the Workload \
         API"
    )]
    OldKubelet,
    #[error("the Kubernetes API failed to return the pod or to accept its certificate")]
    Api(#[from] KubernetesError),
    #[error("cannot issue the certificate")]
    Issue(#[source] IssueError),
}

impl PodCertificateError {
    /// Returns the `reason` field of the event.
    fn event_reason(&self) -> &'static str {
        match self {
            Self::NoEntry { .. } => "NoRegistrationEntry",
            _ => "NoPodCertificate",
        }
    }

    /// Returns true if the error is likely to be transient.
    fn is_transient(&self) -> bool {
        match self {
            Self::PodGone | Self::Api(_) => true,
            Self::Issue(error) => !matches!(
                error,
                IssueError::PodTtlTooShort { .. }
                    | IssueError::WrongKeyType(_)
                    | IssueError::RequirementNotEnforceable
            ),
            Self::NoEntry { .. } | Self::AgentBanned(_) | Self::OldKubelet => false,
        }
    }
}

/// The Pod Certificate signer of one Kubernetes cluster.
pub struct PodCertificateSigner {
    pub host: Host,
    pub consensus: Consensus,
    pub issuer: PodIssuer,
    pub api: KubernetesClient,
    pub watcher: Watcher,
    pub cluster: ClusterName,
    pub name: SignerName,
}

/// Issues the SVIDs of pods.
#[derive(Clone)]
pub struct PodIssuer {
    pub issuer: Arc<SvidIssuer>,
    /// Records an issuance attempt and its outcome in the server's metrics.
    pub count_issued: Arc<dyn Fn(bool) + Send + Sync>,
}

impl PodCertificateSigner {
    /// Handles requests. Never returns.
    pub async fn run(&self) {
        let name = self.name.to_string().replace('/', "%2F");
        let query = format!("fieldSelector=spec.signerName%3D{name}");
        let what = "requests for Pod Certificates";
        let mut changes = self
            .watcher
            .stream::<Value>(request::REQUESTS_PATH, &query, what);
        let mut open = OpenRequests::default();
        let mut answers = FuturesUnordered::new();
        let mut events = FuturesUnordered::new();
        let mut look = tokio::time::interval(ENTRY_CHECK_INTERVAL);
        look.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut position = self.consensus.watch_position();
        let mut grace_end = Instant::now();
        let mut pause_end = Instant::now();
        loop {
            while answers.len() < CONCURRENT_REQUESTS_MAX
                && let Some(request) = open.take_due(Instant::now())
            {
                answers.push(async move {
                    let answered = self.answer(&request).await;
                    (request, answered)
                });
            }
            let state_changed = async {
                if Instant::now() < pause_end {
                    tokio::time::sleep_until(pause_end).await;
                }
                position.changed().await
            };
            tokio::select! {
                Some(change) = changes.next() => open.update(change, Instant::now()),
                Some((request, answered)) = answers.next() => match answered {
                    Ok(()) => open.close(&request),
                    Err(problem) => if open.postpone(&request, &problem, Instant::now()) {
                        grace_end = Instant::now() + ENTRY_GRACE;
                        // Force a recheck, so that an entry created during the attempt is noticed before the next tick.
                        position.mark_changed();
                        events.push(self.explain(request, problem));
                    },
                },
                Some(()) = events.next() => {}
                Ok(()) = state_changed, if Instant::now() < grace_end => {
                    pause_end = Instant::now() + GRACE_CHECK_PAUSE;
                    open.wake_requests_with_entries(Instant::now(), |pod| self.has_entry(pod));
                }
                _ = look.tick() => {
                    open.wake_requests_with_entries(Instant::now(), |pod| self.has_entry(pod));
                }
            }
        }
    }

    fn has_entry(&self, pod: &ScheduledPod) -> bool {
        let now = self.host.clock.now();
        let consensus = &self.consensus;
        consensus.read(|state| state.entry_for_pod(pod, now).is_some())
    }

    async fn answer(&self, request: &CertificateRequest) -> Result<(), PodCertificateError> {
        let csr = match VerifiedCsr::verify(&request.csr()?) {
            Ok(csr) => csr,
            Err(error) => {
                let reason = match &error {
                    CsrError::Key(_) => "UnsupportedKeyType",
                    _ => "InvalidRequest",
                };
                let message = describe_with_causes(&error);
                let now = self.host.clock.now();
                let denial = CertificateRequestStatus::denied(reason, &message, now);
                return self.send(request, denial).await;
            }
        };
        let pod = self.find_pod(request).await?;
        let PodIssuer {
            issuer,
            count_issued,
        } = &self.issuer;
        let issued = issuer
            .issue_pod_svid(pod.clone(), request.ttl_max(), csr)
            .await;
        let signed = match issued {
            Ok(signed) => signed,
            Err(IssueError::NoPodEntry) => {
                let consensus = &self.consensus;
                let banned = consensus.read(|state| {
                    state
                        .banned_agent_of_node(&pod.agent_id, &pod.node_selectors)
                        .cloned()
                });
                // Creating an entry would not help.
                if let Some(agent) = banned {
                    return Err(PodCertificateError::AgentBanned(agent.to_string()));
                }
                let advice = self.consensus.read(|state| explain_entries(state, &pod));
                let pod = Box::new(pod);
                return Err(PodCertificateError::NoEntry { pod, advice });
            }
            Err(error) => {
                count_issued(false);
                return Err(PodCertificateError::Issue(error));
            }
        };
        count_issued(true);
        let now = self.host.clock.now();
        self.send(request, CertificateRequestStatus::issued(&signed, now))
            .await
    }

    async fn send(
        &self,
        request: &CertificateRequest,
        answer: CertificateRequestStatus,
    ) -> Result<(), PodCertificateError> {
        let path = request.status_path();
        let object = request.with_status(answer);
        match self.api.replace::<IgnoredAny>(&path, &object).await {
            // The request was deleted along with its pod.
            Err(error) if error.is_not_found() => Ok(()),
            sent => sent.map(|IgnoredAny| ()).map_err(Into::into),
        }
    }

    /// Fetches the request's pod, and checks that it matches the request.
    async fn find_pod(
        &self,
        request: &CertificateRequest,
    ) -> Result<ScheduledPod, PodCertificateError> {
        let (namespace, spec) = (&request.metadata.namespace, &request.spec);
        if !is_object_name(namespace) || !is_object_name(&spec.pod_name) {
            return Err(PodCertificateError::PodGone);
        }
        let path = format!("/api/v1/namespaces/{namespace}/pods/{}", spec.pod_name);
        let pod: Pod = match self.api.get(&path).await {
            Err(error) if error.is_not_found() => return Err(PodCertificateError::PodGone),
            pod => pod?,
        };
        let is_same = pod.metadata.uid == spec.pod_uid
            && pod.spec.node_name == spec.node_name
            && pod.spec.service_account_name == spec.service_account_name;
        if !is_same || !pod.is_alive() {
            return Err(PodCertificateError::PodGone);
        }
        let domain = self.consensus.read(|state| state.trust_domain().cloned());
        let domain = domain.ok_or(PodCertificateError::Issue(IssueError::NotReady))?;
        let pod = to_scheduled_pod(&pod, &spec.node_uid, &self.cluster, &domain);
        pod.ok_or(PodCertificateError::PodGone)
    }

    /// Records an event on the pod that explains why it is waiting.
    async fn explain(&self, request: Arc<CertificateRequest>, problem: PodCertificateError) {
        if let PodCertificateError::NoEntry { pod, .. } = &problem {
            tokio::time::sleep(ENTRY_GRACE).await;
            if self.has_entry(pod) {
                return;
            }
        }
        let pod = ObjectMetadata {
            name: request.spec.pod_name.clone(),
            namespace: request.metadata.namespace.clone(),
            uid: request.spec.pod_uid.clone(),
            ..ObjectMetadata::default()
        };
        let subject = EventSubject {
            api_version: "v1",
            kind: "Pod",
            metadata: &pod,
        };
        let message = format!(
            "{} has not issued a certificate yet: {}",
            self.name,
            describe_with_causes(&problem)
        );
        let reason = problem.event_reason();
        record_warning(&self.api, &subject, reason, &message, &self.host).await;
    }
}

/// Explains why no entry matches a pod, and how to fix that.
fn explain_entries(state: &State, pod: &ScheduledPod) -> String {
    let near = explain_selectors(state, &pod.selectors, |_| true, MISSING_SELECTORS_MAX, 1);
    let is_telling = |text: &String| text.starts_with("k8s:ns:") || text.starts_with("k8s:sa:");
    let own = pod.selectors.iter().map(ToString::to_string);
    let own: Vec<_> = own.filter(is_telling).collect();
    let own = own.join(" and ");
    match near.matches.first() {
        None => {
            format!("no registration entry matches this pod; create one with the selectors {own}")
        }
        Some(NearMatch {
            entry,
            missing_selectors,
            ..
        }) if missing_selectors.is_empty() => format!(
            "entry {} matches this pod, but not on this node: its parent {} does not include node {}",
            entry.id, entry.parent_id, pod.agent_id
        ),
        Some(NearMatch {
            entry,
            missing_selectors,
            ..
        }) => {
            let missing = missing_selectors.iter().map(ToString::to_string);
            let missing: Vec<_> = missing.collect();
            format!(
                "no registration entry matches this pod. The closest is {}, which also requires {}; the pod has \
                 {own}",
                entry.id,
                missing.join(" and ")
            )
        }
    }
}
