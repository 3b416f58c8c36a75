//! Computes the difference between the entries that an agent has and the entries that it is currently authorized to
//! serve.
//!
//! An [`EntryCursor`] represents the agent's full entry set, which can be reconstructed from the change log. The cost
//! of computing a delta is proportional to the number of the agent's parents plus the number of changed entries under
//! them. All children of a parent are visited only if the agent gained or lost that parent, or started or stopped
//! sharing it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use mintmark_identity::clock::Timestamp;
use mintmark_identity::entry::{EntryId, RegistrationEntry};
use mintmark_identity::spiffe_id::SpiffeId;
use mintmark_identity::trust_domain::TrustDomain;
use mintmark_state::{EntryGraph, ISSUANCE_CLOCK_SKEW_MAX, State, StatePosition};

/// Identifies an agent's entry set by the log position and time at which the agent was authorized for it.
#[derive(Debug, Clone, Copy)]
pub struct EntryCursor {
    position: StatePosition,
    /// Lower and upper bounds on the time of the update. The time matters because entries expire without a command.
    earliest: Timestamp,
    latest: Timestamp,
}

impl EntryCursor {
    /// The cursor of an agent that was updated at this position and time.
    #[must_use]
    pub fn at(position: StatePosition, time: Timestamp) -> Self {
        Self {
            position,
            earliest: time,
            latest: time,
        }
    }

    /// Returns the cursor for an agent that was updated to this position by any server, at an unknown time before
    /// `now`.
    #[must_use]
    pub fn resumed(position: StatePosition, now: Timestamp) -> Self {
        Self {
            position,
            earliest: Timestamp::from_unix_millis(i64::MIN),
            // The other server's clock may be ahead of the cluster time, and this server's clock may be behind it.
            latest: now.saturating_add(ISSUANCE_CLOCK_SKEW_MAX.saturating_mul(2)),
        }
    }
}

/// An entry that an agent may serve.
#[derive(Debug, Clone)]
pub struct AuthorizedEntry {
    /// The current version.
    pub entry: Arc<RegistrationEntry>,
    /// Whether the entry's parent is shared with another agent that is neither banned nor departed.
    pub is_shared: bool,
}

/// The changes that bring an agent's entries up to date.
#[derive(Debug, Default)]
pub struct EntryDelta {
    /// Whether `entries` replaces all of the agent's entries, because the cursor was missing or too old.
    pub complete: bool,
    /// New and changed entries, ordered by ID.
    pub entries: Vec<AuthorizedEntry>,
    /// Entries that the agent may have and must drop, before it adds `entries`.
    pub removed: Vec<EntryId>,
    /// The trust domains that the agent's current entries federate with.
    pub federated_domains: BTreeSet<TrustDomain>,
    /// The trust domains that removed or replaced entries federated with.
    pub former_domains: BTreeSet<TrustDomain>,
    /// How many parents and entries were examined.
    pub visited: usize,
}

/// An agent's parents, and whether each is shared.
type Parents<'a> = BTreeMap<&'a SpiffeId, bool>;

/// The entry graph and parents that correspond to a cursor.
struct Baseline<'a> {
    cursor: EntryCursor,
    graph: EntryGraph<'a>,
    parents: Parents<'a>,
}

/// Computes the changes from `cursor` to the entries that the agent may serve at `now`.
#[must_use]
pub fn entry_delta(
    state: &State,
    agent: &SpiffeId,
    cursor: Option<EntryCursor>,
    now: Timestamp,
) -> EntryDelta {
    let graph = state.entry_graph();
    let parents = with_sharing(graph, agent, graph.parents_of(agent, now));
    let mut delta = match cursor.and_then(|cursor| baseline(state, agent, cursor)) {
        Some(baseline) => delta_from(state, &baseline, &parents, now),
        None => complete_delta(state, &parents, now),
    };
    // A change to the agent's own assignment forces a complete delta, so the baseline does not need to track the
    // previous assignment.
    let is_denied = |one: &mut AuthorizedEntry| !state.assignments_allow(agent, &one.entry);
    let denied = delta.entries.extract_if(.., is_denied);
    let denied: Vec<_> = denied.map(|one| one.entry.id.clone()).collect();
    if !delta.complete {
        delta.removed.extend(denied);
    }
    delta.visited = delta.visited.saturating_add(parents.len());
    for parent in parents.keys() {
        let domains = state.entry_index().federated_domains_under(parent, now);
        delta.federated_domains.extend(domains);
    }
    delta
}

/// Returns the number of entries that the agent may serve, including expired entries that have not been pruned yet.
#[must_use]
pub fn entry_count_of_agent(state: &State, agent: &SpiffeId, now: Timestamp) -> usize {
    let parents = state.entry_graph().parents_of(agent, now).into_iter();
    parents.map(|id| state.entry_index().child_count(id)).sum()
}

/// Returns `None` if the agent's current entries cannot be determined with certainty.
fn baseline<'a>(
    state: &'a State,
    agent: &'a SpiffeId,
    cursor: EntryCursor,
) -> Option<Baseline<'a>> {
    let graph = state.entry_graph_at(cursor.position).ok()?;
    // A denied agent discards its entries.
    if graph.has_rejoined(agent) {
        return None;
    }
    let parents = graph.parents_of(agent, cursor.earliest);
    // The agent may or may not have been notified that a parent expired.
    if cursor.latest != cursor.earliest && graph.parents_of(agent, cursor.latest) != parents {
        return None;
    }
    Some(Baseline {
        cursor,
        graph,
        parents: with_sharing(graph, agent, parents),
    })
}

fn complete_delta(state: &State, parents: &Parents<'_>, now: Timestamp) -> EntryDelta {
    let mut delta = EntryDelta {
        complete: true,
        ..EntryDelta::default()
    };
    for (parent, &is_shared) in parents {
        delta.visited = delta
            .visited
            .saturating_add(state.entry_index().child_count(parent));
        let children = state.entry_index().child_ids(parent);
        let children = children.filter_map(|id| state.entry_arc(id));
        let live = children.filter(|entry| entry.is_live(now));
        delta
            .entries
            .extend(live.map(|entry| AuthorizedEntry { entry, is_shared }));
    }
    delta.entries.sort_by(|a, b| a.entry.id.cmp(&b.entry.id));
    delta
}

fn delta_from(
    state: &State,
    old: &Baseline<'_>,
    parents: &Parents<'_>,
    now: Timestamp,
) -> EntryDelta {
    let EntryCursor {
        earliest, latest, ..
    } = old.cursor;
    let mut candidates = BTreeSet::new();
    let all_parents: BTreeSet<_> = old.parents.keys().chain(parents.keys()).copied().collect();
    for parent in all_parents {
        candidates.extend(old.graph.changed_under(parent));
        if old.parents.get(parent) == parents.get(parent) {
            // This also handles a clock that was set back, which makes expired entries valid again.
            let (after, until) = (earliest.min(now), latest.max(now));
            candidates.extend(state.entry_index().expiring_under(parent, after, until));
        } else {
            candidates.extend(state.entry_index().child_ids(parent));
        }
    }
    let mut delta = EntryDelta {
        visited: candidates.len(),
        ..EntryDelta::default()
    };
    for id in candidates {
        let before = old.graph.entry(id).filter(|entry| entry.is_live(earliest));
        let before = before.and_then(|entry| Some((entry, *old.parents.get(&entry.parent_id)?)));
        let after = state.entry_arc(id).filter(|entry| entry.is_live(now));
        let after = after.and_then(|entry| {
            let is_shared = *parents.get(&entry.parent_id)?;
            Some(AuthorizedEntry { entry, is_shared })
        });
        if let Some((entry, was_shared)) = before {
            let is_unchanged = after.as_ref().is_some_and(|after| {
                (after.entry.revision, after.is_shared) == (entry.revision, was_shared)
            });
            if is_unchanged && entry.is_live(latest) {
                continue;
            }
            delta
                .former_domains
                .extend(entry.federates_with.iter().cloned());
            // Agents of release 0.5 do not know subjects, and replace the SVID only if the entry is removed first.
            if after
                .as_ref()
                .is_none_or(|after| after.entry.subject != entry.subject)
            {
                delta.removed.push(id.clone());
            }
        }
        delta.entries.extend(after);
    }
    delta
}

fn with_sharing<'a>(
    graph: EntryGraph<'a>,
    agent: &SpiffeId,
    parents: BTreeSet<&'a SpiffeId>,
) -> Parents<'a> {
    let is_shared = |parent: &'a SpiffeId| {
        parent != agent
            && graph
                .present_agents_under(parent)
                .any(|other| other != agent)
    };
    parents.into_iter().map(|id| (id, is_shared(id))).collect()
}
