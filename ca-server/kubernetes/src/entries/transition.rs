//! Moves one group to its planned entries, in steps that each take a commit.
//!
//! Creations come first, then updates, then deletions. The group is planned again after each step, so nothing is given
//! up for an entry that was rejected, and a leader can stop after any step.

use std::collections::BTreeMap;

use mintmark_identity::entry::{EntryId, RegistrationEntry};
use mintmark_proto::mintmark::raft::v1::{ItemResult, Refusal};
use mintmark_queries::certificate_names::describe_unusable_names;
use mintmark_state::{FORMAT_ENTRY_OWNERS, State, cluster_of_entry};

use super::entry_ids::{EntryGroup, resource_uid_of};
use super::plan::{DesiredEntries, EntryOutcome, Plan};
use crate::settings::ClusterName;

#[derive(Debug)]
pub enum Step {
    Create(Vec<EntryWrite>),
    Update(Vec<EntryWrite>),
    /// Only the plan's deletions remain.
    Finish(Plan),
}

#[derive(Debug)]
pub struct EntryWrite {
    pub group: EntryGroup,
    pub entry: RegistrationEntry,
    resource_uid: String,
    changes_only_owner: bool,
}

impl EntryWrite {
    /// Returns true if the write failed because the entry has changed since it was planned.
    pub fn is_outdated(&self, result: &ItemResult) -> bool {
        result.refusal() != Refusal::Unspecified
            && result.entry.as_ref().is_some_and(|stored| {
                stored.id == self.entry.id.as_str() && stored.revision != self.entry.revision
            })
    }
}

#[derive(Debug)]
pub struct Transition {
    group: EntryGroup,
    desired: DesiredEntries,
    /// The last proposal by entry ID and resource UID. It is not repeated, so that a transition always ends.
    proposed: BTreeMap<(EntryId, String), RegistrationEntry>,
    /// The state machine's rejections since the last step, by resource UID.
    rejections: BTreeMap<String, EntryOutcome>,
}

impl Transition {
    pub fn new(group: EntryGroup, desired: DesiredEntries) -> Self {
        Self {
            group,
            desired,
            proposed: BTreeMap::new(),
            rejections: BTreeMap::new(),
        }
    }

    pub fn plan(&mut self, state: &State, cluster: &ClusterName) -> Plan {
        for candidate in &mut self.desired.candidates {
            if let Ok(entry) = &mut candidate.entry {
                state.use_current_agent_ids(entry);
            }
        }
        let has_secret = |id: &EntryId| state.entry_has_secret(id);
        self.desired
            .plan(&self.group.stored_entries(state, cluster), &has_secret)
    }

    pub fn next_step(&mut self, state: &State, cluster: &ClusterName, allow_roles: bool) -> Step {
        self.desired.reject(std::mem::take(&mut self.rejections));
        let (mut plan, writes) = loop {
            let plan = self.plan(state, cluster);
            let entries = plan.entries.values();
            let (mut writes, mut rejections) = (Vec::new(), BTreeMap::new());
            for write in entries.filter_map(|entry| self.write_for(state, entry)) {
                // Checking here also covers older cluster formats, and keeps repeated denials out of the audit log.
                let stored = state.entry(&write.entry.id);
                match state.check_resource_entry(
                    cluster.as_str(),
                    allow_roles,
                    &write.entry,
                    stored,
                ) {
                    Ok(()) => writes.push(write),
                    Err(problem) => {
                        rejections.insert(write.resource_uid, EntryOutcome::Refused(problem));
                    }
                }
            }
            if !self.desired.reject(rejections) {
                break (plan, writes);
            }
        };
        let (updates, creations): (Vec<_>, Vec<_>) = writes
            .into_iter()
            .partition(|write| state.entry(&write.entry.id).is_some());
        if !creations.is_empty() {
            return Step::Create(creations);
        }
        if !updates.is_empty() {
            return Step::Update(updates);
        }
        for entry in plan.entries.values() {
            // The entry is still written: a pod may need only JWT-SVIDs, and cannot choose the names of its Services.
            if let Some(outcome @ EntryOutcome::Desired) =
                plan.outcomes.get_mut(resource_uid_of(entry))
                && let Some(problem) = describe_unusable_names(state, entry)
            {
                *outcome = EntryOutcome::UnusableName(problem);
            }
        }
        Step::Finish(plan)
    }

    fn write_for(&self, state: &State, planned: &RegistrationEntry) -> Option<EntryWrite> {
        let stored = state.entry(&planned.id);
        if stored == Some(planned) {
            return None;
        }
        let (mut entry, resource_uid) = (planned.clone(), resource_uid_of(planned).to_owned());
        if state.format_version() < FORMAT_ENTRY_OWNERS {
            entry.owner.clear();
        }
        let key = (entry.id.clone(), resource_uid.clone());
        let is_repeated = self.proposed.get(&key).is_some_and(|last| {
            entry
                == RegistrationEntry {
                    revision: entry.revision,
                    created_at: entry.created_at,
                    ..last.clone()
                }
        });
        if stored == Some(&entry) || is_repeated {
            return None;
        }
        let changes_only_owner = stored.is_some_and(|stored| {
            let owner = entry.owner.clone();
            entry
                == RegistrationEntry {
                    owner,
                    ..stored.clone()
                }
        });
        Some(EntryWrite {
            group: self.group.clone(),
            entry,
            resource_uid,
            changes_only_owner,
        })
    }

    pub fn record_result(&mut self, write: &EntryWrite, result: ItemResult) {
        self.proposed.insert(
            (write.entry.id.clone(), write.resource_uid.clone()),
            write.entry.clone(),
        );
        let other = result
            .entry
            .as_ref()
            .and_then(|entry| EntryId::parse(&*entry.id).ok());
        let is_masked =
            other.is_some_and(|id| id != write.entry.id && cluster_of_entry(&id).is_some());
        let outcome = match result.refusal() {
            Refusal::Unspecified => return,
            // The entry is already correct, so an outage of the witnesses must not cause its deletion.
            _ if write.changes_only_owner => return,
            Refusal::AlreadyExists if is_masked => EntryOutcome::MaskedByOtherResource,
            _ => EntryOutcome::Refused(result.detail),
        };
        self.rejections.insert(write.resource_uid.clone(), outcome);
    }
}
