#![allow(clippy::unwrap_used, reason = "tests")]

use mintmark_runtime::testing::MemoryHost;

use super::*;
use crate::testing::{at_second, state};

fn leaf(epoch: u64) -> LeafPosition {
    LeafPosition {
        epoch,
        leaf_index: 3,
    }
}

#[test]
fn every_svid_without_a_place_in_the_present_log_counts_as_missing() {
    let entropy = MemoryHost::new(at_second(0), 1).host().entropy;
    let metrics = Arc::new(Metrics::default());
    // The agent has heard of epoch 1.
    let cache = AgentCache::new(state(Vec::new()));
    let (receipts, mut due) = AuditLogCheckQueue::new(entropy, cache, Arc::clone(&metrics));
    for place in [None, Some(LeafPosition::default())] {
        receipts.add_token("a.b.c", place);
        receipts.add_token("a.b.c", place);
    }
    assert_eq!(metrics.svids_missing_from_audit_log.get(), 4);
    assert!(due.0.try_recv().is_err());

    receipts.add_token("a.b.c", Some(leaf(1)));
    assert_eq!(due.0.try_recv().unwrap().leaf, leaf(1));
    // Looking it up showed that the cluster was restored.
    receipts.epoch.fetch_max(2, Relaxed);
    receipts.add_token("a.b.c", Some(leaf(1)));
    assert_eq!(metrics.svids_missing_from_audit_log.get(), 5);
}

#[test]
fn only_a_restore_excuses_an_svid_that_a_server_does_not_have() {
    let wanted = ExpectedLeaf {
        hash: [0; 32],
        leaf: leaf(2),
    };
    let says = |epoch| absent(epoch, &wanted, String::new());
    assert!(matches!(says(1), CheckResult::Beyond(_)));
    assert!(matches!(says(2), CheckResult::Missing(_)));
    assert!(matches!(says(3), CheckResult::Unknown(_)));
}
