//! Fallback search for servers without an index, which scans every leaf in a period.
//!
//! Leaves are in chronological order, so a binary search finds the starting point.

use std::collections::VecDeque;
use std::ops::Range;

use mintmark_audit::search::query::LeafQuery;
use mintmark_proto::mintmark::audit::v1 as wire;

use super::super::{Client, leaf};
use crate::connect::send_request;
use crate::consistency::Consistency;
use crate::failure::Failure;
use crate::output::print_note;

/// Calls `on_leaf` for each matching leaf, after printing a note that explains why the search is slow.
pub async fn scan_leaves(
    client: Client,
    query: wire::SearchRequest,
    consistency: Consistency,
    on_leaf: impl FnMut(wire::Leaf) -> Result<(), Failure>,
) -> Result<(), Failure> {
    print_note("this server has no search index yet, so all its leaves are read");
    scan_leaves_quietly(client, query, consistency, on_leaf).await
}

/// Calls `on_leaf` for each matching leaf.
pub async fn scan_leaves_quietly(
    mut client: Client,
    query: wire::SearchRequest,
    consistency: Consistency,
    mut on_leaf: impl FnMut(wire::Leaf) -> Result<(), Failure>,
) -> Result<(), Failure> {
    let (limit, from_end) = (query.limit, query.from_end);
    let query = LeafQuery::from(query);
    let asked = wire::GetLogInfoRequest {};
    let info = consistency
        .send_request("read the log", asked, |asked| client.get_log_info(asked))
        .await?;
    let start = match query.since_ms() {
        i64::MIN => 0,
        since => first_since(&mut client, since, info.size).await?,
    };
    if start >= info.size {
        return Ok(());
    }
    let mut left = if limit == 0 { u64::MAX } else { limit };
    let mut last = VecDeque::new();
    let asked = range(start, info.size.saturating_sub(start));
    let mut stream = send_request("read the log", client.tail(asked)).await?;
    while let Some(message) = next(&mut stream).await? {
        for (index, bytes) in (message.first_index..).zip(&message.leaves) {
            let leaf = leaf::read_leaf_at(index, bytes)?;
            if leaf.time_ms >= query.until_ms() || left == 0 {
                return hand_over(last, on_leaf);
            }
            if !query.matches(&leaf) {
                continue;
            }
            if from_end {
                last.push_front(leaf);
                last.truncate(usize::try_from(limit).unwrap_or(usize::MAX));
            } else {
                left = left.saturating_sub(1);
                on_leaf(leaf)?;
            }
        }
    }
    hand_over(last, on_leaf)
}

fn hand_over(
    last: VecDeque<wire::Leaf>,
    on_leaf: impl FnMut(wire::Leaf) -> Result<(), Failure>,
) -> Result<(), Failure> {
    last.into_iter().try_for_each(on_leaf)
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

/// Returns the index of the first leaf at or after `time`, or `size` if there is none.
async fn first_since(client: &mut Client, time: i64, size: u64) -> Result<u64, Failure> {
    let (mut low, mut high) = (0, size);
    while low < high {
        let middle = low.midpoint(high);
        match first_seen(client, middle..high).await? {
            Some(leaf) if leaf.time_ms < time => low = leaf.index.saturating_add(1),
            _ => high = middle,
        }
    }
    Ok(low)
}

/// Returns the first leaf in the range that is visible to the caller, whose role may be limited to a scope.
async fn first_seen(
    client: &mut Client,
    stretch: Range<u64>,
) -> Result<Option<wire::Leaf>, Failure> {
    let rest = stretch.end.saturating_sub(stretch.start);
    for limit in [1, rest] {
        let asked = range(stretch.start, limit);
        let mut stream = send_request("read the log", client.tail(asked)).await?;
        let message = next(&mut stream).await?.unwrap_or_default();
        if let Some(bytes) = message.leaves.first() {
            return leaf::read_leaf_at(message.first_index, bytes).map(Some);
        }
    }
    Ok(None)
}
