//! The agent's errors and log messages include the codes of `docs/errors.md`.

use std::time::Duration;

use mintmark_proto::mintmark::agent::v1 as pb;
use mintmark_runtime::{Host, disk::MODE_SECRET, testing::CapturedLog};
use node_agent::{Agent, RunError, config::AttestationEvidence};

use crate::fake_server::FakeServer;
use crate::harness::{Bed, entry, wait_state, within};
use crate::lifecycle::key_is_learned;
use crate::sds::{Envoy, request};

/// Waits until a line has these texts.
async fn wait_for_line(log: &CapturedLog, texts: &[&str]) {
    let waiting = async {
        while log.count(texts) == 0 {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    within(waiting).await;
}

#[tokio::test(start_paused = true)]
async fn an_agent_without_servers_says_so_after_some_attempts() {
    let mut bed = Bed::new().await;
    let (log, _guard) = CapturedLog::start();
    let _agent = bed.start().await;
    bed.stop_server().await;
    wait_for_line(&log, &["WARN", "MM-2024", "no server is reachable"]).await;
}

#[tokio::test(start_paused = true)]
async fn when_a_server_tells_of_the_bundle_that_the_agent_has_the_next_one_is_asked_at_once() {
    let mut bed = Bed::new().await;
    let agent = bed.start().await;
    key_is_learned(&bed).await;
    agent.stop().await;
    bed.stop_server().await;
    // The agent was offline until its SVID expired, and the authority was replaced meanwhile. The
    // first server that it contacts is unaware of the replacement.
    bed.clock.advance(Duration::from_secs(5 * 3_600));
    bed.world.rotate_authority(true);
    bed.world.with(|inner| inner.outdated_statements = 1);
    bed.restart_server().await;
    let other = FakeServer::start(&bed.world).await;
    bed.config.server_addresses.push(other.address.clone());
    bed.config.evidence = AttestationEvidence::None;
    let (log, _guard) = CapturedLog::start();
    let agent = bed.launch().await;
    bed.world.put_entry(entry("a", "/a"));
    wait_state(&agent, |state| !state.svids.is_empty()).await;
    assert_eq!(bed.world.with(|inner| inner.outdated_statements), 0);
    assert_eq!(log.count(&["failed to get the agent SVID; retrying"]), 0);
}

#[tokio::test(start_paused = true)]
async fn an_invalid_entry_is_reported_and_not_served() {
    let bed = Bed::new().await;
    let (log, _guard) = CapturedLog::start();
    let agent = bed.start().await;
    let malformed = mintmark_proto::mintmark::state::v1::Entry {
        id: "bad".into(),
        ..Default::default()
    };
    bed.world.push(pb::Update {
        entries: vec![malformed],
        ..pb::Update::default()
    });
    wait_for_line(&log, &["ERROR", "MM-2030", "bad"]).await;
    bed.world.put_entry(entry("good", "/good"));
    let state = wait_state(&agent, |state| state.svids.len() == 1).await;
    assert_eq!(state.svids.len(), 1);
}

#[tokio::test(start_paused = true)]
async fn an_altered_sealed_cache_is_discarded_and_reported() {
    let bed = Bed::new().await;
    bed.world.put_entry(entry("a", "/a"));
    let agent = bed.start().await;
    wait_state(&agent, |state| state.svids.len() == 1).await;
    agent.stop().await;
    let file = bed.config.data_dir.join("cache.sealed");
    let disk = Host::os().disk;
    let mut bytes = disk.read(&file).unwrap();
    bytes[80] ^= 1;
    disk.write_atomic(&file, &bytes, MODE_SECRET).unwrap();
    let (log, _guard) = CapturedLog::start();
    let again = bed.start().await;
    wait_for_line(&log, &["MM-2028", "cache.sealed"]).await;
    // Nothing is lost but time: the server gives another SVID.
    wait_state(&again, |state| state.svids.len() == 1).await;
}

#[tokio::test(start_paused = true)]
async fn a_data_directory_that_cannot_be_made_ends_the_start() {
    let mut bed = Bed::new().await;
    let file = bed.dir.path().join("file");
    let disk = Host::os().disk;
    disk.write_atomic(&file, b"no folder", MODE_SECRET).unwrap();
    bed.config.data_dir = file.join("data");
    let error = Agent::start(bed.host(), bed.config.clone())
        .await
        .unwrap_err();
    assert!(error.to_string().starts_with("MM-2027: "), "{error}");
    assert_eq!(error.exit_code(), 73);
}

#[tokio::test(start_paused = true)]
async fn an_agent_without_credentials_reports_what_is_missing() {
    let mut bed = Bed::new().await;
    bed.config.evidence = AttestationEvidence::None;
    let mut agent = bed.launch().await;
    let RunError::Agent(error) = within(agent.wait_for_failure()).await else {
        panic!()
    };
    assert!(error.to_string().starts_with("MM-2029: "), "{error}");
}

#[tokio::test(start_paused = true)]
async fn an_envoy_that_refuses_without_end_does_not_fill_the_log() {
    let bed = Bed::new().await;
    bed.world.put_entry(entry("a", "/a"));
    let (log, _guard) = CapturedLog::start();
    let _agent = bed.start().await;
    let mut envoy = Envoy::open(&bed, request(&["default"])).await;
    let first = envoy.next().await.unwrap();
    for _ in 0..1_000 {
        envoy.refuse(&first, &["default"]).await;
    }
    // It is answered after all of them.
    envoy.acknowledge(&first, &["default", "ROOTCA"]).await;
    envoy.next().await.unwrap();
    // One a second, however slow the machine is.
    let told = log.count(&["Envoy rejected a secret"]);
    assert!((1..100).contains(&told), "{told}");
}
