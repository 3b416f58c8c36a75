//! An agent whose evidence can be shown again and again: no person has to bring it back.

use std::{sync::Arc, time::Duration};

use mintmark_identity::{clock::Clock, entry::EntryId, trust_domain::TrustDomain};
use mintmark_proto::mintmark::agent::v1 as pb;
use node_agent::{
    Agent, RunError, RunningAgent,
    attestation::{k8s_psat::PsatSettings, registry::AttestationMethod},
    config::AttestationEvidence,
};

use crate::fake_server::World;
use crate::harness::{Bed, NEARLY_DUE, SHORT_LIFE, entry, wait_state, wait_world, within};
use crate::lifecycle::key_is_learned;

const AGENT: &str = "spiffe://example.org/spire/agent/k8s_psat/prod/node-1";

/// A pod with a token, and an agent that has nothing else.
async fn pod() -> Bed {
    let mut bed = Bed::new().await;
    let token_path = bed.dir.path().join("token");
    std::fs::write(&token_path, "pod-token\n").unwrap();
    bed.config.evidence = AttestationEvidence::Method(AttestationMethod::K8sPsat(PsatSettings {
        cluster: "prod".to_owned(),
        token_path,
    }));
    bed.world.put_entry(entry("a", "/a"));
    bed
}

async fn serves(agent: &RunningAgent) {
    wait_state(agent, |state| {
        state.denial.is_none() && state.svids.len() == 1
    })
    .await;
}

/// Lets the agent's own SVID fall due, and waits until the server has issued so many.
async fn renewed(bed: &Bed, count: usize) {
    bed.clock.advance(NEARLY_DUE);
    bed.world.republish_bundle();
    wait_world(&bed.world, |inner| inner.agents[AGENT].len() >= count).await;
}

#[tokio::test(start_paused = true)]
async fn it_attests_for_each_svid_and_renews_by_key_while_nobody_can_confirm_its_evidence() {
    let bed = pod().await;
    bed.world.with(|inner| inner.agent_ttl = SHORT_LIFE);
    let agent = bed.start().await;
    assert_eq!(agent.agent_id().unwrap().as_str(), AGENT);
    renewed(&bed, 2).await;
    assert_eq!(bed.world.with(|inner| inner.attested), 2);
    bed.world
        .with(|inner| inner.attestation_error_code = Some("MM-1327"));
    renewed(&bed, 3).await;
    assert_eq!(bed.world.with(|inner| inner.attested), 2);
    serves(&agent).await;
}

#[tokio::test(start_paused = true)]
async fn it_renews_by_key_although_the_last_server_that_it_tries_is_down() {
    let mut bed = pod().await;
    let down = "127.0.0.1:1".parse().unwrap();
    bed.config.server_addresses.push(down);
    bed.world.with(|inner| inner.agent_ttl = SHORT_LIFE);
    let agent = bed.start().await;
    bed.world
        .with(|inner| inner.attestation_error_code = Some("MM-1327"));
    renewed(&bed, 2).await;
    assert_eq!(bed.world.with(|inner| inner.attested), 1);
    serves(&agent).await;
}

#[tokio::test(start_paused = true)]
async fn it_comes_back_after_an_eviction_an_expiry_and_the_loss_of_its_data() {
    let bed = pod().await;
    let agent = bed.start().await;
    serves(&agent).await;
    bed.world.with(|inner| inner.evicted = true);
    bed.world.wake();
    wait_world(&bed.world, |inner| inner.attested == 2).await;
    serves(&agent).await;
    agent.stop().await;

    bed.clock.advance(Duration::from_secs(5 * 3_600));
    let agent = bed.start().await;
    serves(&agent).await;
    assert_eq!(bed.world.with(|inner| inner.attested), 3);
    agent.stop().await;

    std::fs::remove_dir_all(&bed.config.data_dir).unwrap();
    std::fs::remove_dir_all(&bed.config.keys_dir).unwrap();
    serves(&bed.start().await).await;
    assert_eq!(bed.world.with(|inner| inner.attested), 4);
}

#[tokio::test(start_paused = true)]
async fn a_restarted_pod_attests_again_although_its_svid_is_fresh() {
    let bed = pod().await;
    bed.start().await.stop().await;
    let agent = bed.start().await;
    wait_world(&bed.world, |inner| inner.attested == 2).await;
    serves(&agent).await;
}

#[tokio::test(start_paused = true)]
async fn a_replaced_node_that_cannot_attest_still_applies_withdrawals_in_time() {
    for code in ["MM-1220", "MM-1327"] {
        let bed = pod().await;
        let agent = bed.start().await;
        serves(&agent).await;
        bed.world
            .with(|inner| inner.attestation_error_code = Some(code));
        let started = tokio::time::Instant::now();
        let node = Some(pb::Node {
            replaced: true,
            ..Default::default()
        });
        bed.world.push(pb::Update {
            node,
            ..Default::default()
        });
        bed.world.remove_entry("a");
        wait_state(&agent, |state| state.svids.is_empty()).await;
        assert!(started.elapsed() < Duration::from_secs(5), "{code}");
    }
}

#[tokio::test(start_paused = true)]
async fn the_agent_joins_a_reinitialized_cluster() {
    let mut bed = pod().await;
    for _ in 0..5 {
        bed.world.republish_bundle();
    }
    let agent = bed.start().await;
    serves(&agent).await;
    key_is_learned(&bed).await;
    agent.stop().await;
    bed.stop_server().await;

    // It has other keys, and little has happened in it yet.
    bed.world = World::new(Arc::clone(&bed.clock) as Arc<dyn Clock>);
    bed.world.put_entry(entry("b", "/b"));
    let bundle = bed.config.trust_bundle_path.clone().unwrap();
    std::fs::write(bundle, bed.world.bundle().to_document()).unwrap();
    bed.restart_server().await;
    let new = EntryId::parse("b").unwrap();
    for _ in 0..2 {
        let agent = bed.start().await;
        wait_state(&agent, |state| state.svids.keys().eq([&new])).await;
        // The pin is saved in the background, at the latest when the agent stops.
        agent.stop().await;
        let learned = bed.config.data_dir.join("trust-domain-key.json");
        let learned = std::fs::read_to_string(learned).unwrap();
        assert!(learned.contains(&hex::encode(bed.world.pin())));
    }
}

#[tokio::test(start_paused = true)]
async fn a_refusal_is_temporary_and_a_ban_lasts_until_lifted() {
    let bed = pod().await;
    bed.world
        .with(|inner| inner.attestation_error_code = Some("MM-1220"));
    let mut agent = bed.launch().await;
    // An operator corrects the server's configuration.
    bed.world.with(|inner| inner.attestation_error_code = None);
    within(agent.wait_until_ready()).await.unwrap();

    bed.world.with(|inner| inner.banned = true);
    bed.world.wake();
    for _ in 0..2 {
        let RunError::Agent(error) = within(agent.wait_for_failure()).await else {
            panic!("it is banned")
        };
        assert!(error.to_string().starts_with("MM-2011"), "{error}");
        agent.stop().await;
        agent = bed.launch().await;
    }
    agent.stop().await;
    bed.world.with(|inner| inner.banned = false);
    serves(&bed.start().await).await;
}

#[tokio::test(start_paused = true)]
async fn another_trust_domain_inherits_nothing_and_a_mistyped_one_can_be_corrected() {
    let mut bed = pod().await;
    let first = bed.start().await;
    serves(&first).await;
    key_is_learned(&bed).await;
    first.stop().await;
    bed.stop_server().await;
    let old_files: Vec<_> = [&bed.config.data_dir, &bed.config.keys_dir]
        .into_iter()
        .flat_map(|directory| std::fs::read_dir(directory).unwrap())
        .map(|file| file.unwrap().path())
        .map(|path| (std::fs::read(&path).unwrap(), path))
        .collect();

    let mut config = bed.config.clone();
    config.trust_domain = TrustDomain::parse("other.org").unwrap();
    let mut pinned = config.clone();
    pinned.trust_domain_key = Some([1; 32]);
    let refusal = Agent::start(bed.host(), pinned).await.unwrap_err();
    assert!(refusal.to_string().starts_with("MM-2026"), "{refusal}");

    let other = Agent::start(bed.host(), config).await.unwrap();
    assert_eq!(other.agent_id(), None);
    for (content, path) in old_files {
        let name = path.file_name().unwrap().to_str().unwrap();
        let is_neutral = ["lock", "bundle.origin"].contains(&name) || name.starts_with("cache-");
        assert!(
            is_neutral || std::fs::read(&path).ok() != Some(content),
            "{name} remains"
        );
    }
    other.stop().await;

    bed.restart_server().await;
    serves(&bed.start().await).await;
}
