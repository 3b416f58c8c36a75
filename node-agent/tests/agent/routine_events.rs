//! Calls succeed while the agent starts or stops, and while their entry changes.

use std::{sync::atomic::Ordering, time::Duration};

use tokio::time::sleep;

use crate::{
    harness::{Bed, entry, ids, wait_state, wait_world},
    workload_api::fetch_jwt,
};

#[tokio::test(start_paused = true)]
async fn calls_to_an_agent_that_has_just_started_wait_for_its_first_update() {
    let mut bed = Bed::new().await;
    bed.world.put_entry(entry("a", "/a"));
    bed.stop_server().await;
    let _agent = bed.launch().await;
    let mut client = bed.client();
    let request = mintmark_proto::spiffe::workload::JwtsvidRequest {
        audience: vec!["x".to_owned()],
        spiffe_id: String::new(),
    };
    let (token, ()) = tokio::join!(client.fetch_jwtsvid(request), async {
        sleep(Duration::from_secs(1)).await;
        bed.restart_server().await;
    });
    assert_eq!(token.unwrap().into_inner().svids.len(), 1);
}

#[tokio::test(start_paused = true)]
async fn an_agent_that_stops_finishes_the_calls_that_wait_for_an_issuance() {
    let bed = Bed::new().await;
    let agent = bed.start().await;
    bed.world.gate.send_replace(false);
    bed.world.put_entry(entry("a", "/a"));
    wait_state(&agent, |state| !state.entries.is_empty()).await;
    let stop = async {
        sleep(Duration::from_secs(1)).await;
        agent.stop().await;
    };
    let respond = async {
        sleep(Duration::from_secs(2)).await;
        bed.world.gate.send_replace(true);
    };
    let (token, svids, (), ()) =
        tokio::join!(fetch_jwt(&bed, &["x"], ""), bed.first_x509(), stop, respond);
    assert_eq!(token.unwrap().len(), 1);
    assert_eq!(ids(&svids.unwrap()), ["/a"]);
}

#[tokio::test(start_paused = true)]
async fn a_call_whose_entry_changes_gets_a_token_for_the_new_version() {
    let bed = Bed::new().await;
    bed.world.put_entry(entry("a", "/a"));
    let agent = bed.start().await;
    bed.world.gate.send_replace(false);
    let calls = || bed.world.jwt_calls.load(Ordering::SeqCst);
    let change = async {
        wait_world(&bed.world, |_| calls() == 1).await;
        bed.world.put_entry(entry("a", "/b"));
        wait_state(&agent, |state| {
            state
                .entries
                .iter()
                .any(|one| one.entry.spiffe_id.path() == "/b")
        })
        .await;
        bed.world.gate.send_replace(true);
    };
    let (token, ()) = tokio::join!(fetch_jwt(&bed, &["x"], ""), change);
    assert_eq!(token.unwrap()[0].spiffe_id, "spiffe://example.org/b");
    assert_eq!(calls(), 2);
}
