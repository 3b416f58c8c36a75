//! Performs the steps of a history. After each, the operator restores service, and every property must hold.

mod backups;
mod disasters;
mod growth;
mod machines;
mod maintenance;
mod nodes;
mod outsiders;
mod permanence;
mod questions;
mod repair;

use std::collections::BTreeMap;
use std::time::Duration;

use mintmark_identity::clock::Timestamp;
use mintmark_proto::mintmark::state::v1::{AuthorityKind, PqMode};
use rand::rngs::SmallRng;
use rand::{Rng as _, SeedableRng as _};

use self::nodes::PASSING_NODE;
use super::{SETUP_LIMIT, Simulation, people};
use crate::invariant::{InvariantViolation, Scope};
use crate::sim::disk::DiskImage;
use crate::sim::ground_truth::GroundTruth;
use crate::sim::history::{DAY, Feature, History, Step};
use crate::sim::machine_certificate;
use crate::sim::plan::{RunParameters, SimulationPlan};

type Checked<T = ()> = Result<T, InvariantViolation>;

/// The operator's and the auditor's records, which last from one step to the next.
pub(super) struct Life {
    draws: SmallRng,
    /// Each machine's disk before its first start.
    blank_disks: BTreeMap<String, DiskImage>,
    backups: backups::StoredBackups,
    revoked: permanence::Revocations,
    questions: questions::Questions,
    /// When each node last had a working agent.
    served_at: BTreeMap<String, Timestamp>,
    last_departure: Option<Timestamp>,
}

impl Life {
    pub(super) fn new(seed: u64) -> Self {
        Self {
            draws: SmallRng::seed_from_u64(seed.rotate_left(16)),
            blank_disks: BTreeMap::new(),
            backups: backups::StoredBackups::default(),
            revoked: permanence::Revocations::default(),
            questions: questions::Questions::default(),
            served_at: BTreeMap::new(),
            last_departure: None,
        }
    }

    /// With the default lifetimes, a rotation waits for a partner, an absent node or cached key sets for longer than a step takes.
    pub(super) fn may_rotation_wait(&self, shape: &RunParameters, kind: AuthorityKind) -> bool {
        shape.has(Feature::Partner)
            || self.last_departure.is_some()
            || kind == AuthorityKind::Jwt && shape.has(Feature::Verifier)
    }
}

impl Simulation<'_> {
    pub(super) fn live(&mut self, history: &History) -> Checked {
        self.found_cluster()?;
        self.finish_step()?;
        self.check_verifier()?;
        for (number, &step) in (1..).zip(&history.steps) {
            self.world.trace_event(
                "driver",
                &format!("step {number}: {step:?} at {}", self.world.time.now()),
            );
            let result = self.take_step(step).and_then(|()| self.finish_step());
            // Not part of `finish_step`, which an emergency also calls before it has ended.
            let result = result.and_then(|()| self.check_verifier());
            result.map_err(|violation| InvariantViolation {
                seen: format!("in step {number}, {step:?}: {}", violation.seen),
                ..violation
            })?;
        }
        Ok(())
    }

    fn found_cluster(&mut self) -> Checked {
        let shape = &self.plan.shape;
        machine_certificate::provision(&mut self.world.lock());
        for (name, machine) in &self.world.lock().machines {
            self.life
                .blank_disks
                .insert(name.clone(), machine.disk().image());
        }
        self.set_up()?;
        if shape.has(Feature::Approvals) {
            self.until_state("approvals are enabled", |state| {
                state.approval_rule().is_some()
            })?;
        }
        if shape.has(Feature::Archive) {
            self.until_state("events are archived", |state| {
                state.audit_storage().archived > 0
            })?;
            self.succeed("mintmark cluster settings --audit-keep-local 1d")?;
        }
        if shape.has(Feature::Retention) {
            self.succeed("mintmark cluster settings --audit-keep-archive 400d")?;
        }
        if shape.post_quantum {
            self.migrate(PqMode::Full)?;
        }
        self.add_witness()?;
        self.send_invitation()?;
        self.create_backup()
    }

    fn take_step(&mut self, step: Step) -> Checked {
        let hour = DAY / 24;
        let mut between = |least: Duration, most| {
            Duration::from_secs(self.life.draws.gen_range(least..most).as_secs())
        };
        let [hours, days, years] = [
            between(hour, DAY),
            between(DAY, 60 * DAY),
            between(366 * DAY, 500 * DAY),
        ];
        let error_ms = [hours, days, years][self.life.draws.gen_range(0..3)].as_millis() as i64;
        if step.is_emergency() {
            self.world.lock().verifier.suspend();
        }
        if step.is_routine() {
            self.start_token_callers()?;
        }
        match step {
            Step::Faults => self.inject_faults(),
            Step::Reboot => self.switch_off_for(Duration::ZERO),
            Step::HoursOff => self.switch_off_for(hours),
            Step::DaysOff => self.switch_off_for(days),
            Step::YearsOff => self.switch_off_for(years),
            Step::NodeTurnover => self.replace_node(),
            Step::Ban => self.ban_and_replace_node(),
            Step::Rotation => self.rotate(),
            Step::RollingRestart => self.restart_servers_in_turn(),
            Step::RetiredServer => self.retire_server(),
            Step::Administration => self.administer(),
            Step::ReplacedServer => self.replace_server(),
            Step::Compromise => self.respond_to_compromise(),
            Step::Recovery => self.recover(),
            Step::Restore => self.restore(),
            Step::RevertedDisks => self.revert_disks(),
            Step::FutureClock => self.boot_servers_with_clock(error_ms),
            Step::PastClock => self.boot_servers_with_clock(-error_ms),
            Step::WrongNodeClock => self.boot_node_with_clock(error_ms),
            Step::LostObject => self.lose_object(),
            Step::SteadyMonths => self.check_growth(),
        }
    }

    /// Rotations that wait for a partner or an absent node continue into the next steps.
    fn rotate(&mut self) -> Checked {
        self.succeed("mintmark authority rotate")?;
        self.run_for(Duration::from_secs(15))?;
        self.follow_jwt_rotation()
    }

    fn inject_faults(&mut self) -> Checked {
        // Their sessions, keys and pins may be years old.
        for name in people(&self.plan.shape) {
            self.sim.bounce(name);
        }
        self.govern()?;
        let plan = SimulationPlan::for_step(&self.plan.shape, self.life.draws.r#gen());
        self.world.lock().are_approvers_busy = true;
        self.chaos(&plan)?;
        self.world.lock().are_approvers_busy = false;
        self.faults.end_all(&mut self.sim, &self.world);
        self.world.lock().orders.clear();
        self.restore_service()?;
        self.faults.clear();
        if self.world.lock().banned.contains(PASSING_NODE) {
            self.finish_step()?;
            self.ban_and_replace_node()?;
        }
        Ok(())
    }

    /// Suspends the guarantees of service until the operator has restored it. All other properties still apply.
    fn begin_outage(&mut self) -> Checked {
        self.check_and_forget_calls()?;
        self.invariants.is_service_suspended = true;
        self.world.lock().truth = GroundTruth::default();
        Ok(())
    }

    /// A new epoch has a new Raft log, and may lack the end of the audit log.
    fn begin_epoch(&mut self) {
        self.invariants.restart(Scope::Epoch);
        self.world.lock().oracle.record_loss_of_events();
    }

    fn finish_step(&mut self) -> Checked {
        self.stop_token_callers()?;
        self.restore_service()?;
        self.check_workloads_match_entries()?;
        if std::mem::take(&mut self.invariants.is_service_suspended) {
            self.world.lock().oracle.deliveries.clear();
            self.invariants.restart(Scope::Service);
        }
        self.check_outsiders()?;
        self.collect_backups();
        self.check_and_forget_calls()?;
        self.check_revocations()?;
        self.ask_about_history()
    }

    /// Checks the properties of complete histories. On return, the auditor has read every event, so that a disaster can follow.
    fn check_and_forget_calls(&mut self) -> Checked {
        if self.is_audit_complete() && self.world.lock().oracle.record_order.is_empty() {
            return Ok(());
        }
        let deadline = self.sim.elapsed() + SETUP_LIMIT;
        loop {
            self.world.lock().oracle.start_audit();
            self.audit()?;
            if self.is_audit_complete() {
                break;
            }
            if self.sim.elapsed() > deadline {
                return Err(self.violation(
                    "an idle cluster comes to rest",
                    "its log keeps growing".to_owned(),
                ));
            }
        }
        let mut world = self.world.lock();
        self.invariants
            .at_end(self.sim.elapsed(), &self.plan.shape, &self.views, &world)?;
        self.life.revoked.add_from(&world.oracle);
        self.life
            .questions
            .add_from(&world.oracle, &mut self.life.draws);
        world.oracle.forget_calls();
        world.api_keys.clear();
        Ok(())
    }

    fn is_audit_complete(&self) -> bool {
        let world = self.world.lock();
        let read = world
            .oracle
            .leaves
            .values()
            .map(Vec::len)
            .max()
            .unwrap_or(0);
        self.views.servers().values().all(|view| {
            view.audit_size == read as u64
                && view.status.last_log_index == view.status.applied_log_index
        })
    }
}
