//! An agent that is unknown to its servers keeps serving and recovers automatically, because the
//! servers may have lost their data.

use std::{collections::BTreeMap, sync::atomic::Ordering, time::Duration};

use mintmark_identity::{spiffe_id::SpiffeId, tls::BundleSource as _};
use node_agent::{RunningAgent, config::AttestationEvidence};

use crate::{fake_server::TOKEN, harness::*, health::probe};

const HOUR: Duration = Duration::from_secs(3_600);
const NAME: &str = "spiffe://example.org/node/web-1";

/// The servers' records of agents.
type Known = BTreeMap<String, Vec<[u8; 32]>>;

/// An agent whose SVID of its own expired long before those of its workload, and servers that have forgotten it.
async fn forgotten() -> (Bed, RunningAgent, Known) {
    let mut bed = Bed::new().await;
    bed.config.probes_address = Some("127.0.0.1:0".parse().unwrap());
    bed.config.evidence = AttestationEvidence::JoinTokenFile(bed.dir.path().join("token"));
    std::fs::write(bed.dir.path().join("token"), TOKEN).unwrap();
    bed.world.with(|inner| inner.x509_ttl = 20 * HOUR);
    let mut entry = entry("a", "/a");
    entry.parent_id = SpiffeId::parse(NAME).unwrap();
    bed.world.put_entry(entry);
    let agent = bed.start().await;
    wait_state(&agent, |state| state.svids.len() == 1).await;
    let known = bed.world.with(|inner| std::mem::take(&mut inner.agents));
    bed.clock.advance(2 * HOUR);
    bed.world.republish_bundle();
    says(&agent, "\"refused\"").await;
    (bed, agent, known)
}

/// Waits until the probes say so.
async fn says(agent: &RunningAgent, cause: &str) {
    let told = async {
        while !probe(agent, "/ready").await.contains(cause) {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    within(told).await;
}

#[tokio::test(start_paused = true)]
async fn an_agent_that_servers_have_forgotten_serves_on_and_returns_by_itself() {
    let (bed, agent, known) = forgotten().await;
    assert_eq!(ids(&bed.first_x509().await.unwrap()), ["/a"]);
    agent.stop().await;

    // After a restart, the agent serves from its sealed cache.
    let agent = bed.launch().await;
    assert_eq!(ids(&bed.first_x509().await.unwrap()), ["/a"]);
    says(&agent, "\"refused\"").await;

    bed.world.with(|inner| inner.agents = known);
    says(&agent, "200 OK").await;
    assert_eq!(ids(&bed.first_x509().await.unwrap()), ["/a"]);
}

#[tokio::test(start_paused = true)]
async fn an_outage_does_not_hide_the_last_refusal() {
    let (mut bed, agent, _) = forgotten().await;
    bed.stop_server().await;
    tokio::time::sleep(HOUR / 4).await;
    let refusal = agent.server_refusal_message().unwrap();
    assert!(refusal.contains("MM-2013"), "{refusal}");
}

#[tokio::test(start_paused = true)]
async fn what_a_refused_agent_suggests_gives_the_machine_its_name_back() {
    let (bed, agent, _) = forgotten().await;
    let refusal = agent.server_refusal_message().unwrap();
    let command = format!("`mintmark token create --spiffe-id {NAME}`");
    assert!(
        refusal.contains("MM-2013") && refusal.contains(&command),
        "{refusal}"
    );
    bed.world
        .with(|inner| inner.tokens.insert("another".to_owned(), None));
    std::fs::write(bed.dir.path().join("token"), "another").unwrap();
    says(&agent, "200 OK").await;
    assert!(agent.agent_id().unwrap().as_str().ends_with("/another"));
}

#[tokio::test(start_paused = true)]
async fn an_agent_that_missed_a_new_trust_domain_key_says_how_it_returns() {
    let mut bed = Bed::new().await;
    bed.config.probes_address = Some("127.0.0.1:0".parse().unwrap());
    bed.config.trust_domain_key = Some(bed.world.pin());
    bed.config.evidence = AttestationEvidence::JoinTokenFile(bed.dir.path().join("token"));
    std::fs::write(bed.dir.path().join("token"), TOKEN).unwrap();
    let mut entry = entry("a", "/a");
    entry.parent_id = SpiffeId::parse(NAME).unwrap();
    bed.world.put_entry(entry);
    let agent = bed.start().await;
    wait_state(&agent, |state| state.svids.len() == 1).await;
    agent.stop().await;
    bed.stop_server().await;
    bed.world.replace_trust_domain_key();
    bed.world.rotate_authority(false);
    bed.restart_server().await;
    bed.clock.advance(HOUR / 2);
    let agent = bed.launch().await;
    says(&agent, "\"refused\"").await;
    let refusal = agent.server_refusal_message().unwrap();
    let command = format!("`mintmark token create --spiffe-id {NAME}`");
    assert!(
        refusal.contains("trust-domain key was replaced") && refusal.contains(&command),
        "{refusal}"
    );
    assert_eq!(ids(&bed.first_x509().await.unwrap()), ["/a"]);
}

#[tokio::test(start_paused = true)]
async fn a_denial_by_a_server_that_is_behind_the_agent_costs_nothing() {
    for code in ["MM-1103", "MM-1105"] {
        let mut bed = Bed::new().await;
        bed.world.put_entry(entry("a", "/a"));
        let agent = bed.start().await;
        let last = bed.world.republish_bundle();
        wait_state(&agent, |state| {
            state.svids.len() == 1 && state.position.is_some_and(|at| at.index == last)
        })
        .await;
        // An older copy of its data.
        bed.world.with(|inner| inner.bundle_sequence -= 1);
        bed.world.set_denies(Some(code));
        bed.stop_server().await;
        bed.restart_server().await;
        let denied = async {
            while bed.world.denials.load(Ordering::SeqCst) < 3 {
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        };
        within(denied).await;
        assert_eq!(ids(&bed.first_x509().await.unwrap()), ["/a"]);
        bed.world.with(|inner| inner.bundle_sequence += 1);
        bed.world.set_denies(None);
        bed.world.put_entry(entry("b", "/b"));
        wait_state(&agent, |state| state.svids.len() == 2).await;
    }
}

#[tokio::test(start_paused = true)]
async fn servers_that_went_on_from_a_back_up_are_shown_the_last_statement_before_their_first_update()
 {
    let mut bed = Bed::new().await;
    bed.world.put_entry(entry("a", "/a"));
    let agent = bed.start().await;
    wait_state(&agent, |state| state.svids.len() == 1).await;
    let file = bed.config.data_dir.join("last-statement.pb");
    let kept = async {
        while !file.exists() {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    within(kept).await;
    bed.stop_server().await;
    // They have lost the authority that signed everything, and take it back when they hear of it.
    let lost = bed.world.authority();
    bed.world.rotate_authority(false);
    bed.world.with(|inner| {
        inner.epoch = 2;
        inner.lost_anchor = Some(lost.x509.certificate_der().to_vec());
    });
    bed.restart_server().await;
    let state = wait_state(&agent, |state| {
        state.position.is_some_and(|position| position.epoch == 2)
    })
    .await;
    assert_eq!(state.svids.len(), 1, "its authority is in the bundle again");
    assert_eq!(bed.world.bundles().iter().next().unwrap().x509.len(), 2);
}
