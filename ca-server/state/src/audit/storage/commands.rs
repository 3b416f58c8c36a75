//! Descriptions of the commands that record the audit archive and release local events.

use mintmark_proto::mintmark::audit::v1::Leaf;
use mintmark_proto::mintmark::raft::v1::{RecordAuditArchive, ReleaseAuditEvents};

use crate::State;
use crate::core::after_restore::AfterRestore;
use crate::core::apply_context::{ApplyContext, leaf_with_subject};
use crate::core::command::{Apply, Needs, ReplicatedCommand, Review, Rules, Sender};
use crate::core::format::{FORMAT_ARCHIVE_INDEX, FORMAT_ARCHIVE_RETENTION, FORMAT_AUDIT_ARCHIVE};

impl ReplicatedCommand for RecordAuditArchive {
    const APPLY: Apply<Self> = State::record_audit_archive;

    fn rules(&self) -> Rules<'_> {
        Rules {
            min_format: if self.index.is_some() {
                FORMAT_ARCHIVE_INDEX
            } else if self.expired != 0 {
                FORMAT_ARCHIVE_RETENTION
            } else {
                FORMAT_AUDIT_ARCHIVE
            },
            senders: vec![Sender::Server],
            permission: Needs::NoRole,
            review: Review::Exempt,
            after_restore: AfterRestore::TakesNothingAway,
        }
    }

    fn audit_event(&self, context: &ApplyContext<'_>) -> Leaf {
        leaf_with_subject(context, "audit.archive", self.log.clone())
    }
}

impl ReplicatedCommand for ReleaseAuditEvents {
    const APPLY: Apply<Self> = State::release_audit_events;

    fn rules(&self) -> Rules<'_> {
        Rules {
            min_format: FORMAT_AUDIT_ARCHIVE,
            senders: vec![Sender::Server],
            permission: Needs::NoRole,
            review: Review::Exempt,
            after_restore: AfterRestore::TakesNothingAway,
        }
    }

    fn audit_event(&self, context: &ApplyContext<'_>) -> Leaf {
        leaf_with_subject(context, "audit.release", self.size.to_string())
    }
}
