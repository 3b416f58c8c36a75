//! Links managed entries to their pods and resources.
//!
//! An ID is `k8s.POD.RESOURCE.CLUSTER` or `k8s.RESOURCE.static.CLUSTER`, with the UID of the resource that created the
//! entry. If another resource has taken the entry over, its UID is in the `owner` field.

use mintmark_identity::entry::{EntryId, RegistrationEntry};
use mintmark_state::{STATIC_ENTRY_MARKER, State, cluster_of_entry};

use crate::settings::ClusterName;

/// Entries that are reconciled together, because their resources can take them over from each other.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum EntryGroup {
    Static,
    /// The entries of the pod with this UID.
    Pod(String),
}

impl EntryGroup {
    /// Returns `None` unless the resources of this cluster manage the entry.
    pub fn of(id: &EntryId, cluster: &ClusterName) -> Option<Self> {
        let (pod_uid, _) = pod_and_resource(id)?;
        (cluster_of_entry(id)? == cluster.as_str())
            .then(|| pod_uid.map_or(Self::Static, |uid| Self::Pod(uid.to_owned())))
    }

    pub fn entry_id(&self, resource_uid: &str, cluster: &ClusterName) -> Result<EntryId, String> {
        let cluster = cluster.as_str();
        let id = match self {
            Self::Static => format!("k8s.{resource_uid}.{STATIC_ENTRY_MARKER}.{cluster}"),
            Self::Pod(uid) => format!("k8s.{uid}.{resource_uid}.{cluster}"),
        };
        EntryId::parse(id).map_err(|error| error.to_string())
    }

    pub fn stored_entries<'a>(
        &self,
        state: &'a State,
        cluster: &ClusterName,
    ) -> Vec<&'a RegistrationEntry> {
        let prefix = match self {
            Self::Static => return state.static_entries_of_cluster(cluster.as_str()),
            Self::Pod(uid) => format!("k8s.{uid}."),
        };
        let after = EntryId::parse(prefix.trim_end_matches('.')).ok();
        state
            .entries_after(after.as_ref())
            .map(|entry| &entry.id)
            .skip_while(|id| id.as_str() < prefix.as_str())
            .take_while(|id| id.as_str().starts_with(&prefix))
            .filter(|id| pod_and_resource(id).is_some_and(|(pod, _)| pod.is_some()))
            .filter(|id| cluster_of_entry(id) == Some(cluster.as_str()))
            .filter_map(|id| state.entry(id))
            .collect()
    }
}

fn pod_and_resource(id: &EntryId) -> Option<(Option<&str>, &str)> {
    let mut parts = id.as_str().strip_prefix("k8s.")?.split('.');
    Some(match (parts.next()?, parts.next()?) {
        (resource, STATIC_ENTRY_MARKER) => (None, resource),
        (pod, resource) => (Some(pod), resource),
    })
}

/// Returns another ID in the same group.
pub fn numbered_id(id: &EntryId, number: usize) -> Option<EntryId> {
    let (pod_uid, resource_uid) = pod_and_resource(id)?;
    let cluster = ClusterName(cluster_of_entry(id)?.to_owned());
    let group = pod_uid.map_or(EntryGroup::Static, |uid| EntryGroup::Pod(uid.to_owned()));
    group
        .entry_id(&format!("{resource_uid}-{number}"), &cluster)
        .ok()
}

/// Returns the UID of the resource that a managed entry belongs to.
pub fn resource_uid_of(entry: &RegistrationEntry) -> &str {
    match pod_and_resource(&entry.id) {
        Some((_, creator)) if entry.owner.is_empty() => creator,
        _ => &entry.owner,
    }
}

pub fn set_resource_uid(entry: &mut RegistrationEntry, uid: &str) {
    entry.owner.clear();
    if resource_uid_of(entry) != uid {
        uid.clone_into(&mut entry.owner);
    }
}
