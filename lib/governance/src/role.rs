//! Operator roles and their permissions.
//!
//! An [`OperatorRole`] has only the [`Permission`] values explicitly listed for it. Roles that can read or revoke
//! across the whole trust domain cannot be scoped. See `scope` for where roles apply and `grant` for how they are
//! assigned.

use std::fmt;
use std::str::FromStr;

use mintmark_identity::scope::Scope;

/// Permissions that roles grant.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Permission {
    /// Read the entries, agents and audit events in a scope.
    Read,
    /// Read unscoped resources: servers, authorities and role assignments.
    ReadClusterWide,
    /// Create an entry that expires within a day.
    RegisterTemporarily,
    /// Create and change entries and join tokens.
    Register,
    /// Delete an entry.
    Unregister,
    /// Revoke access: ban or evict an agent, suspend an operator or revoke a grant.
    RevokeAccess,
    /// Approve or deny a critical action requested by another operator.
    Approve,
    /// Grant privileges: mint an SVID, mark an entry `admin` or `downstream`, grant a role or reinstate an operator.
    GrantPrivileges,
}

impl Permission {
    /// All permissions.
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

/// The role of an operator.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum OperatorRole {
    /// Has every permission.
    Admin,
    /// Can read everything, revoke access anywhere and approve requests.
    Security,
    /// Manages the entries and join tokens of a scope.
    Tenant,
    /// Can read within a scope and create entries there with a lifetime of up to one day.
    Developer,
    /// Has read-only access to everything.
    Auditor,
}

/// The role name is unknown.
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

    /// Returns true if the role has this permission within its scope.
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

    /// Returns true if the role can be limited to part of the trust domain.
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

/// A role and the scope in which it applies.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct ScopedRole {
    /// The role.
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
