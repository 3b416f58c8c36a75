//! Responses to workloads while the servers cannot issue, and the time to recover.

use std::{sync::atomic::Ordering, time::Duration};

use tokio::time::{Instant, sleep, timeout, timeout_at};
use tonic::{Code, Status};

use crate::{
    fake_server::FakeServer,
    harness::{Bed, entry, ids, next, silent, tick, wait_state, within},
    sds::{Envoy, is_placeholder, request},
    workload_secrets::watch,
};

const RECOVERY_MAX: Duration = Duration::from_secs(5);
const WITHDRAWAL_MAX: Duration = Duration::from_secs(1);

fn stop_issuing(bed: &Bed, entry_id: &str) {
    let status = Status::unavailable("no quorum");
    bed.world
        .with(|inner| inner.refuse.insert(entry_id.to_owned(), status));
}

#[tokio::test(start_paused = true)]
async fn an_expired_svid_never_yields_a_partial_set_and_returns_soon_after_the_servers() {
    let bed = Bed::new().await;
    let mut short = entry("a", "/a");
    short.x509_svid_ttl = Some(Duration::from_secs(10));
    bed.world.put_entry(short);
    bed.world.put_entry(entry("b", "/b"));
    let agent = bed.start().await;
    let mut open = bed.x509().await.unwrap();
    next(&mut open).await.unwrap();
    stop_issuing(&bed, "*");
    wait_state(&agent, |state| state.svids.len() == 1).await;
    let mut envoy = Envoy::open(&bed, request(&["default"])).await;
    let refused = bed.first_x509().await.unwrap_err();
    assert_eq!(refused.code(), Code::Unavailable);
    assert!(refused.message().contains("no quorum"), "{refused}");
    sleep(Duration::from_secs(25)).await;
    assert!(silent(&mut open).await);

    bed.world.with(|inner| inner.refuse.clear());
    let recovered_at = Instant::now();
    assert_eq!(ids(&next(&mut open).await.unwrap()), ["/a", "/b"]);
    envoy.next().await.unwrap();
    assert!(recovered_at.elapsed() < RECOVERY_MAX);
}

#[tokio::test(start_paused = true)]
async fn an_entry_that_was_never_issued_holds_back_only_new_requests_for_the_whole_set() {
    let bed = Bed::new().await;
    bed.world.put_entry(entry("a", "/a"));
    let agent = bed.start().await;
    let mut open = bed.x509().await.unwrap();
    next(&mut open).await.unwrap();
    stop_issuing(&bed, "*");
    bed.world.put_entry(entry("b", "/b"));
    wait_state(&agent, |state| state.entries.len() == 2).await;
    let mut envoy = Envoy::reconnect(&bed, "default").await;
    assert!(!is_placeholder(&envoy.next().await.unwrap()));
    assert_eq!(
        bed.first_x509().await.unwrap_err().code(),
        Code::Unavailable
    );
    assert!(silent(&mut open).await);
}

#[tokio::test(start_paused = true)]
async fn retries_for_a_waiting_workload_are_frequent_and_jittered() {
    let bed = Bed::new().await;
    let agent = bed.start().await;
    stop_issuing(&bed, "*");
    bed.world.put_entry(entry("a", "/a"));
    wait_state(&agent, |state| state.entries.len() == 1).await;
    let _envoy = Envoy::open(&bed, request(&["default"])).await;
    let calls = || bed.world.issue_calls.load(Ordering::SeqCst);
    let mut pauses = Vec::new();
    for _ in 0..14 {
        let (before, since) = (calls(), Instant::now());
        while calls() == before {
            assert!(since.elapsed() < Duration::from_millis(3_100));
            tick().await;
        }
        pauses.push(since.elapsed().as_millis());
    }
    // By then, the exponential backoff exceeds the cap.
    let shortest = pauses[7..].iter().min().unwrap();
    assert!((1_490..2_950).contains(shortest), "{pauses:?}");
}

#[tokio::test(start_paused = true)]
async fn revoked_svids_are_replaced_together() {
    let bed = Bed::new().await;
    bed.world.put_entry(entry("a", "/a"));
    bed.world.put_entry(entry("b", "/b"));
    let agent = bed.start().await;
    let mut open = bed.x509().await.unwrap();
    next(&mut open).await.unwrap();
    stop_issuing(&bed, "a");
    bed.world.rotate_authority(false);
    wait_state(&agent, |state| state.svids.len() == 1).await;
    assert!(silent(&mut open).await);
    bed.world.with(|inner| inner.refuse.clear());
    // A new bundle makes the agent retry at once.
    bed.world.republish_bundle();
    assert_eq!(ids(&next(&mut open).await.unwrap()), ["/a", "/b"]);
}

#[tokio::test(start_paused = true)]
async fn a_withdrawal_takes_under_a_second_while_another_svid_awaits_its_replacement() {
    let bed = Bed::new().await;
    let mut short = entry("c", "/c");
    short.x509_svid_ttl = Some(Duration::from_secs(10));
    for one in [entry("a", "/a"), entry("b", "/b"), short] {
        bed.world.put_entry(one);
    }
    let agent = bed.start().await;
    let mut open = bed.x509().await.unwrap();
    next(&mut open).await.unwrap();
    stop_issuing(&bed, "c");
    wait_state(&agent, |state| state.svids.len() == 2).await;
    bed.world.remove_entry("b");
    let remaining = timeout(WITHDRAWAL_MAX, next(&mut open)).await.unwrap();
    assert_eq!(ids(&remaining.unwrap()), ["/a"]);
}

#[tokio::test(start_paused = true)]
async fn a_pending_svid_does_not_hide_the_deletion_of_another_entry() {
    let bed = Bed::new().await;
    bed.world.put_entry(entry("a", "/a"));
    let _agent = bed.start().await;
    let mut open = bed.x509().await.unwrap();
    next(&mut open).await.unwrap();
    let mut envoy = Envoy::open(&bed, request(&["default"])).await;
    let before = envoy.next().await.unwrap();
    stop_issuing(&bed, "*");
    bed.world.put_entry(entry("b", "/b"));
    bed.world.remove_entry("a");
    assert_ne!(envoy.next().await.unwrap().resources, before.resources);
    let end = timeout(WITHDRAWAL_MAX, open.message()).await.unwrap();
    assert_eq!(end.unwrap_err().code(), Code::PermissionDenied);
}

#[tokio::test(start_paused = true)]
async fn an_agent_whose_own_svid_expired_serves_again_soon_after_the_servers() {
    let mut bed = Bed::new().await;
    bed.world
        .with(|inner| inner.agent_ttl = Duration::from_secs(10));
    bed.world.put_entry(entry("a", "/a"));
    bed.world.secrets.put("a", "db", "hunter2");
    let agent = bed.start().await;
    let mut secret = watch(&bed, "db").await.unwrap();
    next(&mut secret).await.unwrap();
    bed.stop_server().await;
    let mut envoy = Envoy::open(&bed, request(&["secret:db"])).await;
    sleep(Duration::from_secs(35)).await;
    bed.world.put_entry(entry("b", "/b"));
    bed.restart_server().await;
    let recovered_at = Instant::now();
    envoy.next().await.unwrap();
    wait_state(&agent, |state| state.svids.len() == 2).await;
    assert!(recovered_at.elapsed() < RECOVERY_MAX);
    assert!(silent(&mut secret).await);
}

#[tokio::test(start_paused = true)]
async fn heartbeats_keep_an_agent_in_place_and_one_wrong_server_cannot_ban_it() {
    let mut bed = Bed::new().await;
    let agent = bed.start().await;
    let (wrong, healthy) = (bed.world.by_another_server(), bed.world.by_another_server());
    wrong.set_denies(Some("MM-1103"));
    let servers = [
        FakeServer::start(&wrong).await,
        FakeServer::start(&healthy).await,
    ];
    bed.config
        .server_addresses
        .extend(servers.iter().map(|one| one.address.clone()));
    agent.reload(&bed.config, &bed.config);
    sleep(Duration::from_secs(8)).await;
    assert_eq!(wrong.denials.load(Ordering::SeqCst), 0);
    healthy.set_silent(true);
    bed.world.set_stale(true);
    bed.world.put_entry(entry("a", "/a"));
    within(async {
        while wrong.denials.load(Ordering::SeqCst) == 0 {
            tick().await;
        }
    })
    .await;
    // The healthy server needs four round trips on a slow link.
    sleep(Duration::from_millis(1_200)).await;
    assert_eq!(agent.state().denial, None);
    healthy.set_silent(false);
    wait_state(&agent, |state| state.svids.len() == 1).await;
}

#[tokio::test(start_paused = true)]
async fn a_failed_poll_is_repeated_early_only_if_the_secret_may_be_withdrawn() {
    let bed = Bed::new().await;
    bed.world.put_entry(entry("a", "/a"));
    bed.world.put_entry(entry("b", "/b"));
    bed.world.secrets.put("a", "db", "hunter2");
    let _agent = bed.start().await;
    let mut secret = watch(&bed, "db").await.unwrap();
    next(&mut secret).await.unwrap();
    let mut envoy = Envoy::open(&bed, request(&["secret:db"])).await;
    let before = envoy.next().await.unwrap();
    bed.world.secrets.set_overloaded(true);
    sleep(Duration::from_secs(25)).await;
    assert_eq!(bed.world.secrets.set_overloaded(true), 2, "one poll each");

    bed.world.remove_entry("a");
    sleep(Duration::from_secs(4)).await;
    bed.world.secrets.set_overloaded(false);
    let recovered_at = Instant::now();
    assert_ne!(envoy.next().await.unwrap().resources, before.resources);
    let end = next(&mut secret).await.unwrap_err();
    assert_eq!(end.code(), Code::PermissionDenied);
    assert!(recovered_at.elapsed() < RECOVERY_MAX);
}

#[tokio::test(start_paused = true)]
async fn servers_that_finish_no_handshake_get_few_connections() {
    // They hang, or close each connection as a server that sheds handshakes does.
    for (hold_ms, expected) in [(60_000, 15..=20), (1_400, 12..=24)] {
        let mut bed = Bed::new().await;
        bed.start().await.stop().await;
        let (host, any_port) = (bed.host(), "127.0.0.1:0".parse().unwrap());
        let end = Instant::now() + Duration::from_secs(60);
        let mut counters = tokio::task::JoinSet::new();
        bed.config.server_addresses.clear();
        for _ in 0..3 {
            let mut listener = host.network.listen(&any_port).await.unwrap();
            bed.config
                .server_addresses
                .push(listener.local_address().parse().unwrap());
            counters.spawn(async move {
                let mut count = 0;
                while let Ok(connection) = timeout_at(end, listener.accept()).await {
                    count += 1;
                    tokio::spawn(close_after(connection, hold_ms));
                }
                count
            });
        }
        let agent = bed.launch().await;
        let connections: u32 = counters.join_all().await.iter().sum();
        assert!(expected.contains(&connections), "{hold_ms}: {connections}");
        agent.stop().await;
    }
}

async fn close_after<T>(_connection: T, millis: u64) {
    sleep(Duration::from_millis(millis)).await;
}
