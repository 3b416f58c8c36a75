//! Checks that every placeholder in an archive stands for an event that the cluster recorded as missing.
//!
//! A placeholder contains only an event's hash, so anyone with write access could use one to hide that event.

use mintmark_client::failure::Failure;
use mintmark_proto::code;
use mintmark_proto::mintmark::audit::v1::Leaf;
use mintmark_records::leaf::{DECISION_ACCEPTED, REASON_ARCHIVED_PLACEHOLDERS};
use mintmark_tlog::tile::TILE_WIDTH;

use crate::leaf::read_hashed_leaf;
use crate::signed_log::{LeafContents, SignedLog};

#[derive(Default)]
pub(crate) struct ArchivedPlaceholders {
    last: Option<u64>,
    allowed_before: Option<u64>,
}

impl ArchivedPlaceholders {
    pub fn see(&mut self, leaf: &Leaf) {
        if !leaf.erased_sha256.is_empty() {
            self.last = Some(leaf.index);
        }
        self.see_record(leaf);
    }

    fn see_record(&mut self, leaf: &Leaf) {
        if leaf.action == "audit.archive"
            && leaf.decision == DECISION_ACCEPTED
            && let Some(end) = leaf.reason.strip_prefix(REASON_ARCHIVED_PLACEHOLDERS)
        {
            self.allowed_before = self.allowed_before.max(end.parse().ok());
        }
    }

    /// Fails unless the log allows every placeholder. If necessary, it searches the events from `first_unseen` on.
    pub async fn check(
        mut self,
        log: &mut SignedLog<'_>,
        first_unseen: u64,
    ) -> Result<(), Failure> {
        let mut tiles = first_unseen / TILE_WIDTH..log.tile_count();
        while let Some(last) = self.last
            && self.last >= self.allowed_before
        {
            let tile_index = tiles.next().ok_or_else(|| unrecorded_error(last))?;
            log.read([tile_index], LeafContents::Required, |tile| {
                for (index, bytes) in tile.leaves() {
                    self.see_record(&read_hashed_leaf(index, bytes)?);
                }
                Ok(())
            })
            .await?;
        }
        Ok(())
    }
}

/// This is not reported as tampering, because the record reaches the archive one checkpoint after the placeholder.
fn unrecorded_error(index: u64) -> Failure {
    let what = format!("event {index} is missing from the archive");
    Failure::new(code::LOG_MISSING, what)
        .with_reason("only its hash remains, and the log does not record that it was erased")
        .with_next_step(
            "if the archive is new, try again after its next upload; otherwise, restore the event's bundle from a \
             replica or an earlier version",
        )
}
