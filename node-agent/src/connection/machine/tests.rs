//! The machine against modelled servers. `--nocapture` prints the figures of the large fleets.

use mintmark_proto::urgency::Urgency;
use mintmark_runtime::testing::sample_or_exhaustive;

use self::{
    cpu::cost,
    fleet::{Fleet, Mode, Ms, QUOTA},
};
use super::{Action, CallId, CallKind, Event, LinkId, Machine, ServerAddress, StreamHealth, Time};

mod capacity;
mod cluster;
mod continuity;
mod cpu;
mod fleet;
mod node;

const AGENTS: usize = 10_000;
const RECONNECTION_COST: Ms = cost::RECONNECTION / QUOTA;
const RECOVERY_MAX: Ms = 5_000;
const FAULTS: [Mode; 8] = [
    Mode::Stopped,
    Mode::Frozen,
    Mode::Partitioned,
    Mode::Stale,
    Mode::ShedsHandshakes,
    Mode::ResetsAfterHandshake,
    Mode::Overloaded,
    Mode::CannotIssue,
];

/// Starts the agents slowly enough that each gets its first choice.
fn connect(mut fleet: Fleet, agents: usize) -> Fleet {
    for _ in 0..agents {
        fleet.add_agents(1, true);
        fleet.run(2);
    }
    fleet.run(12_000);
    assert_eq!(fleet.time_until(Fleet::is_served), 0);
    fleet.reset_counts();
    fleet
}

fn most_attempts(fleet: &Fleet) -> usize {
    fleet
        .agents
        .iter()
        .map(|agent| agent.attempts)
        .max()
        .unwrap()
}

/// Asserts that recovery takes at most twice the `work` that `servers` cannot avoid, both in time and in CPU.
fn assert_recovers(fleet: &mut Fleet, case: &str, work: Ms, servers: usize) {
    fleet.reset_counts();
    let (took, least) = (fleet.time_until(Fleet::is_served), work / servers);
    let costs = fleet.servers.iter();
    let spent: Ms = costs.map(|one| one.cpu.spent / QUOTA).sum();
    let attempts = most_attempts(fleet);
    println!(
        "{case}: {took} ms of at least {least}, {spent} ms of CPU of at least {work}, at most {attempts} attempts"
    );
    assert!(took <= 2 * least && spent <= 2 * work, "{case}");
    assert!(attempts <= 6 + took * 3 / 2_000, "{case}");
}

#[test]
fn ten_thousand_agents_return_from_a_restart_of_all_servers_and_leave_a_partitioned_one() {
    let mut fleet = connect(Fleet::new(3, false, 1), AGENTS);
    fleet.set_all(Mode::Stopped);
    fleet.run(1_000);
    fleet.set_all(Mode::Healthy);
    assert_recovers(&mut fleet, "restart", AGENTS * RECONNECTION_COST, 3);
    let affected = fleet
        .agents
        .iter()
        .filter(|agent| agent.server() == Some(0))
        .count();
    fleet.set_mode(0, Mode::Partitioned);
    assert_recovers(&mut fleet, "partition", affected * RECONNECTION_COST, 2);
}

#[test]
fn ten_thousand_agents_return_through_a_load_balancer() {
    let mut fleet = connect(Fleet::new(3, true, 2), AGENTS);
    fleet.set_all(Mode::Stopped);
    fleet.run(1_000);
    fleet.set_all(Mode::Healthy);
    assert_recovers(&mut fleet, "load balancer", AGENTS * RECONNECTION_COST, 3);
}

#[test]
fn ten_thousand_distant_agents_enrol_at_once() {
    let mut fleet = Fleet::new(3, false, 3);
    fleet
        .servers
        .iter_mut()
        .for_each(|server| server.round_trip = 300);
    fleet.add_agents(AGENTS, false);
    assert_recovers(&mut fleet, "enrolment", AGENTS * 2 * RECONNECTION_COST, 3);
}

#[test]
fn failing_servers_get_few_connections() {
    let limits_per_minute = [
        (Mode::Frozen, 20),
        (Mode::ShedsHandshakes, 12),
        (Mode::ResetsAfterHandshake, 39),
        (Mode::Stale, 3),
        (Mode::Overloaded, 3),
    ];
    for (mode, limit) in limits_per_minute {
        let mut fleet = Fleet::new(3, false, 4);
        fleet.set_all(mode);
        fleet.add_agents(20, true);
        fleet.run(120_000);
        println!(
            "{mode:?}: {} connections per minute",
            most_attempts(&fleet) / 2
        );
        assert!(most_attempts(&fleet) <= 2 * limit, "{mode:?}");
    }
}

#[test]
fn agents_leave_a_failed_server_within_five_seconds() {
    for mode in &FAULTS[..6] {
        for (round_trip, is_behind_balancer) in [(2, false), (300, false), (2, true)] {
            let mut fleet = Fleet::new(3, is_behind_balancer, 5);
            fleet
                .servers
                .iter_mut()
                .for_each(|server| server.round_trip = round_trip);
            let mut fleet = connect(fleet, 100);
            fleet.set_mode(0, *mode);
            let took = fleet.time_until(Fleet::is_served);
            assert!(
                took <= RECOVERY_MAX,
                "{mode:?}, {round_trip} ms, {is_behind_balancer}: {took}"
            );
        }
    }
}

#[test]
fn agents_return_within_five_seconds_of_an_outage_although_one_server_stays_down() {
    for outage in [Mode::Stopped, Mode::Partitioned, Mode::Frozen, Mode::Stale] {
        for remaining in [Mode::Stopped, Mode::Partitioned, Mode::Frozen, Mode::Stale] {
            let mut fleet = connect(Fleet::new(3, false, 6), 10);
            fleet.set_all(outage);
            fleet.set_mode(0, remaining);
            fleet.add_agents(10, false);
            fleet.run(33_000);
            fleet.set_mode(1, Mode::Healthy);
            fleet.set_mode(2, Mode::Healthy);
            let took = fleet.time_until(Fleet::is_served);
            assert!(
                took <= RECOVERY_MAX,
                "{outage:?}, then {remaining:?}: {took}"
            );
        }
    }
}

#[test]
fn a_call_succeeds_within_five_seconds_whatever_is_wrong_with_one_server_and_the_stream_follows() {
    for mode in FAULTS {
        let mut fleet = connect(Fleet::new(3, false, 7), 20);
        fleet.set_mode(0, mode);
        (0..20).for_each(|agent| fleet.call(agent, CallKind::Authenticated));
        let took = fleet
            .time_until(|fleet, agent| agent.call_result == Some(true) && fleet.is_served(agent));
        assert!(took <= RECOVERY_MAX, "{mode:?}: {took}");
    }
}

#[test]
fn calls_that_fail_everywhere_neither_move_the_stream_nor_repeat_handshakes() {
    let mut fleet = connect(Fleet::new(3, false, 8), 1);
    let server = fleet.agents[0].server();
    fleet.set_all(Mode::CannotIssue);
    for _ in 0..50 {
        fleet.call(0, CallKind::Authenticated);
        fleet.run(100);
        assert_eq!(fleet.agents[0].call_result, Some(false));
    }
    assert_eq!(
        (fleet.agents[0].server(), most_attempts(&fleet)),
        (server, 2)
    );
}

#[test]
fn a_call_fails_at_once_during_a_known_outage() {
    let mut fleet = connect(Fleet::new(3, false, 9), 1);
    fleet.set_all(Mode::Stopped);
    fleet.run(20_000);
    fleet.call(0, CallKind::Authenticated);
    assert_eq!(fleet.agents[0].call_result, Some(false));
}

#[test]
fn one_server_cannot_ban_an_agent_and_a_failed_one_cannot_delay_a_ban() {
    let mut fleet = Fleet::new(3, false, 10);
    fleet.servers[2].round_trip = 300;
    fleet.set_mode(0, Mode::Bans);
    fleet.set_mode(1, Mode::Frozen);
    fleet.add_agents(20, true);
    fleet.time_until(Fleet::is_served);
    for mode in &FAULTS[..6] {
        let mut fleet = connect(Fleet::new(3, false, 11), 50);
        fleet.set_mode(0, *mode);
        fleet.set_mode(1, Mode::Bans);
        fleet.set_mode(2, Mode::Bans);
        let took = fleet.time_until(|_, agent| agent.is_denied);
        assert!(took <= RECOVERY_MAX, "{mode:?}: {took}");
    }
}

#[test]
fn one_server_cannot_ban_the_agents_that_return_after_an_outage() {
    let mut fleet = Fleet::new(3, false, 14);
    fleet.set_all(Mode::Stopped);
    fleet.add_agents(30, false);
    fleet.add_agents(30, true);
    fleet.run(15_000);
    fleet.set_all(Mode::Healthy);
    fleet.set_mode(0, Mode::Bans);
    fleet.time_until(Fleet::is_served);
    assert!(fleet.agents.iter().all(|agent| !agent.is_denied));
}

#[test]
fn a_second_faulty_server_does_not_hide_a_healthy_one() {
    for mode in FAULTS[..7].iter().chain(&[Mode::Bans, Mode::RejectsSvid]) {
        let mut fleet = connect(Fleet::new(3, false, 15), 50);
        let affected = Vec::from_iter((0..50).filter(|one| fleet.agents[*one].server() == Some(0)));
        fleet.set_mode(0, Mode::Stale);
        fleet.set_mode(1, *mode);
        fleet.run(RECOVERY_MAX);
        assert!(
            affected
                .iter()
                .all(|one| fleet.is_served(&fleet.agents[*one])),
            "{mode:?}"
        );
    }
}

#[test]
fn a_stream_can_be_reopened_before_its_first_message() {
    let (mut machine, link) = (Machine::new(0, None), LinkId(1));
    let server = ServerAddress {
        address: 0,
        may_be_balancer: false,
        is_alternate: false,
    };
    machine.step(Time::ZERO, Event::Servers(vec![server]));
    machine.step(Time::ZERO, Event::Identity { has_svid: true });
    for event in [Event::Connected(link), Event::Reopen(link)] {
        assert_eq!(machine.step(Time::ZERO, event), [Action::OpenStream(link)]);
    }
}

/// Starts an enrolment at three servers, and delivers each event at its time. Returns the times at which the agent opened
/// connections, and the number of its requests.
fn enrol(events: Vec<(u64, Event<usize>)>) -> (Vec<u128>, usize) {
    let mut machine = Machine::new(0, None);
    let servers = (0..3).map(|address| ServerAddress {
        address,
        may_be_balancer: false,
        is_alternate: false,
    });
    let start = [
        (0, Event::Servers(servers.collect())),
        (
            0,
            Event::CallStarted(CallId(1), CallKind::OwnSvid, Urgency::Normal),
        ),
        (0, Event::Accepted(LinkId(1))),
        (500, Event::StatementRequested(LinkId(1))),
    ];
    let (mut connections, mut requests) = (Vec::new(), 0);
    let mut record = |now: Time, actions: Vec<Action<usize>>| {
        for action in actions {
            match action {
                Action::Connect { .. } => connections.push(now.as_millis()),
                Action::Send(..) => requests += 1,
                _ => {}
            }
        }
    };
    for (millis, event) in start.into_iter().chain(events) {
        let now = Time::from_millis(millis);
        while let Some(due) = machine.wake_at().filter(|due| *due < now) {
            record(due, machine.step(due, Event::Timer));
        }
        record(now, machine.step(now, event));
    }
    (connections, requests)
}

#[test]
fn an_enrolment_at_a_busy_server_takes_two_connections_and_one_attestation() {
    let work = enrol(vec![
        (2_000, Event::Connected(LinkId(1))),
        (11_000, Event::CallEnded(CallId(1), Some(LinkId(1)))),
        (11_000, Event::Identity { has_svid: true }),
        (11_000, Event::Accepted(LinkId(2))),
        (17_000, Event::Connected(LinkId(2))),
        (24_000, Event::Stream(LinkId(2), StreamHealth::Fresh)),
    ]);
    assert_eq!(work, (vec![0, 11_000], 1));
}

#[test]
fn an_enrolment_leaves_a_hung_server_later_only_if_it_was_busy() {
    for (connected_at, leaves_at) in [(600, 4_600), (2_000, 11_000)] {
        let (connections, _) = enrol(vec![
            (connected_at, Event::Connected(LinkId(1))),
            (13_000, Event::Timer),
        ]);
        assert_eq!(connections[..2], [0, leaves_at]);
    }
}

fn assert_idle(fleet: &Fleet) {
    for agent in &fleet.agents {
        let (links, timer) = (agent.open_links(), agent.machine.wake_at());
        assert!(
            fleet.is_served(agent) && (links, timer) == (1, None),
            "{:#?}",
            agent.machine
        );
    }
}

#[test]
fn agents_spread_over_the_near_servers_and_return_to_one_that_recovers() {
    let mut fleet = Fleet::new(3, false, 12);
    fleet.servers[2].round_trip = 80;
    let mut fleet = connect(fleet, 200);
    let placement =
        |fleet: &Fleet| Vec::from_iter(fleet.agents.iter().map(|agent| agent.server().unwrap()));
    fleet.run(100_000);
    let before = placement(&fleet);
    let on_first = before.iter().filter(|server| **server == 0).count();
    assert!(
        !before.contains(&2) && (80..120).contains(&on_first),
        "{before:?}"
    );
    assert!(most_attempts(&fleet) <= 1);
    fleet.set_mode(0, Mode::Stopped);
    fleet.run(400_000);
    fleet.set_mode(0, Mode::Healthy);
    fleet.run(190_000);
    assert_eq!(placement(&fleet), before);
    assert_idle(&fleet);
}

#[test]
fn addresses_behind_a_firewall_are_not_tried_for_ever() {
    let mut fleet = connect(Fleet::new(3, true, 13), 5);
    fleet.run(400_000);
    assert_idle(&fleet);
}

#[test]
fn after_any_sequence_of_faults_agents_are_served_and_become_idle() {
    for seed in 0..sample_or_exhaustive(8, 300) {
        println!("seed {seed}");
        let mut fleet = connect(Fleet::new([1, 2, 3, 5][seed % 4], false, seed as u64), 10);
        let started_at = fleet.now;
        for _ in 0..30 {
            let (server, fault) = (fleet.random(fleet.servers.len()), fleet.random(12));
            fleet.set_mode(server, FAULTS.get(fault).copied().unwrap_or_default());
            let kinds = [
                CallKind::Authenticated,
                CallKind::OwnSvid,
                CallKind::To(server),
            ];
            let (agent, kind, pause) = (fleet.random(10), fleet.random(3), fleet.random(8_000));
            fleet.call(agent, kinds[kind].clone());
            if fault % 3 == 0 {
                fleet.renew_identity(agent);
            }
            fleet.add_agents(usize::from(kind == 0), false);
            fleet.run(pause);
        }
        assert!(most_attempts(&fleet) <= fleet.servers.len() * (fleet.now - started_at) / 1_500);
        fleet.set_all(Mode::Healthy);
        // A request that was lost must time out first.
        assert!(fleet.time_until(Fleet::is_served) <= 11_000);
        fleet.run(800_000);
        assert_idle(&fleet);
    }
}
