//! Lists the paths through which an identity or a secret can be obtained. Each path starts at the credential that it
//! requires.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use mintmark_governance::api_key::ApiKey;
use mintmark_identity::entry::RegistrationEntry;
use mintmark_identity::spiffe_id::SpiffeId;
use mintmark_identity::x509pop;
use mintmark_proto::mintmark::state::v1::JoinToken;
use mintmark_state::{Admission, State, Step, Target, Via, cluster_of_entry};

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
    /// A node that may attest later, or the resources of a cluster.
    Admitted(Admission<'a>),
    /// Any node that attests with the selectors of the node alias in the first step.
    FutureNode,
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

/// Returns up to `limit` paths to the target, shortest first. There is one path for each outgoing edge of an origin,
/// and one for each connected cluster.
#[must_use]
pub fn paths_to<'a>(state: &'a State, target: Target<'a>, limit: usize) -> Vec<AccessPath<'a>> {
    let mut search = Search {
        state,
        limit,
        tokens: BTreeMap::new(),
        seen: BTreeSet::new(),
        unexpanded: VecDeque::new(),
        paths: Vec::new(),
    };
    for token in state.unused_join_tokens_by_expiry() {
        for id in state.ids_of_token(token) {
            search.tokens.entry(id).or_default().push(token);
        }
    }
    match target {
        Target::Identity(id) => search.visit(id, Vec::new()),
        Target::Entry(entry) => search.expand_entry(entry, &[]),
        Target::Secret(secret) => {
            for entry in secret.entry_ids.iter().filter_map(|id| state.entry(id)) {
                search.expand_entry(entry, &[]);
            }
        }
    }
    while let Some((id, onward)) = search.unexpanded.pop_front() {
        for entry in state.entries_by_spiffe_id(&id) {
            search.expand_entry(entry, &onward);
        }
        // No entry has an agent's ID, so these are attestations with an SVID.
        if id.is_agent() {
            for step in state.steps_into(id.clone()) {
                search.follow(step, &onward);
            }
        }
    }
    search.paths
}

/// A breadth-first search from the target to the credentials.
struct Search<'a> {
    state: &'a State,
    limit: usize,
    tokens: BTreeMap<SpiffeId, Vec<&'a JoinToken>>,
    /// An identity is expanded once for each confinement, because a cluster may be denied only its shortest path.
    seen: BTreeSet<String>,
    /// Identities, each with its path to the target.
    unexpanded: VecDeque<(SpiffeId, Vec<Step<'a>>)>,
    paths: Vec<AccessPath<'a>>,
}

impl<'a> Search<'a> {
    fn is_full(&self) -> bool {
        self.paths.len() >= self.limit
    }

    fn expand_entry(&mut self, entry: &'a RegistrationEntry, onward: &[Step<'a>]) {
        let (state, mut has_agent) = (self.state, false);
        for step in state.steps_into_entry(entry) {
            if self.is_full() {
                return;
            }
            has_agent = true;
            self.follow(step, onward);
        }
        if self.is_full() || !entry.parent_id.is_server() {
            return;
        }
        let step = Step {
            from: entry.parent_id.clone(),
            to: entry.spiffe_id.clone(),
            via: Via::NodeAlias(entry),
        };
        let steps = [&[step], onward].concat();
        let admissions = state.admissions_with(&entry.selectors);
        // The state does not know which certificates a CA has issued.
        let is_by_certificate = entry
            .selectors
            .iter()
            .all(|one| one.kind() == x509pop::METHOD);
        if is_by_certificate || !has_agent && admissions.is_empty() {
            self.add(Origin::FutureNode, &steps);
        }
        for admission in admissions {
            self.add(Origin::Admitted(admission), &steps);
        }
    }

    fn follow(&mut self, step: Step<'a>, onward: &[Step<'a>]) {
        let from = step.from.clone();
        self.visit(&from, [&[step], onward].concat());
    }

    /// Adds the origins that have or can get this ID, and queues it.
    fn visit(&mut self, id: &SpiffeId, steps: Vec<Step<'a>>) {
        let state = self.state;
        if self.is_full() {
            return;
        }
        let mut origins = Vec::from_iter(origin_with_id(state, id));
        let is_attested = !origins.is_empty();
        let tokens = self.tokens.get(id).into_iter().flatten();
        origins.extend(tokens.map(|token| Origin::JoinToken(token)));
        let mut admissions = state.admissions_as(id);
        // Whoever can assume a role chooses the session's name, and can therefore replace an attested agent.
        let is_taken = is_attested && !id.path().starts_with("/spire/agent/aws_iam/");
        admissions.retain(|one| !is_taken || matches!(one, Admission::Cluster(_)));
        let is_unclaimed = steps.first().is_some_and(|step| state.is_unclaimed(step));
        if origins.is_empty() && admissions.is_empty() && is_unclaimed {
            origins.push(Origin::Unclaimed(id.clone()));
        }
        admissions.extend(state.clusters_that_can_register(id));
        origins.extend(admissions.into_iter().map(Origin::Admitted));
        for origin in origins {
            self.add(origin, &steps);
        }
        if self.seen.insert(self.confined_name(id, &steps)) {
            self.unexpanded.push_back((id.clone(), steps));
        }
    }

    /// Returns a key that is equal for two paths from `id` if the same nodes may use them.
    fn confined_name(&self, id: &SpiffeId, steps: &[Step<'a>]) -> String {
        let mut key = id.to_string();
        let entry = first_svid(steps);
        for cluster in self.state.connected_clusters() {
            let own = entry.filter(|one| cluster_of_entry(&one.id) == Some(cluster.name()));
            key.push_str(match (entry, own) {
                (None, _) => " ",
                (_, Some(own)) if cluster.check_entry(own).is_ok() => " own",
                (_, Some(_)) => " invalid",
                (Some(one), _)
                    if cluster_of_entry(&one.id).is_none() && cluster.allows_id(&one.spiffe_id) =>
                {
                    " +"
                }
                _ => " -",
            });
        }
        key
    }

    fn add(&mut self, origin: Origin<'a>, steps: &[Step<'a>]) {
        if !self.is_full() && !self.is_redundant(&origin) && self.may_use(&origin, steps) {
            let steps = steps.to_vec();
            self.paths.push(AccessPath { origin, steps });
        }
    }

    fn is_redundant(&self, origin: &Origin<'a>) -> bool {
        match origin {
            Origin::Admitted(Admission::Cluster(_)) => {
                self.paths.iter().any(|path| path.origin == *origin)
            }
            // A TPM that has attested is either listed as an agent, or banned.
            Origin::Admitted(Admission::Tpm(tpm)) => {
                let agent = self.state.tpm_agent_id(&tpm.ek_sha256);
                agent.is_some_and(|agent| self.state.agent_record(&agent).is_some())
            }
            _ => false,
        }
    }

    /// Returns false if a cluster's assignment denies the path to the origin's node.
    fn may_use(&self, origin: &Origin<'a>, steps: &[Step<'a>]) -> bool {
        let Some(entry) = first_svid(steps) else {
            return true;
        };
        let domain = entry.spiffe_id.trust_domain();
        let is_exchanged = |step: &Step<'_>| step.from.path() == "/spire/agent/x509pop";
        let agent = match origin {
            Origin::Agent(agent) => Ok(agent.clone()),
            // The cluster attests another node with its SVID, and that node is not confined.
            Origin::Admitted(Admission::Cluster(cluster))
                if !steps.first().is_some_and(is_exchanged) =>
            {
                SpiffeId::agent_id(domain, "k8s_psat", &format!("{}/any", cluster.name()))
            }
            Origin::Admitted(_) | Origin::JoinToken(_) => SpiffeId::agent_id(domain, "any", "any"),
            _ => return true,
        };
        agent
            .ok()
            .is_none_or(|agent| self.state.assignments_allow(&agent, entry))
    }
}

/// Returns the first entry on a path whose SVID or secret the origin's node must receive. The entries before it are only
/// its ancestors, to which no assignment applies.
fn first_svid<'a>(steps: &[Step<'a>]) -> Option<&'a RegistrationEntry> {
    steps.iter().map_while(Step::entry).last()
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
