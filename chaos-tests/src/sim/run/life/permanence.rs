//! Revocation is permanent: whatever any epoch's log has withdrawn is withdrawn after every later step.

use std::collections::BTreeSet;

use mintmark_identity::spiffe_id::SpiffeId;
use mintmark_state::{State, is_pending_or_in_bundle};

use super::Checked;
use crate::oracle::Oracle;
use crate::sim::run::Simulation;

const PERMANENT: &str = "revocation is permanent";

#[derive(Default)]
pub(super) struct Revocations {
    agents: BTreeSet<String>,
    evicted: BTreeSet<String>,
    entries: BTreeSet<String>,
    pub(super) authorities: BTreeSet<String>,
}

impl Revocations {
    pub(super) fn add_from(&mut self, oracle: &Oracle) {
        for event in oracle
            .longest_log()
            .filter(|event| event.decision == "accepted")
        {
            match event.action.as_str() {
                "agent.ban" => self.agents.extend([event.subject]),
                "agent.evict" => self.evicted.extend([event.subject]),
                "entry.delete" => self.entries.extend(event.entry.map(|entry| entry.entry_id)),
                "authority.revoke" => self.authorities.extend([event.subject]),
                _ => {}
            }
        }
    }

    fn first_revived(&self, state: &State) -> Option<String> {
        let is_banned = |id: &str| {
            state
                .agent_record(&SpiffeId::parse(id).unwrap())
                .is_some_and(|one| one.banned)
        };
        let agent = self.agents.iter().find(|id| !is_banned(id));
        let entry = state
            .entries()
            .find(|one| self.entries.contains(&one.id.to_string()));
        let authority = self
            .authorities
            .iter()
            .find(|id| state.authority(id).is_some_and(is_pending_or_in_bundle));
        let agent = agent.map(|id| format!("{id} is no longer banned"));
        let evicted = self
            .evicted
            .iter()
            .find(|id| state.is_active_agent(&SpiffeId::parse(id).unwrap()));
        agent
            .or(evicted.map(|id| format!("the evicted agent {id} is back")))
            .or(entry.map(|one| format!("the deleted entry for {} is back", one.spiffe_id)))
            .or(authority.map(|id| format!("the revoked authority {id} is trusted")))
    }
}

impl Simulation<'_> {
    pub(super) fn check_revocations(&self) -> Checked {
        let revived = self.read_state(|state| self.life.revoked.first_revived(state));
        revived.map_or(Ok(()), |seen| Err(self.violation(PERMANENT, seen)))
    }
}
