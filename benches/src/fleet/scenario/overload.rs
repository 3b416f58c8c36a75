//! Finds the peak throughput with a closed loop, then offers a multiple of it open-loop.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::time::Instant;

use anyhow::{Result, ensure};
use tonic::{Code, Status};

use crate::cluster::Cluster;
use crate::fleet::open_loop::{arrivals, open_loop};
use crate::fleet::report::{Report, Row};
use crate::fleet::settings::{Scenario, Settings};
use crate::fleet::usage::Sample;
use crate::issuance::{DEADLINE, LoadAgent, measure_issuance};

/// Enough agents that the offered load stays within each one's own rate limit.
const IDENTITIES: usize = 240;
/// The peak is the best throughput with these numbers of callers.
const CALLERS: [usize; 2] = [6, 24];

#[derive(Default)]
struct Counts {
    /// Requests that were sent, and that succeeded, before the load ended.
    sent: AtomicUsize,
    good: AtomicUsize,
    shed: AtomicUsize,
}

pub async fn run(binary: &Path, settings: &Settings, report: &mut Report) -> Result<()> {
    let cluster = Cluster::start(binary, settings.servers.into()).await?;
    let agents = LoadAgent::attest_many(&cluster.endpoints(), IDENTITIES).await?;
    let (batch, span) = (settings.overload_batch, settings.span());
    let mut peak = 0.0_f64;
    for callers in CALLERS {
        let run = measure_issuance(&agents, callers, batch, span / 2).await;
        peak = peak.max(run.issued as f64 / run.wall.as_secs_f64());
    }
    ensure!(peak > 0.0, "nothing was issued");

    let rate = peak * settings.overload_factor / batch as f64;
    let (counts, start) = (Arc::new(Counts::default()), Sample::take(&cluster).await);
    let (shared, end) = (Arc::clone(&counts), Instant::now() + span);
    let latencies = open_loop(arrivals(rate, span), rate, DEADLINE, move |number| {
        let (agent, counts) = (agents[number % agents.len()].clone(), Arc::clone(&shared));
        async move {
            let in_time = || usize::from(Instant::now() <= end);
            counts.sent.fetch_add(in_time(), Relaxed);
            let outcome = agent.issue(batch).await;
            match &outcome {
                Ok(()) => counts.good.fetch_add(in_time(), Relaxed),
                Err(status) => counts.shed.fetch_add(is_shed(status).into(), Relaxed),
            };
            Ok(outcome?)
        }
    });
    let (latencies, usage) = (latencies.await, start.until_now(&cluster).await);
    let svid_rate = |count: &AtomicUsize| (count.load(Relaxed) * batch) as f64 / span.as_secs_f64();
    let denials = audit_denials(&cluster).await;
    let row = Row::new(Scenario::Overload)
        .count("servers", cluster.servers.len())
        .with("peak_per_second", peak)
        .with("offered_per_second", svid_rate(&counts.sent))
        .with("goodput_per_second", svid_rate(&counts.good))
        .with("goodput_percent", svid_rate(&counts.good) / peak * 100.0)
        .count("shed_requests", counts.shed.load(Relaxed))
        .with(
            "audit_denials",
            denials.as_ref().ok().map(|count| *count as f64),
        );
    report.add(row.latencies("request", &latencies).usage(&usage));
    denials.map(drop)
}

fn is_shed(status: &Status) -> bool {
    status.code() == Code::ResourceExhausted || status.message().contains("overloaded")
}

async fn audit_denials(cluster: &Cluster) -> Result<usize> {
    let listed = cluster.command(&["audit", "list", "--denied", "-o", "json"]);
    let listed = listed.await?;
    Ok(listed.lines().filter(|line| line.starts_with('{')).count())
}
