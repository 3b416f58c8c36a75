//! Bounds the memory used by large updates that agents have not received yet.
//!
//! Updates are sent in slices, and the listener accounts only for the current slice. An update of any size is admitted
//! while capacity remains, so an agent can be served however many entries it has.

use std::collections::BTreeMap;
use std::sync::Arc;

use mintmark_identity::spiffe_id::SpiffeId;
use parking_lot::{Mutex, MutexGuard};

/// Updates with more entries than this are considered large. Smaller updates normally fit in one slice.
const SMALL_UPDATE_ENTRIES_MAX: usize = 1_000;
/// About 150 MiB of typical entries.
const ENTRIES_IN_FLIGHT_MAX: usize = 500_000;
/// Allows one update for a lost connection that has not timed out yet, and one for the new connection.
const UPDATES_PER_AGENT_MAX: usize = 2;

/// The large updates in flight on this server.
#[derive(Debug, Clone, Default)]
pub struct LargeUpdates(Arc<Mutex<InFlight>>);

#[derive(Debug, Default)]
struct InFlight {
    entries: usize,
    updates_by_agent: BTreeMap<SpiffeId, usize>,
}

/// Too many large updates are in flight.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("too many large updates are in flight")]
pub struct NoRoom;

/// Accounts for one large update until it is dropped.
#[derive(Debug)]
pub struct LargeUpdatePermit {
    updates: LargeUpdates,
    agent: SpiffeId,
    entries: usize,
}

impl LargeUpdates {
    /// Admits an update with the given number of entries. Small updates do not need a permit.
    ///
    /// # Errors
    /// [`NoRoom`] if the update must be shed.
    pub fn admit(
        &self,
        agent: &SpiffeId,
        entries: usize,
    ) -> Result<Option<LargeUpdatePermit>, NoRoom> {
        if entries <= SMALL_UPDATE_ENTRIES_MAX {
            return Ok(None);
        }
        let mut in_flight = self.lock();
        let of_agent = in_flight.updates_by_agent.get(agent).copied().unwrap_or(0);
        if in_flight.entries >= ENTRIES_IN_FLIGHT_MAX || of_agent >= UPDATES_PER_AGENT_MAX {
            return Err(NoRoom);
        }
        in_flight.entries += entries;
        in_flight
            .updates_by_agent
            .insert(agent.clone(), of_agent + 1);
        Ok(Some(LargeUpdatePermit {
            updates: self.clone(),
            agent: agent.clone(),
            entries,
        }))
    }

    fn lock(&self) -> MutexGuard<'_, InFlight> {
        self.0.lock()
    }
}

impl Drop for LargeUpdatePermit {
    fn drop(&mut self) {
        let mut in_flight = self.updates.lock();
        in_flight.entries = in_flight.entries.saturating_sub(self.entries);
        let by_agent = &mut in_flight.updates_by_agent;
        if let Some(count) = by_agent.remove(&self.agent).filter(|count| *count > 1) {
            by_agent.insert(self.agent.clone(), count - 1);
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests")]

    use mintmark_state::testing::test_spiffe_id;

    use super::*;

    #[test]
    fn large_updates_are_shed_while_the_server_or_the_agent_has_too_many() {
        let updates = LargeUpdates::default();
        let [a, b] = ["/a", "/b"].map(test_spiffe_id);
        let held = [(); UPDATES_PER_AGENT_MAX].map(|()| updates.admit(&a, 2_000).unwrap());
        assert!(updates.admit(&a, 2_000).is_err());
        let huge = updates.admit(&b, ENTRIES_IN_FLIGHT_MAX * 2).unwrap();
        drop(held);
        assert!(updates.admit(&a, 2_000).is_err());
        assert!(updates.admit(&a, SMALL_UPDATE_ENTRIES_MAX).is_ok());
        drop(huge);
        assert!(updates.admit(&a, 2_000).is_ok());
        let in_flight = updates.lock();
        assert_eq!(
            (in_flight.entries, in_flight.updates_by_agent.len()),
            (0, 0)
        );
    }
}
