#![allow(clippy::unwrap_used, clippy::indexing_slicing, reason = "tests")]

use mintmark_federation::testing::{FakeAuthority, PARTNER_TRUST_DOMAIN};
use mintmark_proto::code;
use mintmark_proto::mintmark::raft::v1::{RaiseFormat, command};
use mintmark_proto::spire::trustdomain::trust_domain_server::TrustDomain as _;
use mintmark_proto::spire::types::federation_relationship::BundleEndpointProfile;
use mintmark_state::FORMAT_NEWEST;
use tonic::Code;

use super::*;
use crate::testing::{TestServer, anonymous_request, local_request};

async fn service() -> TrustDomainService {
    let server = TestServer::new().await;
    let format = FORMAT_NEWEST;
    let raise = command::Body::RaiseFormat(RaiseFormat { format });
    server.apply(raise).await;
    server.services.trust_domain.clone()
}

fn relationship(domain: &str, url: &str) -> types::FederationRelationship {
    types::FederationRelationship {
        trust_domain: domain.to_owned(),
        bundle_endpoint_url: url.to_owned(),
        bundle_endpoint_profile: Some(BundleEndpointProfile::HttpsWeb(
            types::HttpsWebProfile::default(),
        )),
        trust_domain_bundle: None,
    }
}

/// Creates relationships, and returns the code of each result.
async fn create(
    service: &TrustDomainService,
    wanted: Vec<types::FederationRelationship>,
) -> Vec<Code> {
    let asked = wire::BatchCreateFederationRelationshipRequest {
        federation_relationships: wanted,
        output_mask: None,
    };
    let made = service.batch_create_federation_relationship(local_request(asked));
    let results = made.await.unwrap().into_inner().results.into_iter();
    let codes = results.map(|result| Code::from(result.status.unwrap().code));
    codes.collect()
}

#[tokio::test(start_paused = true)]
async fn each_item_of_a_batch_has_the_status_that_spire_gives() {
    let service = service().await;
    let url = "https://ca.partner.test/";
    let without_profile = types::FederationRelationship {
        bundle_endpoint_profile: None,
        ..relationship("other.test", url)
    };
    let of_other = types::FederationRelationship {
        trust_domain_bundle: Some(types::Bundle {
            trust_domain: PARTNER_TRUST_DOMAIN.to_owned(),
            ..types::Bundle::default()
        }),
        ..relationship("other.test", url)
    };
    let wanted = vec![
        relationship(PARTNER_TRUST_DOMAIN, url),
        relationship(PARTNER_TRUST_DOMAIN, url),
        relationship("example.org", url),
        relationship("no domain", url),
        relationship("other.test", "http://ca.other.test/"),
        without_profile,
        of_other,
    ];
    let bad = Code::InvalidArgument;
    let expected = [Code::Ok, Code::AlreadyExists, bad, bad, bad, bad, bad];
    assert_eq!(create(&service, wanted).await, expected);

    let asked = wire::BatchUpdateFederationRelationshipRequest {
        federation_relationships: vec![
            relationship(PARTNER_TRUST_DOMAIN, "https://new.partner.test/"),
            relationship("other.test", url),
        ],
        ..Default::default()
    };
    let updated = service.batch_update_federation_relationship(local_request(asked));
    let results = updated.await.unwrap().into_inner().results;
    let shown = results[0].federation_relationship.as_ref().unwrap();
    assert_eq!(shown.bundle_endpoint_url, "https://new.partner.test/");
    let missing = results[1].status.as_ref().unwrap().code;
    assert_eq!(Code::from(missing), Code::NotFound);

    let asked = wire::BatchDeleteFederationRelationshipRequest {
        trust_domains: vec![
            PARTNER_TRUST_DOMAIN.to_owned(),
            PARTNER_TRUST_DOMAIN.to_owned(),
        ],
    };
    let deleted = service.batch_delete_federation_relationship(local_request(asked));
    let results = deleted.await.unwrap().into_inner().results;
    let codes = results.iter().map(|one| one.status.as_ref().unwrap().code);
    let codes: Vec<_> = codes.map(Code::from).collect();
    assert_eq!(codes, [Code::Ok, Code::NotFound]);
}

#[tokio::test(start_paused = true)]
async fn a_list_comes_in_pages_with_the_fields_of_the_mask() {
    let service = service().await;
    let url = "https://ca.test/";
    let names = ["a.test", "b.test", "c.test"];
    create(&service, names.map(|name| relationship(name, url)).to_vec()).await;
    let (mut found, mut page_token) = (Vec::new(), String::new());
    loop {
        let asked = wire::ListFederationRelationshipsRequest {
            output_mask: Some(types::FederationRelationshipMask {
                bundle_endpoint_profile: true,
                ..types::FederationRelationshipMask::default()
            }),
            page_size: 2,
            page_token,
        };
        let page = service.list_federation_relationships(local_request(asked));
        let page = page.await.unwrap().into_inner();
        for one in page.federation_relationships {
            assert!(one.bundle_endpoint_url.is_empty());
            assert!(one.bundle_endpoint_profile.is_some());
            found.push(one.trust_domain);
        }
        page_token = page.next_page_token;
        if page_token.is_empty() {
            break;
        }
    }
    assert_eq!(found, names);
    let asked = wire::GetFederationRelationshipRequest {
        trust_domain: "d.test".to_owned(),
        output_mask: None,
    };
    let missing = service.get_federation_relationship(local_request(asked));
    assert_eq!(missing.await.unwrap_err().code(), Code::NotFound);
    let asked = wire::ListFederationRelationshipsRequest::default();
    let refused = service.list_federation_relationships(anonymous_request(asked));
    assert_eq!(refused.await.unwrap_err().code(), Code::PermissionDenied);
}

#[tokio::test(start_paused = true)]
async fn a_bundle_that_cannot_be_refreshed_says_why() {
    let service = service().await;
    let refresh = async || {
        let asked = wire::RefreshBundleRequest {
            trust_domain: PARTNER_TRUST_DOMAIN.to_owned(),
        };
        let refused = service.refresh_bundle(local_request(asked)).await;
        refused.unwrap_err()
    };
    assert_eq!(refresh().await.code(), Code::NotFound);
    let mut wanted = relationship(PARTNER_TRUST_DOMAIN, "https://ca.partner.test/");
    let bundle = FakeAuthority::new().bundle(PARTNER_TRUST_DOMAIN, 1);
    wanted.trust_domain_bundle = Some(mintmark_proto::convert::bundle::bundle_to_spire(
        &bundle, None,
    ));
    let profile = types::HttpsspiffeProfile {
        endpoint_spiffe_id: format!("spiffe://{PARTNER_TRUST_DOMAIN}/ca"),
    };
    wanted.bundle_endpoint_profile = Some(BundleEndpointProfile::HttpsSpiffe(profile));
    assert_eq!(create(&service, vec![wanted]).await, [Code::Ok]);
    let refused = refresh().await;
    let text = refused.message();
    assert_eq!(refused.code(), Code::Internal);
    let code = code::BUNDLE_NOT_REFRESHED.to_string();
    assert!(
        text.starts_with(&code) && text.contains("ca.partner.test"),
        "{text}"
    );
}
