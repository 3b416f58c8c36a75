//! The inverse of the privilege model: who can obtain an identity or a secret, and by which path.

use std::collections::{BTreeMap, BTreeSet};

use mintmark_governance::api_key::ApiKey;
use mintmark_governance::grant::Grant;
use mintmark_governance::workload_secret::WorkloadSecret;
use mintmark_identity::entry::RegistrationEntry;
use mintmark_identity::spiffe_id::SpiffeId;
use mintmark_proto::mintmark::state::v1::JoinToken;

use super::edges::{Step, Via, is_any_exchanged_agent};
use super::{Holder, Walk};
use crate::State;

/// The object of an inverse query.
#[derive(Debug, Clone, Copy)]
pub enum Target<'a> {
    /// An SVID with this ID, from any entry.
    Identity(&'a SpiffeId),
    /// One entry, which need not be stored yet.
    Entry(&'a RegistrationEntry),
    /// A secret, through any entry that has it.
    Secret(&'a WorkloadSecret),
}

/// The credential at the start of an [`AccessPath`].
#[derive(Debug, Clone, PartialEq)]
pub enum Origin<'a> {
    /// An attested agent that is not banned.
    Agent(SpiffeId),
    /// An unused join token.
    JoinToken(&'a JoinToken),
    /// A token from the trusted issuer with this parent ID.
    TokenIssuer(SpiffeId),
    /// A secret of this key.
    ApiKey(&'a ApiKey),
    /// An unassigned ID. A node that is assigned it later also gets the target.
    Unclaimed(SpiffeId),
}

/// One way to obtain a [`Target`].
#[derive(Debug, Clone, PartialEq)]
pub struct AccessPath<'a> {
    /// The credential that is needed.
    pub origin: Origin<'a>,
    /// From the origin to the target. Empty if the origin has the target identity itself.
    pub steps: Vec<Step<'a>>,
}

impl State {
    /// Iterates lazily over the edges that lead to the target, nearest first.
    pub fn steps_to<'a>(&'a self, target: Target<'a>) -> impl Iterator<Item = Step<'a>> + use<'a> {
        self.walk_up_from(target)
    }

    /// Returns the unused join tokens that lead to the target, ordered by expiry.
    #[must_use]
    pub fn join_tokens_to<'a>(&'a self, target: Target<'a>) -> Vec<&'a JoinToken> {
        self.steps_and_tokens_to([target]).1
    }

    /// Returns the edges and the unused join tokens that lead to any of the targets, from a single walk.
    pub(crate) fn steps_and_tokens_to<'a>(
        &'a self,
        targets: impl IntoIterator<Item = Target<'a>>,
    ) -> (Vec<Step<'a>>, Vec<&'a JoinToken>) {
        let mut walk = Walk::up(self);
        for target in targets {
            self.add_target(&mut walk, target);
        }
        let steps = walk.by_ref().collect();
        let ids = walk.finish();
        let leads_there =
            |token: &&JoinToken| self.ids_of_token(token).iter().any(|id| ids.contains(id));
        (
            steps,
            self.tokens.unused_by_expiry().filter(leads_there).collect(),
        )
    }

    /// Iterates over the API keys that hold this grant, which need not be stored yet.
    pub fn api_keys_with<'a>(&'a self, grant: &Grant) -> impl Iterator<Item = &'a ApiKey> {
        let keys = self.api_keys.values();
        keys.filter(|key| grant.is_held_by(&self.api_key_selectors(&key.id)))
    }

    /// Returns at most `limit` ways to obtain the target, the shortest first. Each edge that leaves an origin starts
    /// one path.
    #[must_use]
    pub fn paths_to<'a>(&'a self, target: Target<'a>, limit: usize) -> Vec<AccessPath<'a>> {
        let mut tokens: BTreeMap<SpiffeId, Vec<&JoinToken>> = BTreeMap::new();
        for token in self.tokens.unused_by_expiry() {
            for id in self.ids_of_token(token) {
                tokens.entry(id).or_default().push(token);
            }
        }
        let origins_at = |id: &SpiffeId| {
            let tokens = tokens.get(id).into_iter().flatten();
            let tokens = tokens.map(|token| Origin::JoinToken(token));
            let own = self.origin_with_id(id).into_iter();
            own.chain(tokens).collect::<Vec<_>>()
        };
        let mut paths = Vec::new();
        // The rest of a shortest path from each identity to the target.
        let mut onward: BTreeMap<SpiffeId, Vec<Step<'a>>> = BTreeMap::new();
        let mut last_entries = BTreeSet::new();
        match target {
            Target::Identity(id) => {
                let origins = origins_at(id).into_iter();
                paths.extend(origins.map(|origin| AccessPath {
                    origin,
                    steps: Vec::new(),
                }));
                onward.insert(id.clone(), Vec::new());
            }
            Target::Entry(entry) => last_entries.extend([&entry.id]),
            Target::Secret(secret) => last_entries.extend(&secret.entry_ids),
        }
        for step in self.walk_up_from(target) {
            if paths.len() >= limit {
                break;
            }
            let is_last = step.entry().is_some_and(|e| last_entries.contains(&e.id));
            let rest = onward.get(&step.to).filter(|_| !is_last);
            let from = step.from.clone();
            let mut origins = origins_at(&from);
            if origins.is_empty() && self.is_unclaimed(&step) {
                origins.push(Origin::Unclaimed(from.clone()));
            }
            let steps = [vec![step], rest.cloned().unwrap_or_default()].concat();
            paths.extend(origins.into_iter().map(|origin| AccessPath {
                origin,
                steps: steps.clone(),
            }));
            onward.entry(from).or_insert(steps);
        }
        paths.truncate(limit);
        paths
    }

    fn walk_up_from<'a>(&'a self, target: Target<'a>) -> Walk<'a> {
        let mut walk = Walk::up(self);
        self.add_target(&mut walk, target);
        walk
    }

    fn add_target<'a>(&'a self, walk: &mut Walk<'a>, target: Target<'a>) {
        match target {
            Target::Identity(id) => walk.visit(id.clone()),
            Target::Entry(entry) => walk.visit_entry(entry),
            Target::Secret(secret) => {
                // The walk takes the entry that was added last first.
                let ids = secret.entry_ids.iter().rev();
                let entries = ids.filter_map(|id| self.entries.get(id));
                entries.for_each(|entry| walk.visit_entry(entry));
            }
        }
    }

    /// The IDs that a node has after joining with this token, before any entry applies.
    fn ids_of_token(&self, token: &JoinToken) -> Vec<SpiffeId> {
        let mut ids = self.own_ids(Holder::JoinToken {
            alias: &token.alias_spiffe_id,
            sha256: &token.token_sha256,
        });
        // An upward walk lists the exchangeable IDs that have an entry, and the alias has none yet.
        let exchanged = |id| self.exchanged_agents(id);
        let any = ids.iter().flat_map(exchanged).find(is_any_exchanged_agent);
        ids.extend(any);
        ids
    }

    fn origin_with_id(&self, id: &SpiffeId) -> Option<Origin<'_>> {
        if let Some(key) = id.operator() {
            return self.api_keys.get(&key).map(Origin::ApiKey);
        }
        if let Some(name) = id.token_issuer() {
            let is_trusted = self.token_issuers().any(|issuer| issuer.name == name);
            return is_trusted.then(|| Origin::TokenIssuer(id.clone()));
        }
        self.is_active_agent(id).then(|| Origin::Agent(id.clone()))
    }

    /// Returns true if an entry refers to an ID that no entry gives. The ID of an exchangeable SVID is only implied, so
    /// it is not worth reporting.
    fn is_unclaimed(&self, step: &Step<'_>) -> bool {
        let is_given = |step: Step<'_>| {
            step.entry().is_some() || self.entries.count_with_spiffe_id(&step.from) > 0
        };
        step.via != Via::NodeAttestation
            && !is_any_exchanged_agent(&step.from)
            && !self.steps_into(step.from.clone()).any(is_given)
    }
}
