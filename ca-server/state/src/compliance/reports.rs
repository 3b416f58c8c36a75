//! Records the hashes of reports in the audit log, so that anyone can verify that a report is unmodified.
//!
//! The hash is stored in the leaf's subject, so verification needs only the leaf. The log does not attest that a
//! report's contents are accurate.

use mintmark_governance::role::Permission;
use mintmark_proto::mintmark::audit::v1::Leaf;
use mintmark_proto::mintmark::raft::v1::{CommandResult, RecordReport};
pub use mintmark_records::leaf::report_leaf_subject;

use crate::State;
use crate::core::after_restore::AfterRestore;
use crate::core::apply_context::{ApplyContext, leaf_with_subject, parse_sha256};
use crate::core::command::{Apply, Needs, ReplicatedCommand, Review, Rules, Sender};
use crate::core::format::FORMAT_RELEASE_0_3;
use crate::core::refusals::{CommandRefusal, Decision};

/// Maximum length of a report kind.
const KIND_MAX: usize = 32;

impl State {
    fn record_report(
        &mut self,
        context: &mut ApplyContext<'_>,
        body: &RecordReport,
    ) -> Decision<CommandResult> {
        self.check_format(FORMAT_RELEASE_0_3)?;
        parse_sha256("sha256", &body.sha256)?;
        let is_in_name = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || c == '-';
        if body.kind.is_empty() || body.kind.len() > KIND_MAX || !body.kind.chars().all(is_in_name)
        {
            return Err(CommandRefusal::invalid("kind must be a word such as soc2"));
        }
        let leaf = leaf_with_subject(context, "report.create", report_leaf_subject(body));
        self.append_leaf(context, leaf);
        Ok(CommandResult::default())
    }
}

impl ReplicatedCommand for RecordReport {
    const APPLY: Apply<Self> = State::record_report;

    fn rules(&self) -> Rules<'_> {
        Rules {
            min_format: FORMAT_RELEASE_0_3,
            senders: vec![Sender::Server, Sender::Admin],
            permission: Needs::InAnyScope(Permission::Read),
            review: Review::Exempt,
            after_restore: AfterRestore::TakesNothingAway,
        }
    }

    fn audit_event(&self, context: &ApplyContext<'_>) -> Leaf {
        leaf_with_subject(context, "report.create", report_leaf_subject(self))
    }
}
