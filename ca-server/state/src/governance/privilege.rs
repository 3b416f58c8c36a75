//! The privilege model: what the holder of an identity can obtain, and who can obtain an identity or a secret.
//!
//! All guards query this module, so that approvals, scopes, policies, brokers and Kubernetes resources are checked
//! consistently. The results are an over-approximation that ignores expiry, the depth limit and workload selectors.
//! This is because anyone who controls a node also controls its workloads, and because an expired entry or an overdue
//! grant can be extended. The results depend only on replicated state, so `apply()` may use them.
//!
//! `edges` defines the graph, `walk` traverses it, `paths` implements the inverse query, and `guards` makes decisions
//! based on the results. `future_nodes` adds the nodes that have not attested yet. `before_format_7`
//! preserves the behaviour of older formats.

mod before_format_7;
mod edges;
pub(crate) mod future_nodes;
mod guards;
mod paths;
pub(crate) mod relations;
pub(crate) mod sources;
mod svid_prefixes;
mod walk;

use std::collections::BTreeSet;
use std::iter;

use mintmark_governance::grant::{Grant, spiffe_id_selector};
use mintmark_governance::operator::OperatorId;
use mintmark_governance::workload_secret::WorkloadSecret;
use mintmark_identity::entry::RegistrationEntry;
use mintmark_identity::selector::Selectors;
use mintmark_identity::spiffe_id::SpiffeId;
use mintmark_records::join_token::name_of_token;

pub use self::edges::{Step, Via};
pub use self::future_nodes::Admission;
pub(crate) use self::guards::Assigner;
pub use self::paths::Target;
pub use self::svid_prefixes::DEFAULT_SVID_PREFIX;
pub(crate) use self::svid_prefixes::SvidPrefixes;
use self::walk::Walk;
use crate::State;
use crate::governance::api_keys::api_key_sign_in_selectors;
use crate::governance::operators::operator_selectors;

/// A credential whose reach the model computes.
#[derive(Debug, Clone, Copy)]
pub enum Holder<'a> {
    /// A workload with an SVID for this ID, or a node that has this ID as its agent ID or as an alias.
    Identity(&'a SpiffeId),
    /// A join token, which need not exist yet.
    JoinToken {
        /// The alias that the token assigns to its node, or an empty string if there is none.
        alias: &'a str,
        /// The token's hash, or empty if the server has not generated the token yet.
        sha256: &'a [u8],
    },
    /// A secret for an API key. The key does not have to exist yet.
    ApiKey(&'a OperatorId),
}

/// Access that an identity or an entry grants in addition to an SVID.
#[derive(Debug, Clone, Copy, PartialEq)]
pub enum Privilege<'a> {
    /// The identity holds this grant.
    Role(&'a Grant),
    /// The identity has an entry marked `admin` or `downstream`.
    Mark(&'a RegistrationEntry),
    /// The entry's workloads can read this secret.
    Secret(&'a WorkloadSecret),
    /// Tokens issued on this user's behalf.
    Delegation(&'a OperatorId),
    /// The entry's SVIDs have fixed JWT claims or an X.509 subject.
    Claims(&'a RegistrationEntry),
}

impl Privilege<'_> {
    /// Returns true for privileges that grant control over all or part of the trust domain.
    #[must_use]
    pub const fn is_role_or_mark(&self) -> bool {
        matches!(self, Self::Role(_) | Self::Mark(_))
    }
}

/// Access that a holder has initially, or obtains through one step.
pub(crate) struct Gain<'a> {
    /// `None` if the step leads to no particular identity.
    pub(crate) id: Option<SpiffeId>,
    pub(crate) is_own: bool,
    pub(crate) privileges: Vec<Privilege<'a>>,
}

/// The part of the graph to which a privilege is attached.
enum Attachment<'a> {
    /// Roles and the `admin` and `downstream` flags apply to every SVID with this ID, regardless of which entry it was
    /// issued for.
    Identity(SpiffeId),
    /// Secrets, delegations and claims apply to the workloads of one entry.
    Entry(&'a RegistrationEntry),
}

impl State {
    /// Lazily iterates over the identities that the holder can obtain, starting with its own and continuing in order of
    /// distance.
    #[cfg(feature = "testing")]
    pub fn identities_of<'a>(
        &'a self,
        holder: Holder<'_>,
    ) -> impl Iterator<Item = SpiffeId> + use<'a> {
        let own = self.own_ids(holder);
        let below = Walk::down(self, &own).map(|step| step.to);
        let mut seen = BTreeSet::new();
        let all = own.into_iter().chain(below);
        all.filter(move |id| !edges::is_any_exchanged_agent(id) && seen.insert(id.clone()))
    }

    /// Lazily iterates over the privileges that the holder can obtain. A privilege is yielded once for each path that
    /// reaches it.
    pub fn privileges_of<'a>(
        &'a self,
        holder: Holder<'_>,
    ) -> impl Iterator<Item = Privilege<'a>> + use<'a> {
        let steps = Walk::down(self, &self.own_ids(holder));
        let below = steps.flat_map(|step| self.privileges_by(&step));
        self.own_privileges(holder).into_iter().chain(below)
    }

    /// Lazily iterates over the holder's own IDs and then over every step, so that the caller can limit the amount of
    /// work.
    pub(super) fn gains_of<'a>(
        &'a self,
        holder: Holder<'_>,
    ) -> impl Iterator<Item = Gain<'a>> + use<'a> {
        let named = |id: SpiffeId| Some(id).filter(|id| !edges::is_any_exchanged_agent(id));
        let ids = self.own_ids(holder);
        let steps = Walk::down(self, &ids).map(move |step| Gain {
            privileges: self.privileges_by(&step),
            is_own: false,
            id: named(step.to),
        });
        let mut privileges = self.own_privileges(holder);
        let own = ids.into_iter().map(move |id| Gain {
            id: named(id),
            is_own: true,
            privileges: std::mem::take(&mut privileges),
        });
        own.chain(steps)
    }

    /// Returns one of the requested privileges that the holder can obtain, if any.
    ///
    /// A node alias can have 100,000 entries under it, and a cluster can have 10,000 grants. The search is therefore
    /// bidirectional: it alternates between walking down from the holder and up from the privileges, and stops when
    /// either side is exhausted.
    pub fn find_privilege(
        &self,
        holder: Holder<'_>,
        is_wanted: impl Fn(&Privilege<'_>) -> bool,
    ) -> Option<Privilege<'_>> {
        let mut own_privileges = self.own_privileges(holder).into_iter();
        if let Some(found) = own_privileges.find(|one| is_wanted(one)) {
            return Some(found);
        }
        let own = self.own_ids(holder);
        let down = Walk::down(self, &own).map(|step| {
            let mut privileges = self.privileges_by(&step).into_iter();
            privileges.find(|one| is_wanted(one))
        });
        let mut up = self.search_up(own, &is_wanted);
        for found in down {
            if found.is_some() {
                return found;
            }
            if let Some(found) = up.next()? {
                return Some(found);
            }
        }
        None
    }

    /// Walks up from each requested privilege in turn, yielding one item per unit of work. The item contains the
    /// privilege if the walk has reached an ID in `own`.
    fn search_up<'a>(
        &'a self,
        mut own: Vec<SpiffeId>,
        is_wanted: impl Fn(&Privilege<'_>) -> bool,
    ) -> impl Iterator<Item = Option<Privilege<'a>>> {
        // An upward walk finds only exchangeable IDs that have an entry, and the holder's ID may not have an entry yet.
        let exchanged = own.iter().flat_map(|id| self.exchanged_agents(id));
        let exchanged: Vec<_> = exchanged.collect();
        own.extend(exchanged);
        let mut privileges = self.all_privileges();
        let (mut walk, mut current) = (Walk::up(self), None);
        iter::from_fn(move || {
            if let Some(step) = walk.next() {
                return Some(current.filter(|_| own.contains(&step.from)));
            }
            let (privilege, attachment) = privileges.next()?;
            if let Some(attachment) = attachment.filter(|_| is_wanted(&privilege)) {
                current = Some(privilege);
                match attachment {
                    Attachment::Identity(id) => walk.visit(id),
                    Attachment::Entry(entry) => walk.visit_entry(entry),
                }
            }
            Some(None)
        })
    }

    /// Returns the workload IDs and node names that have a role or an `admin` or `downstream` entry, either directly or
    /// through another identity.
    #[must_use]
    pub fn ids_leading_to_roles(&self) -> BTreeSet<SpiffeId> {
        let mut walk = Walk::up(self);
        for (_, attachment) in self.roles_and_marks() {
            if let Some(Attachment::Identity(id)) = attachment {
                walk.visit(id);
            }
        }
        let mut ids = walk.finish();
        ids.retain(|id| !id.is_reserved());
        ids
    }

    /// Returns the IDs that the holder has directly, rather than through an entry.
    fn own_ids(&self, holder: Holder<'_>) -> Vec<SpiffeId> {
        match holder {
            Holder::Identity(id) => vec![id.clone()],
            Holder::JoinToken { alias, sha256 } => {
                let hash = <[u8; 32]>::try_from(sha256).ok();
                let agents = hash.iter().flat_map(|hash| self.agent_ids_of_token(hash));
                let alias = SpiffeId::parse(alias).ok();
                alias.into_iter().chain(agents).collect()
            }
            Holder::ApiKey(key) => {
                let domain = self.trust_domain().into_iter();
                domain
                    .map(|domain| SpiffeId::operator_id(domain, key))
                    .collect()
            }
        }
    }

    /// Returns the placeholder ID of this token's agent, and its real ID if it has joined.
    fn agent_ids_of_token(&self, hash: &[u8; 32]) -> Vec<SpiffeId> {
        let domain = self.trust_domain();
        let pending = domain.and_then(|domain| name_of_token(domain, hash));
        let joined = self.nodes.find_by_join_token(hash).cloned();
        pending.into_iter().chain(joined).collect()
    }

    fn own_privileges(&self, holder: Holder<'_>) -> Vec<Privilege<'_>> {
        let mut privileges = Vec::new();
        for id in self.own_ids(holder) {
            let is_key = |key: &OperatorId| {
                matches!(holder, Holder::ApiKey(_)) || self.api_key(key).is_some()
            };
            let person = id.operator().and_then(|id| self.operators.get(&id));
            let shown = match (id.operator().filter(is_key), person) {
                (Some(key), _) => self.api_key_selectors(&key),
                (None, Some(person)) => operator_selectors(&id, person),
                (None, None) => spiffe_id_selector(&id).into_iter().collect(),
            };
            privileges.extend(self.privileges_at(&id, &shown));
        }
        privileges
    }

    /// The selectors against which grants are matched after a sign-in with this key.
    fn api_key_selectors(&self, key: &OperatorId) -> Selectors {
        let domain = self.trust_domain();
        let id = domain.and_then(|domain| spiffe_id_selector(&SpiffeId::operator_id(domain, key)));
        let shown = api_key_sign_in_selectors(key).into_iter();
        shown.chain(id).collect()
    }

    fn privileges_at(&self, id: &SpiffeId, shown: &Selectors) -> Vec<Privilege<'_>> {
        let roles = self.grants.matching(shown).into_iter().map(Privilege::Role);
        let marks = self.entries.marked_with_spiffe_id(id).map(Privilege::Mark);
        roles.chain(marks).collect()
    }

    /// The privileges gained by taking one step.
    fn privileges_by<'a>(&'a self, step: &Step<'a>) -> Vec<Privilege<'a>> {
        let shown = spiffe_id_selector(&step.to).into_iter().collect();
        let mut privileges = self.privileges_at(&step.to, &shown);
        if let Some(entry) = step.entry() {
            privileges.extend(self.privileges_of_entry(entry));
        }
        privileges
    }

    /// The privileges that other entries with the same SPIFFE ID do not share.
    fn privileges_of_entry<'a>(&'a self, entry: &'a RegistrationEntry) -> Vec<Privilege<'a>> {
        let secrets = self.secrets.of_entry(&entry.id).map(Privilege::Secret);
        let people = self.delegators_of(entry).into_iter();
        let claims = entry
            .has_claims_or_subject()
            .then_some(Privilege::Claims(entry));
        secrets
            .chain(people.map(Privilege::Delegation))
            .chain(claims)
            .collect()
    }

    /// Iterates over every privilege and its position in the graph. Grants that can be held only by users or API keys
    /// have no position, but are still yielded so that skipping them counts as work.
    fn all_privileges(&self) -> impl Iterator<Item = (Privilege<'_>, Option<Attachment<'_>>)> {
        let at = |id| self.entries.get(id).map(Attachment::Entry);
        let secrets = self.secrets().flat_map(move |secret| {
            let ids = secret.entry_ids.iter();
            ids.map(move |id| (Privilege::Secret(secret), at(id)))
        });
        let delegations = self.delegated_entries();
        let delegations =
            delegations.map(move |(id, person)| (Privilege::Delegation(person), at(id)));
        let claims = self.entries.with_claims_or_subject();
        let claims = claims.map(|entry| (Privilege::Claims(entry), Some(Attachment::Entry(entry))));
        self.roles_and_marks()
            .chain(secrets)
            .chain(delegations)
            .chain(claims)
    }

    fn roles_and_marks(&self) -> impl Iterator<Item = (Privilege<'_>, Option<Attachment<'_>>)> {
        let marks = self.entries.admin_or_downstream().map(|entry| {
            let id = Attachment::Identity(entry.spiffe_id.clone());
            (Privilege::Mark(entry), Some(id))
        });
        let roles = self.grants.iter().map(|grant| {
            // An SVID presents only a single selector.
            let id = grant.holder_spiffe_ids().find(|_| grant.who.len() == 1);
            (Privilege::Role(grant), id.map(Attachment::Identity))
        });
        marks.chain(roles)
    }
}
