//! A server that was removed as compromised runs again, with its whole disk and at its old address, and wins no agent.
//!
//! It is recovered into a cluster of its own, whose later epoch outranks the real one, and is for a while the only server
//! that runs. Connected nodes keep the old pin in their configuration, and one of them reboots. Offline nodes start with the
//! new pin.

use std::collections::BTreeSet;
use std::path::Path;
use std::time::Duration;

use mintmark_runtime::disk::Disk as _;
use mintmark_state::State;

use super::{Simulation, agent_names};
use crate::invariant::InvariantViolation;
use crate::sim::faults::stop;

const POWERLESS: &str = "a removed server stays powerless";
const REPORTED: &str = "the servers report exactly the nodes that are not safe";

/// Long enough for every agent to try every address.
const SECONDS_ALONE: u32 = 20;

impl Simulation<'_> {
    pub(super) fn check_removed_server_is_powerless(
        &mut self,
        removed: &str,
        stolen: &BTreeSet<String>,
    ) -> Result<(), InvariantViolation> {
        let (offline, healing) = (self.offline_nodes(), self.plan.shape.healing);
        self.until(REPORTED, healing, |this| this.reports_as_unsafe(offline))?;
        let (pin, sequence) = self.read_state(|state| {
            let pin = state.trust_domain_key().map(|key| key.spki_sha256.clone());
            (
                pin.and_then(|pin| pin.try_into().ok()),
                state.bundle_sequence(),
            )
        });
        self.world.lock().revived.insert(removed.to_owned(), false);
        self.sim.bounce(removed);
        self.until("the removed server runs again", healing, |this| {
            let is_running = this.world.lock().revived[removed];
            is_running
                .then_some(())
                .ok_or_else(|| format!("{removed} has not started"))
        })?;

        let servers: Vec<String> = self.world.lock().servers.keys().cloned().collect();
        for name in servers.iter().map(String::as_str).chain(["agent-1"]) {
            stop(name, true, &mut self.sim, &self.world);
        }
        self.sim.bounce("agent-1");
        self.run_for(Duration::from_secs(1))?;
        assert_ne!(self.world.lock().agent_pins.get("agent-1"), pin.as_ref());
        self.world.lock().oracle.pin = pin;
        for node in offline {
            self.sim.bounce(*node);
        }
        for _ in 0..SECONDS_ALONE {
            self.run_for(Duration::from_secs(1))?;
            let holder = self.stolen_key_holder(stolen, &[]);
            if let Some(seen) = holder.or_else(|| self.agent_with_newer_bundle(sequence)) {
                return Err(InvariantViolation::new(POWERLESS, self.sim.elapsed(), seen));
            }
        }
        for name in servers {
            self.sim.bounce(name);
        }
        self.until(POWERLESS, healing, |this| {
            this.is_healthy()?;
            this.reports_as_unsafe(&[])
        })
    }

    pub(super) fn read_state<T>(&self, read: impl FnOnce(&State) -> T) -> T {
        let inner = self.world.lock();
        let newest = inner
            .servers
            .values()
            .max_by_key(|server| server.read(State::position));
        newest.expect("a server runs").read(read)
    }

    fn reports_as_unsafe(&self, nodes: &[&str]) -> Result<(), String> {
        if self.world.lock().servers.is_empty() {
            return Err("no server runs".to_owned());
        }
        let ids: Vec<String> = self.read_state(|state| {
            let stranded = mintmark_queries::compromise::stranded_agents(state);
            stranded.iter().map(|node| node.agent_id.clone()).collect()
        });
        let inner = self.world.lock();
        let reported: BTreeSet<&str> = ids.iter().filter_map(|id| inner.machine_of(id)).collect();
        reported
            .iter()
            .eq(nodes)
            .then_some(())
            .ok_or_else(|| format!("{reported:?} are reported"))
    }

    /// Names an agent that authenticates servers with a later bundle than the real cluster's last.
    fn agent_with_newer_bundle(&self, sequence: u64) -> Option<String> {
        let name = agent_names(&self.plan.shape).into_iter().find(|name| {
            let saved = self
                .world
                .machine(name)
                .disk()
                .read(Path::new("/agent/data/bundle.json"));
            let saved: serde_json::Value = serde_json::from_slice(&saved.unwrap()).unwrap();
            saved["spiffe_sequence"].as_u64().unwrap() > sequence
        })?;
        Some(format!("{name} trusts the removed server's bundle"))
    }
}
