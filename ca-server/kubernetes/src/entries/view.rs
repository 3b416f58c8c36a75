//! A cache of Kubernetes objects, and the entries derived from them. This module does no I/O.
//!
//! Each entry belongs to an *owner*, a pod or a `ClusterStaticEntry`, whose UID is part of the entry's ID prefix. A
//! change to one owner therefore affects only its own entries. The view must not be acted on until every kind has been
//! listed once.

use std::collections::{BTreeMap, BTreeSet};

use mintmark_identity::entry::{EntryId, RegistrationEntry};
use mintmark_identity::trust_domain::TrustDomain;
use mintmark_k8s::ObjectChange;
use mintmark_k8s::object::ObjectMetadata;
use mintmark_state::cluster_of_entry;
use serde_json::json;

use super::object_map::ObjectMap;
use super::resources::{ClusterSpiffeId, ClusterStaticEntry, PodSelection};
use super::settings::EntrySettings;
use super::watched_objects::{Namespace, PodOrNode, ServicePods};
use crate::settings::ClusterName;

/// ID prefix of managed entries.
pub const ID_PREFIX: &str = "k8s.";
/// Used in place of the resource UID in the ID of a static entry.
const STATIC_ENTRY_MARKER: &str = "static";

/// Maximum number of resources per pod in a connected cluster. The leader's memory usage is proportional to the number
/// of resources multiplied by the number of pods.
const RESOURCES_PER_POD_MAX: usize = 32;

/// A watch event for one kind of object.
#[derive(Debug)]
pub enum ViewChange {
    SpiffeIds(ObjectChange<ClusterSpiffeId>),
    StaticEntries(ObjectChange<ClusterStaticEntry>),
    Namespaces(ObjectChange<Namespace>),
    Nodes(ObjectChange<PodOrNode>),
    Pods(ObjectChange<PodOrNode>),
    Services(ObjectChange<ServicePods>),
}

impl ViewChange {
    /// Returns true for a complete list. Objects that are missing from a complete list are treated as deleted.
    #[must_use]
    pub fn is_list(&self) -> bool {
        matches!(
            self,
            Self::SpiffeIds(ObjectChange::Snapshot(_))
                | Self::StaticEntries(ObjectChange::Snapshot(_))
                | Self::Namespaces(ObjectChange::Snapshot(_))
                | Self::Nodes(ObjectChange::Snapshot(_))
                | Self::Pods(ObjectChange::Snapshot(_))
                | Self::Services(ObjectChange::Snapshot(_))
        )
    }
}

/// The outcome of one `ClusterSPIFFEID` for one pod, or of a static entry.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum EntryOutcome {
    /// An entry should exist.
    Desired,
    /// An entry should exist, but one of its DNS names does not work.
    UnusableName(String),
    /// Another resource produces the same entry.
    MaskedByOtherResource,
    /// The entry could not be rendered.
    Failed(String),
    /// The entry was rejected.
    Refused(String),
}

/// The desired entries of one owner.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct DesiredEntries {
    pub entries: Vec<RegistrationEntry>,
    /// Entries that belong to invalid resources. They are left unchanged, so that a typo does not cause running pods to
    /// lose their identities.
    pub unchanged: Vec<EntryId>,
    /// Outcomes by resource UID.
    pub outcomes: BTreeMap<String, EntryOutcome>,
}

/// The cached objects that entries depend on.
#[derive(Debug)]
pub struct KubernetesView {
    pub cluster: ClusterName,
    trust_domain: TrustDomain,
    settings: EntrySettings,
    pub cluster_spiffe_ids: ObjectMap<ClusterSpiffeId>,
    pub static_entries: ObjectMap<ClusterStaticEntry>,
    pub namespaces: ObjectMap<Namespace>,
    nodes: ObjectMap<PodOrNode>,
    pods: ObjectMap<PodOrNode>,
    services: ObjectMap<ServicePods>,
    /// Owners whose entries need to be reconciled.
    pub dirty_owner_uids: BTreeSet<String>,
}

impl KubernetesView {
    #[must_use]
    pub fn new(cluster: ClusterName, trust_domain: TrustDomain, settings: EntrySettings) -> Self {
        Self {
            cluster,
            trust_domain,
            settings,
            cluster_spiffe_ids: ObjectMap::default(),
            static_entries: ObjectMap::default(),
            namespaces: ObjectMap::default(),
            nodes: ObjectMap::default(),
            pods: ObjectMap::default(),
            services: ObjectMap::default(),
            dirty_owner_uids: BTreeSet::new(),
        }
    }

    /// Returns true once every required kind has been listed.
    #[must_use]
    pub fn has_synced(&self) -> bool {
        self.cluster_spiffe_ids.has_initial_list
            && self.static_entries.has_initial_list
            && self.namespaces.has_initial_list
            && self.nodes.has_initial_list
            && self.pods.has_initial_list
            && (self.services.has_initial_list || !self.needs_services())
    }

    /// Returns true if any resource uses service DNS names.
    #[must_use]
    pub fn needs_services(&self) -> bool {
        let mut rules = self
            .cluster_spiffe_ids
            .values()
            .filter_map(|one| one.rule.as_ref().ok());
        rules.any(|rule| rule.adds_service_dns_names)
    }

    /// Applies a change and marks the affected owners dirty.
    pub fn update(&mut self, change: ViewChange) {
        let settings = &self.settings;
        match change {
            ViewChange::SpiffeIds(mut change) => {
                objects_of(&mut change)
                    .iter_mut()
                    .for_each(|one| one.check_class(settings));
                let changed = self
                    .cluster_spiffe_ids
                    .update(change, |one| &one.metadata.uid);
                if !changed.is_empty() {
                    self.mark_pods(|_| true);
                }
            }
            ViewChange::StaticEntries(mut change) => {
                objects_of(&mut change)
                    .iter_mut()
                    .for_each(|one| one.check_class(settings));
                let changed = self.static_entries.update(change, |one| &one.metadata.uid);
                // The previous version may have masked another resource.
                if changed.values().any(Option::is_some) {
                    self.dirty_owner_uids
                        .extend(self.static_entries.keys().cloned());
                }
                self.dirty_owner_uids.extend(changed.into_keys());
            }
            ViewChange::Namespaces(change) => {
                let all = &mut self.namespaces;
                let changed = all.update(change, |one| &one.metadata.name);
                self.mark_pods(|pod| changed.contains_key(&pod.metadata.namespace));
            }
            ViewChange::Nodes(change) => {
                let changed = self.nodes.update(change, |one| &one.metadata.name);
                self.mark_pods(|pod| changed.contains_key(&pod.node_name));
            }
            ViewChange::Pods(change) => {
                let changed = self.pods.update(change, |one| &one.metadata.uid);
                self.dirty_owner_uids.extend(changed.into_keys());
            }
            ViewChange::Services(change) => {
                let services = &mut self.services;
                for (uid, before) in services.update(change, |one| &one.slice_uid) {
                    let [before, now] = [before.as_ref(), services.get(&uid)].map(|slice| {
                        let members = slice.into_iter().flat_map(|slice| {
                            slice.pod_uids.iter().map(|pod| (pod, &slice.service))
                        });
                        members.collect::<BTreeSet<_>>()
                    });
                    let changed = before.symmetric_difference(&now);
                    self.dirty_owner_uids
                        .extend(changed.map(|(pod, _)| (*pod).clone()));
                }
            }
        }
    }

    fn mark_pods(&mut self, is_concerned: impl Fn(&PodOrNode) -> bool) {
        let pods = self.pods.iter().filter(|(_, pod)| is_concerned(pod));
        self.dirty_owner_uids
            .extend(pods.map(|(uid, _)| uid.clone()));
    }

    /// Marks all known owners as dirty, as well as `owners`, the owners of existing entries.
    pub fn mark_all_dirty(&mut self, owners: impl IntoIterator<Item = String>) {
        self.dirty_owner_uids.extend(owners);
        self.dirty_owner_uids.extend(self.pods.keys().cloned());
        self.dirty_owner_uids
            .extend(self.static_entries.keys().cloned());
    }

    /// Returns the owner of an entry, or `None` if this controller does not manage it.
    #[must_use]
    pub fn owner_uid_of(&self, id: &EntryId) -> Option<String> {
        let (owner, _) = id.as_str().strip_prefix(ID_PREFIX)?.split_once('.')?;
        (cluster_of_entry(id)? == self.cluster.as_str()).then(|| owner.to_owned())
    }

    /// Returns the UID of the resource that produced one of this owner's entries.
    #[must_use]
    pub fn resource_uid_of(&self, id: &EntryId, owner: &str) -> Option<String> {
        let rest = id.as_str().strip_prefix(&Self::id_prefix(owner))?;
        let (resource, _) = rest.split_once('.')?;
        Some(match resource {
            STATIC_ENTRY_MARKER => owner.to_owned(),
            resource => resource.to_owned(),
        })
    }

    /// Returns the ID prefix of an owner's entries.
    #[must_use]
    pub fn id_prefix(owner: &str) -> String {
        format!("{ID_PREFIX}{owner}.")
    }

    fn entry_id(&self, owner: &str, resource: &str) -> Result<EntryId, String> {
        let id = format!(
            "{}{resource}.{}",
            Self::id_prefix(owner),
            self.cluster.as_str()
        );
        EntryId::parse(id).map_err(|error| error.to_string())
    }

    /// Computes the entries that an owner should have.
    #[must_use]
    pub fn desired_entries(&self, owner: &str) -> DesiredEntries {
        let mut plan = DesiredEntries::default();
        if let Some(entry) = self.static_entries.get(owner) {
            let made = self
                .entry_id(owner, STATIC_ENTRY_MARKER)
                .and_then(|id| entry.to_entry(id));
            plan.add(owner, made.and_then(|entry| self.checked(entry)));
        } else if let Some(pod) = self.pods.get(owner).filter(|pod| !pod.has_ended) {
            self.plan_pod(pod, &mut plan);
        }
        plan
    }

    /// Counts the namespaces that a resource selects, and how many of those are ignored.
    #[must_use]
    pub fn count_selected_and_ignored_namespaces(
        &self,
        resource: &ClusterSpiffeId,
    ) -> (usize, usize) {
        let Some(rule) = &resource.selection else {
            return (0, 0);
        };
        let all = self.namespaces.values().map(|one| &one.metadata);
        let selected = all.filter(|one| rule.namespace_selector.matches(&one.labels));
        let is_ignored = |one: &ObjectMetadata| self.settings.ignores_namespace(&one.name);
        selected.fold((0, 0), |(selected, ignored), one| {
            (selected + 1, ignored + usize::from(is_ignored(one)))
        })
    }

    /// Returns the resources that select a pod, oldest first.
    fn rules_for(&self, pod: &PodOrNode) -> Vec<(&ClusterSpiffeId, &PodSelection)> {
        let metadata = &pod.metadata;
        let namespace = self
            .namespaces
            .get(&metadata.namespace)
            .map(|one| &one.metadata.labels);
        let Some(namespace) =
            namespace.filter(|_| !self.settings.ignores_namespace(&metadata.namespace))
        else {
            return Vec::new();
        };
        let rules = self.cluster_spiffe_ids.values();
        let rules = rules.filter_map(|one| Some((one, one.selection.as_ref()?)));
        let mut rules: Vec<_> = rules
            .filter(|(_, rule)| {
                rule.namespace_selector.matches(namespace)
                    && rule.pod_selector.matches(&metadata.labels)
            })
            .collect();
        if rules.iter().any(|(_, rule)| !rule.is_fallback) {
            rules.retain(|(_, rule)| !rule.is_fallback);
        }
        rules.sort_by_key(|(one, _)| (&one.metadata.creation_timestamp, &one.metadata.uid));
        rules
    }

    fn plan_pod(&self, pod: &PodOrNode, plan: &mut DesiredEntries) {
        let rules = self.rules_for(pod);
        let Some(node) = self.nodes.get(&pod.node_name).filter(|_| !rules.is_empty()) else {
            return;
        };
        let uid = &pod.metadata.uid;
        let parent = self
            .cluster
            .agent_id(&self.trust_domain, &node.metadata.uid);
        let Some(parent) = parent else {
            return;
        };
        let ((pod_meta, pod_spec), (node_meta, node_spec)) =
            (pod.metadata_and_spec(), node.metadata_and_spec());
        let data = json!({
            "TrustDomain": self.trust_domain.as_str(),
            "ClusterName": self.cluster.as_str(),
            "ClusterDomain": self.settings.cluster_domain,
            "PodMeta": pod_meta,
            "PodSpec": pod_spec,
            "NodeMeta": node_meta,
            "NodeSpec": node_spec,
        });
        for (index, (resource, _)) in rules.into_iter().enumerate() {
            let by = &resource.metadata.uid;
            if index == RESOURCES_PER_POD_MAX && self.settings.assignment.is_some() {
                let problem = format!(
                    "{RESOURCES_PER_POD_MAX} older resources already select the pod, so this and all newer ones are \
                     ignored for it; narrow their podSelector or namespaceSelector"
                );
                plan.add(by, Err(problem));
                break;
            }
            let rule = match &resource.rule {
                Ok(rule) => rule,
                Err(problem) => {
                    plan.unchanged.extend(self.entry_id(uid, by));
                    plan.add(by, Err(problem.clone()));
                    continue;
                }
            };
            let names = match rule.adds_service_dns_names {
                true => self.service_names(&pod.metadata),
                false => Vec::new(),
            };
            let id = self.entry_id(uid, by);
            let made = id.and_then(|id| rule.entry_for_pod(id, &parent, uid, &data, &names));
            plan.add(by, made.and_then(|entry| self.checked(entry)));
        }
    }

    fn checked(&self, entry: RegistrationEntry) -> Result<RegistrationEntry, String> {
        if (entry.admin || entry.downstream)
            && !self.settings.allow_roles
            && self.settings.assignment.is_none()
        {
            return Err(
                "admin and downstream are disabled: set kubernetes.entries.allow_roles on the servers"
                    .to_owned(),
            );
        }
        let checked = entry.validate(&self.trust_domain);
        checked.map(|()| entry).map_err(|error| error.to_string())
    }

    /// Returns the DNS names of the services that a pod backs. An endpoint slice can reference any pod, but only pods
    /// in the slice's own namespace are considered. Names outside the cluster's assignment are omitted, since the
    /// resource has no control over them.
    fn service_names(&self, pod: &ObjectMetadata) -> Vec<String> {
        let all = self.services.values();
        let own = all.filter(|one| one.pod_uids.contains(&pod.uid));
        let services = own.filter_map(|one| one.service.as_ref());
        let mut names = BTreeSet::new();
        for (service, namespace) in services.filter(|(_, namespace)| *namespace == pod.namespace) {
            let full = format!("{service}.{namespace}");
            names.extend([service.clone(), full.clone(), format!("{full}.svc")]);
            if !self.settings.cluster_domain.is_empty() {
                names.insert(format!("{full}.svc.{}", self.settings.cluster_domain));
            }
        }
        if let Some(assignment) = &self.settings.assignment {
            names.retain(|name| assignment.allows_dns_name(name));
        }
        names.into_iter().collect()
    }
}

fn objects_of<T>(change: &mut ObjectChange<T>) -> &mut [T] {
    match change {
        ObjectChange::Snapshot(all) => all,
        ObjectChange::Upserted(one) | ObjectChange::Deleted(one) => std::slice::from_mut(one),
    }
}

impl DesiredEntries {
    fn add(&mut self, by: &str, made: Result<RegistrationEntry, String>) {
        let outcome = match made {
            Err(problem) => EntryOutcome::Failed(problem),
            Ok(entry) => {
                let is_same = |other: &RegistrationEntry| {
                    other.spiffe_id == entry.spiffe_id
                        && other.parent_id == entry.parent_id
                        && other.selectors == entry.selectors
                };
                if self.entries.iter().any(is_same) {
                    EntryOutcome::MaskedByOtherResource
                } else {
                    self.entries.push(entry);
                    EntryOutcome::Desired
                }
            }
        };
        self.outcomes.insert(by.to_owned(), outcome);
    }
}
