//! The work of modelled servers that no request starts: consensus, heartbeats and withdrawals.

use std::collections::{BTreeMap, VecDeque};

use super::{
    cpu::{BACKGROUND, cost},
    fleet::{Fleet, Job, Mode, Ms, Release, Request},
};
use crate::connection::{failure::Failure, machine::StreamHealth};

pub const TICK: Ms = 100;
const ELECTION_TIMEOUT: Ms = 900;
const STALE_AFTER: Ms = 2_000;
const COMMIT_INTERVAL: Ms = 5;
/// Background requests share a commit once there are this many, or after this time.
const SHARED_COMMIT: (usize, Ms) = (32, 1_000);
/// Each tick sends the heartbeats of one group of agents.
const HEARTBEAT_GROUPS: usize = 30;
const HEARTBEAT_GRACE: Ms = 500;

/// One server's part in the cluster.
#[derive(Default)]
pub struct Member {
    pub streams: usize,
    pub is_stale: bool,
    /// When the last Raft message that the server has processed was due.
    processed_until: Ms,
    quorum_at: Ms,
    has_tick_queued: bool,
    /// When each group of heartbeats in the run queue was due.
    heartbeats: VecDeque<Ms>,
}

#[derive(Default)]
pub struct Cluster {
    pub elections: usize,
    pub slowest_withdrawal: Ms,
    leader: Option<usize>,
    proposed: Vec<Request>,
    is_awaited: bool,
    commit_started_at: Ms,
    /// The requests of the commit in progress, and how many servers have stored it.
    commit: Option<(Vec<Request>, usize)>,
    /// The agent of each undelivered withdrawal, by the time at which it was made.
    withdrawals: BTreeMap<Ms, usize>,
    committed_until: Ms,
}

impl Cluster {
    pub fn propose(&mut self, request: Request) {
        self.is_awaited |= !BACKGROUND.contains(&request.lane);
        self.proposed.push(request);
    }
}

impl Fleet {
    /// Without this, servers only answer requests, and agents make only the calls of a test.
    pub fn start_load(&mut self) {
        self.has_load = true;
        self.servers
            .iter_mut()
            .for_each(|one| one.member.quorum_at = self.now);
        self.age_svids();
    }

    pub fn withdraw(&mut self, agent: usize) {
        self.cluster.withdrawals.insert(self.now, agent);
        self.cluster.is_awaited = true;
    }

    pub fn restart_member(&mut self, at: usize) {
        let member = &mut self.servers[at].member;
        member.has_tick_queued = false;
        member.heartbeats.clear();
    }

    pub fn run_cluster(&mut self) {
        if self.now.is_multiple_of(TICK) {
            self.elect();
            for at in self.running_servers() {
                self.tick_raft(at);
                self.tick_heartbeats(at);
            }
            self.push_withdrawals();
        }
        let cluster = &mut self.cluster;
        let waited = self.now - cluster.commit_started_at;
        let is_due = cluster.is_awaited
            || cluster.proposed.len() >= SHARED_COMMIT.0
            || waited >= SHARED_COMMIT.1 && !cluster.proposed.is_empty();
        if !is_due
            || waited < COMMIT_INTERVAL
            || cluster.commit.is_some()
            || cluster.leader.is_none()
        {
            return;
        }
        let requests = std::mem::take(&mut cluster.proposed);
        let is_routine = requests.is_empty() || requests.iter().any(|one| one.is_routine);
        let extra = requests.iter().filter(|one| !one.is_routine).count() * cost::APPLY;
        let cost = cost::COMMIT + requests.len() * cost::APPLY;
        cluster.commit = Some((requests, 0));
        cluster.commit_started_at = self.now;
        cluster.is_awaited = false;
        for at in self.running_servers() {
            let cpu = &mut self.servers[at].cpu;
            cpu.spawn(Job::Commit(self.now), cost, is_routine);
            cpu.spent_beyond_routine += if is_routine { extra } else { 0 };
        }
    }

    fn running_servers(&self) -> Vec<usize> {
        let all = 0..self.servers.len();
        all.filter(|at| self.servers[*at].mode != Mode::Stopped)
            .collect()
    }

    fn elect(&mut self) {
        let mut responsive = self.running_servers();
        responsive
            .retain(|at| self.now < self.servers[*at].member.processed_until + ELECTION_TIMEOUT);
        let has_quorum = responsive.len() > self.servers.len() / 2;
        let leader = &mut self.cluster.leader;
        if leader
            .take_if(|at| !has_quorum || !responsive.contains(at))
            .is_some()
        {
            self.cluster.elections += 1;
            let (requests, _) = self.cluster.commit.take().unwrap_or_default();
            requests
                .into_iter()
                .for_each(|one| self.cluster.propose(one));
        } else if has_quorum {
            leader.get_or_insert(responsive[0]);
            for at in responsive {
                self.servers[at].member.quorum_at = self.now;
            }
        }
    }

    fn tick_raft(&mut self, at: usize) {
        let server = &mut self.servers[at];
        if !std::mem::replace(&mut server.member.has_tick_queued, true) {
            server
                .cpu
                .spawn(Job::RaftTick(self.now), cost::RAFT_TICK, true);
        }
        let is_stale = server.member.quorum_at + STALE_AFTER < self.now;
        if std::mem::replace(&mut server.member.is_stale, is_stale) != is_stale {
            let cost = server.member.streams * cost::HEARTBEAT;
            server.cpu.spawn(Job::ReportStaleness, cost, false);
        }
        let lost = self
            .cluster
            .proposed
            .extract_if(.., |one| is_stale && one.server == at);
        for request in Vec::from_iter(lost) {
            self.respond(request, Some(Failure::Unavailable));
        }
    }

    fn tick_heartbeats(&mut self, at: usize) {
        let server = &mut self.servers[at];
        let queued = &mut server.member.heartbeats;
        if queued.iter().all(|due| group(*due) != group(self.now)) {
            queued.push_back(self.now);
            let cost = server.member.streams * cost::HEARTBEAT / HEARTBEAT_GROUPS;
            server.cpu.spawn(Job::Heartbeats, cost, true);
        }
        let late = queued
            .iter()
            .filter(|due| **due + HEARTBEAT_GRACE <= self.now);
        for due in Vec::from_iter(late.copied()) {
            for agent in (group(due)..self.agents.len()).step_by(HEARTBEAT_GROUPS) {
                self.report_health(agent, at, due, StreamHealth::Silent);
            }
        }
    }

    fn push_withdrawals(&mut self) {
        let cluster = &mut self.cluster;
        for (&made_at, &agent) in &cluster.withdrawals {
            cluster.slowest_withdrawal = cluster.slowest_withdrawal.max(self.now + TICK - made_at);
            let server = self.agents[agent].server().map(|at| &mut self.servers[at]);
            if let Some(server) = server.filter(|_| made_at <= cluster.committed_until) {
                // This probe is repeated until it runs, so it must not add load.
                server.cpu.spawn(Job::Withdrawal(made_at), 0, true);
            }
        }
    }

    pub fn finish_cluster_job(&mut self, at: usize, job: &Job) {
        let member = &mut self.servers[at].member;
        let health = if member.is_stale {
            StreamHealth::Stale
        } else {
            StreamHealth::Fresh
        };
        match *job {
            Job::RaftTick(due) => {
                member.processed_until = due;
                member.has_tick_queued = false;
            }
            Job::ReportStaleness => {
                (0..self.agents.len())
                    .for_each(|agent| self.report_health(agent, at, self.now, health));
            }
            Job::Heartbeats => {
                let due = member.heartbeats.pop_front().unwrap();
                if due + HEARTBEAT_GRACE <= self.now {
                    for agent in (group(due)..self.agents.len()).step_by(HEARTBEAT_GROUPS) {
                        self.report_health(agent, at, self.now, health);
                    }
                }
            }
            Job::Withdrawal(made_at) => drop(self.cluster.withdrawals.remove(&made_at)),
            Job::Commit(started_at) if started_at == self.cluster.commit_started_at => {
                let stored = self.cluster.commit.take_if(|(_, copies)| {
                    *copies += 1;
                    *copies > self.servers.len() / 2
                });
                if let Some((requests, _)) = stored {
                    self.cluster.committed_until = started_at;
                    requests.into_iter().for_each(|one| self.respond(one, None));
                }
            }
            _ => {}
        }
    }

    pub fn release(&self) -> Release {
        self.servers[0].cpu.release
    }
}

const fn group(due: Ms) -> usize {
    due / TICK % HEARTBEAT_GROUPS
}
