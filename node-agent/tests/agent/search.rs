//! The load that an agent causes while it looks for a better server.

use std::{
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use mintmark_runtime::network::{Address, BoxStream};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    time::{Instant, sleep},
};

use crate::{
    fake_server::{FakeServer, World},
    harness::{Bed, entry, entry_for, wait_state},
    network::test_host,
};

/// Relays connections to a server, whose responses pass at 40 kB/s. Returns its address and its connection count.
async fn slow_link(server: Address) -> (Address, Arc<AtomicUsize>) {
    let (network, count) = (test_host().network, Arc::new(AtomicUsize::new(0)));
    let any_port: Address = "127.0.0.1:0".parse().unwrap();
    let mut listener = network.listen(&any_port).await.unwrap();
    let link = (
        listener.local_address().parse().unwrap(),
        Arc::clone(&count),
    );
    tokio::spawn(async move {
        while let Ok((agent, _)) = listener.accept().await {
            count.fetch_add(1, Ordering::SeqCst);
            relay(agent, network.connect(&server).await.unwrap());
        }
    });
    link
}

fn relay(agent: BoxStream, server: BoxStream) {
    let (mut from_agent, mut to_agent) = tokio::io::split(agent);
    let (mut from_server, mut to_server) = tokio::io::split(server);
    tokio::spawn(async move { tokio::io::copy(&mut from_agent, &mut to_server).await });
    tokio::spawn(async move {
        let mut buffer = [0_u8; 400];
        while let Ok(length @ 1..) = from_server.read(&mut buffer).await
            && to_agent.write_all(&buffer[..length]).await.is_ok()
        {
            sleep(Duration::from_millis(10)).await;
        }
    });
}

#[tokio::test(start_paused = true)]
async fn a_search_costs_each_busy_server_one_handshake_and_finds_the_first_to_recover() {
    let mut bed = Bed::new().await;
    let (own, own_connections) = slow_link(bed.config.server_addresses[0].clone()).await;
    bed.config.server_addresses = vec![own];
    let agent = bed.start().await;
    sleep(Duration::from_millis(200)).await;
    let other = bed.world.by_another_server();
    let second = FakeServer::start(&other).await;
    let (address, other_connections) = slow_link(second.address.clone()).await;
    bed.config.server_addresses.push(address);
    agent.reload(&bed.config, &bed.config);
    own_connections.store(0, Ordering::SeqCst);
    bed.world.set_silent(true);
    other.set_silent(true);
    // An attempt lasts almost ten seconds from the missed heartbeat.
    sleep(Duration::from_secs(12)).await;
    assert_eq!(own_connections.load(Ordering::SeqCst), 1);
    assert_eq!(other_connections.load(Ordering::SeqCst), 1);

    other.put_entry(entry("a", "/a"));
    other.set_silent(false);
    let recovered_at = Instant::now();
    wait_state(&agent, |state| state.entries.len() == 1).await;
    assert!(recovered_at.elapsed() < Duration::from_secs(1));
}

#[tokio::test(start_paused = true)]
async fn a_link_is_closed_when_the_authority_of_its_server_is_revoked() {
    let bed = Bed::new().await;
    let second = FakeServer::start(&bed.world).await;
    let servers = [&bed.config.server_addresses[0], &second.address].map(Address::to_string);
    bed.world.with(|inner| inner.servers = servers.into());
    let agent = bed.start().await;
    // The survey opens links too.
    sleep(Duration::from_secs(200)).await;
    let original = bed.world.authority();
    let handshakes_after_update = async || {
        bed.world.republish_bundle();
        let sequence = bed.world.with(|inner| inner.bundle_sequence);
        wait_state(&agent, |state| state.bundle_sequence == sequence).await;
        sleep(Duration::from_secs(3)).await;
        bed.world
            .with(|inner| std::mem::take(&mut inner.handshakes))
    };
    bed.world.rotate_authority(true);
    handshakes_after_update().await;
    // A hung call opens a link to the other server. Only that link depends on the new authority.
    bed.world.gate.send_replace(false);
    bed.world.put_entry(entry("a", "/a"));
    sleep(Duration::from_secs(4)).await;
    assert_eq!(handshakes_after_update().await, 1);
    assert_eq!(handshakes_after_update().await, 0);
    bed.world
        .with(|inner| (inner.authority, inner.old_anchors) = (original, Vec::new()));
    assert_eq!(handshakes_after_update().await, 1);
}

/// Sends an update that takes six seconds on a slow link.
fn put_large_entry(world: &World) {
    let selectors: Vec<String> = (0..240).map(|n| format!("unix:path:/{n:01000}")).collect();
    let selectors: Vec<&str> = selectors.iter().map(String::as_str).collect();
    world.put_entry(entry_for("a", "/a", &selectors));
}

#[tokio::test(start_paused = true)]
async fn a_large_update_on_a_slow_link_is_downloaded_once() {
    for is_stale in [false, true] {
        let mut bed = Bed::new().await;
        let (own, _) = slow_link(bed.config.server_addresses[0].clone()).await;
        bed.config.server_addresses = vec![own];
        let agent = bed.start().await;
        let other = bed.world.by_another_server();
        let second = FakeServer::start(&other).await;
        let (address, _) = slow_link(second.address.clone()).await;
        bed.config.server_addresses.push(address);
        agent.reload(&bed.config, &bed.config);
        bed.world.set_stale(is_stale);
        put_large_entry(&bed.world);
        let sent_at = Instant::now();
        wait_state(&agent, |state| state.entries.len() == 1).await;
        assert!(sent_at.elapsed() > Duration::from_secs(5));
        assert_eq!(other.streams.load(Ordering::SeqCst), usize::from(is_stale));
        agent.stop().await;
    }
}
