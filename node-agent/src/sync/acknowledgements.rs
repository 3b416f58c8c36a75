//! Decides which saved positions a stream acknowledges, because each message wakes its server.
//!
//! An update that only advances the position or changes the schedule of a taint needs no acknowledgement.

use mintmark_proto::mintmark::agent::v1::{self as pb, agent_message::Acknowledge};

use super::from_wire;
use crate::cache::state::ServerPosition;

pub(super) struct AcknowledgementFilter {
    /// The position of the last update that needs an acknowledgement.
    required: Option<ServerPosition>,
    tainted_authorities: Vec<String>,
    sent: Option<Acknowledge>,
}

impl AcknowledgementFilter {
    /// `applied` must be acknowledged, because the previous stream may have ended before it was saved.
    pub(super) fn new(applied: Option<ServerPosition>, tainted_authorities: Vec<String>) -> Self {
        Self {
            required: applied,
            tainted_authorities,
            sent: None,
        }
    }

    pub(super) fn record_update(&mut self, update: &pb::Update) {
        let has_changes = update.complete
            || !update.entries.is_empty()
            || !update.removed_entry_ids.is_empty()
            || !update.bundles.is_empty()
            || !update.removed_bundles.is_empty()
            || update.defaults.is_some()
            || update
                .tainted_authorities
                .iter()
                .any(|id| !self.tainted_authorities.contains(id));
        if has_changes {
            self.required = update.position.as_ref().map(from_wire);
        }
        self.tainted_authorities
            .clone_from(&update.tainted_authorities);
    }

    /// Returns true if the message must be sent, and then records it as sent.
    pub(super) fn admit(&mut self, next: Acknowledge) -> bool {
        let is_needed = self.sent.is_none_or(|sent| {
            sent.bundle_sequence != next.bundle_sequence
                || sent.holds_nothing_tainted != next.holds_nothing_tainted
                || sent.position.as_ref().map(from_wire) < self.required
        });
        if is_needed {
            self.sent = Some(next);
        }
        is_needed
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn saved(index: u64, holds_nothing_tainted: bool) -> Acknowledge {
        Acknowledge {
            position: Some(pb::Position { epoch: 1, index }),
            holds_nothing_tainted,
            ..Acknowledge::default()
        }
    }

    fn update(index: u64, tainted: &str) -> pb::Update {
        pb::Update {
            position: Some(pb::Position { epoch: 1, index }),
            tainted_authorities: vec![tainted.to_owned()],
            ..pb::Update::default()
        }
    }

    #[test]
    fn only_a_taint_and_the_end_of_its_renewals_are_acknowledged() {
        let mut filter = AcknowledgementFilter::new(None, Vec::new());
        assert!(filter.admit(saved(1, true)));
        filter.record_update(&update(2, "old"));
        assert!(filter.admit(saved(2, false)));
        filter.record_update(&update(3, "old"));
        assert!(!filter.admit(saved(3, false)));
        assert!(filter.admit(saved(3, true)));
        filter.record_update(&update(4, "unused"));
        assert!(
            filter.admit(saved(4, true)),
            "the revocation waits for this position"
        );
    }

    #[test]
    fn a_resumed_stream_acknowledges_only_until_the_earlier_updates_are_saved() {
        let applied = ServerPosition { epoch: 1, index: 2 };
        let mut filter = AcknowledgementFilter::new(Some(applied), vec!["old".to_owned()]);
        filter.record_update(&update(3, "old"));
        assert_eq!(
            [1, 2, 3].map(|index| filter.admit(saved(index, true))),
            [true, true, false]
        );
    }
}
