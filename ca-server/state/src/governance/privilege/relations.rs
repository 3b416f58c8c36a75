//! Adds context from the privilege model to a change: the access that an identity confers, and who can obtain that
//! identity.

use std::collections::BTreeSet;

use mintmark_governance::grant::Grant;
use mintmark_identity::clock::Timestamp;
use mintmark_identity::entry::RegistrationEntry;
use mintmark_identity::selector::Selectors;
use mintmark_identity::spiffe_id::SpiffeId;
use mintmark_proto::mintmark::audit::v1::FieldChange;
use mintmark_records::changes::{LEADS_TO, LEADS_TO_TRUNCATED, PRIVILEGES, REACHED_BY, SECRETS};
use mintmark_records::leaf::join_token_leaf_subject;
use sha2::{Digest as _, Sha256};

use super::edges::{ids_above, is_any_exchanged_agent};
use super::future_nodes::{FutureNodes, ReturningNode, node_of_pod_agent};
use super::{Admission, Gain, Holder, Privilege, Step, Target};
use crate::audit::changes::{Fields, selector_list};
use crate::core::format::FORMAT_FUTURE_NODES;
use crate::{ConnectedCluster, State};

/// Limits on each list, which bound the size of requests and audit events.
const LIST_ITEMS_MAX: usize = 200;
const LIST_BYTES_MAX: usize = 16 * 1024;
/// Maximum number of entries and privileges that `apply()` visits per command, regardless of the number of items.
const VISITS_MAX: usize = 10_000;

/// The remaining work budget for one command. Once it is exhausted, further lists are marked as truncated.
#[derive(Debug)]
pub(crate) struct Budget(usize);

impl Default for Budget {
    fn default() -> Self {
        Self(VISITS_MAX)
    }
}

impl Budget {
    pub(crate) const fn unlimited() -> Self {
        Self(usize::MAX)
    }

    /// Returns false if the visits exceed the budget.
    pub(crate) fn spend(&mut self, visits: usize) -> bool {
        let left = self.0.checked_sub(visits);
        self.0 = left.unwrap_or(0);
        left.is_some()
    }
}

/// Takes items up to the limits, and returns whether there are more.
fn take_bounded(items: impl Iterator<Item = String>) -> (Vec<String>, bool) {
    let (mut taken, mut bytes) = (Vec::new(), 0_usize);
    for item in items {
        bytes = bytes.saturating_add(item.len());
        if taken.len() == LIST_ITEMS_MAX || bytes > LIST_BYTES_MAX {
            return (taken, true);
        }
        taken.push(item);
    }
    (taken, false)
}

/// Lists the access reachable in the privilege graph, excluding the starting identity.
fn reach<'a>(
    mut gains: impl Iterator<Item = Gain<'a>>,
    own_id: &str,
    budget: &mut Budget,
) -> Vec<FieldChange> {
    reach_with_scopes(&mut gains, own_id, &[], budget)
}

/// Like `reach`, for a holder that can also obtain every identity under `scopes`, which are SPIFFE IDs.
fn reach_with_scopes(
    gains: &mut dyn Iterator<Item = Gain<'_>>,
    own_id: &str,
    scopes: &[String],
    budget: &mut Budget,
) -> Vec<FieldChange> {
    let (mut ids, mut secrets, mut privileges) =
        (BTreeSet::new(), BTreeSet::new(), BTreeSet::new());
    // The whole trust domain includes whichever paths a policy protects.
    let mut is_truncated = scopes.iter().any(|scope| scope.ends_with('/'));
    for gain in gains {
        if !budget.spend(usize::from(!gain.is_own) + gain.privileges.len()) {
            is_truncated = true;
            break;
        }
        ids.extend(gain.id.filter(|id| id.as_str() != own_id));
        for privilege in gain.privileges {
            match privilege {
                Privilege::Secret(secret) => secrets.insert(secret.name.as_str().to_owned()),
                Privilege::Role(grant) => {
                    privileges.insert(format!("role {} in {}", grant.role, grant.scope))
                }
                Privilege::Mark(entry) => {
                    let marks = [(entry.admin, "admin"), (entry.downstream, "downstream")];
                    let marks = marks.into_iter().filter(|(is_set, _)| *is_set);
                    privileges.extend(marks.map(|(_, mark)| format!("mark {mark}")));
                    true
                }
                Privilege::Claims(entry) => {
                    if !entry.jwt_claims.is_empty() {
                        privileges.insert(format!("claims {}", entry.jwt_claims.as_str()));
                    }
                    if !entry.subject.is_empty() {
                        privileges.insert(format!("subject {}", entry.subject));
                    }
                    true
                }
                Privilege::Delegation(person) => {
                    privileges.insert(format!("delegation by operator/{person}"))
                }
            };
        }
    }
    let mut ids: BTreeSet<_> = ids.iter().map(ToString::to_string).collect();
    for scope in scopes {
        let scope = scope.trim_end_matches('/');
        ids.extend([scope.to_owned(), format!("{scope}/*")]);
    }
    let mut fields = Fields::default();
    for (name, values) in [
        (LEADS_TO, ids),
        (SECRETS, secrets),
        (PRIVILEGES, privileges),
    ] {
        let (values, has_more) = take_bounded(values.into_iter());
        is_truncated |= has_more;
        fields = fields.list(name, values);
    }
    let fields = fields.flag(LEADS_TO_TRUNCATED, is_truncated);
    fields.into_context().collect()
}

impl State {
    /// Lists the access available to the workloads of an entry.
    pub(crate) fn reach_of_entry(
        &self,
        entry: &RegistrationEntry,
        budget: &mut Budget,
    ) -> Vec<FieldChange> {
        let own = Gain {
            id: None,
            is_own: true,
            privileges: self.privileges_of_entry(entry),
        };
        let gains = std::iter::once(own).chain(self.gains_of(Holder::Identity(&entry.spiffe_id)));
        reach(gains, entry.spiffe_id.as_str(), budget)
    }

    /// Lists the access available to the holder of a join token or an API key.
    pub(crate) fn reach_of_credential(&self, holder: Holder<'_>) -> Vec<FieldChange> {
        let mut budget = Budget::default();
        match holder {
            Holder::JoinToken { alias, .. } => reach(self.gains_of(holder), alias, &mut budget),
            _ => {
                let gains = self.gains_of(holder).map(|gain| Gain { id: None, ..gain });
                reach(gains, "", &mut budget)
            }
        }
    }

    /// Lists the access available to a node with this ID and these selectors once it has joined.
    pub(crate) fn reach_of_node(
        &self,
        agent: &SpiffeId,
        selectors: &Selectors,
        budget: &mut Budget,
    ) -> Vec<FieldChange> {
        let candidates = selectors.iter();
        let candidates = candidates.flat_map(|first| self.entries.aliases_by_first_selector(first));
        let aliases = candidates.filter(|alias| alias.matches(selectors));
        let node = node_of_pod_agent(agent, selectors)
            .filter(|_| self.format_version() >= FORMAT_FUTURE_NODES);
        let ids = std::iter::once(agent)
            .chain(&node)
            .chain(aliases.map(|alias| &alias.spiffe_id));
        let gains = ids.flat_map(|id| self.gains_of(Holder::Identity(id)));
        reach(gains, agent.as_str(), budget)
    }

    /// Lists the access available to a node once it has attested again.
    pub(crate) fn reach_of_returning_node(&self, node: ReturningNode<'_>) -> Vec<FieldChange> {
        if let ReturningNode::Known(agent, selectors) = node {
            return self.reach_of_node(agent, selectors, &mut Budget::default());
        }
        let mut ids = BTreeSet::new();
        for entry in self.entries.iter() {
            ids.extend(
                ids_above(entry)
                    .into_iter()
                    .filter(|id| node.may_have_id(id)),
            );
            if entry.parent_id.is_server() && node.may_match(entry) {
                ids.insert(entry.spiffe_id.clone());
            }
        }
        reach(self.gains_of_all(&ids), "", &mut Budget::default())
    }

    /// Lists the access available to the admins of a cluster with this assignment. The identities that the resources of
    /// `current` have registered are omitted, or the list of every large cluster would be truncated.
    pub(crate) fn reach_of_cluster(
        &self,
        cluster: &ConnectedCluster,
        current: Option<&ConnectedCluster>,
    ) -> Vec<FieldChange> {
        let (mut gains, mut agents) = (Vec::new(), BTreeSet::new());
        // A node that attests with one of the cluster's SVIDs is not confined.
        let is_exchanged = |agent: &SpiffeId| {
            if is_any_exchanged_agent(agent) {
                self.is_assigned(cluster, agent)
            } else {
                self.svid_candidates(agent).any(|id| cluster.allows_id(&id))
            }
        };
        for entry in self.entries.iter() {
            agents.extend(ids_above(entry).into_iter().filter(is_exchanged));
            if cluster.allows_id(&entry.spiffe_id) {
                let is_held = current.is_some_and(|one| one.check_entry(entry).is_ok());
                gains.push(Gain {
                    id: (!is_held).then(|| entry.spiffe_id.clone()),
                    is_own: true,
                    privileges: self.privileges_by(&Step::through(entry.parent_id.clone(), entry)),
                });
            }
        }
        let domain = self.trust_domain().map_or("", |domain| domain.as_str());
        let scopes = cluster.spec().identities.iter();
        let scopes: Vec<_> = scopes
            .map(|path| format!("spiffe://{domain}{path}"))
            .collect();
        let mut gains = gains.into_iter().chain(self.gains_of_all(&agents));
        reach_with_scopes(&mut gains, "", &scopes, &mut Budget::default())
    }

    fn gains_of_all<'a>(&'a self, ids: &'a BTreeSet<SpiffeId>) -> impl Iterator<Item = Gain<'a>> {
        ids.iter()
            .flat_map(|id| self.gains_of(Holder::Identity(id)))
    }

    /// Lists the access available to the holder of a minted SVID. Unlike a node with that ID, the
    /// holder does not get the ID's children.
    pub(crate) fn reach_of_svid(&self, id: &SpiffeId, budget: &mut Budget) -> Vec<FieldChange> {
        let own = self.gains_of(Holder::Identity(id)).take(1);
        let agents = self.exchanged_agents(id).into_iter();
        let attested = agents.flat_map(|agent| self.gains_of(Holder::Identity(&agent)));
        reach(own.chain(attested), id.as_str(), budget)
    }

    /// Lists the entries, credentials and future nodes through which these entries or this grant can be used. It
    /// walks the graph once, however many entries there are.
    pub(crate) fn sources_of(
        &self,
        entries: &[RegistrationEntry],
        grant: Option<&Grant>,
    ) -> Option<FieldChange> {
        let ids = privileged_ids(entries, grant);
        let targets = ids
            .iter()
            .map(Target::Identity)
            .chain(entries.iter().map(Target::Entry));
        let (steps, tokens) = self.steps_and_tokens_to(targets);

        let (mut sources, mut admissions) = (BTreeSet::new(), BTreeSet::new());
        let mut listed: BTreeSet<_> = entries.iter().map(|one| &one.id).collect();
        for step in steps {
            match step.entry() {
                Some(entry) if listed.insert(&entry.id) => sources.insert(entry_source(entry)),
                Some(_) => false,
                None => sources.insert(format!(
                    "attestation of {} with an SVID for {}",
                    step.to, step.from
                )),
            };
        }
        if self.format_version() >= FORMAT_FUTURE_NODES {
            let future = self.future_nodes(ids.clone(), entries, &mut Budget::unlimited());
            let aliases = future
                .aliases
                .values()
                .filter(|one| !listed.contains(&one.id));
            sources.extend(aliases.map(|alias| entry_source(alias)));
            admissions.extend(future.admissions.iter().map(admission_source));
        }
        for token in tokens {
            let name = join_token_leaf_subject(&token.token_sha256);
            let until = Timestamp::from_unix_millis(token.expires_at_ms);
            let alias = match token.alias_spiffe_id.as_str() {
                "" => String::new(),
                alias => format!(" for {alias}"),
            };
            sources.insert(format!(
                "unused join token {name}{alias}, valid until {until}"
            ));
        }
        for key in grant.iter().flat_map(|one| self.api_keys_with(one)) {
            // Rotating a key issues a new secret, so it must invalidate the request.
            let newest = key.secrets.iter().map(|secret| secret.created_at).max();
            let newest = newest.map(|time| format!(", last secret created at {time}"));
            sources.insert(format!("API key {}{}", key.id, newest.unwrap_or_default()));
        }
        // Each list has its own limit, so that a fleet of TPMs cannot push an entry out of sight.
        let shown = [bounded_sources(&sources), bounded_sources(&admissions)].concat();
        Fields::default()
            .list(REACHED_BY, shown)
            .into_context()
            .next()
    }

    /// Finds the future nodes through which these entries or this grant can be used.
    pub(crate) fn future_nodes_of<'a>(
        &'a self,
        entries: &'a [RegistrationEntry],
        grant: Option<&Grant>,
        budget: &mut Budget,
    ) -> FutureNodes<'a> {
        self.future_nodes(privileged_ids(entries, grant), entries, budget)
    }
}

impl FutureNodes<'_> {
    /// Lists the aliases and admissions for the site policy, each as `KIND:ID`. `command_bytes` counts the lists of
    /// the whole command, whose entries may all repeat the same fleet.
    pub(crate) fn to_field(&self, command_bytes: &mut usize) -> Option<FieldChange> {
        let mut all = BTreeSet::new();
        for selector in self.aliases.values().flat_map(|alias| &alias.selectors) {
            all.insert(format!("node-alias:{selector}"));
        }
        for (kind, id) in self.admissions.iter().map(Admission::kind_and_id) {
            all.insert(format!("{kind}:{id}"));
        }
        let (mut shown, _) = take_bounded(all.iter().cloned());
        shown.retain(|item| {
            *command_bytes = command_bytes.saturating_add(item.len());
            *command_bytes <= 2 * LIST_BYTES_MAX
        });
        if shown.len() < all.len() || self.is_truncated {
            shown.push("truncated".to_owned());
        }
        Fields::default()
            .list(REACHED_BY, shown)
            .into_context()
            .next()
    }
}

/// A role or a mark applies to a SPIFFE ID, and therefore to every entry with that ID.
fn privileged_ids(entries: &[RegistrationEntry], grant: Option<&Grant>) -> Vec<SpiffeId> {
    let holders = grant.into_iter().flat_map(Grant::holder_spiffe_ids);
    let marked = entries.iter().filter(|one| one.admin || one.downstream);
    holders
        .chain(marked.map(|one| one.spiffe_id.clone()))
        .collect()
}

fn admission_source(admission: &Admission<'_>) -> String {
    match admission {
        Admission::Tpm(tpm) => format!(
            "enrolled TPM {} named {:?}",
            hex::encode(&tpm.ek_sha256),
            tpm.name
        ),
        Admission::AllowList(item) => {
            format!("any matching node with {item}, which the servers allow to attest")
        }
        Admission::Cluster(cluster) => {
            let (spec, name) = (cluster.spec(), cluster.name());
            let scopes = spec.identities.join(" ");
            format!(
                "Kubernetes cluster {name} with agents in {}, assigned {scopes}",
                spec.namespace
            )
        }
    }
}

fn entry_source(entry: &RegistrationEntry) -> String {
    let selectors = selector_list(entry.selectors.iter().map(ToString::to_string), " ");
    let (id, parent) = (&entry.spiffe_id, &entry.parent_id);
    format!("entry {}: {id} below {parent} for {selectors}", entry.id)
}

/// Sources beyond the limits are hashed, so that a change to any of them still invalidates the request.
fn bounded_sources(sources: &BTreeSet<String>) -> Vec<String> {
    let (mut shown, is_truncated) = take_bounded(sources.iter().cloned());
    if is_truncated {
        let mut hasher = Sha256::new();
        for source in sources {
            hasher.update(Sha256::digest(source));
        }
        let (more, hash) = (sources.len() - shown.len(), hex::encode(hasher.finalize()));
        shown.push(format!("{more} more that are not shown (sha256:{hash})"));
    }
    shown
}
