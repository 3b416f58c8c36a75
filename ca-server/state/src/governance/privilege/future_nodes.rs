//! The nodes that can obtain an identity by attesting later, without any further command.
//!
//! The results do not depend on which nodes are attested, because one operator can evict a node to hide it.

use std::collections::{BTreeMap, BTreeSet};

use mintmark_identity::entry::{EntryId, RegistrationEntry};
use mintmark_identity::selector::{AGENT_ID_SELECTOR, Selector, Selectors};
use mintmark_identity::spiffe_id::SpiffeId;
use mintmark_proto::mintmark::node::v1::TpmEnrolment;

use super::edges::{ids_above, is_any_exchanged_agent};
use super::relations::Budget;
use crate::{ConnectedCluster, State};

const KUBERNETES_METHOD: &str = "k8s_psat";
const CLUSTER_SELECTOR: &str = "k8s_psat:cluster:";
/// Stands for the role in an `aws_iam` agent's ID, which omits the role's path. No node has such a selector.
const ROLE_NAME: &str = "role_name";

/// A standing permission for nodes to attest.
#[derive(Debug, Clone, Copy, PartialEq)]
pub enum Admission<'a> {
    /// The machine with this TPM.
    Tpm(&'a TpmEnrolment),
    /// An account, project, role or cluster in a server's configuration, given as the selector of its nodes.
    AllowList(&'a str),
    /// The nodes and custom resources of a connected cluster.
    Cluster(&'a ConnectedCluster),
}

impl Admission<'_> {
    /// Returns the kind and the ID by which policies and `mintmark explain` refer to the admission.
    #[must_use]
    pub fn kind_and_id(&self) -> (&'static str, String) {
        match self {
            Self::Tpm(tpm) => ("tpm", hex::encode(&tpm.ek_sha256)),
            Self::AllowList(item) => ("allow-list", (*item).to_owned()),
            Self::Cluster(cluster) => ("kubernetes-cluster", cluster.name().to_owned()),
        }
    }
}

/// The ways in which a node can become an ancestor of some identities and entries.
#[derive(Default)]
pub(crate) struct FutureNodes<'a> {
    ancestors: BTreeSet<SpiffeId>,
    pub(super) aliases: BTreeMap<&'a EntryId, &'a RegistrationEntry>,
    /// May contain duplicates.
    pub(super) admissions: Vec<Admission<'a>>,
    pub(super) is_truncated: bool,
}

impl FutureNodes<'_> {
    /// Returns true if the node can be among them.
    pub(crate) fn include(&self, node: ReturningNode<'_>) -> bool {
        self.ancestors.iter().any(|id| node.may_have_id(id))
            || self.aliases.values().any(|alias| node.may_match(alias))
    }
}

pub(crate) fn node_uid(selector: &Selector) -> Option<&str> {
    let uid = selector.value().strip_prefix("agent_node_uid:");
    uid.filter(|_| selector.kind() == KUBERNETES_METHOD)
}

/// Returns the ID of a `use_pod_uid` agent's node. The agent's ban also withholds the entries under that ID from pods.
pub(super) fn node_of_pod_agent(agent: &SpiffeId, selectors: &Selectors) -> Option<SpiffeId> {
    let name = agent.path().strip_prefix("/spire/agent/k8s_psat/")?;
    let (cluster, _) = name.split_once("/pod/")?;
    let node = selectors.iter().find_map(node_uid)?;
    SpiffeId::agent_id(
        agent.trust_domain(),
        KUBERNETES_METHOD,
        &format!("{cluster}/{node}"),
    )
    .ok()
}

/// A node that a command allows to attest again.
#[derive(Clone, Copy)]
pub(crate) enum ReturningNode<'a> {
    Known(&'a SpiffeId, &'a Selectors),
    /// Only the attestation method is known, because the agent's record was evicted or lost.
    OfMethod(&'a str),
}

impl ReturningNode<'_> {
    pub(super) fn may_have_id(self, id: &SpiffeId) -> bool {
        match self {
            Self::Known(agent, selectors) => {
                agent == id || node_of_pod_agent(agent, selectors).as_ref() == Some(id)
            }
            Self::OfMethod(own) => method_and_name(id).is_some_and(|(method, _)| method == own),
        }
    }

    pub(super) fn may_match(self, alias: &RegistrationEntry) -> bool {
        match self {
            Self::Known(_, selectors) => alias.matches(selectors),
            Self::OfMethod(method) => method_of(&alias.selectors) == Some(method),
        }
    }
}

fn method_and_name(agent: &SpiffeId) -> Option<(&str, &str)> {
    agent.path().strip_prefix("/spire/agent/")?.split_once('/')
}

/// Returns the attestation method that can produce all of these selectors.
fn method_of(selectors: &Selectors) -> Option<&str> {
    let kind = selectors.first()?.kind();
    let is_uniform = selectors.iter().all(|one| one.kind() == kind);
    (is_uniform && kind != AGENT_ID_SELECTOR).then_some(kind)
}

/// Returns true if a node of this account or cluster can have all of `selectors`. The owner of an account controls its
/// tags, names and labels, so only a selector for another account rules the node out.
fn can_have(account: Admission<'_>, method: &str, selectors: &Selectors) -> bool {
    let selector = match account {
        Admission::AllowList(item) => {
            let value = item.split_once(':').filter(|(kind, _)| *kind == method);
            value.and_then(|(_, value)| value.split_once(':'))
        }
        Admission::Cluster(one) => (method == KUBERNETES_METHOD).then(|| ("cluster", one.name())),
        Admission::Tpm(_) => None,
    };
    let Some((key, own)) = selector else {
        return false;
    };
    selectors
        .iter()
        .all(|one| match one.value().split_once(':') {
            Some((name, value)) if name == key => value.eq_ignore_ascii_case(own),
            Some(("account_id", account)) if key == "iamrole" => own.contains(account),
            Some((ROLE_NAME, role)) if key == "iamrole" => own.rsplit('/').next() == Some(role),
            _ => true,
        })
}

impl State {
    /// Returns the admissions whose nodes can have all of these selectors.
    #[must_use]
    pub fn admissions_with(&self, selectors: &Selectors) -> Vec<Admission<'_>> {
        self.take_admissions(method_of(selectors), selectors, &mut self.accounts())
    }

    /// Returns the admissions whose nodes can attest with this agent ID.
    #[must_use]
    pub fn admissions_as(&self, agent: &SpiffeId) -> Vec<Admission<'_>> {
        self.take_admissions_as(agent, &mut self.accounts())
    }

    fn take_admissions_as<'a>(
        &'a self,
        agent: &SpiffeId,
        accounts: &mut Vec<Admission<'a>>,
    ) -> Vec<Admission<'a>> {
        let Some((method, name)) = method_and_name(agent).filter(|_| !self.nodes.has_ban_on(agent))
        else {
            return Vec::new();
        };
        let keys: &[&str] = match method {
            KUBERNETES_METHOD => &["cluster"],
            "tpm" => &["pub_hash"],
            "aws_iam" => &["account_id", ROLE_NAME],
            // The path of a cloud VM comes from a template, so it need not identify an account.
            _ => &[],
        };
        let mut implied = Selectors::new();
        for (key, value) in keys.iter().zip(name.split('/')) {
            implied.extend(Selector::new(method, format!("{key}:{value}")).ok());
        }
        self.take_admissions(Some(method), &implied, accounts)
    }

    /// Removes the results from `accounts`, so that a walk over thousands of nodes finds each account only once.
    fn take_admissions<'a>(
        &'a self,
        method: Option<&str>,
        selectors: &Selectors,
        accounts: &mut Vec<Admission<'a>>,
    ) -> Vec<Admission<'a>> {
        match method {
            Some("tpm") => {
                let tpms = self.tpm_enrolments.matching(selectors).into_iter();
                tpms.map(Admission::Tpm).collect()
            }
            Some(method) => accounts
                .extract_if(.., |one| can_have(*one, method, selectors))
                .collect(),
            None => Vec::new(),
        }
    }

    /// Returns all admissions except TPMs.
    fn accounts(&self) -> Vec<Admission<'_>> {
        let mut found = Vec::new();
        for item in self.allow_list() {
            // A cluster's record takes precedence over the configuration file.
            let cluster = item.strip_prefix(CLUSTER_SELECTOR);
            if cluster.is_none_or(|name| self.connected_cluster(name).is_none()) {
                found.push(Admission::AllowList(item));
            }
        }
        let clusters = self.connected_clusters().filter(|one| !one.is_deleted());
        found.extend(clusters.map(Admission::Cluster));
        found
    }

    /// Returns the clusters whose custom resources can create an entry that gives them this ID.
    #[must_use]
    pub fn clusters_that_can_register(&self, id: &SpiffeId) -> Vec<Admission<'_>> {
        let mut clusters = self.clusters_assigned(id);
        if !clusters.is_empty() && (self.leads_to_role(id) || self.leads_to_claims(id)) {
            clusters.clear();
        }
        clusters
    }

    fn clusters_assigned(&self, id: &SpiffeId) -> Vec<Admission<'_>> {
        let clusters = self.connected_clusters();
        let assigned = clusters.filter(|cluster| self.is_assigned(cluster, id));
        assigned.map(Admission::Cluster).collect()
    }

    /// The placeholder for exchanged agents is assigned to every cluster that can have an exchangeable SVID.
    pub(super) fn is_assigned(&self, cluster: &ConnectedCluster, id: &SpiffeId) -> bool {
        if is_any_exchanged_agent(id) {
            self.svid_prefixes
                .iter()
                .any(|one| cluster.allows_any_under(one))
        } else {
            cluster.allows_id(id)
        }
    }

    /// Finds the future nodes that can obtain any of these identities or entries. The entries need not be stored yet.
    pub(super) fn future_nodes<'a>(
        &'a self,
        mut ids: Vec<SpiffeId>,
        entries: &'a [RegistrationEntry],
        budget: &mut Budget,
    ) -> FutureNodes<'a> {
        let mut found = FutureNodes::default();
        // Whichever aliases a cluster's nodes match, they need one of these SVIDs to be in their assignment.
        let mut svids = ids.clone();
        svids.extend(entries.iter().map(|one| one.spiffe_id.clone()));
        // A parent need not be assigned to a cluster to give it the children that are.
        let is_parent = entries.iter().any(|one| {
            one.parent_id.is_server() || self.entries.with_parent(&one.spiffe_id).next().is_some()
        });
        let mut accounts = self.accounts();
        accounts.retain(|one| is_parent || !matches!(one, Admission::Cluster(_)));
        let mut entries: Vec<_> = entries.iter().collect();
        found.is_truncated = !budget.spend(1);
        while !found.is_truncated {
            let known = found.admissions.len();
            if let Some(entry) = entries.pop() {
                ids.extend(ids_above(entry));
                if entry.parent_id.is_server() {
                    found.aliases.entry(&entry.id).or_insert(entry);
                    let method = method_of(&entry.selectors);
                    let matching = self.take_admissions(method, &entry.selectors, &mut accounts);
                    found.admissions.extend(matching);
                }
            } else if let Some(id) = ids.pop() {
                if found.ancestors.insert(id.clone()) {
                    entries.extend(self.entries.with_spiffe_id(&id));
                    found
                        .admissions
                        .extend(self.take_admissions_as(&id, &mut accounts));
                    for svid in self.svid_candidates(&id) {
                        ids.push(svid.clone());
                        svids.push(svid);
                    }
                    svids.extend(Some(id).filter(is_any_exchanged_agent));
                }
            } else {
                break;
            }
            found.is_truncated = !budget.spend(1 + found.admissions.len() - known);
        }
        for svid in &svids {
            found.admissions.extend(self.clusters_assigned(svid));
        }
        found
    }
}
