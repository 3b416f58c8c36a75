//! The caller of a request, and the proof that it may do what it asks.
//!
//! Always: a caller with an identity comes from a verified X.509-SVID and replicated state, never from
//! anything the request says. A permit is made by `decide` alone, is not `Clone`, names its actor, and gives the only
//! view of what callers are told of the state.
//!
//! Not here: the table of roles (`roles`).

use std::collections::BTreeSet;

use mintmark_identity::clock::Timestamp;
use mintmark_identity::key_manager::spki_sha256;
use mintmark_identity::permitted_scopes::{PermittedScopes, ScopedRoles};
use mintmark_identity::role::Permission;
use mintmark_identity::spiffe_id::SpiffeId;
use mintmark_identity::svid::x509::{Serial, VerifiedX509Svid};
use mintmark_proto::mintmark::raft::v1::{Actor, actor::Kind};
use mintmark_runtime::network::rate_limit_address;
use thiserror::Error;

use super::{Action, CallerRole, ScopedState};
use crate::state::State;

/// Why an agent's SVID is not accepted, although it verifies.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
pub enum AgentDenial {
    /// Its SVID has expired since the connection was made.
    #[error("its SVID expired")]
    Expired,
    /// No such node is attested: it was evicted, or never was.
    #[error("it is not attested, or was evicted")]
    NotAttested,
    /// A newer SVID of the same agent is in use.
    #[error("a newer SVID of this agent is in use")]
    NotActive,
    /// It is banned.
    #[error("it is banned")]
    Banned,
}

/// Why an operator's SVID is not accepted, although it verifies.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
pub enum OperatorDenial {
    /// The operator does not exist, or has not signed in lately.
    #[error("nobody has signed in as this operator lately")]
    Unknown,
    /// The time between two sign-ins is over.
    #[error("the session has ended")]
    SignedOut,
    /// The operator is suspended.
    #[error("the operator is suspended")]
    Suspended,
}

/// An attested agent that showed its current SVID.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AgentCaller {
    pub id: SpiffeId,
    /// Serial number of the SVID it showed.
    pub serial: Serial,
    /// When that SVID ends.
    pub not_after: Timestamp,
}

/// What is known of a caller.
#[derive(Debug, Clone)]
pub enum CallerIdentity {
    /// Connected to the private Unix socket.
    Local,
    /// The caller presented no certificate.
    Anonymous,
    /// Shows an SVID that verified when the connection was made, and does not any more.
    ExpiredSvid(String),
    /// Shows an SVID that none of the authorities signed that this cluster obeys: the authority was revoked, or belongs to
    /// somebody else below the same root.
    UntrustedSvid(String),
    /// Shows an X.509-SVID that verifies.
    Svid {
        id: SpiffeId,
        /// SHA-256 of its key, if it is an operator's: each session has its own.
        key_sha256: Option<[u8; 32]>,
        /// Whether an entry of this ID is marked `admin`.
        admin: bool,
        /// For an agent's ID: whether it is accepted.
        agent: Option<Result<AgentCaller, AgentDenial>>,
        /// Roles by grants, once there are any.
        scoped_roles: Option<Result<ScopedRoles, OperatorDenial>>,
        /// Whether others approve critical actions here.
        approvals_enabled: bool,
    },
}

/// Who asks, and from where.
#[derive(Debug, Clone)]
pub struct Caller {
    identity: CallerIdentity,
    source: String,
}

/// What replicated state knows of the SPIFFE ID that a caller shows.
#[derive(Debug, Clone)]
pub struct CallerRights {
    /// An entry of this ID is marked `admin`.
    pub admin: bool,
    /// For an agent's ID: whether it is accepted, and with which serial number.
    pub agent: Option<Result<Serial, AgentDenial>>,
    /// Roles by grants, or why an operator has none; nothing before governance was enabled.
    pub roles: Option<Result<ScopedRoles, OperatorDenial>>,
    /// Others approve critical actions, so that they can be asked for from afar.
    pub approvals_enabled: bool,
}

impl Caller {
    /// A process connected to the private Unix socket.
    #[must_use]
    pub fn local() -> Self {
        Self {
            identity: CallerIdentity::Local,
            source: "local".to_owned(),
        }
    }

    /// Somebody without an identity, connected from `source`.
    #[must_use]
    pub fn anonymous(source: String) -> Self {
        Self {
            identity: CallerIdentity::Anonymous,
            source,
        }
    }

    /// Somebody whose SVID no longer verifies.
    #[must_use]
    pub fn with_expired_svid(problem: String, source: String) -> Self {
        Self {
            identity: CallerIdentity::ExpiredSvid(problem),
            source,
        }
    }

    /// Somebody whose SVID is of an authority that this cluster does not obey.
    #[must_use]
    pub fn with_untrusted_svid(problem: String, source: String) -> Self {
        Self {
            identity: CallerIdentity::UntrustedSvid(problem),
            source,
        }
    }

    /// The holder of a verified SVID.
    #[must_use]
    pub fn verified(svid: &VerifiedX509Svid, caller_rights: CallerRights, source: String) -> Self {
        let id = svid.spiffe_id.clone();
        let not_after = svid.validity.not_after;
        let agent = caller_rights.agent.map(|accepted| {
            accepted.map(|serial| AgentCaller {
                id: id.clone(),
                serial,
                not_after,
            })
        });
        let CallerRights {
            admin,
            roles: scoped_roles,
            approvals_enabled,
            ..
        } = caller_rights;
        Self {
            identity: CallerIdentity::Svid {
                key_sha256: operator_key_hash(svid),
                id,
                admin,
                agent,
                scoped_roles,
                approvals_enabled,
            },
            source,
        }
    }

    /// Whether critical actions can be asked for, for others to approve.
    #[must_use]
    pub fn can_request_approval(&self) -> bool {
        matches!(
            self.identity,
            CallerIdentity::Svid {
                approvals_enabled: true,
                ..
            }
        )
    }

    /// What is known of the caller.
    #[must_use]
    pub fn identity(&self) -> &CallerIdentity {
        &self.identity
    }

    /// The roles the caller has.
    #[must_use]
    pub fn roles(&self) -> BTreeSet<CallerRole> {
        let mut roles = BTreeSet::from([CallerRole::Anyone]);
        match &self.identity {
            CallerIdentity::Anonymous
            | CallerIdentity::ExpiredSvid(_)
            | CallerIdentity::UntrustedSvid(_) => {}
            CallerIdentity::Local => {
                roles.insert(CallerRole::Local);
            }
            CallerIdentity::Svid { admin, agent, .. } => {
                roles.extend(admin.then_some(CallerRole::Admin));
                roles.extend(matches!(agent, Some(Ok(_))).then_some(CallerRole::Agent));
            }
        }
        roles
    }

    /// The actor of the caller's role that allows this somewhere, if there is one.
    pub(super) fn role_holder(&self, permission: Permission) -> Option<RoleHolder> {
        let CallerIdentity::Svid {
            id,
            key_sha256,
            scoped_roles: Some(Ok(scoped_roles)),
            ..
        } = &self.identity
        else {
            return None;
        };
        (!scoped_roles.scopes_for(permission).is_nowhere()).then(|| RoleHolder {
            id: id.clone(),
            key_sha256: *key_sha256,
        })
    }

    /// Whose attempts to get in are counted together: those from one address, of IPv6 from one /64.
    #[must_use]
    pub fn rate_limit_address(&self) -> String {
        let address = self.source.parse();
        address.map_or_else(
            |_| self.source.clone(),
            |address| rate_limit_address(address).to_string(),
        )
    }

    /// What rate limits count by: an identity, or else the address.
    #[must_use]
    pub fn rate_limit_key(&self) -> String {
        match &self.identity {
            CallerIdentity::Local => "local".to_owned(),
            CallerIdentity::Anonymous
            | CallerIdentity::ExpiredSvid(_)
            | CallerIdentity::UntrustedSvid(_) => {
                format!("address {}", self.rate_limit_address())
            }
            CallerIdentity::Svid { id, .. } => id.to_string(),
        }
    }

    /// Where the caller is connected from.
    #[must_use]
    pub fn source(&self) -> &str {
        &self.source
    }

    /// The actor that the caller is in this role.
    fn actor(&self, role: CallerRole) -> Actor {
        let (kind, id) = match (role, &self.identity) {
            (CallerRole::Local, _) => (Kind::Local, None),
            (CallerRole::Agent, CallerIdentity::Svid { id, .. }) => (Kind::Agent, Some(id)),
            (CallerRole::Admin, CallerIdentity::Svid { id, .. }) => (Kind::Admin, Some(id)),
            _ => (Kind::Nobody, None),
        };
        let spiffe_id = id.map(ToString::to_string).unwrap_or_default();
        Actor {
            kind: kind.into(),
            spiffe_id,
            ..Actor::default()
        }
    }
}

/// Proof that a caller may do one thing, once.
#[derive(Debug)]
#[must_use = "a permit that is not used permits nothing"]
pub struct Permit {
    action: Action,
    actor: Actor,
    agent: Option<AgentCaller>,
    permit_basis: PermitBasis,
}

/// By what somebody may do something.
#[derive(Debug)]
enum PermitBasis {
    /// By what the caller is.
    Standing,
    /// By roles that were granted.
    Roles(RoleHolder),
}

/// Who has roles by grants.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct RoleHolder {
    id: SpiffeId,
    key_sha256: Option<[u8; 32]>,
}

/// SHA-256 of the key of an operator's SVID.
#[must_use]
pub fn operator_key_hash(svid: &VerifiedX509Svid) -> Option<[u8; 32]> {
    svid.spiffe_id.operator()?;
    Some(spki_sha256(&svid.public_key_spki))
}

impl Permit {
    /// Only `policy::decide` grants.
    pub(super) fn grant(caller: &Caller, action: Action, role: CallerRole) -> Self {
        let agent = match caller.identity() {
            CallerIdentity::Svid {
                agent: Some(Ok(agent)),
                ..
            } => Some(agent.clone()),
            _ => None,
        };
        Self {
            action,
            actor: caller.actor(role),
            agent,
            permit_basis: PermitBasis::Standing,
        }
    }

    /// The same for an operator with a role that allows it.
    pub(super) fn grant_by_role(action: Action, holder: RoleHolder) -> Self {
        Self {
            action,
            actor: Actor::operator(holder.id.to_string(), holder.key_sha256.as_ref()),
            agent: None,
            permit_basis: PermitBasis::Roles(holder),
        }
    }

    /// The same permit, for an actor with what was allowed to it.
    pub fn with_authorized_actor(self, actor: Actor) -> Self {
        Self { actor, ..self }
    }

    /// Whether the caller may do it by a role, which somebody can have ended a moment ago.
    #[must_use]
    pub fn is_granted_by_role(&self) -> bool {
        matches!(self.permit_basis, PermitBasis::Roles(_))
    }

    /// The state as far as the caller sees it. Roles are read from that same state: one that ended since the permit
    /// was given shows nothing.
    #[must_use]
    pub fn view<'a>(&self, state: &'a State) -> ScopedState<'a> {
        ScopedState::new(state, self.permitted_scopes(state, Permission::Read))
    }

    /// Where the caller may do something of this kind, by the same state.
    #[must_use]
    pub fn permitted_scopes(&self, state: &State, permission: Permission) -> PermittedScopes {
        match &self.permit_basis {
            PermitBasis::Standing => PermittedScopes::everywhere(),
            PermitBasis::Roles(RoleHolder { id, key_sha256 }) => {
                let scoped_roles =
                    state.roles_by_svid(id, key_sha256.as_ref(), state.last_command_time());
                scoped_roles.scopes_for(permission)
            }
        }
    }

    #[must_use]
    pub fn action(&self) -> Action {
        self.action
    }

    /// Who acts, as commands and audit leaves name it.
    #[must_use]
    pub fn actor(&self) -> &Actor {
        &self.actor
    }

    /// The agent that acts, where one does.
    #[must_use]
    pub fn agent(&self) -> Option<&AgentCaller> {
        self.agent.as_ref()
    }
}
