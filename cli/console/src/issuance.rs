//! The chart of SVIDs issued over time.

use std::time::Duration;

use maud::{Markup, html};
use mintmark_client::consistency::Consistency;
use mintmark_client::failure::Failure;
use mintmark_html::chart::BarChart;
use mintmark_html::text::format_number;
use mintmark_identity::clock::Timestamp;
use mintmark_proto::mintmark::cluster::v1::CountIssuancesRequest;
use mintmark_verifier::server::{audit_client, fetch_log_info};
use tonic::transport::Channel;

use super::cluster::{cluster_client, explain_old_server};
use super::page_content::Query;

/// The available time ranges, as tuples of name, description, seconds per bar and number of bars.
const RANGES: [(&str, &str, u32, u32); 3] = [
    ("1h", "hour", 60, 60),
    ("24h", "24 hours", 1_800, 48),
    ("7d", "7 days", 10_800, 56),
];

pub async fn render_chart(
    channel: &Channel,
    query: &Query,
    now: Timestamp,
) -> Result<Markup, Failure> {
    let range = RANGES
        .into_iter()
        .find(|range| range.0 == query.get("range"));
    let (selected, description, seconds, bars) = range.unwrap_or(RANGES[1]);
    let first_bar = now.unix_secs() / i64::from(seconds) + 1 - i64::from(bars);
    let start = Timestamp::from_unix_secs(first_bar * i64::from(seconds));
    let request = CountIssuancesRequest {
        since_ms: start.unix_millis(),
        bucket_seconds: seconds.into(),
        buckets: bars,
    };
    let mut client = cluster_client(channel);
    let issued = Consistency::Local
        .send_request("count the issued SVIDs", request, |request| {
            client.count_issuances(request)
        })
        .await
        .map_err(explain_old_server)?;
    let log = fetch_log_info(&audit_client(channel), Consistency::Local).await;
    let has_released = log.is_ok_and(|log| log.first_local > 0);
    let chart = BarChart {
        noun: "SVID",
        start,
        period: Duration::from_secs(seconds.into()),
        counts: &issued.counts,
    };
    let total = issued.counts.iter().copied().fold(0, u64::saturating_add);
    Ok(html! {
        div.between.lead {
            p {
                @if issued.estimated { "about " }
                span.figure { (format_number(total)) } " in the last " (description) " (UTC)"
                @if has_released { ", counting only events that are still on the servers" }
            }
            nav.ranges aria-label="Time range" {
                @for (name, ..) in RANGES {
                    a href={ "./?range=" (name) } aria-current=[(name == selected).then_some("true")] { (name) }
                }
            }
        }
        (chart.render())
    })
}
