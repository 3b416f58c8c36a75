//! One run of one plan.
//!
//! `life` runs a history. A script has three phases: setup without faults; the planned faults and operator actions; and
//! healing, after which the cluster must have fully recovered and revocations must take effect
//! immediately. Invariants are checked after each simulation step, or at the end if they need the
//! complete run.
//!
//! The schedule is in `plan`, and the invariants are in `crate::invariant`.

mod archiving;
pub mod compromise;
mod deletion_and_ban;
mod evicting;
mod federating;
mod key_service_outage;
mod life;
mod long_outage;
mod losing_power;
mod migrating;
mod registering;
mod removed_server;
mod server_removal;
mod slow_conditions;
mod suspending;
mod withdrawing;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use mintmark_queries::rotation::ROTATED_KINDS;
use mintmark_state::State;
use rand::SeedableRng;
use rand::rngs::SmallRng;

use super::agent::RACER_PREFIX;
use super::disk::MachineEffects;
use super::faults::{self, ActiveFaults};
use super::ground_truth::SAMPLE_INTERVAL;
use super::history::Feature;
use super::key_services::{KEY_SERVICE_MACHINES, KeyServices};
use super::machine::SimMachine;
use super::operator::{KEYED_ENTRY_PREFIX, OperatorOrder};
use super::partner::{PARTNER_MACHINE, run_partner};
use super::plan::{OperatorAction, RunParameters, SimulationPlan, roles};
use super::remote_operator::PERSON_PREFIX;
use super::role_changes::RoleChange;
use super::server::{FIRST_SERVER, TRUST_DOMAIN};
use super::simulated_instant::SimulatedInstants;
use super::situations::{LONG_ABSENCE, SituationCounts};
use super::verifier::{VERIFIER_MACHINE, run_verifier};
use super::witness::{WITNESS_MACHINE, run_witness};
use super::workload_secrets::secret_name;
use super::world::SharedWorld;
use super::{agent, remote_operator, server};
use crate::invariant::sinks_miss_nothing::copied_leaf_count;
use crate::invariant::{InvariantViolation, Invariants};
use crate::oracle::{AttestationOutcome, Oracle};
use crate::server_views::{ServerViews, is_leader};

/// One step of the simulation.
pub const STEP_DURATION: Duration = Duration::from_millis(5);
/// Histories mostly wait, and each step has a fixed cost.
const HISTORY_STEP_DURATION: Duration = Duration::from_millis(20);
/// How long the set-up may take.
const SETUP_LIMIT: Duration = Duration::from_secs(120);
/// How long the simulation continues after healing. This is longer than a server distrusts a clock
/// that was wrong, during which it rejects operator requests, and nearly as long as it takes to
/// detect a dead connection.
const FAULT_SETTLE_TIME: Duration = Duration::from_secs(5);
/// The delay before a process that exited is restarted.
pub const RESTART_DELAY: Duration = Duration::from_secs(1);

/// How often a server with a rotten disk is started again before its operator gives it up.
const CORRUPT_DISK_RESTARTS_MAX: u32 = 3;

/// The result of a run.
#[derive(Debug)]
pub struct RunOutcome {
    pub seed: u64,
    /// The violated invariant, if any.
    pub violation: Option<InvariantViolation>,
    /// One value for everything that happened.
    pub digest: String,
    pub trace: Vec<String>,
    /// How often each fault became active.
    pub coverage: BTreeMap<&'static str, u64>,
    /// How often it came to each situation.
    pub situations: BTreeMap<&'static str, u64>,
    /// Virtual time.
    pub elapsed: Duration,
    /// SVIDs that workloads were given.
    pub svids: usize,
    /// Leaves of the audit log.
    pub leaves: usize,
    /// Everything that was issued, by the audit log.
    pub issued: Vec<LoggedIssuance>,
    /// Each machine's activity up to the healing phase.
    pub effects: BTreeMap<String, MachineEffects>,
}

/// Runs a plan.
pub fn run(plan: &SimulationPlan) -> RunOutcome {
    crate::panics::install_hook();
    let mut simulation = Simulation::new(plan);
    let violation = match &plan.shape.history {
        Some(history) => simulation.live(history).err(),
        None => simulation.all().err(),
    };
    simulation.outcome(violation)
}

struct Simulation<'p> {
    plan: &'p SimulationPlan,
    world: SharedWorld,
    sim: turmoil::Sim<'static>,
    faults: ActiveFaults,
    situations: SituationCounts,
    views: ServerViews,
    invariants: Invariants,
    /// Processes that exited, and their restart times.
    ended: BTreeMap<String, Duration>,
    /// Machines whose process is not started again.
    gone: BTreeSet<String>,
    endings: BTreeMap<String, u32>,
    entries_made: u64,
    /// Whether the spare server was asked to join.
    grown: bool,
    /// The server whose operator was asked to invite it when the run healed.
    inviting: Option<String>,
    /// Agents that were given the pin of another trust-domain key.
    repinned: BTreeSet<(String, Vec<u8>)>,
    /// Node ids of servers, by machine, as far as they were seen.
    node_ids: BTreeMap<String, u64>,
    /// Machines whose server an operator was to take out.
    dismissed: BTreeSet<String>,
    /// How often the power went that the plan wants to go.
    power_cuts: u32,
    /// Each machine's activity up to the healing phase.
    effects: BTreeMap<String, MachineEffects>,
    is_set_up: bool,
    life: life::Life,
    /// The last that is dropped.
    instants: SimulatedInstants,
}

/// An issuance, as the audit log has it.
#[derive(Debug, Clone)]
pub struct LoggedIssuance {
    /// When, in milliseconds of the cluster's time.
    pub at_ms: i64,
    /// `x509` or `jwt`.
    pub kind: String,
    /// To whom.
    pub spiffe_id: String,
}

fn issued(oracle: &Oracle) -> Vec<LoggedIssuance> {
    let accepted = oracle
        .longest_log()
        .filter(|leaf| leaf.decision == "accepted");
    let issued = accepted.filter_map(|leaf| {
        Some(LoggedIssuance {
            at_ms: leaf.time_ms,
            kind: leaf.issuance?.kind,
            spiffe_id: leaf.subject,
        })
    });
    issued.collect()
}

/// Names of the servers' machines.
fn server_names(shape: &RunParameters) -> Vec<String> {
    (1..=shape.servers).map(|n| format!("server-{n}")).collect()
}

/// Names of the machines of servers that may join later.
fn spare_names(shape: &RunParameters) -> Vec<String> {
    let spares = shape.servers + 1..=shape.servers + shape.spares;
    spares.map(|n| format!("server-{n}")).collect()
}

/// Names of the machines of agents that race for one token.
fn racer_names(shape: &RunParameters) -> Vec<String> {
    (1..=shape.racers)
        .map(|n| format!("{RACER_PREFIX}{n}"))
        .collect()
}

/// Names of the machines of people with roles.
fn people(shape: &RunParameters) -> impl Iterator<Item = String> {
    (1..=shape.people).map(roles::person_machine)
}

/// Names of the agents' machines.
fn agent_names(shape: &RunParameters) -> Vec<String> {
    (1..=shape.agents).map(|n| format!("agent-{n}")).collect()
}

/// Starts the key services, and gives every server the files that it needs to use them.
fn add_key_services(shape: &RunParameters, sim: &mut turmoil::Sim<'static>, world: &SharedWorld) {
    let services = Arc::new(KeyServices::new(TRUST_DOMAIN, shape.hybrid));
    for name in server_names(shape).into_iter().chain(spare_names(shape)) {
        services.provision(&world.machine(&name).disk());
    }
    for name in KEY_SERVICE_MACHINES {
        let machine = SimMachine::new(name, shape.seed, world.time.clone());
        world
            .lock()
            .machines
            .insert(name.to_owned(), machine.clone());
        let services = Arc::clone(&services);
        sim.host(name, move || {
            let (services, machine) = (Arc::clone(&services), machine.clone());
            async move { Box::pin(services.serve(name, machine.start_process())).await }
        });
    }
    world.lock().key_services = Some(services);
}

async fn run_machine(world: SharedWorld, name: String, shape: RunParameters) -> turmoil::Result {
    if name.starts_with("server-") {
        Box::pin(server::run_server(world, name, shape)).await
    } else if name == VERIFIER_MACHINE {
        Box::pin(run_verifier(world)).await
    } else if name == WITNESS_MACHINE {
        Box::pin(run_witness(world)).await
    } else if name == PARTNER_MACHINE && shape.history.is_some() {
        Box::pin(server::run_partner_server(world)).await
    } else if name == PARTNER_MACHINE {
        Box::pin(run_partner(world)).await
    } else if name.starts_with(PERSON_PREFIX) {
        remote_operator::run_remote_operator(world, name).await
    } else {
        agent::run_agent(world, name, shape).await
    }
}

impl<'p> Simulation<'p> {
    fn new(plan: &'p SimulationPlan) -> Self {
        let instants = SimulatedInstants::begin();
        let shape = &plan.shape;
        let world = SharedWorld::new();
        let non_voters = server_names(shape)
            .into_iter()
            .rev()
            .take(shape.non_voters as usize);
        world.lock().non_voters = non_voters.collect();
        let mut sim = turmoil::Builder::new()
            .rng_seed(shape.seed)
            .simulation_duration(Duration::from_secs(100_000))
            .tick_duration(if shape.history.is_some() {
                HISTORY_STEP_DURATION
            } else {
                STEP_DURATION
            })
            .min_message_latency(Duration::from_millis(1))
            .max_message_latency(Duration::from_millis(shape.latency_max_ms))
            .repair_rate(1.0)
            .tcp_capacity(65_536)
            .enable_random_order()
            .build();
        let machines = server_names(shape).into_iter().chain(spare_names(shape));
        let agents = agent_names(shape).into_iter().chain(racer_names(shape));
        let partner = shape.partner.then(|| PARTNER_MACHINE.to_owned());
        let witness = shape
            .has(Feature::Witness)
            .then(|| WITNESS_MACHINE.to_owned());
        for name in machines
            .chain(agents)
            .chain(people(shape))
            .chain(partner)
            .chain(witness)
            .chain(
                shape
                    .has(Feature::Verifier)
                    .then(|| VERIFIER_MACHINE.to_owned()),
            )
        {
            let machine = SimMachine::new(&name, shape.seed, world.time.clone());
            world.lock().machines.insert(name.clone(), machine);
            let (world, shape) = (world.clone(), shape.clone());
            let own = name.clone();
            sim.host(name, move || {
                run_machine(world.clone(), own.clone(), shape.clone())
            });
        }
        if shape.uses_key_services() {
            add_key_services(shape, &mut sim, &world);
        }
        if let Some(kind) = shape.archive {
            archiving::add_archive(kind, shape, &mut sim, &world);
        }
        let draws = SmallRng::seed_from_u64(shape.seed.rotate_left(32));
        Self {
            plan,
            faults: ActiveFaults::new(shape, draws),
            situations: SituationCounts::default(),
            views: ServerViews::default(),
            invariants: Invariants::all(),
            world,
            sim,
            ended: BTreeMap::new(),
            gone: BTreeSet::new(),
            endings: BTreeMap::new(),
            entries_made: 0,
            grown: false,
            inviting: None,
            repinned: BTreeSet::new(),
            node_ids: BTreeMap::new(),
            dismissed: BTreeSet::new(),
            power_cuts: 0,
            effects: BTreeMap::new(),
            is_set_up: false,
            life: life::Life::new(shape.seed),
            instants,
        }
    }

    fn all(&mut self) -> Result<(), InvariantViolation> {
        self.arm_power_cut();
        self.faults
            .set_conditions(self.plan.shape.conditions, &mut self.sim, &self.world);
        self.set_up()?;
        self.invite_partner()?;
        self.check_liveness_under_slow_conditions()?;
        self.wait_for_release()?;
        self.migrate_before_faults()?;
        self.world.trace_event("driver", "the chaos begins");
        self.chaos(self.plan)?;
        self.world.trace_event("driver", "the healing begins");
        self.heal()?;
        self.give_up_lost_servers()?;
        self.check_archive()?;
        self.check_migrations()?;
        self.run_long_outage()?;
        self.check_findings_clear()?;
        self.check_authority_withdrawal()?;
        self.check_suspension()?;
        self.check_deletion_and_ban()?;
        self.check_eviction()?;
        self.check_partner_follows()?;
        self.check_key_service_outage()?;
        self.audit()?;
        self.situations.count_approved_actions(&self.world.lock());
        let at = self.sim.elapsed();
        self.invariants
            .at_end(at, &self.plan.shape, &self.views, &self.world.lock())
    }

    fn outcome(self, violation: Option<InvariantViolation>) -> RunOutcome {
        let inner = self.world.lock();
        RunOutcome {
            seed: self.plan.shape.seed,
            violation,
            digest: inner.trace.digest(),
            trace: inner.trace.lines().to_vec(),
            coverage: self.faults.coverage().clone(),
            situations: self.situations.counts().clone(),
            elapsed: self.sim.elapsed(),
            svids: inner.oracle.record_svid.len(),
            leaves: inner
                .oracle
                .leaves
                .values()
                .map(Vec::len)
                .max()
                .unwrap_or(0),
            issued: issued(&inner.oracle),
            effects: self.effects.clone(),
        }
    }

    /// One step, with everything that is checked after each.
    fn step(&mut self) -> Result<(), InvariantViolation> {
        let stepped = self.sim.step();
        let at = self.sim.elapsed();
        self.world.time.advance_to(at);
        self.instants.advance_to(at);
        self.world.log_polls();
        if let Err(error) = stepped {
            return Err(InvariantViolation::new(
                "no process fails",
                at,
                error.to_string(),
            ));
        }
        let panic = crate::panics::take_last_panic();
        // The store's library may panic on rotten bytes; the product turns that into an error.
        let excused = |panic: &String| self.faults.has_rotting_disk() && panic.contains("/redb-");
        if let Some(panic) = panic.filter(|panic| !excused(panic)) {
            return Err(InvariantViolation::new("nothing panics", at, panic));
        }
        let mut without_power = self.faults.cut_power(at, &mut self.sim, &self.world);
        without_power.extend(self.lose_power(at));
        let has_power = |(name, _): &(String, String)| !without_power.contains(name);
        self.world.lock().ended.retain(has_power);
        self.restart_ended(at)?;
        self.note_attested(at);
        let changed = self.views.refresh(&self.world);
        for (who, what) in changed {
            self.world.trace_event(&who, &what);
        }
        for (name, view) in self.views.changed() {
            if self.node_ids.get(name) != Some(&view.node_id) {
                self.node_ids.insert(name.clone(), view.node_id);
            }
        }
        self.note_post_quantum_roots();
        self.sample_ground_truth(at);
        self.invariants
            .after_step(at, &self.plan.shape, &self.views, &self.world.lock())?;
        // Only now, because the invariants must see an object intact at its release.
        self.damage_archive();
        Ok(())
    }

    fn sample_ground_truth(&self, at: Duration) {
        let mut world = self.world.lock();
        if !self.is_set_up
            || self.invariants.is_service_suspended
            || at < world.truth.sampled_at + SAMPLE_INTERVAL
        {
            return;
        }
        let members: Vec<&String> = self
            .node_ids
            .keys()
            .filter(|name| !self.has_left(name))
            .collect();
        let mut truth = std::mem::take(&mut world.truth);
        truth.sample(at, &members, &self.faults, &self.views, &world);
        world.truth = truth;
    }

    /// Takes note of agents that were let in.
    fn note_attested(&self, at: Duration) {
        let inner = &mut *self.world.lock();
        for (name, state) in &inner.agents {
            if state.borrow().position.is_some() {
                inner
                    .oracle
                    .record_attestation_end(at, name, AttestationOutcome::Admitted);
            }
        }
    }

    /// Restarts exited processes, acting as a supervisor and as an operator who reads the exit
    /// reason.
    fn restart_ended(&mut self, at: Duration) -> Result<(), InvariantViolation> {
        let ended = std::mem::take(&mut self.world.lock().ended);
        for (name, reason) in ended {
            let seen = deterministic_reason(&reason, self.faults.has_lost_disk(&name));
            self.world.trace_event(&name, &seen);
            // An agent may have lost its key with its disk.
            if let Some(refused) = refused_token(&reason)
                && !self.faults.may_end_by_itself(&name)
            {
                self.world
                    .lock()
                    .oracle
                    .record_attestation_end(at, &name, refused);
            }
            let is_banned = self.world.lock().banned.contains(&name);
            // A joining server retries if no server was reachable.
            let is_new = spare_names(&self.plan.shape).contains(&name)
                || name.starts_with("server-")
                    && !(self.is_set_up && self.node_ids.contains_key(&name));
            let is_joining = is_new && reason.starts_with("did not start");
            let is_lost =
                self.faults.has_lost_disk(&name) && self.endings(&name) > CORRUPT_DISK_RESTARTS_MAX;
            let is_over = is_banned || name.starts_with(RACER_PREFIX);
            // No disk excuses another state than the others'.
            let differs = reason.contains("MM-1012") && !self.faults.has_lost_disk(&name);
            let was_removed = self.dismissed.contains(&name) && reason.contains("MM-1014");
            if is_lost || was_removed || (is_over && reason.contains("cannot continue")) {
                self.gone.insert(name);
            } else if (self.faults.may_end_by_itself(&name) && !differs) || is_joining {
                self.ended.insert(name, at + RESTART_DELAY);
            } else if self.invariants.is_service_suspended && name.starts_with("agent-") {
                // The operator reads this, and it must show a way out.
                self.world.lock().agent_errors.insert(name, reason);
            } else {
                let seen = format!("{name} {reason}");
                return Err(InvariantViolation::new(
                    "no process ends by itself",
                    at,
                    seen,
                ));
            }
        }
        let due: Vec<String> = self
            .ended
            .iter()
            .filter(|(name, due)| **due <= at && !self.faults.is_down(name))
            .map(|(name, _)| name.clone())
            .collect();
        for name in due {
            self.ended.remove(&name);
            self.sim.bounce(name.as_str());
            // The pending orders of its operator are lost.
            if self.inviting.as_ref() == Some(&name) {
                self.invite_again();
            }
            if !self.is_set_up && name == FIRST_SERVER {
                self.order_initial_objects();
                self.order_first_entries();
            }
        }
        Ok(())
    }

    /// Counts an exit of the process, and returns the total.
    fn endings(&mut self, name: &str) -> u32 {
        let count = self.endings.entry(name.to_owned()).or_default();
        *count += 1;
        *count
    }

    /// Steps until it holds.
    fn until(
        &mut self,
        what: &'static str,
        limit: Duration,
        mut holds: impl FnMut(&mut Self) -> Result<(), String>,
    ) -> Result<(), InvariantViolation> {
        let deadline = self.sim.elapsed() + limit;
        loop {
            self.step()?;
            match holds(self) {
                Ok(()) => return Ok(()),
                Err(missing) if self.sim.elapsed() >= deadline => {
                    return Err(InvariantViolation::new(what, self.sim.elapsed(), missing));
                }
                Err(_) => {}
            }
        }
    }

    fn violation(&self, property: &'static str, seen: String) -> InvariantViolation {
        InvariantViolation::new(property, self.sim.elapsed(), seen)
    }

    fn run_for(&mut self, duration: Duration) -> Result<(), InvariantViolation> {
        let end = self.sim.elapsed() + duration;
        while self.sim.elapsed() < end {
            self.step()?;
        }
        Ok(())
    }

    fn order(&self, at: &str, order: OperatorOrder) {
        let mut inner = self.world.lock();
        inner
            .orders
            .entry(at.to_owned())
            .or_default()
            .push_back(order);
    }

    fn set_up(&mut self) -> Result<(), InvariantViolation> {
        self.order_initial_objects();
        let agents = agent_names(&self.plan.shape);
        self.until("agents get tokens", SETUP_LIMIT, |this| {
            let inner = this.world.lock();
            let without = agents
                .iter()
                .find(|name| !inner.agent_ids.contains_key(*name));
            without.map_or(Ok(()), |name| Err(format!("{name} has none")))
        })?;
        self.order_first_entries();
        self.until("everything is set up", SETUP_LIMIT, Self::is_healthy)?;
        self.govern()?;
        self.give_secrets()?;
        self.is_set_up = true;
        Ok(())
    }

    /// Has roles, and keys for who gets them; in runs with people.
    fn govern(&mut self) -> Result<(), InvariantViolation> {
        let people: Vec<String> = people(&self.plan.shape).collect();
        if people.is_empty() {
            return Ok(());
        }
        let ruling = RoleChange::Enable {
            people: people.clone(),
        };
        self.order(FIRST_SERVER, OperatorOrder::Rule(ruling));
        self.until("people have keys", SETUP_LIMIT, |this| {
            let inner = this.world.lock();
            let mut people = people.iter();
            let without = people.find(|name| !inner.api_keys.contains_key(*name));
            without.map_or(Ok(()), |name| Err(format!("{name} has none")))
        })
    }

    /// Gives each workload a secret; in runs with secrets.
    fn give_secrets(&mut self) -> Result<(), InvariantViolation> {
        if !self.plan.shape.secrets {
            return Ok(());
        }
        for (machine, user) in self.users() {
            let key = format!("{machine}/{user}");
            self.order(FIRST_SERVER, OperatorOrder::GiveSecret { key });
        }
        self.until("workloads have secrets", SETUP_LIMIT, |this| {
            let inner = this.world.lock();
            let has_secret = |(machine, user): &(String, u32)| {
                let name = secret_name(&format!("{machine}/{user}"));
                inner.oracle.secrets.iter().any(|one| one.name == name)
            };
            let without = this.users().into_iter().find(|one| !has_secret(one));
            without.map_or(Ok(()), |(machine, user)| {
                Err(format!("user {user} of {machine} has none"))
            })
        })
    }

    /// Agents' machines and their users.
    fn users(&self) -> Vec<(String, u32)> {
        let shape = &self.plan.shape;
        let machines = agent_names(shape).into_iter();
        machines
            .flat_map(|name| (0..shape.workloads).map(move |user| (name.clone(), user)))
            .collect()
    }

    fn chaos(&mut self, plan: &SimulationPlan) -> Result<(), InvariantViolation> {
        let began = self.sim.elapsed();
        self.situations.begin(&self.views);
        let mut faults = plan.faults.iter().peekable();
        let mut planned_actions = plan.operator_actions.iter().peekable();
        while self.sim.elapsed() < began + self.plan.shape.chaos {
            self.step()?;
            self.situations.update(&self.views);
            let since = self.sim.elapsed().saturating_sub(began);
            while let Some(planned) = faults.next_if(|planned| planned.at <= since) {
                let until = self.sim.elapsed() + planned.duration;
                self.faults.begin(
                    &planned.fault,
                    until,
                    &mut self.sim,
                    &self.world,
                    &self.views,
                );
            }
            while let Some((_, server, operator_action)) =
                planned_actions.next_if(|operator_action| operator_action.0 <= since)
            {
                self.operator_action(*server, operator_action);
            }
            let now = self.sim.elapsed();
            self.faults.end_due(now, &mut self.sim, &self.world);
        }
        self.situations.end(began, &self.world.lock());
        Ok(())
    }

    fn operator_action(&mut self, server: u32, action: &OperatorAction) {
        let at = format!("server-{server}");
        let order = match action {
            OperatorAction::CreateEntry { agent, user } => {
                let key = format!("extra/{:04}", self.entries_made);
                self.entries_made += 1;
                let path = format!("/{key}");
                Some(self.one_more_entry(*agent, *user, key, path))
            }
            OperatorAction::UpdateEntry { ttl_seconds } => {
                self.youngest_extra().map(|key| OperatorOrder::UpdateEntry {
                    key,
                    ttl_seconds: *ttl_seconds,
                })
            }
            OperatorAction::DeleteEntry => self
                .oldest_extra()
                .map(|key| OperatorOrder::DeleteEntry { key }),
            OperatorAction::ReadEntry => self
                .youngest_extra()
                .map(|key| OperatorOrder::ReadEntry { key }),
            OperatorAction::ReadAgent { agent } => {
                let inner = self.world.lock();
                let agent = inner.agent_ids[&format!("agent-{agent}")].clone();
                Some(OperatorOrder::ReadAgent { agent })
            }
            OperatorAction::ReadAuthorities => Some(OperatorOrder::ReadAuthorities),
            OperatorAction::Ban { agent } => {
                let name = format!("agent-{agent}");
                let mut inner = self.world.lock();
                inner.banned.insert(name.clone());
                let agent = inner.agent_ids[&name].clone();
                Some(OperatorOrder::Ban { agent })
            }
            OperatorAction::DeleteFederation => Some(OperatorOrder::DeleteFederation),
            OperatorAction::Migrate(mode) => Some(OperatorOrder::Migrate(*mode)),
            OperatorAction::Rotate => Some(OperatorOrder::Rotate),
            OperatorAction::Taint { old: false } => {
                self.signing_authority().map(OperatorOrder::Taint)
            }
            OperatorAction::Taint { old: true } => {
                self.oldest_replaced_authority().map(OperatorOrder::Taint)
            }
            OperatorAction::Revoke => self.oldest_tainted_authority().map(OperatorOrder::Revoke),
            OperatorAction::Race => Some(OperatorOrder::RacersToken(racer_names(&self.plan.shape))),
            OperatorAction::CreateKeyed {
                request,
                agent,
                user,
            } => {
                let key = format!("{KEYED_ENTRY_PREFIX}{request}");
                let path = format!("/extra/keyed-{request}");
                Some(self.one_more_entry(*agent, *user, key, path))
            }
            OperatorAction::Rule(ruling) => Some(OperatorOrder::Rule(ruling.clone())),
            OperatorAction::Try { who, trial } => {
                let trial = trial.clone();
                self.order(who, OperatorOrder::Try { server: at, trial });
                return;
            }
            OperatorAction::Shrink { server } => self.removal_order(&format!("server-{server}")),
            OperatorAction::Grow => {
                self.grown = true;
                let spare = spare_names(&self.plan.shape).into_iter().next();
                spare.map(OperatorOrder::ServerToken)
            }
        };
        if let Some(order) = order {
            self.order(&at, order);
        }
    }

    /// The youngest of the entries that deeds made.
    fn youngest_extra(&self) -> Option<String> {
        let inner = self.world.lock();
        let mut keys = inner.oracle.entries();
        keys.rfind(|key| key.starts_with("extra/")).cloned()
    }

    /// The oldest extra entry whose deletion has not been requested.
    fn oldest_extra(&self) -> Option<String> {
        let inner = self.world.lock();
        let mut extra = inner
            .oracle
            .entries()
            .filter(|key| key.starts_with("extra/"));
        let deleted = |key: &&String| {
            let mut asked = inner.oracle.record_order.iter();
            asked.any(|one| matches!(&one.order, OperatorOrder::DeleteEntry { key: gone } if gone == *key))
        };
        extra.find(|key| !deleted(key)).cloned()
    }

    /// One more identity for a user of an agent's machine.
    fn one_more_entry(&self, agent: u32, user: u32, key: String, path: String) -> OperatorOrder {
        OperatorOrder::CreateEntry {
            key,
            parent: self.world.lock().agent_ids[&format!("agent-{agent}")].clone(),
            path,
            uid: agent::UID_BASE + user,
        }
    }

    fn heal(&mut self) -> Result<(), InvariantViolation> {
        self.end_power_cuts()?;
        self.faults.end_all(&mut self.sim, &self.world);
        self.faults.set_conditions(None, &mut self.sim, &self.world);
        self.situations
            .add(LONG_ABSENCE, self.faults.long_absences());
        // Drop the orders that no operator has picked up.
        for orders in self.world.lock().orders.values_mut() {
            orders.clear();
        }
        if self.grown {
            self.invite_again();
        }
        self.until("everything heals", self.plan.shape.healing, Self::heals)?;
        self.wait_for_key_services()?;
        self.run_for(FAULT_SETTLE_TIME)?;
        self.until(
            "everything stays healed",
            self.plan.shape.healing,
            Self::heals,
        )?;
        self.faults.clear();
        self.check_workloads_match_entries()
    }

    /// Updates agents that pin an earlier trust-domain key, as the command that replaced the key
    /// instructs. An agent that was partitioned meanwhile cannot authenticate the cluster
    /// otherwise.
    fn renew_pins(&mut self) {
        let outdated: Vec<(String, Vec<u8>)> = {
            let mut inner = self.world.lock();
            let servers = inner.servers.values();
            let newest = servers.max_by_key(|server| server.read(State::last_command_time));
            let found = newest.map(|server| {
                server.read(|state| {
                    let agents = state.agents_with_outdated_pin();
                    let ids: Vec<String> = agents.map(|node| node.agent_id.clone()).collect();
                    let key = state.trust_domain_key();
                    (key.map(|key| key.spki_sha256.clone()), ids)
                })
            });
            let Some((Some(pin), ids)) = found else {
                return;
            };
            inner.oracle.pin = pin.clone().try_into().ok();
            let machines = ids.iter().filter_map(|id| inner.machine_of(id));
            let machines = machines.map(|name| (name.to_owned(), pin.clone()));
            machines
                .filter(|one| !self.repinned.contains(one))
                .collect()
        };
        for (name, pin) in outdated {
            self.repinned.insert((name.clone(), pin));
            // A process that has exited reads the configuration at its next start.
            if !self.ended.contains_key(&name) && !self.gone.contains(&name) {
                faults::stop(&name, false, &mut self.sim, &self.world);
                self.sim.bounce(name.as_str());
            }
        }
    }

    /// A token that was asked for may have got lost with the server that was asked.
    fn invite_again(&mut self) {
        let spares = spare_names(&self.plan.shape).into_iter();
        let uninvited: Vec<String> = spares
            .filter(|name| {
                let inner = self.world.lock();
                let invitation = OperatorOrder::ServerToken(name.clone());
                let is_ordered = inner.orders.values().any(|all| all.contains(&invitation));
                !inner.server_tokens.contains_key(name) && !is_ordered
            })
            .collect();
        let mut running = server_names(&self.plan.shape).into_iter().rev();
        // Not one that is about to be given up, or to leave.
        let host = running.find(|name| {
            !self.is_gone(name)
                && !self.faults.has_lost_disk(name)
                && !self.dismissed.contains(name)
        });
        for (name, host) in uninvited.into_iter().zip(host) {
            self.order(&host, OperatorOrder::ServerToken(name));
            self.inviting = Some(host);
        }
    }

    /// Performs the operator's remaining recovery steps, and checks that the cluster is healthy.
    fn heals(&mut self) -> Result<(), String> {
        self.renew_pins();
        self.renew_server_tokens();
        self.is_healthy()
    }

    /// One leader, equal states, and a valid SVID in every workload's hands.
    fn is_healthy(&mut self) -> Result<(), String> {
        let (members, running) = self.members();
        self.views.check_agreement(&running, members)?;
        let is_late = |name: &&String| {
            ROTATED_KINDS.into_iter().any(|kind| {
                !self.life.may_rotation_wait(&self.plan.shape, kind)
                    && self.views.signs_with_exposed_key(name, kind)
            })
        };
        if let Some(name) = running.iter().find(is_late) {
            return Err(format!(
                "on {name} an authority signs that a removed server knows"
            ));
        }
        let inner = self.world.lock();
        let mut servers = inner.servers.keys();
        if let Some(name) = servers.find(|name| self.has_left(name) && !self.may_run_on(name)) {
            return Err(format!("{name} was removed and runs on"));
        }
        drop(inner);
        self.have_valid_svids()
    }

    fn have_valid_svids(&self) -> Result<(), String> {
        let inner = self.world.lock();
        for (name, user) in self.users() {
            if inner.banned.contains(&name) {
                continue;
            }
            let held = inner
                .oracle
                .held
                .get(&(name.clone(), agent::UID_BASE + user));
            let now = mintmark_identity::clock::Clock::now(inner.machines[&name].clock());
            let fresh = held.is_some_and(|held| {
                !held.is_empty()
                    && held.iter().all(|one| {
                        let verified = one.verified.as_ref();
                        verified.is_ok_and(|svid| svid.validity.not_after > now)
                    })
            });
            if !fresh {
                return Err(format!("user {user} of {name} holds no valid SVID"));
            }
        }
        Ok(())
    }

    /// How many voters there are to be, and the names of the servers that are not given up.
    fn members(&self) -> (usize, Vec<String>) {
        let shape = &self.plan.shape;
        let mut members = server_names(shape);
        if self.grown {
            members.extend(spare_names(shape));
        }
        members.retain(|name| !self.has_left(name));
        let running = members.iter().filter(|name| !self.is_gone(name));
        let voters = members
            .iter()
            .filter(|name| !self.world.lock().non_voters.contains(*name));
        (voters.count(), running.cloned().collect())
    }

    /// Whether it was given up. A machine whose power came back after that may run again.
    fn is_gone(&self, name: &str) -> bool {
        self.gone.contains(name) && !self.world.lock().servers.contains_key(name)
    }

    /// An auditor reads the whole log from every server.
    fn audit(&mut self) -> Result<(), InvariantViolation> {
        let (_, servers) = self.members();
        self.world.lock().oracle.audited_at = self.sim.elapsed();
        for name in &servers {
            self.order(name, OperatorOrder::ReadLog);
        }
        self.until(
            "the log can be read from every server",
            SETUP_LIMIT,
            |this| {
                let inner = this.world.lock();
                let without = servers
                    .iter()
                    .find(|name| !inner.oracle.leaves.contains_key(*name));
                without.map_or(Ok(()), |name| Err(format!("{name} does not give it")))
            },
        )?;
        // A sink that met a full disk tries again after a while.
        let mut next_look = Duration::ZERO;
        let mut last = Ok(());
        self.until("every sink catches up", SETUP_LIMIT, |this| {
            if this.sim.elapsed() >= next_look {
                next_look = this.sim.elapsed() + Duration::from_millis(500);
                last = this.sinks_have_all();
            }
            last.clone()
        })
    }

    fn sinks_have_all(&self) -> Result<(), String> {
        let inner = self.world.lock();
        for (name, leaves) in &inner.oracle.leaves {
            let copied = copied_leaf_count(&inner.machines[name].disk(), u64::MAX)?;
            if copied < leaves.len() as u64 {
                return Err(format!("{name} has copied {copied} of {}", leaves.len()));
            }
        }
        Ok(())
    }
}

/// Extracts the join token error from an agent's exit reason.
fn refused_token(reason: &str) -> Option<AttestationOutcome> {
    let codes = [
        ("MM-1208", AttestationOutcome::TokenUsed),
        ("MM-1209", AttestationOutcome::TokenUnknown),
    ];
    let mut codes = codes.into_iter();
    codes
        .find(|(code, _)| reason.contains(code))
        .map(|(_, why)| why)
}

/// Strips cryptographic randomness from an exit reason. After bit rot only the error code is
/// deterministic, because the effect of a flipped bit depends on the random bytes around it.
fn deterministic_reason(reason: &str, is_rotten: bool) -> String {
    let length = match reason.find("MM-") {
        Some(code) if is_rotten => code + "MM-0000".len(),
        _ => 80,
    };
    reason.chars().take(length).collect()
}

/// Returns the current leader, if any, for faults that target it.
pub fn leader(views: &ServerViews) -> Option<String> {
    let leaders = views.servers().iter().filter(|(_, view)| is_leader(view));
    leaders
        .max_by_key(|(_, view)| view.status.term)
        .map(|(name, _)| name.clone())
}
