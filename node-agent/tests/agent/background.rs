//! Renewals at a server that parks background requests.

use std::time::Duration;

use mintmark_proto::mintmark::agent::v1 as pb;
use mintmark_proto::urgency::Urgency::{self, Background, Expiring, Normal};
use tonic::Status;

use crate::harness::{Bed, entry, wait_state};

/// A request for the agent's own SVID has no items.
const OWN: usize = 0;

async fn bed_with_entries(count: usize) -> Bed {
    let bed = Bed::new().await;
    for number in 0..count {
        bed.world
            .put_entry(entry(&format!("e{number}"), &format!("/e{number}")));
    }
    bed
}

/// Taints the authority while the server has no spare capacity. Returns the update that announced it.
fn rotate(bed: &Bed) -> pb::Update {
    let authority_id = bed.world.authority().x509.id().to_owned();
    bed.world.rotate_authority(true);
    bed.world.gate.send_replace(false);
    bed.world.with(|inner| {
        inner.tainted.insert(authority_id.clone());
        inner.x509_requests.clear();
    });
    let update = pb::Update {
        taint_spreads: vec![pb::TaintSpread {
            authority_id,
            seconds: 10,
            background_delay_ms: Some(0),
            routine: true,
        }],
        parks_requests: true,
        ..pb::Update::default()
    };
    bed.world.push(update.clone());
    update
}

async fn requests_within(bed: &Bed, seconds: u64) -> Vec<(Urgency, usize)> {
    tokio::time::sleep(Duration::from_secs(seconds)).await;
    bed.world
        .with(|inner| std::mem::take(&mut inner.x509_requests))
}

#[tokio::test(start_paused = true)]
async fn a_rotation_parks_one_request_at_a_time_even_after_its_spread() {
    let bed = bed_with_entries(2).await;
    let agent = bed.start().await;
    wait_state(&agent, |state| state.svids.len() == 2).await;
    rotate(&bed);
    assert_eq!(requests_within(&bed, 15).await, [(Background, 2)]);
    bed.world.gate.send_replace(true);
    assert_eq!(requests_within(&bed, 15).await, [(Background, OWN)]);
    assert!(agent.state().is_free_of_tainted_svids());
}

#[tokio::test(start_paused = true)]
async fn the_agents_own_svid_follows_the_last_batch_even_if_an_entry_fails() {
    for refused in [None, Some("e9")] {
        let bed = bed_with_entries(70).await;
        let agent = bed.start().await;
        wait_state(&agent, |state| state.svids.len() == 70).await;
        let refusal = refused.map(|id| (id.to_owned(), Status::internal("broken")));
        bed.world.with(|inner| inner.refuse.extend(refusal));
        rotate(&bed);
        assert_eq!(requests_within(&bed, 1).await, [(Background, 64)]);
        bed.world.gate.send_replace(true);
        let requests = requests_within(&bed, 1).await;
        assert_eq!(requests[..2], [(Background, 6), (Background, OWN)]);
        assert_eq!(agent.state().is_free_of_tainted_svids(), refused.is_none());
    }
}

#[tokio::test(start_paused = true)]
async fn a_compromise_makes_parked_requests_urgent_within_the_spread() {
    let bed = bed_with_entries(2).await;
    let agent = bed.start().await;
    wait_state(&agent, |state| state.svids.len() == 2).await;
    let mut update = rotate(&bed);
    bed.world.with(|inner| inner.is_silent_to_renewals = true);
    assert_eq!(requests_within(&bed, 2).await, [(Background, 2)]);
    update.taint_spreads[0].routine = false;
    bed.world.push(update);
    assert_eq!(requests_within(&bed, 2).await, []);
    let requests = requests_within(&bed, 7).await;
    for count in [OWN, 2] {
        assert!(requests.contains(&(Normal, count)), "{requests:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn new_and_expiring_svids_do_not_wait_behind_a_parked_request() {
    let bed = bed_with_entries(70).await;
    let agent = bed.start().await;
    wait_state(&agent, |state| state.svids.len() == 70).await;
    let update = rotate(&bed);
    assert_eq!(requests_within(&bed, 1).await, [(Background, 64)]);
    let entries = vec![(&entry("new", "/new")).into()];
    bed.world.push(pb::Update {
        entries,
        ..update.clone()
    });
    assert_eq!(requests_within(&bed, 1).await, [(Normal, 1)]);
    bed.clock.advance(Duration::from_secs(2_750));
    bed.world.push(update);
    let requests = requests_within(&bed, 1).await;
    for count in [64, 6] {
        assert!(requests.contains(&(Expiring, count)), "{requests:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_failed_batch_is_retried_whole_and_no_more_urgently() {
    let bed = bed_with_entries(10).await;
    let agent = bed.start().await;
    wait_state(&agent, |state| state.svids.len() == 10).await;
    bed.world.with(|inner| {
        inner
            .refuse
            .insert("*".to_owned(), Status::resource_exhausted("busy"))
    });
    bed.world.with(|inner| inner.x509_requests.clear());
    bed.clock.advance(Duration::from_secs(1_800));
    bed.world.push(pb::Update::default());
    let mut requests = requests_within(&bed, 60).await;
    requests.retain(|(_, count)| *count != OWN);
    assert!((2..=9).contains(&requests.len()), "{requests:?}");
    assert!(
        requests.iter().all(|one| *one == (Urgency::Deferrable, 10)),
        "{requests:?}"
    );
}

#[tokio::test(start_paused = true)]
async fn a_ban_interrupts_the_agents_parked_renewal() {
    let bed = bed_with_entries(0).await;
    let agent = bed.start().await;
    bed.world.with(|inner| inner.is_silent_to_renewals = true);
    let update = rotate(&bed);
    assert_eq!(requests_within(&bed, 1).await, [(Background, OWN)]);
    bed.world.push(pb::Update {
        banned: true,
        ..update
    });
    assert_eq!(requests_within(&bed, 1).await, []);
    assert_eq!(agent.agent_id(), None);
}
