//! The active faults, and their effects on links, clocks, disks and processes.
//!
//! A link's state is derived from all active faults, so ending one fault does not end another.
//! Every fault that had an effect is counted.
//!
//! `plan` schedules the faults.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;
use std::path::PathBuf;
use std::time::Duration;

use rand::rngs::SmallRng;
use rand::seq::SliceRandom;

use super::agent::RACER_PREFIX;
use super::archive::{ARCHIVE_DIRECTORY, ArchiveFault};
use super::conditions::SlowConditions;
use super::disk::{DiskFaults, DiskOperation, Latency};
use super::key_services::KEY_SERVICE_MACHINES;
use super::local_faults::LocalFaults;
use super::plan::{FaultTarget, PlannedFaultKind, RunParameters};
use super::run::leader;
use super::world::SharedWorld;
use crate::server_views::ServerViews;

/// Power that went in the middle of a write is not back sooner.
const SHORTEST_OUTAGE: Duration = Duration::from_millis(100);

/// Machines that a fault hits, when it began.
#[derive(Debug, Clone)]
struct Active {
    fault: PlannedFaultKind,
    hits: BTreeSet<String>,
    /// The leader at that time.
    leader: Option<String>,
    began: Duration,
    until: Duration,
    /// The fault count of the affected disks when this fault started.
    suffered: u64,
}

/// All faults of a run.
#[derive(Debug)]
pub struct ActiveFaults {
    servers: Vec<String>,
    /// Servers that may join later.
    spares: Vec<String>,
    machines: Vec<String>,
    latency_max_ms: u64,
    conditions: Option<SlowConditions>,
    svid_ttl: Duration,
    draws: SmallRng,
    active: Vec<Active>,
    /// Directed links that let nothing through now.
    cut: BTreeSet<(String, String)>,
    /// Machines whose process does not run because of a fault.
    down: BTreeSet<String>,
    /// Machines whose disk was full or failed, and so whose process may have ended.
    was_hurt: BTreeSet<String>,
    /// Machines whose disk rots, and so whose server may never start again.
    rotten: BTreeSet<String>,
    coverage: BTreeMap<&'static str, u64>,
    /// How often agents were away for longer than an SVID lives.
    away: u64,
}

impl ActiveFaults {
    /// None are active.
    pub fn new(shape: &RunParameters, draws: SmallRng) -> Self {
        let servers: Vec<String> = (1..=shape.servers).map(|n| format!("server-{n}")).collect();
        let spares = shape.servers + 1..=shape.servers + shape.spares;
        let spares: Vec<String> = spares.map(|n| format!("server-{n}")).collect();
        let agents = (1..=shape.agents).map(|n| format!("agent-{n}"));
        let racers = (1..=shape.racers).map(|n| format!("{RACER_PREFIX}{n}"));
        let machines = servers.iter().chain(&spares).cloned();
        Self {
            machines: machines.chain(agents).chain(racers).collect(),
            servers,
            spares,
            latency_max_ms: shape.latency_max_ms,
            conditions: None,
            svid_ttl: Duration::from_secs(shape.svid_ttl_seconds),
            draws,
            active: Vec::new(),
            cut: BTreeSet::new(),
            down: BTreeSet::new(),
            was_hurt: BTreeSet::new(),
            rotten: BTreeSet::new(),
            coverage: BTreeMap::new(),
            away: 0,
        }
    }

    /// How often each fault became active.
    pub fn coverage(&self) -> &BTreeMap<&'static str, u64> {
        &self.coverage
    }

    /// How often agents were cut off, or down, for longer than an SVID lives.
    pub fn long_absences(&self) -> u64 {
        self.away
    }

    /// Whether a fault keeps this machine's process from running.
    pub fn is_down(&self, name: &str) -> bool {
        self.down.contains(name)
    }

    pub fn is_empty(&self) -> bool {
        self.active.is_empty()
    }

    pub fn has_slow_conditions(&self) -> bool {
        self.conditions.is_some()
    }

    /// Returns true if no fault affects either machine or the link between them.
    pub fn can_talk(&self, one: &str, other: &str) -> bool {
        !self
            .active
            .iter()
            .any(|active| active.impairs(one, other) || active.impairs(other, one))
    }

    /// Returns true if packets between a node and a server may vanish without an error.
    pub fn drops_packets(&self, node: &str, server: &str) -> bool {
        self.active.iter().any(|active| {
            matches!(active.fault, PlannedFaultKind::Loss { .. })
                || active.cuts(node, server)
                || active.cuts(server, node)
        })
    }

    /// Whether the process is allowed to exit.
    pub fn may_end_by_itself(&self, name: &str) -> bool {
        self.was_hurt.contains(name) || self.rotten.contains(name)
    }

    /// No process has anything left of them to end for, but those whose disk rots.
    pub fn clear(&mut self) {
        self.was_hurt.clear();
    }

    /// Whether any disk rots.
    pub fn has_rotting_disk(&self) -> bool {
        !self.rotten.is_empty()
    }

    /// Whether a server may be lost for good.
    pub fn has_lost_disk(&self, name: &str) -> bool {
        self.rotten.contains(name)
    }

    fn hits(
        &mut self,
        fault_target: &FaultTarget,
        world: &SharedWorld,
        views: &ServerViews,
    ) -> BTreeSet<String> {
        match fault_target {
            FaultTarget::Server(n) => BTreeSet::from([format!("server-{n}")]),
            FaultTarget::Agent(n) => BTreeSet::from([format!("agent-{n}")]),
            FaultTarget::Racer(n) => BTreeSet::from([format!("{RACER_PREFIX}{n}")]),
            FaultTarget::KeyServices(names) => names.iter().map(|&name| name.to_owned()).collect(),
            FaultTarget::Leader => leader(views).into_iter().collect(),
            FaultTarget::AllServers => {
                let inner = world.lock();
                let invited = self.spares.iter();
                let invited = invited.filter(|name| inner.server_tokens.contains_key(*name));
                self.servers.iter().chain(invited).cloned().collect()
            }
            FaultTarget::Minority => {
                let mut servers = self.servers.clone();
                servers.shuffle(&mut self.draws);
                servers.truncate(self.servers.len().saturating_sub(1) / 2);
                servers.into_iter().collect()
            }
        }
    }

    /// Starts a fault.
    pub fn begin(
        &mut self,
        fault: &PlannedFaultKind,
        until: Duration,
        sim: &mut turmoil::Sim<'static>,
        world: &SharedWorld,
        views: &ServerViews,
    ) {
        let hits = match fault {
            PlannedFaultKind::Crash(who)
            | PlannedFaultKind::Restart(who)
            | PlannedFaultKind::Isolate(who)
            | PlannedFaultKind::Mute(who)
            | PlannedFaultKind::CutFromPeers(who)
            | PlannedFaultKind::CutFromLeader(who)
            | PlannedFaultKind::CannotDialLeader(who)
            | PlannedFaultKind::Attestor { who, .. }
            | PlannedFaultKind::ReachesOnly { who, .. }
            | PlannedFaultKind::Deafen(who)
            | PlannedFaultKind::DiskFull(who)
            | PlannedFaultKind::SlowDisk { who, .. }
            | PlannedFaultKind::DiskErrors { who, .. }
            | PlannedFaultKind::Rot(who)
            | PlannedFaultKind::CrashInWrite { who, .. }
            | PlannedFaultKind::KeyService { who, .. }
            | PlannedFaultKind::Skew { who, .. } => {
                let hits = self.hits(who, world, views);
                if hits.is_empty() {
                    return;
                }
                hits
            }
            PlannedFaultKind::Bridge
            | PlannedFaultKind::Archive(_)
            | PlannedFaultKind::Loss { .. }
            | PlannedFaultKind::Delay { .. } => BTreeSet::new(),
        };
        world.trace_event("driver", &format!("{fault:?} hits {hits:?}"));
        let suffered = suffered(fault, &hits, world);
        let mut acts = true;
        match fault {
            PlannedFaultKind::Crash(_) | PlannedFaultKind::Restart(_) => {
                let power = matches!(fault, PlannedFaultKind::Crash(_));
                acts = false;
                for name in &hits {
                    acts |= self.stop_machine(name, power, sim, world);
                }
            }
            PlannedFaultKind::Skew { millis, .. } => {
                for name in &hits {
                    world.machine(name).clock().set_skew(*millis);
                }
            }
            // Counted when it comes to it.
            PlannedFaultKind::CrashInWrite { effects, .. } => {
                acts = false;
                for name in &hits {
                    let disk = world.machine(name).disk();
                    disk.cut_power_at_effect(disk.effects().total() + effects);
                }
            }
            // Counted when it ends, if the disk or the service had anything to do meanwhile.
            PlannedFaultKind::DiskFull(_)
            | PlannedFaultKind::KeyService { .. }
            | PlannedFaultKind::Archive(_)
            | PlannedFaultKind::DiskErrors { .. }
            | PlannedFaultKind::SlowDisk { .. } => acts = false,
            PlannedFaultKind::Rot(_) => {
                acts = false;
                for name in &hits {
                    acts |= self.flip_a_bit(name, world);
                }
            }
            _ => {}
        }
        if acts {
            self.count(fault);
        }
        self.active.push(Active {
            fault: fault.clone(),
            hits,
            leader: leader(views),
            began: sim.elapsed(),
            until,
            suffered,
        });
        self.apply(sim, world);
    }

    /// A bit of one of this machine's stores flips, if it has any: not of the copy of the log, which nothing checks again.
    fn flip_a_bit(&mut self, name: &str, world: &SharedWorld) -> bool {
        let disk = world.machine(name).disk();
        let files = disk.files().into_iter().map(|(path, _)| path);
        let stores: Vec<PathBuf> = files.filter(|path| path.starts_with("/data")).collect();
        let file = stores.choose(&mut self.draws);
        let flipped = file.filter(|file| disk.flip_random_bit(Some(file)).is_some());
        world.trace_event(name, &format!("a bit flips in {flipped:?}"));
        self.rotten.insert(name.to_owned());
        flipped.is_some()
    }

    fn count(&mut self, fault: &PlannedFaultKind) {
        *self.coverage.entry(fault.kind()).or_default() += 1;
    }

    /// Starts or ends the conditions that faults add to.
    pub fn set_conditions(
        &mut self,
        conditions: Option<SlowConditions>,
        sim: &mut turmoil::Sim<'static>,
        world: &SharedWorld,
    ) {
        if std::mem::replace(&mut self.conditions, conditions) == conditions {
            return;
        }
        let lan = Duration::from_millis(1)..=Duration::from_millis(self.latency_max_ms);
        self.set_latency_between_servers(&lan, sim);
        self.set_links(sim);
        self.set_disks(world);
    }

    fn set_latency_between_servers(
        &self,
        latency: &RangeInclusive<Duration>,
        sim: &turmoil::Sim<'static>,
    ) {
        let servers = || self.servers.iter().chain(&self.spares);
        for one in servers() {
            for other in servers().filter(|other| *other > one) {
                sim.set_link_latency(one.as_str(), other.as_str(), *latency.start());
                sim.set_link_max_message_latency(one.as_str(), other.as_str(), *latency.end());
            }
        }
    }

    /// Derives each disk's behaviour from all active faults.
    fn set_disks(&mut self, world: &SharedWorld) {
        for name in &self.machines {
            let (mut full, mut faults) = (false, DiskFaults::default());
            faults.latency = self
                .conditions
                .filter(|_| is_server(name))
                .map(|conditions| Latency {
                    min: Duration::ZERO,
                    max: conditions.disk_stall_max,
                });
            for active in self
                .active
                .iter()
                .filter(|active| active.hits.contains(name))
            {
                match &active.fault {
                    PlannedFaultKind::DiskFull(_) => full = true,
                    PlannedFaultKind::SlowDisk { max_ms, .. } => {
                        faults.latency = Some(Latency {
                            min: Duration::ZERO,
                            max: Duration::from_millis(*max_ms),
                        });
                    }
                    PlannedFaultKind::DiskErrors { per_10_000, .. } => {
                        let rate = f64::from(*per_10_000) / 10_000.0;
                        faults.errors = [DiskOperation::Write, DiskOperation::Sync]
                            .map(|operation| (operation, rate))
                            .into();
                    }
                    _ => {}
                }
            }
            let disk = world.machine(name).disk();
            if full || !faults.errors.is_empty() {
                self.was_hurt.insert(name.clone());
            }
            if faults.errors.is_empty() && self.archive_faults().contains(&ArchiveFault::Down) {
                faults.errors = [(DiskOperation::Read, 1.0), (DiskOperation::Write, 1.0)].into();
                faults.only = Some(ARCHIVE_DIRECTORY.into());
            }
            disk.set_capacity(full.then_some(0));
            disk.set_faults(faults);
        }
    }

    /// Stops a running machine. Returns true if a process had run on it.
    fn stop_machine(
        &mut self,
        name: &str,
        power: bool,
        sim: &mut turmoil::Sim<'static>,
        world: &SharedWorld,
    ) -> bool {
        let is_first = self.down.insert(name.to_owned());
        if is_first {
            stop(name, power, sim, world);
        }
        is_first && world.machine(name).start_count() > 0
    }

    /// Machines whose power went in the middle of a write, in the last step. From now on it is as if it had gone
    /// between two.
    pub fn cut_power(
        &mut self,
        now: Duration,
        sim: &mut turmoil::Sim<'static>,
        world: &SharedWorld,
    ) -> BTreeSet<String> {
        let mut without = BTreeSet::new();
        for mut active in std::mem::take(&mut self.active) {
            if let PlannedFaultKind::CrashInWrite { who, .. } = active.fault.clone()
                && suffered(&active.fault, &active.hits, world) > active.suffered
                && active.hits.is_disjoint(&self.down)
            {
                self.count(&active.fault);
                for name in &active.hits {
                    world.trace_event(name, "power goes in the middle of a write");
                    self.stop_machine(name, true, sim, world);
                }
                without.extend(active.hits.iter().cloned());
                active.fault = PlannedFaultKind::Crash(who);
                active.until = active.until.max(now + SHORTEST_OUTAGE);
            }
            self.active.push(active);
        }
        without
    }

    /// Ends the faults that have expired.
    pub fn end_due(&mut self, now: Duration, sim: &mut turmoil::Sim<'static>, world: &SharedWorld) {
        let (over, active) = std::mem::take(&mut self.active)
            .into_iter()
            .partition(|active| active.until <= now);
        self.active = active;
        let over: Vec<Active> = over;
        if !over.is_empty() {
            self.undo(&over, sim, world);
        }
    }

    /// Ends everything.
    pub fn end_all(&mut self, sim: &mut turmoil::Sim<'static>, world: &SharedWorld) {
        let over = std::mem::take(&mut self.active);
        self.undo(&over, sim, world);
    }

    fn undo(&mut self, over: &[Active], sim: &mut turmoil::Sim<'static>, world: &SharedWorld) {
        for ended in over {
            world.trace_event("driver", &format!("{:?} ends", ended.fault));
            if suffered(&ended.fault, &ended.hits, world) > ended.suffered {
                self.count(&ended.fault);
            }
            let lasted = sim.elapsed().saturating_sub(ended.began);
            if lasted > self.svid_ttl && ended.keeps_agents_away() {
                self.away += 1;
            }
            for name in &ended.hits {
                match &ended.fault {
                    PlannedFaultKind::Skew { .. } => world.machine(name).clock().set_skew(0),
                    PlannedFaultKind::CrashInWrite { .. } => {
                        world.machine(name).disk().clear_planned_faults()
                    }
                    PlannedFaultKind::Crash(_) | PlannedFaultKind::Restart(_)
                        if !self.stops(name) =>
                    {
                        self.down.remove(name);
                        sim.bounce(name.as_str());
                    }
                    _ => {}
                }
            }
        }
        self.apply(sim, world);
    }

    fn apply(&mut self, sim: &mut turmoil::Sim<'static>, world: &SharedWorld) {
        self.set_key_services(world);
        if let Some(bucket) = &world.lock().bucket {
            bucket.set_faults(self.archive_faults());
        }
        self.set_links(sim);
        self.set_disks(world);
        self.set_local_faults(world);
    }

    fn set_local_faults(&self, world: &SharedWorld) {
        for name in &self.machines {
            let mut local = LocalFaults::default();
            for active in self.active.iter().filter(|one| one.hits.contains(name)) {
                match active.fault {
                    PlannedFaultKind::ReachesOnly { .. } => local.rejected_hosts.extend(
                        self.machines
                            .iter()
                            .filter(|to| active.impairs(name, to))
                            .cloned(),
                    ),
                    PlannedFaultKind::Attestor { fault, .. } => local.attestor = Some(fault),
                    PlannedFaultKind::CannotDialLeader(_) => local
                        .rejected_hosts
                        .extend(active.leader.clone().filter(|leader| leader != name)),
                    _ => {}
                }
            }
            world.machine(name).local_faults().send_replace(local);
        }
    }

    fn archive_faults(&self) -> Vec<ArchiveFault> {
        let faults = self.active.iter().filter_map(|one| match one.fault {
            PlannedFaultKind::Archive(fault) => Some(fault),
            _ => None,
        });
        faults.collect()
    }

    fn set_key_services(&self, world: &SharedWorld) {
        let Some(services) = &world.lock().key_services else {
            return;
        };
        for name in KEY_SERVICE_MACHINES {
            let active = self.active.iter().filter(|one| one.hits.contains(name));
            let faults = active.filter_map(|one| match one.fault {
                PlannedFaultKind::KeyService { fault, .. } => Some(fault),
                _ => None,
            });
            services.set_faults(name, faults);
        }
    }

    /// Whether an active fault keeps it stopped.
    fn stops(&self, name: &str) -> bool {
        self.active.iter().any(|active| {
            matches!(
                active.fault,
                PlannedFaultKind::Crash(_) | PlannedFaultKind::Restart(_)
            ) && active.hits.contains(name)
        })
    }

    fn set_links(&mut self, sim: &mut turmoil::Sim<'static>) {
        let mut cut = BTreeSet::new();
        for from in &self.machines {
            for to in self.machines.iter().filter(|to| *to != from) {
                if self.active.iter().any(|active| active.cuts(from, to)) {
                    cut.insert((from.clone(), to.clone()));
                }
            }
        }
        for (from, to) in cut.difference(&self.cut) {
            sim.partition_oneway(from.as_str(), to.as_str());
        }
        for (from, to) in self.cut.difference(&cut) {
            sim.repair_oneway(from.as_str(), to.as_str());
        }
        self.cut = cut;
        let loss = self.active.iter().filter_map(|active| match active.fault {
            PlannedFaultKind::Loss { per_10_000 } => Some(per_10_000),
            _ => None,
        });
        sim.set_fail_rate(f64::from(loss.max().unwrap_or(0)) / 10_000.0);
        let delay = self.active.iter().filter_map(|active| match active.fault {
            PlannedFaultKind::Delay { max_ms } => Some(max_ms),
            _ => None,
        });
        let delay = delay.max().unwrap_or(self.latency_max_ms);
        let delay = Duration::from_millis(delay);
        sim.set_max_message_latency(delay);
        if let Some(SlowConditions { one_way, .. }) = self.conditions {
            self.set_latency_between_servers(&(one_way..=one_way + one_way.max(delay)), sim);
        }
    }
}

/// The power of a machine goes, or only its process is killed.
pub fn stop(name: &str, power: bool, sim: &mut turmoil::Sim<'static>, world: &SharedWorld) {
    // Before the host is dropped: a store writes when it is dropped, a dead machine does not.
    let disk = world.machine(name).disk();
    if power {
        disk.cut_power();
    } else {
        disk.kill_process();
    }
    sim.crash(name);
    let mut inner = world.lock();
    inner.servers.remove(name);
    inner.agents.remove(name);
    inner.oracle.record_machine_end(name);
}

/// Returns how often this fault took effect on disks, key services or the bucket, or 0 for other faults.
fn suffered(fault: &PlannedFaultKind, hits: &BTreeSet<String>, world: &SharedWorld) -> u64 {
    if let PlannedFaultKind::KeyService { .. } = fault
        && let Some(services) = &world.lock().key_services
    {
        return hits.iter().map(|name| services.requests_to(name)).sum();
    }
    if let PlannedFaultKind::Archive(fault) = fault
        && let Some(bucket) = &world.lock().bucket
    {
        return bucket.effects_of(*fault);
    }
    let disks = hits
        .iter()
        .map(|name| world.machine(name).disk().coverage());
    disks
        .map(|disk| match fault {
            PlannedFaultKind::DiskFull(_) => disk.full,
            PlannedFaultKind::DiskErrors { .. } => disk.errors,
            PlannedFaultKind::SlowDisk { .. } => disk.delays,
            PlannedFaultKind::CrashInWrite { .. } => disk.crashes_in_operation,
            _ => 0,
        })
        .sum()
}

fn is_server(machine: &str) -> bool {
    machine.starts_with("server-")
}

impl Active {
    /// Whether agents can reach no server, or do not run.
    fn keeps_agents_away(&self) -> bool {
        matches!(
            self.fault,
            PlannedFaultKind::Isolate(FaultTarget::Agent(_))
                | PlannedFaultKind::Crash(FaultTarget::Agent(_) | FaultTarget::AllServers)
        )
    }

    /// Returns true if this fault affects `from`, or its messages to `to`.
    fn impairs(&self, from: &str, to: &str) -> bool {
        match self.fault {
            PlannedFaultKind::Loss { .. } | PlannedFaultKind::Delay { .. } => true,
            // One server's clock can move the cluster's time, which pauses all servers.
            PlannedFaultKind::Skew { .. } => {
                self.hits.iter().any(|name| name == from || is_server(name))
            }
            PlannedFaultKind::Crash(_)
            | PlannedFaultKind::Restart(_)
            | PlannedFaultKind::DiskFull(_)
            | PlannedFaultKind::SlowDisk { .. }
            | PlannedFaultKind::DiskErrors { .. } => self.hits.contains(from),
            PlannedFaultKind::CannotDialLeader(_) => from != to && self.is_link_to_leader(from, to),
            PlannedFaultKind::ReachesOnly { server, .. } => {
                self.hits.contains(from) && to != format!("server-{server}")
            }
            _ => from != to && self.cuts(from, to),
        }
    }

    fn is_link_to_leader(&self, from: &str, to: &str) -> bool {
        self.hits.contains(from) && self.leader.as_deref() == Some(to)
    }

    fn cuts(&self, from: &str, to: &str) -> bool {
        let (hits_from, hits_to) = (self.hits.contains(from), self.hits.contains(to));
        match &self.fault {
            PlannedFaultKind::Isolate(_) => hits_from != hits_to,
            PlannedFaultKind::Mute(_) => hits_from && !hits_to,
            PlannedFaultKind::Deafen(_) => hits_to && !hits_from,
            PlannedFaultKind::CutFromPeers(_) => {
                (hits_from || hits_to) && is_server(from) && is_server(to)
            }
            PlannedFaultKind::CutFromLeader(_) => {
                self.is_link_to_leader(from, to) || self.is_link_to_leader(to, from)
            }
            PlannedFaultKind::Bridge => {
                let ends = [from, to];
                ends.contains(&"server-1") && ends.contains(&"server-3")
            }
            _ => false,
        }
    }
}
