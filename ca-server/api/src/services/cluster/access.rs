//! Reports who can obtain an identity or a secret, based on the same privilege model as the request guards.

use std::collections::BTreeSet;

use mintmark_access::view::{ScopedState, VisiblePath};
use mintmark_governance::workload_secret::SecretName;
use mintmark_identity::spiffe_id::SpiffeId;
use mintmark_proto::mintmark::cluster::v1 as wire;
use mintmark_proto::mintmark::cluster::v1::explain_access_request::Target as WireTarget;
use mintmark_queries::access_paths::Origin;
use mintmark_state::{Privilege, Step, Target, Via, join_token_leaf_subject};

use crate::request::error::ApiError;

/// Maximum number of paths, and of privileges, in a response.
const ITEMS_MAX: usize = 500;

/// The object of an `ExplainAccess` request.
#[derive(Debug)]
pub(super) enum AccessQuery {
    Identity(SpiffeId),
    Secret(SecretName),
}

impl AccessQuery {
    pub(super) fn from_wire(request: &wire::ExplainAccessRequest) -> Result<Self, ApiError> {
        match &request.target {
            Some(WireTarget::SpiffeId(id)) => SpiffeId::parse(id)
                .map(Self::Identity)
                .map_err(|error| ApiError::invalid("spiffe_id", error)),
            Some(WireTarget::Secret(name)) => name
                .parse()
                .map(Self::Secret)
                .map_err(|error| ApiError::invalid("secret", error)),
            None => Err(ApiError::invalid("target", "is missing")),
        }
    }

    /// An object outside the caller's scopes is reported as not found.
    pub(super) fn run<'a>(
        &'a self,
        view: &ScopedState<'a>,
    ) -> Result<wire::ExplainAccessResponse, ApiError> {
        let mut response = wire::ExplainAccessResponse::default();
        let target = match self {
            Self::Identity(id) if !view.shows_id(id) => {
                let item_name = format!("{id} in your scopes");
                return Err(ApiError::NotFound { item_name });
            }
            Self::Identity(id) => {
                let privileges = view.privileges_of(id).take(ITEMS_MAX);
                let privileges: BTreeSet<_> = privileges.map(|one| describe(&one)).collect();
                response.privileges = privileges.into_iter().collect();
                Target::Identity(id)
            }
            Self::Secret(name) => {
                let secret = view.secrets().find(|secret| secret.name == *name);
                Target::Secret(secret.ok_or_else(|| ApiError::NotFound {
                    item_name: format!("secret {name}"),
                })?)
            }
        };
        let paths = view.paths_to(target, ITEMS_MAX + 1);
        // Return an error for an unknown ID. If the ID was mistyped, an empty list would wrongly suggest that nobody
        // can obtain the identity.
        if let Self::Identity(id) = self
            && paths.is_empty()
            && response.privileges.is_empty()
            && view.entries_by_spiffe_id(id).next().is_none()
        {
            let item_name = format!("an entry, agent or join token for {id}");
            return Err(ApiError::NotFound { item_name });
        }
        response.truncated = paths.len() > ITEMS_MAX;
        for VisiblePath { origin, steps } in paths.into_iter().take(ITEMS_MAX) {
            let is_hidden = origin.is_none();
            response.incomplete |= is_hidden;
            let steps = std::iter::once(origin_step(origin)).chain(steps.iter().map(step));
            let path = wire::AccessPath {
                steps: steps.collect(),
            };
            // Deduplicate paths with hidden origins, because duplicates would reveal how many origins are hidden.
            if !is_hidden || !response.paths.contains(&path) {
                response.paths.push(path);
            }
        }
        Ok(response)
    }
}

fn origin_step(origin: Option<Origin<'_>>) -> wire::AccessStep {
    let (kind, id) = match origin {
        Some(Origin::Agent(id)) => ("agent", id.to_string()),
        Some(Origin::JoinToken(token)) => {
            ("join-token", join_token_leaf_subject(&token.token_sha256))
        }
        Some(Origin::TokenIssuer(id)) => ("token-issuer", id.to_string()),
        Some(Origin::ApiKey(key)) => ("api-key", key.id.to_string()),
        Some(Origin::Admitted(admission)) => admission.kind_and_id(),
        Some(Origin::FutureNode) => ("future-node", String::new()),
        Some(Origin::Unclaimed(id)) => ("unclaimed", id.to_string()),
        None => ("hidden", String::new()),
    };
    wire::AccessStep {
        kind: kind.to_owned(),
        id,
        ..wire::AccessStep::default()
    }
}

fn step(step: &Step<'_>) -> wire::AccessStep {
    let kind = match step.via {
        Via::Parent(_) => "entry",
        Via::NodeAlias(_) => "node-alias",
        Via::TokenExchange(_) => "token-exchange",
        Via::NodeAttestation => "node-attestation",
    };
    let entry = step.entry();
    let selectors = entry.into_iter().flat_map(|entry| &entry.selectors);
    wire::AccessStep {
        kind: kind.to_owned(),
        id: entry.map(|entry| entry.id.to_string()).unwrap_or_default(),
        spiffe_id: step.to.to_string(),
        selectors: selectors.map(Into::into).collect(),
    }
}

fn describe(privilege: &Privilege<'_>) -> String {
    match privilege {
        Privilege::Role(grant) => format!("role {} in {}", grant.role, grant.scope),
        Privilege::Mark(entry) if entry.admin => format!("admin entry {}", entry.id),
        Privilege::Mark(entry) => format!("downstream entry {}", entry.id),
        Privilege::Claims(entry) => format!("claims or subject of entry {}", entry.id),
        Privilege::Secret(secret) => format!("secret {}", secret.name),
        Privilege::Delegation(operator) => format!("delegation by operator {operator}"),
    }
}
