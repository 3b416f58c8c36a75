//! Renewal of peer keys, with servers that miss it or return to an older key.

use ca_server::RunningServer;
use mintmark_identity::key_manager::KeyAlgorithm::{self, EcP256, MlDsa65};
use mintmark_identity::svid::x509::certificate::Certificate;
use mintmark_identity::svid::x509::peer_certificate::peer_key_generation;
use mintmark_proto::mintmark::cluster::v1::{ChangeSettingsRequest, RemoveServerRequest};
use mintmark_proto::mintmark::state::v1::PqMode;
use mintmark_runtime::disk::MODE_SECRET;
use mintmark_state::{PEER_KEY_LIFETIME, State};

use crate::cluster::{join, status, voters};
use crate::harness::*;

async fn set_mode(server: &RunningServer, mode: PqMode) {
    eventually("the setting is accepted", || async {
        let request = ChangeSettingsRequest {
            pq: Some(mode.into()),
            ..ChangeSettingsRequest::default()
        };
        cluster(server).change_settings(request).await.is_ok()
    })
    .await;
}

async fn renewed(servers: &[&RunningServer], generation: u32, algorithm: KeyAlgorithm) {
    for server in servers {
        let node_id = server.consensus().node_id();
        let is_done = |state: &State| {
            let own = state
                .server(node_id)
                .and_then(|own| Certificate::parse(&own.peer_certificate).ok());
            let key = own.map(|own| {
                (
                    peer_key_generation(&own),
                    KeyAlgorithm::from_spki(own.parts.tbs.spki),
                )
            });
            key == Some((generation, Some(algorithm)))
                && state.peer_key_step(node_id).is_none()
                && !state.may_trust_domain_key_be_exposed()
        };
        eventually("the key is renewed", || async {
            server.consensus().read(is_done)
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_server_that_missed_every_renewal_of_peer_keys_completes_the_quorum() {
    let mut first_home = Home::new();
    let first = first_home.ready().await;
    let (_second_home, second) = join(&first, "second").await;
    let (mut third_home, third) = join(&first, "third").await;
    voters(&first, 3).await;
    stop(third).await;
    set_mode(&first, PqMode::Full).await;
    renewed(&[&first, &second], 1, MlDsa65).await;
    let missed = status(&first).await.members[2].peer_key.unwrap();
    assert!(missed.renewal_due && !missed.post_quantum);
    set_mode(&first, PqMode::Off).await;
    renewed(&[&first, &second], 2, EcP256).await;

    stop(first).await;
    let third = third_home.ready().await;
    // This replaces the trust-domain key while the peer keys are being renewed.
    set_mode(&third, PqMode::Full).await;
    let request = RemoveServerRequest {
        node_id: 1,
        compromised: true,
        force: true,
    };
    cluster(&third).remove_server(request).await.unwrap();
    renewed(&[&third], 1, MlDsa65).await;
    renewed(&[&second], 3, MlDsa65).await;
    stop(second).await;
    stop(third).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_retired_peer_key_is_refused_in_both_directions() {
    let mut first_home = Home::new();
    let first = first_home.ready().await;
    let (mut home, second) = join(&first, "second").await;
    let (disk, file) = (home.host().disk, home.path("data/server.json"));
    let retired = disk.read(&file).unwrap();
    set_mode(&first, PqMode::Full).await;
    renewed(&[&first, &second], 1, MlDsa65).await;
    stop(second).await;
    let current = disk.read(&file).unwrap();

    disk.write_atomic(&file, &retired, MODE_SECRET).unwrap();
    let second = home.start().await;
    for (caller, other) in [(&first, 2), (&second, 1)] {
        let other = [other].into();
        assert_eq!(caller.consensus().unreachable_among(&other).await, other);
    }
    stop(second).await;

    disk.write_atomic(&file, &current, MODE_SECRET).unwrap();
    stop(home.ready().await).await;
    stop(first).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_old_peer_key_is_renewed_across_a_restart() {
    let mut home = Home::new();
    let server = home.ready().await;
    let has_renewal = |state: &State| state.server(1).unwrap().peer_key_renewal.is_some();
    assert!(!server.consensus().read(has_renewal));
    home.clock.advance(PEER_KEY_LIFETIME);
    eventually("the next key is recorded", || async {
        server.consensus().read(has_renewal)
    })
    .await;
    stop(server).await;
    let server = home.start().await;
    renewed(&[&server], 1, EcP256).await;
    stop(server).await;
}
