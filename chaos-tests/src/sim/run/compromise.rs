//! One command takes a compromised server's keys out of the fleet within five minutes, while nodes are offline.
//!
//! Throughout, connected workloads accept each other's SVIDs. The audit log names the offline nodes, which recover with
//! the new pin. The seed decides when the leader crashes, whether another server stays down, and whether most nodes are
//! offline.
//!
//! This is a run of its own, with the default lifetimes. In other runs, everything expires before any deadline.

use std::collections::BTreeSet;
use std::time::Duration;

use mintmark_state::{State, is_pending_or_in_bundle};
use rand::rngs::SmallRng;
use rand::{Rng as _, SeedableRng as _};

use super::{RunOutcome, Simulation, leader};
use crate::invariant::InvariantViolation;
use crate::sim::faults::stop;
use crate::sim::operator::{OperatorOrder, is_compromised};
use crate::sim::plan::SimulationPlan;
use crate::sim::plan::scripts::Script;

const REVOKED: &str = "stolen keys leave the fleet within five minutes";
const HANDSHAKES: &str = "connected workloads accept each other during a compromise";
const NAMED: &str = "the audit log names exactly the skipped nodes";
const RETURNS: &str = "a skipped node returns with the new pin";

const DEADLINE: Duration = Duration::from_secs(300);

/// Returns the plan for [`run_compromise`]. With an odd seed, one of the remaining servers stays down.
pub fn compromise_plan(seed: u64) -> SimulationPlan {
    let mut plan = Script::Faults.plan(seed).without_faults();
    let shape = &mut plan.shape;
    shape.servers = if seed.is_multiple_of(2) { 3 } else { 5 };
    (shape.agents, shape.spares, shape.racers, shape.people) = (3, 0, 0, 0);
    (shape.ca_ttl_seconds, shape.svid_ttl_seconds) = (86_400, 3_600);
    (shape.non_voters, shape.agent_ttl_seconds, shape.conditions) = (0, None, None);
    plan
}

/// Runs the scenario instead of the plan's faults and operator actions.
pub fn run_compromise(plan: &SimulationPlan) -> RunOutcome {
    crate::panics::install_hook();
    let mut simulation = Simulation::new(plan);
    let violation = simulation.check_compromise().err();
    simulation.outcome(violation)
}

impl Simulation<'_> {
    pub(super) fn offline_nodes(&self) -> &'static [&'static str] {
        if self.plan.shape.seed.is_multiple_of(3) {
            &["agent-2", "agent-3"]
        } else {
            &["agent-3"]
        }
    }

    fn check_compromise(&mut self) -> Result<(), InvariantViolation> {
        self.set_up()?;
        // Agents report their pins with their first acknowledgement.
        self.run_for(Duration::from_secs(3))?;
        let authorities = self
            .views
            .servers()
            .values()
            .flat_map(|view| &view.authorities);
        let stolen: BTreeSet<String> = authorities.map(|one| one.id.clone()).collect();
        for node in self.offline_nodes() {
            stop(node, true, &mut self.sim, &self.world);
        }
        let node_id = 2;
        assert!(is_compromised(node_id));
        let removed = self.lose_server(node_id).expect("it is a member");
        self.lose_server(5);
        // The command needs a leader.
        self.run_for(Duration::from_secs(5))?;
        self.run_order(OperatorOrder::RemoveServer(node_id))?;
        self.watch_revocation(&stolen)?;
        self.check_removed_server_is_powerless(&removed, &stolen)?;
        self.renew_pins();
        self.run_for(Duration::from_secs(5))?;
        self.until(RETURNS, self.plan.shape.healing, |this| {
            this.heals()?;
            this.stolen_key_holder(&stolen, &[]).map_or(Ok(()), Err)
        })?;
        self.audit()?;
        let (at, inner) = (self.sim.elapsed(), self.world.lock());
        let missing = inner.oracle.longest_log().flat_map(|leaf| leaf.missing);
        let named: BTreeSet<String> = missing.filter(|one| !one.starts_with("server/")).collect();
        let offline = self.offline_nodes().iter();
        let skipped: BTreeSet<String> = offline
            .filter_map(|node| inner.agent_ids.get(*node).cloned())
            .collect();
        if named != skipped {
            return Err(InvariantViolation::new(NAMED, at, format!("{named:?}")));
        }
        self.invariants
            .at_end(at, &self.plan.shape, &self.views, &inner)
    }

    /// Switches a server off, if the cluster has one with this ID, and returns its machine.
    fn lose_server(&mut self, node_id: u64) -> Option<String> {
        let name = self
            .node_ids
            .iter()
            .find(|(_, id)| **id == node_id)?
            .0
            .clone();
        stop(&name, true, &mut self.sim, &self.world);
        self.dismissed.insert(name.clone());
        self.gone.insert(name.clone());
        Some(name)
    }

    fn watch_revocation(&mut self, stolen: &BTreeSet<String>) -> Result<(), InvariantViolation> {
        let began = self.sim.elapsed();
        let delay = SmallRng::seed_from_u64(self.plan.shape.seed).gen_range(0..70_000);
        let mut crash_at = Some(began + Duration::from_millis(delay));
        while let Some(holder) = self.stolen_key_holder(stolen, self.offline_nodes()) {
            let at = self.sim.elapsed();
            if at > began + DEADLINE {
                return Err(InvariantViolation::new(REVOKED, at, holder));
            }
            if let Some(name) = leader(&self.views)
                && crash_at.take_if(|due| *due <= at).is_some()
            {
                stop(&name, true, &mut self.sim, &self.world);
                self.sim.bounce(name.as_str());
            }
            self.step()?;
            if let Some(failure) = self.failed_handshake() {
                return Err(InvariantViolation::new(HANDSHAKES, at, failure));
            }
        }
        Ok(())
    }

    /// Names a running server or a workload that trusts a stolen key.
    pub(super) fn stolen_key_holder(
        &self,
        stolen: &BTreeSet<String>,
        except: &[&str],
    ) -> Option<String> {
        let inner = self.world.lock();
        let trusts = |state: &State| {
            let mut known = stolen.iter().filter_map(|id| state.authority(id));
            state.may_trust_domain_key_be_exposed() || known.any(is_pending_or_in_bundle)
        };
        if let Some((name, _)) = inner.servers.iter().find(|(_, server)| server.read(trusts)) {
            return Some(format!("{name} trusts a stolen key"));
        }
        let ((node, uid), _) = inner.oracle.held.iter().find(|((node, _), held)| {
            let mut trusted = held.iter().flat_map(|one| &one.bundle);
            !except.contains(&node.as_str()) && trusted.any(|id| stolen.contains(id))
        })?;
        Some(format!("user {uid} on {node} trusts a stolen key"))
    }

    /// Names a connected workload whose bundle cannot verify the SVID of another.
    fn failed_handshake(&self) -> Option<String> {
        let inner = self.world.lock();
        let connected = || {
            inner
                .oracle
                .held
                .values()
                .flatten()
                .filter(|one| !self.offline_nodes().contains(&one.machine.as_str()))
        };
        connected().find_map(|client| {
            let svid = client.verified.as_ref();
            let peer = connected()
                .find(|peer| !svid.is_ok_and(|svid| peer.bundle.contains(&svid.authority_id)))?;
            Some(format!(
                "{} rejects user {} on {}",
                peer.machine, client.uid, client.machine
            ))
        })
    }
}
