#![allow(clippy::unwrap_used, clippy::panic, reason = "tests")]

use mintmark_identity::federation::{BundleEndpoint, EndpointProfile};
use mintmark_proto::mintmark::raft::v1::{RaiseFormat, RemoveFederation};
use mintmark_signer::testing::TestSigner;
use mintmark_state::FORMAT_NEWEST;

use super::*;
use crate::testing::{FakeAuthority, PARTNER_TRUST_DOMAIN};

#[test]
fn fed_37_a_first_bundle_is_a_spiffe_document_or_pem() {
    let authority = FakeAuthority::new();
    let bundle = authority.bundle(PARTNER_TRUST_DOMAIN, 5);
    let domain = &bundle.trust_domain;
    let document = String::from_utf8(bundle.to_document()).unwrap();
    assert_eq!(parse_bundle(domain, &document).unwrap().0, bundle);
    let (from_pem, _) = parse_bundle(domain, &authority.pem()).unwrap();
    assert_eq!((from_pem.x509, from_pem.sequence), (bundle.x509, None));
    for nothing in ["", "{}", "{\"keys\":[]}", "hello"] {
        assert!(parse_bundle(domain, nothing).is_err(), "{nothing}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_file_begins_a_federation_once_and_not_after_an_operator_ended_it() {
    let server = TestSigner::new().await;
    let begin = async || {
        let domain = ConfiguredDomain {
            trust_domain: TrustDomain::parse(PARTNER_TRUST_DOMAIN).unwrap(),
            endpoint: BundleEndpoint {
                url: "https://ca.partner.test/".parse().unwrap(),
                profile: EndpointProfile::HttpsWeb,
            },
            bundle: None,
        };
        let token = server.tasks.cancellation_token();
        begin_configured_federations(
            server.host.clone(),
            server.consensus.clone(),
            token,
            vec![domain],
        )
        .await;
        let count = |state: &State| state.federated_domains().len();
        server.consensus.read(count)
    };
    let early = tokio::time::timeout(RETRY_INTERVAL * 5, begin()).await;
    assert!(early.is_err(), "it waits until the cluster can do it");
    let format = FORMAT_NEWEST;
    let raise = command::Body::RaiseFormat(RaiseFormat { format });
    server.apply(raise).await;
    assert_eq!(begin().await, 1);
    assert_eq!(begin().await, 1);
    let end = command::Body::RemoveFederation(RemoveFederation {
        trust_domain: PARTNER_TRUST_DOMAIN.to_owned(),
        ..RemoveFederation::default()
    });
    server.apply(end).await;
    assert_eq!(begin().await, 0);
}
