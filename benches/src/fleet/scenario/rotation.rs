//! Emergency rotation of the X.509 CA, until every agent has replaced its SVIDs and the old CA is revoked.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use mintmark_proto::mintmark::cluster::v1::ReplaceAuthoritiesRequest;
use mintmark_proto::mintmark::state::v1::AuthorityKind;

use super::renewal::start_renewals;
use crate::admin::Admin;
use crate::fleet::agents::Fleet;
use crate::fleet::report::{Report, Row};
use crate::fleet::settings::Scenario;
use crate::fleet::usage::Sample;

/// Agents with a short-lived SVID, which cause about five ordinary renewals per second.
const RENEWING_AGENTS: usize = 40;
const RENEWAL_TTL_SECONDS: u16 = 20;
/// Agents spread their requests for a statement over this time for each agent, up to the maximum.
const STATEMENT_SPREAD_PER_AGENT: Duration = Duration::from_millis(30);
const STATEMENT_SPREAD_MAX: Duration = Duration::from_secs(60);

pub async fn run(fleet: &Fleet, report: &mut Report) -> Result<()> {
    // Processes do not reveal the delay of ordinary renewals, which would then only add to the cost.
    let renewing = if fleet.settings.agent_processes {
        0
    } else {
        RENEWING_AGENTS
    };
    let ids = start_renewals(fleet, renewing, RENEWAL_TTL_SECONDS).await?;
    fleet.background.take();
    let start = Sample::take(&fleet.cluster).await;
    tokio::time::sleep(fleet.settings.span()).await;
    let before = start.until_now(&fleet.cluster).await;
    let row = Row::new(Scenario::Rotation).with(
        "server_cpu_percent_before",
        before.cpu_seconds() / before.seconds() * 100.0,
    );
    let row = add_renewals(row, "renewal_before", fleet);
    let outcome = measure(fleet, row, report).await;
    fleet.cluster.admin().delete_entries(&ids).await?;
    outcome
}

/// Only embedded agents reveal when a renewal was due.
fn add_renewals(row: Row, name: &str, fleet: &Fleet) -> Row {
    if fleet.settings.agent_processes {
        return row;
    }
    row.latencies(name, &fleet.background.take())
}

/// Starts a rotation, and returns the servers' forecast of its duration in seconds.
pub async fn start(admin: &Admin) -> Result<Option<f64>> {
    let request = ReplaceAuthoritiesRequest {
        kinds: vec![AuthorityKind::X509.into()],
        keep_old: false,
        deadline_seconds: 0,
    };
    let mut client = admin.cluster();
    let response = client.replace_authorities(request).await?;
    Ok(response.into_inner().replacement.and_then(|replacement| {
        Some((replacement.parts.first()?.expected_by_ms - replacement.started_at_ms) as f64 / 1e3)
    }))
}

/// Reports the cost in `row`, even if the rotation does not finish.
pub async fn measure(fleet: &Fleet, row: Row, report: &mut Report) -> Result<()> {
    let admin = fleet.cluster.admin();
    let (cost, started) = (FleetCost::start(fleet).await, Instant::now());
    let forecast_seconds = start(admin).await?;
    let mut rotation_seconds = None;
    while rotation_seconds.is_none() && started.elapsed() < fleet.settings.patience() {
        tokio::time::sleep(Duration::from_millis(500)).await;
        let replacement = admin
            .status()
            .await
            .ok()
            .and_then(|status| status.replacement);
        if replacement.is_some_and(|replacement| replacement.ended_at_ms != 0) {
            rotation_seconds = Some(started.elapsed().as_secs_f64());
        }
    }
    // Delivering the revocation is part of the cost.
    let mut delivered_seconds = None;
    if rotation_seconds.is_some() {
        let delivered = fleet
            .wait_for_each(|view| view.x509_authorities.len() == 1)
            .await;
        delivered_seconds = (delivered.failures() == 0).then(|| started.elapsed().as_secs_f64());
    }
    let row = row
        .count("agents", fleet.agents.len())
        .with("rotation_seconds", rotation_seconds)
        .with("forecast_seconds", forecast_seconds)
        .with("distrusted_seconds", delivered_seconds);
    let row = add_renewals(row, "renewal", fleet);
    report.add(cost.add_to(row, fleet).await);
    ensure!(rotation_seconds.is_some(), "the rotation did not finish");
    Ok(())
}

/// The cost of a fleet-wide event, including the work that was wasted.
pub struct FleetCost {
    start: Sample,
    hedged_and_failed: (u64, u64),
}

impl FleetCost {
    pub async fn start(fleet: &Fleet) -> Self {
        Self {
            start: Sample::take(&fleet.cluster).await,
            hedged_and_failed: hedged_and_failed(fleet),
        }
    }

    pub async fn add_to(self, row: Row, fleet: &Fleet) -> Row {
        // Each agent still fetches the statement for the last bundle.
        let spread =
            Duration::from_secs(2) + STATEMENT_SPREAD_PER_AGENT * fleet.agents.len() as u32;
        tokio::time::sleep(spread.min(STATEMENT_SPREAD_MAX)).await;
        let usage = self.start.until_now(&fleet.cluster).await;
        let (before, after) = (self.hedged_and_failed, hedged_and_failed(fleet));
        let counters = [
            ("svids_issued", "svids_issued_total"),
            ("svids_refused", "svids_refused_total"),
            ("calls_shed", "limit_hits_total"),
            ("calls_rejected", "rejected_requests_total"),
            ("handshakes_failed", "api_handshakes_failed_total"),
        ];
        let if_embedded = |count: u64| (!fleet.settings.agent_processes).then_some(count as f64);
        let add = |row: Row, (name, counter): (&str, &str)| row.with(name, usage.events(counter));
        counters
            .into_iter()
            .fold(row, add)
            .with("calls_hedged", if_embedded(after.0 - before.0))
            .with("svids_failed", if_embedded(after.1 - before.1))
            .usage(&usage)
            .per_agent(&usage, fleet.agents.len())
    }
}

fn hedged_and_failed(fleet: &Fleet) -> (u64, u64) {
    fleet.agents.iter().fold((0, 0), |(hedged, failed), agent| {
        let view = agent.view.borrow();
        (hedged + view.hedged_calls, failed + view.failed_svids)
    })
}
