#![allow(clippy::unwrap_used, clippy::panic, reason = "tests")]

use mintmark_proto::spire::localauthority::local_authority_server::LocalAuthority as _;
use tonic::Code;

use super::*;
use crate::testing::{TestServer, anonymous_request, local_request};

async fn state(service: &LocalAuthorityService) -> wire::GetX509AuthorityStateResponse {
    let asked = local_request(wire::GetX509AuthorityStateRequest {});
    let state = service.get_x509_authority_state(asked).await;
    state.unwrap().into_inner()
}

fn id(authority: Option<wire::AuthorityState>) -> String {
    authority.map_or_else(String::new, |authority| authority.authority_id)
}

/// The steps of SPIRE's `spire-server localauthority x509`, one after the other.
#[tokio::test(start_paused = true)]
async fn an_authority_is_prepared_activated_tainted_and_revoked() {
    let server = Box::pin(TestServer::issuing(false)).await;
    let service = server.services.local_authority.clone();
    let first = id(state(&service).await.active);

    let prepare =
        || service.prepare_x509_authority(local_request(wire::PrepareX509AuthorityRequest {}));
    let next = id(prepare().await.unwrap().into_inner().prepared_authority);
    let again = id(prepare().await.unwrap().into_inner().prepared_authority);
    assert_eq!(next, again, "there is one at a time");
    assert_eq!(id(state(&service).await.prepared), next);

    let activate = async |id: &str| {
        let authority_id = id.to_owned();
        let asked = wire::ActivateX509AuthorityRequest { authority_id };
        let activated = service.activate_x509_authority(local_request(asked)).await;
        activated.map_err(|refused| refused.code())
    };
    for other in ["", &first, "unknown"] {
        assert_eq!(activate(other).await.unwrap_err(), Code::InvalidArgument);
    }
    activate(&next).await.unwrap();
    let now = state(&service).await;
    assert_eq!((id(now.active), id(now.old)), (next.clone(), first.clone()));

    let taint = async |id: &str| {
        let authority_id = id.to_owned();
        let asked = wire::TaintX509AuthorityRequest { authority_id };
        let tainted = service.taint_x509_authority(local_request(asked)).await;
        tainted.map_err(|refused| refused.code())
    };
    let revoke = async |id: &str| {
        let authority_id = id.to_owned();
        let asked = wire::RevokeX509AuthorityRequest { authority_id };
        let revoked = service.revoke_x509_authority(local_request(asked)).await;
        revoked.map_err(|refused| refused.code())
    };
    assert_eq!(taint(&next).await.unwrap_err(), Code::InvalidArgument);
    assert_eq!(revoke(&first).await.unwrap_err(), Code::FailedPrecondition);
    taint(&first).await.unwrap();
    revoke(&first).await.unwrap();
    let bundle = server.consensus.read(|state| state.trust_bundle());
    assert_eq!(bundle.unwrap().x509.len(), 1);
}

/// The same for `spire-server localauthority jwt`.
#[tokio::test(start_paused = true)]
async fn a_jwt_key_is_prepared_activated_tainted_and_revoked() {
    let server = Box::pin(TestServer::issuing(false)).await;
    let service = server.services.local_authority.clone();
    let keys = async || {
        let asked = local_request(wire::GetJwtAuthorityStateRequest {});
        let keys = service.get_jwt_authority_state(asked).await;
        let keys = keys.unwrap().into_inner();
        [keys.old, keys.active, keys.prepared].map(id)
    };
    let [_, first, _] = keys().await;
    let certificates = state(&service).await;

    let asked = local_request(wire::PrepareJwtAuthorityRequest {});
    let prepared = service.prepare_jwt_authority(asked).await.unwrap();
    let next = id(prepared.into_inner().prepared_authority);
    assert_eq!(keys().await, ["", &first, &next]);

    let authority_id = next.clone();
    let asked = local_request(wire::ActivateJwtAuthorityRequest { authority_id });
    service.activate_jwt_authority(asked).await.unwrap();
    assert_eq!(keys().await, [&first, &next, ""]);

    let taint = async |id: &str| {
        let authority_id = id.to_owned();
        let asked = local_request(wire::TaintJwtAuthorityRequest { authority_id });
        service.taint_jwt_authority(asked).await
    };
    assert_eq!(
        taint(&next).await.unwrap_err().code(),
        Code::InvalidArgument
    );
    taint(&first).await.unwrap();
    let authority_id = first.clone();
    let asked = local_request(wire::RevokeJwtAuthorityRequest { authority_id });
    service.revoke_jwt_authority(asked).await.unwrap();
    let bundle = server.consensus.read(|state| state.trust_bundle());
    assert_eq!(bundle.unwrap().jwt.len(), 1);
    assert_eq!(state(&service).await, certificates);
}

#[tokio::test(start_paused = true)]
async fn anonymous_reads_and_upstream_taints_without_an_upstream_are_refused() {
    let server = Box::pin(TestServer::issuing(false)).await;
    let service = server.services.local_authority.clone();
    let asked = anonymous_request(wire::GetJwtAuthorityStateRequest {});
    let refused = service.get_jwt_authority_state(asked).await.unwrap_err();
    assert_eq!(refused.code(), Code::PermissionDenied);
    let asked = local_request(wire::TaintX509UpstreamAuthorityRequest {
        subject_key_id: "ab".to_owned(),
    });
    let refused = service.taint_x509_upstream_authority(asked).await;
    assert_eq!(refused.unwrap_err().code(), Code::FailedPrecondition);
}

#[tokio::test(start_paused = true)]
async fn a_jwt_key_is_activated_only_after_cached_key_sets_have_expired() {
    let server = Box::pin(TestServer::issuing_with(|settings| {
        settings.jwt_issuer = "https://id.example.org".to_owned();
    }))
    .await;
    let service = server.services.local_authority.clone();
    let asked = local_request(wire::PrepareJwtAuthorityRequest {});
    let prepared = service.prepare_jwt_authority(asked).await.unwrap();
    let next = id(prepared.into_inner().prepared_authority);
    let activate = || {
        let authority_id = next.clone();
        service.activate_jwt_authority(local_request(wire::ActivateJwtAuthorityRequest {
            authority_id,
        }))
    };
    let refused = activate().await.unwrap_err();
    assert_eq!(refused.code(), Code::FailedPrecondition);
    assert!(refused.message().contains("authority taint"), "{refused}");
    tokio::time::sleep(Duration::from_secs(311)).await;
    activate().await.unwrap();
}
