//! Tracks which audit leaves each member still needs for its disk or sinks, as reported through [`super::compare`].
//!
//! An unreachable member's last report stays in effect. A member that has never reported is assumed to need every leaf,
//! unless it runs a release that predates this report.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::{Mutex, MutexGuard};

use super::type_config::NodeId;
use crate::store::leaves::LeafStore;

/// The first leaf that each member needs. Clones share state.
#[derive(Debug, Clone, Default)]
pub struct LeafRetentionTracker(Arc<Mutex<FirstNeededLeaves>>);

#[derive(Debug, Default)]
struct FirstNeededLeaves {
    /// The first leaf that has not yet been delivered to all of this member's sinks.
    own_sinks: u64,
    others: BTreeMap<NodeId, u64>,
}

impl LeafRetentionTracker {
    /// Records that this member's sinks have received all leaves before `first_undelivered`.
    pub fn set_first_undelivered(&self, first_undelivered: u64) {
        self.lock().own_sinks = first_undelivered;
    }

    #[must_use]
    pub fn own_first_needed_leaf(&self, leaves: &LeafStore) -> u64 {
        self.lock().own_sinks.min(leaves.first_unreadable())
    }

    /// Records the first leaf that a member needs. Older releases report `None`.
    pub fn record_first_needed_leaf(&self, member: NodeId, reported: Option<u64>) {
        self.lock()
            .others
            .insert(member, reported.unwrap_or(u64::MAX));
    }

    pub fn retain(&self, is_member: impl Fn(NodeId) -> bool) {
        self.lock().others.retain(|node, _| is_member(*node));
    }

    /// Returns the lowest leaf index needed by any of `members`, along with the member that needs it.
    #[must_use]
    pub fn first_leaf_needed_by(
        &self,
        members: impl Iterator<Item = NodeId>,
    ) -> Option<(u64, NodeId)> {
        let known = self.lock();
        let needed = members.map(|node| (known.others.get(&node).copied().unwrap_or(0), node));
        needed.min()
    }

    fn lock(&self) -> MutexGuard<'_, FirstNeededLeaves> {
        // No critical section leaves the values inconsistent.
        self.0.lock()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_member_needs_what_it_last_said_and_everything_before_it_spoke() {
        let needs = LeafRetentionTracker::default();
        let first = |members: &[NodeId]| needs.first_leaf_needed_by(members.iter().copied());
        assert_eq!(first(&[]), None, "a single server");
        assert_eq!(first(&[2]), Some((0, 2)));
        needs.record_first_needed_leaf(2, Some(7));
        needs.record_first_needed_leaf(3, None);
        assert_eq!(first(&[3, 2]), Some((7, 2)));
        assert_eq!(first(&[3]), Some((u64::MAX, 3)), "an older release");
        needs.retain(|node| node != 2);
        assert_eq!(first(&[2]), Some((0, 2)));
    }
}
