//! Finds the verified leaves of a period by bisection.

use std::ops::Range;

use mintmark_client::failure::Failure;
use mintmark_events::timeline::{OrderedRun, TimeBisection, ordered_runs};
use mintmark_identity::clock::Timestamp;
use mintmark_records::erased::LOST_LEAF_ACTION;
use mintmark_tlog::tile::TILE_WIDTH;

use crate::leaf;
use crate::signed_log::{SignedLog, TileLeaves};

pub(crate) fn in_millis(period: &Range<Timestamp>) -> Range<i64> {
    period.start.unix_millis()..period.end.unix_millis()
}

/// Returns the ordered runs that overlap a period, each narrowed to the leaves that may belong to it. This includes
/// unreadable leaves at either end, so that reading the result reveals them.
pub(crate) async fn leaves_of_period(
    log: &mut SignedLog<'_>,
    period: &Range<Timestamp>,
) -> Result<Vec<OrderedRun>, Failure> {
    let period = in_millis(period);
    let mut runs = ordered_runs(&log.info.clock_resets, log.size());
    runs.retain(|run| run.overlaps(&period));
    for run in &mut runs {
        let available = run.events.start.max(log.info.first_available)..run.events.end;
        let start = locate(log, available, period.start).await?.start;
        run.events = start..locate(log, start..run.events.end, period.end).await?.end;
    }
    Ok(runs)
}

async fn locate(
    log: &mut SignedLog<'_>,
    events: Range<u64>,
    time_ms: i64,
) -> Result<Range<u64>, Failure> {
    // Start with a server's oldest local tile, so that a recent time does not depend on the archive.
    let mut first_probe =
        Some(log.info.first_local).filter(|local| *local > 0 && events.contains(local));
    let mut search = TimeBisection::new(events);
    while let Some(probe) = first_probe.take().or_else(|| search.next_probe()) {
        let mut on_tile = |tile: TileLeaves<'_>| {
            for (index, bytes) in tile.leaves() {
                let leaf = leaf::read_hashed_leaf(index, bytes)?;
                if !leaf::is_undecoded(&leaf) && leaf.action != LOST_LEAF_ACTION {
                    search.record(index, leaf.time_ms < time_ms);
                }
            }
            Ok(())
        };
        log.read_if_intact(probe / TILE_WIDTH, &mut on_tile).await?;
        if search.undecided().contains(&probe) {
            let first = probe - probe % TILE_WIDTH;
            search.record_unreadable(first..first + TILE_WIDTH);
        }
    }
    Ok(search.undecided())
}
