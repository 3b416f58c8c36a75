//! Finds a pod, or the container of a process, in the kubelet's pod list. This module does no I/O.
//!
//! If two pods list the same container, it gets no selectors. A container that has no status yet gets its pod's
//! selectors only if it cannot be an ephemeral container.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use mintmark_k8s::pod::{ContainerStatus, Pod, PodList};
use mintmark_k8s::selectors::SelectorValues;
use tokio::time::Instant;

use crate::workload::{
    attestor::{ContainerName, PodKey, PodNotAttested, PodReference, UNLISTED_CARRY_OVER_MAX},
    control_groups::{PodContainer, strip_uid_separators},
};

/// The time that the kubelet gives a container to exit, even after a hook has used up the grace period.
const GRACE_EXTENSION: Duration = Duration::from_secs(2);

/// The pods of a node.
#[derive(Debug)]
pub struct Pods {
    listed: Vec<Arc<Pod>>,
    /// The sequence number of the request that returned the list.
    pub request: u64,
    /// The drivers of the listed pods' inline volumes.
    pub csi_drivers: BTreeSet<String>,
    removed: Vec<RemovedPod>,
}

/// A pod that the kubelet no longer lists, but whose containers may still be shutting down.
#[derive(Clone, Debug)]
struct RemovedPod {
    pod: Arc<Pod>,
    /// The last request that listed it.
    request: u64,
    missing_since: Instant,
}

impl RemovedPod {
    fn is_in_grace_period(&self) -> bool {
        let seconds = u64::try_from(self.pod.spec.termination_grace_period_seconds).unwrap_or(0);
        let grace = Duration::from_secs(seconds).saturating_add(GRACE_EXTENSION);
        self.missing_since.elapsed() < grace.min(UNLISTED_CARRY_OVER_MAX)
    }
}

/// The selectors of a container.
#[derive(Debug)]
pub struct ContainerSelectors {
    pub known: SelectorValues,
    /// The scopes, without the kind, that depend on a status that the kubelet has not reported yet.
    pub pending: Vec<String>,
}

impl ContainerSelectors {
    fn without_status(pod: &Pod) -> Self {
        let containers = pod.spec.containers.iter().chain(&pod.spec.init_containers);
        let mut pending: Vec<String> = containers
            .map(|one| format!("container-name:{}", one.name))
            .collect();
        // After a restart, the status still describes the previous container's image.
        pending.extend(["container-image", "pod-image"].map(str::to_owned));
        if !pod.spec.init_containers.is_empty() {
            pending.push("pod-init-image".to_owned());
        }
        // The spec's images are no evidence either, because they can be edited while a hook delays the status.
        let mut known = pod.spec_selectors();
        known.retain(|(name, _)| !matches!(*name, "pod-image" | "pod-init-image"));
        Self { known, pending }
    }
}

/// The reason why a listed container has no selectors.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum ContainerLookupError {
    /// More than one pod lists the container.
    #[error("the kubelet lists container {0} more than once")]
    InSeveralPods(String),
    /// The process's cgroups indicate a different pod.
    #[error("the kubelet lists container {0} in another pod, not in the pod of the process")]
    OtherPod(String),
    /// The container is an ephemeral container that was added to a running pod.
    #[error("container {0} is an ephemeral debug container, which has no k8s selectors")]
    EphemeralContainer(String),
}

impl Pods {
    pub fn new(mut list: PodList, request: u64, previous: Option<&Self>) -> Self {
        let csi_drivers = list
            .items
            .iter()
            .flat_map(|pod| &pod.spec.volumes)
            .filter_map(|volume| Some(volume.csi.as_ref()?.driver.clone()))
            .collect();
        // The list stays in memory, so drop the fields that attestation does not read.
        for Pod { spec, status, .. } in &mut list.items {
            for container in spec.containers.iter_mut().chain(&mut spec.init_containers) {
                container.volume_mounts = Vec::new();
            }
            spec.volumes = Vec::new();
            status.conditions = Vec::new();
        }
        let mut removed = Vec::new();
        if let Some(previous) = previous {
            for pod in list
                .items
                .iter_mut()
                .filter(|pod| pod.metadata.generation > 1)
            {
                let uid = &pod.metadata.uid;
                if let Some(earlier) = previous.listed.iter().find(|one| one.metadata.uid == *uid) {
                    pod.ignore_unrelated_edits(earlier);
                }
            }
            let uids: BTreeSet<&str> = list
                .items
                .iter()
                .map(|pod| pod.metadata.uid.as_str())
                .collect();
            let missing_since = Instant::now();
            removed = previous
                .listed
                .iter()
                .filter(|pod| !pod.has_terminated())
                .map(|pod| RemovedPod {
                    pod: Arc::clone(pod),
                    request: previous.request,
                    missing_since,
                })
                .chain(previous.removed.iter().cloned())
                .filter(|one| {
                    !uids.contains(one.pod.metadata.uid.as_str()) && one.is_in_grace_period()
                })
                .collect();
        }
        Self {
            listed: list.items.into_iter().map(Arc::new).collect(),
            request,
            csi_drivers,
            removed,
        }
    }

    /// Returns a container's selectors, or `None` if they are unknown. `first_request` is the first request that was
    /// sent after the container was known to exist.
    ///
    /// # Errors
    /// See [`ContainerLookupError`].
    pub fn find(
        &self,
        place: &PodContainer,
        first_request: u64,
    ) -> Result<Option<ContainerSelectors>, ContainerLookupError> {
        let removed = self.removed.iter().filter(|one| one.is_in_grace_period());
        let mut pods = self
            .listed
            .iter()
            .map(|pod| (&**pod, self.request))
            .chain(removed.map(|one| (&*one.pod, one.request)));
        if let Some(known) = find_by_status(pods.clone().map(|(pod, _)| pod), place)? {
            return Ok(Some(ContainerSelectors {
                known,
                pending: Vec::new(),
            }));
        }
        let Some((pod, request)) =
            pods.find(|(pod, _)| place.pod == Some(strip_uid_separators(&pod.metadata.uid)))
        else {
            return Ok(None);
        };
        // An older list could predate the addition of this very container to the spec.
        let may_be_ephemeral = request < first_request || !pod.spec.ephemeral_containers.is_empty();
        Ok((!may_be_ephemeral && !pod.has_terminated())
            .then(|| ContainerSelectors::without_status(pod)))
    }

    /// Returns the selectors of a named container, or `None` if its pod is not listed. A container that has no status
    /// yet gets only the pod-level selectors.
    pub fn selectors_by_container_name(&self, name: &ContainerName) -> Option<SelectorValues> {
        let mut pods = self.listed.iter();
        let pod = pods.find(|pod| has_key(pod, &name.pod))?;
        let mut containers = all_containers(pod).map(|(container, _)| container);
        Some(pod.selectors(containers.find(|one| one.name == name.container)))
    }

    /// Returns the UID and selectors of a pod that has not terminated.
    ///
    /// # Errors
    /// If no pod matches, or more than one does.
    pub fn find_pod(&self, pod: &PodReference) -> Result<(&str, SelectorValues), PodNotAttested> {
        let pods = self.listed.iter();
        let mut found = pods.filter(|one| !one.has_terminated() && matches_reference(one, pod));
        let one = found.next().ok_or(PodNotAttested::NotFound)?;
        if found.next().is_some() {
            return Err(PodNotAttested::Ambiguous);
        }
        Ok((&one.metadata.uid, one.selectors(None)))
    }
}

fn find_by_status<'a>(
    pods: impl Iterator<Item = &'a Pod>,
    pod_container: &PodContainer,
) -> Result<Option<SelectorValues>, ContainerLookupError> {
    let id = &pod_container.container;
    let all = pods.flat_map(|pod| all_containers(pod).map(move |one| (pod, one)));
    let mut found = all.filter(|(_, (container, _))| container.has_id(id));
    let Some((pod, (container, is_ephemeral))) = found.next() else {
        return Ok(None);
    };
    if found.next().is_some() {
        return Err(ContainerLookupError::InSeveralPods(id.clone()));
    }
    let uid = strip_uid_separators(&pod.metadata.uid);
    if pod_container.pod.as_ref().is_some_and(|pod| *pod != uid) {
        return Err(ContainerLookupError::OtherPod(id.clone()));
    }
    if is_ephemeral {
        return Err(ContainerLookupError::EphemeralContainer(id.clone()));
    }
    Ok(Some(pod.selectors(Some(container))))
}

fn has_key(pod: &Pod, key: &PodKey) -> bool {
    key.namespace == pod.metadata.namespace && key.name == pod.metadata.name
}

fn matches_reference(pod: &Pod, PodReference { uid, key }: &PodReference) -> bool {
    (uid.is_some() || key.is_some())
        && uid.as_ref().is_none_or(|uid| *uid == pod.metadata.uid)
        && key.as_ref().is_none_or(|key| has_key(pod, key))
}

/// Returns every container, and whether it is ephemeral.
fn all_containers(pod: &Pod) -> impl Iterator<Item = (&ContainerStatus, bool)> {
    let lasting = pod.status.containers().map(|one| (one, false));
    let ephemeral = pod.status.ephemeral_container_statuses.iter();
    lasting.chain(ephemeral.map(|one| (one, true)))
}
