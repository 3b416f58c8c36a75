#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::indexing_slicing,
    reason = "tests"
)]

use mintmark_proto::mintmark::raft::v1::{CreateEntries, RaiseFormat, RevokeAuthority, command};
use mintmark_proto::mintmark::state::v1::Entry;
use mintmark_proto::spire::bundle::bundle_server::Bundle as _;
use mintmark_state::FORMAT_NEWEST;
use mintmark_state::testing::entry;
use tonic::Code;

use super::*;
use crate::testing::{TestServer, anonymous_request, local_request};

#[tokio::test(start_paused = true)]
async fn anybody_reads_the_bundle_and_its_mask_counts() {
    let fixture = TestServer::issuing(false).await;
    let service = fixture.services.bundle.clone();
    let get =
        |output_mask| service.get_bundle(anonymous_request(wire::GetBundleRequest { output_mask }));
    let whole = get(None).await.unwrap().into_inner();
    assert_eq!(whole.trust_domain, "example.org");
    assert_eq!(
        (whole.x509_authorities.len(), whole.jwt_authorities.len()),
        (1, 1)
    );
    assert!(whole.sequence_number > 1 << 40 && whole.refresh_hint > 0);
    let mask = types::BundleMask {
        jwt_authorities: true,
        ..types::BundleMask::default()
    };
    let part = get(Some(mask)).await.unwrap().into_inner();
    assert_eq!(part.jwt_authorities, whole.jwt_authorities);
    assert!(part.x509_authorities.is_empty() && part.sequence_number == 0);
    assert_eq!(part.trust_domain, "example.org");
}

#[tokio::test(start_paused = true)]
async fn what_would_change_the_bundle_is_not_offered_and_says_so() {
    let service = TestServer::new().await.services.bundle.clone();
    let request = local_request(wire::PublishJwtAuthorityRequest::default());
    let refused = service.publish_jwt_authority(request).await.unwrap_err();
    assert_eq!(refused.code(), Code::Unimplemented);
    assert!(
        refused.message().starts_with("MM-1205: "),
        "{}",
        refused.message()
    );
    let request = anonymous_request(wire::CountBundlesRequest {});
    assert_eq!(
        service.count_bundles(request).await.unwrap_err().code(),
        Code::PermissionDenied
    );
    let request = local_request(wire::CountBundlesRequest {});
    assert_eq!(
        service
            .count_bundles(request)
            .await
            .unwrap()
            .into_inner()
            .count,
        1
    );
}

#[tokio::test(start_paused = true)]
async fn id_15_before_the_first_authority_there_is_no_bundle_to_read() {
    let service = TestServer::new().await.services.bundle.clone();
    let get = service.get_bundle(anonymous_request(wire::GetBundleRequest::default()));
    let refused = get.await.unwrap_err();
    assert_eq!(refused.code(), Code::Unavailable, "{refused}");
    assert!(refused.message().starts_with("MM-1312: "), "{refused}");
    let service = TestServer::issuing(false).await.services.bundle.clone();
    let get = service.get_bundle(anonymous_request(wire::GetBundleRequest::default()));
    assert!(!get.await.unwrap().into_inner().x509_authorities.is_empty());
}

const PARTNER: &str = "partner.test";

/// A server that can federate, and its service.
async fn federating() -> (TestServer, BundleService) {
    let server = TestServer::new().await;
    let format = FORMAT_NEWEST;
    let raise = command::Body::RaiseFormat(RaiseFormat { format });
    server.apply(raise).await;
    let service = server.services.bundle.clone();
    (server, service)
}

fn foreign(domain: &str, sequence_number: u64) -> types::Bundle {
    types::Bundle {
        trust_domain: domain.to_owned(),
        sequence_number,
        refresh_hint: 60,
        ..types::Bundle::default()
    }
}

/// The code and the sequence number of a batch's only result.
fn only(status: Option<types::Status>, bundle: Option<types::Bundle>) -> (Code, u64) {
    let sequence = bundle.map_or(0, |bundle| bundle.sequence_number);
    (Code::from(status.unwrap().code), sequence)
}

async fn delete(service: &BundleService, mode: Mode) -> Code {
    let asked = wire::BatchDeleteFederatedBundleRequest {
        trust_domains: vec![PARTNER.to_owned()],
        mode: mode.into(),
    };
    let deleted = service.batch_delete_federated_bundle(local_request(asked));
    let mut results = deleted.await.unwrap().into_inner().results;
    only(results.remove(0).status, None).0
}

#[tokio::test(start_paused = true)]
async fn bundles_of_others_are_created_updated_and_set_as_in_spire() {
    let (_server, service) = federating().await;
    let create = async |bundle| {
        let asked = wire::BatchCreateFederatedBundleRequest {
            bundle: vec![bundle],
            output_mask: None,
        };
        let made = service.batch_create_federated_bundle(local_request(asked));
        let result = made.await.unwrap().into_inner().results.remove(0);
        only(result.status, result.bundle)
    };
    let update = async |bundle, input_mask| {
        let asked = wire::BatchUpdateFederatedBundleRequest {
            bundle: vec![bundle],
            input_mask,
            output_mask: None,
        };
        let made = service.batch_update_federated_bundle(local_request(asked));
        let result = made.await.unwrap().into_inner().results.remove(0);
        only(result.status, result.bundle)
    };
    let missing = update(foreign(PARTNER, 1), None).await;
    assert_eq!(missing, (Code::NotFound, 0));
    assert_eq!(create(foreign(PARTNER, 1)).await, (Code::Ok, 1));
    let again = create(foreign(PARTNER, 2)).await;
    assert_eq!(again, (Code::AlreadyExists, 0));
    let own = create(foreign("example.org", 2)).await;
    assert_eq!(own, (Code::InvalidArgument, 0));
    assert_eq!(update(foreign(PARTNER, 3), None).await, (Code::Ok, 3));
    let only_hint = types::BundleMask {
        refresh_hint: true,
        ..types::BundleMask::default()
    };
    let kept = update(foreign(PARTNER, 9), Some(only_hint)).await;
    assert_eq!(kept, (Code::Ok, 3));

    let asked = wire::BatchSetFederatedBundleRequest {
        bundle: vec![foreign(PARTNER, 1), foreign("other.test", 1)],
        output_mask: None,
    };
    let set = service.batch_set_federated_bundle(local_request(asked));
    for result in set.await.unwrap().into_inner().results {
        assert_eq!(only(result.status, result.bundle), (Code::Ok, 1));
    }
    let asked = wire::ListFederatedBundlesRequest {
        page_size: 1,
        ..Default::default()
    };
    let page = service.list_federated_bundles(local_request(asked));
    let page = page.await.unwrap().into_inner();
    assert_eq!(page.bundles[0].trust_domain, "other.test");
    assert!(!page.next_page_token.is_empty());
    let count = service.count_bundles(local_request(wire::CountBundlesRequest {}));
    assert_eq!(count.await.unwrap().into_inner().count, 3);
}

#[tokio::test(start_paused = true)]
async fn a_deleted_bundle_takes_entries_along_only_if_asked_to() {
    for (mode, expected) in [(Mode::Dissociate, Some(0)), (Mode::Delete, None)] {
        let (server, service) = federating().await;
        assert_eq!(delete(&service, mode).await, Code::NotFound);
        let asked = wire::BatchSetFederatedBundleRequest {
            bundle: vec![foreign(PARTNER, 1)],
            output_mask: None,
        };
        let set = service.batch_set_federated_bundle(local_request(asked));
        set.await.unwrap();
        let web = Entry {
            federates_with: vec![PARTNER.to_owned()],
            ..entry("web", "/node", "/web", &["unix:uid:1"])
        };
        let create = CreateEntries { entries: vec![web] };
        server.apply(command::Body::CreateEntries(create)).await;
        let restricted = delete(&service, Mode::Restrict).await;
        assert_eq!(restricted, Code::FailedPrecondition);
        assert_eq!(delete(&service, mode).await, Code::Ok);
        let left = server.consensus.read(|state| {
            let entry = state.entry(&"web".parse().unwrap());
            entry.map(|entry| entry.federates_with.len())
        });
        assert_eq!(left, expected);
    }
}

#[tokio::test(start_paused = true)]
async fn authorities_of_a_spire_server_count_for_workloads_until_they_are_revoked_for_good() {
    let fixture = TestServer::issuing(false).await;
    let raise = command::Body::RaiseFormat(RaiseFormat {
        format: FORMAT_NEWEST,
    });
    fixture.apply(raise).await;
    // A bundle of the same trust domain, from a cluster that is not this one.
    let other = TestServer::issuing(false).await;
    let bundle = other.consensus.read(|state| state.trust_bundle());
    let theirs = bundle_to_spire(&bundle.unwrap(), None);
    let service = fixture.services.bundle.clone();
    let append = async || {
        let asked = wire::AppendBundleRequest {
            x509_authorities: theirs.x509_authorities.clone(),
            jwt_authorities: theirs.jwt_authorities.clone(),
            ..wire::AppendBundleRequest::default()
        };
        let appended = service.append_bundle(local_request(asked)).await;
        appended.unwrap().into_inner()
    };
    let both = append().await;
    assert!(both.x509_authorities.contains(&theirs.x509_authorities[0]));
    assert!(both.jwt_authorities.contains(&theirs.jwt_authorities[0]));
    assert_eq!(both.x509_authorities.len(), 2);
    assert_eq!(append().await, both, "the second time changes nothing");

    let consensus = &fixture.consensus;
    let foreign: Vec<_> = consensus.read(|state| state.foreign_authorities().cloned().collect());
    assert_eq!(foreign.len(), 2);
    for authority in foreign {
        let revoke = command::Body::RevokeAuthority(RevokeAuthority {
            authority_id: authority.id,
        });
        fixture.apply(revoke).await;
    }
    let left = append().await;
    assert_eq!(left.x509_authorities.len(), 1, "it does not come back");
    assert_eq!(left.jwt_authorities.len(), 1);
}
