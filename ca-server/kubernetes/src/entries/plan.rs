//! Compares the entries of one group with those that its resources ask for. This module does no I/O.
//!
//! - An identity keeps its entry when another resource takes it over, and with it its SVID and its rank.
//! - A resource that cannot produce an entry keeps the one that it has.
//! - A plan depends only on the candidates and the stored entries, so a new leader can continue it.

use std::collections::{BTreeMap, BTreeSet};

use mintmark_identity::entry::{EntryId, RegistrationEntry};
use mintmark_identity::selector::Selectors;
use mintmark_identity::spiffe_id::SpiffeId;

use super::entry_ids::{numbered_id, resource_uid_of, set_resource_uid};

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
    /// The entry was not rendered, for example because the pod's node is missing.
    Undecided,
}

/// The entry that one resource asks for, or the reason why there is none.
#[derive(Debug)]
pub struct Candidate {
    pub resource_uid: String,
    pub is_fallback: bool,
    pub entry: Result<RegistrationEntry, EntryOutcome>,
}

/// The candidates of one group.
#[derive(Debug, Default)]
pub struct DesiredEntries {
    /// Ordered by the age of their resources, oldest first.
    pub candidates: Vec<Candidate>,
    /// The agent of the pod's node. Retained entries follow it too.
    pub parent: Option<SpiffeId>,
}

/// The target state of one group.
#[derive(Debug, Default)]
pub struct Plan {
    /// The entries that should exist, including unchanged ones.
    pub entries: BTreeMap<EntryId, RegistrationEntry>,
    /// The entries to delete once all of `entries` are stored.
    pub obsolete: Vec<EntryId>,
    /// Outcomes by resource UID.
    pub outcomes: BTreeMap<String, EntryOutcome>,
}

impl DesiredEntries {
    /// Drops the entries of these resources, so that the next plan does without them. Returns whether any was dropped.
    pub fn reject(&mut self, mut outcomes: BTreeMap<String, EntryOutcome>) -> bool {
        let count = outcomes.len();
        for candidate in self.candidates.iter_mut().filter(|one| one.entry.is_ok()) {
            if let Some(outcome) = outcomes.remove(&candidate.resource_uid) {
                candidate.entry = Err(outcome);
            }
        }
        outcomes.len() < count
    }

    /// Plans on the assumption that every remaining entry will be accepted.
    pub fn plan(
        &self,
        stored: &[&RegistrationEntry],
        has_secret: &dyn Fn(&EntryId) -> bool,
    ) -> Plan {
        let mut planner = Planner::default();
        for &entry in stored {
            let mut entry = entry.clone();
            if let Some(parent) = &self.parent {
                entry.parent_id = parent.clone();
            }
            planner.unclaimed.push(entry);
        }
        let (fallbacks, regular): (Vec<_>, Vec<_>) =
            self.candidates.iter().partition(|one| one.is_fallback);
        let mut unmatched = planner.claim(&regular);
        if regular.is_empty() {
            unmatched = planner.claim(&fallbacks);
        } else if regular.iter().all(|one| one.entry.is_err()) {
            // Fallbacks keep their entries but get no new ones, which the failing resource may be meant to prevent.
            planner.claim(&fallbacks);
        }
        // A secret must not follow an entry to the selectors of another resource.
        planner.reuse(
            &mut unmatched,
            |_, entry| (entry.spiffe_id.clone(), entry.parent_id.clone()),
            |entry| !has_secret(&entry.id),
        );
        let taken: BTreeSet<&EntryId> = stored.iter().map(|entry| &entry.id).collect();
        for (resource_uid, entry) in unmatched {
            // The usual ID is taken if this resource has handed an entry over to another.
            let numbered = (2..=usize::MAX).map_while(|number| numbered_id(&entry.id, number));
            let mut ids = std::iter::once(entry.id.clone()).chain(numbered);
            if let Some(id) = ids.find(|id| !taken.contains(id)) {
                planner.assign(
                    resource_uid,
                    RegistrationEntry {
                        id,
                        ..entry.clone()
                    },
                );
            }
        }
        planner.plan.obsolete = planner
            .unclaimed
            .into_iter()
            .map(|entry| entry.id)
            .collect();
        planner.plan
    }
}

/// The fields that no two entries can share.
type UniqueKey = (SpiffeId, SpiffeId, Selectors);

fn unique_key(entry: &RegistrationEntry) -> UniqueKey {
    (
        entry.spiffe_id.clone(),
        entry.parent_id.clone(),
        entry.selectors.clone(),
    )
}

/// Rendered entries that have no stored counterpart yet, with the UIDs of their resources.
type Unmatched<'a> = Vec<(&'a str, &'a RegistrationEntry)>;

#[derive(Default)]
struct Planner {
    plan: Plan,
    unclaimed: Vec<RegistrationEntry>,
    claimed_keys: BTreeSet<UniqueKey>,
}

impl Planner {
    /// Gives each candidate the stored entry that it equals or, failing that, the one that it had.
    fn claim<'a>(&mut self, candidates: &[&'a Candidate]) -> Unmatched<'a> {
        let mut failing = BTreeSet::new();
        for candidate in candidates {
            if let Err(outcome) = &candidate.entry {
                self.plan
                    .outcomes
                    .insert(candidate.resource_uid.clone(), outcome.clone());
                if *outcome != EntryOutcome::MaskedByOtherResource {
                    failing.insert(candidate.resource_uid.as_str());
                }
            }
        }
        for entry in std::mem::take(&mut self.unclaimed) {
            if failing.contains(resource_uid_of(&entry)) {
                self.claimed_keys.insert(unique_key(&entry));
                self.plan.entries.insert(entry.id.clone(), entry);
            } else {
                self.unclaimed.push(entry);
            }
        }
        let mut unmatched = Vec::new();
        for &candidate in candidates {
            let Ok(entry) = &candidate.entry else {
                continue;
            };
            if self.claimed_keys.insert(unique_key(entry)) {
                unmatched.push((candidate.resource_uid.as_str(), entry));
            } else {
                let masked = EntryOutcome::MaskedByOtherResource;
                self.plan
                    .outcomes
                    .insert(candidate.resource_uid.clone(), masked);
            }
        }
        self.reuse(&mut unmatched, |_, entry| unique_key(entry), |_| true);
        self.reuse(
            &mut unmatched,
            |resource_uid, _| resource_uid.to_owned(),
            |_| true,
        );
        unmatched
    }

    /// Pairs rendered entries with unclaimed ones that have the same key.
    fn reuse<K: Ord>(
        &mut self,
        unmatched: &mut Unmatched<'_>,
        key: impl Fn(&str, &RegistrationEntry) -> K,
        is_eligible: impl Fn(&RegistrationEntry) -> bool,
    ) {
        let unclaimed = std::mem::take(&mut self.unclaimed);
        let eligible = unclaimed.iter().filter(|entry| is_eligible(entry));
        let mut by_key: BTreeMap<K, &RegistrationEntry> = eligible
            .map(|entry| (key(resource_uid_of(entry), entry), entry))
            .collect();
        unmatched.retain(|&(resource_uid, wanted)| {
            let Some(stored) = by_key.remove(&key(resource_uid, wanted)) else {
                return true;
            };
            let entry = RegistrationEntry {
                id: stored.id.clone(),
                revision: stored.revision,
                created_at: stored.created_at,
                ..wanted.clone()
            };
            self.assign(resource_uid, entry);
            false
        });
        self.unclaimed = unclaimed;
        self.unclaimed
            .retain(|entry| !self.plan.entries.contains_key(&entry.id));
    }

    fn assign(&mut self, resource_uid: &str, mut entry: RegistrationEntry) {
        set_resource_uid(&mut entry, resource_uid);
        self.plan
            .outcomes
            .insert(resource_uid.to_owned(), EntryOutcome::Desired);
        self.plan.entries.insert(entry.id.clone(), entry);
    }
}
