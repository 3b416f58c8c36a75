//! An enrolment's load on the servers, and the confidentiality of its evidence.

use std::{sync::atomic::Ordering, time::Duration};

use mintmark_identity::spiffe_id::SpiffeId;
use node_agent::config::CacheKeyLocation;

use crate::{
    fake_log::counted,
    fake_server::{TOKEN, domain},
    harness::*,
};

async fn bed_with_pin() -> Bed {
    let mut bed = Bed::new().await;
    bed.config.trust_bundle_path = None;
    bed.config.trust_domain_key = Some(bed.world.pin());
    bed
}

#[tokio::test(start_paused = true)]
async fn an_enrolment_takes_two_handshakes_one_statement_one_stream_and_one_issuance() {
    for mut bed in [bed_with_pin().await, Bed::new().await] {
        bed.config.probes_address = Some("127.0.0.1:0".parse().unwrap());
        bed.world.put_entry(entry("a", "/a"));
        bed.world.put_entry(entry("b", "/b"));
        let agent = bed.start().await;
        wait_state(&agent, |state| state.svids.len() == 2).await;
        // The background work counts too.
        counted(&agent, "in", 1).await;
        within(async {
            while !bed.config.data_dir.join("last-statement.pb").exists() {
                tick().await;
            }
        })
        .await;
        let world = &bed.world;
        assert_eq!(world.with(|inner| inner.handshakes), 2);
        assert_eq!(world.with(|inner| inner.log.key_asked), 1, "statements");
        assert_eq!(world.streams.load(Ordering::SeqCst), 1);
        assert_eq!(world.issue_calls.load(Ordering::SeqCst), 1);
    }
}

async fn assert_token_is_withheld(bed: &Bed) {
    let _agent = bed.launch().await;
    wait_world(&bed.world, |inner| inner.log.key_asked > 0).await;
    tokio::time::sleep(Duration::from_millis(300)).await;
    assert!(bed.world.with(|inner| inner.handshakes) > 1);
    assert_eq!(bed.world.with(|inner| inner.tokens[TOKEN]), None);
}

fn present_workload_svid(bed: &Bed) {
    let workload = SpiffeId::from_path(&domain(), "/workload").unwrap();
    bed.world.with(|inner| inner.server_id = workload);
}

#[tokio::test(start_paused = true)]
async fn a_workload_that_relays_a_valid_statement_does_not_get_the_token() {
    let bed = bed_with_pin().await;
    present_workload_svid(&bed);
    assert_token_is_withheld(&bed).await;
}

#[tokio::test(start_paused = true)]
async fn a_server_whose_authority_is_not_in_the_statement_does_not_get_the_token() {
    let bed = bed_with_pin().await;
    bed.world.rotate_authority(false);
    bed.world
        .with(|inner| inner.outdated_statements = usize::MAX);
    assert_token_is_withheld(&bed).await;
}

#[tokio::test(start_paused = true)]
async fn the_connection_of_the_statement_verifies_its_peer_when_it_reconnects() {
    let mut bed = bed_with_pin().await;
    bed.world.with(|inner| inner.lose_replies = usize::MAX);
    let _agent = bed.launch().await;
    within(async {
        while bed.world.with(|inner| inner.lose_replies) == usize::MAX {
            tick().await;
        }
    })
    .await;
    bed.stop_server().await;
    let replies_left = bed.world.with(|inner| inner.lose_replies);
    present_workload_svid(&bed);
    bed.restart_server().await;
    tokio::time::sleep(Duration::from_secs(1)).await;
    assert!(bed.world.with(|inner| inner.handshakes) > 1);
    assert_eq!(bed.world.with(|inner| inner.lose_replies), replies_left);
}

#[tokio::test(start_paused = true)]
async fn a_hung_server_barely_delays_a_restart_without_a_cache() {
    let mut bed = Bed::new().await;
    bed.config.cache_key = CacheKeyLocation::Off;
    bed.start().await.stop().await;
    let (host, any_port) = (bed.host(), "127.0.0.1:0".parse().unwrap());
    let hung = host.network.listen(&any_port).await.unwrap();
    let address = hung.local_address().parse().unwrap();
    bed.config.server_addresses.push(address);
    // The agent picks its first server at random.
    for _ in 0..6 {
        let agent = tokio::time::timeout(Duration::from_secs(3), bed.start()).await;
        agent.unwrap().stop().await;
    }
}
