//! Describes the pending step of a rotation, for `authority rotate`, `cluster remove` and `doctor`.

use mintmark_client::time_format::format_unix_millis;
use mintmark_proto::mintmark::cluster::v1::Replacement;
use mintmark_proto::mintmark::cluster::v1::replacement::{Part, Phase};
use mintmark_proto::mintmark::state::v1::AuthorityKind;

use crate::party_names::PartyNames;

/// What to do if the servers cannot renew all SVIDs before a compromised authority is revoked.
pub const ADD_CAPACITY: &str = "give the servers more CPU now. The deadline does not move, and the workloads of a late agent \
     have no X.509-SVID until it has renewed";

/// Returns the lists of parties that a rotation is waiting for.
pub fn awaited_parties(replacement: &Replacement) -> Vec<&[String]> {
    let running = replacement
        .parts
        .iter()
        .filter(|_| replacement.ended_at_ms == 0);
    running.map(|part| part.waiting_for.as_slice()).collect()
}

/// Returns true if a stalled step would skip most agents at its deadline.
pub fn is_missing_most_agents(part: &Part) -> bool {
    part.stalled
        && !part.awaits_capacity
        && part.waiting_count > part.agents / 2
        && part.agents_done < part.agents.div_ceil(2)
}

/// Describes the current phase for one kind of authority, and what it is waiting for.
pub fn describe_step(part: &Part, replacement: &Replacement, names: &PartyNames) -> String {
    if replacement.aborted && part.phase() != Phase::Done {
        return format!("stopped in phase {}", phase_name(part.phase()));
    }
    let done = format!("{} of {} agents", part.agents_done, part.agents);
    let mut text = match part.phase() {
        Phase::Prepare => "prepare: creating a new authority".to_owned(),
        Phase::Activate => format!("activate: {done} trust the new authority"),
        Phase::Taint if part.kind() == AuthorityKind::X509 => {
            format!("taint: {done} have renewed the old authority's SVIDs")
        }
        Phase::Taint => format!(
            "taint: the old authority's tokens are accepted until {}",
            format_unix_millis(part.expected_by_ms)
        ),
        Phase::Done if replacement.keep_old => "done: the new authority is active".to_owned(),
        Phase::Done => "done: the old authority was withdrawn".to_owned(),
        Phase::Unspecified => "unknown".to_owned(),
    };
    if part.agents_at_risk > 0 {
        text = format!(
            "{text}; the servers are too busy: at this rate, {} will miss the deadline",
            part.agents_at_risk
        );
    } else if part.awaits_capacity {
        text.push_str("; waiting for spare capacity on the servers");
    } else if !part.waiting_for.is_empty() {
        text = format!(
            "{text}; waiting for {}",
            names.list(&part.waiting_for, part.waiting_count)
        );
    }
    match part.deadline_ms {
        0 => text,
        at_ms => format!("{text}; deadline {}", format_unix_millis(at_ms)),
    }
}

pub fn phase_name(phase: Phase) -> &'static str {
    match phase {
        Phase::Unspecified => "unknown",
        Phase::Prepare => "prepare",
        Phase::Activate => "activate",
        Phase::Taint => "taint",
        Phase::Done => "done",
    }
}
