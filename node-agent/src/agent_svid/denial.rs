//! Handles a ban or an eviction of this agent.

use tonic::Status;

use mintmark_runtime::grpc::status::describe_with_causes;

use super::{
    AgentSvidManager, AttemptFailure, FatalAgentError,
    store::{DenialRecord, StoredIdentity},
};
use crate::{
    cache::state::{AgentDenial, AgentState},
    code,
};

impl AgentSvidManager {
    /// Discards the denied identity. An evicted agent attests again if it can.
    pub(super) async fn reset_after_denial(
        &mut self,
        denial: AgentDenial,
        identity: Option<&StoredIdentity>,
    ) -> Result<(), FatalAgentError> {
        let error = self.denied(denial, identity).await;
        if denial == AgentDenial::Banned || !self.can_reattest() {
            return Err(error);
        }
        tracing::warn!("the trust domain has evicted this agent; attesting again");
        self.cache.update(AgentState::reset);
        Ok(())
    }

    /// Drops all SVIDs after a call has ended with a confirmed denial.
    pub(super) fn handle_denial(&self, denial: AgentDenial, status: &Status) -> AttemptFailure {
        self.cache.update(|state| state.deny(denial));
        AttemptFailure::Retryable(describe_with_causes(status))
    }

    /// Deletes the identity of a denied agent.
    async fn denied(
        &self,
        denial: AgentDenial,
        stored_identity: Option<&StoredIdentity>,
    ) -> FatalAgentError {
        self.own_svid.set(None);
        self.servers.set_svid_version(0);
        let unnamed = || "on this node".to_owned();
        let agent_id = stored_identity.map_or_else(unnamed, |own| own.svid.spiffe_id().to_string());
        let note = DenialRecord {
            banned: denial == AgentDenial::Banned,
            agent_id: agent_id.clone(),
            evidence: stored_identity
                .map_or_else(String::new, |own| own.evidence_fingerprint.clone()),
        };
        if let Err(error) = self.store.run(move |store| store.delete(Some(&note))).await {
            tracing::error!(code = %code::DISK, %error, "failed to remove the denied identity");
        }
        fatal_error_for_denial(denial, agent_id)
    }
}

pub(super) fn fatal_error_for_denial(denial: AgentDenial, agent_id: String) -> FatalAgentError {
    match denial {
        AgentDenial::Banned => FatalAgentError::Banned { agent_id },
        AgentDenial::Evicted => FatalAgentError::Evicted { agent_id },
    }
}
