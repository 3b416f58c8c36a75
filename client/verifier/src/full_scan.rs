//! Fallback search that scans every leaf in a period. Used for servers that have no index.
//!
//! Leaves are in chronological order, so a binary search finds the starting point.

use std::collections::VecDeque;
use std::ops::Range;

use mintmark_client::BoxFuture;
use mintmark_client::connect::send_request;
use mintmark_client::consistency::Consistency;
use mintmark_client::failure::Failure;
use mintmark_events::query::LeafQuery;
use mintmark_proto::mintmark::audit::v1 as wire;

use crate::leaf;
use crate::server::Client;

/// A trait object, so that a search is compiled once and not for each caller.
pub type OnLeaf<'a> = &'a mut (dyn FnMut(wire::Leaf) -> Result<(), Failure> + Send);

/// Calls `on_leaf` for each matching leaf.
pub fn scan_leaves(
    mut client: Client,
    query: wire::SearchRequest,
    consistency: Consistency,
    on_leaf: OnLeaf<'_>,
) -> BoxFuture<'_, Result<(), Failure>> {
    Box::pin(async move {
        let (limit, from_end) = (query.limit, query.from_end);
        let query = LeafQuery::from(query);
        let request = wire::GetLogInfoRequest {};
        let info = consistency
            .send_request("read the log", request, |request| {
                client.get_log_info(request)
            })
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
        let request = range(start, info.size.saturating_sub(start));
        let mut stream = send_request("read the log", client.tail(request)).await?;
        while let Some(message) = next(&mut stream).await? {
            for (index, bytes) in (message.first_index..).zip(&message.leaves) {
                let leaf = leaf::read_leaf_at(index, bytes)?;
                if leaf.time_ms >= query.until_ms() || left == 0 {
                    return last.into_iter().try_for_each(on_leaf);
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
        last.into_iter().try_for_each(on_leaf)
    })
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
        if let Some(bytes) = message.leaves.first() {
            return leaf::read_leaf_at(message.first_index, bytes).map(Some);
        }
    }
    Ok(None)
}
