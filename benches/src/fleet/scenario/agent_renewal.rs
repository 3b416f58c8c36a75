//! The servers' cost when an agent renews its own SVID.
//!
//! Two fleets run at the same time, and differ only in the TTL of their agents' SVIDs. Subtracting the one that does not renew
//! removes the cost of heartbeats and timers.

use std::path::Path;
use std::time::Duration;

use anyhow::{Result, ensure};
use futures_util::future::try_join;

use super::renewal::RENEWAL_FRACTION;
use crate::cluster::Cluster;
use crate::fleet::agents::Fleet;
use crate::fleet::report::{Report, Row};
use crate::fleet::settings::{Scenario, Settings};
use crate::fleet::usage::{Sample, Usage};

/// Few enough that renewals rarely share a commit, and that the warm-up is short.
const AGENTS: usize = 30;
const TTL_SECONDS: u32 = 15;
const PERIOD_SECONDS: f64 = TTL_SECONDS as f64 * RENEWAL_FRACTION;
/// More than two renewals of each agent, and a multiple of the heartbeat interval.
const SPAN: Duration = Duration::from_secs(15);

pub async fn run(binary: &Path, settings: &Settings, report: &mut Report) -> Result<()> {
    let settings = Settings {
        agent_processes: true,
        enrol_rate: Some(AGENTS as f64 / PERIOD_SECONDS),
        ..settings.clone()
    };
    let short_ttl = format!("[ttl]\nagent_svid = \"{TTL_SECONDS}s\"");
    let (fleet, control) = try_join(
        Box::pin(start_fleet(binary, &settings, short_ttl)),
        Box::pin(start_fleet(binary, &settings, String::new())),
    )
    .await?;
    let start = Sample::take(&fleet.cluster).await;
    let control_start = Sample::take(&control.cluster).await;
    tokio::time::sleep(SPAN).await;
    let usage = start.until_now(&fleet.cluster).await;
    let idle = control_start.until_now(&control.cluster).await;

    // No workload SVID is due, so all X.509-SVIDs are the agents' own.
    let renewals = usage.x509_svids().unwrap_or(0.0);
    ensure!(renewals > 0.0, "no agent has renewed its SVID");
    let each = |read: fn(&Usage) -> Option<f64>| Some((read(&usage)? - read(&idle)?) / renewals);
    let row = Row::new(Scenario::AgentRenewal)
        .count("agents", AGENTS)
        .with("connected", usage.end.total("agent_push_streams"))
        .with("renewals", renewals)
        .with(
            "server_cpu_ms_per_renewal",
            each(|usage| Some(usage.cpu_seconds() * 1e3)),
        )
        .with(
            "handshakes_per_renewal",
            each(|usage| usage.increase("api_connections_accepted_total")),
        )
        .with("commits_per_renewal", each(Usage::commits))
        .with("written_bytes_per_renewal", each(Usage::written_bytes))
        .with("svids_refused", usage.events("svids_refused_total"))
        .with(
            "idle_server_cpu_percent",
            idle.cpu_seconds() / idle.seconds() * 100.0,
        );
    report.add(row.usage(&usage));
    fleet
        .processes
        .as_ref()
        .map_or(Ok(()), |pool| pool.check_running())
}

async fn start_fleet(binary: &Path, settings: &Settings, config: String) -> Result<Fleet> {
    let mut cluster = Cluster::new(binary)?;
    cluster.extra_config = config;
    cluster.add_voters(settings.servers.into()).await?;
    let mut fleet = Fleet::new(cluster, settings).await;
    let (enrolled, _) = fleet.enrol(AGENTS).await?;
    ensure!(enrolled.failures() == 0, "{:?}", enrolled.errors);
    fleet.warm_up().await;
    Ok(fleet)
}
