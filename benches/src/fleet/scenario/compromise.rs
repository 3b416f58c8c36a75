//! A server is removed as compromised while one agent in twenty is offline.

use std::collections::BTreeSet;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use mintmark_proto::mintmark::cluster::v1::RemoveServerRequest;

use super::rotation::FleetCost;
use crate::cluster::Cluster;
use crate::fleet::agents::{Fleet, OWN_ENTRIES};
use crate::fleet::report::{Report, Row};
use crate::fleet::settings::{Scenario, Settings};

/// The promised five minutes, and enough to see by how much they are missed.
const LIMIT: Duration = Duration::from_secs(400);
const SAMPLE_INTERVAL: Duration = Duration::from_millis(100);

pub async fn run(binary: &Path, settings: &Settings, report: &mut Report) -> Result<()> {
    ensure!(settings.servers >= 3, "needs --servers 3");
    let cluster = Cluster::start(binary, settings.servers.into()).await?;
    let mut fleet = Fleet::new(cluster, settings).await;
    let offline = settings.agents[0].div_ceil(20);
    fleet.enrol_offline(offline).await?;
    let (enrolled, _) = fleet.enrol(settings.agents[0] - offline).await?;
    ensure!(enrolled.failures() == 0, "some agents did not enrol");
    fleet.warm_up().await;
    let first = fleet.agents.first().context("no agent is online")?;
    let stolen = first.view.borrow().trusted_keys.clone();
    let removed = fleet.cluster.servers.pop().context("there is no server")?;
    let request = RemoveServerRequest {
        node_id: removed.admin.status().await?.node_id,
        compromised: true,
        force: false,
    };
    let (cost, started) = (FleetCost::start(&fleet).await, Instant::now());
    fleet
        .cluster
        .admin()
        .cluster()
        .remove_server(request)
        .await?;
    drop(removed);
    let (mut samples, mut unverifiable) = (0, 0);
    while trusts_any(&fleet, &stolen) && started.elapsed() < LIMIT {
        tokio::time::sleep(SAMPLE_INTERVAL).await;
        samples += 1;
        unverifiable += usize::from(!can_all_verify_each_other(&fleet));
    }
    let seconds = (!trusts_any(&fleet, &stolen)).then(|| started.elapsed().as_secs_f64());
    let row = Row::new(Scenario::Compromise)
        .count("agents", fleet.agents.len())
        .count("offline_agents", offline)
        .with("distrusted_seconds", seconds)
        .count("samples", samples)
        .count("unverifiable_samples", unverifiable);
    report.add(cost.add_to(row, &fleet).await);
    ensure!(seconds.is_some(), "some agents still trust a stolen key");
    Ok(())
}

fn trusts_any(fleet: &Fleet, keys: &[String]) -> bool {
    let mut views = fleet.agents.iter().map(|agent| agent.view.borrow());
    views.any(|view| keys.iter().any(|key| view.trusted_keys.contains(key)))
}

/// Returns true if every agent has its SVIDs, and every bundle contains their authorities.
fn can_all_verify_each_other(fleet: &Fleet) -> bool {
    let mut anchors = BTreeSet::new();
    for agent in &fleet.agents {
        anchors.extend(agent.view.borrow().anchors.iter().cloned());
    }
    let mut views = fleet.agents.iter().map(|agent| agent.view.borrow());
    views.all(|view| {
        view.svids >= OWN_ENTRIES && anchors.iter().all(|id| view.trusted_keys.contains(id))
    })
}
