//! Starts many pods at once on one node, for Mintmark's agent or SPIRE's.

mod agent;
mod kubelet;
pub mod pod;

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use futures_util::future::try_join_all;
use tokio::time::{sleep, timeout};

use self::{agent::Agent, kubelet::Kubelet, pod::Pod};
use crate::cluster::Cluster;
use crate::process::cpu_time;
use crate::table::{format_ms, percentile};

/// How long the kubelet takes to report a container. A real one polls its runtime once a second.
const STATUS_DELAYS: [Duration; 2] = [Duration::ZERO, Duration::from_secs(1)];
/// Lets the agent finish its earlier work, and its cached pod list expire.
const SETTLE_TIME: Duration = Duration::from_secs(2);
/// SPIRE's server reloads its entries every 5 s, and its agent polls as often.
const ENTRY_DELIVERY_TIME: Duration = Duration::from_secs(15);
const ROUND_LIMIT: Duration = Duration::from_secs(60);

pub const TABLE_HEADER: &str = "| Agent | Status delay | Agent CPU | First SVID, p50 | p99 | Kubelet requests |\n|--|--|--|--|--|--|";

/// Totals over several rounds.
#[derive(Default)]
struct Samples {
    cpu: Duration,
    latencies: Vec<Duration>,
    requests: usize,
}

struct Node {
    agent: Agent,
    kubelet: Kubelet,
    pods: usize,
}

/// Prints a table row for each status delay. CPU time and requests are means per round.
pub async fn measure(server: &Path, pods: usize, rounds: u32) -> Result<()> {
    let cluster = Cluster::start(server, 1).await?;
    let kubelet = Kubelet::start(&cluster.directory().join("kubelet")).await;
    let agent = Agent::start(&cluster, &kubelet, pods).await?;
    let node = Node {
        agent,
        kubelet,
        pods,
    };
    sleep(ENTRY_DELIVERY_TIME).await;
    // After this round, the agent has every SVID, so SPIRE's polling for entries does not count.
    node.run_round(Duration::ZERO, &mut Samples::default())
        .await?;
    for delay in STATUS_DELAYS {
        let mut samples = Samples::default();
        for _ in 0..rounds {
            node.run_round(delay, &mut samples).await?;
        }
        println!(
            "| {} | {} s | {} | {} | {} | {:.1} |",
            node.agent.binary.display(),
            delay.as_secs(),
            format_ms(samples.cpu / rounds),
            format_ms(percentile(&mut samples.latencies, 50.0)),
            format_ms(percentile(&mut samples.latencies, 99.0)),
            samples.requests as f64 / f64::from(rounds),
        );
    }
    Ok(())
}

impl Node {
    async fn run_round(&self, status_delay: Duration, samples: &mut Samples) -> Result<()> {
        let (kubelet, daemon) = (&self.kubelet, &self.agent.daemon);
        let mut pods = Vec::new();
        for index in 0..self.pods {
            pods.push(Pod::create(index, &self.agent.socket).await?);
        }
        let running = kubelet::pod_list(&pods, true);
        kubelet.publish(kubelet::pod_list(&pods, status_delay.is_zero()));
        sleep(SETTLE_TIME).await;
        let (cpu, requests) = (cpu_time(daemon.pid()), kubelet.requests());
        let started = Instant::now();
        let served = try_join_all(
            pods.iter_mut()
                .map(|pod| async move { pod.fetch_svid().await.map(|()| started.elapsed()) }),
        );
        let (served, ()) = tokio::join!(timeout(ROUND_LIMIT, served), async {
            sleep(status_delay).await;
            kubelet.publish(running);
        });
        let served = served.map_err(anyhow::Error::from).and_then(|all| all);
        samples
            .latencies
            .extend(served.with_context(|| daemon.log_tail())?);
        samples.cpu += cpu_time(daemon.pid()).saturating_sub(cpu);
        samples.requests += kubelet.requests() - requests;
        Ok(())
    }
}
