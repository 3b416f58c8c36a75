//! The fields of a pod that Mintmark reads, whether from an API server, a kubelet or `kubectl`.

use crate::object::{ObjectMetadata, api_objects, null_as_default};

api_objects! {
    pub struct PodList {
        pub items: Vec<Pod>,
    }

    pub struct Pod {
        pub metadata: ObjectMetadata,
        pub spec: PodSpec,
        pub status: PodStatus,
    }

    pub struct PodSpec {
        /// Empty until the pod is scheduled.
        pub node_name: String,
        pub service_account_name: String,
        pub containers: Vec<Container>,
        pub init_containers: Vec<Container>,
        pub ephemeral_containers: Vec<Container>,
        pub termination_grace_period_seconds: i64,
        pub volumes: Vec<Volume>,
    }

    pub struct Container {
        pub name: String,
        pub image: String,
        pub volume_mounts: Vec<VolumeMount>,
    }

    pub struct VolumeMount {
        pub name: String,
    }

    pub struct Volume {
        pub name: String,
        pub csi: Option<CsiVolume>,
        pub host_path: Option<HostPath>,
        pub projected: Option<ProjectedVolume>,
    }

    pub struct ProjectedVolume {
        pub sources: Vec<ProjectedSource>,
    }

    pub struct ProjectedSource {
        pub pod_certificate: Option<PodCertificateSource>,
    }

    pub struct PodCertificateSource {
        pub signer_name: String,
    }

    pub struct CsiVolume {
        pub driver: String,
    }

    pub struct HostPath {
        pub path: String,
    }

    pub struct PodStatus {
        pub phase: String,
        /// The IP address of the pod's node.
        #[serde(rename = "hostIP")]
        pub host_ip: String,
        pub conditions: Vec<Condition>,
        pub container_statuses: Vec<ContainerStatus>,
        pub init_container_statuses: Vec<ContainerStatus>,
        pub ephemeral_container_statuses: Vec<ContainerStatus>,
    }

    pub struct Condition {
        pub r#type: String,
        pub status: String,
    }

    pub struct ContainerStatus {
        pub name: String,
        /// The image's name as the runtime reports it, which can differ from the spec.
        pub image: String,
        #[serde(rename = "imageID")]
        pub image_id: String,
        /// `containerd://ID`, or empty until the container has started.
        #[serde(rename = "containerID")]
        pub container_id: String,
    }
}

impl Volume {
    /// Returns the signer name if the kubelet projects a pod certificate into this volume.
    pub fn certificate_signer(&self) -> Option<&str> {
        let mut sources = self.projected.as_ref()?.sources.iter();
        let source = sources.find_map(|source| source.pod_certificate.as_ref())?;
        Some(source.signer_name.as_str())
    }
}

impl Container {
    pub fn mounts(&self, volume: &Volume) -> bool {
        let mut mounts = self.volume_mounts.iter();
        mounts.any(|mount| mount.name == volume.name)
    }
}

impl ContainerStatus {
    /// Returns true if the container has this ID, regardless of its runtime.
    pub fn has_id(&self, id: &str) -> bool {
        let own = self.container_id.split_once("://");
        own.is_some_and(|(_runtime, own)| own == id)
    }
}

impl PodStatus {
    /// Returns the regular and init containers, but no ephemeral ones.
    pub fn containers(&self) -> impl Iterator<Item = &ContainerStatus> {
        self.container_statuses
            .iter()
            .chain(&self.init_container_statuses)
    }
}

impl Pod {
    /// Returns true if the pod is pending or running, even if it is being deleted.
    pub fn is_active(&self) -> bool {
        matches!(self.status.phase.as_str(), "Pending" | "Running")
    }

    /// Returns true if the pod is pending or running, and not being deleted.
    pub fn is_alive(&self) -> bool {
        self.is_active() && self.metadata.deletion_timestamp.is_none()
    }

    /// Returns true if the spec is known not to have changed, so that every container was started from it.
    pub(crate) fn has_original_spec(&self) -> bool {
        self.metadata.generation == self.original_generation()
    }

    /// A deletion also raises the generation.
    fn original_generation(&self) -> i64 {
        if self.metadata.deletion_timestamp.is_some() {
            2
        } else {
            1
        }
    }

    /// Keeps the spec as evidence after a resize or `kubectl debug`, if the pod names and runs the same images as before.
    pub fn ignore_unrelated_edits(&mut self, earlier: &Self) {
        if earlier.has_original_spec() && self.images().eq(earlier.images()) {
            self.metadata.generation = self.original_generation();
        }
    }

    fn images(&self) -> impl Iterator<Item = &String> {
        let named = self
            .spec
            .containers
            .iter()
            .chain(&self.spec.init_containers);
        let running = self.status.containers().map(|one| &one.image_id);
        named.map(|one| &one.image).chain(running)
    }

    pub fn has_terminated(&self) -> bool {
        matches!(self.status.phase.as_str(), "Succeeded" | "Failed")
    }

    pub fn is_ready(&self) -> bool {
        self.has_condition("Ready")
    }

    /// Returns true if the pod is still waiting for volumes or networking, rather than for images or containers.
    pub fn is_being_set_up(&self) -> bool {
        self.status.phase == "Pending" && !self.has_condition("PodReadyToStartContainers")
    }

    fn has_condition(&self, name: &str) -> bool {
        let mut conditions = self.status.conditions.iter();
        conditions.any(|one| one.r#type == name && one.status == "True")
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};

    use super::*;

    #[test]
    fn null_and_absent_fields_are_empty_and_other_annotations_are_skipped() {
        for pod in [
            json!({}),
            json!({"metadata": null, "spec": null, "status": null}),
            json!({"metadata": {"creationTimestamp": null, "labels": null, "annotations": null}}),
            json!({"spec": {"containers": null}, "status": {"conditions": null}}),
            json!({"metadata": {"annotations": {"example.org/notes": "long"}}}),
        ] {
            assert_eq!(from_value::<Pod>(pod).unwrap(), Pod::default());
        }
        let list: PodList = from_value(json!({"items": null})).unwrap();
        assert!(list.items.is_empty());
        let volume: Volume = from_value(json!({"projected": {"sources": null}})).unwrap();
        assert_eq!(volume.certificate_signer(), None);
    }
}
