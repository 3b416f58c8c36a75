//! The limits, decisions and subjects of audit leaves.

use mintmark_proto::mintmark::raft::v1::RecordReport;
use sha2::{Digest as _, Sha256};

/// Longest canonical leaf.
pub const LEAF_LENGTH_MAX: usize = 1_023;

/// The `decision` value for an accepted action.
pub const DECISION_ACCEPTED: &str = "accepted";

/// The `decision` value for a denied action.
pub const DECISION_DENIED: &str = "denied";

/// Returns the commitment that replaces text that is secret or too long to store in a leaf.
pub fn commitment(text: &str) -> String {
    format!("sha256:{}", hex::encode(Sha256::digest(text.as_bytes())))
}

/// Returns the audit leaf subject for a join token.
#[must_use]
pub fn join_token_leaf_subject(hash: &[u8]) -> String {
    format!("sha256:{}", hex::encode(hash))
}

/// Returns the audit subject of a report, such as `report/soc2/HASH`.
#[must_use]
pub fn report_leaf_subject(report: &RecordReport) -> String {
    format!("report/{}/{}", report.kind, hex::encode(&report.sha256))
}

/// The action of the event that records that earlier events were dropped. Its subject is the index of the first event
/// that remains available, in decimal.
pub const ACTION_AUDIT_DROP: &str = "audit.drop";

/// Starts the reason of the `audit.archive` event that allows placeholders in the archive. An index follows, in decimal.
pub const REASON_ARCHIVED_PLACEHOLDERS: &str = "has erased or lost events before ";

/// Starts the reason of the `audit.archive` event that excuses a missing or altered object. Its path follows.
pub const REASON_ACCEPTED_LOSS: &str = "accepted the loss of ";
