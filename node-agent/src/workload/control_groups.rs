//! Determines a process's container from `/proc/PID/cgroup`, for the `k8s` and `docker` attestors.
//!
//! The parser handles cgroup v1 and v2, the systemd and cgroupfs drivers, and each container runtime. Only names
//! assigned by the system are trusted, because a process in a container, service or session may be able to create child
//! cgroups with arbitrary names.

use std::collections::{BTreeMap, BTreeSet};

/// Number of hex digits in a container ID.
const CONTAINER_DIGITS: usize = 64;
/// Number of hex digits in a pod UID. A static pod's UID is written without hyphens.
const POD_DIGITS: usize = 32;
/// Marks a path outside the agent's cgroup namespace, cgroup_namespaces(7).
const PARENT_SEGMENT: &str = "..";
/// System services under which pods can appear if the runtime is configured for the systemd driver but does not use it.
const RUNTIMES: [&str; 5] = [
    "containerd.service",
    "crio.service",
    "k3s.service",
    "k3s-agent.service",
    "kubelet.service",
];

/// A process's cgroups as the agent sees them: the path components in each hierarchy.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub struct ControlGroups(BTreeMap<String, Vec<String>>);

/// A container that belongs to a pod.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct PodContainer {
    /// The pod's UID without separators. It is not visible for containers in the agent's own pod.
    pub pod: Option<String>,
    /// The ID of the container.
    pub container: String,
}

/// A process's cgroups indicate more than one container.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[error("its cgroups belong to more than one container")]
pub struct AmbiguousContainer;

impl ControlGroups {
    /// Parses `/proc/PID/cgroup`, skipping malformed lines.
    #[must_use]
    pub fn parse(text: &[u8]) -> Self {
        let text = String::from_utf8_lossy(text);
        let lines = text.lines().filter_map(|line| {
            let (_number, line) = line.split_once(':')?;
            let (controllers, path) = line.split_once(':')?;
            let names = path.split('/').filter(|name| !name.is_empty());
            let names = names.map(str::to_owned).collect();
            Some((controllers.to_owned(), names))
        });
        Self(lines.collect())
    }

    /// Returns the process's pod container, if any. `agent_cgroups` are the agent's own cgroups.
    ///
    /// # Errors
    /// [`AmbiguousContainer`] if the hierarchies disagree.
    pub fn pod_container(
        &self,
        agent_cgroups: &Self,
    ) -> Result<Option<PodContainer>, AmbiguousContainer> {
        let all = self.0.iter();
        let found = all
            .filter_map(|(hierarchy, names)| in_pod(names, agent_cgroups.shared(hierarchy, names)));
        let mut found: BTreeSet<PodContainer> = found.collect();
        let first = found.pop_first();
        if found.is_empty() {
            Ok(first)
        } else {
            Err(AmbiguousContainer)
        }
    }

    /// Returns the IDs of the containers that the process may be in, outermost first, excluding those that contain the
    /// agent. Any process can create a cgroup named like a container, so confirm each ID with
    /// `Self::container_root_cgroups`.
    #[must_use]
    pub fn candidate_container_ids(&self, agent_cgroups: &Self) -> Vec<&str> {
        let mut found = Vec::new();
        for (hierarchy, names) in &self.0 {
            let own = agent_cgroups.shared(hierarchy, names);
            for id in names.iter().skip(own).filter_map(|name| container(name)) {
                if !found.contains(&id) {
                    found.push(id);
                }
            }
        }
        found
    }

    /// Returns the root cgroups of container `id` within this process's cgroup paths. They are shared by every process
    /// in the container, and by no process outside it.
    #[must_use]
    pub fn container_root_cgroups(&self, id: &str) -> Option<Self> {
        let roots = self.0.iter().filter_map(|(hierarchy, names)| {
            let at = names.iter().position(|name| container(name) == Some(id))?;
            let root = names.iter().take(at.saturating_add(1));
            Some((hierarchy.clone(), root.cloned().collect()))
        });
        let root = Self(roots.collect());
        (!root.0.is_empty()).then_some(root)
    }

    /// Returns the number of leading components that `names` shares with this process's path.
    fn shared(&self, hierarchy: &str, names: &[String]) -> usize {
        let own = self.0.get(hierarchy).map(Vec::as_slice);
        let pairs = own.unwrap_or_default().iter().zip(names);
        pairs.take_while(|(own, name)| own == name).count()
    }
}

/// Finds a pod's container on a cgroup path. The first `shared` components also contain the agent, so they are treated
/// as the host, even if that is itself a container.
fn in_pod(names: &[String], shared: usize) -> Option<PodContainer> {
    for (at, name) in names.iter().enumerate() {
        let next = names.get(at.saturating_add(1));
        if let Some(pod) = pod(name) {
            let id = container(name).or_else(|| container(next?))?;
            return Some(PodContainer {
                pod: Some(pod),
                container: id.to_owned(),
            });
        }
        if at >= shared && may_be_delegated(name) {
            let is_beside_agent =
                at > 0 && names.iter().take(at).all(|name| name == PARENT_SEGMENT);
            return container(name)
                .filter(|_| is_beside_agent)
                .map(|id| PodContainer {
                    pod: None,
                    container: id.to_owned(),
                });
        }
    }
    None
}

/// Extracts the UID's digits from a pod's cgroup name: `podUID` or `kubepods-burstable-podUID.slice`. The latter may be
/// followed by a colon and the container.
fn pod(name: &str) -> Option<String> {
    let name = name.split(':').next()?;
    let name = name.strip_suffix(".slice").unwrap_or(name);
    let (before, uid) = name.rsplit_once("pod")?;
    let digits = strip_uid_separators(uid);
    let is_pod = before.is_empty() || before.ends_with('-');
    (is_pod && is_hex(&digits, POD_DIGITS)).then_some(digits)
}

/// Removes the separators from a pod UID, which systemd does not preserve in names.
#[must_use]
pub fn strip_uid_separators(uid: &str) -> String {
    uid.chars().filter(|c| !matches!(c, '-' | '_')).collect()
}

/// Formats the digits of a pod UID as Kubernetes prints them.
pub(super) fn hyphenate_uid(digits: &str) -> String {
    let mut uid = String::new();
    for (index, digit) in digits.chars().enumerate() {
        if matches!(index, 8 | 12 | 16 | 20) {
            uid.push('-');
        }
        uid.push(digit);
    }
    uid
}

/// Extracts the ID from a container's cgroup name: `ID`, `docker-ID.scope` or `…:cri-containerd:ID`. Ignores the
/// similarly named cgroup of the conmon monitor.
fn container(name: &str) -> Option<&str> {
    let name = name.strip_suffix(".scope").unwrap_or(name);
    let id = name.rsplit(|c: char| !c.is_ascii_alphanumeric()).next()?;
    (is_hex(id, CONTAINER_DIGITS) && !name.contains("conmon")).then_some(id)
}

fn is_hex(text: &str, length: usize) -> bool {
    let is_digit = |byte: u8| matches!(byte, b'0'..=b'9' | b'a'..=b'f');
    text.len() == length && text.bytes().all(is_digit)
}

/// Returns true if non-system processes may be able to create child cgroups under this cgroup.
fn may_be_delegated(name: &str) -> bool {
    let is_service = name.ends_with(".service") && !RUNTIMES.contains(&name);
    is_service || name.ends_with(".scope") || name.starts_with("lxc") || container(name).is_some()
}

#[cfg(test)]
mod tests;
