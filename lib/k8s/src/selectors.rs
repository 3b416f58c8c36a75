//! The `k8s` selectors of a pod. Agents, servers and the console all derive them here, so that they agree on which
//! entries match.

use mintmark_identity::selector::Selector;

use crate::image::ImageReference;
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

impl ContainerStatus {
    fn reported_images(&self) -> impl Iterator<Item = ImageReference<'_>> {
        self.image_references()
            .into_iter()
            .filter(|text| !text.is_empty())
            .map(ImageReference::parse)
    }

    fn reports_image(&self, image: &str) -> bool {
        self.reported_images()
            .any(|reported| reported == ImageReference::parse(image))
    }
}

impl Pod {
    /// Returns the selectors of a process in this container, or only the pod-level ones for `None`. Images come from
    /// the status, in both its spelling and the spec's.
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
            statuses.filter_map(|(name, one)| Some((name, self.spec_spelling(one)?.to_owned()))),
        );
        found
    }

    /// Returns a container's image as the spec names it, if the runtime reports the same image under another name. An
    /// edited spec is no evidence, because the old image may still run.
    fn spec_spelling(&self, status: &ContainerStatus) -> Option<&str> {
        let mut containers = self
            .spec
            .containers
            .iter()
            .chain(&self.spec.init_containers);
        let image = containers
            .find(|one| one.name == status.name)?
            .image
            .as_str();
        // A pod from before Kubernetes 1.33 reaches generation 1 with its first edit, so the repository must match too.
        let is_other_tag = self.has_original_spec()
            && status
                .reported_images()
                .any(|reported| ImageReference::parse(image).is_tag_in_repository_of(&reported));
        let is_running = is_other_tag || status.reports_image(image);
        (is_running && !status.image_references().contains(&image)).then_some(image)
    }

    /// Returns the pod-level selectors of a pod whose containers may not have started. Images come from the spec, except
    /// that a container that may have started from another image contributes the one in its status.
    pub fn spec_selectors(&self) -> SelectorValues {
        let regular = self.with_running_images(&self.spec.containers);
        let init = self.with_running_images(&self.spec.init_containers);
        self.selectors_with(&regular, &init, None)
    }

    fn with_running_images(&self, containers: &[Container]) -> Vec<Container> {
        let mut checked = containers.to_vec();
        for Container { name, image, .. } in &mut checked {
            let other = self.status.containers().find(|status| {
                status.name == *name
                    && !status.container_id.is_empty()
                    && !status.reports_image(image)
            });
            if let Some(status) = other.filter(|_| !self.has_original_spec()) {
                image.clone_from(&status.image);
            }
        }
        checked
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
    fn a_spec_that_may_have_changed_matches_only_as_a_spelling_of_the_running_image() {
        // Each row has the spellings of one image.
        let images: [&[&str]; 11] = [
            &[
                "web",
                "web:latest",
                "library/web",
                "docker.io/web",
                "docker.io/library/web:latest",
            ],
            &["web:1", "index.docker.io/library/web:1"],
            &[
                "web@sha256:00",
                "web:1@sha256:00",
                "docker.io/library/web@sha256:00",
            ],
            &["web@sha256:11", "web:1@sha256:11"],
            &["example.org/web:1"],
            &["example.org/web:2"],
            &["example.org/library/web:1"],
            &["docker.io/example.org/web:1"],
            &["registry:5000/web", "registry:5000/web:latest"],
            &["localhost/web"],
            &["docker.io/localhost/web"],
        ];
        for spellings in images {
            for running in spellings {
                for spec in images.concat() {
                    assert_spec_matches(spec, running, spellings.contains(&spec));
                }
            }
        }
    }

    #[test]
    fn another_tag_of_the_running_image_matches_only_while_the_spec_is_unchanged() {
        let deleted = Some("2026-12-21T09:00:00Z");
        for (generation, deletion, expected) in [
            (0, None, false),
            (1, None, true),
            (2, None, false),
            (2, deleted, true),
            (3, deleted, false),
        ] {
            let pod: Pod = serde_json::from_value(json!({
                "metadata": {"generation": generation, "deletionTimestamp": deletion},
                "spec": {"containers": [{"name": "web", "image": "web:1"}]},
                "status": {"containerStatuses": [{"name": "web", "image": "web:1-rc2", "containerID": "containerd://a"}]},
            }))
            .unwrap();
            for found in [pod.selectors(None), pod.spec_selectors()] {
                let matches = found.contains(&("pod-image", "web:1".to_owned()));
                assert_eq!(matches, expected, "{:?}", pod.metadata);
            }
        }
    }

    #[test]
    fn only_an_edit_of_an_image_ends_the_match_of_the_original_tag() {
        let pod = |generation: u32, image: &str, digest: &str| -> Pod {
            let status = json!({"name": "web", "image": "web:rc", "imageID": digest, "containerID": "containerd://a"});
            serde_json::from_value(json!({
                "metadata": {"generation": generation},
                "spec": {"containers": [{"name": "web", "image": image}]},
                "status": {"containerStatuses": [status]},
            }))
            .unwrap()
        };
        for (first_seen, image, digest, expected) in [
            (1, "web:1", "sha256:00", true),
            (2, "web:1", "sha256:00", false),
            (1, "web:2", "sha256:00", false),
            (1, "web:1", "sha256:11", false),
        ] {
            let mut edited = pod(3, image, digest);
            assert!(
                edited
                    .spec_selectors()
                    .contains(&("pod-image", "web:rc".to_owned()))
            );
            edited.ignore_unrelated_edits(&pod(first_seen, "web:1", "sha256:00"));
            let matches = edited
                .selectors(None)
                .contains(&("pod-image", image.to_owned()));
            assert_eq!(matches, expected, "{first_seen} {image} {digest}");
        }
    }

    fn assert_spec_matches(spec: &str, running: &str, expected: bool) {
        let field = if running.contains('@') {
            "imageID"
        } else {
            "image"
        };
        for (containers, statuses, selector) in [
            ("containers", "containerStatuses", "pod-image"),
            ("initContainers", "initContainerStatuses", "pod-init-image"),
        ] {
            let pod: Pod = serde_json::from_value(json!({
                "spec": {containers: [{"name": "web", "image": spec}]},
                "status": {statuses: [{"name": "web", field: running, "containerID": "containerd://a"}]},
            }))
            .unwrap();
            let by_agent = pod.selectors(pod.status.containers().next());
            let by_server = pod.spec_selectors();
            assert!(by_agent.contains(&(selector, running.to_owned())));
            for (found, name) in [
                (&by_agent, "container-image"),
                (&by_agent, selector),
                (&by_server, selector),
            ] {
                let matches = found.contains(&(name, spec.to_owned()));
                assert_eq!(
                    matches, expected,
                    "{name}: {spec} in the spec, {running} runs"
                );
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
