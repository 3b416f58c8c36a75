//! Records what readers need to answer questions about history without scanning it: the periods that restores lost, the
//! resets of the clock, accepted losses, and the roots of the archive's search index.

use mintmark_identity::clock::Timestamp;
use mintmark_proto::mintmark::audit::v1::{ClockReset, Gap, GapKind, Leaf};
use mintmark_proto::mintmark::raft::v1::{BeginEpoch, CommandResult};
use mintmark_proto::mintmark::state::v1::{ArchiveIndex, IndexNode};
use mintmark_records::leaf::REASON_ACCEPTED_LOSS;

use super::PATH_LENGTH_MAX;
use crate::State;
use crate::core::apply_context::{ApplyContext, leaf_with_subject};
use crate::core::event::Event;
use crate::core::format::FORMAT_ARCHIVE_INDEX;
use crate::core::refusals::{CommandRefusal, Decision};

/// An intact index has at most 30 roots per level. Each damaged node adds its siblings until it is rebuilt.
const INDEX_ROOTS_MAX: usize = 4096;

fn restore_gap(since_ms: i64, until_ms: i64) -> Gap {
    Gap {
        kind: GapKind::Restored.into(),
        since_ms,
        until_ms,
        ..Gap::default()
    }
}

impl State {
    /// Every version of the index describes the log correctly, so an outdated proposal only repeats work.
    pub(super) fn record_archive_index(
        &mut self,
        context: &mut ApplyContext<'_>,
        index: &ArchiveIndex,
    ) -> Decision<CommandResult> {
        self.check_format(FORMAT_ARCHIVE_INDEX)?;
        let bounds = index.roots.iter().flat_map(|root| [root.first, root.end]);
        let is_valid =
            |root: &IndexNode| root.directory.len() <= PATH_LENGTH_MAX && root.sha256.len() == 32;
        if self.storage.record.parts.is_empty()
            || index.roots.len() > INDEX_ROOTS_MAX
            || !index.roots.iter().all(is_valid)
            || !bounds.chain([self.audit_size()]).is_sorted()
        {
            return Err(CommandRefusal::invalid(
                "the index does not match the audit archive",
            ));
        }
        self.storage.record.index.clone_from(&index.roots);
        context.emit(Event::AuditStorageChanged);
        Ok(CommandResult::default())
    }

    /// Accepts the known losses if the settings allow it. The next release, which also does so, may be days away.
    pub(crate) fn accept_losses_if_allowed(&mut self, context: &mut ApplyContext<'_>) {
        if self.format_version() >= FORMAT_ARCHIVE_INDEX
            && self.settings().is_some_and(|all| all.drop_unarchived)
        {
            self.accept_losses(context);
        }
    }

    /// Accepts the known losses, and appends an event for each. Offline verifiers excuse no other missing object.
    pub(super) fn accept_losses(&mut self, context: &mut ApplyContext<'_>) {
        let mut damaged = self.storage.record.damaged.clone();
        for object in &mut self.storage.record.damaged {
            object.accepted = true;
        }
        if damaged.is_empty() || self.format_version() < FORMAT_ARCHIVE_INDEX {
            return;
        }
        if std::mem::replace(&mut self.storage.record.losses_audited, true) {
            damaged.retain(|object| !object.accepted);
        }
        for object in damaged {
            let reason = format!("{REASON_ACCEPTED_LOSS}{}", object.path);
            let leaf =
                leaf_with_subject(context, "audit.archive", self.audit_log_name().to_owned());
            self.append_leaf(context, Leaf { reason, ..leaf });
        }
    }

    /// Records that time steps back at the next event.
    pub(crate) fn record_clock_reset(&mut self, from: Timestamp, to: Timestamp) {
        if to < from {
            let reset = ClockReset {
                first: self.audit_size(),
                from_ms: from.unix_millis(),
                to_ms: to.unix_millis(),
            };
            self.storage.record.clock_resets.push(reset);
        }
    }

    /// Records the period that a new epoch lacks. Call it before the log's key changes.
    pub(crate) fn record_lost_period(&mut self, body: &BeginEpoch, now: Timestamp) {
        if self.format_version() < FORMAT_ARCHIVE_INDEX {
            return;
        }
        let (size, now_ms) = (self.audit_size(), now.unix_millis());
        let mut restores = self.confirmed_restores();
        // Reverted servers continued their log, so nothing marks the point where it forked.
        let was_reverted = self.issuance_hold().is_some();
        let was_clock_wrong = self
            .storage
            .record
            .clock_resets
            .last()
            .is_some_and(|reset| reset.first == size);
        let since_ms = if was_reverted || was_clock_wrong {
            0
        } else {
            body.known_until_ms.min(now_ms)
        };
        // Any other epoch only changes the number of an earlier restore.
        if was_reverted || body.only_server.is_some() || restores.is_empty() {
            restores.push(Gap {
                vkey: self
                    .log_verifier()
                    .map(ToString::to_string)
                    .unwrap_or_default(),
                ..restore_gap(since_ms, now_ms)
            });
        } else if let Some(latest) = restores.last_mut() {
            // The epoch that had this number may have confirmed a revert that preceded the backup.
            latest.since_ms = 0;
        }
        self.storage.record.restores = restores;
    }

    fn confirmed_restores(&self) -> Vec<Gap> {
        let recorded = &self.storage.record.restores;
        let Some(latest) = self.epoch_start().filter(|_| recorded.is_empty()) else {
            return recorded.clone();
        };
        // Earlier formats kept only the times of the latest restore.
        let earlier = (self.epoch() > 2).then(|| restore_gap(0, latest.known_until_ms));
        let latest = restore_gap(latest.known_until_ms, latest.began_at_ms);
        earlier.into_iter().chain([latest]).collect()
    }

    /// Returns the periods whose events may be missing because the cluster returned to an earlier state, oldest first.
    #[must_use]
    pub fn restore_gaps(&self) -> Vec<Gap> {
        let mut gaps = self.confirmed_restores();
        gaps.extend(
            self.issuance_hold()
                .map(|hold| restore_gap(0, hold.since_ms)),
        );
        gaps
    }
}
