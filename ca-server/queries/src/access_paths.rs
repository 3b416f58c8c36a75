//! Lists the paths through which an identity or a secret can be obtained. Each path starts at the credential that it
//! requires.

use std::collections::{BTreeMap, BTreeSet};

use mintmark_governance::api_key::ApiKey;
use mintmark_identity::spiffe_id::SpiffeId;
use mintmark_proto::mintmark::state::v1::JoinToken;
use mintmark_state::{State, Step, Target};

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
    /// An unassigned ID. Any node that is later assigned this ID will also be able to obtain the target.
    Unclaimed(SpiffeId),
}

/// One way to obtain a [`Target`].
#[derive(Debug, Clone, PartialEq)]
pub struct AccessPath<'a> {
    /// The credential that is needed.
    pub origin: Origin<'a>,
    /// The steps from the origin to the target. Empty if the origin already has the target identity.
    pub steps: Vec<Step<'a>>,
}

/// Returns up to `limit` paths to the target, shortest first. There is one path for each outgoing edge of an origin.
#[must_use]
pub fn paths_to<'a>(state: &'a State, target: Target<'a>, limit: usize) -> Vec<AccessPath<'a>> {
    let mut tokens: BTreeMap<SpiffeId, Vec<&JoinToken>> = BTreeMap::new();
    for token in state.unused_join_tokens_by_expiry() {
        for id in state.ids_of_token(token) {
            tokens.entry(id).or_default().push(token);
        }
    }
    let origins_at = |id: &SpiffeId| {
        let tokens = tokens.get(id).into_iter().flatten();
        let tokens = tokens.map(|token| Origin::JoinToken(token));
        let own = origin_with_id(state, id).into_iter();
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
    for step in state.steps_to(target) {
        if paths.len() >= limit {
            break;
        }
        let is_last = step.entry().is_some_and(|e| last_entries.contains(&e.id));
        let rest = onward.get(&step.to).filter(|_| !is_last);
        let from = step.from.clone();
        let mut origins = origins_at(&from);
        if origins.is_empty() && state.is_unclaimed(&step) {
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

fn origin_with_id<'a>(state: &'a State, id: &SpiffeId) -> Option<Origin<'a>> {
    if let Some(key) = id.operator() {
        return state.api_key(&key).map(Origin::ApiKey);
    }
    if let Some(name) = id.token_issuer() {
        let is_trusted = state.token_issuers().any(|issuer| issuer.name == name);
        return is_trusted.then(|| Origin::TokenIssuer(id.clone()));
    }
    state.is_active_agent(id).then(|| Origin::Agent(id.clone()))
}
