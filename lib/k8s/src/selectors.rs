//! The `k8s` selectors of a pod. Agents, servers and the console all derive them here, so that they agree on which
//! entries match.

use mintmark_identity::selector::Selector;

use crate::object::OwnerReference;
use crate::pod::{Container, ContainerStatus, Pod};

pub const SELECTOR_KIND: &str = "k8s";

/// Selector names and values.
pub type SelectorValues = Vec<(&'static str, String)>;

/// A container in a pod's spec or status.
trait HasImage {
    /// Returns the image's digest and name. Each is empty if it is unknown.
    fn image_references(&self) -> [&str; 2];

    fn image_selectors(&self, name: &'static str) -> [(&'static str, String); 2] {
        self.image_references()
            .map(|image| (name, image.to_owned()))
    }
}

impl HasImage for Container {
    fn image_references(&self) -> [&str; 2] {
        ["", &self.image]
    }
}

impl HasImage for ContainerStatus {
    fn image_references(&self) -> [&str; 2] {
        [&self.image_id, &self.image]
    }
}

impl Pod {
    /// Returns the selectors of a process in this container, or only the pod-level ones for `None`. Images come from
    /// the status, plus the tags in the spec.
    pub fn selectors(&self, container: Option<&ContainerStatus>) -> SelectorValues {
        let (regular, init) = (
            &self.status.container_statuses,
            &self.status.init_container_statuses,
        );
        let mut found = self.selectors_with(regular, init, container);
        let statuses = container
            .into_iter()
            .map(|one| ("container-image", one))
            .chain(regular.iter().map(|one| ("pod-image", one)))
            .chain(init.iter().map(|one| ("pod-init-image", one)));
        found.extend(
            statuses.filter_map(|(name, one)| Some((name, self.spec_tag(one)?.to_owned()))),
        );
        found
    }

    /// Returns a container's image as the spec names it, if the runtime reports another tag of that repository. The spec
    /// can change while the old image still runs, so it is no evidence for a digest or another repository.
    fn spec_tag(&self, status: &ContainerStatus) -> Option<&str> {
        let mut containers = self
            .spec
            .containers
            .iter()
            .chain(&self.spec.init_containers);
        let image = containers
            .find(|one| one.name == status.name)?
            .image
            .as_str();
        let is_same_repository = status
            .image_references()
            .into_iter()
            .any(|reported| !reported.is_empty() && repository(reported) == repository(image));
        (is_same_repository && image != status.image && !image.contains('@')).then_some(image)
    }

    /// Returns the pod-level selectors of a pod whose containers may not have started. Images come from the spec.
    pub fn spec_selectors(&self) -> SelectorValues {
        self.selectors_with(&self.spec.containers, &self.spec.init_containers, None)
    }

    fn selectors_with<C: HasImage>(
        &self,
        regular: &[C],
        init: &[C],
        container: Option<&ContainerStatus>,
    ) -> SelectorValues {
        let Self { metadata, spec, .. } = self;
        let container_name = container.map(|one| one.name.clone());
        let mut found = vec![
            ("ns", metadata.namespace.clone()),
            ("sa", spec.service_account_name.clone()),
            ("node-name", spec.node_name.clone()),
            ("pod-uid", metadata.uid.clone()),
            ("pod-name", metadata.name.clone()),
            ("container-name", container_name.unwrap_or_default()),
            ("pod-image-count", regular.len().to_string()),
            ("pod-init-image-count", init.len().to_string()),
        ];
        if let Some(container) = container {
            found.extend(container.image_selectors("container-image"));
        }
        for (name, containers) in [("pod-image", regular), ("pod-init-image", init)] {
            found.extend(containers.iter().flat_map(|one| one.image_selectors(name)));
        }
        for (key, value) in &metadata.labels {
            found.push(("pod-label", format!("{key}:{value}")));
        }
        for OwnerReference {
            kind, name, uid, ..
        } in &metadata.owner_references
        {
            found.push(("pod-owner", format!("{kind}:{name}")));
            found.push(("pod-owner-uid", format!("{kind}:{uid}")));
        }
        found.retain(|(_, value)| !value.is_empty());
        found
    }
}

/// Strips the tag, the digest and Docker Hub's implicit prefixes from an image reference.
fn repository(image: &str) -> &str {
    let name = image.split_once('@').map_or(image, |(name, _)| name);
    let tagged = name.rsplit_once(':').filter(|(_, tag)| !tag.contains('/'));
    let name = tagged.map_or(name, |(name, _)| name);
    // Without the prefix, a first component with a dot would name another registry.
    let on_hub = name.strip_prefix("docker.io/").filter(|path| {
        path.split_once('/')
            .is_none_or(|(owner, _)| !owner.contains('.'))
    });
    let name = on_hub.unwrap_or(name);
    name.strip_prefix("library/").unwrap_or(name)
}

/// Builds selectors, skipping empty and invalid values, since they cannot appear in any entry.
pub fn to_selectors(kind: &str, values: SelectorValues) -> impl Iterator<Item = Selector> {
    values
        .into_iter()
        .filter(|(_, value)| !value.is_empty())
        .filter_map(move |(name, value)| Selector::new(kind, format!("{name}:{value}")).ok())
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests")]

    use mintmark_identity::selector::Selectors;
    use serde_json::json;

    use super::*;

    #[test]
    fn the_image_in_the_spec_matches_only_as_a_tag_of_the_running_repository() {
        for (spec, running, matches) in [
            ("example.org/web:1.4", "example.org/web:1.4-rc2", true),
            ("nginx", "docker.io/library/nginx:latest", true),
            ("example.org:5000/web", "example.org:5000/other", false),
            ("example.org/web:1", "docker.io/example.org/web:1", false),
            ("example.org/web@sha256:00", "example.org/web:1", false),
        ] {
            let pod = json!({
                "spec": {"containers": [{"name": "web", "image": spec}]},
                "status": {"containerStatuses": [{"name": "web", "image": running}]},
            });
            let pod: Pod = serde_json::from_value(pod).unwrap();
            let found = pod.selectors(pod.status.containers().next());
            for name in ["container-image", "pod-image"] {
                assert!(found.contains(&(name, running.to_owned())));
                assert_eq!(found.contains(&(name, spec.to_owned())), matches, "{spec}");
            }
        }
    }

    #[test]
    fn a_pod_has_the_selectors_that_agents_find_but_none_of_single_containers() {
        let pod = json!({
            "metadata": {
                "name": "web-1", "namespace": "shop", "uid": "u", "labels": {"app": "web"},
                "ownerReferences": [{"kind": "ReplicaSet", "name": "web", "uid": "0a"}],
            },
            "spec": {
                "nodeName": "node1", "serviceAccountName": "shopper",
                "containers": [{"name": "web", "image": "example.org/web:1"}],
            },
        });
        let pod: Pod = serde_json::from_value(pod).unwrap();
        let selectors: Selectors = to_selectors(SELECTOR_KIND, pod.spec_selectors()).collect();
        let texts: Vec<String> = selectors.iter().map(ToString::to_string).collect();
        let expected = [
            "k8s:node-name:node1",
            "k8s:ns:shop",
            "k8s:pod-image-count:1",
            "k8s:pod-image:example.org/web:1",
            "k8s:pod-init-image-count:0",
            "k8s:pod-label:app:web",
            "k8s:pod-name:web-1",
            "k8s:pod-owner-uid:ReplicaSet:0a",
            "k8s:pod-owner:ReplicaSet:web",
            "k8s:pod-uid:u",
            "k8s:sa:shopper",
        ];
        assert_eq!(texts, expected);
    }
}
