//! One agent process: its memory and new-entry latency with one entry, and then with many.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result};

use super::new_entry;
use crate::TRUST_DOMAIN;
use crate::admin::entry;
use crate::cluster::Cluster;
use crate::fleet::agent_process::{AgentProcess, workload_selector};
use crate::fleet::agents::Fleet;
use crate::fleet::report::{Report, Row};
use crate::fleet::settings::{Scenario, Settings};
use crate::process;

pub async fn run(binary: &Path, settings: &Settings, report: &mut Report) -> Result<()> {
    let fleet = Fleet::new(Cluster::start(binary, 1).await?, settings).await;
    let agent = AgentProcess::start(&fleet.cluster).await?;
    report.add(measure(&fleet, &agent, 1).await);

    let unused = |number| {
        let id = format!("spiffe://{TRUST_DOMAIN}/unused/{number}");
        entry(&id, &agent.handle.id, &format!("k8s:sa:unused-{number}"))
    };
    let mut entries: Vec<_> = (2..settings.agent_entries).map(unused).collect();
    // Updates arrive in order, so the agent has all entries when the workload gets the last.
    let last = format!("spiffe://{TRUST_DOMAIN}/last");
    entries.push(entry(&last, &agent.handle.id, &workload_selector()));
    fleet.cluster.admin().create_entries(&entries).await?;
    let received = agent
        .handle
        .wait_until(|view| view.identities.contains(&last));
    let received = tokio::time::timeout(settings.patience(), received).await;
    received.context("the agent did not receive its entries")??;
    report.add(measure(&fleet, &agent, entries.len() + 1).await);
    Ok(())
}

async fn measure(fleet: &Fleet, agent: &AgentProcess, entries: usize) -> Row {
    fleet.settle().await;
    let (pid, admin) = (agent.daemon.pid(), fleet.cluster.admin());
    let (resident, cpu_before) = (process::resident_mib(pid), process::cpu_time(pid));
    let span = fleet.settings.span();
    let (created, deleted) = new_entry::measure(admin, &agent.handle, new_entry::RATE, span).await;
    let cpu: Duration = process::cpu_time(pid).saturating_sub(cpu_before);
    let changes = (created.successes() + deleted.successes()) as f64;
    Row::new(Scenario::LargeAgent)
        .count("entries", entries)
        .with("agent_rss_mib", resident)
        .with("agent_cpu_ms_per_change", cpu.as_secs_f64() * 1e3 / changes)
        .latencies("create", &created)
        .latencies("delete", &deleted)
}
