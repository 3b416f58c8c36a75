//! Removal of a server, which takes both the API and the membership job.
#![allow(clippy::unwrap_used, clippy::expect_used, reason = "tests")]

use ca_server_api::testing::{TestServer, local_request, silent_server};
use mintmark_proto::mintmark::cluster::v1 as wire;
use mintmark_proto::mintmark::cluster::v1::cluster_server::Cluster as _;
use mintmark_proto::mintmark::raft::v1::command;
use mintmark_proto::mintmark::state::v1::AuthorityKind;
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
