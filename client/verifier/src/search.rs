//! Searches the audit log of a server.
//!
//! Searches use the server's index. If the server is too old to have an index or is still building it, the client falls
//! back to scanning the leaves, which yields the same results. Every search also returns its gaps, which the caller
//! must report.

use std::ops::Range;
use std::time::Duration;

use mintmark_client::BoxFuture;
use mintmark_client::consistency::Consistency;
use mintmark_client::failure::Failure;
use mintmark_client::notice::print_note;
use mintmark_events::gap::{add_gap, overlaps};
use mintmark_events::query::{LeafQuery, trim_serial};
use mintmark_identity::clock::Timestamp;
use mintmark_proto::code;
use mintmark_proto::mintmark::audit::v1::{self as wire, Gap};
use tonic::Code;
use tonic::transport::Channel;

use crate::dropped::dropped_since;
use crate::gaps::restore_gaps;
use crate::server::{Client, audit_client, fetch_log_info};
use crate::{full_scan, leaf};

/// Delay before a slow search is explained. Searches have no deadline, because a scan of an archive can take hours.
const SLOW_SEARCH: Duration = Duration::from_secs(5);

/// Actions that are administrative changes rather than routine activity.
pub const CHANGE_ACTIONS: [&str; 30] = [
    "entry.*",
    "agent.*",
    "token.*",
    "grant.*",
    "governance.*",
    "operator.*",
    "key.*",
    "settings.*",
    "witnesses.*",
    "server.*",
    "authority.*",
    "replacement.*",
    "trust-domain-key.*",
    "cluster.*",
    "backup.*",
    "audit.archive",
    "request.*",
    "approvals.*",
    "authenticator.*",
    "policy.*",
    "federation.*",
    "issuer.*",
    "delegation.*",
    "secret.create",
    "secret.rotate",
    "secret.update",
    "secret.delete",
    "secret.allow",
    "secret.withdraw",
    "incident.*",
];

/// Parses a serial number such as `0A:1B`, `0x0a1b` or `serial=A1B`, and strips its leading zeros.
pub fn parse_serial(text: &str) -> Option<Vec<u8>> {
    let text = text.trim().to_ascii_lowercase();
    let text = text.strip_prefix("serial=").unwrap_or(&text);
    let text = text.strip_prefix("0x").unwrap_or(text);
    let digits: String = text.chars().filter(|c| !matches!(c, ':' | ' ')).collect();
    let even = if digits.len().is_multiple_of(2) {
        ""
    } else {
        "0"
    };
    let bytes = hex::decode(format!("{even}{digits}")).ok()?;
    Some(trim_serial(&bytes).to_vec()).filter(|serial| !serial.is_empty())
}

/// Calls `on_leaf` for each leaf in a period that is visible to the caller, including erased leaves.
pub async fn read_leaves_between(
    time_range: Range<Timestamp>,
    channel: &Channel,
    mut on_leaf: impl FnMut(wire::Leaf) -> Result<(), Failure> + Send,
) -> Result<Vec<Gap>, Failure> {
    let query = wire::SearchRequest {
        since_ms: time_range.start.unix_millis(),
        until_ms: time_range.end.unix_millis(),
        ..wire::SearchRequest::default()
    };
    let (client, consistency) = (audit_client(channel), Consistency::default());
    let info = fetch_log_info(&client, consistency).await?;
    // A scan also returns leaves that the server cannot decode, but only a search can continue after a gap.
    if info.first_available < info.first_local || !info.clock_resets.is_empty() {
        return search(client, query, consistency, || {}, &mut on_leaf).await;
    }
    let mut gaps =
        full_scan::scan_leaves(client.clone(), query.clone(), consistency, &mut on_leaf).await?;
    gaps.extend(Box::pin(unreported_gaps(&client, query)).await?);
    Ok(gaps)
}

/// Returns the drops and restores that affect a query. Call it afterwards, so that it includes concurrent drops.
async fn unreported_gaps(client: &Client, query: wire::SearchRequest) -> Result<Vec<Gap>, Failure> {
    let info = fetch_log_info(client, Consistency::Local).await?;
    let (local_only, period) = (query.local_only, LeafQuery::from(query).period_of_gaps(0));
    let mut gaps = restore_gaps(&info);
    gaps.retain(|gap| overlaps(gap, period.clone()));
    if !local_only {
        gaps.extend(dropped_since(client, &info, period.start).await?);
    }
    Ok(gaps)
}

/// Calls `on_leaf` for each matching leaf.
pub async fn search_leaves(
    client: Client,
    query: wire::SearchRequest,
    consistency: Consistency,
    mut on_leaf: impl FnMut(wire::Leaf) -> Result<(), Failure> + Send,
) -> Result<Vec<Gap>, Failure> {
    search(client, query, consistency, || {}, &mut on_leaf).await
}

/// Like [`search_leaves`], but calls `before_full_scan` if the server has no index, and explains a slow search of
/// the archive.
pub async fn search_leaves_with_notice(
    client: Client,
    query: wire::SearchRequest,
    consistency: Consistency,
    before_full_scan: fn(),
    mut on_leaf: impl FnMut(wire::Leaf) -> Result<(), Failure> + Send,
) -> Result<Vec<Gap>, Failure> {
    let search = search(
        client.clone(),
        query,
        consistency,
        before_full_scan,
        &mut on_leaf,
    );
    explain_if_slow(client, search).await
}

fn explain_if_slow(
    client: Client,
    mut search: BoxFuture<'_, Result<Vec<Gap>, Failure>>,
) -> BoxFuture<'_, Result<Vec<Gap>, Failure>> {
    Box::pin(async move {
        let info = async {
            tokio::time::sleep(SLOW_SEARCH).await;
            fetch_log_info(&client, Consistency::Local).await
        };
        let info = tokio::select! {
            searched = &mut search => return searched,
            info = info => info.unwrap_or_default(),
        };
        if info.first_available < info.first_local {
            print_note(&format!(
                "still searching: the events before event {} are in the archive; a shorter period is faster",
                info.first_local
            ));
        }
        search.await
    })
}

fn search(
    client: Client,
    mut query: wire::SearchRequest,
    consistency: Consistency,
    before_full_scan: fn(),
    on_leaf: full_scan::OnLeaf<'_>,
) -> BoxFuture<'_, Result<Vec<Gap>, Failure>> {
    Box::pin(async move {
        query.report_gaps = true;
        let (mut count, mut last_ms) = (0, 0);
        let mut on_leaf = |leaf: wire::Leaf| {
            (count, last_ms) = (count + 1, leaf.time_ms);
            on_leaf(leaf)
        };
        let (mut gaps, is_reported) = receive(
            client.clone(),
            query.clone(),
            consistency,
            before_full_scan,
            &mut on_leaf,
        )
        .await?;
        // A full list of the latest events does not depend on earlier ones.
        if query.from_end && count > 0 && count == query.limit {
            query.since_ms = last_ms;
            gaps.retain(|gap| overlaps(gap, last_ms..i64::MAX));
        }
        if !is_reported {
            gaps.extend(unreported_gaps(&client, query).await?);
        }
        Ok(gaps)
    })
}

/// Runs a search. Returns its gaps, and whether the server has reported all of them.
async fn receive(
    mut client: Client,
    query: wire::SearchRequest,
    consistency: Consistency,
    before_full_scan: fn(),
    on_leaf: full_scan::OnLeaf<'_>,
) -> Result<(Vec<Gap>, bool), Failure> {
    let failed = |status: tonic::Status| {
        consistency.add_no_quorum_hint(Failure::from_status("search the log", &status))
    };
    let started = async {
        let mut stream = client
            .search(consistency.to_request(query.clone()))
            .await?
            .into_inner();
        let first = stream.message().await?;
        Ok((stream, first))
    };
    let (mut stream, mut next) = match started.await {
        Ok(started) => started,
        Err(status) if lacks_index(&status) => {
            before_full_scan();
            let gaps = full_scan::scan_leaves(client, query, consistency, on_leaf).await?;
            return Ok((gaps, false));
        }
        Err(status) => return Err(failed(status)),
    };
    let (mut gaps, mut is_reported) = (Vec::new(), false);
    while let Some(message) = next {
        is_reported |= message.reports_gaps;
        message
            .gaps
            .into_iter()
            .for_each(|gap| add_gap(&mut gaps, gap));
        for bytes in &message.leaves {
            on_leaf(leaf::decode_search_result(bytes)?)?;
        }
        next = stream.message().await.map_err(failed)?;
    }
    Ok((gaps, is_reported))
}

/// Older servers have no index, and a new server may still be building it.
fn lacks_index(status: &tonic::Status) -> bool {
    let is_building = code::Code::find(status.message()) == Some(code::NOT_READY);
    status.code() == Code::Unimplemented || status.code() == Code::Unavailable && is_building
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_serial_number_is_read_as_other_programs_print_it() {
        let wanted = vec![0x0a, 0x1b, 0x2c];
        for text in [
            "0a1b2c",
            "0A:1B:2C",
            "0x0a1b2c",
            "serial=0A1B2C",
            "a1b2c",
            "000a1b2c",
        ] {
            assert_eq!(parse_serial(text).unwrap(), wanted, "{text}");
        }
        for text in ["", "no", "0x", "00", "12 34 g"] {
            assert!(parse_serial(text).is_none(), "{text}");
        }
    }
}
