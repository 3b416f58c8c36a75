//! The `[kubernetes.entries]` section. If it is absent, no entries are created from custom resources.

use mintmark_k8s::is_object_name;
use mintmark_proto::mintmark::kubernetes::v1::Cluster;
use mintmark_state::ConnectedCluster;
use regex::bytes::{Regex, RegexBuilder};
use serde::Deserialize;

/// Namespaces that are ignored by default, as in SPIRE's controller manager.
const DEFAULT_IGNORED_NAMESPACES: [&str; 3] = ["kube-system", "kube-public", "spire-system"];

/// `[kubernetes.entries]`
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(deny_unknown_fields, default, expecting = "a table")]
pub struct RawEntrySettings {
    /// Domain of the cluster's services; default `cluster.local`.
    pub cluster_domain: Option<String>,
    /// Namespaces to ignore, as names or regular expressions. No entries are created for their pods. Defaults to
    /// `kube-system`, `kube-public` and `spire-system`.
    pub ignore_namespaces: Option<Vec<String>>,
    /// Handle only resources with this `className`. By default, only resources without a class name are handled.
    pub class_name: Option<String>,
    /// Whether resources without a `className` are handled too.
    pub watch_classless: bool,
    /// Whether resources may assign identities that grant access to a role or a secret.
    pub allow_roles: bool,
}

/// The validated `[kubernetes.entries]` section.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct EntrySettings {
    pub cluster_domain: String,
    ignored_namespaces: Vec<NamespacePattern>,
    pub class_name: String,
    pub watches_classless: bool,
    pub allow_roles: bool,
    /// The limits of a connected cluster.
    pub assignment: Option<ConnectedCluster>,
}

/// A regular expression that must match a whole name.
#[derive(Debug, Clone)]
struct NamespacePattern(Regex);

impl PartialEq for NamespacePattern {
    fn eq(&self, other: &Self) -> bool {
        self.0.as_str() == other.0.as_str()
    }
}

impl Eq for NamespacePattern {}

impl RawEntrySettings {
    pub fn check(&self, report_problem: &mut dyn FnMut(&'static str, String)) -> EntrySettings {
        let domain = self.cluster_domain.clone();
        let domain = domain.unwrap_or_else(|| "cluster.local".to_owned());
        if !domain.is_empty() && !is_object_name(&domain) {
            let problem = "must be a domain, such as cluster.local".to_owned();
            report_problem("kubernetes.entries.cluster_domain", problem);
        }
        let ignored = self.ignore_namespaces.clone();
        let ignored =
            ignored.unwrap_or_else(|| DEFAULT_IGNORED_NAMESPACES.map(str::to_owned).into());
        let mut ignored_namespaces = Vec::new();
        for pattern in ignored {
            match RegexBuilder::new(&format!("^(?:{pattern})$"))
                .unicode(false)
                .build()
            {
                Ok(regex) => ignored_namespaces.push(NamespacePattern(regex)),
                Err(_) => report_problem(
                    "kubernetes.entries.ignore_namespaces",
                    format!(
                        "{pattern:?} is neither a name nor a regular expression, such as openshift-.*"
                    ),
                ),
            }
        }
        EntrySettings {
            cluster_domain: domain,
            ignored_namespaces,
            class_name: self.class_name.clone().unwrap_or_default(),
            watches_classless: self.watch_classless,
            allow_roles: self.allow_roles,
            assignment: None,
        }
    }
}

impl EntrySettings {
    /// Returns true if `allow_roles` is what prevents admin and downstream entries. Connected clusters ignore it.
    pub(super) const fn needs_allow_roles(&self) -> bool {
        !self.allow_roles && self.assignment.is_none()
    }

    /// Returns the settings for a connected cluster that is not defined in the configuration file.
    #[must_use]
    pub fn of_connected(cluster: &Cluster) -> Self {
        let raw = RawEntrySettings {
            cluster_domain: Some(cluster.cluster_domain.clone()).filter(|name| !name.is_empty()),
            class_name: Some(cluster.class_name.clone()),
            ..RawEntrySettings::default()
        };
        raw.check(&mut |_, _| {})
    }

    /// # Errors
    /// An error message if the resource belongs to a class that this controller does not handle.
    pub fn check_class(&self, class_name: &str) -> Result<(), String> {
        if class_name == self.class_name || class_name.is_empty() && self.watches_classless {
            return Ok(());
        }
        Err(format!(
            "Mintmark ignores this resource: its className is {class_name:?}, and the servers handle {:?}; to use it, change one \
             of them (kubernetes.entries.class_name, the chart's customResources.className, or a connected cluster's --class-name)",
            self.class_name
        ))
    }

    #[must_use]
    pub fn ignores_namespace(&self, namespace: &str) -> bool {
        self.ignored_namespaces
            .iter()
            .any(|one| one.0.is_match(namespace.as_bytes()))
    }
}
