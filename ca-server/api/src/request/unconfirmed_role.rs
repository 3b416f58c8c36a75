//! Explains to an operator why a server without a quorum refuses a role.
//!
//! The request is still refused, because the majority may have suspended the operator. The error names the unreachable
//! voters only if the role, as this server last knew it, may read the cluster's status.

use mintmark_access::{Action, Caller, decide};

use super::RequestGuard;
use super::error::ApiError;

impl RequestGuard {
    /// Returns the error for a request that could not be authorized because this server's state is stale.
    pub(super) fn stale_state_error(&self, caller: &Caller, action: Action) -> ApiError {
        if !decide(caller, action).is_ok_and(|permit| permit.is_granted_by_role()) {
            return ApiError::StaleState;
        }
        let mut unreachable_voters = Vec::new();
        if decide(caller, Action::GetClusterStatus).is_ok() {
            let voters = self.consensus.watch_status().borrow().voters.clone();
            let unreachable = &voters - &self.consensus.reachable_members();
            unreachable_voters = self.consensus.read(|state| {
                let servers = unreachable.iter().filter_map(|id| state.server(*id));
                servers
                    .map(|one| format!("{} ({})", one.name, one.peer_address))
                    .collect()
            });
        }
        ApiError::RoleUnconfirmed { unreachable_voters }
    }
}

pub(super) fn describe_unreachable(voters: &[String]) -> String {
    if voters.is_empty() {
        return String::new();
    }
    format!("; it cannot reach {}", voters.join(", "))
}
