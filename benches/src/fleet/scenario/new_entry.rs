//! Time from the request to create an entry until a workload has its SVID, and from its deletion until the SVID is withdrawn.

use std::time::{Duration, Instant};

use anyhow::{Result, anyhow};
use tokio::sync::mpsc;

use crate::TRUST_DOMAIN;
use crate::admin::{Admin, entry};
use crate::fleet::agent_process::workload_selector;
use crate::fleet::agent_view::AgentHandle;
use crate::fleet::agents::Fleet;
use crate::fleet::latencies::Latencies;
use crate::fleet::open_loop::{arrivals, open_loop};
use crate::fleet::report::{Report, Row};
use crate::fleet::settings::Scenario;

/// New entries in each second.
pub const RATE: f64 = 20.0;
/// SPIRE needs up to ten seconds.
const LIMIT: Duration = Duration::from_secs(30);

pub async fn run(fleet: &mut Fleet, report: &mut Report) -> Result<()> {
    let agent = fleet.observed_agent().await?;
    let span = fleet.settings.span();
    let (created, deleted) = measure(fleet.cluster.admin(), &agent, RATE, span).await;
    let row = Row::new(Scenario::NewEntry).count("agents", fleet.agents.len());
    let row = row.latencies("create", &created);
    report.add(match fleet.cluster.is_spire() {
        // Each deletion directly follows a poll, which would be SPIRE's worst case.
        true => row.errors("delete", &deleted),
        false => row.latencies("delete", &deleted),
    });
    Ok(())
}

/// Creates entries on schedule, and deletes each when its SVID has arrived. Returns the latencies of both.
pub async fn measure(
    admin: &Admin,
    agent: &AgentHandle,
    rate: f64,
    span: Duration,
) -> (Latencies, Latencies) {
    let (admin, agent, selector) = (admin.clone(), agent.clone(), workload_selector());
    let (deletions, mut deleted) = mpsc::unbounded_channel();
    let series: u32 = rand::random();
    let created = open_loop(arrivals(rate, span), rate, LIMIT, move |number| {
        let (admin, agent, deletions) = (admin.clone(), agent.clone(), deletions.clone());
        let id = format!("spiffe://{TRUST_DOMAIN}/new/{series}/{number}");
        let entries = [entry(&id, &agent.id, &selector)];
        async move {
            let entry_ids = admin.create_entries(&entries).await?;
            agent
                .wait_until(|view| view.identities.contains(&id))
                .await?;
            tokio::spawn(async move {
                let deleting = delete(&admin, &agent, &entry_ids, &id);
                let outcome = tokio::time::timeout(LIMIT, deleting).await;
                let _ = deletions.send(outcome.unwrap_or_else(|_| Err(anyhow!("timed out"))));
            });
            Ok(())
        }
    });
    let created = created.await;
    let mut withdrawn = Latencies::default();
    while let Some(outcome) = deleted.recv().await {
        withdrawn.record(outcome);
    }
    (created, withdrawn)
}

async fn delete(
    admin: &Admin,
    agent: &AgentHandle,
    entry_ids: &[String],
    id: &str,
) -> Result<Duration> {
    let started = Instant::now();
    admin.delete_entries(entry_ids).await?;
    agent
        .wait_until(|view| !view.identities.contains(id))
        .await?;
    Ok(started.elapsed())
}
