//! Requests that are repeated, and events that are read again.

use mintmark_proto::mintmark::raft::v1::actor::Kind;
use mintmark_proto::mintmark::raft::v1::command::Body;
use mintmark_proto::mintmark::raft::v1::{
    Actor, BanAgent, ChangeSettings, Command, CreateEntries, PruneExpired, PutVaultRecord, Refusal,
};
use mintmark_proto::mintmark::state::v1::AuthorityKind;
use mintmark_state::testing::*;
use mintmark_state::{EVENTS_MAX, Event, EventsDropped, StatePosition};

use crate::cluster::{AGENT, denial};

fn keyed(cluster: &TestCluster, key: u8, body: Body) -> Command {
    let idempotency_key = vec![key; 16];
    Command {
        idempotency_key,
        ..cluster.command(local_actor(), body)
    }
}

fn create_entry(n: u32) -> Body {
    let entries = vec![entry(&format!("e{n}"), AGENT, &format!("/w{n}"), &["a:1"])];
    Body::CreateEntries(CreateEntries { entries })
}

#[test]
fn a_repeated_request_gets_its_first_result_for_24_hours() {
    let mut cluster = TestCluster::with_authorities();
    let command = keyed(&cluster, 1, create_entry(1));
    let first = cluster.apply_command(&command);
    assert!(!first.result.replayed);
    cluster.sleep(24 * HOUR - 1);
    let command = Command {
        time_ms: cluster.now,
        ..command
    };
    let again = cluster.apply_command(&command);
    assert!(again.result.replayed);
    assert!(again.leaves.is_empty() && again.events.is_empty());
    assert_eq!(again.result.items, first.result.items);
    cluster.sleep(1);
    let command = Command {
        time_ms: cluster.now,
        ..command
    };
    let late = cluster.apply_command(&command);
    assert!(!late.result.replayed);
    assert_eq!(late.result.items[0].refusal(), Refusal::AlreadyExists);
}

#[test]
fn a_key_stands_for_one_request_of_one_actor() {
    let mut cluster = TestCluster::with_authorities();
    let command = keyed(&cluster, 1, create_entry(1));
    cluster.apply_command(&command);
    let other = keyed(&cluster, 1, create_entry(2));
    let applied = cluster.apply_command(&other);
    assert_eq!(applied.result.refusal(), Refusal::Conflict);
    assert_eq!(last_leaf(&applied).reason, "conflict");
    let stranger = Command {
        actor: Some(server_actor(1)),
        ..command
    };
    assert_eq!(
        cluster.apply_command(&stranger).result.refusal(),
        Refusal::Conflict
    );
    assert_eq!(cluster.state.entry_count(), 1);
    let mut malformed = keyed(&cluster, 1, create_entry(3));
    malformed.idempotency_key.truncate(15);
    assert_eq!(
        cluster.apply_command(&malformed).result.refusal(),
        Refusal::Invalid
    );
}

#[test]
fn a_refusal_is_remembered_unless_it_asks_to_try_again() {
    let mut cluster = TestCluster::with_authorities();
    let ban = Body::BanAgent(BanAgent {
        agent_id: spiffe_id_text("/spire/agent/test/b"),
    });
    let command = keyed(&cluster, 1, ban);
    cluster.apply_command(&command);
    let again = cluster.apply_command(&command);
    assert_eq!(
        (again.result.refusal(), again.result.replayed),
        (Refusal::NotFound, true)
    );

    let change = |expected_revision| {
        let settings = Some(settings());
        Body::ChangeSettings(ChangeSettings {
            settings,
            expected_revision,
        })
    };
    let stale = keyed(&cluster, 2, change(9));
    assert_eq!(
        cluster.apply_command(&stale).result.refusal(),
        Refusal::Stale
    );
    let rebuilt = keyed(&cluster, 2, change(1));
    assert_eq!(
        cluster.apply_command(&rebuilt).result.refusal(),
        Refusal::Unspecified
    );
}

#[test]
fn the_caller_must_still_be_allowed_when_nothing_is_remembered() {
    let mut cluster = TestCluster::with_authorities();
    let mut command = keyed(&cluster, 1, create_entry(1));
    command.actor = Some(unidentified_actor());
    assert_eq!(
        cluster.apply_command(&command).result.refusal(),
        Refusal::NotAuthorized
    );
    assert_eq!(
        cluster.state.remembered_result_count(),
        0,
        "strangers take no room"
    );
}

#[test]
fn remembered_results_are_bounded_and_the_oldest_go_first() {
    let mut cluster = TestCluster::with_authorities();
    let with_key = |cluster: &TestCluster, n: u32| {
        let mut key = n.to_be_bytes().to_vec();
        key.resize(16, 0);
        Command {
            idempotency_key: key,
            ..cluster.command(local_actor(), denial())
        }
    };
    for n in 0..10_001 {
        cluster.now += 1;
        let command = with_key(&cluster, n);
        cluster.apply_command(&command);
    }
    assert_eq!(cluster.state.remembered_result_count(), 10_000);
    for (n, replayed) in [(0, false), (2, true), (10_000, true)] {
        let command = with_key(&cluster, n);
        assert_eq!(
            cluster.apply_command(&command).result.replayed,
            replayed,
            "{n}"
        );
    }
    cluster.sleep(25 * HOUR);
    cluster.accept(server_actor(1), Body::PruneExpired(PruneExpired {}));
    assert_eq!(cluster.state.remembered_result_count(), 0);
}

#[test]
fn events_resume_after_a_position_and_not_before_the_oldest() {
    let mut cluster = TestCluster::with_authorities();
    let start = cluster.state.position();
    assert_eq!(cluster.state.events_since(start).unwrap().count(), 0);
    for n in 0..3 {
        cluster.accept(local_actor(), create_entry(n));
    }
    let all: Vec<(StatePosition, Event)> = cluster.state.events_since(start).unwrap().collect();
    assert_eq!(all.len(), 3);
    assert_eq!(all[2].0, cluster.state.position());
    assert_eq!(all[1].1, Event::EntryChanged("e1".parse().unwrap()));
    let later = cluster.state.events_since(all[0].0).unwrap();
    assert_eq!(later.collect::<Vec<_>>(), all[1..]);
    let ahead = StatePosition {
        index: 1_000_000,
        ..start
    };
    assert_eq!(cluster.state.events_since(ahead).unwrap().count(), 0);
    for epoch in [0, 2] {
        let other = StatePosition { epoch, ..start };
        assert!(matches!(
            cluster.state.events_since(other),
            Err(EventsDropped)
        ));
    }
    let beginning = StatePosition { epoch: 1, index: 0 };
    let first = cluster
        .state
        .events_since(beginning)
        .unwrap()
        .next()
        .unwrap();
    assert_eq!(first.1, Event::Initialized);
}

#[test]
fn only_so_many_events_are_remembered() {
    let mut cluster = TestCluster::with_authorities();
    let start = cluster.state.position();
    let kinds = AuthorityKind::X509;
    assert!(cluster.state.active_authority(kinds).is_some());
    let put = Body::PutVaultRecord(PutVaultRecord {
        record: Some(record("r", 1)),
    });
    for _ in 0..EVENTS_MAX {
        cluster.apply(server_actor(1), put.clone());
    }
    assert_eq!(
        cluster.state.events_since(start).unwrap().count(),
        EVENTS_MAX
    );
    cluster.apply(server_actor(1), put);
    assert!(matches!(
        cluster.state.events_since(start),
        Err(EventsDropped)
    ));
    let next = StatePosition {
        index: start.index + 1,
        ..start
    };
    assert_eq!(
        cluster.state.events_since(next).unwrap().count(),
        EVENTS_MAX
    );
}

#[test]
fn commands_that_share_an_index_keep_their_events_together() {
    let mut cluster = TestCluster::with_authorities();
    let start = cluster.state.position();
    let index = start.index + 1;
    for n in 0..3 {
        let command = cluster.command(local_actor(), create_entry(n));
        cluster.state.apply(index, &command);
    }
    let events: Vec<_> = cluster.state.events_since(start).unwrap().collect();
    assert!(events.iter().all(|(position, _)| position.index == index));
    assert_eq!(events.len(), 3);
    let after = StatePosition { index, ..start };
    assert_eq!(cluster.state.events_since(after).unwrap().count(), 0);
}

#[test]
fn an_actor_kind_is_never_taken_for_another() {
    // Kinds that carry an identity do not leak it into leaves of those that do not.
    let mut cluster = TestCluster::with_authorities();
    let sly = Actor {
        kind: Kind::Nobody.into(),
        spiffe_id: spiffe_id_text("/admin"),
        node_id: 1,
        ..Actor::default()
    };
    let applied = cluster.accept(sly, denial());
    assert_eq!(last_leaf(&applied).actor, "nobody");
}
