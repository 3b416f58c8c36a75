//! Reconciles registration entries with the custom resources of SPIRE's controller manager, for one Kubernetes cluster.
//!
//! The controller modifies only entries whose IDs mark them as managed by it. Reconciliation is incremental, so the
//! cost of handling a new pod does not depend on the total number of pods. A periodic full resync reverts manual
//! changes.
//!
//! `resources` parses the custom resources, `view` derives the desired entries, and `statuses` reports the results.

pub mod go_duration;
mod label_selector;
mod object_map;
mod resources;
pub mod settings;
mod statuses;
pub mod template;
#[cfg(test)]
mod tests;
mod view;
mod watched_objects;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures_util::stream::{BoxStream, select_all};
use futures_util::{FutureExt as _, StreamExt as _};
use mintmark_consensus::Consensus;
use mintmark_consensus::ProposeError;
use mintmark_identity::entry::{EntryId, RegistrationEntry};
use mintmark_k8s::KubernetesClient;
use mintmark_proto::mintmark::raft::v1::update_entries::Update;
use mintmark_proto::mintmark::raft::v1::{
    CreateEntries, DeleteEntries, ItemResult, Refusal, UpdateEntries, command,
};
use mintmark_proto::mintmark::state::v1::Entry;
use mintmark_queries::certificate_names::describe_unusable_names;
use mintmark_runtime::error_text::describe_with_causes;
use mintmark_runtime::host::Host;
use mintmark_state::{ENTRY_BATCH_MAX, State};
use tokio::time::MissedTickBehavior;

use self::settings::EntrySettings;
use self::statuses::ResourceStatuses;
use self::view::{DesiredEntries, EntryOutcome, KubernetesView, ViewChange};
use super::deletion_brake::DeletionBrake;
use super::object_stream::Watcher;
use super::settings::ClusterName;
use crate::resource_actor::resource_actor;

/// API path of the custom resources.
const GROUP: &str = "/apis/spire.spiffe.io/v1alpha1";
/// Number of owners whose entries are reconciled in one batch.
const OWNERS_PER_BATCH: usize = 200;
/// Maximum number of already queued changes that are applied together.
const CHANGES_PER_BATCH: usize = 1_000;
/// How often resource statuses are updated.
const STATUS_PERIOD: Duration = Duration::from_secs(2);
/// Interval between full resyncs.
const CHECK_PERIOD: Duration = Duration::from_secs(60);
/// Delay before retrying a failed proposal.
const RETRY_DELAY: Duration = Duration::from_millis(500);

/// The entry controller of one Kubernetes cluster.
#[derive(Debug)]
pub struct EntryReconciler {
    pub host: Host,
    pub consensus: Consensus,
    pub api: KubernetesClient,
    pub watcher: Watcher,
    pub cluster: ClusterName,
    pub settings: EntrySettings,
}

/// Outcomes by owner UID, then by resource UID.
type OutcomesByOwner = BTreeMap<String, BTreeMap<String, EntryOutcome>>;

/// The entries to create, update and delete.
#[derive(Debug, Default)]
struct EntryChanges {
    create: Vec<Entry>,
    update: Vec<Update>,
    delete: Vec<EntryId>,
}

impl EntryReconciler {
    /// Runs the controller. Never returns.
    pub async fn run(&self) {
        let (mut with_services, mut brake) = (false, DeletionBrake::default());
        loop {
            with_services = self.follow_objects(with_services, &mut brake).await;
        }
    }

    /// Reconciles until a full relist is required. Returns whether services must be watched from then on.
    async fn follow_objects(
        &self,
        with_services: bool,
        brake: &mut DeletionBrake<EntryId>,
    ) -> bool {
        let trust_domain = loop {
            let domain = |state: &State| state.trust_domain().cloned();
            match self.consensus.read(domain) {
                Some(domain) => break domain,
                None => tokio::time::sleep(RETRY_DELAY).await,
            }
        };
        let (cluster, settings) = (self.cluster.clone(), self.settings.clone());
        let mut view = KubernetesView::new(cluster, trust_domain, settings);
        let mut changes = select_all(self.changes(with_services));
        let (mut outcomes, mut statuses) = (OutcomesByOwner::new(), ResourceStatuses::default());
        let mut status_timer = tokio::time::interval(STATUS_PERIOD);
        let mut check_timer = tokio::time::interval(CHECK_PERIOD);
        for timer in [&mut status_timer, &mut check_timer] {
            timer.set_missed_tick_behavior(MissedTickBehavior::Delay);
        }
        let (mut is_checked, mut has_new_list) = (false, false);
        while !view.cluster_spiffe_ids.has_initial_list || view.needs_services() == with_services {
            tokio::select! {
                Some(change) = changes.next() => {
                    let more = std::iter::from_fn(|| changes.next().now_or_never().flatten());
                    for change in std::iter::once(change).chain(more.take(CHANGES_PER_BATCH)) {
                        has_new_list |= change.is_list();
                        view.update(change);
                    }
                }
                () = brake.wait_until_due() => return with_services,
                // Do not update statuses until all entries have been checked, or the counts would be too low.
                _ = status_timer.tick() => if is_checked {
                    let (api, host) = (&self.api, &self.host);
                    statuses.write_changed(api, host, &view, &outcomes).await;
                },
                _ = check_timer.tick() => is_checked = false,
            }
            // Wait for the full list. Otherwise, the entries of pods that have not been listed yet would be deleted.
            if !view.has_synced() {
                continue;
            }
            if !is_checked {
                is_checked = true;
                self.mark_all_dirty(&mut view);
            }
            if std::mem::take(&mut has_new_list) {
                self.check_list(&view, brake);
            }
            while !view.dirty_owner_uids.is_empty() {
                self.bring_in_line(&mut view, &mut outcomes, brake).await;
                // Yield explicitly. A batch without changes never awaits, so it would starve Raft and the other
                // clusters on this thread.
                tokio::task::yield_now().await;
            }
        }
        !with_services
    }

    /// Passes the entries that the latest lists would delete to the deletion brake.
    fn check_list(&self, view: &KubernetesView, brake: &mut DeletionBrake<EntryId>) {
        let owners = view.dirty_owner_uids.iter();
        let desired: BTreeSet<EntryId> = owners
            .map(|owner| view.desired_entries(owner))
            .flat_map(|plan| {
                plan.entries
                    .into_iter()
                    .map(|entry| entry.id)
                    .chain(plan.unchanged)
            })
            .collect();
        let (mut obsolete, mut total) = (BTreeSet::new(), 0);
        self.consensus.read(|state| {
            for RegistrationEntry { id, .. } in state.entries() {
                let Some(owner) = view.owner_uid_of(id) else {
                    continue;
                };
                total += 1;
                if view.dirty_owner_uids.contains(&owner) && !desired.contains(id) {
                    obsolete.insert(id.clone());
                }
            }
        });
        brake.check_list(obsolete, total, "entries");
    }

    fn changes(&self, with_services: bool) -> Vec<BoxStream<'static, ViewChange>> {
        let watcher = &self.watcher;
        let path = |kind: &str| format!("{GROUP}/{kind}");
        let ids = path("clusterspiffeids");
        let ids = watcher
            .stream(&ids, "", "ClusterSPIFFEIDs")
            .map(ViewChange::SpiffeIds);
        let entries = path("clusterstaticentries");
        let entries = watcher.stream(&entries, "", "ClusterStaticEntries");
        let namespaces = watcher.stream("/api/v1/namespaces", "", "namespaces");
        let nodes = watcher.stream("/api/v1/nodes", "", "nodes");
        // Unscheduled pods get no entry.
        let placed = "fieldSelector=spec.nodeName%21%3D";
        let pods = watcher.stream("/api/v1/pods", placed, "pods");
        let mut all = vec![
            ids.boxed(),
            entries.map(ViewChange::StaticEntries).boxed(),
            namespaces.map(ViewChange::Namespaces).boxed(),
            nodes.map(ViewChange::Nodes).boxed(),
            pods.map(ViewChange::Pods).boxed(),
        ];
        if with_services {
            let slices = "/apis/discovery.k8s.io/v1/endpointslices";
            let services = watcher.stream(slices, "", "endpoints of services");
            all.push(services.map(ViewChange::Services).boxed());
        }
        all
    }

    fn mark_all_dirty(&self, view: &mut KubernetesView) {
        let owners = self.consensus.read(|state| {
            let entries = state.entries().map(|entry| view.owner_uid_of(&entry.id));
            entries.flatten().collect::<Vec<_>>()
        });
        view.mark_all_dirty(owners);
    }

    /// Reconciles one batch of dirty owners.
    async fn bring_in_line(
        &self,
        view: &mut KubernetesView,
        outcomes: &mut OutcomesByOwner,
        brake: &mut DeletionBrake<EntryId>,
    ) {
        let mut plans = BTreeMap::new();
        while plans.len() < OWNERS_PER_BATCH
            && let Some(owner) = view.dirty_owner_uids.pop_first()
        {
            let plan = view.desired_entries(&owner);
            for entry in &plan.entries {
                brake.release(&entry.id);
            }
            plans.insert(owner, plan);
        }
        let mut changes = self.consensus.read(|state| {
            let mut changes = EntryChanges::default();
            for (owner, plan) in &mut plans {
                changes.add(state, view, owner, plan, self.settings.allow_roles);
            }
            changes
        });
        changes.delete.retain(|id| !brake.holds(id));
        let refused = match self.write(changes).await {
            Ok(refused) => refused,
            Err(error) => {
                let error = describe_with_causes(&error);
                tracing::debug!(
                    error,
                    "failed to reconcile entries from Kubernetes resources; retrying"
                );
                view.dirty_owner_uids.extend(plans.into_keys());
                tokio::time::sleep(RETRY_DELAY).await;
                return;
            }
        };
        for (owner, mut plan) in plans {
            for entry in &plan.entries {
                if let Some(outcome) = refused.get(entry.id.as_str())
                    && let Some(by) = view.resource_uid_of(&entry.id, &owner)
                {
                    plan.outcomes.insert(by, outcome.clone());
                }
            }
            match plan.outcomes.is_empty() {
                true => outcomes.remove(&owner),
                false => outcomes.insert(owner, plan.outcomes),
            };
        }
    }

    /// Proposes the changes. Returns the outcome of each change that was not applied, keyed by entry ID.
    async fn write(
        &self,
        changes: EntryChanges,
    ) -> Result<BTreeMap<String, EntryOutcome>, ProposeError> {
        let mut refused = BTreeMap::new();
        for ids in changes.delete.chunks(ENTRY_BATCH_MAX) {
            let ids = ids.iter().map(ToString::to_string).collect();
            let delete = DeleteEntries { ids };
            self.propose(command::Body::DeleteEntries(delete)).await?;
        }
        for updates in changes.update.chunks(ENTRY_BATCH_MAX) {
            let updates = updates.to_vec();
            let ids = updates.iter().map(|update| update.entry.as_ref());
            let ids: Vec<_> = ids
                .map(|entry| entry.map_or("", |entry| &entry.id).to_owned())
                .collect();
            let update = UpdateEntries { updates };
            let items = self.propose(command::Body::UpdateEntries(update)).await?;
            refused.extend(refusals(ids, items));
        }
        for entries in changes.create.chunks(ENTRY_BATCH_MAX) {
            let entries = entries.to_vec();
            let ids = entries.iter().map(|entry| entry.id.clone()).collect();
            let create = CreateEntries { entries };
            let items = self.propose(command::Body::CreateEntries(create)).await?;
            refused.extend(refusals(ids, items));
        }
        Ok(refused)
    }

    async fn propose(&self, body: command::Body) -> Result<Vec<ItemResult>, ProposeError> {
        let actor = resource_actor(
            &self.consensus,
            self.cluster.as_str(),
            self.settings.allow_roles,
        );
        let proposed = self.consensus.propose(body, actor, None).await?;
        Ok(proposed.result.items)
    }
}

fn refusals(
    ids: Vec<String>,
    items: Vec<ItemResult>,
) -> impl Iterator<Item = (String, EntryOutcome)> {
    let pairs = ids.into_iter().zip(items);
    // If the entry already exists, the previous leader has just created it.
    let is_refused = |(id, item): &(String, ItemResult)| {
        let is_there = item.entry.as_ref().is_some_and(|entry| entry.id == *id);
        item.refusal() != Refusal::Unspecified && !is_there
    };
    pairs.filter(is_refused).map(|(id, item)| {
        let is_masked = item
            .entry
            .as_ref()
            .is_some_and(|other| other.id.starts_with(view::ID_PREFIX));
        match item.refusal() {
            Refusal::AlreadyExists if is_masked => (id, EntryOutcome::MaskedByOtherResource),
            _ => (id, EntryOutcome::Refused(item.detail)),
        }
    })
}

impl EntryChanges {
    /// Adds the difference between an owner's current and desired entries, omitting changes that a resource is not
    /// allowed to make. Checking here also covers older cluster formats, and keeps repeated denials out of the audit
    /// log.
    fn add(
        &mut self,
        state: &State,
        view: &KubernetesView,
        owner: &str,
        plan: &mut DesiredEntries,
        allow_roles: bool,
    ) {
        let prefix = KubernetesView::id_prefix(owner);
        let after = EntryId::parse(prefix.trim_end_matches('.')).ok();
        let present = state.entries_after(after.as_ref());
        let present = present.skip_while(|entry| entry.id.as_str() < prefix.as_str());
        let present = present.take_while(|entry| entry.id.as_str().starts_with(&prefix));
        let own = present.filter(|entry| view.owner_uid_of(&entry.id).is_some());
        let mut present: BTreeMap<&EntryId, &RegistrationEntry> =
            own.map(|entry| (&entry.id, entry)).collect();
        for wanted in &plan.entries {
            let current = present.remove(&wanted.id);
            let next = RegistrationEntry {
                revision: current.map_or(wanted.revision, |current| current.revision),
                created_at: current.map_or(wanted.created_at, |current| current.created_at),
                ..wanted.clone()
            };
            // The entry is still written: a pod may need only JWT-SVIDs, and cannot choose the names of its Services.
            if let Some(problem) = describe_unusable_names(state, &next) {
                let by = view.resource_uid_of(&wanted.id, owner);
                plan.outcomes
                    .extend(by.map(|by| (by, EntryOutcome::UnusableName(problem))));
            }
            if current == Some(&next) {
                continue;
            }
            let checked =
                state.check_resource_entry(view.cluster.as_str(), allow_roles, &next, current);
            match (checked, current) {
                (Ok(()), None) => self.create.push((&next).into()),
                (Ok(()), Some(current)) => self.update.push(Update {
                    entry: Some((&next).into()),
                    expected_revision: current.revision,
                }),
                (Err(problem), _) => {
                    let by = view.resource_uid_of(&wanted.id, owner);
                    plan.outcomes
                        .extend(by.map(|by| (by, EntryOutcome::Refused(problem))));
                }
            }
        }
        present.retain(|id, _| !plan.unchanged.contains(id));
        self.delete.extend(present.into_keys().cloned());
    }
}
