//! Renewal: at half life, after taint and revocation, with failing servers.

use std::{sync::atomic::Ordering, time::Duration};

use mintmark_proto::mintmark::agent::v1 as pb;
use tonic::{Code, Status};

use crate::harness::{
    Bed, NEARLY_DUE, SHORT_LIFE, entry, entry_for, ids, next, serial, silent, tick, wait_state,
    wait_world,
};

#[tokio::test(start_paused = true)]
async fn an_svid_is_renewed_with_a_new_key_well_before_it_ends_and_pushed() {
    let bed = Bed::new().await;
    bed.world.with(|inner| inner.x509_ttl = SHORT_LIFE);
    bed.world.put_entry(entry("a", "/a"));
    let agent = bed.start().await;
    let mut stream = bed.x509().await.unwrap();
    let mut last = next(&mut stream).await.unwrap().svids.remove(0);
    for _ in 0..3 {
        let end = agent
            .state()
            .svids
            .values()
            .next()
            .unwrap()
            .validity
            .not_after;
        bed.clock.advance(NEARLY_DUE);
        // The agent looks at the clock, and waits for the rest.
        bed.world.push(pb::Update::default());
        let fresh = next(&mut stream).await.unwrap().svids.remove(0);
        assert_ne!(serial(&fresh.x509_svid), serial(&last.x509_svid));
        assert_ne!(
            fresh.x509_svid_key, last.x509_svid_key,
            "each SVID has a key of its own"
        );
        let now = mintmark_identity::clock::Clock::now(&*bed.clock);
        assert!(now < end, "the SVID before it is still valid");
        last = fresh;
    }
}

#[tokio::test(start_paused = true)]
async fn a_failed_renewal_keeps_the_valid_svid_and_is_tried_again() {
    let bed = Bed::new().await;
    bed.world.put_entry(entry("a", "/a"));
    let agent = bed.start().await;
    let mut stream = bed.x509().await.unwrap();
    let first = next(&mut stream).await.unwrap();
    let refuse = Status::unavailable("try again later");
    bed.world
        .with(|inner| inner.refuse.insert("*".to_owned(), refuse));
    let calls = bed.world.issue_calls.load(Ordering::SeqCst);
    bed.clock.advance(Duration::from_secs(1_800));
    bed.world.push(pb::Update::default());
    wait_state(&agent, |state| state.position.unwrap().index == 2).await;
    let mut states = agent.watch_state();
    // Two attempts prove that the agent keeps retrying.
    let tried = async {
        while bed.world.issue_calls.load(Ordering::SeqCst) < calls + 2 {
            let _ = tokio::time::timeout(Duration::from_millis(20), states.changed()).await;
        }
    };
    crate::harness::within(tried).await;
    assert!(silent(&mut stream).await, "the stream keeps what it has");
    assert_eq!(bed.first_x509().await.unwrap(), first);
    bed.world.with(|inner| inner.refuse.clear());
    let renewed = next(&mut stream).await.unwrap();
    assert_ne!(
        serial(&renewed.svids[0].x509_svid),
        serial(&first.svids[0].x509_svid)
    );
}

#[tokio::test(start_paused = true)]
async fn a_server_that_comes_back_is_asked_at_once_for_what_is_missing() {
    let mut bed = Bed::new().await;
    bed.world.put_entry(entry("a", "/a"));
    let agent = bed.start().await;
    wait_state(&agent, |state| state.svids.len() == 1).await;
    bed.stop_server().await;
    bed.world.put_entry(entry("b", "/b"));
    bed.restart_server().await;
    wait_state(&agent, |state| state.svids.len() == 2).await;
    let resumed = bed.world.with(|inner| inner.resumed_from.clone());
    assert_eq!(
        resumed.last().unwrap(),
        &Some((1, 1)),
        "it resumed from where it was"
    );
}

#[tokio::test(start_paused = true)]
async fn one_entry_that_is_refused_does_not_hold_back_the_others() {
    let bed = Bed::new().await;
    let refused = Status::new(Code::FailedPrecondition, "not this one");
    bed.world
        .with(|inner| inner.refuse.insert("bad".to_owned(), refused));
    bed.world.put_entry(entry("bad", "/bad"));
    bed.world.put_entry(entry("good", "/good"));
    let agent = bed.start().await;
    wait_state(&agent, |state| state.svids.len() == 1).await;
    assert_eq!(ids(&bed.first_x509().await.unwrap()), ["/good"]);
}

#[tokio::test(start_paused = true)]
async fn a_tainted_authority_has_everything_under_it_renewed() {
    let bed = Bed::new().await;
    bed.world.put_entry(entry("a", "/a"));
    let agent = bed.start().await;
    let mut stream = bed.x509().await.unwrap();
    let first = next(&mut stream).await.unwrap();
    let old = bed.world.authority().x509.id().to_owned();
    bed.world.rotate_authority(true);
    let bundles = next(&mut stream).await.unwrap();
    assert_eq!(
        serial(&bundles.svids[0].x509_svid),
        serial(&first.svids[0].x509_svid)
    );
    bed.world.taint(&old);
    wait_state(&agent, |state| state.tainted_authorities.contains_key(&old)).await;
    // Renewals are spread over the ten seconds after the taint. Skip that delay.
    bed.clock.advance(Duration::from_secs(11));
    bed.world.push(pb::Update::default());
    let renewed = next(&mut stream).await.unwrap();
    assert_ne!(
        serial(&renewed.svids[0].x509_svid),
        serial(&first.svids[0].x509_svid)
    );
    let id = bed.world.authority().x509.id().to_owned();
    assert!(
        agent
            .state()
            .svids
            .values()
            .all(|svid| svid.authority_id == id)
    );
}

#[tokio::test(start_paused = true)]
async fn an_authority_that_leaves_the_bundle_takes_its_svids_along() {
    let bed = Bed::new().await;
    bed.world.put_entry(entry("a", "/a"));
    let agent = bed.start().await;
    let mut stream = bed.x509().await.unwrap();
    let first = next(&mut stream).await.unwrap();
    bed.world.rotate_authority(false);
    let id = bed.world.authority().x509.id().to_owned();
    wait_state(&agent, |state| {
        state.svids.values().any(|svid| svid.authority_id == id)
    })
    .await;
    let renewed = loop {
        let message = next(&mut stream).await.unwrap();
        if serial(&message.svids[0].x509_svid) != serial(&first.svids[0].x509_svid) {
            break message;
        }
    };
    assert_eq!(
        renewed.svids[0].bundle,
        bed.world.authority().x509.certificate_der()
    );
}

/// A server may sign with an authority of which the agent has not heard yet.
#[tokio::test(start_paused = true)]
async fn an_svid_that_did_not_verify_is_asked_for_again_as_soon_as_its_authority_is_known() {
    let bed = Bed::new().await;
    let agent = bed.start().await;
    bed.world.replace_authority_silently();
    bed.world.put_entry(entry("a", "/a"));
    let calls = || bed.world.issue_calls.load(Ordering::SeqCst);
    // Cause enough consecutive failures that the backoff far exceeds the test's timeout.
    let fail = async {
        while calls() < 8 {
            bed.clock.advance(Duration::from_secs(60));
            bed.world.push(pb::Update::default());
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    };
    crate::harness::within(fail).await;
    assert!(agent.state().svids.is_empty());
    bed.world.republish_bundle();
    wait_state(&agent, |state| state.svids.len() == 1).await;
}

#[tokio::test(start_paused = true)]
async fn svids_above_the_cache_limit_are_issued_when_somebody_asks() {
    let mut bed = Bed::new().await;
    bed.config.limits.x509_svids = 3;
    for number in 0..6 {
        let id = format!("e{number}");
        bed.world
            .put_entry(entry_for(&id, &format!("/{id}"), &["unix:uid:4294967294"]));
    }
    bed.world.put_entry(entry("z", "/z"));
    let mut lazy = entry("lazy", "/lazy");
    lazy.disable_x509_svid_prefetch = true;
    bed.world.put_entry(lazy);
    let agent = bed.start().await;
    wait_state(&agent, |state| state.svids.len() == 3).await;
    assert_eq!(ids(&bed.first_x509().await.unwrap()), ["/lazy", "/z"]);
}

#[tokio::test(start_paused = true)]
async fn many_entries_are_asked_for_in_few_batches() {
    let mut bed = Bed::new().await;
    bed.config.limits.x509_svids = 2_000;
    for number in 0..1_001 {
        let id = format!("e{number}");
        let one = entry_for(&id, &format!("/{id}"), &["unix:uid:4294967294"]);
        bed.world.with(|inner| inner.entries.insert(id, one));
    }
    let agent = bed.start().await;
    wait_state(&agent, |state| state.svids.len() == 1_001).await;
    assert_eq!(bed.world.issue_calls.load(Ordering::SeqCst), 3);
}

#[tokio::test(start_paused = true)]
async fn an_answer_that_comes_after_the_entry_was_taken_back_is_dropped() {
    let bed = Bed::new().await;
    let agent = bed.start().await;
    bed.world.gate.send_replace(false);
    bed.world.put_entry(entry("a", "/a"));
    let asked = async {
        while bed.world.issue_calls.load(Ordering::SeqCst) == 0 {
            tick().await;
        }
    };
    crate::harness::within(asked).await;
    let taken_back = bed.world.remove_entry("a");
    wait_state(&agent, |state| state.position.unwrap().index == taken_back).await;
    // The answer was made for the old entry, and one of the same id and revision is there again.
    bed.world.gate.send_replace(true);
    wait_world(&bed.world, |inner| {
        inner.acknowledged.iter().any(|(at, _)| *at == taken_back)
    })
    .await;
    assert!(agent.state().svids.is_empty());
    let status = bed.first_x509().await.unwrap_err();
    assert_eq!(status.code(), Code::PermissionDenied);
}

#[tokio::test(start_paused = true)]
async fn an_agent_follows_the_spread_and_turns_of_an_older_server() {
    let bed = Bed::new().await;
    bed.world.put_entry(entry("a", "/a"));
    bed.world.put_entry(entry("b", "/b"));
    let agent = bed.start().await;
    wait_state(&agent, |state| state.svids.len() == 2).await;
    let old = bed.world.authority().x509.id().to_owned();
    bed.world.rotate_authority(true);
    bed.world.with(|inner| inner.tainted.insert(old.clone()));
    bed.world.issue_calls.store(0, Ordering::SeqCst);
    let calls = || bed.world.issue_calls.load(Ordering::SeqCst);
    for (seconds, expected) in [(86_400, 0), (0, 2)] {
        bed.world.with(|inner| inner.acknowledged.clear());
        let authority_id = old.clone();
        bed.world.push(pb::Update {
            taint_spreads: vec![pb::TaintSpread {
                authority_id,
                seconds,
                ..pb::TaintSpread::default()
            }],
            ..pb::Update::default()
        });
        tokio::time::sleep(Duration::from_millis(500)).await;
        assert_eq!(calls(), expected);
    }
    assert!(agent.state().is_free_of_tainted_svids());
    wait_world(&bed.world, |inner| !inner.acknowledged.is_empty()).await;
    assert!(
        bed.world
            .with(|inner| inner.resumed_from.last().unwrap().is_some())
    );
}

#[tokio::test(start_paused = true)]
async fn a_superseded_stream_is_reopened_only_with_the_new_svid() {
    let bed = Bed::new().await;
    let agent = bed.start().await;
    let id = agent.agent_id().unwrap().to_string();
    let superseded = crate::fake_server::denied("MM-1106");
    bed.world
        .with(|inner| inner.stream_error = Some(superseded));
    bed.world.wake();
    tokio::time::sleep(Duration::from_millis(1_200)).await;
    let streams_and_svids = bed
        .world
        .with(|inner| (inner.resumed_from.len(), inner.agents[&id].len()));
    assert_eq!(streams_and_svids, (2, 2));
}
