//! Whose places and bytes are how many.
#![allow(clippy::unwrap_used, reason = "tests")]

use std::net::SocketAddr;

use tokio::time::Instant;

use super::*;
use crate::testing::MemoryProcess;
use crate::tls::test_ca::TestCa;

fn local(uid: u32) -> ConnectionPeer {
    ConnectionPeer::Unix(MemoryProcess::new(1, uid, uid).peer())
}

fn at(address: &str) -> ConnectionPeer {
    ConnectionPeer::Tcp(SocketAddr::new(address.parse().unwrap(), 1))
}

fn admission(limits: ConnectionLimits) -> ConnectionAdmission {
    ConnectionAdmission::new(&limits, ListenerMetrics::default())
}

fn small() -> ConnectionLimits {
    ConnectionLimits {
        max_connections: 16,
        max_handshakes: 4,
        max_anonymous_connections: 6,
        max_anonymous_connections_per_ip: 4,
        max_connections_per_identity: 2,
        max_connections_per_uid: 2,
        ..ConnectionLimits::default()
    }
}

fn refused(admission: &ConnectionAdmission, reason: &'static str) -> u64 {
    admission.metrics().connections_refused(reason)
}

#[test]
fn one_user_cannot_take_the_slots_of_another() {
    let admission = admission(ConnectionLimits {
        max_connections: 3,
        ..small()
    });
    let first = admission.admit(&local(1), false).unwrap();
    let _second = admission.admit(&local(1), false).unwrap();
    assert!(admission.admit(&local(1), false).is_none());
    let _other = admission.admit(&local(2), false).unwrap();
    assert!(admission.admit(&local(3), false).is_none());
    drop(first);
    let _again = admission.admit(&local(1), false).unwrap();
    assert_eq!(refused(&admission, "user"), 1);
    assert_eq!(refused(&admission, "listener"), 1);
    assert_eq!(admission.metrics().open.get(), 3);
}

#[test]
fn a_user_with_a_range_of_ids_cannot_take_all_slots() {
    let admission = admission(small());
    let many = (0..16).filter_map(|id| admission.admit(&local(131_072 + id), false));
    let many: Vec<_> = many.collect();
    assert_eq!(many.len(), 4, "a quarter");
    assert_eq!(refused(&admission, "user_range"), 12);
    // The machine's own users are many people.
    let own = (0..12).filter_map(|id| admission.admit(&local(1000 + id), false));
    assert_eq!(own.collect::<Vec<_>>().len(), 12);
}

#[test]
fn one_address_cannot_take_the_slots_of_another() {
    let admission = admission(small());
    for (address, same) in [
        ("192.0.2.1", "::ffff:192.0.2.1"),
        ("2001:db8:1:2::1", "2001:db8:1:2:ffff::2"),
    ] {
        let places: Vec<_> = (0..4)
            .map(|_| admission.admit(&at(address), false).unwrap())
            .collect();
        assert!(admission.admit(&at(same), false).is_none(), "{same}");
        let other = admission.admit(&at("2001:db8:1:3::1"), false);
        assert!(other.is_some(), "{address}");
        drop(places);
    }
    assert_eq!(refused(&admission, "address"), 2);
}

#[test]
fn slots_are_reserved_for_clients_with_a_certificate() {
    let admission = admission(small());
    let pki = TestCa::new();
    let agent = |name| [pki.certificate(name)];
    let newcomer = |address| admission.admit(&at(address), true).unwrap();
    let mut strangers = Vec::new();
    for address in ["192.0.2.1", "192.0.2.2", "192.0.2.3"] {
        for _ in 0..3 {
            let mut place = newcomer(address);
            if place.try_move_to_peer_quota(&[]) {
                assert!(place.is_anonymous());
                strangers.push(place);
            }
        }
    }
    assert_eq!(strangers.len(), 6);
    assert_eq!(refused(&admission, "no_certificate"), 3);
    // A rack of agents behind one of these addresses.
    let mut agents = Vec::new();
    for name in ["one", "two", "three", "four", "five", "six", "seven"] {
        let mut place = newcomer("192.0.2.1");
        assert!(place.try_move_to_peer_quota(&agent(name)), "{name}");
        assert!(!place.is_anonymous());
        agents.push(place);
    }
    // One of them has no more than its share.
    let one = agent("one");
    for expected in [true, true, false] {
        let mut place = newcomer("192.0.2.9");
        assert_eq!(place.try_move_to_peer_quota(&one), expected);
        agents.push(place);
    }
    assert_eq!(refused(&admission, "identity"), 1);
}

#[test]
fn a_pod_has_one_quota_regardless_of_its_user_ids() {
    let admission = admission(ConnectionLimits {
        max_connections_per_uid: 1,
        ..small()
    });
    let admit = |pod: &str, uid| {
        let mut peer = MemoryProcess::new(1, uid, uid).peer();
        peer.quota_pod_uid = Some(pod.into());
        admission.admit(&ConnectionPeer::Unix(peer), false)
    };
    let _first = admit("a", 1337).unwrap();
    assert!(admit("a", 1338).is_none());
    assert!(admit("b", 1337).is_some());
    assert!(admission.admit(&local(1337), false).is_some());
}

#[test]
fn released_slots_leave_no_state() {
    let admission = admission(small());
    let certificate = TestCa::new().certificate("agent");
    let mut agent = admission.admit(&at("192.0.2.1"), true).unwrap();
    assert!(agent.try_move_to_peer_quota(&[certificate]));
    let agent = Arc::new(agent);
    let held = agent.reserve_bytes(7).unwrap();
    let places: Vec<_> = (0..5)
        .map(|uid| admission.admit(&local(uid << 16), false))
        .chain([admission.admit(&at("192.0.2.1"), true)])
        .collect();
    drop((places, agent, held));
    assert!(admission.ledger().shares.is_empty());
    assert_eq!(admission.metrics().open.get(), 0);
}

#[test]
fn byte_quotas_are_per_client() {
    let admission = admission(ConnectionLimits {
        max_request_bytes: 1600,
        max_request_bytes_per_client: 300,
        max_request_bytes_per_connection: 200,
        max_bytes_per_anonymous_connection: 50,
        ..small()
    });
    let place = |peer: ConnectionPeer| Arc::new(admission.admit(&peer, false).unwrap());
    let (one, two) = (place(local(1)), place(local(1)));
    let mut held = one.reserve_bytes(150).unwrap();
    assert!(held.grow_to(100).is_ok(), "it has them already");
    assert_eq!(held.grow_to(201), Err("connection"));
    assert_eq!(two.reserve_bytes(151).err(), Some("user"));
    let _all = two.reserve_bytes(150).unwrap();
    let _other = place(local(2)).reserve_bytes(200).unwrap();
    drop(held);
    assert!(one.reserve_bytes(150).is_ok());

    let stranger = || {
        let mut stranger = admission.admit(&at("192.0.2.1"), true).unwrap();
        assert!(stranger.try_move_to_peer_quota(&[]));
        Arc::new(stranger)
    };
    let (one, two, three) = (stranger(), stranger(), stranger());
    assert_eq!(one.reserve_bytes(51).err(), Some("connection"));
    let _held = (
        one.reserve_bytes(50).unwrap(),
        two.reserve_bytes(50).ok().unwrap(),
    );
    assert_eq!(three.reserve_bytes(1).err(), Some("address"));
}

#[tokio::test(start_paused = true)]
async fn a_slow_handshake_gives_way_only_when_others_wait() {
    let admission = admission(small());
    let began = Instant::now();
    let slow = admission.admit(&at("192.0.2.1"), true).unwrap();
    let alone = tokio::time::timeout(Duration::from_secs(10), slow.wait_until_evicted()).await;
    assert!(alone.is_err());
    let _second = admission.admit(&at("192.0.2.1"), true).unwrap();
    // One address fills half of the places for handshakes, and no more.
    assert!(admission.admit(&at("192.0.2.1"), true).is_none());
    let other = admission.admit(&at("192.0.2.2"), true).unwrap();
    let began_crowded = Instant::now();
    slow.wait_until_evicted().await;
    assert_eq!(began_crowded.elapsed(), HANDSHAKE_GRACE);
    drop((slow, other));
    assert!(admission.admit(&at("192.0.2.1"), true).is_some());
    assert_eq!(began.elapsed(), Duration::from_secs(12));
}

#[tokio::test(start_paused = true)]
async fn five_thousand_clients_from_one_address_queue_and_none_is_refused() {
    use futures_util::StreamExt as _;
    let admission = admission(ConnectionLimits {
        max_handshakes: 12_288,
        max_anonymous_connections_per_ip: 1_024,
        ..ConnectionLimits::default()
    });
    let clients = (0..5_000).map(async |_| {
        let mut slot = admission.admit(&at("192.0.2.1"), true).unwrap();
        let turn = slot
            .wait_for_handshake_turn(Priority::Handshake)
            .await
            .unwrap();
        tokio::time::sleep(Duration::from_millis(8)).await;
        drop(turn);
        assert!(slot.move_to_peer_quota(&[]).await);
        let anonymous = admission.ledger().share(&QuotaHolder::Strangers);
        tokio::time::sleep(Duration::from_secs(1)).await;
        anonymous.connections
    });
    let clients: futures_util::stream::FuturesUnordered<_> = clients.collect();
    let anonymous: Vec<usize> = clients.collect().await;
    assert_eq!(anonymous.into_iter().max(), Some(1_024));
    let ledger = admission.ledger();
    assert!(ledger.shares.is_empty() && ledger.waiting.is_empty());
}

#[tokio::test(start_paused = true)]
async fn a_flood_of_handshakes_does_not_delay_another_address() {
    let admission = admission(ConnectionLimits::default());
    let began = Instant::now();
    let handshake = async |address| {
        let slot = admission.admit(&at(address), true).unwrap();
        let turn = slot.wait_for_handshake_turn(Priority::Handshake).await;
        let waited = began.elapsed();
        tokio::time::sleep(Duration::from_millis(500)).await;
        turn.ok().map(|_| waited)
    };
    let flood = futures_util::future::join_all((0..500).map(|_| handshake("192.0.2.1")));
    let (_, agent) = tokio::join!(flood, async {
        tokio::time::sleep(Duration::from_millis(100)).await;
        handshake("192.0.2.2").await
    });
    assert_eq!(agent, Some(Duration::from_millis(500)));
    assert!(refused(&admission, "overload") > 300);
}

#[test]
fn a_few_addresses_cannot_fill_the_pool_of_clients_without_a_certificate() {
    let admission = admission(ConnectionLimits {
        max_anonymous_connections_per_ip: 1_024,
        ..ConnectionLimits::default()
    });
    let connect = |host: usize| {
        let mut slot = admission.admit(&at(&format!("192.0.2.{host}")), true)?;
        slot.try_move_to_peer_quota(&[]).then_some(slot)
    };
    let take_all = |host| std::iter::from_fn(|| connect(host)).collect::<Vec<_>>();
    let held: Vec<_> = (1..=16).map(take_all).collect();
    let counts: Vec<_> = held.iter().map(Vec::len).collect();
    assert!(counts.starts_with(&[1_024, 1_024, 128, 128]), "{counts:?}");
    assert!(connect(17).is_some());
}

#[tokio::test(start_paused = true)]
async fn waiting_handshakes_leave_room_for_an_operator_at_the_same_address() {
    let admission = admission(ConnectionLimits::default());
    let handshake = async |priority| {
        let slot = admission.admit(&at("192.0.2.1"), true)?;
        let _turn = slot.wait_for_handshake_turn(priority).await.ok()?;
        tokio::time::sleep(Duration::from_millis(500)).await;
        Some(Instant::now())
    };
    let began = Instant::now();
    let fleet = futures_util::future::join_all((0..2_000).map(|_| handshake(Priority::Handshake)));
    let (_, operator) = tokio::join!(fleet, async {
        tokio::time::sleep(Duration::from_millis(100)).await;
        handshake(Priority::OperatorHandshake).await
    });
    assert_eq!(operator, Some(began + Duration::from_secs(1)));
}
