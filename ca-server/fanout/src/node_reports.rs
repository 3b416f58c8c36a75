//! Keeps the health reports of this server's agents in memory, and combines those of all servers for an operator.
//!
//! A node is cloned if two processes have used its identity at the same time. A restart never looks like that, because
//! a process counts only from its start until the last time at which it was certainly running.

use std::collections::BTreeMap;
use std::time::Duration;

use mintmark_identity::spiffe_id::SpiffeId;
use mintmark_proto::mintmark::agent::v1::{NodeHealth, NodeReport};
use mintmark_proto::mintmark::cluster::v1::{AgentProcess, AgentSight};
use tokio::time::Instant;

use crate::wake_queue::StreamId;

/// Maximum number of processes remembered per agent.
const PROCESSES_MAX: usize = 4;
/// Keep-alives close the stream of a dead process within this time.
const DEAD_STREAM_AGE_MAX: Duration = Duration::from_secs(75);
/// A shorter overlap of two processes may be an effect of delayed messages.
const OVERLAP_MIN: Duration = Duration::from_secs(10);
/// How long a copy is reported after its last sign of life. A refused agent retries more often than this.
const CLONE_REPORTED_FOR: Duration = Duration::from_secs(180);

/// The processes that recently used each agent's identity on this server, oldest report first.
#[derive(Debug, Default)]
pub(crate) struct NodeReports(BTreeMap<SpiffeId, Vec<Process>>);

#[derive(Debug)]
struct Process {
    /// `None` for a process that is known only by its superseded key.
    id: Option<u64>,
    host: String,
    heard_at: Instant,
    /// As of `heard_at`.
    uptime: Duration,
    stream: Option<StreamId>,
    health: Option<NodeHealth>,
}

impl NodeReports {
    pub(crate) fn record(
        &mut self,
        agent: &SpiffeId,
        stream: StreamId,
        host: String,
        report: &NodeReport,
    ) {
        let id = Some(report.process_id);
        self.remove(agent, id);
        let process = Process {
            id,
            host,
            heard_at: Instant::now(),
            uptime: Duration::from_millis(report.uptime_ms),
            stream: Some(stream),
            health: report.health.as_ref().map(NodeHealth::sanitized),
        };
        self.push(agent, process);
    }

    /// Counts a series of refused resumptions as one process, which started with the first of them.
    pub(crate) fn record_superseded_key(&mut self, agent: &SpiffeId) {
        let series = self
            .remove(agent, None)
            .filter(|last| last.heard_at.elapsed() < CLONE_REPORTED_FOR);
        let process = Process {
            id: None,
            host: String::new(),
            heard_at: Instant::now(),
            uptime: series.map_or(Duration::ZERO, |last| last.age()),
            stream: None,
            health: None,
        };
        self.push(agent, process);
    }

    pub(crate) fn forget_superseded_key(&mut self, agent: &SpiffeId) {
        self.remove(agent, None);
    }

    fn remove(&mut self, agent: &SpiffeId, id: Option<u64>) -> Option<Process> {
        self.0
            .get_mut(agent)?
            .extract_if(.., |one| one.id == id)
            .next()
    }

    fn push(&mut self, agent: &SpiffeId, process: Process) {
        let processes = self.0.entry(agent.clone()).or_default();
        if processes.len() >= PROCESSES_MAX {
            let closed = processes.iter().position(|one| one.stream.is_none());
            processes.remove(closed.unwrap_or(0));
        }
        // Nearly all agents have one process.
        processes.reserve_exact(1);
        processes.push(process);
    }

    /// The report is kept, because it may explain why the node went offline.
    pub(crate) fn close_stream(&mut self, agent: &SpiffeId, stream: StreamId) {
        for process in self.0.get_mut(agent).into_iter().flatten() {
            process.stream.take_if(|open| *open == stream);
        }
    }

    pub(crate) fn retain(&mut self, exists: impl Fn(&SpiffeId) -> bool) {
        self.0.retain(|agent, _| exists(agent));
    }

    pub(crate) fn processes(&self, agent: &SpiffeId) -> Vec<AgentProcess> {
        self.0
            .get(agent)
            .into_iter()
            .flatten()
            .map(Process::to_wire)
            .collect()
    }
}

impl Process {
    fn age(&self) -> Duration {
        self.uptime.saturating_add(self.heard_at.elapsed())
    }

    fn to_wire(&self) -> AgentProcess {
        let silence_max = self.stream.map_or(Duration::MAX, |_| DEAD_STREAM_AGE_MAX);
        AgentProcess {
            process_id: self.id,
            host: self.host.clone(),
            started_ms_ago: millis(self.age()),
            alive_ms_ago: millis(self.heard_at.elapsed().min(silence_max)),
            connected: self.stream.is_some(),
            health: self.health.clone(),
        }
    }
}

fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

/// Replaces the processes that all servers have recorded with the agent's health and its clones.
pub fn summarize_processes(agent: &mut AgentSight) {
    let processes = std::mem::take(&mut agent.processes);
    // An agent that is connected without a report has been rolled back, so its earlier reports are obsolete.
    let reports = processes
        .iter()
        .filter(|one| one.health.is_some() && one.connected == agent.connected);
    let latest = reports.min_by_key(|one| one.alive_ms_ago);
    agent.health = latest.and_then(|one| one.health.clone());
    let clones = processes
        .iter()
        .filter(|one| processes.iter().any(|other| are_clones(one, other)));
    let hosts = BTreeMap::from_iter(clones.map(|one| (one.process_id, one.host.clone())));
    agent.clone_hosts = hosts.into_values().take(PROCESSES_MAX).collect();
    agent.clone_hosts.sort();
}

fn are_clones(one: &AgentProcess, other: &AgentProcess) -> bool {
    let both_started = one.started_ms_ago.min(other.started_ms_ago);
    let both_alive = one.alive_ms_ago.max(other.alive_ms_ago);
    one.process_id != other.process_id
        && both_alive < millis(CLONE_REPORTED_FOR)
        && both_started.saturating_sub(both_alive) > millis(OVERLAP_MIN)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests")]

    use mintmark_runtime::task::periodic::LoopWaker;

    use super::*;
    use crate::wake_queue::WakeQueue;

    #[derive(Default)]
    struct Servers([NodeReports; 2], WakeQueue);

    fn agent() -> SpiffeId {
        SpiffeId::parse("spiffe://example.org/spire/agent/x509pop/a").unwrap()
    }

    async fn wait(seconds: u64) {
        tokio::time::advance(Duration::from_secs(seconds)).await;
    }

    impl Servers {
        fn report(
            &mut self,
            server: usize,
            process_id: u64,
            uptime: u64,
            problem: &str,
        ) -> StreamId {
            let health = NodeHealth {
                storage_problem: problem.to_owned(),
                ..NodeHealth::default()
            };
            let report = NodeReport {
                process_id,
                uptime_ms: uptime.saturating_mul(1_000),
                health: Some(health),
            };
            let stream = self.1.add(LoopWaker::new());
            self.0[server].record(&agent(), stream, format!("web-{process_id}"), &report);
            stream
        }

        fn sight(&self) -> AgentSight {
            let processes = Vec::from_iter(self.0.iter().flat_map(|one| one.processes(&agent())));
            let connected = processes.iter().any(|one| one.connected);
            let mut sight = AgentSight {
                processes,
                connected,
                ..AgentSight::default()
            };
            summarize_processes(&mut sight);
            sight
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_second_process_is_a_clone_only_if_the_first_outlives_the_keep_alive() {
        let mut servers = Servers::default();
        let first = servers.report(0, 1, 3_600, "the disk is full");
        wait(600).await;
        servers.report(1, 2, 0, "");
        for _ in 0..DEAD_STREAM_AGE_MAX.as_secs() {
            assert_eq!(servers.sight().problems(), []);
            wait(1).await;
        }
        wait(15).await;
        assert_eq!(servers.sight().clone_hosts, ["web-1", "web-2"]);
        servers.0[0].close_stream(&agent(), first);
        assert_eq!(servers.sight().problems(), []);
    }

    #[tokio::test(start_paused = true)]
    async fn twins_that_supersede_each_other_are_clones_but_restarts_and_failovers_are_not() {
        for (processes, uptimes, hosts) in [
            ([1, 2, 1, 2], [0, 0, 40, 40], 2),
            ([1, 2, 3, 4], [19; 4], 0),
            ([1; 4], [0, 20, 40, 60], 0),
        ] {
            let mut servers = Servers::default();
            for turn in 0..4 {
                let stream = servers.report(turn % 2, processes[turn], uptimes[turn], "");
                wait(20).await;
                servers.0[turn % 2].close_stream(&agent(), stream);
            }
            assert_eq!(servers.sight().clone_hosts.len(), hosts);
            wait(CLONE_REPORTED_FOR.as_secs()).await;
            assert_eq!(servers.sight().problems(), []);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_superseded_key_indicates_a_clone_only_if_it_is_used_repeatedly() {
        let mut servers = Servers::default();
        servers.report(0, 1, 3_600, "");
        servers.0[1].record_superseded_key(&agent());
        wait(100).await;
        assert_eq!(servers.sight().problems(), []);
        servers.0[1].record_superseded_key(&agent());
        assert_eq!(servers.sight().clone_hosts, ["", "web-1"]);
    }

    #[tokio::test(start_paused = true)]
    async fn an_agent_can_store_only_a_few_short_printable_reports() {
        let mut servers = Servers::default();
        for process in 0..20 {
            servers.report(0, process, u64::MAX, &"a\u{1b}\n\u{202e}".repeat(1_000));
        }
        assert_eq!(servers.0[0].processes(&agent()).len(), PROCESSES_MAX);
        assert_eq!(
            servers.sight().health.unwrap().storage_problem,
            "a???".repeat(100)
        );
    }
}
