//! Power that goes at an effect of a given number, whatever the run is at until the healing.
//!
//! Power returns after a moment, and fails again during recovery. The pending orders of the
//! machine's operator are lost, and are reissued during setup.
//!
//! `crate::sim::power_cuts` chooses the effects, and `crate::sim::faults` handles the power cuts
//! that are planned as faults.

use std::time::Duration;

use super::{RESTART_DELAY, Simulation, agent_names, server_names};
use crate::invariant::InvariantViolation;
use crate::sim::agent::UID_BASE;
use crate::sim::faults::stop;
use crate::sim::operator::OperatorOrder;
use crate::sim::server::FIRST_SERVER;

/// Without that a run shows nothing.
const POWER_WAS_CUT: &str = "the planned power cut happens";
/// Coming back takes about so many effects.
const COMING_BACK: u64 = 60;

impl Simulation<'_> {
    /// Schedules the planned power cut.
    pub(super) fn arm_power_cut(&self) {
        if let Some(cut) = &self.plan.power_cut {
            let disk = self.world.machine(&cut.machine).disk();
            // Effects of the set-up, such as creating the archive's directory, have already happened.
            disk.cut_power_at_effect(cut.effect.max(disk.effects().total()));
        }
    }

    /// Cancels further power cuts, and fails if the planned one has not happened.
    pub(super) fn end_power_cuts(&mut self) -> Result<(), InvariantViolation> {
        let machines = self.world.lock().machines.clone().into_iter();
        let effects = machines.map(|(name, machine)| (name, machine.disk().effects()));
        self.effects = effects.collect();
        let Some(cut) = &self.plan.power_cut else {
            return Ok(());
        };
        self.world
            .machine(&cut.machine)
            .disk()
            .clear_planned_faults();
        if self.power_cuts == 0 {
            let seen = format!("the run did not reach {cut}");
            return Err(InvariantViolation::new(
                POWER_WAS_CUT,
                self.sim.elapsed(),
                seen,
            ));
        }
        Ok(())
    }

    /// The machine whose power went in the last step, if it did.
    pub(super) fn lose_power(&mut self, at: Duration) -> Option<String> {
        let cut = self.plan.power_cut.as_ref()?;
        let disk = self.world.machine(&cut.machine).disk();
        if !disk.has_lost_power() || self.ended.contains_key(&cut.machine) {
            return None;
        }
        self.world.trace_event(&cut.machine, "power goes");
        stop(&cut.machine, true, &mut self.sim, &self.world);
        self.ended.insert(cut.machine.clone(), at + RESTART_DELAY);
        self.power_cuts += 1;
        if self.power_cuts == 1 {
            disk.cut_power_at_effect(disk.effects().total() + cut.effect % COMING_BACK);
        }
        Some(cut.machine.clone())
    }

    /// Orders the first server's operator to create any initial objects that are missing.
    pub(super) fn order_initial_objects(&self) {
        let shape = &self.plan.shape;
        let servers = server_names(shape).into_iter();
        for name in servers.filter(|name| name != FIRST_SERVER) {
            self.order_once(OperatorOrder::ServerToken(name));
        }
        if shape.servers == 1 {
            // No server joins, but agents also take the pin from a token.
            self.order_once(OperatorOrder::ServerToken("nobody".to_owned()));
        }
        for name in agent_names(shape) {
            self.order_once(OperatorOrder::AgentToken(name));
        }
    }

    /// The same of the entries of all workloads, once agents have ids.
    pub(super) fn order_first_entries(&self) {
        for (name, user) in self.users() {
            let parent = self.world.lock().agent_ids.get(&name).cloned();
            if let Some(parent) = parent {
                self.order_once(OperatorOrder::CreateEntry {
                    key: format!("{name}/{user}"),
                    parent,
                    path: format!("/{name}/user-{user}"),
                    uid: UID_BASE + user,
                });
            }
        }
    }

    fn order_once(&self, order: OperatorOrder) {
        let inner = self.world.lock();
        let is_made = match &order {
            OperatorOrder::ServerToken(name) => inner.server_tokens.contains_key(name),
            OperatorOrder::AgentToken(name) => inner.agent_ids.contains_key(name),
            OperatorOrder::CreateEntry { key, .. } => inner.oracle.entry_id(key).is_some(),
            _ => false,
        };
        let mut ordered = inner.orders.values().flatten();
        let is_ordered = ordered.any(|one| *one == order);
        drop(inner);
        if !is_made && !is_ordered {
            self.order(FIRST_SERVER, order);
        }
    }
}
