//! The kubelet's directory layout for pod volumes. This module does no I/O.
//!
//! The path of a parsed [`PodVolume`] is always inside the kubelet's directory, regardless of the input.

use std::path::{Component, Path, PathBuf};

/// The pods directory, relative to the kubelet's root directory.
pub const PODS_DIR: &str = "pods";
/// The directory containing a pod's CSI volumes, relative to the pod directory.
pub const CSI_VOLUMES_DIR: &str = "volumes/kubernetes.io~csi";
/// The directory that is mounted into the pod, relative to the volume directory.
const MOUNT: &str = "mount";

/// A CSI volume of a pod.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct PodVolume {
    pod_uid: String,
    name: String,
}

impl PodVolume {
    /// Parses a target path. Returns `None` if it is not a volume's mount directory.
    #[must_use]
    pub fn parse(kubelet_dir: &Path, target: &Path) -> Option<Self> {
        let path = target.strip_prefix(kubelet_dir.join(PODS_DIR)).ok()?;
        let names = path.components().map(|part| match part {
            Component::Normal(name) => name.to_str(),
            _ => None,
        });
        let names = names.collect::<Option<Vec<&str>>>()?;
        let [pod_uid, volumes, kind, name, MOUNT] = names.as_slice() else {
            return None;
        };
        (Path::new(volumes).join(kind) == Path::new(CSI_VOLUMES_DIR))
            .then(|| Self::new(pod_uid, name))
    }

    /// Creates a volume from its directory names.
    #[must_use]
    pub fn new(pod_uid: &str, name: &str) -> Self {
        Self {
            pod_uid: pod_uid.to_owned(),
            name: name.to_owned(),
        }
    }

    #[must_use]
    pub fn pod_uid(&self) -> &str {
        &self.pod_uid
    }

    /// Returns the directory that is mounted into the pod.
    #[must_use]
    pub fn mount_path(&self, kubelet_dir: &Path) -> PathBuf {
        self.parent_folder(kubelet_dir).join(MOUNT)
    }

    /// Returns the parent of the mount directory, which also holds the kubelet's metadata.
    #[must_use]
    pub fn parent_folder(&self, kubelet_dir: &Path) -> PathBuf {
        let pod = kubelet_dir.join(PODS_DIR).join(&self.pod_uid);
        pod.join(CSI_VOLUMES_DIR).join(&self.name)
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests")]
    use super::*;

    #[test]
    fn only_a_path_that_the_kubelet_makes_is_a_volume() {
        let kubelet = Path::new("/var/lib/kubelet");
        let parse = |path: &str| PodVolume::parse(kubelet, Path::new(path));
        let path = "/var/lib/kubelet/pods/7-a/volumes/kubernetes.io~csi/spiffe/mount";
        let volume = parse(path).unwrap();
        assert_eq!(volume, PodVolume::new("7-a", "spiffe"));
        assert_eq!(volume.mount_path(kubelet), Path::new(path));
        for other in [
            "",
            "/",
            "/var/lib/kubelet/pods/7-a",
            "/var/lib/kubelet/pods/7-a/volumes/kubernetes.io~csi/spiffe",
            "/var/lib/kubelet/pods/7-a/volumes/kubernetes.io~csi/spiffe/mount/more",
            "/var/lib/kubelet/pods/7-a/volumes/kubernetes.io~secret/spiffe/mount",
            "/var/lib/kubelet/pods/../pods/volumes/kubernetes.io~csi/spiffe/mount",
            "/var/lib/kubelet/pods/7-a/volumes/kubernetes.io~csi/../mount",
            "/var/lib/kubelet/plugins/7-a/volumes/kubernetes.io~csi/spiffe/mount",
            "/etc/pods/7-a/volumes/kubernetes.io~csi/spiffe/mount",
            "pods/7-a/volumes/kubernetes.io~csi/spiffe/mount",
        ] {
            assert_eq!(parse(other), None, "{other}");
        }
    }
}
