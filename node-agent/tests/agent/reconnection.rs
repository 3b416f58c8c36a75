//! Workloads are served while the agent replaces its connection.

use std::{sync::atomic::Ordering, time::Duration};

use node_agent::{code, grpc_status::status_with_code};
use tokio::time::{sleep, timeout};
use tonic::Code;

use crate::{
    fake_server::denied,
    harness::{Bed, SHORT_LIFE, entry, wait_state, wait_world},
    network::test_host,
    workload_api::fetch_jwt,
};

#[tokio::test(start_paused = true)]
async fn tokens_and_withdrawals_arrive_while_a_new_svid_gets_no_connection() {
    let mut bed = Bed::new().await;
    bed.world.with(|inner| inner.agent_ttl = SHORT_LIFE);
    bed.world.put_entry(entry("a", "/a"));
    let agent = bed.start().await;
    let id = agent.agent_id().unwrap().to_string();
    let any_port = "127.0.0.1:0".parse().unwrap();
    let hung = test_host().network.listen(&any_port).await.unwrap();
    bed.config.server_addresses = vec![hung.local_address().parse().unwrap()];
    agent.reload(&bed.config, &bed.config);
    sleep(SHORT_LIFE / 2).await;
    wait_world(&bed.world, |inner| inner.agents[&id].len() == 2).await;
    fetch_jwt(&bed, &["db"], "").await.unwrap();
    bed.world.remove_entry("a");
    let withdrawn = wait_state(&agent, |state| state.entries.is_empty());
    timeout(Duration::from_secs(1), withdrawn).await.unwrap();
    assert_eq!(bed.world.streams.load(Ordering::SeqCst), 1);
}

#[tokio::test(start_paused = true)]
async fn a_request_that_is_rejected_just_before_the_new_svid_arrives_is_repeated() {
    let bed = Bed::new().await;
    bed.world.put_entry(entry("a", "/a"));
    let agent = bed.start().await;
    wait_state(&agent, |state| state.svids.len() == 1).await;
    bed.world.set_denies(Some("MM-1106"));
    let renewal = async {
        sleep(Duration::from_millis(500)).await;
        assert!(bed.world.denials.load(Ordering::SeqCst) > 0);
        bed.world.set_denies(None);
        bed.world
            .with(|inner| inner.stream_error = Some(denied("MM-1106")));
        bed.world.wake();
    };
    let (token, ()) = tokio::join!(fetch_jwt(&bed, &["db"], ""), renewal);
    token.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_request_outlasts_the_shutdown_of_the_server_behind_the_only_address() {
    let bed = Bed::new().await;
    bed.world.put_entry(entry("a", "/a"));
    let agent = bed.start().await;
    wait_state(&agent, |state| state.svids.len() == 1).await;
    let status = status_with_code(Code::Unavailable, code::SHUTTING_DOWN, "shutting down");
    bed.world
        .with(|inner| inner.refuse.insert("*".to_owned(), status));
    let restart = async {
        sleep(Duration::from_millis(500)).await;
        bed.world.with(|inner| inner.refuse.clear());
    };
    let (token, ()) = tokio::join!(fetch_jwt(&bed, &["db"], ""), restart);
    token.unwrap();
}
