//! Deletes an entry and bans an agent in a healthy cluster.
//!
//! One second after the operator gets the confirmation, an agent that receives updates has dropped
//! the affected SVIDs, and no workload receives them again (P3).
//!
//! `crate::invariant` checks the log's later contents.

use std::time::Duration;

use mintmark_identity::entry::EntryId;

use super::{Simulation, agent_names};
use crate::invariant::InvariantViolation;
use crate::oracle::OperatorAnswer;
use crate::sim::agent::UID_BASE;
use crate::sim::operator::OperatorOrder;

const GONE: &str = "what is taken back is gone within a second";
/// How long an agent may have it.
pub(super) const WITHDRAWAL_GRACE: Duration = Duration::from_secs(1);
/// How long it is looked at, the grace included.
const WATCH: Duration = Duration::from_secs(2);
/// How long an answer may take, and the news of an entry: an agent notices a lost connection within 27 s.
const PATIENCE: Duration = Duration::from_secs(40);
/// Name of the entry that is made for this.
const KEY: &str = "taken-back";

impl Simulation<'_> {
    /// Makes an entry, deletes it, and bans its agent.
    pub(super) fn check_deletion_and_ban(&mut self) -> Result<(), InvariantViolation> {
        let Some((name, agent)) = self.last_unbanned_agent() else {
            return Ok(());
        };
        let make = OperatorOrder::CreateEntry {
            key: KEY.to_owned(),
            parent: agent.clone(),
            path: format!("/extra/{KEY}"),
            uid: UID_BASE,
        };
        self.run_order(make)?;
        let id = self.world.lock().oracle.entry_id(KEY);
        let id = id.and_then(|id| EntryId::parse(&id).ok());
        let id = id.expect("an entry that was made has an id");
        self.until("an agent learns of its entries", PATIENCE, |this| {
            let missing = || format!("{name} does not have {id}");
            this.has(&name, &id).then_some(()).ok_or_else(missing)
        })?;

        // It may be deleted already, so the response does not matter.
        self.order(&self.members().1[0], OperatorOrder::DeleteFederation);
        let key = KEY.to_owned();
        let deleted = self.run_order(OperatorOrder::DeleteEntry { key })?;
        self.run_and_watch(GONE, deleted, |this| {
            let has = this.has(&name, &id);
            has.then(|| format!("{name} still has the deleted entry {id}"))
        })?;

        self.world.lock().banned.insert(name.clone());
        // Envoy and the files use only the first entry. In the other runs, the ban takes it from them.
        if self.plan.shape.seed.is_multiple_of(3) {
            self.run_order(OperatorOrder::DeleteEntry {
                key: format!("{name}/0"),
            })?;
            self.run_for(WATCH)?;
        }
        let banned = self.run_order(OperatorOrder::Ban { agent })?;
        self.run_and_watch(GONE, banned, |this| {
            let serves = this.serves(&name) || this.was_given(&name, banned + WITHDRAWAL_GRACE);
            serves.then(|| format!("{name}, which is banned, still serves"))
        })
    }

    /// The last agent that is not banned.
    pub(super) fn last_unbanned_agent(&self) -> Option<(String, String)> {
        let inner = self.world.lock();
        let mut agents = agent_names(&self.plan.shape).into_iter().rev();
        let name = agents.find(|name| !inner.banned.contains(name))?;
        let id = inner.agent_ids[&name].clone();
        Some((name, id))
    }

    /// Has an operator do it; returns when they were told that it is done.
    pub(super) fn run_order(
        &mut self,
        order: OperatorOrder,
    ) -> Result<Duration, InvariantViolation> {
        let (_, servers) = self.members();
        let turn = usize::try_from(self.plan.shape.seed).unwrap_or(0) % servers.len();
        let ticket = self.world.lock().oracle.record_order.len();
        self.order(&servers[turn], order.clone());
        let mut done = Duration::ZERO;
        self.until("an order in peace is obeyed", PATIENCE, |this| {
            let inner = this.world.lock();
            let mut asked = inner.oracle.record_order[ticket..].iter();
            let asked = asked.find(|asked| asked.order == order);
            let has_happened =
                matches!(&order, OperatorOrder::Revoke(authority) if this.is_retired(authority));
            match asked.and_then(|asked| asked.answered.as_ref()) {
                Some((at, OperatorAnswer::Done | OperatorAnswer::Entry(_))) => {
                    done = *at;
                    Ok(())
                }
                Some((at, OperatorAnswer::Refused(_))) if has_happened => {
                    done = *at;
                    Ok(())
                }
                answer => Err(format!("{order:?}: {answer:?}")),
            }
        })?;
        Ok(done)
    }

    /// Continues the run, and checks for violations after the grace period.
    pub(super) fn run_and_watch(
        &mut self,
        property: &'static str,
        since: Duration,
        mut wrong: impl FnMut(&Self) -> Option<String>,
    ) -> Result<(), InvariantViolation> {
        while self.sim.elapsed() < since + WATCH {
            self.step()?;
            let at = self.sim.elapsed();
            if at > since + WITHDRAWAL_GRACE
                && let Some(seen) = wrong(self)
            {
                return Err(InvariantViolation::new(property, at, seen));
            }
        }
        Ok(())
    }

    fn has(&self, agent: &str, entry: &EntryId) -> bool {
        let inner = self.world.lock();
        let state = inner.agents.get(agent).map(|agent| agent.borrow().clone());
        state.is_some_and(|state| {
            state.entries.get(entry).is_some() || state.svids.contains_key(entry)
        })
    }

    fn serves(&self, agent: &str) -> bool {
        let inner = self.world.lock();
        let state = inner.agents.get(agent).map(|agent| agent.borrow().clone());
        state.is_some_and(|state| !state.entries.is_empty() || !state.svids.is_empty())
    }

    /// Whether a workload of this machine was given anything after that.
    pub(super) fn was_given(&self, machine: &str, after: Duration) -> bool {
        let inner = self.world.lock();
        let mut svids = inner.oracle.record_svid.iter().rev();
        let mut tokens = inner.oracle.tokens.iter().rev();
        svids.any(|one| one.machine == machine && one.at > after)
            || tokens.any(|one| one.machine == machine && one.at > after)
    }
}
