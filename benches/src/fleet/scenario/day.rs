//! The cost of a fleet in its steady state, at default lifetimes. `benches/README.md` states the mix.
//!
//! Only the set-up and its TTL changes can fail. A run is long, so the failures of nodes and pods are counted instead.

mod mix;
mod node;
mod pod;
mod readings;
pub mod workload;

use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use futures_util::future::join_all;
use mintmark_identity::clock::{Clock as _, SystemClock};
use mintmark_proto::mintmark::cluster::v1::ChangeSettingsRequest;
use tokio::time::{Instant, sleep_until};

use self::mix::Mix;
use self::node::{Deployment, Node};
use self::readings::Readings;
use crate::fleet::report::{Report, Row};
use crate::fleet::settings::{Scenario, Settings};
use crate::process;

const PROGRESS_INTERVAL: Duration = Duration::from_secs(60);

/// The duration of the scenario after its set-up.
pub fn duration(binary: &Path, settings: &Settings) -> Duration {
    let mix = Mix::new(binary, settings);
    mix.ramp + mix.warm_up + Duration::from_secs(settings.day_window_seconds) * settings.day_windows
}

pub async fn run(binary: &Path, settings: &Settings, report: &mut Report) -> Result<()> {
    let mix = Mix::new(binary, settings);
    ensure!(mix.nodes > 0, "day needs at least one agent");
    let deployment = Box::pin(Deployment::start(binary, mix, settings)).await?;
    let nodes = Box::pin(Node::register_all(&deployment)).await?;
    let (origin, now) = (Instant::now(), SystemClock.now());
    eprintln!(
        "{now} the machine must be quiet from {} until {}",
        now.saturating_add(mix.ramp + mix.warm_up),
        now.saturating_add(duration(binary, settings)),
    );
    let running = nodes.into_iter().map(|node| node.run(&deployment, origin));
    let running = async {
        join_all(running).await;
        // If no node could start, the rows still have to show why.
        std::future::pending::<()>().await;
    };
    let measuring = Box::pin(async {
        spread_renewals(&deployment, origin).await?;
        wait_until_steady(&deployment, origin + mix.ramp + mix.warm_up).await;
        let row = Row::new(Scenario::Day).timestamped();
        let row = row.with("ramp_seconds", mix.ramp.as_secs_f64());
        let row = row.latencies("pod_start", &deployment.pod_starts.take());
        report.add(readings::add_failures(row, &deployment));
        measure(&deployment, settings, report).await;
        Ok(())
    });
    tokio::select! {
        () = running => Ok(()),
        outcome = measuring => outcome,
    }
}

async fn spread_renewals(deployment: &Deployment, origin: Instant) -> Result<()> {
    for (start, ttl) in deployment.mix.ttl_steps() {
        sleep_until(origin + start).await;
        let request = ChangeSettingsRequest {
            x509_svid_ttl_seconds: Some(ttl.as_secs()),
            agent_svid_ttl_seconds: Some(ttl.as_secs()),
            ..ChangeSettingsRequest::default()
        };
        let mut client = deployment.cluster.admin().cluster();
        let changed = client.change_settings(request).await;
        changed.context("cannot change the TTL of first SVIDs")?;
    }
    Ok(())
}

/// Prints the progress, so that a broken run can be stopped early.
async fn wait_until_steady(deployment: &Deployment, steady_at: Instant) {
    while Instant::now() < steady_at {
        sleep_until(steady_at.min(Instant::now() + PROGRESS_INTERVAL)).await;
        let connected = readings::connected(deployment).await;
        let failures = deployment.outcomes().map(|(_, one)| one.errors());
        let failures = Vec::from_iter(failures.into_iter().flatten());
        eprintln!(
            "{} {connected} agents connected, {:.0} MiB available, failures: {failures:?}",
            SystemClock.now(),
            process::available_mib(),
        );
    }
}

async fn measure(deployment: &Deployment, settings: &Settings, report: &mut Report) {
    let length = Duration::from_secs(settings.day_window_seconds);
    let first = Readings::take(deployment).await;
    let (started, mut last, mut rows) = (Instant::now(), first.clone(), Vec::new());
    for window in 1..=settings.day_windows {
        sleep_until(started + length * window).await;
        let current = Readings::take(deployment).await;
        let row = Row::new(Scenario::Day).with("window", f64::from(window));
        let row = current.add_since(&last, row.timestamped(), &deployment.mix);
        let row = readings::add_failures(row, deployment);
        rows.push(row.clone());
        report.add(row);
        last = current;
    }
    // A median hides rare costs, such as snapshots.
    let row = Row::new(Scenario::Day).count("all_windows", rows.len());
    report.add(last.add_since(&first, row, &deployment.mix));
    report.print_windows(&rows);
}
