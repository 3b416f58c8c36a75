//! The `k8s` workload attestor, with the default `k8s:…` selectors of SPIRE's attestor. `kubelet` fetches the pod list,
//! and `pods` interprets it.
//!
//! A process outside any pod gets no selectors, and the kubelet is not queried. The process's cgroups name its pod and
//! container. The pod's selectors do not wait for the container's status, which the kubelet can report minutes later.

use std::{
    io,
    sync::{Arc, OnceLock},
    time::Duration,
};

use async_trait::async_trait;
use mintmark_k8s::KubernetesEndpoint;
use mintmark_k8s::selectors::SelectorValues;
use mintmark_runtime::{Host, disk::Disk};
use tokio::time::{Instant, sleep_until, timeout_at};

use self::{
    kubelet::{KubeletClient, PodListOutcome},
    pods::{ContainerLookupError, ContainerSelectors},
};
use super::{
    attestor::{
        AttestError, AttestationSlot, AttestedPod, AttestedProcess, AttestorDependency,
        ContainerName, DependencyProblem, PodNotAttested, PodReference, WorkloadAttestor,
    },
    control_groups::{ControlGroups, PodContainer},
    procfs::ProcessInfo,
    recent_problem::RecentProblem,
};

mod kubelet;
mod mount_watch;
mod pods;
mod prefetch;

pub use mintmark_k8s::selectors::SELECTOR_KIND;

/// How long a process waits for the kubelet to list its container, the same as in SPIRE's agent.
pub(crate) const CONTAINER_WAIT_TIMEOUT: Duration = Duration::from_secs(30);
/// How long a process waits for a kubelet that fails, so that it learns the cause before its own request times out.
const KUBELET_WAIT_TIMEOUT: Duration = Duration::from_secs(8);

/// Attests workloads by their Kubernetes pod.
#[derive(Debug)]
pub struct K8sAttestor {
    disk: Arc<dyn Disk>,
    process_info: Arc<dyn ProcessInfo>,
    agent_cgroups: Arc<OnceLock<ControlGroups>>,
    kubelet: KubeletClient,
}

/// The reason why a container has no selectors.
enum MissingReason {
    /// The kubelet does not list the container, at least not yet.
    Unlisted,
    /// The kubelet is unavailable.
    Silent(DependencyProblem),
    /// The available information is inconsistent.
    Unclear(ContainerLookupError),
}

impl K8sAttestor {
    /// Creates an attestor for this kubelet.
    #[must_use]
    pub fn new(
        host: &Host,
        process_info: Arc<dyn ProcessInfo>,
        kubelet: &KubernetesEndpoint,
    ) -> Self {
        Self {
            disk: Arc::clone(&host.disk),
            process_info,
            agent_cgroups: Arc::default(),
            kubelet: KubeletClient::new(host.clone(), kubelet),
        }
    }

    async fn place(&self, pid: u32) -> Result<Option<PodContainer>, AttestError> {
        let proc = Arc::clone(&self.process_info);
        let agent_cgroups = Arc::clone(&self.agent_cgroups);
        let look = move || {
            let agent = if let Some(known) = agent_cgroups.get() {
                known
            } else {
                let read = proc.control_groups(None)?;
                agent_cgroups.get_or_init(|| read)
            };
            let place = proc.control_groups(Some(pid))?.pod_container(agent);
            place.map_err(io::Error::other)
        };
        let place = self.disk.run(look).await.and_then(|place| place);
        place.map_err(|error| AttestError::from_io_error(pid, &error))
    }

    /// Looks up a container, retrying if `waits` is set, since the kubelet may not list a new one yet.
    async fn find(
        &self,
        place: &PodContainer,
        waits: bool,
    ) -> Result<(ContainerSelectors, Option<DependencyProblem>), MissingReason> {
        let now = Instant::now();
        let end = now.checked_add(CONTAINER_WAIT_TIMEOUT).unwrap_or(now);
        let mut missing = MissingReason::Unlisted;
        let first_request = self.kubelet.first_request_for(&place.container);
        let mut request_min = 0;
        loop {
            let Ok((next, answer)) = timeout_at(end, self.kubelet.pods_from(request_min)).await
            else {
                return Err(missing);
            };
            let is_final = match answer {
                PodListOutcome::Pods(pods) => match pods.find(place, first_request) {
                    Ok(Some(found)) => return Ok((found, None)),
                    // The list may be older than the container, so do not wait for it to expire.
                    Ok(None) if pods.request < first_request => {
                        request_min = first_request;
                        continue;
                    }
                    Ok(None) => {
                        missing = MissingReason::Unlisted;
                        false
                    }
                    Err(unclear) => return Err(MissingReason::Unclear(unclear)),
                },
                PodListOutcome::NoAnswer {
                    problem,
                    is_transient,
                    last_known_pods,
                } => {
                    // Use the last known list, so that a restart of the kubelet or the API server does not remove
                    // identities.
                    if let Some(Ok(Some(found))) =
                        last_known_pods.map(|pods| pods.find(place, first_request))
                    {
                        return Ok((found, Some(problem)));
                    }
                    missing = MissingReason::Silent(problem);
                    !is_transient || now.elapsed() >= KUBELET_WAIT_TIMEOUT
                }
            };
            if is_final || !waits || next >= end {
                return Err(missing);
            }
            sleep_until(next).await;
        }
    }
}

/// Withholds the pod's selectors from a process whose container is unknown. A broker could otherwise obtain the pod's
/// identities with the PID of its sandbox, which the kubelet never lists (BRA-48).
pub(crate) fn require_listed_container(process: &mut AttestedProcess) {
    let has_container = process
        .selectors
        .iter()
        .any(|one| one.as_str().starts_with("k8s:container-name:"));
    if process.awaits_container_status && !has_container {
        process.selectors.retain(|one| one.kind() != SELECTOR_KIND);
        process.add_unchecked(
            SELECTOR_KIND,
            "the kubelet does not list the process's container: reference the pod instead",
        );
    }
}

fn attested_pod((uid, found): (&str, SelectorValues)) -> AttestedPod {
    let mut attested = AttestedProcess::default();
    for (name, value) in found {
        attested.add(SELECTOR_KIND, name, &value);
    }
    AttestedPod {
        uid: uid.to_owned(),
        selectors: attested.selectors,
    }
}

#[async_trait]
impl WorkloadAttestor for K8sAttestor {
    fn kind(&self) -> &'static str {
        SELECTOR_KIND
    }

    async fn attest(
        &self,
        pid: u32,
        attestation_slot: AttestationSlot,
    ) -> Result<AttestedProcess, AttestError> {
        let waits = attestation_slot.has_waiting_caller();
        drop(attestation_slot);
        let mut attested = AttestedProcess::default();
        let Some(place) = self.place(pid).await? else {
            return Ok(attested);
        };
        let found = self.find(&place, waits).await;
        if self.place(pid).await?.as_ref() != Some(&place) {
            attested.add_unreadable(
                SELECTOR_KIND,
                "the process moved to another container during attestation",
            );
            return Ok(attested);
        }
        attested.pod.clone_from(&place.pod);
        let (kubelet, id) = (self.kubelet.name(), &place.container);
        match found {
            Ok((found, outdated)) => {
                attested.awaits_container_status = !found.pending.is_empty();
                for scope in found.pending {
                    let reason = format!(
                        "{kubelet} does not list container {id} until the pod's postStart hooks and image pulls \
                         finish; use entries without container or image selectors to avoid the wait"
                    );
                    attested.add_unlisted(format!("{SELECTOR_KIND}:{scope}"), reason);
                }
                for (name, value) in found.known {
                    attested.add(SELECTOR_KIND, name, &value);
                }
                if let Some(problem) = outdated {
                    let reason = format!("using the kubelet's last response: {}", problem.text());
                    attested.add_unreadable(SELECTOR_KIND, reason);
                }
            }
            Err(MissingReason::Silent(problem)) => {
                attested.add_unchecked(SELECTOR_KIND, problem.text())
            }
            Err(MissingReason::Unclear(unclear)) => {
                attested.add_unreadable(SELECTOR_KIND, unclear.to_string())
            }
            Err(MissingReason::Unlisted) => {
                // A kubelet that has just restarted returns an incomplete list.
                attested.add_unlisted(
                    SELECTOR_KIND,
                    format!(
                        "{kubelet} does not list container {id} (it may still be starting); if this persists in a \
                         pod that has had an ephemeral container, recreate the pod"
                    ),
                );
            }
        }
        Ok(attested)
    }

    async fn wait_for_pod_list(&self, reported: &RecentProblem) {
        prefetch::fetch_first_list(&self.kubelet, reported).await;
    }

    async fn follow_pod_list(&self) {
        prefetch::follow_changes(&self.kubelet, mount_watch::mount_changes()).await;
    }

    fn is_csi_driver_in_use(&self, driver: &str) -> bool {
        self.kubelet
            .last_known_pods()
            .is_some_and(|pods| pods.csi_drivers.contains(driver))
    }

    async fn pod_of(&self, pid: u32) -> Option<String> {
        self.place(pid).await.ok()??.pod
    }

    async fn attest_pod(
        &self,
        pod: &PodReference,
        max_cache_age: Duration,
    ) -> Option<Result<AttestedPod, PodNotAttested>> {
        let found = match self.kubelet.pods_no_older_than(max_cache_age).await {
            PodListOutcome::Pods(pods) => pods.find_pod(pod).map(attested_pod),
            PodListOutcome::NoAnswer {
                problem,
                last_known_pods,
                ..
            } => {
                // As for processes, fall back to the last known list.
                let last_known_pods =
                    last_known_pods.and_then(|pods| pods.find_pod(pod).map(attested_pod).ok());
                last_known_pods.ok_or_else(|| PodNotAttested::Unavailable(problem.text()))
            }
        };
        Some(found)
    }

    async fn describe_container(&self, container: &ContainerName) -> Option<AttestedProcess> {
        let mut described = AttestedProcess::default();
        let pods = match self.kubelet.pods().await {
            PodListOutcome::Pods(pods) => pods,
            PodListOutcome::NoAnswer {
                problem,
                last_known_pods,
                ..
            } => {
                described.add_unreadable(SELECTOR_KIND, problem.text());
                last_known_pods?
            }
        };
        for (name, value) in pods.selectors_by_container_name(container)? {
            described.add(SELECTOR_KIND, name, &value);
        }
        Some(described)
    }

    async fn check_dependency(&self) -> Option<AttestorDependency> {
        let answer = self.kubelet.pods().await;
        let problem = match answer {
            PodListOutcome::Pods(_) => None,
            PodListOutcome::NoAnswer { problem, .. } => Some(problem),
        };
        Some(AttestorDependency {
            kind: SELECTOR_KIND,
            name: self.kubelet.name().to_owned(),
            problem,
        })
    }
}

#[cfg(test)]
mod tests;
