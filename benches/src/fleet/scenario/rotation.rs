//! Emergency rotation of the X.509 CA, until every agent has replaced its SVIDs and the old CA is revoked.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use mintmark_proto::mintmark::cluster::v1::ReplaceAuthoritiesRequest;
use mintmark_proto::mintmark::state::v1::AuthorityKind;

use super::renewal::start_renewals;
use crate::fleet::agents::Fleet;
use crate::fleet::report::{Report, Row};
use crate::fleet::settings::Scenario;
use crate::fleet::usage::Sample;

/// Agents with a short-lived SVID, which cause about five ordinary renewals per second.
const RENEWING_AGENTS: usize = 40;
const RENEWAL_TTL_SECONDS: u16 = 20;
/// Agents ignore a longer one.
const STATEMENT_SPREAD_MAX: Duration = Duration::from_secs(60);

pub async fn run(fleet: &Fleet, report: &mut Report) -> Result<()> {
    let ids = start_renewals(fleet, RENEWING_AGENTS, RENEWAL_TTL_SECONDS).await?;
    fleet.background.take();
    let start = Sample::take(&fleet.cluster).await;
    tokio::time::sleep(fleet.settings.span()).await;
    let before = start.until_now(&fleet.cluster).await;
    let row = Row::new(Scenario::Rotation)
        .with(
            "server_cpu_percent_before",
            before.cpu_seconds() / before.seconds() * 100.0,
        )
        .latencies("renewal_before", &fleet.background.take());
    let outcome = measure(fleet, row, report).await;
    fleet.cluster.admin().delete_entries(&ids).await?;
    outcome
}

/// Reports the cost in `row`, even if the rotation does not finish.
pub async fn measure(fleet: &Fleet, row: Row, report: &mut Report) -> Result<()> {
    let admin = fleet.cluster.admin();
    let (cost, started) = (FleetCost::start(fleet).await, Instant::now());
    let request = ReplaceAuthoritiesRequest {
        kinds: vec![AuthorityKind::X509.into()],
        keep_old: false,
        deadline_seconds: 0,
    };
    let response = admin.cluster().replace_authorities(request).await?;
    let forecast_seconds = response.into_inner().replacement.and_then(|replacement| {
        Some((replacement.parts.first()?.expected_by_ms - replacement.started_at_ms) as f64 / 1e3)
    });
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
    // Delivering the revocation is part of the cost. One authority of each kind remains, and the pin.
    let mut delivered_seconds = None;
    if rotation_seconds.is_some() {
        let delivered = fleet
            .wait_for_each(|view| view.trusted_keys.len() <= 3)
            .await;
        delivered_seconds = (delivered.failures() == 0).then(|| started.elapsed().as_secs_f64());
    }
    let row = row
        .count("agents", fleet.agents.len())
        .with("rotation_seconds", rotation_seconds)
        .with("forecast_seconds", forecast_seconds)
        .with("distrusted_seconds", delivered_seconds)
        .latencies("renewal", &fleet.background.take());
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
        let spreads = fleet
            .agents
            .iter()
            .map(|one| one.view.borrow().statement_spread);
        let spread = spreads.fold(Duration::from_secs(2), Duration::max);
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
        let add = |row: Row, (name, counter): (&str, &str)| row.with(name, usage.events(counter));
        counters
            .into_iter()
            .fold(row, add)
            .with("calls_hedged", (after.0 - before.0) as f64)
            .with("svids_failed", (after.1 - before.1) as f64)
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
