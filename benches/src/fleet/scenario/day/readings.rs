//! The fleet's counters at one time, and the figures for the period between two readings.

use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use super::mix::{BATCHES_PER_PERIOD, JWT_PODS_PER_NODE, Mix, PODS_PER_NODE};
use super::node::Deployment;
use crate::daemon::Daemon;
use crate::fleet::polling_agent::POLL_INTERVAL;
use crate::fleet::report::Row;
use crate::fleet::usage::{Sample, Usage};
use crate::process;

#[derive(Clone)]
pub struct Readings {
    servers: Sample,
    /// The X.509-SVIDs, JWT-SVIDs, own renewals and polls of SPIRE's emulated agents.
    emulated: [usize; 4],
    replaced_pods: usize,
    connected: Option<f64>,
    /// Means over the measured agents.
    agent_cpu_ms: f64,
    agent_resident_mib: f64,
    agent_private_mib: f64,
}

impl Readings {
    pub async fn take(deployment: &Deployment) -> Self {
        let servers = Sample::take(&deployment.cluster).await;
        let pids = measured_pids(deployment);
        let mean =
            |read: fn(u32) -> f64| pids.iter().copied().map(read).sum::<f64>() / pids.len() as f64;
        let counts = &deployment.polling_counts;
        let emulated = [
            &counts.x509_svids,
            &counts.jwt_svids,
            &counts.agent_renewals,
            &counts.polls,
        ];
        let connected = if deployment.mix.is_spire {
            let running = pids.iter().filter(|pid| !has_exited(**pid)).count();
            Some((counts.connected.load(Relaxed) + running) as f64)
        } else {
            servers.total("agent_push_streams")
        };
        Self {
            servers,
            emulated: emulated.map(|count| count.load(Relaxed)),
            replaced_pods: deployment.replaced_pods.get(),
            connected,
            agent_cpu_ms: mean(|pid| process::cpu_time(pid).as_secs_f64() * 1e3),
            agent_resident_mib: mean(process::resident_mib),
            agent_private_mib: mean(process::private_mib),
        }
    }

    pub fn add_since(&self, start: &Self, row: Row, mix: &Mix) -> Row {
        let usage = Usage::between(start.servers.clone(), self.servers.clone());
        let minutes = usage.seconds() / 60.0;
        let written = usage
            .written_bytes()
            .map(|bytes| bytes / 1024.0 / usage.seconds());
        let mut row = row
            .usage(&usage)
            .with("written_kib_per_server_second", written)
            .with(
                "agent_cpu_ms_per_minute",
                (self.agent_cpu_ms - start.agent_cpu_ms) / minutes,
            )
            .with("agent_rss_mib", self.agent_resident_mib)
            .with("agent_private_mib", self.agent_private_mib);
        for (name, count, expected) in self.activity(start, &usage, mix) {
            row = row
                .with(
                    &format!("{name}_per_minute"),
                    count.map(|count| count / minutes),
                )
                .with(&format!("{name}_expected"), expected);
        }
        let connections = usage.increase("api_connections_accepted_total");
        row.with(
            "connections_per_minute",
            connections.map(|count| count / minutes),
        )
        .count("agents", mix.nodes)
        .with("connected", self.connected)
        .with("svids_refused", usage.events("svids_refused_total"))
        .with("calls_shed", usage.events("limit_hits_total"))
    }

    /// Returns each operation's name, observed count, and expected count per minute.
    fn activity(
        &self,
        start: &Self,
        usage: &Usage,
        mix: &Mix,
    ) -> [(&'static str, Option<f64>, f64); 5] {
        let rate = |count: usize, period: Duration| count as f64 * 60.0 / period.as_secs_f64();
        // SPIRE's telemetry would add to its cost, so the requests of its real agents are not counted.
        let nodes = if mix.is_spire {
            mix.nodes - mix.measured_nodes
        } else {
            mix.nodes
        };
        let turnover = rate(mix.nodes * PODS_PER_NODE, mix.pod_lifetime);
        let renewals = rate(nodes, mix.x509_period);
        let jwt = rate(nodes * JWT_PODS_PER_NODE, mix.jwt_period);
        // A replacement costs an SVID, but saves half a renewal on average.
        let x509 = renewals * PODS_PER_NODE as f64 + turnover / 2.0;
        let emulated = |index: usize| Some((self.emulated[index] - start.emulated[index]) as f64);
        let (observed, requests) = if mix.is_spire {
            let polls = ("polls", emulated(3), rate(nodes, POLL_INTERVAL));
            ([emulated(0), emulated(1), emulated(2)], polls)
        } else {
            let commits = (
                "commits",
                usage.commits(),
                jwt + (BATCHES_PER_PERIOD + 1.0) * renewals + 3.0 * turnover,
            );
            let jwt_svids = usage.events(r#"svids_issued_total{kind="jwt"}"#);
            (
                [usage.workload_x509_svids(), jwt_svids, usage.agent_svids()],
                commits,
            )
        };
        let replaced = (self.replaced_pods - start.replaced_pods) as f64;
        [
            ("x509_svids", observed[0], x509),
            ("jwt_svids", observed[1], jwt),
            ("agent_renewals", observed[2], renewals),
            ("replaced_pods", Some(replaced), turnover),
            requests,
        ]
    }
}

pub async fn connected(deployment: &Deployment) -> f64 {
    Readings::take(deployment)
        .await
        .connected
        .unwrap_or(f64::NAN)
}

/// Adds the failures since the last call, and the number of agents and servers that have exited so far.
pub fn add_failures(mut row: Row, deployment: &Deployment) -> Row {
    let mut failures = 0;
    for (name, outcomes) in deployment.outcomes() {
        let outcomes = outcomes.take();
        failures += outcomes.failures();
        row = row.errors(name, &outcomes);
    }
    let servers = deployment
        .cluster
        .servers
        .iter()
        .map(|server| server.daemon.pid());
    let exited = servers
        .chain(measured_pids(deployment))
        .filter(|pid| has_exited(*pid));
    let pooled = deployment
        .pool
        .as_ref()
        .map_or(0, |pool| pool.exit_statuses().len());
    row.with("failures", failures as f64)
        .count("exited_processes", exited.count() + pooled)
}

fn measured_pids(deployment: &Deployment) -> Vec<u32> {
    deployment
        .measured_agents
        .borrow()
        .iter()
        .map(Daemon::pid)
        .collect()
}

fn has_exited(pid: u32) -> bool {
    process::resident_mib(pid) == 0.0
}
