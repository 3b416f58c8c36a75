//! Issuance follows running workloads: entries that many nodes share get an SVID on first use only.

use std::{sync::atomic::Ordering, time::Duration};

use mintmark_identity::{clock::Clock as _, entry::EntryId};
use mintmark_proto::mintmark::agent::v1 as pb;
use node_agent::{RunningAgent, cache::state::AgentState};
use prost::Message as _;

use crate::harness::*;

const MINUTE: Duration = Duration::from_secs(60);

fn id(text: &str) -> EntryId {
    EntryId::parse(text).unwrap()
}

/// A server with an entry for this node alone, and two shared ones, of which `used` matches this process.
async fn bed() -> Bed {
    let bed = Bed::new().await;
    bed.world.with(|inner| {
        inner.agent_ttl = 20 * 60 * MINUTE;
        inner.x509_ttl = 60 * MINUTE;
        inner.shared_entries = Some(["used", "unused"].map(str::to_owned).into());
    });
    bed.world.put_entry(entry("used", "/used"));
    for name in ["own", "unused"] {
        let other = entry_for(name, &format!("/{name}"), &["k8s:ns:other"]);
        bed.world.put_entry(other);
    }
    bed
}

/// Advances the clock, and waits until the node's own entry has been renewed.
async fn pass(bed: &Bed, agent: &RunningAgent, time: Duration) {
    bed.clock.advance(time);
    let now = bed.clock.now();
    // A step of the clock alone wakes nothing.
    bed.world.push(pb::Update::default());
    let is_renewed = |state: &AgentState| {
        let svid = state.svids.get(&id("own"));
        svid.is_some_and(|svid| svid.received_at >= now)
    };
    wait_state(agent, is_renewed).await;
}

#[tokio::test(start_paused = true)]
async fn a_polled_identity_is_issued_on_first_use_and_renewed_across_restarts_until_it_is_unused() {
    let mut bed = bed().await;
    let agent = bed.start().await;
    let state = wait_state(&agent, |state| !state.svids.is_empty()).await;
    assert!(state.svids.keys().eq([&id("own")]));
    let first = bed.first_x509().await.unwrap();
    assert_eq!(ids(&first), ["/used"]);
    agent.stop().await;

    let agent = bed.start().await;
    pass(&bed, &agent, 35 * MINUTE).await;
    agent.stop().await;
    bed.stop_server().await;
    bed.clock.advance(35 * MINUTE);
    let agent = bed.start().await;
    let offline = bed.first_x509().await.unwrap();
    assert_ne!(offline.svids[0].x509_svid, first.svids[0].x509_svid);
    agent.stop().await;

    bed.clock.advance(90 * MINUTE);
    bed.restart_server().await;
    let agent = bed.start().await;
    let state = wait_state(&agent, |state| !state.svids.is_empty()).await;
    assert!(state.svids.keys().eq([&id("own")]));
    let issued = bed.world.with(|inner| inner.issued.clone());
    assert!(issued.iter().all(|(name, _)| !name.contains("unused")));
}

#[tokio::test(start_paused = true)]
async fn after_the_servers_are_upgraded_the_agent_learns_once_which_entries_are_shared() {
    let mut bed = bed().await;
    let shared = bed.world.with(|inner| inner.shared_entries.take());
    let agent = bed.start().await;
    // As with servers of release 0.3, everything is prefetched.
    wait_state(&agent, |state| state.svids.len() == 3).await;
    bed.stop_server().await;
    bed.world.with(|inner| inner.shared_entries = shared);
    bed.restart_server().await;
    bed.world.push(pb::Update::default());
    wait_state(&agent, |state| !state.has_unclassified_entries).await;
    pass(&bed, &agent, 35 * MINUTE).await;
    assert_eq!(agent.state().svids.len(), 1);
    agent.stop().await;
    let agent = bed.start().await;
    pass(&bed, &agent, 35 * MINUTE).await;
    let resumed = bed.world.with(|inner| inner.resumed_from.clone());
    let complete = resumed.iter().filter(|from| from.is_none());
    assert_eq!(complete.count(), 2, "{resumed:?}");
}

#[tokio::test(start_paused = true)]
async fn the_first_update_of_a_hundred_thousand_entries_fits_the_message_limit() {
    let name = "n".repeat(253);
    let selectors =
        ["ns", "sa", "pod-name", "container-image"].map(|key| format!("k8s:{key}:{name}"));
    let selectors = selectors.each_ref().map(String::as_str);
    let large = entry_for(&"e".repeat(36), &format!("/{name}/{name}"), &selectors);
    let update = pb::Update {
        entries: vec![(&large).into()],
        shared_entry_ids: vec![large.id.to_string()],
        ..pb::Update::default()
    };
    // One message that is as large as 100,000 such entries.
    let padding = pb::Bundle {
        trust_domain: String::new(),
        document: vec![0; update.encoded_len() * 100_000],
        sequence: 0,
    };
    let bed = Bed::new().await;
    let agent = bed.start().await;
    let at = bed.world.push(pb::Update {
        bundles: vec![padding],
        ..pb::Update::default()
    });
    wait_state(&agent, |state| state.position.unwrap().index == at).await;
    assert_eq!(bed.world.streams.load(Ordering::SeqCst), 1);
}

#[tokio::test(start_paused = true)]
async fn routine_renewals_that_the_server_holds_back_do_not_delay_a_first_svid() {
    let bed = Bed::new().await;
    bed.world.with(|inner| inner.agent_ttl = 20 * 60 * MINUTE);
    let agent = bed.start().await;
    let calls = async |count| {
        while bed.world.issue_calls.load(Ordering::SeqCst) < count {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    let routine = ["a", "b", "c", "d"];
    for name in routine {
        bed.world.put_entry(entry(name, "/routine"));
    }
    wait_state(&agent, |state| state.svids.len() == 4).await;
    bed.world.gate.send_replace(false);
    // They get only half of the batches.
    let count = bed.world.issue_calls.load(Ordering::SeqCst) + 2;
    for name in routine {
        let mut changed = entry(name, "/routine");
        changed.dns_names = vec!["routine.test".to_owned()];
        bed.world.put_entry(changed);
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    within(calls(count)).await;
    assert_eq!(bed.world.issue_calls.load(Ordering::SeqCst), count);
    bed.world.put_entry(entry("new", "/new"));
    // Shorter than the deadline of the calls that are held back.
    let sent = tokio::time::timeout(PATIENCE / 2, calls(count + 1)).await;
    assert!(sent.is_ok());
}
