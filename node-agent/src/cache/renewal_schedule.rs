//! Chooses renewal times so that a node's SVIDs share one request and one commit.
//!
//! A node divides time into slots, starting at a random offset, and prefers one slot in each cycle. An SVID takes the
//! slot in its renewal window that is nearest to a preferred one. SVIDs with the same lifetime therefore converge, but
//! none is renewed outside its window, and nodes that start together do not renew together.

use mintmark_identity::{
    clock::Timestamp, rotation::renewal_time_after_receipt, validity::Validity,
};

/// Slots in a renewal window. With fewer, SVIDs converge more slowly. With more, a fleet crowds at the window's ends.
const SLOTS_PER_WINDOW: i64 = 4;

/// Returns when to renew an SVID. `node_seed` must be the same for all SVIDs of a node.
#[must_use]
pub fn shared_renewal_time(
    validity: Validity,
    received_at: Timestamp,
    node_seed: u64,
) -> Timestamp {
    let [first, last] = [0, u64::MAX]
        .map(|seed| renewal_time_after_receipt(validity, received_at, seed).unix_millis());
    let slot = (last.saturating_sub(first) / SLOTS_PER_WINDOW).max(1);
    // A cycle leads from one renewal to the middle of the next window.
    let to_middle = first
        .midpoint(last)
        .saturating_sub(validity.issue_time().unix_millis());
    let cycle = (to_middle / slot).max(1) * slot;
    let offset = node_seed.cast_signed().rem_euclid(cycle);
    let start = first.saturating_add(offset.saturating_sub(first).rem_euclid(slot));
    let slots = (0..SLOTS_PER_WINDOW).map(|number| start.saturating_add(number * slot).min(last));
    let nearest = slots.min_by_key(|at| {
        let past = at.saturating_sub(offset).rem_euclid(cycle);
        past.min(cycle - past)
    });
    Timestamp::from_unix_millis(nearest.unwrap_or(first))
}

#[cfg(test)]
mod tests {
    use std::collections::{BTreeMap, BTreeSet};

    use mintmark_identity::rotation::renewal_time;

    use super::*;
    use crate::testing::at_second;

    const START: i64 = 1_800_000_000;

    fn renew(issued: i64, node: u64) -> i64 {
        let validity = Validity {
            not_before: at_second(issued - 10),
            not_after: at_second(issued + 3_600),
        };
        assert_eq!(validity.issue_time(), at_second(issued));
        let at = shared_renewal_time(
            validity,
            at_second(issued),
            node.wrapping_mul(0x9e37_79b9_7f4a_7c15),
        );
        assert!((renewal_time(validity, 0)..=renewal_time(validity, u64::MAX)).contains(&at));
        at.unix_secs()
    }

    #[test]
    fn the_svids_of_a_node_converge_within_their_windows() {
        for (node, latency) in (0..50).zip([0, 2].into_iter().cycle()) {
            let after_six_hours = (0..20).map(|pod| {
                let mut renewals = std::iter::successors(Some(START + pod * 83), |at| {
                    Some(renew(at + latency, node))
                });
                renewals.find(|at| *at > START + 6 * 3_600)
            });
            assert_eq!(
                after_six_hours.collect::<BTreeSet<_>>().len(),
                1,
                "node {node}"
            );
        }
    }

    #[test]
    fn nodes_that_start_together_renew_apart() {
        let mut per_ten_seconds = BTreeMap::new();
        for node in 0..1_000 {
            *per_ten_seconds.entry(renew(START, node) / 10).or_insert(0) += 1;
        }
        assert!(
            per_ten_seconds.values().all(|nodes| *nodes < 100),
            "{per_ten_seconds:?}"
        );
    }
}
