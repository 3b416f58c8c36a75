//! Logs whose oldest events were dropped: the event that records a drop, and the messages for users.

use mintmark_client::failure::Failure;
use mintmark_events::gap::gap_of;
use mintmark_identity::clock::Timestamp;
use mintmark_proto::code;
use mintmark_proto::mintmark::audit::v1::{Gap, GapKind, Leaf, LogInfo};
use mintmark_records::leaf::{ACTION_AUDIT_DROP, DECISION_ACCEPTED};

use crate::gaps::is_damaged_object;
use crate::server::{Client, first_event_time};

/// If the leaf records a drop, returns the index of the first event that remained.
pub(crate) fn recorded_boundary(leaf: &Leaf) -> Option<u64> {
    let is_drop = leaf.action == ACTION_AUDIT_DROP && leaf.decision == DECISION_ACCEPTED;
    leaf.subject.parse().ok().filter(|_| is_drop)
}

/// Returns true if a server refused a read because the events were dropped.
pub fn is_dropped(failure: &Failure) -> bool {
    failure.daemon_code() == Some(code::AUDIT_DROPPED)
}

/// Returns true if a source lacks a tile. An outage or an altered tile does not count.
pub(crate) fn is_absent(failure: &Failure) -> bool {
    failure.code() == code::LOG_MISSING || is_dropped(failure)
}

pub fn describe_drop(first_available: u64) -> String {
    format!("the cluster dropped the audit events before event {first_available}")
}

/// The error for a request that needs dropped events. It does not indicate tampering.
pub(crate) fn dropped_error(what: String, first_available: u64) -> Failure {
    Failure::new(code::EVENTS_DROPPED, what).with_reason(describe_drop(first_available))
}

/// Returns the dropped events, unless all of them precede `since_ms`. It is for servers that do not report gaps.
pub(crate) async fn dropped_since(
    client: &Client,
    info: &LogInfo,
    since_ms: i64,
) -> Result<Option<Gap>, Failure> {
    if info.first_available == 0 {
        return Ok(None);
    }
    let mut gap = gap_of(GapKind::Dropped, 0..info.first_available);
    // The local events come first, so that a recent period does not depend on the archive.
    for start in [info.first_local, info.first_available] {
        let until = match first_event_time(client, start).await {
            Err(failure) if is_dropped(&failure) || is_damaged_object(&failure) => None,
            time => time?.map(Timestamp::unix_millis),
        };
        if until.is_some_and(|until| until < since_ms) {
            return Ok(None);
        }
        gap.until_ms = until.unwrap_or(0);
    }
    Ok(Some(gap))
}
