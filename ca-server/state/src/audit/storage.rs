//! Records which audit events are archived, and which the servers no longer keep.
//!
//! While the cluster has an archive, only archived events are released, and only expired ones are dropped. Without one,
//! the settings can allow drops. Every drop is audited. The released prefix is proven to belong to the tree, so it
//! authenticates the archive and lets a new server continue the tree. The state has neither the times of events nor the
//! progress of sinks, so the proposer checks those.

mod commands;
mod history;

use std::collections::BTreeSet;

use mintmark_proto::mintmark::audit::v1::Leaf;
use mintmark_proto::mintmark::raft::v1::{
    CommandResult, RecordAuditArchive, Refusal, ReleaseAuditEvents,
};
use mintmark_proto::mintmark::state::v1::{ArchivePart, AuditStorage, DamagedObject, Settings};
use mintmark_records::leaf::{ACTION_AUDIT_DROP, REASON_ARCHIVED_PLACEHOLDERS};
use mintmark_tlog::prefix::TreePrefix;
use mintmark_tlog::tile::TILE_WIDTH;
use mintmark_tlog::verify_consistency;

use crate::State;
use crate::cluster::settings::keeps_for_a_time;
use crate::core::apply_context::{ApplyContext, leaf_with_subject, parse_sha256};
use crate::core::event::Event;
use crate::core::refusals::{CommandRefusal, Decision};

/// Maximum number of damaged archive objects that the state records.
pub const DAMAGED_OBJECTS_MAX: usize = 64;

/// Maximum length of an object's path within the archive.
const PATH_LENGTH_MAX: usize = 256;

fn is_path(text: &str) -> bool {
    (1..=PATH_LENGTH_MAX).contains(&text.len()) && !text.contains(char::is_control)
}

/// The storage record, with its edge tiles decoded.
#[derive(Debug, Clone, PartialEq, Default)]
pub(crate) struct LogStorage {
    record: AuditStorage,
    prefix: TreePrefix,
}

impl LogStorage {
    pub(crate) fn decode(record: Option<AuditStorage>, log_size: u64) -> Option<Self> {
        let record = record.unwrap_or_default();
        let prefix = TreePrefix::from_tiles(record.released, &record.edge_tiles).ok()?;
        let is_valid = [record.dropped, record.released, record.archived, log_size].is_sorted()
            && record.released.is_multiple_of(TILE_WIDTH);
        is_valid.then_some(Self { record, prefix })
    }

    /// Omits an unused record, so that snapshots of earlier formats are unchanged.
    pub(crate) fn encode(&self) -> Option<AuditStorage> {
        (self.record != AuditStorage::default()).then(|| self.record.clone())
    }

    /// A new epoch archives its local events again, in its own directory. Damage to their old copies must not block it;
    /// damage to released objects is reported again when they are next read.
    pub(crate) fn begin_epoch(&mut self) {
        self.record.archived = self.record.released;
        self.record.damaged.retain(|object| object.accepted);
    }

    /// Checks that new settings are compatible with the archive, or with its absence.
    pub(crate) fn check_settings(&self, settings: &Settings) -> Decision<()> {
        let has_archive = !self.record.parts.is_empty();
        if has_archive && keeps_for_a_time(settings) {
            return Err(CommandRefusal::retention_with_archive());
        }
        if !has_archive && settings.keep_local_seconds != 0 && !settings.drop_unarchived {
            return Err(CommandRefusal::window_without_archive());
        }
        let retention = settings.keep_archive_seconds;
        if retention != 0 && !(1..=retention).contains(&settings.keep_local_seconds) {
            return Err(CommandRefusal::archive_retention_within_window());
        }
        if !settings.archive_writer.is_empty() && !is_path(&settings.archive_writer) {
            return Err(CommandRefusal::invalid(
                "--audit-archive-writer is not the name of a log",
            ));
        }
        Ok(())
    }

    /// Replaces the set of damaged objects, and returns true if it changed. Accepted losses remain accepted.
    fn set_damaged(&mut self, paths: &[String]) -> bool {
        let before = std::mem::take(&mut self.record.damaged);
        for path in paths.iter().cloned().collect::<BTreeSet<_>>() {
            let accepted = before.iter().any(|old| old.accepted && old.path == path);
            self.record.damaged.push(DamagedObject { path, accepted });
        }
        self.record.damaged != before
    }
}

impl State {
    /// Progress appends no event; otherwise archiving the log would grow it.
    fn record_audit_archive(
        &mut self,
        context: &mut ApplyContext<'_>,
        body: &RecordAuditArchive,
    ) -> Decision<CommandResult> {
        self.check_archive_record(body)?;
        if let Some(index) = &body.index {
            return self.record_archive_index(context, index);
        }
        if body.expired != 0 {
            return self.expire_archived_events(context, body.expired);
        }
        if body.restart {
            return self.abandon_archive(context, body);
        }
        let parts = self.next_archive_parts();
        let record = &mut self.storage.record;
        let starts_part = parts != record.parts;
        record.parts = parts;
        // Counting whole tiles keeps the event below from causing another one.
        let erased_tiles = body.erased_end.div_ceil(TILE_WIDTH);
        let has_new_placeholders = erased_tiles > record.erased_end.div_ceil(TILE_WIDTH);
        record.erased_end = record.erased_end.max(body.erased_end);
        record.svid_ttl_max_ms = record.svid_ttl_max_ms.max(body.svid_ttl_max_ms);
        if starts_part || body.size > record.archived {
            record.archived_at_ms = context.now.unix_millis();
        }
        record.archived = record.archived.max(body.size);
        if starts_part {
            self.append_archive_event(context, body, "started".to_owned());
        }
        if has_new_placeholders {
            let end = erased_tiles.saturating_mul(TILE_WIDTH);
            let reason = format!("{REASON_ARCHIVED_PLACEHOLDERS}{end}");
            self.append_archive_event(context, body, reason);
        }
        if self.storage.set_damaged(&body.damaged) {
            let reason = format!("damaged objects: {}", self.storage.record.damaged.len());
            self.append_archive_event(context, body, reason);
        }
        context.emit(Event::AuditStorageChanged);
        Ok(CommandResult::default())
    }

    fn expire_archived_events(
        &mut self,
        context: &mut ApplyContext<'_>,
        end: u64,
    ) -> Decision<CommandResult> {
        if self.require_settings()?.keep_archive_seconds == 0 || end <= self.storage.record.dropped
        {
            let detail = format!("the audit events before {end} are not due to expire");
            return Err(CommandRefusal::new(Refusal::Stale, detail));
        }
        if end > self.storage.record.released || !end.is_multiple_of(TILE_WIDTH) {
            return Err(CommandRefusal::invalid(
                "only whole, released tiles can expire",
            ));
        }
        self.storage.record.dropped = end;
        let leaf = leaf_with_subject(context, ACTION_AUDIT_DROP, end.to_string());
        let reason = "expired".to_owned();
        self.append_leaf(context, Leaf { reason, ..leaf });
        context.emit(Event::AuditStorageChanged);
        Ok(CommandResult::default())
    }

    /// A window must not be set, so that a standing permission to drop old events never discards an archive.
    fn abandon_archive(
        &mut self,
        context: &mut ApplyContext<'_>,
        body: &RecordAuditArchive,
    ) -> Decision<CommandResult> {
        let settings = self.require_settings()?;
        if !settings.drop_unarchived || settings.keep_local_seconds != 0 {
            let detail = "the settings no longer allow abandoning the archive";
            return Err(CommandRefusal::new(Refusal::Stale, detail));
        }
        let record = &mut self.storage.record;
        record.parts.clear();
        record.index.clear();
        record.damaged.clear();
        record.archived = record.released;
        if record.dropped < record.released {
            self.drop_released_events(context);
        }
        self.append_archive_event(context, body, "abandoned".to_owned());
        context.emit(Event::AuditStorageChanged);
        Ok(CommandResult::default())
    }

    fn check_archive_record(&self, body: &RecordAuditArchive) -> Decision<()> {
        let (settings, record) = (self.require_settings()?, &self.storage.record);
        if body.log != self.audit_log_name() {
            let detail = "the archived log belongs to another epoch";
            return Err(CommandRefusal::new(Refusal::Stale, detail));
        }
        if body.damaged.len() > DAMAGED_OBJECTS_MAX
            || !body.damaged.iter().all(|path| is_path(path))
        {
            return Err(CommandRefusal::invalid(
                "the list of damaged objects is too long or has an invalid path",
            ));
        }
        if keeps_for_a_time(settings) {
            return Err(CommandRefusal::archive_with_retention());
        }
        if body.size > record.archived {
            self.check_checkpoint_covers(body.size)?;
        }
        Ok(())
    }

    fn append_archive_event(
        &mut self,
        context: &mut ApplyContext<'_>,
        body: &RecordAuditArchive,
        reason: String,
    ) {
        let leaf = leaf_with_subject(context, "audit.archive", body.log.clone());
        self.append_leaf(context, Leaf { reason, ..leaf });
    }

    fn release_audit_events(
        &mut self,
        context: &mut ApplyContext<'_>,
        body: &ReleaseAuditEvents,
    ) -> Decision<CommandResult> {
        self.check_release_is_allowed(body.size)?;
        self.storage.prefix = self.verify_prefix(body)?;
        self.accept_losses(context);
        let record = &mut self.storage.record;
        record.released = body.size;
        record.edge_tiles.clone_from(&body.edge_tiles);
        if body.size > record.archived {
            self.drop_released_events(context);
        } else {
            let leaf = leaf_with_subject(context, "audit.release", body.size.to_string());
            self.append_leaf(context, leaf);
        }
        context.emit(Event::AuditStorageChanged);
        Ok(CommandResult::default())
    }

    fn check_release_is_allowed(&self, size: u64) -> Decision<()> {
        let (settings, record) = (self.require_settings()?, &self.storage.record);
        if settings.keep_local_seconds == 0 {
            return Err(CommandRefusal::no_local_window());
        }
        if size <= record.released {
            let detail = format!("{} audit events are already released", record.released);
            return Err(CommandRefusal::new(Refusal::Stale, detail));
        }
        if !size.is_multiple_of(TILE_WIDTH) {
            return Err(CommandRefusal::invalid("only whole tiles can be released"));
        }
        let is_intact = record.damaged.iter().all(|object| object.accepted);
        let is_allowed = if size <= record.archived {
            is_intact || settings.drop_unarchived
        } else {
            // A drop makes all earlier events unavailable, including archived ones.
            record.parts.is_empty() && settings.drop_unarchived
        };
        if !is_allowed {
            return Err(CommandRefusal::events_not_archived(size));
        }
        self.check_checkpoint_covers(size)
    }

    fn check_checkpoint_covers(&self, size: u64) -> Decision<()> {
        if size > self.latest_checkpoint().map_or(0, |signed| signed.size) {
            let detail = format!("no signed checkpoint covers {size} audit events");
            return Err(CommandRefusal::invalid(detail));
        }
        Ok(())
    }

    fn verify_prefix(&self, body: &ReleaseAuditEvents) -> Decision<TreePrefix> {
        let root = match self.latest_checkpoint() {
            Some(signed) if signed.size == body.tree_size => parse_sha256("root", &signed.root)?,
            _ => self.audit.root_at_size(body.tree_size).ok_or_else(|| {
                CommandRefusal::new(Refusal::Stale, "the root at that size is unknown")
            })?,
        };
        let mut proof = Vec::new();
        for hash in &body.consistency_proof {
            proof.push(parse_sha256("consistency_proof", hash)?);
        }
        let is_in_tree = |prefix: &TreePrefix| {
            verify_consistency(body.size, &prefix.root(), body.tree_size, &root, &proof).is_ok()
        };
        let prefix = TreePrefix::from_tiles(body.size, &body.edge_tiles).ok();
        prefix
            .filter(is_in_tree)
            .ok_or_else(|| CommandRefusal::invalid("the edge tiles do not match the audit log"))
    }

    /// Verifiers accept a log without its first events only if it contains this event.
    fn drop_released_events(&mut self, context: &mut ApplyContext<'_>) {
        let record = &mut self.storage.record;
        record.dropped = record.released;
        record.archived = record.released;
        let leaf = leaf_with_subject(context, ACTION_AUDIT_DROP, record.dropped.to_string());
        self.append_leaf(context, leaf);
    }
}

/// Read access.
impl State {
    /// The boundaries between dropped, archived and local audit events.
    #[must_use]
    pub fn audit_storage(&self) -> &AuditStorage {
        &self.storage.record
    }

    /// The part of the tree that the servers no longer keep.
    #[must_use]
    pub fn released_prefix(&self) -> &TreePrefix {
        &self.storage.prefix
    }

    /// The last segment of the log's origin, which names its directory in the archive. Empty before initialisation.
    #[must_use]
    pub fn audit_log_name(&self) -> &str {
        let name = self.log_key().and_then(|key| key.origin.rsplit('/').next());
        name.unwrap_or_default()
    }

    /// Returns the archive's parts after the next `RecordAuditArchive`. The last one belongs to the current epoch.
    #[must_use]
    pub fn next_archive_parts(&self) -> Vec<ArchivePart> {
        let (log, first) = (
            self.audit_log_name().to_owned(),
            self.storage.record.released,
        );
        let mut parts = self.storage.record.parts.clone();
        if parts.last().is_none_or(|last| last.log != log) {
            parts.push(ArchivePart { log, first });
        }
        parts
    }
}
