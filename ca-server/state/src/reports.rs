//! Reports that the audit log vouches for.
//!
//! Responsible for: the leaf by which anybody can tell that a report is as it was when it was made.
//! Always holds: the hash of the report stands in the leaf's subject, so it takes no more than the leaf to check one.
//! Not here: what is in a report, which whoever made it answers for.

use mintmark_proto::mintmark::raft::v1::{CommandResult, RecordReport};

use super::State;
use super::apply_context::{ApplyContext, leaf_with_subject, parse_sha256};
use super::format::FORMAT_WITHDRAWALS;
use super::refusals::{CommandRefusal, Decision};

/// The longest name of a kind of report.
const KIND_MAX: usize = 32;

impl State {
    pub(super) fn record_report(
        &mut self,
        context: &mut ApplyContext<'_>,
        body: &RecordReport,
    ) -> Decision<CommandResult> {
        self.check_format(FORMAT_WITHDRAWALS)?;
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

/// How a leaf names a report: `report/soc2/HASH`.
#[must_use]
pub fn report_leaf_subject(report: &RecordReport) -> String {
    format!("report/{}/{}", report.kind, hex::encode(&report.sha256))
}
