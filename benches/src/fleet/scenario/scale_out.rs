//! The same load, spread evenly over three voters, and then over these and two non-voting servers.
//!
//! All servers share this machine's cores, so capacity shows as the CPU of the busiest server and not as throughput.

use std::path::Path;

use anyhow::Result;

use crate::cluster::Cluster;
use crate::fleet::open_loop::{arrivals, open_loop};
use crate::fleet::report::{Report, Row};
use crate::fleet::settings::{Scenario, Settings};
use crate::fleet::usage::Sample;
use crate::issuance::{DEADLINE, LoadAgent};

const VOTERS: usize = 3;
const NON_VOTERS: usize = 2;
/// Divisible by both cluster sizes.
const IDENTITIES: usize = 60;

pub async fn run(binary: &Path, settings: &Settings, report: &mut Report) -> Result<()> {
    let mut cluster = Cluster::start(binary, VOTERS).await?;
    measure(&cluster, settings, report).await?;
    for _ in 0..NON_VOTERS {
        cluster.add_server(&["--non-voter"]).await?;
    }
    measure(&cluster, settings, report).await
}

async fn measure(cluster: &Cluster, settings: &Settings, report: &mut Report) -> Result<()> {
    let agents = LoadAgent::attest_many(&cluster.endpoints(), IDENTITIES).await?;
    for batch in [1, 50] {
        let (rate, agents) = (settings.scale_out_rate / batch as f64, agents.clone());
        let start = Sample::take(cluster).await;
        let requests = arrivals(rate, settings.span());
        let latencies = open_loop(requests, rate, DEADLINE, move |number| {
            let agent = agents[number % agents.len()].clone();
            async move { Ok(agent.issue(batch).await?) }
        });
        let (latencies, usage) = (latencies.await, start.until_now(cluster).await);
        let (cpu, leader) = (usage.cpu_seconds_by_server(), cluster.leader().await?);
        let issued = latencies.successes() as f64 * batch as f64;
        let busiest = cpu.iter().copied().fold(0.0, f64::max);
        let mut row = Row::new(Scenario::ScaleOut)
            .count("non_voters", cluster.servers.len() - VOTERS)
            .count("batch", batch)
            .with("svids_per_second", issued / settings.span().as_secs_f64())
            .with("svids_per_cpu_second_of_busiest", issued / busiest);
        for (position, seconds) in cpu.into_iter().enumerate() {
            let name = match position {
                _ if position == leader => "leader_cpu_percent".to_owned(),
                ..VOTERS => format!("follower_{position}_cpu_percent"),
                _ => format!("non_voter_{position}_cpu_percent"),
            };
            row = row.with(&name, seconds / usage.seconds() * 100.0);
        }
        report.add(row.latencies("request", &latencies).usage(&usage));
    }
    Ok(())
}
