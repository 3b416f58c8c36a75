//! Computes the next update for an agent.
//!
//! Always: an update brings the agent from what it was sent to what the state says now, both at one
//! position; after a break the agent resumes from its position when the state still remembers
//! everything since, and gets everything otherwise. Ids of entries that never were this agent's do
//! not reach it.
//!
//! Not here: when to look (`fanout`), the stream itself (`api::mintmark_agent`).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use mintmark_identity::bundle::Bundle;
use mintmark_identity::clock::Timestamp;
use mintmark_identity::entry::{EntryId, RegistrationEntry};
use mintmark_identity::spiffe_id::SpiffeId;
use mintmark_identity::trust_domain::TrustDomain;
use mintmark_proto::mintmark::agent::v1 as wire;

use crate::state::{Event, RemovedParentLinks, State, StatePosition};

/// What an agent has been told so far.
#[derive(Debug, Default)]
pub struct AgentSyncState {
    entries: BTreeMap<EntryId, u64>,
    bundle_sequence: Option<u64>,
    /// Of other trust domains that its entries federate with; `None`: there is none.
    foreign_bundles: BTreeMap<TrustDomain, Option<Arc<Bundle>>>,
    tainted: Vec<String>,
    defaults: Option<wire::Defaults>,
    node: Option<wire::Node>,
    position: Option<StatePosition>,
}

/// The next message to an agent. Its entries are converted after the state is released, so that commands do not
/// wait.
#[derive(Debug, Default)]
pub struct AgentUpdate {
    update: wire::Update,
    entries: Vec<Arc<RegistrationEntry>>,
}

impl AgentUpdate {
    /// As the agent gets it.
    #[must_use]
    pub fn into_wire(self) -> wire::Update {
        let entries = self.entries.iter().map(|entry| entry.as_ref().into());
        wire::Update {
            entries: entries.collect(),
            ..self.update
        }
    }
}

/// After this many positions an agent is told the new one even if nothing else is new, so that it can resume from
/// one that is still remembered.
const POSITION_STEP: u64 = 4096;

/// Namesakes that an agent is told of. One is a slip; hundreds are a habit.
const NAMESAKES_MAX: usize = 10;

/// The agent is ahead of this server.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("the agent has seen a later position than this server")]
pub struct AgentAheadError;

impl AgentSyncState {
    /// The state of an agent that has seen everything up to `resume_from`, and the first update for it.
    ///
    /// # Errors
    /// [`AgentAheadError`] when this server has not applied that much.
    pub fn resume(
        state: &State,
        agent: &SpiffeId,
        resume_from: Option<StatePosition>,
        now: Timestamp,
    ) -> Result<(Self, AgentUpdate), AgentAheadError> {
        let applied = state.position();
        if resume_from.is_some_and(|seen| seen > applied) {
            return Err(AgentAheadError);
        }
        let changes = resume_from.and_then(|seen| AgentChanges::since(state, agent, seen, now));
        let mut told = Self::default();
        let mut news = told.next_update(state, agent, now).unwrap_or_default();
        let update = &mut news.update;
        let Some(changes) = changes else {
            update.complete = true;
            return Ok((told, news));
        };
        news.entries
            .retain(|entry| changes.entries.contains(entry.id.as_str()));
        let gone = changes.entries.iter().filter(|id| {
            EntryId::parse(id.as_str()).is_ok_and(|id| !told.entries.contains_key(&id))
        });
        update.removed_entry_ids = gone.cloned().collect();
        let changed = news.entries.iter();
        let joined: BTreeSet<_> = changed.flat_map(|entry| &entry.federates_with).collect();
        let is_news = |name: &str| match TrustDomain::parse(name) {
            Ok(domain) if state.trust_domain() == Some(&domain) => changes.bundle,
            Ok(domain) => changes.foreign_bundles.contains(&domain) || joined.contains(&domain),
            Err(_) => false,
        };
        update
            .bundles
            .retain(|bundle| is_news(&bundle.trust_domain));
        update.removed_bundles.retain(|name| is_news(name));
        if !changes.defaults {
            update.defaults = None;
        }
        Ok((told, news))
    }

    /// The next update; `None` when there is nothing to say.
    pub fn next_update(
        &mut self,
        state: &State,
        agent: &SpiffeId,
        now: Timestamp,
    ) -> Option<AgentUpdate> {
        let position = state.position();
        let mut update = wire::Update {
            position: Some(position_to_wire(position)),
            ..Default::default()
        };
        let node = Some(node(state, agent, now));
        if self.node != node {
            update.node.clone_from(&node);
            self.node = node;
        }
        let entries = state.authorized_entries(agent, now);
        let now: BTreeMap<EntryId, u64> = entries
            .iter()
            .map(|entry| (entry.id.clone(), entry.revision))
            .collect();
        let changed = entries.iter().filter(|entry| {
            self.entries
                .get(&entry.id)
                .is_none_or(|revision| *revision != entry.revision)
        });
        let changed = changed.filter_map(|entry| state.entry_arc(&entry.id));
        let changed: Vec<_> = changed.collect();
        let gone = self.entries.keys().filter(|id| !now.contains_key(*id));
        update.removed_entry_ids = gone.map(ToString::to_string).collect();
        self.entries = now;

        let sequence = state.bundle_sequence();
        if self.bundle_sequence != Some(sequence)
            && let Some((domain, document)) = state.trust_domain().zip(state.bundle_document())
        {
            update.bundles = vec![wire::Bundle {
                trust_domain: domain.to_string(),
                document,
                sequence,
            }];
            self.bundle_sequence = Some(sequence);
        }
        self.add_foreign_bundles(state, &entries, &mut update);
        let tainted = tainted(state);
        let newly_tainted = tainted != self.tainted;
        update.tainted_authorities.clone_from(&tainted);
        update.taint_spreads = taint_spreads(state);
        self.tainted = tainted;
        let defaults = defaults(state);
        if self.defaults != defaults {
            update.defaults.clone_from(&defaults);
            self.defaults = defaults;
        }
        let step = self.position.is_none_or(|told| {
            told.epoch != position.epoch
                || position.index.saturating_sub(told.index) >= POSITION_STEP
        });
        let is_new = !changed.is_empty()
            || !update.removed_entry_ids.is_empty()
            || !update.bundles.is_empty()
            || !update.removed_bundles.is_empty()
            || update.defaults.is_some()
            || update.node.is_some()
            || newly_tainted;
        if !is_new && !step {
            return None;
        }
        self.position = Some(position);
        Some(AgentUpdate {
            update,
            entries: changed,
        })
    }
}

impl AgentSyncState {
    /// Adds the bundles of other trust domains that are new for the agent, and the names of those that it must forget.
    fn add_foreign_bundles(
        &mut self,
        state: &State,
        entries: &[&RegistrationEntry],
        update: &mut wire::Update,
    ) {
        let domains: BTreeSet<_> = entries.iter().flat_map(|one| &one.federates_with).collect();
        let bundles = domains.into_iter().map(|domain| {
            let bundle = state.federated_bundle(domain).cloned();
            (domain.clone(), bundle)
        });
        let bundles: BTreeMap<TrustDomain, Option<Arc<Bundle>>> = bundles.collect();
        for (domain, bundle) in &bundles {
            let told = self.foreign_bundles.get(domain);
            match (told, bundle) {
                (Some(Some(told)), Some(bundle)) if Arc::ptr_eq(told, bundle) => {}
                (_, Some(bundle)) => update.bundles.push(wire::Bundle {
                    trust_domain: domain.to_string(),
                    document: state.federated_bundle_document(domain),
                    sequence: bundle.sequence.unwrap_or(0),
                }),
                (Some(None), None) => {}
                (_, None) => update.removed_bundles.push(domain.to_string()),
            }
        }
        let told = self.foreign_bundles.iter();
        let gone = told.filter(|(domain, told)| told.is_some() && !bundles.contains_key(*domain));
        let gone = gone.map(|(domain, _)| domain.to_string());
        update.removed_bundles.extend(gone);
        self.foreign_bundles = bundles;
    }
}

/// What happened since an agent's position, as far as it concerns the agent.
struct AgentChanges {
    entries: BTreeSet<String>,
    bundle: bool,
    /// Trust domains with another bundle than before, or none.
    foreign_bundles: BTreeSet<TrustDomain>,
    defaults: bool,
}

impl AgentChanges {
    /// `None` when the agent has to be told everything.
    fn since(state: &State, agent: &SpiffeId, seen: StatePosition, now: Timestamp) -> Option<Self> {
        // An expiry is no event before the entry is pruned, and may have taken others along.
        if state.has_unpruned_expired_entries(agent, now) {
            return None;
        }
        let mut changes = Self {
            entries: BTreeSet::new(),
            bundle: false,
            foreign_bundles: BTreeSet::new(),
            defaults: false,
        };
        let events: Vec<Event> = state
            .events_since(seen)
            .ok()?
            .map(|(_, event)| event)
            .collect();
        let removed = removed_links(&events);
        for event in events {
            match event {
                Event::EntryChanged(id) => {
                    // It was removed since: a later event says so.
                    let Some(entry) = state.entry(&id) else {
                        continue;
                    };
                    if leads_to_others(state, &entry.parent_id, &entry.spiffe_id) {
                        return None;
                    }
                    if state.is_authorized(agent, entry, now) {
                        changes.entries.insert(id.to_string());
                    }
                }
                Event::EntryRemoved {
                    id,
                    parent,
                    spiffe_id,
                    selectors,
                } => {
                    if leads_to_others(state, &parent, &spiffe_id) {
                        return None;
                    }
                    if state
                        .agents_that_may_serve(&parent, &selectors)
                        .contains(agent)
                    {
                        changes.entries.insert(id.to_string());
                    } else if state.may_have_served_under(agent, &parent, &removed) {
                        // What it hung on is gone too, so nobody can say any more whose it was.
                        return None;
                    }
                }
                Event::BundleChanged => changes.bundle = true,
                Event::FederatedBundleChanged(domain) => {
                    changes.foreign_bundles.insert(domain);
                }
                Event::SettingsChanged | Event::ServersChanged => changes.defaults = true,
                // Other selectors may match other entries, whether or not those changed.
                Event::AgentChanged(changed) if changed == *agent => return None,
                Event::Initialized => return None,
                _ => {}
            }
        }
        Some(changes)
    }
}

/// How the entries that events took away hung together.
fn removed_links(events: &[Event]) -> RemovedParentLinks {
    let mut removed = RemovedParentLinks::new();
    for event in events {
        if let Event::EntryRemoved {
            parent,
            spiffe_id,
            selectors,
            ..
        } = event
        {
            let link = (parent.clone(), selectors.clone());
            removed.entry(spiffe_id.clone()).or_default().push(link);
        }
    }
    removed
}

/// Whether entries hang on the entry with this identity, so that its change may concern more than
/// itself: a node alias, or the parent of another entry.
fn leads_to_others(state: &State, parent: &SpiffeId, spiffe_id: &SpiffeId) -> bool {
    parent.is_server() || state.entries_by_parent(spiffe_id).next().is_some()
}

fn tainted(state: &State) -> Vec<String> {
    let tainted = state
        .all_authorities()
        .filter(|authority| authority.tainted);
    tainted.map(|authority| authority.id.clone()).collect()
}

/// Only where the agents would not choose the same by themselves.
fn taint_spreads(state: &State) -> Vec<wire::TaintSpread> {
    let tainted = state
        .all_authorities()
        .filter(|authority| authority.tainted && authority.taint_spread_seconds > 0);
    tainted
        .map(|authority| wire::TaintSpread {
            authority_id: authority.id.clone(),
            seconds: authority.taint_spread_seconds,
        })
        .collect()
}

fn node(state: &State, agent: &SpiffeId, now: Timestamp) -> wire::Node {
    let namesakes = state.node_name_conflicts(agent, now);
    let agents: BTreeSet<String> = namesakes.iter().map(|one| one.agent.to_string()).collect();
    wire::Node {
        names: state
            .node_names_of_agent(agent)
            .map(ToString::to_string)
            .collect(),
        namesakes: agents.into_iter().take(NAMESAKES_MAX).collect(),
    }
}

fn defaults(state: &State) -> Option<wire::Defaults> {
    let settings = state.settings()?;
    let addresses = state.servers().map(|server| server.api_address.clone());
    Some(wire::Defaults {
        x509_svid_ttl_seconds: settings.x509_svid_ttl_seconds,
        jwt_svid_ttl_seconds: settings.jwt_svid_ttl_seconds,
        pq: settings.pq,
        servers: addresses.filter(|address| !address.is_empty()).collect(),
        trust_domain_key_pin: state
            .trust_domain_key()
            .map(|key| key.spki_sha256.clone())
            .unwrap_or_default(),
        jwt_issuer: Some(settings.jwt_issuer.clone()),
    })
}

/// A position as messages have it.
#[must_use]
pub fn position_to_wire(position: StatePosition) -> wire::Position {
    wire::Position {
        epoch: position.epoch,
        index: position.index,
    }
}

/// A position as the state has it.
#[must_use]
pub fn position_from_wire(position: &wire::Position) -> StatePosition {
    StatePosition {
        epoch: position.epoch,
        index: position.index,
    }
}
