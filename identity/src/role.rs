//! The roles of operators, and what each may do.
//!
//! Responsible for: [`OperatorRole`], [`Permission`], and the table of the two.
//! Always holds: what is not in the table is denied; a role that sees or takes from everybody has no narrower scope.
//! Not here: where a role applies (`scope`), and who has one (`grant`).

use std::fmt;
use std::str::FromStr;

use crate::scope::Scope;

/// Permissions that roles grant.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Permission {
    /// See what lies in a scope: entries, agents, leaves of the audit log.
    Read,
    /// See what lies in no scope: servers, authorities, and who has which role.
    ReadClusterWide,
    /// Create an entry that ends within a day.
    RegisterTemporarily,
    /// Create and change entries and join tokens.
    Register,
    /// Delete an entry.
    Unregister,
    /// Take something from one: ban or evict an agent, suspend an operator, end a grant.
    RevokeAccess,
    /// Approve a critical action that somebody else asked for, or deny it.
    Approve,
    /// Give power: mint an SVID, mark an entry `admin` or `downstream`, grant a role, let an operator back in.
    GrantPrivileges,
}

impl Permission {
    /// Every kind.
    pub const ALL: [Self; 8] = [
        Self::Read,
        Self::ReadClusterWide,
        Self::RegisterTemporarily,
        Self::Register,
        Self::Unregister,
        Self::RevokeAccess,
        Self::Approve,
        Self::GrantPrivileges,
    ];
}

/// What an operator is.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum OperatorRole {
    /// May do everything that operators may.
    Admin,
    /// Sees everything and withdraws anywhere.
    Security,
    /// Looks after the entries and join tokens of a scope.
    Tenant,
    /// Sees a scope, and may try things there for a day.
    Developer,
    /// Sees everything and changes nothing.
    Auditor,
}

/// No role is called this.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("role must be admin, security, tenant, developer or auditor")]
pub struct RoleError;

impl OperatorRole {
    /// Every role.
    pub const ALL: [Self; 5] = [
        Self::Admin,
        Self::Security,
        Self::Tenant,
        Self::Developer,
        Self::Auditor,
    ];

    /// The name of the role.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Admin => "admin",
            Self::Security => "security",
            Self::Tenant => "tenant",
            Self::Developer => "developer",
            Self::Auditor => "auditor",
        }
    }

    /// Whether the role may do this, where it applies.
    #[must_use]
    pub const fn allows(self, permission: Permission) -> bool {
        match self {
            Self::Admin => true,
            Self::Security => matches!(
                permission,
                Permission::Read
                    | Permission::ReadClusterWide
                    | Permission::Unregister
                    | Permission::RevokeAccess
                    | Permission::Approve
            ),
            Self::Tenant => {
                matches!(
                    permission,
                    Permission::Read
                        | Permission::RegisterTemporarily
                        | Permission::Register
                        | Permission::Unregister
                )
            }
            Self::Developer => matches!(
                permission,
                Permission::Read | Permission::RegisterTemporarily
            ),
            Self::Auditor => matches!(permission, Permission::Read | Permission::ReadClusterWide),
        }
    }

    /// Whether the role can be given for a part of the trust domain.
    #[must_use]
    pub const fn can_be_scoped(self) -> bool {
        matches!(self, Self::Tenant | Self::Developer)
    }
}

impl fmt::Display for OperatorRole {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

impl FromStr for OperatorRole {
    type Err = RoleError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let mut all = Self::ALL.into_iter();
        all.find(|role| role.name() == text).ok_or(RoleError)
    }
}

/// A role, and where it applies.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct ScopedRole {
    /// What its holder may do there.
    pub role: OperatorRole,
    /// Part of the trust domain in which the role applies.
    pub scope: Scope,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_table_of_roles_and_acts() {
        //               read, oversee, try, register, unregister, withdraw, approve, empower
        let table = [
            (
                OperatorRole::Admin,
                [true, true, true, true, true, true, true, true],
            ),
            (
                OperatorRole::Security,
                [true, true, false, false, true, true, true, false],
            ),
            (
                OperatorRole::Tenant,
                [true, false, true, true, true, false, false, false],
            ),
            (
                OperatorRole::Developer,
                [true, false, true, false, false, false, false, false],
            ),
            (
                OperatorRole::Auditor,
                [true, true, false, false, false, false, false, false],
            ),
        ];
        for (role, expected) in table {
            assert_eq!(
                Permission::ALL.map(|act| role.allows(act)),
                expected,
                "{role}"
            );
        }
    }

    #[test]
    fn names_of_roles_are_read_back() {
        for role in OperatorRole::ALL {
            assert_eq!(role.name().parse(), Ok(role));
        }
        assert_eq!("Admin".parse::<OperatorRole>(), Err(RoleError));
    }
}
