//! Calls during reconnections, and the work that a slow server causes.

use mintmark_proto::urgency::Urgency;

use super::{
    RECOVERY_MAX, connect,
    fleet::{Fleet, Mode},
    most_attempts,
};
use crate::cache::state::AgentDenial;
use crate::connection::{
    failure::Failure,
    machine::{
        Action, CallId, CallKind, Event, LinkId, Machine, ServerAddress, StreamHealth, Time,
    },
};

const STREAM: LinkId = LinkId(1);
const NEXT: LinkId = LinkId(2);

/// A machine with three addresses, and a stream at the first.
fn connected() -> Machine<usize> {
    let mut machine = Machine::new(0, None);
    let servers = (0..3).map(|address| ServerAddress {
        address,
        may_be_balancer: false,
        is_alternate: false,
    });
    for event in [
        Event::Servers(servers.collect()),
        Event::Identity { has_svid: true },
        Event::Connected(STREAM),
        Event::Stream(STREAM, StreamHealth::Fresh),
    ] {
        machine.step(Time::ZERO, event);
    }
    machine
}

fn step(machine: &mut Machine<usize>, seconds: u64, event: Event<usize>) -> Vec<Action<usize>> {
    machine.step(Time::from_secs(seconds), event)
}

const fn call(id: u64, urgency: Urgency) -> Event<usize> {
    Event::CallStarted(CallId(id), CallKind::Authenticated, urgency)
}

const fn dial(address: usize) -> Action<usize> {
    Action::Connect {
        link: NEXT,
        address,
        fetch_statement: false,
    }
}

#[test]
fn the_link_of_the_previous_svid_carries_calls_until_its_replacement_works() {
    let machine = &mut connected();
    assert_eq!(
        step(machine, 1, Event::Identity { has_svid: true }),
        [dial(0)]
    );
    step(machine, 1, Event::Accepted(NEXT));
    assert_eq!(
        step(machine, 5, call(1, Urgency::Normal)),
        [Action::Send(CallId(1), STREAM)]
    );
    assert_eq!(
        step(machine, 6, Event::Connected(NEXT)),
        [Action::OpenStream(NEXT)]
    );
    assert_eq!(
        step(machine, 7, Event::Stream(NEXT, StreamHealth::Fresh)),
        [Action::Close(STREAM)]
    );
    let rejected = Event::RequestFailed(CallId(1), STREAM, Failure::Dropped);
    assert_eq!(step(machine, 7, rejected), [Action::Send(CallId(1), NEXT)]);
}

#[test]
fn the_link_of_the_previous_svid_carries_no_renewal_and_ends_with_the_identity() {
    let machine = &mut connected();
    step(machine, 1, Event::Identity { has_svid: true });
    assert_eq!(
        step(
            machine,
            1,
            Event::CallStarted(CallId(1), CallKind::OwnSvid, Urgency::Normal)
        ),
        []
    );
    assert!(step(machine, 1, Event::Identity { has_svid: false }).contains(&Action::Close(STREAM)));
}

#[test]
fn a_background_call_waits_for_its_server_and_follows_a_failover() {
    let machine = &mut connected();
    step(machine, 0, call(1, Urgency::Background));
    assert_eq!(step(machine, 120, Event::Timer), [Action::Measure(STREAM)]);
    step(machine, 120, Event::Stream(STREAM, StreamHealth::Silent));
    assert_eq!(
        step(machine, 120, Event::Connected(NEXT)),
        [Action::OpenStream(NEXT)]
    );
    let actions = step(machine, 120, Event::Stream(NEXT, StreamHealth::Fresh));
    assert_eq!(
        actions,
        [Action::Close(STREAM), Action::Send(CallId(1), NEXT)]
    );
}

#[test]
fn hung_calls_share_one_budget_and_leave_enough_for_a_failover() {
    let machine = &mut connected();
    for id in 0..100 {
        step(machine, 0, call(id, Urgency::Normal));
    }
    assert_eq!(step(machine, 5, Event::Timer), []);
    assert_eq!(step(machine, 6, Event::Timer), [dial(1)]);
    step(machine, 6, Event::Accepted(NEXT));
    assert_eq!(step(machine, 6, Event::Connected(NEXT)).len(), 4);
    assert_eq!(step(machine, 8, Event::Timer).len(), 1);
    assert_eq!(
        step(machine, 8, Event::Failed(NEXT, Failure::Dropped)),
        [Action::Close(NEXT)]
    );
    let actions = step(machine, 8, Event::Stream(STREAM, StreamHealth::Silent));
    assert!(matches!(actions[..], [Action::Connect { address: 2, .. }]));
}

#[test]
fn heartbeats_that_keep_arriving_late_cause_one_search() {
    let machine = &mut connected();
    assert_eq!(
        step(machine, 4, Event::Stream(STREAM, StreamHealth::Silent)),
        [dial(1)]
    );
    for at in [5, 13, 21] {
        step(machine, at, Event::Stream(STREAM, StreamHealth::Fresh));
        assert_eq!(
            step(machine, at + 4, Event::Stream(STREAM, StreamHealth::Silent)),
            []
        );
        assert_eq!(step(machine, at + 8, Event::Timer), []);
    }
    assert!(matches!(
        step(machine, 30, Event::Timer)[..],
        [Action::Connect { .. }]
    ));
}

#[test]
fn no_call_fails_during_restarts_and_renewals() {
    for seed in 0..6 {
        let servers = [1, 3, 3][seed % 3];
        let mut fleet = Fleet::new(servers, seed % 3 == 2, seed as u64);
        fleet.servers.iter_mut().for_each(|one| one.round_trip = 80);
        let mut fleet = connect(fleet, 20);
        for round in 0..6 {
            fleet.set_mode(round % servers, Mode::Stopped);
            for agent in 0..20 {
                fleet.call(agent, CallKind::Authenticated);
                let pause = fleet.random(100);
                fleet.run(pause);
                if fleet.random(3) == 0 {
                    fleet.renew_identity(agent);
                }
            }
            fleet.set_mode(round % servers, Mode::Healthy);
            fleet.run(15_000);
            assert!(
                fleet
                    .agents
                    .iter()
                    .all(|agent| agent.call_result == Some(true)),
                "seed {seed}"
            );
        }
    }
}

#[test]
fn a_hung_server_delays_no_ban_beyond_five_seconds_at_any_distance() {
    for round_trip in [2, 90, 110, 200, 300] {
        let mut fleet = Fleet::new(3, false, 17);
        fleet
            .servers
            .iter_mut()
            .for_each(|one| one.round_trip = round_trip);
        let mut fleet = connect(fleet, 100);
        fleet.set_mode(0, Mode::Frozen);
        fleet.set_mode(1, Mode::Bans);
        fleet.set_mode(2, Mode::Bans);
        let took = fleet.time_until(|_, agent| agent.is_denied);
        assert!(
            took <= RECOVERY_MAX && most_attempts(&fleet) <= 3,
            "{round_trip} ms: {took}"
        );
    }
}

#[test]
fn callers_with_a_short_timeout_leave_a_server_that_hangs_their_calls() {
    let machine = &mut connected();
    step(machine, 0, call(1, Urgency::Normal));
    step(machine, 5, Event::CallEnded(CallId(1), None));
    step(machine, 20, call(2, Urgency::Normal));
    assert_eq!(step(machine, 24, Event::Timer), [dial(1)]);
}

#[test]
fn only_an_awaited_call_fails_over_at_once_while_the_servers_are_busy() {
    for (urgency, expected) in [
        (Urgency::Normal, vec![dial(1)]),
        (Urgency::Background, vec![]),
    ] {
        let machine = &mut connected();
        machine.budget.record_slowness(Time::ZERO);
        step(machine, 1, call(1, urgency));
        let failed = Event::RequestFailed(CallId(1), STREAM, Failure::Unavailable);
        assert_eq!(step(machine, 1, failed), expected);
    }
}

#[test]
fn a_call_is_not_repeated_at_the_only_server_if_that_is_stale() {
    let machine = &mut connected();
    machine.servers.truncate(1);
    step(machine, 1, call(1, Urgency::Normal));
    step(machine, 2, Event::Stream(STREAM, StreamHealth::Stale));
    let failed = Event::RequestFailed(CallId(1), STREAM, Failure::Unavailable);
    assert_eq!(step(machine, 3, failed), []);
    assert_eq!(step(machine, 6, Event::Timer), []);
    assert_eq!(machine.wake_at(), Some(Time::from_secs(10)));
    assert_eq!(step(machine, 10, Event::Timer), [Action::GiveUp(CallId(1))]);
}

#[test]
fn a_refused_call_is_repeated_once_when_its_server_recovers() {
    let refused = || Event::RequestFailed(CallId(1), STREAM, Failure::Unavailable);
    let recovered = || Event::Stream(STREAM, StreamHealth::Fresh);
    for [first, second] in [[refused(), recovered()], [recovered(), refused()]] {
        let machine = &mut connected();
        machine.servers.truncate(1);
        step(machine, 1, call(1, Urgency::Normal));
        step(machine, 2, Event::Stream(STREAM, StreamHealth::Stale));
        assert_eq!(step(machine, 3, first), []);
        assert_eq!(step(machine, 4, second), [Action::Send(CallId(1), STREAM)]);
        assert_eq!(step(machine, 4, refused()), [Action::GiveUp(CallId(1))]);
    }
}

#[test]
fn calls_outlast_an_election_with_one_more_request() {
    for seed in 0..12 {
        let servers = [1, 3, 5][seed % 3];
        let mut fleet = connect(Fleet::new(servers, false, seed as u64), 10);
        fleet.set_all(Mode::Stale);
        if seed % 2 == 0 {
            fleet.set_mode(0, Mode::Stopped);
        }
        // Until a server reports that it is stale, it holds requests for the next leader.
        fleet.run(2_000);
        for agent in 0..10 {
            fleet.call(agent, CallKind::Authenticated);
            let pause = fleet.random(200);
            fleet.run(pause);
        }
        (servers / 2..servers).for_each(|server| fleet.set_mode(server, Mode::Healthy));
        fleet.run(RECOVERY_MAX);
        for agent in &fleet.agents {
            assert_eq!(agent.call_result, Some(true), "seed {seed}");
            assert!(
                agent.requests <= servers + 1,
                "seed {seed}: {}",
                agent.requests
            );
        }
    }
}

#[test]
fn the_other_addresses_of_a_name_can_contradict_a_denial() {
    let machine = &mut connected();
    machine.servers[1..]
        .iter_mut()
        .for_each(|one| one.is_alternate = true);
    let actions = step(
        machine,
        1,
        Event::Failed(STREAM, Failure::Denied(AgentDenial::Banned)),
    );
    assert!(matches!(
        actions[..],
        [Action::Connect { .. }, Action::Connect { .. }]
    ));
}

#[test]
fn a_load_balancer_that_closes_connections_late_does_not_hide_the_end_of_an_outage() {
    let mut fleet = connect(Fleet::new(3, true, 18), 30);
    fleet.set_all(Mode::ShedsHandshakes);
    fleet.run(60_000);
    fleet.set_all(Mode::Healthy);
    let took = fleet.time_until(Fleet::is_served);
    assert!(took <= RECOVERY_MAX, "{took}");
}
