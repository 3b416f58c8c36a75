//! Which container a process is in, as its control groups tell.
//!
//! Responsible for: the forms of `/proc/PID/cgroup`, of both versions, of systemd and cgroupfs, and of each container
//! runtime. Always holds: only names count that the machine gave. Whoever runs in a container, a service or a session
//! may be able to make groups below it, and to call them what they like. Not here: reading the file (`procfs`), and what
//! is known of a container (`k8s`, `docker`).

use std::collections::{BTreeMap, BTreeSet};

/// Digits of a container's ID.
const CONTAINER_DIGITS: usize = 64;
/// Digits of a pod's UID. That of a pod from a file on the node is written without hyphens.
const POD_DIGITS: usize = 32;
/// Where a process is above what the agent sees, cgroup_namespaces(7).
const PARENT_SEGMENT: &str = "..";
/// Services of the system below which there are pods, where the runtime was told to use systemd but does not.
const RUNTIMES: [&str; 5] = [
    "containerd.service",
    "crio.service",
    "k3s.service",
    "k3s-agent.service",
    "kubelet.service",
];

/// The groups of one process, as the agent sees them: for each hierarchy the names on the way to its group.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub struct ControlGroups(BTreeMap<String, Vec<String>>);

/// A container that belongs to a pod.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct PodContainer {
    /// The digits of the pod's UID. The agent does not see them of containers in its own pod.
    pub pod: Option<String>,
    /// The ID of the container.
    pub container: String,
}

/// The groups of a process name more than one container.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[error("its control groups belong to more than one container")]
pub struct AmbiguousContainer;

impl ControlGroups {
    /// Reads `/proc/PID/cgroup`. Lines of another form are left out.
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

    /// The container of a pod that the process is in, if it is in one. `agent_cgroups` has the agent's own groups.
    ///
    /// # Errors
    /// [`AmbiguousContainer`].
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

    /// The IDs of the containers that the process may be in, the outermost first. Only `Self::root` shows that it is in
    /// one: anybody may have made a group with such a name. Containers that the agent itself is in do not count.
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

    /// The groups of a container, if the process is in it: the same for each process there, and for no other.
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

    /// How many names from the top on are those of this process as well.
    fn shared(&self, hierarchy: &str, names: &[String]) -> usize {
        let own = self.0.get(hierarchy).map(Vec::as_slice);
        let pairs = own.unwrap_or_default().iter().zip(names);
        pairs.take_while(|(own, name)| own == name).count()
    }
}

/// The container of a pod on the way to a group. The agent itself is below the first `shared` names: so is the whole
/// machine to it, also where that is a container of another one.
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
        if at >= shared && is_of_others(name) {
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

/// The digits of the UID in the name of a pod's group: `podUID` or `kubepods-burstable-podUID.slice`, in the latter also
/// with the container after a colon.
fn pod(name: &str) -> Option<String> {
    let name = name.split(':').next()?;
    let name = name.strip_suffix(".slice").unwrap_or(name);
    let (before, uid) = name.rsplit_once("pod")?;
    let digits = strip_uid_separators(uid);
    let is_pod = before.is_empty() || before.ends_with('-');
    (is_pod && is_hex(&digits, POD_DIGITS)).then_some(digits)
}

/// The UID of a pod without what is between its digits, which systemd does not allow in names.
#[must_use]
pub fn strip_uid_separators(uid: &str) -> String {
    uid.chars().filter(|c| !matches!(c, '-' | '_')).collect()
}

/// The ID in the name of a container's group: `ID`, `docker-ID.scope`, `…:cri-containerd:ID`. The group of the process
/// that watches a container has nearly the same name.
fn container(name: &str) -> Option<&str> {
    let name = name.strip_suffix(".scope").unwrap_or(name);
    let id = name.rsplit(|c: char| !c.is_ascii_alphanumeric()).next()?;
    (is_hex(id, CONTAINER_DIGITS) && !name.contains("conmon")).then_some(id)
}

fn is_hex(text: &str, length: usize) -> bool {
    let is_digit = |byte: u8| matches!(byte, b'0'..=b'9' | b'a'..=b'f');
    text.len() == length && text.bytes().all(is_digit)
}

/// Whether somebody else than the system may make groups below this one.
fn is_of_others(name: &str) -> bool {
    let is_service = name.ends_with(".service") && !RUNTIMES.contains(&name);
    is_service || name.ends_with(".scope") || name.starts_with("lxc") || container(name).is_some()
}

#[cfg(test)]
mod tests;
