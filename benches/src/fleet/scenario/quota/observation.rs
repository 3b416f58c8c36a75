//! Follows an event until the fleet has recovered and the servers are back in their steady state.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use anyhow::{Result, bail};
use futures_util::future::{LocalBoxFuture, OptionFuture, join_all};
use mintmark_identity::clock::{Clock as _, SystemClock};

use super::deployment::Deployment;
use super::load::Load;
use super::outcome::Outcome;
use crate::fleet::agents::wait_for_proofs;
use crate::fleet::settings::Event;
use crate::fleet::usage::{Sample, Usage};
use crate::process;

/// The agents' heartbeat interval, so that each reading includes one round. Scrapes count against the quota.
const READING_INTERVAL: Duration = Duration::from_secs(3);
/// Deferred work has ended when two consecutive readings are within this multiple of the steady state.
const CALM_FACTOR: f64 = 1.3;
/// The machine's speed varies, so the servers may never return to the same figure.
const CALM_WAIT_MAX: Duration = Duration::from_secs(30);
/// In the steady state, an agent connects less often than this. Its own renewals are further apart.
const STEADY_CONNECTION_INTERVAL: Duration = Duration::from_secs(600);

/// Measures the first period in which the agents have stopped trying other servers, which would inflate the quota.
pub async fn measure_steady_state(deployment: &Deployment, seconds: u64) -> Result<Usage> {
    let period = Duration::from_secs(seconds);
    let connections_max =
        period.div_duration_f64(STEADY_CONNECTION_INTERVAL) * deployment.nodes.len() as f64;
    let _tokens = Load::tokens(deployment);
    let deadline = Instant::now() + period + deployment.patience;
    let mut samples = VecDeque::new();
    while Instant::now() < deadline {
        let end = Sample::take(&deployment.cluster).await;
        samples.push_back((Instant::now(), end.clone()));
        if let Some((_, start)) = samples.pop_front_if(|(taken, _)| taken.elapsed() >= period) {
            let usage = Usage::between(start, end);
            let connections = usage
                .events("api_connections_accepted_total")
                .unwrap_or(f64::NAN);
            let percent = usage.cpu_seconds() / usage.seconds() * 100.0;
            eprintln!("last {period:?}: cpu_percent={percent:.1} connections={connections}");
            if connections <= connections_max.ceil() {
                return Ok(usage);
            }
        }
        tokio::time::sleep(READING_INTERVAL).await;
    }
    bail!("the agents keep opening connections, so there is no steady state")
}

/// Triggers the event with each server limited to `quota` cores, and removes the quota afterwards.
pub fn observe(
    deployment: &mut Deployment,
    event: Event,
    quota: Option<f64>,
    steady_cores: Option<f64>,
) -> LocalBoxFuture<'_, Result<Outcome>> {
    Box::pin(async move {
        let name = format!("{event}-{}", quota.map_or("unlimited", |_| "limited"));
        deployment
            .nodes
            .iter()
            .for_each(|node| node.forget_lapses());
        deployment.cluster.set_cpu_quota(quota)?;
        let start = Sample::take(&deployment.cluster).await;
        let mut observer = Observer::new(deployment, name.clone());
        deployment.trigger(event).await?;
        let withdrawals = (event == Event::Rotation).then(|| Load::withdrawals(deployment));
        observer.wait_for_recovery(deployment).await;
        let withdrawals = OptionFuture::from(withdrawals.map(Load::finish)).await;
        if observer.recovered_after.is_some() {
            observer
                .wait_for_deferred_work(deployment, event, steady_cores)
                .await;
            // The deferred work may have caused a relapse.
            observer.wait_for_recovery(deployment).await;
        }
        let tokens = observer.tokens.finish().await;
        let lapsed_svids = lapses(deployment);
        // An overloaded server may not serve its metrics.
        deployment.cluster.set_cpu_quota(None)?;
        let usage = start.until_now(&deployment.cluster).await;
        deployment.save_metrics(&name).await?;
        deployment.pool.check_running()?;
        Ok(Outcome {
            event,
            seconds_to_finish: observer.recovered_after.map(|time| time.as_secs_f64()),
            seconds: usage.seconds(),
            cpu_seconds: usage.cpu_seconds(),
            elections: usage.term_changes(),
            lapsed_svids,
            tokens,
            withdrawals: withdrawals.unwrap_or_default(),
            peak_private_mib: observer.peak_private_mib,
            details: Outcome::details(&name, quota, &usage, deployment.nodes.len()),
        })
    })
}

struct Observer {
    name: String,
    started: Instant,
    tokens: Load,
    peak_private_mib: f64,
    /// Since when every reading has found the fleet recovered.
    recovered_after: Option<Duration>,
}

impl Observer {
    fn new(deployment: &Deployment, name: String) -> Self {
        Self {
            name,
            started: Instant::now(),
            tokens: Load::tokens(deployment),
            peak_private_mib: 0.0,
            recovered_after: None,
        }
    }

    async fn wait_for_recovery(&mut self, deployment: &Deployment) {
        while self.recovered_after.is_none() && self.started.elapsed() < deployment.patience {
            self.read(deployment).await;
        }
    }

    async fn wait_for_deferred_work(
        &mut self,
        deployment: &Deployment,
        event: Event,
        steady_cores: Option<f64>,
    ) {
        if event == Event::Enrolment {
            let probes = Vec::from_iter(deployment.nodes.iter().map(|node| node.probes));
            let reading = async {
                while self.started.elapsed() < deployment.patience {
                    self.read(deployment).await;
                }
            };
            tokio::select! {
                () = wait_for_proofs(&probes) => {}
                () = reading => eprintln!("some agents have not checked their SVIDs in the audit log"),
            }
        }
        let Some(steady_cores) = steady_cores else {
            return;
        };
        let deadline = Instant::now() + CALM_WAIT_MAX;
        let mut previous = f64::INFINITY;
        while Instant::now() < deadline {
            let cores = self.read(deployment).await;
            if cores.max(previous) <= steady_cores * CALM_FACTOR {
                return;
            }
            previous = cores;
        }
    }

    /// Waits for one interval, prints the progress, and returns the cores that the servers used meanwhile.
    async fn read(&mut self, deployment: &Deployment) -> f64 {
        let servers = &deployment.cluster.servers;
        let pids = || servers.iter().map(|server| server.daemon.pid());
        let cpu_before = Vec::from_iter(pids().map(process::cpu_time));
        let began = Instant::now();
        tokio::time::sleep(READING_INTERVAL).await;
        let metrics = join_all(servers.iter().map(|server| server.metrics())).await;
        let percent = Vec::from_iter(pids().zip(cpu_before).map(|(pid, before)| {
            (process::cpu_time(pid) - before).div_duration_f64(began.elapsed()) * 100.0
        }));
        let private_mib: f64 = pids().map(process::private_mib).sum();
        self.peak_private_mib = self.peak_private_mib.max(private_mib);

        // A server that does not respond shows as NaN, which also fails the comparisons.
        let each =
            |name| Vec::from_iter(metrics.iter().map(|one| one.get(name).unwrap_or(f64::NAN)));
        let sum = |name| each(name).iter().sum::<f64>();
        let now = SystemClock.now();
        let states = || deployment.nodes.iter().map(|node| node.state());
        let current = states()
            .filter(|state| state.has_current_svids(now))
            .count();
        // A few agents that move between servers are not a relapse.
        let moving_max = self.recovered_after.map_or(0, |_| current.div_ceil(100));
        let is_recovered = current == deployment.nodes.len()
            && !states().any(|state| state.trusts_old_authority())
            && sum("agent_push_streams") >= (current - moving_max) as f64
            && sum("mintmark_can_issue") >= servers.len() as f64
            && sum("raft_is_leader") >= 1.0;
        let elapsed = self.started.elapsed();
        self.recovered_after = is_recovered.then(|| self.recovered_after.unwrap_or(elapsed));
        eprintln!(
            "{} {elapsed:.0?}: current_nodes={current} streams={:.0?} cpu_percent={percent:.1?} private_mib={private_mib:.0} \
             terms={:.0?} connections={} shed={} failed_tokens={} lapsed_svids={}",
            self.name,
            each("agent_push_streams"),
            each("raft_term"),
            sum("api_connections_accepted_total"),
            sum("limit_hits_total"),
            self.tokens.failures(),
            lapses(deployment),
        );
        percent.iter().sum::<f64>() / 100.0
    }
}

fn lapses(deployment: &Deployment) -> usize {
    let now = SystemClock.now();
    deployment
        .nodes
        .iter()
        .map(|node| node.state().lapses(now))
        .sum()
}
