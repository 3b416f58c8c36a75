//! Reconciles registration entries with the custom resources of SPIRE's controller manager, for one Kubernetes cluster.
//!
//! The controller modifies only entries whose IDs mark them as managed by it. Reconciliation is incremental, so the
//! cost of handling a new pod does not depend on the total number of pods. A periodic full resync reverts manual
//! changes.
//!
//! `resources` parses the custom resources, `view` renders their entries, `plan` compares those with the stored ones,
//! `transition` orders the changes, and `statuses` reports the results.

mod entry_ids;
pub mod go_duration;
mod object_map;
mod plan;
mod replaced_nodes;
mod resources;
pub mod settings;
mod statuses;
pub mod template;
#[cfg(test)]
mod tests;
mod transition;
mod view;
mod watched_objects;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures_util::stream::{BoxStream, select_all};
use futures_util::{FutureExt as _, StreamExt as _};
use mintmark_consensus::Consensus;
use mintmark_identity::entry::EntryId;
use mintmark_k8s::KubernetesClient;
use mintmark_proto::mintmark::raft::v1::update_entries::Update;
use mintmark_proto::mintmark::raft::v1::{
    CreateEntries, DeleteEntries, ItemResult, Refusal, UpdateEntries, command,
};
use mintmark_proto::mintmark::state::v1::Entry;
use mintmark_runtime::error_text::describe_with_causes;
use mintmark_runtime::host::Host;
use mintmark_state::{ENTRY_BATCH_MAX, State};
use tokio::time::MissedTickBehavior;

use self::entry_ids::{EntryGroup, resource_uid_of};
use self::plan::EntryOutcome;
use self::settings::EntrySettings;
use self::statuses::ResourceStatuses;
use self::transition::{EntryWrite, Step, Transition};
use self::view::{KubernetesView, ViewChange};
use super::deletion_brake::DeletionBrake;
use super::object_stream::Watcher;
use super::settings::ClusterName;
use crate::resource_actor::resource_actor;

/// API path of the custom resources.
const GROUP: &str = "/apis/spire.spiffe.io/v1alpha1";
/// Number of groups that are reconciled in one batch.
const GROUPS_PER_BATCH: usize = 200;
/// Number of entries that one command creates or updates.
const WRITES_PER_COMMAND: usize = 200;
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

/// Outcomes by group, then by resource UID.
type OutcomesByGroup = BTreeMap<EntryGroup, BTreeMap<String, EntryOutcome>>;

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
                // A new leader must not plan before it has applied the last changes of its predecessor.
                Some(domain) if self.consensus.read_index().await.is_ok() => break domain,
                _ => tokio::time::sleep(RETRY_DELAY).await,
            }
        };
        let (cluster, settings) = (self.cluster.clone(), self.settings.clone());
        let mut view = KubernetesView::new(cluster, trust_domain, settings);
        let mut changes = select_all(self.changes(with_services));
        let mut outcomes = OutcomesByGroup::new();
        let mut statuses = ResourceStatuses::new(self.watcher.failures.clone());
        let mut status_timer = tokio::time::interval(STATUS_PERIOD);
        let mut check_timer = tokio::time::interval(CHECK_PERIOD);
        for timer in [&mut status_timer, &mut check_timer] {
            timer.set_missed_tick_behavior(MissedTickBehavior::Delay);
        }
        let (mut is_checked, mut has_new_list) = (false, false);
        // An invalid resource needs no services, but a restart would forget its previous selectors.
        while !view.cluster_spiffe_ids.has_initial_list
            || view.needs_services() == with_services
            || (with_services && !view.previous_selections.is_empty())
        {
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
                view.mark_all_dirty(self.groups_of_stored_entries());
            }
            if std::mem::take(&mut has_new_list) {
                self.check_list(&view, brake);
            }
            while let Some(name) = view.dirty_node_names.pop_first() {
                self.reconcile_node(name, &mut view, &mut outcomes, brake)
                    .await;
            }
            while !view.dirty_groups.is_empty() {
                self.reconcile_batch(&mut view, &mut outcomes, brake).await;
                // Yield explicitly. A batch without changes never awaits, so it would starve Raft and the other
                // clusters on this thread.
                tokio::task::yield_now().await;
            }
        }
        !with_services
    }

    /// Passes the entries that the latest lists would delete to the deletion brake.
    fn check_list(&self, view: &KubernetesView, brake: &mut DeletionBrake<EntryId>) {
        let mut obsolete = BTreeSet::new();
        for group in &view.dirty_groups {
            let mut transition = self.start_transition(view, group);
            let plan = self
                .consensus
                .read(|state| transition.plan(state, &self.cluster));
            obsolete.extend(plan.obsolete);
        }
        let total = self.groups_of_stored_entries().len();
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

    /// Returns one item for each managed entry.
    fn groups_of_stored_entries(&self) -> Vec<EntryGroup> {
        self.consensus.read(|state| {
            state
                .entries()
                .filter_map(|entry| EntryGroup::of(&entry.id, &self.cluster))
                .collect()
        })
    }

    fn start_transition(&self, view: &KubernetesView, group: &EntryGroup) -> Transition {
        let desired = match group {
            EntryGroup::Static => view.desired_static_entries(),
            EntryGroup::Pod(uid) => {
                let holders = self.consensus.read(|state| {
                    let stored = group.stored_entries(state, &self.cluster).into_iter();
                    stored
                        .map(|entry| resource_uid_of(entry).to_owned())
                        .collect()
                });
                view.desired_pod_entries(uid, &holders)
            }
        };
        Transition::new(group.clone(), desired)
    }

    async fn reconcile_batch(
        &self,
        view: &mut KubernetesView,
        outcomes: &mut OutcomesByGroup,
        brake: &mut DeletionBrake<EntryId>,
    ) {
        let dirty = std::iter::from_fn(|| view.dirty_groups.pop_first());
        let mut groups: Vec<_> = dirty.take(GROUPS_PER_BATCH).collect();
        let start = |group: &EntryGroup| (group.clone(), self.start_transition(view, group));
        let transitions = groups.iter().map(start).collect();
        match self.complete(transitions, outcomes, brake).await {
            Ok(0) => return,
            // A deletion may have made room for a rejected entry.
            Ok(_) => groups.retain(|group| {
                let mut outcomes = outcomes.get(group).into_iter().flatten();
                outcomes.any(|(_, outcome)| matches!(outcome, EntryOutcome::Refused(_)))
            }),
            Err(error) => {
                tracing::debug!(
                    error,
                    "failed to reconcile entries from Kubernetes resources; retrying"
                );
                tokio::time::sleep(RETRY_DELAY).await;
            }
        }
        view.dirty_groups.extend(groups);
    }

    /// Runs the transitions to their end, and returns the number of deleted entries.
    async fn complete(
        &self,
        mut transitions: BTreeMap<EntryGroup, Transition>,
        outcomes: &mut OutcomesByGroup,
        brake: &mut DeletionBrake<EntryId>,
    ) -> Result<usize, String> {
        let mut deleted = 0;
        while !transitions.is_empty() {
            let (mut creations, mut updates, mut obsolete) = (Vec::new(), Vec::new(), Vec::new());
            transitions.retain(|group, transition| {
                let step = |state: &State| {
                    transition.next_step(state, &self.cluster, self.settings.allow_roles)
                };
                match self.consensus.read(step) {
                    Step::Create(writes) => creations.extend(writes),
                    Step::Update(writes) => updates.extend(writes),
                    Step::Finish(plan) => {
                        plan.entries.keys().for_each(|id| brake.release(id));
                        obsolete.extend(plan.obsolete.into_iter().filter(|id| !brake.holds(id)));
                        if plan.outcomes.is_empty() {
                            outcomes.remove(group);
                        } else {
                            outcomes.insert(group.clone(), plan.outcomes);
                        }
                        return false;
                    }
                }
                true
            });
            for chunk in obsolete.chunks(ENTRY_BATCH_MAX) {
                let ids = chunk.iter().map(ToString::to_string).collect();
                let body = command::Body::DeleteEntries(DeleteEntries { ids });
                let results = self.propose(body).await?;
                deleted += results
                    .iter()
                    .filter(|one| one.refusal() == Refusal::Unspecified)
                    .count();
            }
            for writes in updates.chunks(WRITES_PER_COMMAND) {
                self.write(update_command(writes), writes, &mut transitions)
                    .await?;
            }
            for writes in creations.chunks(WRITES_PER_COMMAND) {
                self.write(create_command(writes), writes, &mut transitions)
                    .await?;
            }
        }
        Ok(deleted)
    }

    async fn write(
        &self,
        body: command::Body,
        writes: &[EntryWrite],
        transitions: &mut BTreeMap<EntryGroup, Transition>,
    ) -> Result<(), String> {
        let results = self.propose(body).await?;
        // If the command was rejected as a whole, its one result applies to every entry.
        for (write, result) in writes.iter().zip(results.into_iter().cycle()) {
            if write.is_outdated(&result) {
                return Err(result.detail);
            }
            if let Some(transition) = transitions.get_mut(&write.group) {
                transition.record_result(write, result);
            }
        }
        Ok(())
    }

    /// Returns the result of each item, or a single result if the whole command was rejected.
    async fn propose(&self, body: command::Body) -> Result<Vec<ItemResult>, String> {
        let actor = resource_actor(
            &self.consensus,
            self.cluster.as_str(),
            self.settings.allow_roles,
        );
        let proposed = self.consensus.propose(body, actor, None).await;
        let mut result = proposed
            .map_err(|error| describe_with_causes(&error))?
            .result;
        if result.items.is_empty() {
            result.items.push(ItemResult {
                refusal: result.refusal,
                detail: result.detail,
                ..ItemResult::default()
            });
        }
        Ok(result.items)
    }
}

fn create_command(writes: &[EntryWrite]) -> command::Body {
    let entries = writes
        .iter()
        .map(|write| Entry::from(&write.entry))
        .collect();
    command::Body::CreateEntries(CreateEntries { entries })
}

fn update_command(writes: &[EntryWrite]) -> command::Body {
    let updates = writes.iter().map(|write| Update {
        entry: Some(Entry::from(&write.entry)),
        expected_revision: write.entry.revision,
    });
    command::Body::UpdateEntries(UpdateEntries {
        updates: updates.collect(),
    })
}
