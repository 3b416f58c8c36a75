//! Resource usage of the servers between two points in time, from `/proc` and `/metrics`.

use std::time::{Duration, Instant};

use crate::cluster::Cluster;
use crate::metrics::Metrics;
use crate::process;

/// The work counters, as suffixes of metric names.
pub const WORK_COUNTERS: [&str; 3] = [
    "fanout_entries_visited_total",
    "fanout_bytes_sent_total",
    "log_syncs_total",
];

#[derive(Debug, Clone, Default)]
struct ServerSample {
    pid: u32,
    cpu: Duration,
    resident_mib: f64,
    descriptors: usize,
    written_bytes: Option<f64>,
    metrics: Metrics,
}

#[derive(Debug, Clone)]
pub struct Sample {
    at: Instant,
    generator_cpu: Duration,
    servers: Vec<ServerSample>,
}

impl Sample {
    pub async fn take(cluster: &Cluster) -> Self {
        let mut servers = Vec::new();
        for server in &cluster.servers {
            let pid = server.daemon.pid();
            servers.push(ServerSample {
                pid,
                metrics: server.metrics().await,
                cpu: process::cpu_time(pid),
                resident_mib: process::resident_mib(pid),
                descriptors: process::open_descriptors(pid),
                written_bytes: process::written_bytes(pid),
            });
        }
        Self {
            at: Instant::now(),
            generator_cpu: process::cpu_time(std::process::id()),
            servers,
        }
    }

    /// The usage from this sample until now.
    pub async fn until_now(self, cluster: &Cluster) -> Usage {
        let end = Self::take(cluster).await;
        Usage { start: self, end }
    }

    /// Of all servers together.
    pub fn resident_mib(&self) -> f64 {
        self.servers.iter().map(|one| one.resident_mib).sum()
    }

    /// Of all servers together.
    pub fn descriptors(&self) -> usize {
        self.servers.iter().map(|one| one.descriptors).sum()
    }

    /// The sum of a metric over all servers, or `None` if one of them does not export it.
    pub fn total(&self, suffix: &str) -> Option<f64> {
        self.servers.iter().map(|one| one.metrics.get(suffix)).sum()
    }

    fn highest(&self, suffix: &str) -> Option<f64> {
        let servers = self.servers.iter();
        servers
            .filter_map(|one| one.metrics.get(suffix))
            .reduce(f64::max)
    }
}

#[derive(Debug)]
pub struct Usage {
    start: Sample,
    pub end: Sample,
}

impl Usage {
    pub fn between(start: Sample, end: Sample) -> Self {
        Self { start, end }
    }

    pub fn seconds(&self) -> f64 {
        (self.end.at - self.start.at).as_secs_f64()
    }

    /// The first sample of the same process. A server that started in between has none, and counts from zero.
    fn earlier(&self, server: &ServerSample) -> Option<&ServerSample> {
        self.start.servers.iter().find(|one| one.pid == server.pid)
    }

    pub fn cpu_seconds_by_server(&self) -> Vec<f64> {
        let used = |server: &ServerSample| {
            let before = self.earlier(server).map_or(Duration::ZERO, |one| one.cpu);
            server.cpu.saturating_sub(before).as_secs_f64()
        };
        self.end.servers.iter().map(used).collect()
    }

    pub fn cpu_seconds(&self) -> f64 {
        self.cpu_seconds_by_server().iter().sum()
    }

    pub fn generator_cpu_seconds(&self) -> f64 {
        (self.end.generator_cpu - self.start.generator_cpu).as_secs_f64()
    }

    /// The increase of a counter over all servers, or `None` if one of them does not export it.
    pub fn increase(&self, suffix: &str) -> Option<f64> {
        self.end.total(suffix)?;
        self.events(suffix)
    }

    /// Like [`Self::increase`], for a counter that a server exports only after its first event.
    pub fn events(&self, suffix: &str) -> Option<f64> {
        let value = |server: &ServerSample| -> Option<f64> {
            // A failed scrape must not count as zero.
            server.metrics.get("raft_term")?;
            Some(server.metrics.get(suffix).unwrap_or(0.0))
        };
        let increase = |server: &ServerSample| {
            Some(value(server)? - self.earlier(server).map_or(Some(0.0), value)?)
        };
        self.end.servers.iter().map(increase).sum()
    }

    /// X.509-SVIDs of workloads and agents.
    pub fn x509_svids(&self) -> Option<f64> {
        self.events(r#"svids_issued_total{kind="x509"}"#)
    }

    pub fn workload_x509_svids(&self) -> Option<f64> {
        self.events(r#"issued_svids_total{kind="x509",result="ok"}"#)
    }

    pub fn agent_svids(&self) -> Option<f64> {
        Some(self.x509_svids()? - self.workload_x509_svids()?)
    }

    /// Bytes written to storage, as the mean over the servers.
    pub fn written_bytes(&self) -> Option<f64> {
        let written = |server: &ServerSample| {
            let before = self.earlier(server).and_then(|one| one.written_bytes);
            Some(server.written_bytes? - before.unwrap_or(0.0))
        };
        let total: Option<f64> = self.end.servers.iter().map(written).sum();
        Some(total? / self.end.servers.len() as f64)
    }

    /// Raft entries that were applied. Unlike a counter, the index survives a restart.
    pub fn commits(&self) -> Option<f64> {
        Some(self.end.highest("raft_applied_index")? - self.start.highest("raft_applied_index")?)
    }

    pub fn term_changes(&self) -> Option<f64> {
        Some(self.end.highest("raft_term")? - self.start.highest("raft_term")?)
    }
}
