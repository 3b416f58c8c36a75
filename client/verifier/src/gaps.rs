//! Tells users which events an answer lacks, and where to look for them.

use mintmark_client::failure::Failure;
use mintmark_client::notice::print_note;
use mintmark_events::gap::{gap_of, widen};
use mintmark_identity::clock::Timestamp;
use mintmark_proto::any::error_info;
use mintmark_proto::code;
use mintmark_proto::header::DAMAGED_OBJECT_KEY;
use mintmark_proto::mintmark::audit::v1::{Gap, GapKind, LogInfo};
use serde::{Deserialize, Serialize};

use crate::dropped::describe_drop;

/// With more gaps than this, those of one kind are described together.
const DESCRIBED_GAPS_MAX: usize = 8;

/// Consecutive events whose archived objects the cluster has accepted as lost.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct LostEvents {
    pub first: u64,
    /// Exclusive.
    pub end: u64,
}

impl LostEvents {
    pub fn gap(&self) -> Gap {
        gap_of(GapKind::Lost, self.first..self.end)
    }

    pub(crate) fn reported_in(info: &LogInfo) -> Vec<Self> {
        let lost = info.gaps.iter().filter(|gap| gap.kind() == GapKind::Lost);
        lost.map(|gap| Self {
            first: gap.first,
            end: gap.end,
        })
        .collect()
    }
}

/// Returns true if a server cannot read a particular object of its archive. An outage does not count.
pub fn is_damaged_object(failure: &Failure) -> bool {
    let info = failure
        .status()
        .and_then(|status| error_info(status.details()));
    info.is_some_and(|info| info.metadata.contains_key(DAMAGED_OBJECT_KEY))
}

/// Returns the gaps that restores left. A server before release 0.6 reveals only that there was one.
pub fn restore_gaps(info: &LogInfo) -> Vec<Gap> {
    let mut gaps = info.gaps.clone();
    gaps.retain(|gap| gap.kind() == GapKind::Restored);
    if gaps.is_empty() && info.epoch > 1 {
        gaps.push(gap_of(GapKind::Restored, 0..0));
    }
    gaps
}

/// Describes a gap as a clause.
pub fn describe_gap(gap: &Gap) -> String {
    let time = |ms| Timestamp::from_unix_millis(ms).floor_to_second();
    let period = match (gap.since_ms, gap.until_ms) {
        (0, 0) => String::new(),
        (0, until) => format!(" (until {})", time(until)),
        (since, 0) => format!(" (since {})", time(since)),
        (since, until) => format!(" ({} to {})", time(since), time(until)),
    };
    let events = format!(
        "events from {} to {}{period}",
        gap.first,
        gap.end.saturating_sub(1)
    );
    match gap.kind() {
        GapKind::Dropped => format!("{}{period}", describe_drop(gap.end)),
        GapKind::Erased => format!("{events} have been erased or lost"),
        GapKind::Lost => format!("the archive has lost {events}"),
        GapKind::Unreadable => format!("{events} are missing, altered or in cold storage"),
        GapKind::Restored => format!(
            "the cluster was restored, and its log lacks the events of the lost period{period}"
        ),
        GapKind::Misdated => format!("a wrong clock postdated {events}"),
        GapKind::Unspecified => format!("{events} are unavailable"),
    }
}

fn next_step(gap: &Gap) -> String {
    match gap.kind() {
        GapKind::Unreadable => {
            "Run `mintmark doctor`, which names the objects to restore".to_owned()
        }
        GapKind::Misdated => format!(
            "Read them with `mintmark audit tail --from {first_index}`",
            first_index = gap.first
        ),
        GapKind::Restored if !gap.vkey.is_empty() => {
            let key = &gap.vkey;
            let command = match gap.since_ms {
                0 => format!("mintmark audit verify URL --vkey '{key}' --print"),
                since_ms => format!(
                    "mintmark audit export lost.tar --source URL --vkey '{key}' --since {start_time} && mintmark audit verify lost.tar --vkey '{key}' --print",
                    start_time = Timestamp::from_unix_millis(since_ms).floor_to_second()
                ),
            };
            format!("Read the previous log from an archive or a copy with `{command}`")
        }
        _ => "Check an older copy or export of the log".to_owned(),
    }
}

/// Returns few enough gaps to display, which cover the given ones.
pub fn summarize_gaps(gaps: &[Gap]) -> Vec<Gap> {
    let mut summary: Vec<Gap> = Vec::new();
    for gap in gaps {
        let is_merged = gaps.len() > DESCRIBED_GAPS_MAX && gap.kind() != GapKind::Restored;
        match summary
            .iter_mut()
            .find(|known| *known == gap || is_merged && known.kind == gap.kind)
        {
            Some(known) => widen(known, gap),
            None => summary.push(gap.clone()),
        }
    }
    summary
}

pub fn warn_of_gaps(gaps: &[Gap]) {
    for gap in summarize_gaps(gaps) {
        print_note(&format!(
            "warning: {}, so this result may be incomplete. {}.",
            describe_gap(&gap),
            next_step(&gap)
        ));
    }
}

pub fn warn_of_lost_events(lost: &[LostEvents]) {
    warn_of_gaps(&Vec::from_iter(lost.iter().map(LostEvents::gap)));
}

/// Fails a search without results if it skipped damage that no operator has accepted. Otherwise, deleting an object
/// would make a script conclude that an SVID was never issued.
pub fn check_empty_result(gaps: &[Gap]) -> Result<(), Failure> {
    let gaps = summarize_gaps(gaps);
    let Some(gap) = gaps.iter().find(|gap| gap.kind() == GapKind::Unreadable) else {
        return Ok(());
    };
    Err(
        Failure::new(code::RPC_UNAVAILABLE, "cannot search the whole log")
            .with_reason(format!(
                "{}: no readable event matches, but {}",
                code::AUDIT_ARCHIVE,
                describe_gap(gap)
            ))
            .with_next_step("run `mintmark doctor`, which names the objects to restore"),
    )
}
