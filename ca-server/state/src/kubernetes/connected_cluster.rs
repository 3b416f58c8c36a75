//! A connected Kubernetes cluster, and the limits of its assignment.
//!
//! A cluster's admin controls everything that its API server reports. The cluster name is the only value outside that
//! admin's control: the servers include it in the IDs of the cluster's agents and entries, and in the
//! `k8s_psat:cluster` selector.

use mintmark_identity::entry::{EntryId, RegistrationEntry, is_dns_name};
use mintmark_identity::scope::Scope;
use mintmark_identity::spiffe_id::SpiffeId;
use mintmark_identity::trust_domain::TrustDomain;
use mintmark_proto::mintmark::kubernetes::v1::{Cluster, StoredCluster};

use crate::core::refusals::{CommandRefusal, Decision};

/// Maximum length of each list in an assignment.
const LIST_MAX: usize = 64;
const METHOD: &str = "k8s_psat";

/// A validated record. A deleted cluster has an empty assignment.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ConnectedCluster {
    spec: Cluster,
    identities: Vec<Scope>,
    updated_at_ms: i64,
}

/// Returns the cluster of a `k8s_psat` agent.
pub fn cluster_of_agent(agent: &SpiffeId) -> Option<&str> {
    let rest = agent.path().strip_prefix("/spire/agent/k8s_psat/")?;
    Some(rest.split_once('/')?.0)
}

/// Returns the cluster whose custom resources manage an entry. These entries have IDs of the form
/// `k8s.OWNER.RESOURCE.CLUSTER`.
pub fn cluster_of_entry(id: &EntryId) -> Option<&str> {
    id.as_str().strip_prefix("k8s.")?.splitn(3, '.').nth(2)
}

/// The third part of the ID of an entry from a `ClusterStaticEntry`.
pub const STATIC_ENTRY_MARKER: &str = "static";

/// Returns the `managed_by` value for federations created from a cluster's custom resources.
pub fn federation_manager(cluster: &str) -> String {
    format!("k8s/{cluster}")
}

fn is_domain(text: &str) -> bool {
    let is_foreign = |c: char| c.is_ascii_uppercase() || "*_".contains(c);
    is_dns_name(text) && !text.contains(is_foreign)
}

fn is_label(text: &str) -> bool {
    is_domain(text) && !text.contains('.')
}

fn is_signer_name(text: &str) -> bool {
    let parts = text.split_once('/');
    parts.is_some_and(|(domain, path)| domain.contains('.') && is_domain(domain) && is_domain(path))
}

fn check(is_valid: bool, field: &str, value: &str, expected: &str) -> Decision<()> {
    if is_valid {
        return Ok(());
    }
    let value: String = value.chars().take(64).collect();
    let detail = format!("{field} {value:?} is invalid: expected {expected}");
    Err(CommandRefusal::invalid(detail))
}

fn check_label(field: &str, value: &str) -> Decision<()> {
    let expected = "1 to 63 lowercase letters, digits and hyphens";
    check(is_label(value), field, value, expected)
}

impl ConnectedCluster {
    /// Validates an assignment.
    pub fn new(spec: Cluster, updated_at_ms: i64) -> Decision<Self> {
        check_label("cluster name", &spec.name)?;
        check_label("namespace", &spec.namespace)?;
        let lists = [&spec.identities, &spec.dns_suffixes, &spec.federates_with];
        if spec.identities.is_empty() || lists.iter().any(|list| list.len() > LIST_MAX) {
            return Err(CommandRefusal::invalid(format!(
                "a cluster needs 1 to {LIST_MAX} identity paths, and can have as many DNS suffixes and federations"
            )));
        }
        let domain = "a lowercase domain without a wildcard, such as east.example.org";
        for suffix in &spec.dns_suffixes {
            check(is_domain(suffix), "DNS suffix", suffix, domain)?;
        }
        for name in &spec.federates_with {
            let is_valid = TrustDomain::parse(name).is_ok();
            check(
                is_valid,
                "trust domain",
                name,
                "a name such as partner.example",
            )?;
        }
        for (field, value) in [
            ("class name", &spec.class_name),
            ("cluster domain", &spec.cluster_domain),
        ] {
            let expected = "lowercase letters, digits, hyphens and dots";
            check(value.is_empty() || is_domain(value), field, value, expected)?;
        }
        let signer = &spec.signer_name;
        let is_valid = signer.is_empty() || is_signer_name(signer);
        let expected = "a domain with a dot and a path, such as example.org/spiffe";
        check(is_valid, "signer name", signer, expected)?;
        let identities = spec.identities.iter().map(|path| {
            Scope::parse(path).map_err(|error| {
                CommandRefusal::invalid(format!("an identity path is invalid: {error}"))
            })
        });
        Ok(Self {
            identities: identities.collect::<Decision<_>>()?,
            spec,
            updated_at_ms,
        })
    }

    /// Returns the tombstone record for a deleted cluster.
    pub(crate) fn deleted(name: &str, updated_at_ms: i64) -> Decision<Self> {
        check_label("cluster name", name)?;
        Ok(Self {
            spec: Cluster {
                name: name.to_owned(),
                ..Cluster::default()
            },
            identities: Vec::new(),
            updated_at_ms,
        })
    }

    pub(crate) fn decode(stored: &StoredCluster) -> Option<Self> {
        let spec = stored.cluster.clone()?;
        if stored.deleted {
            Self::deleted(&spec.name, stored.updated_at_ms).ok()
        } else {
            Self::new(spec, stored.updated_at_ms).ok()
        }
    }

    pub(crate) fn encode(&self) -> StoredCluster {
        StoredCluster {
            cluster: Some(self.spec.clone()),
            updated_at_ms: self.updated_at_ms,
            deleted: self.is_deleted(),
        }
    }

    /// Returns the cluster's name.
    pub fn name(&self) -> &str {
        &self.spec.name
    }

    /// Returns the cluster's connection settings and assignment.
    pub fn spec(&self) -> &Cluster {
        &self.spec
    }

    /// Returns the time of the last change.
    pub fn updated_at_ms(&self) -> i64 {
        self.updated_at_ms
    }

    /// Returns true if the cluster has been deleted.
    pub fn is_deleted(&self) -> bool {
        self.identities.is_empty()
    }

    /// Returns true if every identity under `path` is assigned to the cluster.
    pub fn allows_identities(&self, path: &str) -> bool {
        let scope = Scope::parse(path);
        scope.is_ok_and(|scope| self.identities.iter().any(|own| own.contains_scope(&scope)))
    }

    /// Returns true if the DNS name has a suffix that is assigned to the cluster.
    pub fn allows_dns_name(&self, name: &str) -> bool {
        let name = name.to_ascii_lowercase();
        let suffixes = self.spec.dns_suffixes.iter();
        let mut prefixes = suffixes.filter_map(|suffix| name.strip_suffix(suffix.as_str()));
        prefixes.any(|prefix| prefix.is_empty() || prefix.ends_with('.'))
    }

    /// Returns true if the assignment includes any identity under `prefix`, which ends with a slash.
    pub(crate) fn allows_any_under(&self, prefix: &str) -> bool {
        self.spec.identities.iter().any(|scope| {
            let scope = format!("{}/", scope.trim_end_matches('/'));
            scope.starts_with(prefix) || prefix.starts_with(&scope)
        })
    }

    /// Returns true if both records trust the same agents and resources, and differ at most in their assignments.
    pub(crate) fn has_connection_of(&self, other: &Self) -> bool {
        let connection = |one: &Self| Cluster {
            identities: Vec::new(),
            dns_suffixes: Vec::new(),
            federates_with: Vec::new(),
            ..one.spec.clone()
        };
        connection(self) == connection(other)
    }

    /// Returns true if this record allows nothing that `old` does not.
    pub(crate) fn is_within(&self, old: &Self) -> bool {
        let spec = &self.spec;
        self.has_connection_of(old)
            && spec.identities.iter().all(|one| old.allows_identities(one))
            && spec.dns_suffixes.iter().all(|one| old.allows_dns_name(one))
            && spec
                .federates_with
                .iter()
                .all(|one| old.check_federation(one).is_ok())
    }

    /// Returns true if the identity is assigned to the cluster.
    ///
    /// The scope `/` contains the IDs of all agents and of the servers, which are never assigned.
    pub fn allows_id(&self, id: &SpiffeId) -> bool {
        !id.is_reserved() && self.identities.iter().any(|scope| scope.contains_id(id))
    }

    pub(crate) fn check_not_deleted(&self) -> Decision<()> {
        if self.is_deleted() {
            Err(CommandRefusal::cluster_deleted(self.name()))
        } else {
            Ok(())
        }
    }

    pub(crate) fn check_identity(&self, id: &SpiffeId) -> Decision<()> {
        self.check_not_deleted()?;
        if self.allows_id(id) {
            Ok(())
        } else {
            Err(CommandRefusal::identity_not_assigned(id, self.name()))
        }
    }

    pub(crate) fn check_owns_entry(&self, id: &EntryId) -> Decision<()> {
        if cluster_of_entry(id) == Some(self.name()) {
            Ok(())
        } else {
            Err(CommandRefusal::entry_not_of_cluster(id, self.name()))
        }
    }

    /// Checks that this cluster's custom resources are allowed to define this entry.
    pub fn check_entry(&self, entry: &RegistrationEntry) -> Decision<()> {
        let (name, parent) = (self.name(), &entry.parent_id);
        self.check_owns_entry(&entry.id)?;
        self.check_identity(&entry.spiffe_id)?;
        if entry.admin || entry.downstream {
            return Err(CommandRefusal::cluster_gets_no_role(&entry.spiffe_id, name));
        }
        let is_own_parent = if parent.is_server() {
            let own = format!("{METHOD}:cluster:{name}");
            entry.selectors.iter().any(|one| one.to_string() == own)
        } else {
            cluster_of_agent(parent) == Some(name) || self.allows_id(parent)
        };
        if !is_own_parent {
            return Err(CommandRefusal::parent_not_of_cluster(parent, name));
        }
        let mut dns_names = entry.dns_names.iter();
        match dns_names.find(|one| !self.allows_dns_name(one)) {
            Some(dns_name) => Err(CommandRefusal::dns_name_not_assigned(dns_name, name)),
            None => Ok(()),
        }
    }

    /// Allows a new entry only if the cluster's entry count is below the remaining capacity, so that one cluster cannot
    /// crowd out the others.
    pub(crate) fn check_has_room(&self, own_entries: usize, free_entries: usize) -> Decision<()> {
        if own_entries < free_entries {
            Ok(())
        } else {
            Err(CommandRefusal::cluster_has_too_many_entries(self.name()))
        }
    }

    /// Checks that a custom resource of this cluster may federate with this trust domain.
    pub fn check_federation(&self, domain: &str) -> Decision<()> {
        if self.spec.federates_with.iter().any(|one| one == domain) {
            Ok(())
        } else {
            Err(CommandRefusal::federation_not_assigned(domain, self.name()))
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests")]

    use super::*;

    #[test]
    fn one_cluster_leaves_half_of_the_capacity_to_the_others() {
        let cluster = ConnectedCluster::deleted("east", 0).unwrap();
        let fits = |own: &usize| cluster.check_has_room(*own, 100 - own).is_ok();
        assert_eq!((0..=100).take_while(fits).count(), 50);
    }
}
