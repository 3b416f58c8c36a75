//! X.509-SVIDs per server CPU-second and per second, with callers that each send one request at a time.

use std::path::Path;
use std::time::Duration;

use anyhow::Result;

use crate::cluster::Cluster;
use crate::fleet::latencies::Latencies;
use crate::fleet::report::{Report, Row};
use crate::fleet::settings::{Scenario, Settings};
use crate::fleet::usage::Sample;
use crate::issuance::{IDENTITIES, LoadAgent, measure_issuance};

/// A server indexes its audit log and runs detection rules after it has responded. That CPU time counts too.
const SETTLE_TIME: Duration = Duration::from_secs(6);
const WARM_UP_CALLERS: usize = 8;

pub async fn run(binary: &Path, settings: &Settings, report: &mut Report) -> Result<()> {
    let cluster = Cluster::start(binary, settings.servers.into()).await?;
    let empty = Sample::take(&cluster).await.resident_mib();
    report.add(Row::new(Scenario::Throughput).with("empty_server_rss_mib", empty));
    let agents = LoadAgent::attest_many(&cluster.endpoints(), IDENTITIES).await?;
    warm_up(&agents, settings.span()).await;
    settle(&cluster).await;
    for &(callers, batch) in &settings.loads {
        let start = Sample::take(&cluster).await;
        let load = measure_issuance(&agents, callers, batch, settings.span()).await;
        settle(&cluster).await;
        let usage = start.until_now(&cluster).await;
        let mut requests = Latencies::default();
        let failures = load.failures.into_iter().map(|status| Err(status.into()));
        for outcome in load.latencies.into_iter().map(Ok).chain(failures) {
            requests.record(outcome);
        }
        let row = Row::new(Scenario::Throughput)
            .count("callers", callers)
            .count("batch", batch)
            .with(
                "svids_per_cpu_second",
                load.issued as f64 / usage.cpu_seconds(),
            )
            .with(
                "svids_per_second",
                load.issued as f64 / load.wall.as_secs_f64(),
            )
            .with(
                "written_bytes_per_svid",
                usage
                    .written_bytes()
                    .map(|bytes| bytes / load.issued as f64),
            );
        report.add(row.latencies("request", &requests));
    }
    Ok(())
}

pub async fn warm_up(agents: &[LoadAgent], span: Duration) {
    measure_issuance(agents, WARM_UP_CALLERS, 1, span / 2).await;
}

/// Waits for the work that issuance defers. SPIRE has none, and must not be charged for idle time.
pub async fn settle(cluster: &Cluster) {
    if !cluster.is_spire() {
        tokio::time::sleep(SETTLE_TIME).await;
    }
}
