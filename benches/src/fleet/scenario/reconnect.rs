//! Mass reconnection: all servers are killed and restarted at once.

use std::time::{Duration, Instant};

use anyhow::Result;

use crate::fleet::agents::Fleet;
use crate::fleet::report::{Report, Row};
use crate::fleet::settings::Scenario;
use crate::fleet::usage::Sample;

pub async fn run(fleet: &mut Fleet, report: &mut Report) -> Result<()> {
    let expected = fleet.connected().await;
    let start = Sample::take(&fleet.cluster).await;
    fleet.cluster.restart_all()?;
    let restarted = Instant::now();
    let mut row = Row::new(Scenario::Reconnect).count("agents", fleet.agents.len());
    row = row.with("connected_before", expected);
    for (name, share) in [("half", 0.5), ("p99", 0.99), ("all", 1.0)] {
        let back = wait_until_connected(fleet, expected * share, restarted).await;
        let seconds = back.map(|time| time.as_secs_f64());
        row = row.with(&format!("{name}_back_seconds"), seconds);
    }
    let usage = start.until_now(&fleet.cluster).await;
    let missing = (expected - fleet.connected().await).max(0.0);
    let row = row.with("still_missing", missing).usage(&usage);
    let connections = usage.increase("api_connections_accepted_total");
    report.add(row.with(
        "connections_per_agent",
        connections.map(|all| all / expected),
    ));
    for server in &fleet.cluster.servers {
        server.wait_until_issuing().await?;
    }
    Ok(())
}

/// The time from `since` until `count` agents are connected, or `None` if that exceeds the patience.
pub async fn wait_until_connected(fleet: &Fleet, count: f64, since: Instant) -> Option<Duration> {
    while since.elapsed() < fleet.settings.patience() {
        if fleet.connected().await >= count {
            return Some(since.elapsed());
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    None
}
