//! Centralized, deny-by-default authorization of API calls.
//!
//! Before reading or changing anything, each method must obtain a [`Permit`] that authorizes its caller
//! ([`connection`]) for a single [`Action`]. A permit is not `Clone` and is consumed by the action. Operators read
//! through the permit's [`ScopedState`], and `apply()` reauthorizes their changes using the same role table. Both
//! checks use the stored object rather than the request's description of it. Conditions that depend on the state at
//! commit time are checked by `apply()`.

#![allow(
    missing_docs,
    reason = "only this repository uses the crate: comments say what a name cannot"
)]

pub mod connection;
pub mod own_svid;
pub mod permit;
pub mod proposer;
pub mod roles;
pub mod site_policy;
pub mod svid_status;
pub mod view;

use mintmark_governance::role::Permission;
use mintmark_identity::spiffe_id::SpiffeId;
use mintmark_proto::mintmark::raft::v1::Refusal;
use thiserror::Error;

use mintmark_state::refusal_code;

pub use self::permit::{AgentCaller, AgentDenial, Caller, CallerIdentity, OperatorDenial, Permit};
pub use self::roles::{Action, CallerRole};
pub use self::view::ScopedState;

/// The reason why a call is not authorized.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum AccessDenied {
    /// The caller presented no identity.
    #[error("{} requires authentication: {}", .action.name(), .action.allowed_callers())]
    Unauthenticated { action: Action },
    /// The caller's identity is not allowed to perform the action.
    #[error("{caller} may not call {}: it is restricted to {}", .action.name(), .action.allowed_callers())]
    Forbidden { action: Action, caller: String },
    /// None of the caller's roles allows the action.
    #[error(
        "{caller} may not call {}: it needs role {}, which an admin can grant with `mintmark grant create`",
        .action.name(), .action.allowed_operator_roles()
    )]
    MissingRole { action: Action, caller: SpiffeId },
    /// The caller is an operator whose session was rejected.
    #[error("operator {operator} is not accepted")]
    Operator {
        operator: SpiffeId,
        source: OperatorDenial,
    },
    /// The caller's SVID was valid when the connection was established, but is no longer valid.
    #[error("the SVID that authenticated this connection is no longer valid: {problem}")]
    ExpiredSvid { action: Action, problem: String },
    /// The caller's SVID was not issued by an authority that this cluster trusts.
    #[error("the client certificate is not trusted: {problem}")]
    UntrustedSvid { action: Action, problem: String },
    #[error(
        "the cluster requires post-quantum callers, but this agent has a classical key. Upgrade the agent, remove any \
         `broker` section and enrol the node again, or run `mintmark cluster settings --require-post-quantum=false` \
         on a server"
    )]
    ClassicalAgent,
    #[error(
        "the cluster or your admin entry requires post-quantum, but you have a classical key. Run `mintmark login` with \
         a current CLI, or use an SVID with key type ml-dsa-65"
    )]
    ClassicalOperator,
    /// The method is restricted to agents, and the calling agent's SVID was rejected.
    #[error("agent {agent} is not accepted")]
    Agent {
        agent: SpiffeId,
        source: AgentDenial,
    },
}

impl AccessDenied {
    /// Returns true if an agent discards its identity when it receives this error.
    #[must_use]
    pub fn discards_agent_identity(&self) -> bool {
        matches!(
            self,
            Self::Agent { .. } | Self::ExpiredSvid { .. } | Self::UntrustedSvid { .. }
        )
    }

    /// Returns the reason code for audit events, using the replicated state's code where one exists.
    #[must_use]
    pub fn reason(&self) -> &'static str {
        match self {
            Self::Unauthenticated { .. } => "unauthenticated",
            Self::Forbidden { .. } => refusal_code(Refusal::NotAuthorized),
            Self::ExpiredSvid { .. } => "svid_lapsed",
            Self::UntrustedSvid { .. } => "foreign_authority",
            Self::ClassicalAgent | Self::ClassicalOperator => "classical_key",
            Self::MissingRole { .. } => refusal_code(Refusal::OutOfRole),
            Self::Operator { source, .. } => match source {
                OperatorDenial::Unknown | OperatorDenial::SignedOut => "signed_out",
                OperatorDenial::Suspended => refusal_code(Refusal::Suspended),
            },
            Self::Agent { source, .. } => match source {
                AgentDenial::Expired => "svid_lapsed",
                AgentDenial::NotAttested => refusal_code(Refusal::AgentNotAttested),
                AgentDenial::NotActive => refusal_code(Refusal::AgentSerial),
                AgentDenial::Banned => refusal_code(Refusal::Banned),
            },
        }
    }
}

/// Authorizes `caller` to perform `action`.
///
/// # Errors
/// [`AccessDenied`], which states what the action requires.
pub fn decide(caller: &Caller, action: Action) -> Result<Permit, AccessDenied> {
    let roles = caller.roles();
    // Use the first of the action's allowed roles that the caller has.
    if let Some(role) = action.roles().iter().find(|role| roles.contains(role)) {
        return Ok(Permit::grant(caller, action, *role));
    }
    if let Some(holder) = action.permission().and_then(|act| caller.role_holder(act)) {
        return Ok(Permit::grant_by_role(action, holder));
    }
    // With approvals enabled, admins can remotely request actions that otherwise need the admin socket.
    if action.can_run_by_approval()
        && caller.can_request_approval()
        && let Some(holder) = caller.role_holder(Permission::GrantPrivileges)
    {
        return Ok(Permit::grant_by_role(action, holder));
    }
    Err(match caller.identity() {
        CallerIdentity::Anonymous => AccessDenied::Unauthenticated { action },
        CallerIdentity::ExpiredSvid(problem) => AccessDenied::ExpiredSvid {
            action,
            problem: problem.clone(),
        },
        CallerIdentity::UntrustedSvid(problem) => AccessDenied::UntrustedSvid {
            action,
            problem: problem.clone(),
        },
        CallerIdentity::ClassicalSvid { id, denial } => match *denial {
            Some(source) => AccessDenied::Agent {
                agent: id.clone(),
                source,
            },
            None if id.is_agent() => AccessDenied::ClassicalAgent,
            None => AccessDenied::ClassicalOperator,
        },
        CallerIdentity::Local => AccessDenied::Forbidden {
            action,
            caller: "the local administrator".into(),
        },
        CallerIdentity::Svid {
            id,
            agent: Some(Err(denial)),
            ..
        } if action.roles().contains(&CallerRole::Agent) => AccessDenied::Agent {
            agent: id.clone(),
            source: *denial,
        },
        CallerIdentity::Svid {
            id,
            scoped_roles: Some(Err(denial)),
            ..
        } => AccessDenied::Operator {
            operator: id.clone(),
            source: *denial,
        },
        CallerIdentity::Svid {
            id,
            scoped_roles: Some(Ok(_)),
            ..
        } if action.permission().is_some() => AccessDenied::MissingRole {
            action,
            caller: id.clone(),
        },
        CallerIdentity::Svid { id, .. } => AccessDenied::Forbidden {
            action,
            caller: id.to_string(),
        },
    })
}

#[cfg(test)]
mod tests;
