//! Fleet-wide events on servers that have twice the CPU that their steady state needs.

use std::sync::LazyLock;

use mintmark_runtime::testing::sample_or_exhaustive;

use super::{
    cpu::{Cost, cost},
    fleet::{Fleet, Mode, Ms, Release},
    node::{Service, Svid},
};
use crate::connection::timing::{BUSY_SURVEY_DELAY, SURVEY_DELAY};

const UNLIMITED: Cost = 1_000_000;
/// The measurement continues for this long after an event, so that it includes the agents' moves to their best servers.
const AFTERMATH: Ms = BUSY_SURVEY_DELAY.as_millis() as Ms + 1_000;
const DURATION_MAX: Ms = 360_000;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum FleetEvent {
    Rotation,
    Restart,
    ServerLoss,
    Enrolment,
}

#[derive(Debug)]
struct Outcome {
    /// `None` if the fleet did not recover.
    duration: Option<Ms>,
    /// CPU time beyond the steady state.
    cpu: Ms,
    handshakes: usize,
    elections: usize,
    slowest_withdrawal: Ms,
    runnable_max: usize,
    service: Service,
}

fn running_fleet(agents: usize, release: Release) -> Fleet {
    let mut fleet = Fleet::new(3, false, 16);
    for server in &mut fleet.servers {
        server.cpu.release = release;
        server.cpu.quota = UNLIMITED;
    }
    for _ in 0..100 {
        fleet.add_agents(agents / 100, true);
        fleet.run(10);
    }
    fleet.run(SURVEY_DELAY.as_millis() as Ms + 1_000);
    fleet.start_load();
    fleet.run(1_000);
    fleet.reset_counts();
    fleet
}

fn fleet_size() -> usize {
    sample_or_exhaustive(900, 100_000)
}

fn steady_quota() -> Cost {
    let mut fleet = running_fleet(fleet_size(), Release::Current);
    fleet.run(30_000);
    fleet.servers.iter().map(|one| one.cpu.spent).sum::<Cost>() / 3 / 30_000
}

fn measure(event: FleetEvent, agents: usize, release: Release, quota: Cost) -> Outcome {
    let enrolled = if event == FleetEvent::Enrolment {
        0
    } else {
        agents
    };
    let mut fleet = running_fleet(enrolled, release);
    fleet
        .servers
        .iter_mut()
        .for_each(|one| one.cpu.quota = quota);
    match event {
        FleetEvent::Rotation => fleet.taint(),
        FleetEvent::Restart => {
            fleet.set_all(Mode::Stopped);
            fleet.run(3_000);
            fleet.set_all(Mode::Healthy);
        }
        FleetEvent::ServerLoss => fleet.set_mode(0, Mode::Stopped),
        FleetEvent::Enrolment => fleet.add_agents(agents, false),
    }
    let mut pending = Vec::from_iter(0..agents);
    let duration = (2_000..=DURATION_MAX).step_by(2_000).find(|_| {
        let agent = fleet.random(agents);
        fleet.withdraw(agent);
        fleet.run(2_000);
        pending.retain(|index| {
            let agent = &fleet.agents[*index];
            !(agent.svids.iter().all(Svid::is_good) && fleet.is_served(agent))
        });
        pending.is_empty()
    });
    // Routine calls would dominate the time of the test.
    fleet.is_winding_down = true;
    fleet.run(duration.map_or(0, |_| AFTERMATH));
    let servers = || fleet.servers.iter();
    let spent: Cost = servers().map(|one| one.cpu.spent_beyond_routine).sum();
    let outcome = Outcome {
        duration,
        cpu: (spent - fleet.service.routine_agent_renewals * cost::RECONNECTION) / 1_000,
        handshakes: servers().map(|one| one.handshakes).sum(),
        elections: fleet.cluster.elections,
        slowest_withdrawal: fleet.cluster.slowest_withdrawal,
        runnable_max: servers().map(|one| one.cpu.runnable_max).max().unwrap(),
        service: fleet.service,
    };
    println!("{event:?} of {agents} agents, {release:?} servers, quota {quota}: {outcome:?}");
    outcome
}

fn assert_gets_through(event: FleetEvent) -> Outcome {
    static STEADY_QUOTA: LazyLock<Cost> = LazyLock::new(steady_quota);
    let agents = fleet_size();
    let unlimited = measure(event, agents, Release::Current, UNLIMITED);
    let quota = 2 * *STEADY_QUOTA;
    let outcome = measure(event, agents, Release::Current, quota);
    assert!(outcome.duration.is_some());
    assert!(outcome.cpu <= 2 * unlimited.cpu);
    assert!(outcome.handshakes <= 2 * unlimited.handshakes);
    assert!(outcome.runnable_max <= agents);
    assert_eq!(outcome.service.expiries, 0);
    outcome
}

#[test]
fn a_rotation_disturbs_neither_consensus_nor_workloads() {
    let outcome = assert_gets_through(FleetEvent::Rotation);
    assert_eq!(outcome.elections, 0);
    assert!(outcome.service.failed_tokens * 100 < outcome.service.tokens);
    assert!(outcome.slowest_withdrawal < 5_000);
}

#[test]
fn a_fleet_gets_through_a_restart_of_all_servers() {
    assert_gets_through(FleetEvent::Restart);
}

#[test]
fn a_fleet_gets_through_the_loss_of_a_server() {
    assert_gets_through(FleetEvent::ServerLoss);
}

#[test]
fn a_whole_fleet_enrols_at_once() {
    assert_gets_through(FleetEvent::Enrolment);
}

/// Shows that the model can fail, and that the agents' policy alone is not enough.
#[test]
fn a_rotation_collapses_servers_that_ignore_their_quota() {
    let outcome = measure(FleetEvent::Rotation, 900, Release::Previous, 60);
    assert!(outcome.duration.is_none() && outcome.service.expiries > 0);
    assert!(outcome.elections > 0 && outcome.slowest_withdrawal > 5_000);
    assert!(outcome.service.failed_tokens * 100 > outcome.service.tokens);
}
