//! The latency of a renewal on an idle server, and at half of that server's peak throughput.

use std::path::Path;
use std::time::Duration;

use anyhow::{Result, ensure};

use super::throughput::{settle, warm_up};
use crate::cluster::Cluster;
use crate::fleet::latencies::Latencies;
use crate::fleet::open_loop::{arrivals, open_loop};
use crate::fleet::report::{Report, Row};
use crate::fleet::settings::{Scenario, Settings};
use crate::fleet::usage::Sample;
use crate::issuance::{DEADLINE, IDENTITIES, LoadAgent, measure_issuance};

/// Requests per second that neither overlap nor start group commit.
const IDLE_RATE: f64 = 10.0;
/// The peak is the best throughput with these numbers of callers.
const CALLERS: [usize; 2] = [8, 64];

pub async fn run(binary: &Path, settings: &Settings, report: &mut Report) -> Result<()> {
    let (cluster, span) = (
        Cluster::start(binary, settings.servers.into()).await?,
        settings.span(),
    );
    let agents = LoadAgent::attest_many(&cluster.endpoints(), IDENTITIES).await?;
    warm_up(&agents, span).await;
    let mut peak = 0.0_f64;
    for callers in CALLERS {
        let load = measure_issuance(&agents, callers, 1, span).await;
        peak = peak.max(load.issued as f64 / load.wall.as_secs_f64());
    }
    ensure!(peak > 0.0, "nothing was issued");
    settle(&cluster).await;
    let idle = renew(agents.clone(), IDLE_RATE, span).await;
    let start = Sample::take(&cluster).await;
    let loaded = renew(agents, peak / 2.0, span).await;
    let usage = start.until_now(&cluster).await;
    let medians = loaded.quantile_ms(0.5).zip(idle.quantile_ms(0.5));
    let row = Row::new(Scenario::HalfLoad)
        .with("peak_per_second", peak)
        .with("p50_ratio", medians.map(|(loaded, idle)| loaded / idle));
    report.add(
        row.latencies("idle", &idle)
            .latencies("half_load", &loaded)
            .usage(&usage),
    );
    Ok(())
}

async fn renew(agents: Vec<LoadAgent>, rate: f64, span: Duration) -> Latencies {
    let renewing = open_loop(arrivals(rate, span), rate, DEADLINE, move |number| {
        let agent = agents[number % agents.len()].clone();
        async move { Ok(agent.issue(1).await?) }
    });
    renewing.await
}
