//! The relevant subset of `kubectl get -o json` output for pods and events.

use std::collections::BTreeMap;

use serde::Deserialize;

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub struct PodList {
    pub items: Vec<Pod>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub struct EventList {
    pub items: Vec<Event>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Event {
    pub message: String,
    /// RFC 3339 in UTC, so timestamps sort lexicographically.
    pub last_timestamp: Option<String>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub struct Pod {
    pub metadata: Metadata,
    pub spec: PodSpec,
    pub status: PodStatus,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub struct Metadata {
    pub name: String,
    pub namespace: String,
    pub uid: String,
    pub labels: BTreeMap<String, String>,
    pub annotations: BTreeMap<String, String>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct PodSpec {
    /// Empty until the pod is scheduled.
    pub node_name: String,
    pub containers: Vec<Container>,
    pub volumes: Vec<Volume>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Container {
    pub name: String,
    pub volume_mounts: Vec<VolumeMount>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub struct VolumeMount {
    pub name: String,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Volume {
    pub name: String,
    pub csi: Option<CsiVolume>,
    pub host_path: Option<HostPath>,
    pub projected: Option<ProjectedVolume>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub struct ProjectedVolume {
    /// Kubernetes writes `null` if there are none.
    pub sources: Option<Vec<ProjectedSource>>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct ProjectedSource {
    pub pod_certificate: Option<PodCertificateSource>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct PodCertificateSource {
    pub signer_name: String,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub struct CsiVolume {
    pub driver: String,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub struct HostPath {
    pub path: String,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct PodStatus {
    pub phase: String,
    pub conditions: Vec<Condition>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub struct Condition {
    pub r#type: String,
    pub status: String,
}

impl Volume {
    /// Returns the signer name if the kubelet projects a pod certificate into this volume.
    pub fn certificate_signer(&self) -> Option<&str> {
        let mut sources = self.projected.as_ref()?.sources.as_ref()?.iter();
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

impl Pod {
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
