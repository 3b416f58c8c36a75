//! A cache of Kubernetes objects, and the entries derived from them. This module does no I/O.
//!
//! The view must not be acted on until every kind has been listed once.

use std::collections::{BTreeMap, BTreeSet};

use mintmark_identity::entry::RegistrationEntry;
use mintmark_identity::spiffe_id::SpiffeId;
use mintmark_identity::trust_domain::TrustDomain;
use mintmark_k8s::ObjectChange;
use mintmark_k8s::object::ObjectMetadata;
use serde_json::{Value, json};

use super::entry_ids::EntryGroup;
use super::object_map::ObjectMap;
use super::plan::{Candidate, DesiredEntries, EntryOutcome};
use super::resources::{ClusterSpiffeId, ClusterStaticEntry, PodSelection};
use super::settings::EntrySettings;
use super::watched_objects::{Namespace, PodOrNode, ServicePods};
use crate::settings::ClusterName;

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

/// The cached objects that entries depend on.
#[derive(Debug)]
pub struct KubernetesView {
    cluster: ClusterName,
    trust_domain: TrustDomain,
    settings: EntrySettings,
    pub cluster_spiffe_ids: ObjectMap<ClusterSpiffeId>,
    pub static_entries: ObjectMap<ClusterStaticEntry>,
    pub namespaces: ObjectMap<Namespace>,
    pub nodes: ObjectMap<PodOrNode>,
    pub pods: ObjectMap<PodOrNode>,
    services: ObjectMap<ServicePods>,
    /// The selectors that invalid resources had before their edit, by UID.
    pub previous_selections: BTreeMap<String, PodSelection>,
    /// Groups whose entries need to be reconciled.
    pub dirty_groups: BTreeSet<EntryGroup>,
    /// Nodes whose UID may differ from the one that their agent attested with.
    pub dirty_node_names: BTreeSet<String>,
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
            previous_selections: BTreeMap::new(),
            dirty_groups: BTreeSet::new(),
            dirty_node_names: BTreeSet::new(),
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

    /// Applies a change and marks the affected groups dirty.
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
                for (uid, before) in changed {
                    let now = self.cluster_spiffe_ids.get(&uid);
                    if !now.is_some_and(|one| one.is_invalid(&self.settings)) {
                        self.previous_selections.remove(&uid);
                    } else if let Some(selection) = before.and_then(|one| one.selection) {
                        self.previous_selections.entry(uid).or_insert(selection);
                    }
                }
            }
            ViewChange::StaticEntries(mut change) => {
                objects_of(&mut change)
                    .iter_mut()
                    .for_each(|one| one.check_class(settings));
                let changed = self.static_entries.update(change, |one| &one.metadata.uid);
                if !changed.is_empty() {
                    self.dirty_groups.insert(EntryGroup::Static);
                }
            }
            ViewChange::Namespaces(change) => {
                let all = &mut self.namespaces;
                let changed = all.update(change, |one| &one.metadata.name);
                self.mark_pods(|pod| changed.contains_key(&pod.metadata.namespace));
            }
            ViewChange::Nodes(change) => {
                let changed = self.nodes.update(change, |one| &one.metadata.name);
                self.mark_pods(|pod| changed.contains_key(&pod.node_name));
                self.dirty_node_names.extend(changed.into_keys());
            }
            ViewChange::Pods(change) => {
                let changed = self.pods.update(change, |one| &one.metadata.uid);
                self.dirty_groups
                    .extend(changed.into_keys().map(EntryGroup::Pod));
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
                    self.dirty_groups
                        .extend(changed.map(|(pod, _)| EntryGroup::Pod((*pod).clone())));
                }
            }
        }
    }

    pub fn mark_pods(&mut self, is_concerned: impl Fn(&PodOrNode) -> bool) {
        let pods = self.pods.iter().filter(|(_, pod)| is_concerned(pod));
        self.dirty_groups
            .extend(pods.map(|(uid, _)| EntryGroup::Pod(uid.clone())));
    }

    /// Marks all known nodes and groups as dirty, as well as the groups of the stored entries.
    pub fn mark_all_dirty(&mut self, stored: Vec<EntryGroup>) {
        self.dirty_node_names
            .extend(self.nodes.iter().map(|(name, _)| name.clone()));
        self.dirty_groups.extend(stored);
        self.dirty_groups.insert(EntryGroup::Static);
        self.mark_pods(|_| true);
    }

    #[must_use]
    pub fn desired_static_entries(&self) -> DesiredEntries {
        let resources = self.static_entries.values();
        let mut resources: Vec<_> = resources.filter(|one| !one.is_of_other_class).collect();
        resources.sort_by_key(|one| &one.metadata.creation_timestamp);
        let candidates = resources.into_iter().map(|resource| {
            let id = EntryGroup::Static.entry_id(&resource.metadata.uid, &self.cluster);
            let entry = id.and_then(|id| self.checked(resource.to_entry(id)?));
            Candidate {
                resource_uid: resource.metadata.uid.clone(),
                is_fallback: false,
                entry: entry.map_err(EntryOutcome::Failed),
            }
        });
        DesiredEntries {
            candidates: candidates.collect(),
            parent: None,
        }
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

    /// Returns the resources that select a pod, oldest first and fallbacks last. If a selector cannot be evaluated, its
    /// resource keeps the pods that it has. After an invalid edit, it also keeps those that its previous selectors match.
    fn resources_for(
        &self,
        pod: &ObjectMetadata,
        holders: &BTreeSet<String>,
    ) -> Vec<&ClusterSpiffeId> {
        let namespace = self.namespaces.get(&pod.namespace).map(|one| &one.metadata);
        let selects = |selection: &PodSelection| selection.matches(pod, namespace);
        let resources = self.cluster_spiffe_ids.values();
        let mut resources: Vec<_> = resources
            .filter(|one| {
                let is_holder = !one.is_of_other_class && holders.contains(&one.metadata.uid);
                let previous = self.previous_selections.get(&one.metadata.uid);
                one.selection
                    .as_ref()
                    .and_then(selects)
                    .unwrap_or(is_holder)
                    || (is_holder
                        && previous.is_some_and(|previous| selects(previous) != Some(false)))
            })
            .collect();
        resources.sort_by_key(|one| (one.is_fallback, &one.metadata.creation_timestamp));
        resources
    }

    /// Renders the entries of a pod. `holders` are the UIDs of the resources that its stored entries belong to.
    #[must_use]
    pub fn desired_pod_entries(&self, uid: &str, holders: &BTreeSet<String>) -> DesiredEntries {
        let mut desired = DesiredEntries::default();
        let pod = self.pods.get(uid).filter(|pod| !pod.has_ended);
        let Some(pod) = pod.filter(|pod| !self.settings.ignores_namespace(&pod.metadata.namespace))
        else {
            return desired;
        };
        let resources = self.resources_for(&pod.metadata, holders);
        // A Node can be deleted and registered again while its pods keep running.
        let node = self
            .nodes
            .get(&pod.node_name)
            .filter(|_| !resources.is_empty());
        desired.parent = node.and_then(|node| {
            self.cluster
                .agent_id(&self.trust_domain, &node.metadata.uid)
        });
        let context = node.map(|node| self.template_context(pod, node));
        for (index, resource) in resources.into_iter().enumerate() {
            let is_within_limit =
                index < RESOURCES_PER_POD_MAX || self.settings.assignment.is_none();
            let entry = match desired.parent.as_ref().zip(context.as_ref()) {
                Some((parent, context)) if is_within_limit => self
                    .render(resource, &pod.metadata, parent, context)
                    .map_err(EntryOutcome::Failed),
                Some(_) if index == RESOURCES_PER_POD_MAX => Err(EntryOutcome::Failed(format!(
                    "{RESOURCES_PER_POD_MAX} older resources already select the pod, so this and all newer ones are \
                     ignored for it; narrow their podSelector or namespaceSelector"
                ))),
                _ if holders.contains(&resource.metadata.uid) => Err(EntryOutcome::Undecided),
                _ => continue,
            };
            desired.candidates.push(Candidate {
                resource_uid: resource.metadata.uid.clone(),
                is_fallback: resource.is_fallback,
                entry,
            });
        }
        desired
    }

    fn template_context(&self, pod: &PodOrNode, node: &PodOrNode) -> Value {
        let ((pod_meta, pod_spec), (node_meta, node_spec)) =
            (pod.metadata_and_spec(), node.metadata_and_spec());
        json!({
            "TrustDomain": self.trust_domain.as_str(),
            "ClusterName": self.cluster.as_str(),
            "ClusterDomain": self.settings.cluster_domain,
            "PodMeta": pod_meta,
            "PodSpec": pod_spec,
            "NodeMeta": node_meta,
            "NodeSpec": node_spec,
        })
    }

    fn render(
        &self,
        resource: &ClusterSpiffeId,
        pod: &ObjectMetadata,
        parent: &SpiffeId,
        context: &Value,
    ) -> Result<RegistrationEntry, String> {
        let rule = resource.rule.as_ref().map_err(Clone::clone)?;
        let names = if rule.adds_service_dns_names {
            self.service_names(pod)
        } else {
            Vec::new()
        };
        let id =
            EntryGroup::Pod(pod.uid.clone()).entry_id(&resource.metadata.uid, &self.cluster)?;
        self.checked(rule.entry_for_pod(id, parent, &pod.uid, context, &names)?)
    }

    fn checked(&self, entry: RegistrationEntry) -> Result<RegistrationEntry, String> {
        if (entry.admin || entry.downstream) && self.settings.needs_allow_roles() {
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
