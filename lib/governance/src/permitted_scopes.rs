//! The scopes in which an operator's roles apply.
//!
//! [`ScopedRoles`] holds all of an operator's roles, and [`PermittedScopes`] holds the scopes in which those roles
//! grant a given permission. A resource with two IDs, such as an entry and its parent, is covered only if a single
//! scope contains both, so an operator cannot bridge two scopes. See also `role` and `grant`.

use mintmark_identity::entry::RegistrationEntry;
use mintmark_identity::scope::Scope;
use mintmark_identity::spiffe_id::SpiffeId;

use crate::role::{OperatorRole, Permission, ScopedRole};

/// All roles of an operator, each with its scope.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct ScopedRoles(Vec<ScopedRole>);

impl ScopedRoles {
    /// Returns the roles of an admin, who has every permission everywhere.
    #[must_use]
    pub fn admin() -> Self {
        Self(vec![ScopedRole {
            role: OperatorRole::Admin,
            scope: Scope::whole_trust_domain(),
        }])
    }

    /// Returns the scopes in which the roles allow `permission`.
    #[must_use]
    pub fn scopes_for(&self, permission: Permission) -> PermittedScopes {
        let allowing = self.0.iter().filter(|power| power.role.allows(permission));
        let scopes = allowing.map(|power| power.scope.clone()).collect();
        PermittedScopes(scopes)
    }

    /// Iterates over the roles and their scopes.
    pub fn iter(&self) -> impl Iterator<Item = &ScopedRole> {
        self.0.iter()
    }
}

impl FromIterator<ScopedRole> for ScopedRoles {
    /// Removes duplicates.
    fn from_iter<T: IntoIterator<Item = ScopedRole>>(powers: T) -> Self {
        let mut powers: Vec<_> = powers.into_iter().collect();
        powers.sort();
        powers.dedup();
        Self(powers)
    }
}

/// The scopes in which an operator has a permission.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct PermittedScopes(Vec<Scope>);

impl PermittedScopes {
    /// Permission in the whole trust domain.
    #[must_use]
    pub fn everywhere() -> Self {
        Self(vec![Scope::whole_trust_domain()])
    }

    /// Returns true if the permission covers the whole trust domain.
    #[must_use]
    pub fn is_everywhere(&self) -> bool {
        self.0.iter().any(Scope::is_whole_trust_domain)
    }

    /// Returns true if there are no scopes.
    #[must_use]
    pub fn is_nowhere(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the scopes. Each includes all paths under it.
    #[must_use]
    pub fn scopes(&self) -> &[Scope] {
        &self.0
    }

    /// Returns true if any scope contains the identity.
    #[must_use]
    pub fn contains_id(&self, id: &SpiffeId) -> bool {
        self.0.iter().any(|scope| scope.contains_id(id))
    }

    /// Returns true if any scope contains all of `other`.
    #[must_use]
    pub fn contains_scope(&self, other: &Scope) -> bool {
        self.0.iter().any(|scope| scope.contains_scope(other))
    }

    /// Returns true if a single scope contains both the entry's SPIFFE ID and its parent ID, which is required to
    /// create or update the entry.
    #[must_use]
    pub fn allows_entry(&self, entry: &RegistrationEntry) -> bool {
        let covers = |scope: &Scope| {
            scope.contains_id(&entry.spiffe_id) && scope.contains_id(&entry.parent_id)
        };
        self.0.iter().any(covers)
    }

    /// Returns true if an entry with this SPIFFE ID and parent is visible. Nodes do not belong to any scope, so if the
    /// parent is a node, only the SPIFFE ID has to be in scope.
    #[must_use]
    pub fn can_see_entry(&self, spiffe_id: &SpiffeId, parent: &SpiffeId) -> bool {
        let shows = |scope: &Scope| {
            scope.contains_id(spiffe_id) && (parent.is_reserved() || scope.contains_id(parent))
        };
        self.0.iter().any(shows)
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests")]

    use super::*;

    fn id(path: &str) -> SpiffeId {
        format!("spiffe://example.org{path}").parse().unwrap()
    }

    fn powers(all: &[(OperatorRole, &str)]) -> ScopedRoles {
        let power = |(role, scope): &(OperatorRole, &str)| ScopedRole {
            role: *role,
            scope: scope.parse().unwrap(),
        };
        all.iter().map(power).collect()
    }

    #[test]
    fn each_role_reaches_as_far_as_its_own_scope() {
        let both = powers(&[
            (OperatorRole::Tenant, "/acme"),
            (OperatorRole::Developer, "/lab"),
        ]);
        assert!(
            both.scopes_for(Permission::Read)
                .contains_id(&id("/acme/db"))
        );
        assert!(
            both.scopes_for(Permission::Read)
                .contains_id(&id("/lab/db"))
        );
        assert!(
            both.scopes_for(Permission::Register)
                .contains_id(&id("/acme/db"))
        );
        assert!(
            !both
                .scopes_for(Permission::Register)
                .contains_id(&id("/lab/db"))
        );
        assert!(both.scopes_for(Permission::GrantPrivileges).is_nowhere());
        assert!(!both.scopes_for(Permission::Read).is_everywhere());
        assert!(
            ScopedRoles::default()
                .scopes_for(Permission::Read)
                .is_nowhere()
        );
        assert!(
            ScopedRoles::admin()
                .scopes_for(Permission::GrantPrivileges)
                .is_everywhere()
        );
    }

    #[test]
    fn two_scopes_do_not_join() {
        let both = powers(&[
            (OperatorRole::Tenant, "/acme"),
            (OperatorRole::Tenant, "/lab"),
        ]);
        let reach = both.scopes_for(Permission::Read);
        assert!(reach.can_see_entry(&id("/acme/db"), &id("/acme/node")));
        assert!(!reach.can_see_entry(&id("/acme/db"), &id("/lab/node")));
        assert!(reach.can_see_entry(&id("/acme/node"), &id("/spire/agent/a/b")));
        assert!(!reach.can_see_entry(&id("/spire/agent/a/b"), &id("/acme/node")));
    }
}
