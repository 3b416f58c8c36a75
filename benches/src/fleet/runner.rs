//! Runs the selected scenarios against one binary, each within a time limit.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, ensure};
use futures_util::FutureExt as _;
use tokio::signal::unix::{SignalKind, signal};

use super::agents::Fleet;
use super::report::{Report, Row};
use super::scenario::{
    agent_renewal, ban, compromise, console, counts, day, delay, growth, half_load, idle,
    large_agent, leader_failure, new_entry, overload, quota, reconnect, renewal, rotation,
    scale_out, shared_entries, soak, throughput, window,
};
use super::settings::{Scenario, Settings};
use crate::cluster::Cluster;
use crate::{process, spire};

/// Fails only if a signal interrupts the run. Failed scenarios are recorded in the report.
pub fn run(binary: &Path, settings: &Settings, limit: Duration, report: &mut Report) -> Result<()> {
    let mut settings = settings.clone();
    if spire::is_spire(binary) {
        settings.servers = 1;
        settings.scenarios.retain(|one| one.supports_spire());
    }
    let settings = &settings;
    if let Some(&first) = settings.scenarios.iter().find(|one| one.shares_fleet()) {
        let outcome = isolated(limit, on_shared_fleet(binary, settings, report))?;
        report.conclude(first, outcome);
    }
    for &scenario in &settings.scenarios {
        let running = match scenario {
            Scenario::SharedEntries => shared_entries::run(binary, settings, report).boxed_local(),
            Scenario::LargeAgent => large_agent::run(binary, settings, report).boxed_local(),
            Scenario::Compromise => compromise::run(binary, settings, report).boxed_local(),
            Scenario::Console => console::run(binary, settings, report).boxed_local(),
            Scenario::Counts => counts::run(binary, settings, report).boxed_local(),
            Scenario::Throughput => throughput::run(binary, settings, report).boxed_local(),
            Scenario::HalfLoad => half_load::run(binary, settings, report).boxed_local(),
            Scenario::AgentRenewal => agent_renewal::run(binary, settings, report).boxed_local(),
            Scenario::Day => day::run(binary, settings, report).boxed_local(),
            Scenario::Delay => delay::run(binary, settings, report).boxed_local(),
            Scenario::Overload => overload::run(binary, settings, report).boxed_local(),
            Scenario::Quota => quota::run(binary, settings, report).boxed_local(),
            Scenario::ScaleOut => scale_out::run(binary, settings, report).boxed_local(),
            Scenario::Soak => soak::run(binary, settings, report).boxed_local(),
            Scenario::Window => window::run(binary, settings, report).boxed_local(),
            Scenario::Growth => growth::run(binary, settings, report).boxed_local(),
            _ => continue,
        };
        let planned = (scenario == Scenario::Day).then(|| day::duration(binary, settings));
        let outcome = isolated(limit + planned.unwrap_or_default(), running)?;
        report.conclude(scenario, outcome);
    }
    Ok(())
}

/// Runs a scenario on its own runtime, whose shutdown ends all its agents.
///
/// A timeout or signal drops the future, which kills its child processes.
fn isolated(limit: Duration, scenario: impl Future<Output = Result<()>>) -> Result<Result<()>> {
    // Tasks that overflow a worker's queue would otherwise starve for seconds, which no agent does on its own node.
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .global_queue_interval(1)
        .enable_all()
        .build()?;
    let outcome = runtime.block_on(async {
        let mut terminate = signal(SignalKind::terminate())?;
        tokio::select! {
            outcome = tokio::time::timeout(limit, Box::pin(scenario)) => {
                Ok(outcome.context("the time limit was reached").flatten())
            }
            _ = terminate.recv() => Err(anyhow!("terminated")),
            _ = tokio::signal::ctrl_c() => Err(anyhow!("interrupted")),
        }
    });
    runtime.shutdown_timeout(Duration::from_secs(10));
    outcome
}

async fn on_shared_fleet(binary: &Path, settings: &Settings, report: &mut Report) -> Result<()> {
    let cluster = Cluster::start(binary, settings.servers.into()).await?;
    let mut fleet = Fleet::new(cluster, settings).await;
    for &size in &settings.agents {
        let more = size.saturating_sub(fleet.agents.len());
        let (latencies, usage) = fleet.enrol(more).await?;
        if more > 0 {
            let row = Row::new(Scenario::Enrol).count("agents", size);
            let row = row.latencies("enrol", &latencies).usage(&usage);
            let row = row.per_agent(&usage, more);
            let warm_up = fleet.warm_up().await;
            let row = row.with("warm_up_seconds", warm_up.seconds()).with(
                "warm_up_cpu_ms_per_agent",
                warm_up.cpu_seconds() * 1e3 / more as f64,
            );
            let total_ms = (usage.cpu_seconds() + warm_up.cpu_seconds()) * 1e3;
            let row = row.with("total_cpu_ms_per_agent", total_ms / more as f64);
            let generator = process::resident_mib(std::process::id());
            report.add(row.with("generator_rss_mib", generator));
            ensure!(latencies.successes() > 0, "no agent has enrolled");
        }
        if settings.has(Scenario::Idle) {
            idle::run(&fleet, report).await;
        }
        if settings.has(Scenario::NewEntry) {
            let outcome = new_entry::run(&mut fleet, report).await;
            report.conclude(Scenario::NewEntry, outcome);
        }
    }
    for &scenario in &settings.scenarios {
        let running = match scenario {
            Scenario::Ban => ban::run(&mut fleet, report).boxed_local(),
            Scenario::Renewal => renewal::run(&fleet, report).boxed_local(),
            Scenario::Reconnect => reconnect::run(&mut fleet, report).boxed_local(),
            Scenario::Rotation => rotation::run(&fleet, report).boxed_local(),
            Scenario::LeaderFailure => leader_failure::run(&mut fleet, report).boxed_local(),
            _ => continue,
        };
        let outcome = running.await;
        report.conclude(scenario, outcome);
    }
    fleet
        .processes
        .as_ref()
        .map_or(Ok(()), |pool| pool.check_running())
}
