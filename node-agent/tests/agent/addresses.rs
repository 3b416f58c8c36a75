//! An agent finds its servers after a reboot, and without DNS.

use std::{net::IpAddr, time::Duration};

use mintmark_runtime::network::Address;
use node_agent::config::CacheKeyLocation;
use tokio::time::timeout;

use crate::{
    fake_server::{FakeServer, World},
    harness::{Bed, tick, within},
    network::{DNS, DnsAnswer, test_host},
};

const SERVER_IP: IpAddr = IpAddr::V4(std::net::Ipv4Addr::LOCALHOST);

/// Runs the agent until `text` is on disk. Without a cache, its next start is like one after a reboot.
async fn run_until_saved(bed: &mut Bed, text: &str) {
    bed.config.cache_key = CacheKeyLocation::Off;
    let (agent, file) = (bed.start().await, bed.config.data_dir.join("servers.json"));
    within(async {
        while !std::fs::read_to_string(&file).is_ok_and(|saved| saved.contains(text)) {
            tick().await;
        }
    })
    .await;
    agent.stop().await;
}

async fn assert_starts_within(bed: &Bed, seconds: u64) {
    let agent = timeout(Duration::from_secs(seconds), bed.start()).await;
    agent.unwrap().stop().await;
}

fn set_dns(delay_seconds: u64, ips: impl IntoIterator<Item = IpAddr>) {
    let delay = Duration::from_secs(delay_seconds);
    DNS.set(Some(DnsAnswer {
        delay,
        ips: Vec::from_iter(ips),
    }));
}

async fn bed_with_named_server() -> Bed {
    let mut bed = Bed::new().await;
    bed.config.trust_domain_key = Some(bed.world.pin());
    let port = bed.config.server_addresses[0].port();
    bed.config.server_addresses = vec![Address::new("ca.example.org", port).unwrap()];
    set_dns(0, Some(SERVER_IP));
    run_until_saved(&mut bed, "127.0.0.1").await;
    bed
}

#[tokio::test(start_paused = true)]
async fn a_server_that_replaced_the_configured_one_is_found_after_a_reboot() {
    let mut bed = Bed::new().await;
    let second = FakeServer::start(&bed.world).await;
    let address = second.address.to_string();
    bed.world
        .with(|inner| inner.servers = vec![address.clone()]);
    run_until_saved(&mut bed, &address).await;
    bed.stop_server().await;
    assert_starts_within(&bed, 1).await;
}

#[tokio::test(start_paused = true)]
async fn the_last_working_address_is_used_while_dns_fails_hangs_or_is_wrong() {
    let bed = bed_with_named_server().await;
    for (delay, ip) in [(0, None), (60, None), (0, "127.0.0.9".parse().ok())] {
        set_dns(delay, ip);
        assert_starts_within(&bed, 1).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_host_that_accepts_connections_at_a_wrong_address_does_not_hide_the_server() {
    let bed = bed_with_named_server().await;
    let port = bed.config.server_addresses[0].port();
    let [foreign, hung] = ["127.0.0.8", "127.0.0.9"].map(|ip| Address::new(ip, port).unwrap());
    let _foreign = FakeServer::start_at(&World::new(bed.host().clock), &foreign).await;
    let _hung = test_host().network.listen(&hung).await.unwrap();
    // The first start also needs a statement from the right host.
    bed.world.rotate_authority(true);
    for (wrong, seconds) in [(foreign, 2), (hung, 2)] {
        set_dns(0, wrong.host().parse().ok());
        assert_starts_within(&bed, seconds).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_server_that_moved_is_found_although_dns_is_slow() {
    let mut bed = bed_with_named_server().await;
    bed.stop_server().await;
    // The agent also needs a statement, and so two connections in a row.
    bed.world.rotate_authority(true);
    let moved = Address::new("127.0.0.9", bed.config.server_addresses[0].port()).unwrap();
    let _server = FakeServer::start_at(&bed.world, &moved).await;
    set_dns(12, moved.host().parse().ok());
    run_until_saved(&mut bed, moved.host()).await;
    assert_starts_within(&bed, 1).await;
}

#[tokio::test(start_paused = true)]
async fn a_damaged_list_of_addresses_is_replaced() {
    let mut bed = bed_with_named_server().await;
    std::fs::write(bed.config.data_dir.join("servers.json"), [0xff; 9]).unwrap();
    run_until_saved(&mut bed, "ca.example.org").await;
}

#[tokio::test(start_paused = true)]
async fn a_node_enrols_although_the_first_addresses_of_its_name_are_hung_and_down() {
    let mut bed = Bed::new().await;
    let port = bed.config.server_addresses[0].port();
    bed.config.server_addresses = vec![Address::new("ca.example.org", port).unwrap()];
    let hung = Address::new("127.0.0.8", port).unwrap();
    let _hung = test_host().network.listen(&hung).await.unwrap();
    set_dns(0, [[127, 0, 0, 8].into(), [127, 0, 0, 9].into(), SERVER_IP]);
    assert_starts_within(&bed, 2).await;
}
