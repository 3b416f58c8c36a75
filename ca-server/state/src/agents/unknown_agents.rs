//! Decides how to treat an agent that presents an SVID unknown to the state.
//!
//! Data that was deliberately removed from the state, such as banned or evicted agents and expired SVIDs, is never
//! treated as lost. In ambiguous cases, the agent must attest again. `epoch` puts issuance on hold and readmits agents.

use mintmark_identity::clock::Timestamp;
use mintmark_identity::spiffe_id::SpiffeId;
use mintmark_proto::key_binding::is_binding_method;
use mintmark_proto::mintmark::raft::v1::{AdoptAgent, HoldIssuing};
use mintmark_proto::mintmark::state::v1::AttestedNode;

use crate::State;
use crate::agents::{RESUME_OFFLINE_MAX, join_token_hash};
use crate::core::apply_context::ISSUANCE_CLOCK_SKEW_MAX;
use crate::core::refusals::{CommandRefusal, Decision};

/// The action to take for an agent whose SVID is not recorded in the state.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum UnknownAgentAction {
    /// Refuse the agent, because it was removed deliberately or must attest again.
    Refuse,
    /// Readmit the agent, because its SVID was issued during the period lost in a restore.
    Readmit,
    /// Tell the agent to retry after an operator has confirmed the restore.
    AwaitRestoreConfirmation,
    /// Hold issuance, because the SVID proves that the state has lost data.
    HoldIssuance,
}

impl State {
    /// Decides how to treat an agent that presented this SVID, whose signature has been verified. The local state may
    /// lag, so `apply()` checks again.
    #[must_use]
    pub fn decide_unknown_agent(&self, svid: &AdoptAgent, now: Timestamp) -> UnknownAgentAction {
        // A token agent that joins again gets a new ID. An SVID dated after its eviction therefore comes from a wrong
        // clock or from the other half of a split cluster.
        let is_evicted = |id: SpiffeId| join_token_hash(&id).is_some() && self.was_evicted(&id);
        if SpiffeId::parse(&svid.agent_id).is_ok_and(is_evicted) {
            return UnknownAgentAction::Refuse;
        }
        let now = now.max(self.now);
        let known = self.serials.check_serial_is_unknown(&svid.serial);
        let (checked, answer) = if self.issuance_hold().is_some() {
            (
                self.check_issued_during_data_loss(svid, now),
                UnknownAgentAction::AwaitRestoreConfirmation,
            )
        } else if self.is_explained_by_restore(Timestamp::from_unix_millis(svid.issued_at_ms), now)
        {
            // In earlier formats, `apply()` performs only the first of these two checks.
            let adopted = self.check_adoption(svid, now).map(drop);
            let checked = adopted.and_then(|()| self.check_issued_during_data_loss(svid, now));
            // An SVID carries no selectors, so a readmitted node would not match any alias. Refuse the node if its
            // method allows it to attest again immediately.
            let agent = SpiffeId::parse(&svid.agent_id).ok();
            let agent = agent.filter(|agent| self.nodes.get(agent).is_none());
            let method = agent.as_ref().and_then(|id| id.path().split('/').nth(3));
            if method.is_some_and(is_binding_method) {
                (checked, UnknownAgentAction::Refuse)
            } else {
                (checked, UnknownAgentAction::Readmit)
            }
        } else {
            let presented = HoldIssuing {
                agent_id: svid.agent_id.clone(),
                serial: svid.serial.clone(),
                issued_at_ms: svid.issued_at_ms,
                not_after_ms: svid.not_after_ms,
            };
            (
                self.check_proof_of_data_loss(&presented, now),
                UnknownAgentAction::HoldIssuance,
            )
        };
        known
            .and(checked)
            .map_or(UnknownAgentAction::Refuse, |()| answer)
    }

    /// Checks that an SVID with an unknown serial number proves data loss.
    pub(crate) fn check_proof_of_data_loss(
        &self,
        presented_proof: &HoldIssuing,
        now: Timestamp,
    ) -> Decision<()> {
        let agent = self.parse_agent_id(&presented_proof.agent_id)?;
        let issued_at = Timestamp::from_unix_millis(presented_proof.issued_at_ms);
        self.check_not_withdrawn(&agent, issued_at)?;
        if presented_proof.not_after_ms > now.unix_millis() {
            return Ok(());
        }
        // Serial numbers are pruned on expiry, but the agent's record still has the time of its last issuance.
        let known = self.nodes.get(&agent).map(|node| last_given(&node.record));
        match known {
            Some(known) if issued_at > known.saturating_add(ISSUANCE_CLOCK_SKEW_MAX) => Ok(()),
            _ => Err(CommandRefusal::lost_svid_expired()),
        }
    }

    /// Checks that the agent may have received this SVID during the lost period.
    pub(crate) fn check_issued_during_data_loss(
        &self,
        presented_svid: &AdoptAgent,
        now: Timestamp,
    ) -> Decision<()> {
        let agent = self.parse_agent_id(&presented_svid.agent_id)?;
        let issued_at = Timestamp::from_unix_millis(presented_svid.issued_at_ms);
        self.check_not_withdrawn(&agent, issued_at)?;
        if now.since(issued_at) > RESUME_OFFLINE_MAX {
            return Err(CommandRefusal::lost_svid_too_old());
        }
        match self.nodes.get(&agent) {
            Some(node)
                if last_given(&node.record)
                    >= issued_at.saturating_add(ISSUANCE_CLOCK_SKEW_MAX) =>
            {
                Err(CommandRefusal::newer_svid_known())
            }
            None if issued_at <= self.evictions_unknown_until() => {
                Err(CommandRefusal::perhaps_evicted())
            }
            _ => Ok(()),
        }
    }

    /// Rejects an agent that is banned, or that was evicted after the given SVID issuance time.
    fn check_not_withdrawn(&self, agent: &SpiffeId, issued_at: Timestamp) -> Decision<()> {
        if self.nodes.get(agent).is_some_and(|node| node.record.banned) {
            return Err(CommandRefusal::agent_banned(agent));
        }
        let evictions = self.evictions.as_ref();
        if evictions.is_some_and(|evictions| evictions.was_evicted_since(agent, issued_at)) {
            return Err(CommandRefusal::evicted_since());
        }
        Ok(())
    }

    /// Returns the time before which evictions may be unrecorded. An unknown agent with an older SVID may have been
    /// evicted. For a newer SVID, any eviction was either recorded or fell in the lost period.
    fn evictions_unknown_until(&self) -> Timestamp {
        let end_of_time = Timestamp::from_unix_millis(i64::MAX);
        let remembered = self.evictions.as_ref();
        let remembered = remembered.map_or(
            end_of_time,
            crate::agents::evictions::Evictions::complete_since,
        );
        let known = self.epoch_start().map_or(end_of_time, |rebirth| {
            Timestamp::from_unix_millis(rebirth.known_until_ms)
                .saturating_add(ISSUANCE_CLOCK_SKEW_MAX)
        });
        remembered.min(known)
    }
}

/// Returns the time at which the agent last received an SVID, or its attestation time if it has not received one since.
fn last_given(record: &AttestedNode) -> Timestamp {
    let at_ms = match record.last_issued_at_ms {
        0 => record.attested_at_ms,
        at_ms => at_ms,
    };
    Timestamp::from_unix_millis(at_ms)
}
