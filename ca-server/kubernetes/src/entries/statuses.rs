//! Updates the status of custom resources with statistics, and records an event if there is a problem.
//!
//! A status is written only when it changes.

use std::collections::BTreeMap;

use mintmark_k8s::KubernetesClient;
use mintmark_k8s::object::ObjectMetadata;
use mintmark_runtime::error_text::describe_with_causes;
use mintmark_runtime::host::Host;
use serde::de::IgnoredAny;
use serde_json::{Value, json};

use super::view::{EntryOutcome, KubernetesView};
use super::{GROUP, OutcomesByOwner};
use crate::events::{EventSubject, record_warning};

const API_VERSION: &str = "spire.spiffe.io/v1alpha1";

/// The last reported status of each resource, by UID.
#[derive(Debug, Default)]
pub struct ResourceStatuses(BTreeMap<String, WrittenStatus>);

#[derive(Debug, Default, PartialEq)]
struct WrittenStatus {
    /// `None` if the status belongs to another controller.
    status: Option<Value>,
    /// The reason and message of the event.
    problem: Option<(&'static str, String)>,
}

/// The outcomes of one resource, summed over all owners.
#[derive(Debug, Default)]
struct ResourceCounts<'a> {
    wanted: usize,
    masked: usize,
    failed: usize,
    refused: usize,
    problem: Option<&'a str>,
    unusable_name: Option<&'a str>,
}

impl<'a> ResourceCounts<'a> {
    fn add(&mut self, outcome: &'a EntryOutcome) {
        let (count, problem) = match outcome {
            EntryOutcome::Desired => (&mut self.wanted, None),
            EntryOutcome::UnusableName(problem) => {
                self.unusable_name.get_or_insert(problem.as_str());
                (&mut self.wanted, None)
            }
            EntryOutcome::MaskedByOtherResource => (&mut self.masked, None),
            EntryOutcome::Failed(problem) => (&mut self.failed, Some(problem)),
            EntryOutcome::Refused(problem) => (&mut self.refused, Some(problem)),
        };
        *count += 1;
        self.problem = self.problem.or(problem.map(String::as_str));
    }

    /// A missing entry takes precedence over an unusable name.
    fn event(&self, invalid_spec: Option<&str>) -> Option<(&'static str, String)> {
        match invalid_spec.or(self.problem) {
            Some(problem) => Some(("NoRegistrationEntry", problem.to_owned())),
            None => Some(("UnusableDNSName", self.unusable_name?.to_owned())),
        }
    }
}

/// The API names of a resource kind.
struct ResourceKind {
    kind: &'static str,
    plural: &'static str,
}

const SPIFFE_ID: ResourceKind = ResourceKind {
    kind: "ClusterSPIFFEID",
    plural: "clusterspiffeids",
};
const STATIC_ENTRY: ResourceKind = ResourceKind {
    kind: "ClusterStaticEntry",
    plural: "clusterstaticentries",
};

impl ResourceStatuses {
    /// Writes the statuses that have changed.
    pub async fn write_changed(
        &mut self,
        api: &KubernetesClient,
        host: &Host,
        view: &KubernetesView,
        outcomes: &OutcomesByOwner,
    ) {
        self.0.retain(|uid, _| {
            view.cluster_spiffe_ids.get(uid).is_some() || view.static_entries.get(uid).is_some()
        });
        let mut counts: BTreeMap<&str, ResourceCounts<'_>> = BTreeMap::new();
        for (by, outcome) in outcomes.values().flatten() {
            counts.entry(by).or_default().add(outcome);
        }
        for (uid, resource) in view.cluster_spiffe_ids.iter() {
            let counts = counts.remove(uid.as_str()).unwrap_or_default();
            let (selected, ignored) = view.count_selected_and_ignored_namespaces(resource);
            let status = json!({"stats": {
                "namespacesSelected": selected,
                "namespacesIgnored": ignored,
                "podsSelected": counts.wanted + counts.masked + counts.failed + counts.refused,
                "podEntryRenderFailures": counts.failed,
                "entriesMasked": counts.masked,
                "entriesToSet": counts.wanted + counts.refused,
                "entryFailures": counts.refused,
            }});
            let problem = resource.rule.as_ref().err().map(String::as_str);
            let problem = counts.event(problem);
            let status = (!resource.has_foreign_status).then_some(status);
            let next = WrittenStatus { status, problem };
            self.write_one(api, host, &SPIFFE_ID, &resource.metadata, next)
                .await;
        }
        for (uid, resource) in view.static_entries.iter() {
            let counts = counts.remove(uid.as_str()).unwrap_or_default();
            let status = json!({
                "rendered": counts.failed == 0,
                "masked": counts.masked > 0,
                "set": counts.wanted > 0,
            });
            let problem = counts.event(None);
            let status = (!resource.has_foreign_status).then_some(status);
            let next = WrittenStatus { status, problem };
            self.write_one(api, host, &STATIC_ENTRY, &resource.metadata, next)
                .await;
        }
    }

    async fn write_one(
        &mut self,
        api: &KubernetesClient,
        host: &Host,
        kind: &ResourceKind,
        metadata: &ObjectMetadata,
        next: WrittenStatus,
    ) {
        let told = self.0.entry(metadata.uid.clone()).or_default();
        if *told == next {
            return;
        }
        let ResourceKind { kind, plural } = kind;
        let name = &metadata.name;
        if next.status.is_some() && told.status != next.status {
            let object = json!({
                "apiVersion": API_VERSION,
                "kind": kind,
                "metadata": {"name": name},
                "status": next.status,
            });
            let path = format!("{GROUP}/{plural}/{name}/status");
            if let Err(error) = api.apply::<IgnoredAny>(&path, &object).await {
                let error = describe_with_causes(&error);
                tracing::warn!(kind, name, error, "failed to update a resource's status");
                return;
            }
        }
        if let Some((reason, problem)) = next
            .problem
            .as_ref()
            .filter(|_| told.problem != next.problem)
        {
            let subject = EventSubject {
                api_version: API_VERSION,
                kind,
                metadata,
            };
            record_warning(api, &subject, reason, problem, host).await;
        }
        *told = next;
    }
}
