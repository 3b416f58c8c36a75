//! Three servers with delay and loss between them: issuance at each round-trip time, then CA rotation and a fourth server
//! joining at the last.

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::Result;
use tokio::sync::watch;

use super::rotation;
use crate::TRUST_DOMAIN;
use crate::cluster::Cluster;
use crate::delay_proxy::Link;
use crate::fleet::agents::Fleet;
use crate::fleet::open_loop::{arrivals, open_loop};
use crate::fleet::report::{Report, Row};
use crate::fleet::settings::{Scenario, Settings};
use crate::fleet::usage::Sample;

/// Requests in each second, to the servers in turn.
const RATE: f64 = 30.0;
const LIMIT: Duration = Duration::from_secs(10);
/// Between a change of the link and the measurement. Elections during this time are reported separately.
const ADAPTATION_TIME: Duration = Duration::from_secs(3);
const AGENTS: usize = 10;

pub async fn run(binary: &Path, settings: &Settings, report: &mut Report) -> Result<()> {
    let link = watch::Sender::new(Link::default());
    let mut cluster = Cluster::new(binary)?;
    cluster.link = Some(link.clone());
    cluster.add_voters(3).await?;
    let mut fleet = Fleet::new(cluster, settings).await;
    fleet.enrol(AGENTS).await?;
    let row = || {
        Row::new(Scenario::Delay)
            .with(
                "round_trip_ms",
                link.borrow().round_trip.as_secs_f64() * 1e3,
            )
            .with("loss_percent", settings.loss_percent)
    };
    for &round_trip in &settings.round_trip_ms {
        let change = Sample::take(&fleet.cluster).await;
        link.send_replace(Link {
            round_trip: Duration::from_millis(round_trip),
            loss: settings.loss_percent / 100.0,
        });
        tokio::time::sleep(ADAPTATION_TIME).await;
        let adaptation = change.until_now(&fleet.cluster).await;
        let start = Sample::take(&fleet.cluster).await;
        let servers = fleet.cluster.servers.iter();
        let admins: Vec<_> = servers.map(|server| server.admin.clone()).collect();
        let issued = open_loop(
            arrivals(RATE, settings.span()),
            RATE,
            LIMIT,
            move |number| {
                let admin = admins[number % admins.len()].clone();
                async move { admin.mint_jwt(TRUST_DOMAIN, LIMIT).await }
            },
        );
        let row = row()
            .latencies("issue", &issued.await)
            .with("term_changes_while_adapting", adaptation.term_changes());
        report.add(row.usage(&start.until_now(&fleet.cluster).await));
    }
    let rotated = rotation::measure(&fleet, row(), report).await;
    report.conclude(Scenario::Delay, rotated);
    let started = Instant::now();
    fleet.cluster.add_voters(1).await?;
    report.add(row().with("join_seconds", started.elapsed().as_secs_f64()));
    Ok(())
}
