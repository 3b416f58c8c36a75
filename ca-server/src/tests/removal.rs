//! Removal of a server, which takes both the API and the membership job.
#![allow(clippy::unwrap_used, clippy::expect_used, reason = "tests")]

use ca_server_api::testing::{TestServer, local_request, silent_server};
use mintmark_proto::mintmark::cluster::v1 as wire;
use mintmark_proto::mintmark::cluster::v1::cluster_server::Cluster as _;
use mintmark_proto::mintmark::raft::v1::{RaiseFormat, command};
use mintmark_proto::mintmark::state::v1::AuthorityKind;
use mintmark_state::{FORMAT_GUARDS, FORMAT_NEWEST, State};
use tonic::Code;

#[tokio::test(start_paused = true)]
async fn a_removed_server_takes_no_key_along_that_still_signs() {
    let fixture = TestServer::issuing(false).await;
    let service = fixture.services.cluster.clone();
    let remove = |node_id| {
        service.remove_server(local_request(wire::RemoveServerRequest {
            node_id,
            ..Default::default()
        }))
    };
    let codes = [(0, Code::InvalidArgument), (2, Code::NotFound)];
    for (node_id, code) in codes {
        assert_eq!(remove(node_id).await.unwrap_err().code(), code);
    }
    fixture
        .apply(command::Body::AdmitServer(silent_server()))
        .await;
    let services = &fixture;
    crate::cluster::reconcile::start_reconciling_members(
        services.consensus.clone(),
        &services.serving,
    );
    let active = || {
        fixture.consensus.read(|state| {
            let kinds = [AuthorityKind::X509, AuthorityKind::Jwt];
            kinds.map(|kind| state.active_authority(kind).unwrap().id.clone())
        })
    };
    let before = active();
    // Advance the time, because an authority created at the instant of the removal counts as new.
    tokio::time::sleep(std::time::Duration::from_secs(1)).await;
    assert!(remove(2).await.unwrap().into_inner().has_left);
    let replaced = async {
        let mut applied = fixture.consensus.watch_position();
        while active().iter().any(|id| before.contains(id)) {
            applied.changed().await.unwrap();
        }
    };
    tokio::time::timeout(std::time::Duration::from_secs(60), replaced)
        .await
        .expect("others sign");
    let after = active();
    tokio::time::sleep(std::time::Duration::from_secs(60)).await;
    assert_eq!(active(), after, "once");
    let last = remove(1).await.unwrap_err();
    assert_eq!(last.code(), Code::FailedPrecondition, "{last:?}");
}

#[tokio::test(start_paused = true)]
async fn a_compromise_is_recorded_once_for_the_same_keys() {
    for format in [FORMAT_GUARDS, FORMAT_NEWEST] {
        Box::pin(report_compromises(format)).await;
    }
}

async fn report_compromises(format: u32) {
    let fixture = TestServer::issuing(false).await;
    fixture
        .apply(command::Body::RaiseFormat(RaiseFormat { format }))
        .await;
    crate::cluster::reconcile::start_reconciling_members(
        fixture.consensus.clone(),
        &fixture.serving,
    );
    let remove = async |node_id: u64, compromised: bool| {
        tokio::time::sleep(std::time::Duration::from_secs(1)).await;
        let request = local_request(wire::RemoveServerRequest {
            node_id,
            compromised,
            force: false,
        });
        let removed = fixture.services.cluster.remove_server(request).await;
        removed.map(|_| fixture.consensus.read(State::last_compromise_time))
    };
    let mut third = silent_server();
    let record = third.server.as_mut().unwrap();
    (record.peer_spki_sha256, record.incarnation) = (vec![0xee; 32], vec![0xee; 16]);
    for server in [silent_server(), third] {
        fixture.apply(command::Body::AdmitServer(server)).await;
    }
    let first = remove(2, true).await.unwrap();
    assert!(first.is_some());
    assert_eq!(remove(2, true).await.unwrap(), first);
    assert_eq!(remove(9, true).await.unwrap_err().code(), Code::NotFound);
    // This server has seen the new keys.
    assert_eq!(remove(3, false).await.unwrap(), first);
    assert!(remove(3, true).await.unwrap() > first);
}
