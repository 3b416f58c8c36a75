//! Computes the next update for an agent.
//!
//! An update brings an agent from the last state it was sent to the current state, read at a single position. The
//! update is incremental if the state retains every change since the agent's position and both share the same history
//! up to that position. Otherwise a full update is sent. Agents never receive the IDs of entries that they were not
//! authorized for.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use mintmark_identity::bundle::Bundle;
use mintmark_identity::clock::Timestamp;
use mintmark_identity::spiffe_id::SpiffeId;
use mintmark_identity::trust_domain::TrustDomain;
use mintmark_proto::mintmark::agent::v1 as wire;
use mintmark_proto::mintmark::state::v1::KeyRevocation;
use mintmark_queries::entry_delta::{EntryCursor, EntryDelta, entry_delta};
use mintmark_queries::privileged_ids::{ids_with_claims_or_subject, privileged_ids_of_agent};
use mintmark_state::{Event, NAME_CONFLICTS_MAX, State, StatePosition};

use super::EVENTS_PER_ROUND;
use super::shared_update::SharedUpdate;

/// Tracks the updates sent to an agent. Memory use is independent of the number of entries that the agent has.
#[derive(Debug, Default)]
pub struct AgentSyncState {
    cursor: Option<EntryCursor>,
    shared: Option<Arc<SharedUpdate>>,
    /// The bundles of the trust domains that the agent's entries federate with. A value is `None` if the cluster has no
    /// bundle for that domain.
    foreign_bundles: BTreeMap<TrustDomain, Option<Arc<Bundle>>>,
    node: Option<wire::Node>,
    privileged_ids: Option<wire::PrivilegedIds>,
    name_conflict_expiry: Option<Timestamp>,
    /// The state position of the last update that was sent, or `None` if the next one must be sent in any case.
    position: Option<StatePosition>,
    entries_visited: usize,
    /// The agent predates claims and subjects, so it withholds them from brokers only if their IDs are privileged.
    /// Newer agents decide per entry, and still serve other entries with those IDs.
    ignores_claims: bool,
}

/// The next message to an agent. Its entries are converted after the state lock is released, so that commands are not
/// blocked.
#[derive(Debug)]
pub struct AgentUpdate {
    update: wire::Update,
    own_bundle: Option<Arc<wire::Bundle>>,
    delta: EntryDelta,
}

impl AgentUpdate {
    /// Converts the update to its protobuf message.
    #[must_use]
    pub fn into_wire(self) -> wire::Update {
        let Self {
            mut update,
            own_bundle,
            delta,
        } = self;
        if let Some(bundle) = own_bundle {
            update.bundles.insert(0, wire::Bundle::clone(&bundle));
        }
        let entries = delta.entries.iter();
        let shared = entries.clone().filter(|one| one.is_shared);
        wire::Update {
            complete: delta.complete,
            entries: entries.map(|one| one.entry.as_ref().into()).collect(),
            shared_entry_ids: shared.map(|one| one.entry.id.to_string()).collect(),
            marks_shared_entries: true,
            parks_requests: true,
            removed_entry_ids: delta.removed.iter().map(ToString::to_string).collect(),
            ..update
        }
    }

    /// The update's size in entries. A removal takes about an eighth of the bytes of an entry.
    #[must_use]
    pub fn size(&self) -> usize {
        self.delta.entries.len() + self.delta.removed.len() / 8
    }

    fn has_changes(&self) -> bool {
        !self.delta.entries.is_empty()
            || !self.delta.removed.is_empty()
            || self.own_bundle.is_some()
            || !self.update.bundles.is_empty()
            || !self.update.removed_bundles.is_empty()
            || self.update.defaults.is_some()
            || self.update.node.is_some()
            || self.update.privileged_ids.is_some()
    }

    /// Removes the bundles and defaults that an agent at position `seen` already has.
    fn omit_unchanged(&mut self, state: &State, seen: StatePosition) {
        let Ok(events) = state.events_after(seen) else {
            return;
        };
        let (mut has_new_bundle, mut has_new_defaults) = (false, false);
        let sent = self.delta.entries.iter();
        let mut domains: BTreeSet<_> = sent.flat_map(|one| &one.entry.federates_with).collect();
        for event in events {
            match event {
                Event::BundleChanged => has_new_bundle = true,
                Event::SettingsChanged | Event::ServersChanged => has_new_defaults = true,
                Event::FederatedBundleChanged(domain) => {
                    domains.insert(domain);
                }
                _ => {}
            }
        }
        let is_news = |name: &str| TrustDomain::parse(name).is_ok_and(|one| domains.contains(&one));
        let update = &mut self.update;
        update.bundles.retain(|one| is_news(&one.trust_domain));
        update.removed_bundles.retain(|name| is_news(name));
        update.defaults.take_if(|_| !has_new_defaults);
        self.own_bundle.take_if(|_| !has_new_bundle);
    }
}

/// The agent is ahead of this server.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("the agent has seen a later position than this server")]
pub struct AgentAheadError;

/// The last update that a reconnecting agent applied.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ResumePoint {
    pub position: StatePosition,
    /// See [`State::history_fingerprint`]. Zero if the agent or its previous server runs release 0.3.
    pub history_fingerprint: u64,
}

impl ResumePoint {
    /// Returns the position if the agent reached it through the same history as `state`.
    #[must_use]
    pub fn position_in(self, state: &State) -> Option<StatePosition> {
        let own = state.history_fingerprint(self.position)?;
        (own == self.history_fingerprint).then_some(self.position)
    }
}

impl AgentSyncState {
    /// Returns the state of a stream that has sent nothing yet.
    #[must_use]
    pub fn new(begin: &wire::agent_message::Begin) -> Self {
        Self {
            // Release 0.6 added both.
            ignores_claims: begin.revoked_keys.is_none(),
            ..Self::default()
        }
    }

    /// Returns the sync state and the first update for an agent that has received everything up to `resume_from`.
    ///
    /// # Errors
    /// [`AgentAheadError`] if this server has not yet reached the agent's position.
    pub fn resume(
        self,
        state: &State,
        shared: Arc<SharedUpdate>,
        agent: &SpiffeId,
        resume_from: Option<ResumePoint>,
        now: Timestamp,
    ) -> Result<(Self, AgentUpdate), AgentAheadError> {
        if resume_from.is_some_and(|seen| seen.position > state.position()) {
            return Err(AgentAheadError);
        }
        let resume_from = resume_from.and_then(|seen| seen.position_in(state));
        let mut told = Self {
            cursor: resume_from.map(|seen| EntryCursor::resumed(seen, now)),
            ..self
        };
        let mut news = told.advance(state, shared, agent, now);
        told.position = Some(state.position());
        if let Some(seen) = resume_from.filter(|_| !news.delta.complete) {
            news.omit_unchanged(state, seen);
            let delta = &news.delta;
            let unused = delta.former_domains.difference(&delta.federated_domains);
            let unused = unused.map(ToString::to_string);
            news.update.removed_bundles.extend(unused);
        }
        Ok((told, news))
    }

    /// The next update; `None` when there is nothing to send.
    pub fn next_update(
        &mut self,
        state: &State,
        shared: Arc<SharedUpdate>,
        agent: &SpiffeId,
        now: Timestamp,
    ) -> Option<AgentUpdate> {
        let told = self.shared.as_ref();
        let has_new_taints = told.is_none_or(|told| !shared.has_taints_of(told));
        let news = self.advance(state, shared, agent, now);
        // An agent can resume only from a position whose later events are still retained in the state.
        let events = self.position.and_then(|at| state.events_after(at).ok());
        let needs_position = events.is_none_or(|events| events.len() >= EVENTS_PER_ROUND / 2);
        (news.has_changes() || has_new_taints || needs_position).then(|| {
            self.position = Some(state.position());
            news
        })
    }

    /// Returns the revocations to send with the latest update, and adds them to those that the agent has.
    pub fn take_key_revocations(
        &self,
        begin: &mut wire::agent_message::Begin,
    ) -> Vec<KeyRevocation> {
        let Some((shared, known)) = self.shared.as_ref().zip(begin.revoked_keys.as_mut()) else {
            return Vec::new();
        };
        let all = shared.key_revocations.iter();
        let missing: Vec<_> = all
            .clone()
            .filter(|one| !known.pins.contains(&one.pin))
            .cloned()
            .collect();
        known.pins = all.map(|one| one.pin.clone()).collect();
        missing
    }

    /// Returns the earliest SVID expiry among the reported agents that share this agent's node name. The conflict with
    /// that agent ends then, unless it renews its SVID.
    #[must_use]
    pub fn name_conflict_expiry(&self) -> Option<Timestamp> {
        self.name_conflict_expiry
    }

    /// How many entries were examined since the last call.
    pub fn take_entries_visited(&mut self) -> usize {
        std::mem::take(&mut self.entries_visited)
    }

    fn advance(
        &mut self,
        state: &State,
        shared: Arc<SharedUpdate>,
        agent: &SpiffeId,
        now: Timestamp,
    ) -> AgentUpdate {
        let delta = entry_delta(state, agent, self.cursor, now);
        if delta.complete {
            // The agent will discard everything that this update omits.
            *self = Self {
                ignores_claims: self.ignores_claims,
                ..Self::default()
            };
        }
        self.cursor = Some(EntryCursor::at(state.position(), now));
        self.entries_visited = self.entries_visited.saturating_add(delta.visited);
        let told = self.shared.replace(Arc::clone(&shared));
        let told = told.as_deref();
        let has_bundle =
            told.is_some_and(|told| told.bundle_sequence() == shared.bundle_sequence());
        let has_defaults = told.is_some_and(|told| told.defaults == shared.defaults);
        let mut update = wire::Update {
            position: Some(position_to_wire(state.position())),
            history_fingerprint: state.history_fingerprint(state.position()).unwrap_or(0),
            tainted_authorities: shared.tainted.clone(),
            taint_spreads: shared.taint_spreads.clone(),
            defaults: shared.defaults.as_ref().filter(|_| !has_defaults).cloned(),
            node: self.changed_node(state, agent, now),
            privileged_ids: self.changed_privileged_ids(state, &shared, agent, now),
            ..Default::default()
        };
        self.add_foreign_bundles(state, &delta.federated_domains, &mut update);
        AgentUpdate {
            update,
            own_bundle: shared.bundle.clone().filter(|_| !has_bundle),
            delta,
        }
    }

    fn changed_privileged_ids(
        &mut self,
        state: &State,
        shared: &SharedUpdate,
        agent: &SpiffeId,
        now: Timestamp,
    ) -> Option<wire::PrivilegedIds> {
        let mut ids = privileged_ids_of_agent(state, &shared.privileged_ids, agent, now);
        if self.ignores_claims {
            ids.extend(ids_with_claims_or_subject(state, agent, now));
        }
        let spiffe_ids = ids.into_iter().map(ToString::to_string).collect();
        let list = Some(wire::PrivilegedIds { spiffe_ids });
        if self.privileged_ids == list {
            return None;
        }
        self.privileged_ids.clone_from(&list);
        list
    }

    fn changed_node(
        &mut self,
        state: &State,
        agent: &SpiffeId,
        now: Timestamp,
    ) -> Option<wire::Node> {
        let conflicts = state.node_name_conflicts(agent, now);
        let namesakes: BTreeSet<&SpiffeId> = conflicts.iter().map(|one| &one.agent).collect();
        let expiries = namesakes
            .iter()
            .filter_map(|id| state.agent_svid_expiry(id, now));
        self.name_conflict_expiry = expiries.min();
        let names = state.node_names_of_agent(agent);
        let namesakes = namesakes.into_iter().take(NAME_CONFLICTS_MAX);
        let node = Some(wire::Node {
            names: names.map(ToString::to_string).collect(),
            namesakes: namesakes.map(ToString::to_string).collect(),
            replaced: state
                .agent_record(agent)
                .is_some_and(|one| one.node_replaced),
        });
        if self.node == node {
            return None;
        }
        self.node.clone_from(&node);
        node
    }

    /// Adds the federated bundles that the agent does not have yet, and the names of the bundles that it must remove.
    fn add_foreign_bundles(
        &mut self,
        state: &State,
        domains: &BTreeSet<TrustDomain>,
        update: &mut wire::Update,
    ) {
        let bundles = domains.iter().map(|domain| {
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

/// Converts a state position to its wire format.
#[must_use]
pub fn position_to_wire(position: StatePosition) -> wire::Position {
    wire::Position {
        epoch: position.epoch,
        index: position.index,
    }
}

/// Converts a state position from its wire format.
#[must_use]
pub fn position_from_wire(position: &wire::Position) -> StatePosition {
    StatePosition {
        epoch: position.epoch,
        index: position.index,
    }
}
