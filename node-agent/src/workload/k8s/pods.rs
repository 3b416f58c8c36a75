//! Finds a pod, or the container of a process, in the kubelet's pod list. This module does no I/O.
//!
//! If two pods list the same container, it gets no selectors.

use mintmark_k8s::pod::{ContainerStatus, Pod, PodList};
use mintmark_k8s::selectors::SelectorValues;
use serde::Deserialize;

use crate::workload::{
    attestor::{ContainerName, PodKey, PodNotAttested, PodReference},
    control_groups::{PodContainer, strip_uid_separators},
};

/// The pods of a node.
#[derive(Deserialize, Debug)]
#[serde(from = "PodList")]
pub struct Pods(Vec<Pod>);

impl From<PodList> for Pods {
    fn from(mut list: PodList) -> Self {
        // The list stays in memory, and attestation reads containers only from the status.
        for pod in &mut list.items {
            pod.spec.containers = Vec::new();
            pod.spec.init_containers = Vec::new();
            pod.spec.volumes = Vec::new();
            pod.status.conditions = Vec::new();
        }
        Self(list.items)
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
    /// Returns a container's selectors, or `None` if it is not listed.
    ///
    /// # Errors
    /// See [`ContainerLookupError`].
    pub fn find(
        &self,
        pod_container: &PodContainer,
    ) -> Result<Option<SelectorValues>, ContainerLookupError> {
        let (id, pods) = (&pod_container.container, self.0.iter());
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

    /// Returns the selectors of a named container, or `None` if its pod is not listed. A container that has no status
    /// yet gets only the pod-level selectors.
    pub fn selectors_by_container_name(&self, name: &ContainerName) -> Option<SelectorValues> {
        let mut pods = self.0.iter();
        let pod = pods.find(|pod| has_key(pod, &name.pod))?;
        let mut containers = all_containers(pod).map(|(container, _)| container);
        Some(pod.selectors(containers.find(|one| one.name == name.container)))
    }

    /// Returns the UID and selectors of a pod that has not terminated.
    ///
    /// # Errors
    /// If no pod matches, or more than one does.
    pub fn find_pod(&self, pod: &PodReference) -> Result<(&str, SelectorValues), PodNotAttested> {
        let pods = self.0.iter();
        let mut found = pods.filter(|one| !one.has_terminated() && matches_reference(one, pod));
        let one = found.next().ok_or(PodNotAttested::NotFound)?;
        if found.next().is_some() {
            return Err(PodNotAttested::Ambiguous);
        }
        Ok((&one.metadata.uid, one.selectors(None)))
    }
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
