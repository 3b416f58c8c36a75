//! The selectors that the built-in workload attestors produce. Agents emit them, and clients check entries against them.

/// Each selector kind that agents produce, with its selector names.
pub const SELECTOR_KINDS: [(&str, &[&str]); 4] = [
    ("unix", &UNIX_SELECTOR_NAMES),
    ("k8s", &K8S_SELECTOR_NAMES),
    ("docker", &DOCKER_SELECTOR_NAMES),
    ("systemd", &SYSTEMD_SELECTOR_NAMES),
];

/// The names of `unix` selectors.
pub const UNIX_SELECTOR_NAMES: [&str; 8] = [
    "uid",
    "user",
    "gid",
    "group",
    "supplementary_gid",
    "supplementary_group",
    "path",
    "sha256",
];

/// The names of `k8s` selectors.
pub const K8S_SELECTOR_NAMES: [&str; 14] = [
    "ns",
    "sa",
    "container-name",
    "container-image",
    "node-name",
    "pod-label",
    "pod-owner",
    "pod-owner-uid",
    "pod-uid",
    "pod-name",
    "pod-image",
    "pod-image-count",
    "pod-init-image",
    "pod-init-image-count",
];

/// The names of `docker` selectors.
pub const DOCKER_SELECTOR_NAMES: [&str; 4] = ["label", "env", "image_id", "image_config_digest"];

/// The names of `systemd` selectors.
pub const SYSTEMD_SELECTOR_NAMES: [&str; 2] = ["id", "fragment_path"];
