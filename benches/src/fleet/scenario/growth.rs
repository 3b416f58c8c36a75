//! Runs the same steps on a small and a large fleet, and compares the servers' work counters.
//!
//! The large fleet has more agents and more shared entries, so work that depends on their product grows quadratically.
//! Steps run one at a time, so that the counts do not depend on how requests happen to be batched.

use std::path::Path;
use std::time::Duration;

use anyhow::{Result, ensure};

use super::shared_entries;
use crate::TRUST_DOMAIN;
use crate::admin::entry;
use crate::cluster::Cluster;
use crate::fleet::agents::{Fleet, OWN_ENTRIES};
use crate::fleet::report::{Report, Row};
use crate::fleet::settings::{Scenario, Settings};
use crate::fleet::usage::{Sample, Usage, WORK_COUNTERS};
use crate::fleet::verdict::{all_pass, check_growth, check_idle};

const AGENTS: usize = 10;
const SHARED_ENTRIES: usize = 100;
const SCALE: usize = 4;
const BROADCASTS: usize = 5;
/// The load of each step is proportional to the number of agents.
const STEPS: [&str; 3] = ["enrol", "own_entry", "shared_entry"];

pub async fn run(binary: &Path, settings: &Settings, report: &mut Report) -> Result<()> {
    let (small, small_idle) = Box::pin(measure(binary, settings, 1, report)).await?;
    let (large, large_idle) = Box::pin(measure(binary, settings, SCALE, report)).await?;
    let mut checks = Vec::new();
    for counter in WORK_COUNTERS {
        for (step, (small, large)) in STEPS.iter().zip(small.iter().zip(&large)) {
            let growth = check_growth(
                small.increase(counter),
                large.increase(counter),
                SCALE as f64,
            );
            checks.push((format!("{counter} in {step}"), growth));
        }
        for idle in [&small_idle, &large_idle] {
            checks.push((counter.to_owned(), check_idle(idle.increase(counter))));
        }
    }
    all_pass(checks)
}

/// Returns the usage of each step, and of the idle time after them.
async fn measure(
    binary: &Path,
    settings: &Settings,
    scale: usize,
    report: &mut Report,
) -> Result<([Usage; 3], Usage)> {
    let mut fleet = Fleet::new(Cluster::start(binary, 1).await?, settings).await;
    let admin = fleet.cluster.admin().clone();
    shared_entries::create_alias(&admin).await?;

    let start = Sample::take(&fleet.cluster).await;
    for _ in 0..AGENTS * scale {
        let (enrolled, _) = fleet.enrol(1).await?;
        ensure!(enrolled.failures() == 0, "{:?}", enrolled.errors);
    }
    let enrol = finish(&fleet, start, OWN_ENTRIES).await?;

    let (start, shared) = (Sample::take(&fleet.cluster).await, SHARED_ENTRIES * scale);
    shared_entries::create(&admin, 0..shared).await?;
    finish(&fleet, start, OWN_ENTRIES + shared).await?;

    let (start, mut expected) = (Sample::take(&fleet.cluster).await, OWN_ENTRIES + shared + 1);
    for agent in &fleet.agents {
        let id = format!("spiffe://{TRUST_DOMAIN}/added");
        let svids = agent.view.borrow().svids;
        admin
            .create_entries(&[entry(&id, &agent.id, "unix:uid:72000")])
            .await?;
        let issued = agent.wait_until(|view| view.svids > svids);
        tokio::time::timeout(settings.patience(), issued).await??;
    }
    let own_entry = finish(&fleet, start, expected).await?;

    let start = Sample::take(&fleet.cluster).await;
    for number in shared..shared + BROADCASTS {
        shared_entries::create(&admin, number..number + 1).await?;
        expected += 1;
        fleet
            .wait_for_each(move |view| view.entries >= expected)
            .await;
    }
    let shared_entry = finish(&fleet, start, expected).await?;

    let start = Sample::take(&fleet.cluster).await;
    tokio::time::sleep(Duration::from_secs(settings.idle_seconds)).await;
    let idle = start.until_now(&fleet.cluster).await;

    let steps = [enrol, own_entry, shared_entry];
    for (step, usage) in STEPS.into_iter().zip(&steps).chain([("idle", &idle)]) {
        let mut row = Row::new(Scenario::Growth).count("agents", fleet.agents.len());
        for counter in WORK_COUNTERS {
            row = row.with(&format!("{step}_{counter}"), usage.increase(counter));
        }
        report.add(row);
    }
    Ok((steps, idle))
}

/// Ends a step when all agents have `entries` entries and the servers are quiet.
async fn finish(fleet: &Fleet, start: Sample, entries: usize) -> Result<Usage> {
    let delivered = fleet
        .wait_for_each(move |view| view.entries >= entries)
        .await;
    ensure!(delivered.failures() == 0, "{:?}", delivered.errors);
    fleet.settle().await;
    Ok(start.until_now(&fleet.cluster).await)
}
