//! Who may do what: the one place that decides it.
//!
//! Always: an API method that reads or changes anything first turns its caller into a [`Permit`] for
//! one [`Action`]; a permit is not `Clone` and is used up by the act. What is not listed is denied. What an operator
//! reads comes out of the permit's [`ScopedState`], and what one changes is looked at again by `apply()`, with the same
//! table of roles: both go by the thing as it stands in the state, not as the request names it.
//!
//! Not here: who the caller is (`request::caller`), and what is true of the subject at the moment of the
//! act, which `apply()` decides.

pub mod permit;
pub mod roles;
pub mod svid_status;
pub mod view;

use mintmark_identity::role::Permission;
use mintmark_identity::spiffe_id::SpiffeId;
use mintmark_proto::mintmark::raft::v1::Refusal;
use thiserror::Error;

use crate::state::refusal_code;

pub use self::permit::{AgentCaller, AgentDenial, Caller, CallerIdentity, OperatorDenial, Permit};
pub use self::roles::{Action, CallerRole};
pub use self::view::ScopedState;

/// Why a caller may not do something.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum AccessDenied {
    /// The caller shows no identity.
    #[error("{} needs an identity: {}", .action.name(), .action.allowed_callers())]
    Unauthenticated { action: Action },
    /// The caller's identity is not one that may do this.
    #[error("{caller} may not call {}: it is for {}", .action.name(), .action.allowed_callers())]
    Forbidden { action: Action, caller: String },
    /// No role of the caller allows this.
    #[error(
        "{caller} may not call {}: it needs role {}, which an admin gives with `mintmark grant create`",
        .action.name(), .action.allowed_operator_roles()
    )]
    MissingRole { action: Action, caller: SpiffeId },
    /// The method is for operators, and this one is not accepted.
    #[error("operator {operator} is not accepted")]
    Operator {
        operator: SpiffeId,
        source: OperatorDenial,
    },
    /// The caller's SVID was good when it connected, and is not any more.
    #[error("the SVID that this connection was made with no longer verifies: {problem}")]
    ExpiredSvid { action: Action, problem: String },
    /// The caller's SVID is not of an authority that this cluster obeys.
    #[error("the SVID that this connection was made with does not count here: {problem}")]
    UntrustedSvid { action: Action, problem: String },
    /// The method is for agents, and this agent is not accepted.
    #[error("agent {agent} is not accepted")]
    Agent {
        agent: SpiffeId,
        source: AgentDenial,
    },
}

impl AccessDenied {
    /// Whether an agent that hears this discards its identity.
    #[must_use]
    pub fn discards_agent_identity(&self) -> bool {
        matches!(
            self,
            Self::Agent { .. } | Self::ExpiredSvid { .. } | Self::UntrustedSvid { .. }
        )
    }

    /// The reason as leaves have it: the words of the replicated state, where it has one for it.
    #[must_use]
    pub fn reason(&self) -> &'static str {
        match self {
            Self::Unauthenticated { .. } => "unauthenticated",
            Self::Forbidden { .. } => refusal_code(Refusal::NotAuthorized),
            Self::ExpiredSvid { .. } => "svid_lapsed",
            Self::UntrustedSvid { .. } => "foreign_authority",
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

/// Decides whether `caller` may do `action`.
///
/// # Errors
/// [`AccessDenied`], which says what would be needed.
pub fn decide(caller: &Caller, action: Action) -> Result<Permit, AccessDenied> {
    let roles = caller.roles();
    // The first role that the caller has, in the order of the table, is the one it acts in.
    if let Some(role) = action.roles().iter().find(|role| roles.contains(role)) {
        return Ok(Permit::grant(caller, action, *role));
    }
    if let Some(holder) = action.permission().and_then(|act| caller.role_holder(act)) {
        return Ok(Permit::grant_by_role(action, holder));
    }
    // What is for the private socket otherwise, admins can ask for once others approve such things.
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
