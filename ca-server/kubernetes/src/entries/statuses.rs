//! Updates the status of custom resources with statistics, and reports problems there, in an event and to `doctor`.
//!
//! A status is written only when it changes.

use std::collections::BTreeMap;

use mintmark_k8s::KubernetesClient;
use mintmark_k8s::object::ObjectMetadata;
use mintmark_runtime::error_text::describe_with_causes;
use mintmark_runtime::host::Host;
use mintmark_runtime::job_failures::{JobFailures, ServerJob};
use serde_json::{Value, json};

use super::OutcomesByGroup;
use super::entry_ids::EntryGroup;
use super::plan::EntryOutcome;
use super::view::KubernetesView;
use crate::events::{EventSubject, record_warning, truncate_message};
use crate::resource_problems::{API_VERSION, ResourceKind, ResourceProblems};

#[derive(Debug)]
pub struct ResourceStatuses {
    /// The last reported status of each resource, by UID.
    written: BTreeMap<String, WrittenStatus>,
    problems: ResourceProblems,
}

#[derive(Debug, Default, PartialEq)]
struct WrittenStatus {
    /// `None` if the status belongs to another controller.
    status: Option<Value>,
    /// The reason and message of the event.
    event: Option<(&'static str, String)>,
    /// Why the resource is invalid or rejected.
    problem: Option<String>,
}

/// The outcomes of one resource, summed over all groups.
#[derive(Debug, Default)]
struct ResourceCounts<'a> {
    wanted: usize,
    masked: usize,
    failed: usize,
    refused: usize,
    /// The first problem, and the group that has it.
    problem: Option<(&'a str, &'a EntryGroup)>,
    unusable_name: Option<&'a str>,
}

impl<'a> ResourceCounts<'a> {
    fn add(&mut self, group: &'a EntryGroup, outcome: &'a EntryOutcome) {
        let (count, problem) = match outcome {
            EntryOutcome::Undecided => return,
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
        self.problem = self.problem.or(problem.map(|text| (text.as_str(), group)));
    }

    fn describe_problem(
        &self,
        invalid_spec: Option<&str>,
        view: &KubernetesView,
    ) -> Option<String> {
        Some(match (invalid_spec, self.problem) {
            (Some(text), _) | (None, Some((text, EntryGroup::Static))) => truncate_message(text),
            (None, Some((text, EntryGroup::Pod(uid)))) => {
                let pod = &view.pods.get(uid)?.metadata;
                truncate_message(&format!("pod {}/{}: {text}", pod.namespace, pod.name))
            }
            (None, None) => return None,
        })
    }

    /// A missing entry takes precedence over an unusable name.
    fn event(&self, invalid_spec: Option<&str>) -> Option<(&'static str, String)> {
        match invalid_spec.or(self.problem.map(|(text, _)| text)) {
            Some(problem) => Some(("NoRegistrationEntry", problem.to_owned())),
            None => Some(("UnusableDNSName", self.unusable_name?.to_owned())),
        }
    }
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
    pub fn new(failures: JobFailures) -> Self {
        let job = ServerJob::KubernetesEntries;
        Self {
            written: BTreeMap::new(),
            problems: ResourceProblems { failures, job },
        }
    }

    /// Writes the statuses that have changed.
    pub async fn write_changed(
        &mut self,
        api: &KubernetesClient,
        host: &Host,
        view: &KubernetesView,
        outcomes: &OutcomesByGroup,
    ) {
        self.written.retain(|uid, _| {
            view.cluster_spiffe_ids.get(uid).is_some() || view.static_entries.get(uid).is_some()
        });
        let mut counts: BTreeMap<&str, ResourceCounts<'_>> = BTreeMap::new();
        for (group, outcomes) in outcomes {
            for (uid, outcome) in outcomes {
                counts.entry(uid).or_default().add(group, outcome);
            }
        }
        let mut statuses = Vec::new();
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
            let invalid_spec = resource.rule.as_ref().err().map(String::as_str);
            let problem = counts.describe_problem(invalid_spec, view);
            let next = WrittenStatus {
                status: (!resource.has_foreign_status).then_some(status),
                event: counts.event(invalid_spec),
                problem: problem.filter(|_| !resource.is_of_other_class),
            };
            statuses.push((SPIFFE_ID, &resource.metadata, next));
        }
        for (uid, resource) in view.static_entries.iter() {
            let counts = counts.remove(uid.as_str()).unwrap_or_default();
            let status = json!({
                "rendered": counts.failed == 0 && !resource.is_of_other_class,
                "masked": counts.masked > 0,
                "set": counts.wanted > 0,
            });
            let invalid_spec = resource.spec_problem();
            let problem = counts.describe_problem(invalid_spec, view);
            let next = WrittenStatus {
                status: (!resource.has_foreign_status).then_some(status),
                event: counts.event(invalid_spec),
                problem: problem.filter(|_| !resource.is_of_other_class),
            };
            statuses.push((STATIC_ENTRY, &resource.metadata, next));
        }
        let problems: Vec<_> = statuses
            .iter()
            .filter_map(|(kind, metadata, next)| {
                Some((*kind, metadata.name.as_str(), next.problem.as_deref()?))
            })
            .collect();
        self.problems.report(&problems);
        for (kind, metadata, next) in statuses {
            self.write_one(api, host, kind, metadata, next).await;
        }
    }

    async fn write_one(
        &mut self,
        api: &KubernetesClient,
        host: &Host,
        kind: ResourceKind,
        metadata: &ObjectMetadata,
        next: WrittenStatus,
    ) {
        let written = self.written.entry(metadata.uid.clone()).or_default();
        if *written == next {
            return;
        }
        let name = &metadata.name;
        if let Some(status) = &next.status
            && (written.status != next.status || written.problem != next.problem)
        {
            let mut explained = status.clone();
            if let Some((fields, problem)) = explained.as_object_mut().zip(next.problem.as_ref()) {
                fields.insert("problem".to_owned(), json!(problem));
            }
            let mut result = kind.write_status(api, name, &explained).await;
            // SPIRE's CRDs and our older ones lack the field.
            if result
                .as_ref()
                .is_err_and(|error| describe_with_causes(error).contains("problem"))
            {
                result = kind.write_status(api, name, status).await;
            }
            if let Err(error) = result {
                let (kind, error) = (kind.kind, describe_with_causes(&error));
                tracing::warn!(kind, name, error, "failed to update a resource's status");
                return;
            }
        }
        if let Some((reason, problem)) = next.event.as_ref().filter(|_| written.event != next.event)
        {
            let subject = EventSubject {
                api_version: API_VERSION,
                kind: kind.kind,
                metadata,
            };
            record_warning(api, &subject, reason, problem, host).await;
        }
        *written = next;
    }
}
