//! Fallback search that scans every leaf in a period. Used for servers that have no index.
//!
//! A binary search finds the starting point in each run of chronological leaves.

use std::collections::VecDeque;
use std::ops::Range;

use mintmark_client::BoxFuture;
use mintmark_client::connect::send_request;
use mintmark_client::consistency::Consistency;
use mintmark_client::failure::Failure;
use mintmark_events::gap::{add_gap, gap_of};
use mintmark_events::query::LeafQuery;
use mintmark_events::timeline::ordered_runs;
use mintmark_proto::mintmark::audit::v1::{self as wire, Gap, GapKind};

use crate::leaf;
use crate::server::{Client, fetch_log_info};

/// A trait object, so that a search is compiled once and not for each caller.
pub type OnLeaf<'a> = &'a mut (dyn FnMut(wire::Leaf) -> Result<(), Failure> + Send);

/// Calls `on_leaf` for each matching leaf, and returns the placeholders that may hide others.
pub fn scan_leaves(
    mut client: Client,
    query: wire::SearchRequest,
    consistency: Consistency,
    on_leaf: OnLeaf<'_>,
) -> BoxFuture<'_, Result<Vec<Gap>, Failure>> {
    Box::pin(async move {
        let (limit, from_end) = (query.limit, query.from_end);
        let query = LeafQuery::from(query);
        let info = fetch_log_info(&client, consistency).await?;
        let mut left = if limit == 0 { u64::MAX } else { limit };
        let (mut last, mut gaps) = (VecDeque::new(), Vec::new());
        let mut take = |leaf: wire::Leaf| {
            if !query.matches(&leaf) {
                if query.may_have_matched(&leaf) && query.period_of_gaps(0).contains(&leaf.time_ms)
                {
                    add_gap(
                        &mut gaps,
                        gap_of(GapKind::Erased, leaf.index..leaf.index + 1),
                    );
                }
            } else if from_end {
                last.push_front(leaf);
                last.truncate(usize::try_from(left).unwrap_or(usize::MAX));
            } else if left > 0 {
                left -= 1;
                on_leaf(leaf)?;
            }
            Ok(left > 0)
        };
        let period = query.since_ms()..query.until_ms();
        let mut runs = ordered_runs(&info.clock_resets, info.size);
        runs.retain(|run| run.overlaps(&period));
        for Range { start: first, end } in runs.into_iter().map(|run| run.events) {
            let local = info.first_local.max(first).min(end);
            let mut start = first_since(&mut client, period.start, local..end).await?;
            // Read the archive only if the period may begin before the local events.
            if start == local && !query.request().local_only {
                start = first_since(
                    &mut client,
                    period.start,
                    info.first_available.max(first)..start,
                )
                .await?;
            }
            scan_run(&mut client, start..end, &period, &mut take).await?;
        }
        last.into_iter().try_for_each(on_leaf)?;
        Ok(gaps)
    })
}

/// Passes chronological leaves to `take`, until the period ends or it returns false.
async fn scan_run(
    client: &mut Client,
    indexes: Range<u64>,
    period_ms: &Range<i64>,
    take: &mut (dyn FnMut(wire::Leaf) -> Result<bool, Failure> + Send),
) -> Result<(), Failure> {
    if indexes.is_empty() {
        return Ok(());
    }
    let mut time_ms = period_ms.start.max(0);
    let request = range(indexes.start, indexes.end - indexes.start);
    let mut stream = send_request("read the log", client.tail(request)).await?;
    while let Some(message) = next(&mut stream).await? {
        for leaf in leaf::read_streamed_leaves(&message) {
            let mut leaf = leaf?;
            // Without a time, the leaf would be silently omitted from every period.
            if leaf::is_undecoded(&leaf) {
                leaf.time_ms = time_ms;
            }
            time_ms = leaf.time_ms;
            if leaf.index >= indexes.end || time_ms >= period_ms.end || !take(leaf)? {
                return Ok(());
            }
        }
    }
    Ok(())
}

fn range(start: u64, limit: u64) -> wire::TailRequest {
    wire::TailRequest {
        start,
        follow: false,
        limit,
        from_end: false,
    }
}

async fn next(
    stream: &mut tonic::Streaming<wire::TailResponse>,
) -> Result<Option<wire::TailResponse>, Failure> {
    let message = stream.message().await;
    message.map_err(|e| Failure::from_status("read the log", &e))
}

/// Returns the index of the first leaf at or after `time`, or the end of the range if there is none.
async fn first_since(client: &mut Client, time: i64, indexes: Range<u64>) -> Result<u64, Failure> {
    let (mut low, mut high) = (indexes.start, indexes.end);
    while low < high && time != i64::MIN {
        let middle = low.midpoint(high);
        match first_seen(client, middle..high).await? {
            Some(leaf)
                if leaf.index < high && leaf.time_ms < time && !leaf::is_undecoded(&leaf) =>
            {
                low = leaf.index.saturating_add(1)
            }
            _ => high = middle,
        }
    }
    Ok(low)
}

/// Returns the first leaf in the range that is visible to the caller. A caller with a scoped role sees only some
/// leaves.
async fn first_seen(
    client: &mut Client,
    indexes: Range<u64>,
) -> Result<Option<wire::Leaf>, Failure> {
    let rest = indexes.end.saturating_sub(indexes.start);
    for limit in [1, rest] {
        let request = range(indexes.start, limit);
        let mut stream = send_request("read the log", client.tail(request)).await?;
        let message = next(&mut stream).await?.unwrap_or_default();
        if let Some(leaf) = leaf::read_streamed_leaves(&message).next() {
            return leaf.map(Some);
        }
    }
    Ok(None)
}
