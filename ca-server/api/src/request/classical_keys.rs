//! Enforces `--require-post-quantum` on requests that carry a key instead of an SVID.
//!
//! Callers run these checks before they change the state, so a refusal neither consumes a token nor replaces a key.

use mintmark_access::svid_status::ban_or_eviction;
use mintmark_access::{AccessDenied, Caller};
use mintmark_identity::key_manager::is_ml_dsa_key;
use mintmark_identity::spiffe_id::SpiffeId;
use mintmark_proto::mintmark::raft::v1::Refusal;
use mintmark_state::State;

use super::error::ApiError;
use super::{RequestGuard, audit_subject_if_agent_known};

impl RequestGuard {
    /// Returns true if agents and operators may not use this key.
    pub(crate) fn refuses_key(&self, spki: &[u8]) -> bool {
        self.consensus.read(State::requires_post_quantum) && !is_ml_dsa_key(spki)
    }

    /// Checks the key that a node attests with. A banned node passes, so that the state machine reports its ban.
    pub(crate) fn check_attestation_key(
        &self,
        agent: &SpiffeId,
        spki: &[u8],
    ) -> Result<(), ApiError> {
        let is_banned = |state: &State| state.agent_record(agent).is_some_and(|node| node.banned);
        if self.refuses_key(spki) && !self.consensus.read(is_banned) {
            return Err(AccessDenied::ClassicalAgent.into());
        }
        Ok(())
    }

    /// Checks the last and next keys of an agent that resumes.
    pub(crate) async fn check_resume_keys(
        &self,
        caller: &Caller,
        agent: &SpiffeId,
        keys: [&[u8]; 2],
    ) -> Result<(), ApiError> {
        if !keys.iter().any(|key| self.refuses_key(key)) {
            return Ok(());
        }
        let subject = self.consensus.read(audit_subject_if_agent_known(agent));
        self.denials.record_anonymous_refusal(
            caller,
            "agent.resume",
            subject,
            Refusal::NotAuthorized,
        );
        let denial = || self.consensus.read(|state| ban_or_eviction(agent, state));
        if denial().is_some() {
            self.confirm(caller).await?;
            if let Some(source) = denial() {
                let agent = agent.clone();
                return Err(AccessDenied::Agent { agent, source }.into());
            }
        }
        Err(AccessDenied::ClassicalAgent.into())
    }
}
