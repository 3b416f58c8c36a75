//! Server cost of a fleet in which nothing changes.

use std::time::Duration;

use crate::fleet::agents::Fleet;
use crate::fleet::report::{Report, Row};
use crate::fleet::settings::Scenario;
use crate::fleet::usage::{Sample, Usage, WORK_COUNTERS};

pub async fn run(fleet: &Fleet, report: &mut Report) {
    let (row, usage) = measure(fleet, Row::new(Scenario::Idle)).await;
    let added_kib = (usage.end.resident_mib() - fleet.empty_resident_mib) * 1024.0;
    report.add(row.with("kib_per_agent", added_kib / fleet.agents.len() as f64));
}

/// Lets earlier work finish, then adds the idle cost to `row`.
pub async fn measure(fleet: &Fleet, row: Row) -> (Row, Usage) {
    fleet.settle().await;
    fleet.background.take();
    let start = Sample::take(&fleet.cluster).await;
    tokio::time::sleep(Duration::from_secs(fleet.settings.idle_seconds)).await;
    let usage = start.until_now(&fleet.cluster).await;
    let mut row = row.count("agents", fleet.agents.len()).usage(&usage);
    row = match fleet.cluster.is_spire() {
        // Fewer than one poll for each agent and interval mean that the CPU figure is too low.
        true => row.latencies("poll", &fleet.background.take()),
        false => row.with("connected", fleet.connected().await),
    };
    row = row.count("server_descriptors", usage.end.descriptors());
    for counter in WORK_COUNTERS {
        row = row.with(counter, usage.increase(counter));
    }
    (row, usage)
}
