//! Parses the kubelet's pod list, finds a process's container in it, and derives the selectors. This module does no
//! I/O.
//!
//! If two pods list the same container, it gets no selectors.

use std::collections::BTreeMap;

use serde::Deserialize;

use crate::workload::{
    attestor::{ContainerName, PodKey, PodNotAttested, PodReference},
    control_groups::{PodContainer, strip_uid_separators},
};

/// Selector names and values.
pub type SelectorValues = Vec<(&'static str, String)>;

/// The pods of a node.
#[derive(Deserialize, Debug)]
pub struct Pods {
    /// `null` if there are no pods.
    items: Option<Vec<Pod>>,
}

#[derive(Deserialize, Default, Debug)]
#[serde(default)]
struct Pod {
    metadata: Metadata,
    spec: Spec,
    status: Status,
}

#[derive(Deserialize, Default, Debug)]
#[serde(default, rename_all = "camelCase")]
struct Metadata {
    name: String,
    namespace: String,
    uid: String,
    labels: BTreeMap<String, String>,
    owner_references: Vec<OwnerReference>,
}

#[derive(Deserialize, Default, Debug)]
#[serde(default)]
struct OwnerReference {
    kind: String,
    name: String,
    uid: String,
}

#[derive(Deserialize, Default, Debug)]
#[serde(default, rename_all = "camelCase")]
struct Spec {
    node_name: String,
    service_account_name: String,
}

#[derive(Deserialize, Default, Debug)]
#[serde(default, rename_all = "camelCase")]
struct Status {
    phase: String,
    container_statuses: Vec<Container>,
    init_container_statuses: Vec<Container>,
    ephemeral_container_statuses: Vec<Container>,
}

#[derive(Deserialize, Default, Debug)]
#[serde(default)]
struct Container {
    name: String,
    image: String,
    #[serde(rename = "imageID")]
    image_id: String,
    /// `containerd://ID`, or empty until the container has started.
    #[serde(rename = "containerID")]
    id: String,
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
        let (id, pods) = (&pod_container.container, self.items.iter().flatten());
        let all = pods.flat_map(|pod| pod.status.containers().map(move |one| (pod, one)));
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
        let mut pods = self.items.iter().flatten();
        let pod = pods.find(|pod| pod.metadata.has_key(&name.pod))?;
        let mut containers = pod.status.containers().map(|(container, _)| container);
        Some(pod.selectors(containers.find(|one| one.name == name.container)))
    }
}

impl Pods {
    /// Returns the UID and selectors of a pod that has not terminated.
    ///
    /// # Errors
    /// If no pod matches, or more than one does.
    pub fn find_pod(&self, pod: &PodReference) -> Result<(&str, SelectorValues), PodNotAttested> {
        let pods = self.items.iter().flatten();
        let mut found = pods.filter(|one| !one.status.is_over() && one.metadata.is_meant(pod));
        let one = found.next().ok_or(PodNotAttested::NotFound)?;
        if found.next().is_some() {
            return Err(PodNotAttested::Ambiguous);
        }
        Ok((&one.metadata.uid, one.selectors(None)))
    }
}

impl Metadata {
    fn has_key(&self, key: &PodKey) -> bool {
        key.namespace == self.namespace && key.name == self.name
    }

    fn is_meant(&self, pod: &PodReference) -> bool {
        let is_named = pod.uid.is_some() || pod.key.is_some();
        is_named
            && pod.uid.as_ref().is_none_or(|uid| *uid == self.uid)
            && pod.key.as_ref().is_none_or(|key| self.has_key(key))
    }
}

impl Status {
    /// Returns true if the pod has terminated.
    fn is_over(&self) -> bool {
        matches!(self.phase.as_str(), "Succeeded" | "Failed")
    }

    /// Returns every container, and whether it is ephemeral.
    fn containers(&self) -> impl Iterator<Item = (&Container, bool)> {
        let lasting = self.container_statuses.iter();
        let lasting = lasting.chain(&self.init_container_statuses);
        let ephemeral = self.ephemeral_container_statuses.iter();
        let lasting = lasting.map(|one| (one, false));
        lasting.chain(ephemeral.map(|one| (one, true)))
    }
}

impl Container {
    fn has_id(&self, id: &str) -> bool {
        let own = self.id.split_once("://");
        own.is_some_and(|(_runtime, own)| own == id)
    }

    /// Returns selectors for the image's digest and name, as the runtime reports them.
    fn images(&self, name: &'static str) -> [(&'static str, String); 2] {
        [&self.image_id, &self.image].map(|image| (name, image.clone()))
    }
}

impl Pod {
    /// Returns the selectors of a process in this container, or only the pod-level ones for `None`.
    fn selectors(&self, container: Option<&Container>) -> SelectorValues {
        let Self {
            metadata,
            spec,
            status,
        } = self;
        let (running, init) = (&status.container_statuses, &status.init_container_statuses);
        let mut found = vec![
            ("ns", metadata.namespace.clone()),
            ("sa", spec.service_account_name.clone()),
            ("node-name", spec.node_name.clone()),
            ("pod-uid", metadata.uid.clone()),
            ("pod-name", metadata.name.clone()),
            ("pod-image-count", running.len().to_string()),
            ("pod-init-image-count", init.len().to_string()),
        ];
        found.extend(running.iter().flat_map(|one| one.images("pod-image")));
        found.extend(init.iter().flat_map(|one| one.images("pod-init-image")));
        let labels = metadata.labels.iter();
        found.extend(labels.map(|(key, value)| ("pod-label", format!("{key}:{value}"))));
        for OwnerReference { kind, name, uid } in &metadata.owner_references {
            found.push(("pod-owner", format!("{kind}:{name}")));
            found.push(("pod-owner-uid", format!("{kind}:{uid}")));
        }
        if let Some(container) = container {
            found.push(("container-name", container.name.clone()));
            found.extend(container.images("container-image"));
        }
        found.retain(|(_, value)| !value.is_empty());
        found
    }
}
