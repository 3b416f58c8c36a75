//! Liveness with distant servers and slow disks, before any fault is injected.

use std::time::Duration;

use super::Simulation;
use crate::invariant::InvariantViolation;
use crate::sim::agent::UID_BASE;

const ISSUES: &str = "distant servers with slow disks keep issuing";
const KEEPS_LEADER: &str = "distant servers with slow disks keep their leader";
/// Renewals that every workload has to see.
const RENEWALS: u32 = 3;
/// Time for a renewal beyond the SVID's lifetime. The renewal is due before half of that has passed.
const RENEWAL_SLACK: Duration = Duration::from_secs(5);

impl Simulation<'_> {
    pub(super) fn check_liveness_under_slow_conditions(
        &mut self,
    ) -> Result<(), InvariantViolation> {
        if self.plan.shape.conditions.is_none() {
            return Ok(());
        }
        let limit = Duration::from_secs(self.plan.shape.svid_ttl_seconds) + RENEWAL_SLACK;
        for _ in 0..RENEWALS {
            let since = self.world.lock().oracle.record_svid.len();
            self.until(ISSUES, limit, |this| this.have_new_svids(since))?;
        }
        // The first server elected itself in term 1, and nothing has failed since.
        let views = self.views.servers().iter();
        match views.max_by_key(|(_, view)| view.status.term) {
            Some((name, view)) if view.status.term > 1 => {
                let seen = format!("{name} is in term {}", view.status.term);
                Err(InvariantViolation::new(
                    KEEPS_LEADER,
                    self.sim.elapsed(),
                    seen,
                ))
            }
            _ => Ok(()),
        }
    }

    /// Whether every workload holds an SVID that is not among the first `since` that were delivered.
    fn have_new_svids(&self, since: usize) -> Result<(), String> {
        let world = self.world.lock();
        let earlier = &world.oracle.record_svid[..since];
        for (machine, user) in self.users() {
            let held = world.oracle.held.get(&(machine.clone(), UID_BASE + user));
            let mut held = held.into_iter().flatten();
            if !held.any(|svid| earlier.iter().all(|old| old.svid_hash != svid.svid_hash)) {
                return Err(format!("user {user} of {machine} has no new SVID"));
            }
        }
        Ok(())
    }
}
