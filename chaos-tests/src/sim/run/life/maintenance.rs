//! Planned work on a healthy cluster, and the callers that must not notice it.

use std::time::Duration;

use rand::Rng as _;
use rand::seq::SliceRandom as _;

use super::Checked;
use super::nodes::PASSING_NODE;
use crate::sim::disk::{DiskFaults, Latency};
use crate::sim::run::{SETUP_LIMIT, Simulation, agent_names, server_names};
use crate::sim::token_callers::TokenCalls;

/// The node that reaches only a load balancer during a rolling restart.
const BALANCED_NODE: &str = "agent-2";
/// The operator's pause between two actions.
const PAUSE: Duration = Duration::from_secs(2);
/// On an instant disk, no call would arrive while an agent saves its new SVID.
const NODE_DISK_LATENCY: Latency = Latency {
    min: Duration::from_millis(100),
    max: Duration::from_millis(300),
};

impl Simulation<'_> {
    pub(super) fn start_token_callers(&mut self) -> Checked {
        self.world.lock().token_callers = agent_names(&self.plan.shape)
            .into_iter()
            .filter(|node| node != PASSING_NODE)
            .map(|node| (node, TokenCalls::default()))
            .collect();
        self.set_node_disk_latency(Some(NODE_DISK_LATENCY));
        self.wait_for_token_callers(|calls| calls.succeeded > 0)
    }

    /// Waits for the calls in flight, which must succeed too.
    pub(super) fn stop_token_callers(&mut self) -> Checked {
        if self.world.lock().token_callers.is_empty() {
            return Ok(());
        }
        for calls in self.world.lock().token_callers.values_mut() {
            calls.is_stopping = true;
        }
        self.wait_for_token_callers(|calls| calls.has_stopped)?;
        self.set_node_disk_latency(None);
        self.world.lock().token_callers.clear();
        Ok(())
    }

    fn set_node_disk_latency(&self, latency: Option<Latency>) {
        let world = self.world.lock();
        for node in world.token_callers.keys() {
            world.machines[node].disk().set_faults(DiskFaults {
                latency,
                ..DiskFaults::default()
            });
        }
    }

    fn wait_for_token_callers(&mut self, is_done: impl Fn(&TokenCalls) -> bool) -> Checked {
        self.until("workloads get tokens", SETUP_LIMIT, |this| {
            let world = this.world.lock();
            let waiting = world
                .token_callers
                .iter()
                .find(|(_, calls)| !is_done(calls));
            waiting.map_or(Ok(()), |(node, _)| Err(format!("{node} has none")))
        })
    }

    pub(super) fn restart_servers_in_turn(&mut self) -> Checked {
        let mut servers = server_names(&self.plan.shape);
        let node = self.world.machine(BALANCED_NODE);
        node.local_faults()
            .send_modify(|local| local.balancer_backends.clone_from(&servers));
        servers.shuffle(&mut self.life.draws);
        // The node keeps its direct connection until the first round closes it.
        for name in servers.iter().chain(&servers) {
            self.world.lock().terminating.insert(name.clone());
            self.wait_for_exit(name)?;
            let downtime = self.life.draws.gen_range(Duration::ZERO..PAUSE);
            self.run_for(downtime)?;
            self.reboot(name);
            self.wait_for_agreement()?;
            self.run_for(PAUSE)?;
        }
        node.local_faults()
            .send_modify(|local| local.balancer_backends.clear());
        Ok(())
    }

    pub(super) fn retire_server(&mut self) -> Checked {
        let mut servers = server_names(&self.plan.shape);
        servers.shuffle(&mut self.life.draws);
        let name = &servers[0];
        self.dismissed.insert(name.clone());
        let command = format!("mintmark cluster remove {}", self.node_ids[name]);
        self.succeed_on(&servers[1], &command)?;
        self.wait_for_exit(name)?;
        self.run_for(PAUSE)?;
        self.discard_server(name);
        self.rejoin_servers()?;
        self.run_for(PAUSE)
    }

    fn wait_for_exit(&mut self, name: &str) -> Checked {
        self.until("a server stops", SETUP_LIMIT, |this| {
            let world = this.world.lock();
            if world.servers.contains_key(name) || world.terminating.contains(name) {
                return Err(format!("{name} still runs"));
            }
            Ok(())
        })
    }

    pub(super) fn administer(&mut self) -> Checked {
        let entries: Vec<String> = self.read_state(|state| {
            state
                .entries()
                .filter(|one| one.spiffe_id.path().starts_with("/agent-"))
                .map(|one| one.id.to_string())
                .collect()
        });
        for id in entries {
            let seconds = self.life.draws.gen_range(240..300);
            self.succeed(&format!(
                "mintmark entry update {id} --jwt-svid-ttl {seconds}s"
            ))?;
        }
        self.create_backup()?;
        self.run_for(PAUSE)
    }
}
