//! Renews the agent's SVID with the servers' spare capacity, for as long as the current one is of use.

use std::time::Duration;

use mintmark_identity::clock::Timestamp;
use mintmark_proto::urgency::Urgency;

use super::{AgentSvidManager, AttemptFailure, IdentityStep, store::StoredIdentity};
use crate::{
    cache::{renewal_urgency::RenewalUrgency, state::AgentState},
    verify,
};

/// How long a background request may still complete after servers have rejected the SVID that it presented.
const RESPONSE_GRACE: Duration = Duration::from_secs(2);

impl AgentSvidManager {
    /// Performs a step at the urgency that the current SVID calls for.
    pub(super) async fn request_paced(
        &mut self,
        step: IdentityStep,
        identity: Option<&StoredIdentity>,
    ) -> Result<StoredIdentity, AttemptFailure> {
        let Some(own) = identity.filter(|_| step == IdentityStep::Renew) else {
            return self.request(step, identity, Urgency::Normal).await;
        };
        let urgency = self.urgency_of(own);
        let level = urgency(&self.cache.current(), self.host.clock.now()).level;
        // A background call waits for a stream, which the servers may refuse until the agent has a new SVID.
        if level != Urgency::Background || !*self.connected.borrow() {
            return self
                .request(step, identity, level.max(Urgency::Deferrable))
                .await;
        }
        let slot = self.background_slot.clone();
        let rejected = self
            .superseded_svid_watch
            .wait_for_rejection(self.last_svid_version);
        let parked = slot.run_last(urgency, Box::pin(self.request(step, identity, level)));
        tokio::select! {
            biased;
            done = parked => done.unwrap_or(Err(AttemptFailure::Interrupted)),
            // Before format 10, the attestation itself causes a rejection, just ahead of its response.
            () = async { rejected.await; tokio::time::sleep(RESPONSE_GRACE).await } => Err(AttemptFailure::Interrupted),
        }
    }

    /// Returns the urgency of renewing this SVID, as a function of the agent's state and the time.
    pub(super) fn urgency_of(
        &self,
        own: &StoredIdentity,
    ) -> impl Fn(&AgentState, Timestamp) -> RenewalUrgency + use<> {
        let validity = own.svid.validity();
        let is_rejected = self
            .superseded_svid_watch
            .is_rejected(self.last_svid_version);
        let authority = verify::own_svid_authority_id(
            &own.chain,
            &self.trust.current_authorities(),
            self.host.clock.now(),
        );
        move |state, now| match &authority {
            Some(id) if !is_rejected && state.denial.is_none() => {
                state.renewal_urgency(validity, id, now)
            }
            _ => RenewalUrgency::AWAITED,
        }
    }

    async fn request(
        &mut self,
        step: IdentityStep,
        identity: Option<&StoredIdentity>,
        urgency: Urgency,
    ) -> Result<StoredIdentity, AttemptFailure> {
        match (step, identity) {
            (IdentityStep::Renew | IdentityStep::Resume, Some(own)) if self.can_reattest() => {
                self.reattest_or_renew(step, own, urgency).await
            }
            (IdentityStep::Renew, Some(own)) => self.renew(own, urgency).await,
            (IdentityStep::Resume, Some(own)) => self.resume(own).await,
            _ => self.attest(None, urgency).await,
        }
    }
}
