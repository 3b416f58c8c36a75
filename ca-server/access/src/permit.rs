//! The caller of a request, and the permit that authorizes it. The role table is in `roles`.
//!
//! A caller's identity is derived from a verified X.509-SVID and the replicated state, never from request fields. Only
//! `decide` can create a permit. A permit is not `Clone` and identifies its actor. Responses may be built only from the
//! view of the state that the permit provides.

use std::collections::BTreeSet;

use mintmark_governance::permitted_scopes::{PermittedScopes, ScopedRoles};
use mintmark_governance::role::Permission;
use mintmark_identity::clock::Timestamp;
use mintmark_identity::key_manager::spki_sha256;
use mintmark_identity::spiffe_id::SpiffeId;
use mintmark_identity::svid::x509::{Serial, VerifiedX509Svid};
use mintmark_proto::mintmark::raft::v1::actor::Source;
use mintmark_proto::mintmark::raft::v1::{Actor, actor::Kind};
use mintmark_runtime::network::rate_limit_address;
use thiserror::Error;

use super::{Action, CallerRole, ScopedState};
use crate::proposer::{ApprovalHeaders, Proposer};
use mintmark_proto::header::Import;
use mintmark_state::State;

/// The reason for rejecting an agent's SVID that passed verification.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
pub enum AgentDenial {
    /// The SVID has expired since the connection was established.
    #[error("its SVID expired")]
    Expired,
    /// The node was evicted or never attested.
    #[error("it is not attested, or was evicted")]
    NotAttested,
    /// The agent is already using a newer SVID.
    #[error("a newer SVID of this agent is in use")]
    NotActive,
    /// The agent is banned.
    #[error("it is banned")]
    Banned,
}

/// The reason for rejecting an operator's SVID that passed verification.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
pub enum OperatorDenial {
    /// The operator does not exist, or has not signed in recently.
    #[error("this operator has not signed in recently")]
    Unknown,
    /// The session has ended.
    #[error("the session has ended")]
    SignedOut,
    /// The operator is suspended.
    #[error("the operator is suspended")]
    Suspended,
}

/// An attested agent that presented its current SVID.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AgentCaller {
    pub id: SpiffeId,
    /// Serial number of the presented SVID.
    pub serial: Serial,
    /// Expiry of the presented SVID.
    pub not_after: Timestamp,
}

/// The authenticated identity of a caller.
#[derive(Debug, Clone)]
pub enum CallerIdentity {
    /// The caller is connected to the admin socket.
    Local,
    /// The caller presented no certificate.
    Anonymous,
    /// The caller's SVID passed verification when the connection was established, but now fails it.
    ExpiredSvid(String),
    /// The caller's SVID was not signed by a trusted authority: its issuer was revoked, or is a different CA under the
    /// same root.
    UntrustedSvid(String),
    /// The caller's SVID is valid, but grants nothing because ML-DSA is required.
    ClassicalSvid {
        id: SpiffeId,
        /// Set for an agent that is also banned or evicted.
        denial: Option<AgentDenial>,
    },
    /// The caller presented a valid X.509-SVID.
    Svid {
        id: SpiffeId,
        /// For an operator, the SHA-256 hash of the key, which is unique to the session.
        key_sha256: Option<[u8; 32]>,
        /// Whether an entry for this ID is marked `admin`.
        admin: bool,
        /// For an agent ID, whether the agent is accepted.
        agent: Option<Result<AgentCaller, AgentDenial>>,
        /// The granted roles, if governance is enabled.
        scoped_roles: Option<Result<ScopedRoles, OperatorDenial>>,
        /// Whether critical actions go through approval.
        approvals_enabled: bool,
    },
}

/// A caller's identity and source address.
#[derive(Debug, Clone)]
pub struct Caller {
    identity: CallerIdentity,
    source: String,
}

/// The rights that the replicated state assigns to a caller's SPIFFE ID.
#[derive(Debug, Clone)]
pub struct CallerRights {
    /// Whether an entry for this ID is marked `admin`.
    pub admin: bool,
    /// For an agent ID, the accepted serial number or the reason for rejection.
    pub agent: Option<Result<Serial, AgentDenial>>,
    /// The granted roles, or the reason why an operator is rejected. `None` until governance is enabled.
    pub roles: Option<Result<ScopedRoles, OperatorDenial>>,
    /// Whether critical actions require approval, and can therefore be requested remotely.
    pub approvals_enabled: bool,
}

impl Caller {
    /// Creates a caller on the admin socket.
    #[must_use]
    pub fn local() -> Self {
        Self {
            identity: CallerIdentity::Local,
            source: "local".to_owned(),
        }
    }

    /// Creates an unauthenticated caller connected from `source`.
    #[must_use]
    pub fn anonymous(source: String) -> Self {
        Self {
            identity: CallerIdentity::Anonymous,
            source,
        }
    }

    /// Creates a caller whose SVID no longer verifies.
    #[must_use]
    pub fn with_expired_svid(problem: String, source: String) -> Self {
        Self {
            identity: CallerIdentity::ExpiredSvid(problem),
            source,
        }
    }

    /// Creates a caller whose SVID is from an untrusted authority.
    #[must_use]
    pub fn with_untrusted_svid(problem: String, source: String) -> Self {
        Self {
            identity: CallerIdentity::UntrustedSvid(problem),
            source,
        }
    }

    pub(crate) fn with_classical_svid(
        id: SpiffeId,
        denial: Option<AgentDenial>,
        source: String,
    ) -> Self {
        Self {
            identity: CallerIdentity::ClassicalSvid { id, denial },
            source,
        }
    }

    /// Creates a caller with a verified SVID.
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

    /// Returns true if the caller can submit critical actions for approval.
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

    #[must_use]
    pub fn identity(&self) -> &CallerIdentity {
        &self.identity
    }

    /// Returns the caller's built-in roles.
    #[must_use]
    pub fn roles(&self) -> BTreeSet<CallerRole> {
        let mut roles = BTreeSet::from([CallerRole::Anyone]);
        match &self.identity {
            CallerIdentity::Anonymous
            | CallerIdentity::ExpiredSvid(_)
            | CallerIdentity::ClassicalSvid { .. }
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

    /// Returns the caller as a role holder if any of its granted roles includes this permission, in any scope.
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

    /// Returns the key for per-address rate limits: the IP address, or the /64 for IPv6.
    #[must_use]
    pub fn rate_limit_address(&self) -> String {
        let address = self.source.parse();
        address.map_or_else(
            |_| self.source.clone(),
            |address| rate_limit_address(address).to_string(),
        )
    }

    /// Returns the key for per-caller rate limits: the identity if authenticated, otherwise the address.
    #[must_use]
    pub fn rate_limit_key(&self) -> String {
        match &self.identity {
            CallerIdentity::Local => "local".to_owned(),
            CallerIdentity::Anonymous
            | CallerIdentity::ExpiredSvid(_)
            | CallerIdentity::ClassicalSvid { .. }
            | CallerIdentity::UntrustedSvid(_) => {
                format!("address {}", self.rate_limit_address())
            }
            CallerIdentity::Svid { id, .. } => id.to_string(),
        }
    }

    /// Returns the caller's source address.
    #[must_use]
    pub fn source(&self) -> &str {
        &self.source
    }

    /// Returns the actor that represents the caller in this role.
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

/// Proof that a caller is authorized to perform one action, once. Only [`decide`](crate::decide) creates one:
///
/// ```
/// use mintmark_access::{Action, Caller, decide};
/// assert!(decide(&Caller::anonymous("192.0.2.1".into()), Action::IssueJwt).is_err());
/// ```
///
/// ```compile_fail,E0624
/// use mintmark_access::{Action, Caller, CallerRole, Permit};
/// let _ = Permit::grant(&Caller::anonymous("192.0.2.1".into()), Action::IssueJwt, CallerRole::Agent);
/// ```
#[derive(Debug)]
#[must_use = "a permit that is not used permits nothing"]
pub struct Permit {
    action: Action,
    actor: Actor,
    agent: Option<AgentCaller>,
    permit_basis: PermitBasis,
    import: Option<Import>,
    approval: ApprovalHeaders,
}

/// The basis on which a permit was granted.
#[derive(Debug)]
enum PermitBasis {
    /// A built-in caller role.
    BuiltInRole,
    /// Roles from grants.
    Roles(RoleHolder),
}

/// An identity that has been granted roles.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct RoleHolder {
    id: SpiffeId,
    key_sha256: Option<[u8; 32]>,
}

/// Returns the SHA-256 hash of the SVID's key if it is an operator's SVID.
#[must_use]
pub fn operator_key_hash(svid: &VerifiedX509Svid) -> Option<[u8; 32]> {
    svid.spiffe_id.operator()?;
    Some(spki_sha256(&svid.public_key_spki))
}

impl Permit {
    /// Only `decide` calls this.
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
            permit_basis: PermitBasis::BuiltInRole,
            import: None,
            approval: ApprovalHeaders::default(),
        }
    }

    /// Like `grant`, for an operator whose granted role allows the action.
    pub(super) fn grant_by_role(action: Action, holder: RoleHolder) -> Self {
        Self {
            action,
            actor: Actor::operator(holder.id.to_string(), holder.key_sha256.as_ref()),
            agent: None,
            permit_basis: PermitBasis::Roles(holder),
            import: None,
            approval: ApprovalHeaders::default(),
        }
    }

    /// Limits the actor to what an import may do.
    pub fn for_import(self, import: Import, state: &State) -> Self {
        Self {
            actor: state.limited_actor(self.actor, Source::Import, import.allow_roles),
            import: Some(import),
            ..self
        }
    }

    /// Returns the import that the request is part of, if any.
    #[must_use]
    pub fn import(&self) -> Option<&Import> {
        self.import.as_ref()
    }

    /// Attaches the approval metadata of the RPC.
    pub fn with_approval(self, approval: ApprovalHeaders) -> Self {
        Self { approval, ..self }
    }

    /// Returns the actor and approval metadata with which the caller's commands are proposed.
    #[must_use]
    pub fn proposer(&self) -> Proposer {
        Proposer {
            actor: self.actor.clone(),
            approval: self.approval.clone(),
        }
    }

    /// Replaces the actor with one that carries an authorization.
    pub fn with_authorized_actor(self, actor: Actor) -> Self {
        Self { actor, ..self }
    }

    /// Returns true if the permit is based on a granted role. The role may have been revoked since the permit was
    /// issued.
    #[must_use]
    pub fn is_granted_by_role(&self) -> bool {
        matches!(self.permit_basis, PermitBasis::Roles(_))
    }

    /// Returns the caller's view of the state. Roles are read from the same state, so a role that has expired or been
    /// revoked since the permit was issued grants no visibility.
    #[must_use]
    pub fn view<'a>(&self, state: &'a State) -> ScopedState<'a> {
        ScopedState::new(state, self.permitted_scopes(state, Permission::Read))
    }

    /// Returns the scopes in which the caller has this permission according to `state`.
    #[must_use]
    pub fn permitted_scopes(&self, state: &State, permission: Permission) -> PermittedScopes {
        match &self.permit_basis {
            PermitBasis::BuiltInRole => PermittedScopes::everywhere(),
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

    /// Returns the actor as it is recorded in commands and audit events.
    #[must_use]
    pub fn actor(&self) -> &Actor {
        &self.actor
    }

    /// Returns the calling agent, if the caller is one.
    #[must_use]
    pub fn agent(&self) -> Option<&AgentCaller> {
        self.agent.as_ref()
    }
}
