//! Determines how urgent an agent's request is, and parks it if nobody is waiting for it.
//!
//! A parked request is authorized again, because its SVID may have been superseded or revoked in the meantime.

use mintmark_access::{Action, Caller, Permit};
use mintmark_identity::rotation::urgent_renewal_time;
use mintmark_proto::urgency::{URGENCY_HEADER, Urgency};
use mintmark_state::State;
use tonic::Request;

use super::RequestGuard;
use super::caller::verified_svid;
use super::error::ApiError;
use crate::issuance::admission::{AgentWork, Turn, active_agent};

impl RequestGuard {
    /// Like [`Self::authorize`], but a background request also waits here for spare capacity. That wait is intended, so
    /// it stays out of the metrics of issuance.
    ///
    /// # Errors
    /// Fails if the request is denied or shed.
    pub async fn authorize_work<T: Sync>(
        &self,
        request: &Request<T>,
        action: Action,
        work: AgentWork,
    ) -> Result<(Caller, Permit, Turn), ApiError> {
        let (caller, permit) = self.authorize(request, action).await?;
        let header = request.metadata().get(URGENCY_HEADER);
        let claimed = Urgency::from_header(header.map(|value| value.as_bytes()));
        let urgency = match work {
            AgentWork::Svids(_) | AgentWork::Token => claimed,
            AgentWork::OwnSvid => self.own_svid_urgency(request.extensions(), claimed),
            AgentWork::Proof => claimed.min(Urgency::Deferrable),
        };
        let Some(agent) = active_agent(&caller).filter(|_| urgency == Urgency::Background) else {
            return Ok((caller, permit, Turn::Pending(urgency)));
        };
        let slot = self
            .admission
            .admit(agent, work, Turn::Pending(urgency))
            .await?;
        let (caller, permit) = self.authorize(request, action).await?;
        Ok((caller, permit, Turn::Granted(slot)))
    }

    /// Judges by the presented SVID. A rotation makes a whole fleet renew early, and older agents send no urgency.
    fn own_svid_urgency(&self, extensions: &tonic::Extensions, claimed: Urgency) -> Urgency {
        let now = self.host.clock.now();
        let Some(svid) = verified_svid(extensions.get(), &self.consensus, now) else {
            return Urgency::Normal;
        };
        let is_tainted = |state: &State| {
            state
                .authority(&svid.authority_id)
                .is_some_and(|one| one.tainted)
        };
        if urgent_renewal_time(svid.validity) <= now {
            Urgency::Expiring
        } else if self.consensus.read(is_tainted) {
            // The authority may be revoked long before the SVID expires.
            claimed
        } else {
            claimed.min(Urgency::Normal)
        }
    }
}
