//! Logs whose oldest events were dropped: the event that records a drop, and the messages for users.

use mintmark_client::BoxFuture;
use mintmark_client::consistency::Consistency;
use mintmark_client::failure::{Exit, Failure};
use mintmark_client::notice::print_note;
use mintmark_identity::clock::Timestamp;
use mintmark_proto::code;
use mintmark_proto::mintmark::audit::v1::Leaf;
use mintmark_records::leaf::{ACTION_AUDIT_DROP, DECISION_ACCEPTED};

use crate::server::{Client, fetch_log_info, first_event_time};

/// If the leaf records a drop, returns the index of the first event that remained.
pub(crate) fn recorded_boundary(leaf: &Leaf) -> Option<u64> {
    let is_drop = leaf.action == ACTION_AUDIT_DROP && leaf.decision == DECISION_ACCEPTED;
    leaf.subject.parse().ok().filter(|_| is_drop)
}

/// Returns true if a server refused a read because the events were dropped.
pub fn is_dropped(failure: &Failure) -> bool {
    failure.reason().contains(&code::AUDIT_DROPPED.to_string())
}

/// Returns true if a source lacks a tile. An outage or an altered tile does not count.
pub(crate) fn is_absent(failure: &Failure) -> bool {
    failure.code() == "MM-3504" || is_dropped(failure)
}

pub fn describe_drop(first_available: u64) -> String {
    format!("the cluster dropped the audit events before event {first_available}")
}

/// The error for a request that needs dropped events. It does not indicate tampering.
pub(crate) fn dropped_error(what: String, first_available: u64) -> Failure {
    Failure::new("MM-3533", Exit::NotFound, what).with_reason(describe_drop(first_available))
}

/// Events that a server's log no longer has.
#[derive(Debug, Clone, Copy)]
pub struct DroppedEvents {
    pub first_available: u64,
    /// No dropped event is later than this. `None` if the caller cannot read any of the remaining events.
    pub until: Option<Timestamp>,
}

impl DroppedEvents {
    /// Returns the dropped events, unless all of them precede `since`. Call it after a search, so that it includes the
    /// events that were dropped during the search.
    pub fn since(
        client: &Client,
        since: Timestamp,
    ) -> BoxFuture<'_, Result<Option<Self>, Failure>> {
        Box::pin(async move {
            let info = fetch_log_info(client, Consistency::Local).await?;
            let (first_available, mut until) = (info.first_available, None);
            if first_available == 0 {
                return Ok(None);
            }
            // The local events come first, so that a recent period does not depend on the archive.
            for start in [info.first_local, first_available] {
                until = match first_event_time(client, start).await {
                    Err(failure) if is_dropped(&failure) => None,
                    time => time?,
                };
                if until.is_some_and(|until| until < since) {
                    return Ok(None);
                }
            }
            Ok(Some(Self {
                first_available,
                until,
            }))
        })
    }
}

/// Prints a warning and returns true if a result for the period from `since` may lack dropped events.
pub async fn warn_of_dropped_events(client: &Client, since: Timestamp) -> Result<bool, Failure> {
    let Some(dropped) = DroppedEvents::since(client, since).await? else {
        return Ok(false);
    };
    let time = dropped
        .until
        .map(|until| format!(" ({})", until.floor_to_second()));
    print_note(&format!(
        "warning: {}{}, so this result may be incomplete. Check an older copy or export of the log.",
        describe_drop(dropped.first_available),
        time.unwrap_or_default()
    ));
    Ok(true)
}
