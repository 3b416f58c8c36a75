//! Fleet-wide events on servers that have twice the CPU that their steady state needs.

use super::{
    cpu::{Cost, cost},
    fleet::{Fleet, Mode, Ms, Release},
    node::{Service, Svid},
};

const UNLIMITED: Cost = 1_000_000;
/// The measurement continues for this long after an event, so that it includes the agents' moves to their best servers.
const AFTERMATH: Ms = 100_000;
const DURATION_MAX: Ms = 900_000;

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
    fleet.run(AFTERMATH);
    fleet.start_load();
    fleet.run(1_000);
    fleet.reset_counts();
    fleet
}

fn steady_quota(agents: usize, release: Release) -> Cost {
    let mut fleet = running_fleet(agents, release);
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
    let service = fleet.service;
    fleet.run(AFTERMATH);
    let servers = || fleet.servers.iter();
    let spent: Cost = servers().map(|one| one.cpu.spent_beyond_routine).sum();
    let outcome = Outcome {
        duration,
        cpu: (spent - fleet.service.routine_agent_renewals * cost::RECONNECTION) / 1_000,
        handshakes: servers().map(|one| one.handshakes).sum(),
        elections: fleet.cluster.elections,
        slowest_withdrawal: fleet.cluster.slowest_withdrawal,
        runnable_max: servers().map(|one| one.cpu.runnable_max).max().unwrap(),
        service: Service {
            expiries: fleet.service.expiries,
            ..service
        },
    };
    println!("{event:?} of {agents} agents, {release:?} servers, quota {quota}: {outcome:?}");
    outcome
}

#[test]
fn a_rotation_collapses_servers_with_six_percent_of_a_core_but_not_with_twelve() {
    let [ample, tight] =
        [120, 60].map(|quota| measure(FleetEvent::Rotation, 900, Release::Previous, quota));
    assert!(ample.duration.is_some() && ample.service.failed_tokens == 0);
    assert!(tight.duration.is_none() && tight.elections > 0 && tight.service.expiries > 0);
    assert!(tight.cpu > 2 * ample.cpu && tight.handshakes > 2 * ample.handshakes);
    assert!(tight.slowest_withdrawal > 5_000 && tight.runnable_max > ample.runnable_max);
}

#[test]
fn every_event_ends_on_unlimited_servers() {
    for release in [Release::Previous, Release::Current] {
        let quota = 2 * steady_quota(900, release);
        for event in [
            FleetEvent::Rotation,
            FleetEvent::Restart,
            FleetEvent::ServerLoss,
            FleetEvent::Enrolment,
        ] {
            assert!(measure(event, 900, release, UNLIMITED).duration.is_some());
            measure(event, 900, release, quota);
        }
    }
}
