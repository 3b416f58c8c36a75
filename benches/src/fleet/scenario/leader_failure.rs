//! The leader is killed: how long the other servers issue nothing, and how long its agents take to move to them.

use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use tokio::task::JoinSet;

use super::reconnect::wait_until_connected;
use crate::TRUST_DOMAIN;
use crate::cluster::Cluster;
use crate::fleet::agents::Fleet;
use crate::fleet::latencies::Latencies;
use crate::fleet::report::{Report, Row};
use crate::fleet::settings::Scenario;
use crate::fleet::usage::Sample;

const OUTAGE_LIMIT: Duration = Duration::from_secs(30);
/// The resolution of the measured outage.
const PROBE_INTERVAL: Duration = Duration::from_millis(10);

pub async fn run(fleet: &mut Fleet, report: &mut Report) -> Result<()> {
    ensure!(fleet.cluster.servers.len() >= 3, "needs --servers 3");
    let (mut outages, mut returns) = (Latencies::default(), Latencies::default());
    let (start, mut moved) = (Sample::take(&fleet.cluster).await, 0.0_f64);
    for _ in 0..fleet.settings.kills {
        let leader = fleet.cluster.leader().await?;
        let expected = fleet.connected().await;
        let streams = fleet.cluster.servers[leader].metrics().await;
        moved = moved.max(streams.get("agent_push_streams").unwrap_or(0.0));
        let killed = Instant::now();
        fleet.cluster.servers[leader].daemon.kill();
        let issued = tokio::time::timeout(OUTAGE_LIMIT, first_issuance(&fleet.cluster, leader));
        let issued = issued.await.context("nothing was issued");
        outages.record(issued.map(|()| killed.elapsed()));
        if expected > 0.0 {
            let back = wait_until_connected(fleet, expected, killed).await;
            returns.record(back.context("some agents did not return"));
        }
        let server = &mut fleet.cluster.servers[leader];
        server.daemon.restart()?;
        server.wait_until_issuing().await?;
        // A random pause keeps the next kill out of step with heartbeats.
        tokio::time::sleep(Duration::from_secs_f64(0.5 + rand::random::<f64>() / 2.0)).await;
    }
    let row = Row::new(Scenario::LeaderFailure)
        .count("agents", fleet.agents.len())
        .with("most_agents_moved", moved)
        .latencies("outage", &outages)
        .latencies("all_back", &returns)
        .with(
            "term_changes",
            start.until_now(&fleet.cluster).await.term_changes(),
        );
    report.add(row);
    Ok(())
}

/// Sends requests to the surviving servers at a fixed rate until one succeeds.
async fn first_issuance(cluster: &Cluster, killed: usize) {
    let (mut requests, mut ticks) = (JoinSet::new(), tokio::time::interval(PROBE_INTERVAL));
    let survivors = (0..cluster.servers.len()).filter(|position| *position != killed);
    let mut survivors = survivors.cycle();
    loop {
        tokio::select! {
            _ = ticks.tick() => {
                let admin = cluster.servers[survivors.next().unwrap()].admin.clone();
                requests.spawn(async move { admin.mint_jwt(TRUST_DOMAIN, Duration::from_secs(2)).await });
            }
            Some(done) = requests.join_next() => if matches!(done, Ok(Ok(()))) { return },
        }
    }
}
