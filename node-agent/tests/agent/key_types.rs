//! Key types of entries, and the roots of workloads that require post-quantum.

use std::time::Duration;

use mintmark_identity::{
    bundle::{Bundle, BundleCertificate},
    clock::Clock,
    entry::{KeyType, RegistrationEntry},
    key_manager::{KeyAlgorithm, SigningKey},
    pem,
    svid::x509::{Certificate, Usage, verify_x509_svid},
};
use mintmark_proto::spiffe::workload::{JwtBundlesRequest, X509BundlesRequest, X509svidResponse};
use prost::Message;
use tonic::Status;

use crate::{
    broker,
    fake_server::domain,
    harness::{Bed, entry, entry_for, ids, next, silent, split_der, wait_state},
    sds::{self, Envoy},
};

const BOTH: [KeyAlgorithm; 2] = [KeyAlgorithm::EcP256, KeyAlgorithm::MlDsa65];
const ML_DSA: [KeyAlgorithm; 1] = [KeyAlgorithm::MlDsa65];

async fn bed() -> Bed {
    let bed = Bed::new().await;
    bed.world.add_post_quantum_root();
    bed
}

fn typed(name: &str, key_type: KeyType) -> RegistrationEntry {
    RegistrationEntry {
        key_type,
        ..entry(name, &format!("/{name}"))
    }
}

fn required(entry: RegistrationEntry) -> RegistrationEntry {
    RegistrationEntry {
        key_type: KeyType::MlDsa65,
        require_post_quantum: true,
        ..entry
    }
}

fn algorithms(certificates: &[u8]) -> Vec<KeyAlgorithm> {
    let of = |der: Vec<u8>| {
        KeyAlgorithm::from_issuer_spki(Certificate::parse(&der).unwrap().parts.tbs.spki).unwrap()
    };
    split_der(certificates).into_iter().map(of).collect()
}

/// Asserts that the response has one SVID, which its own bundle verifies.
fn assert_svid(bed: &Bed, response: &X509svidResponse, key_type: KeyType, roots: &[KeyAlgorithm]) {
    assert_eq!(response.svids.len(), 1);
    let svid = &response.svids[0];
    SigningKey::from_pkcs8(key_type.algorithm(), &svid.x509_svid_key).unwrap();
    assert_eq!(algorithms(&svid.bundle), roots);
    let mut bundle = Bundle::empty(domain());
    for root in split_der(&svid.bundle) {
        bundle.add_x509_authority(BundleCertificate::parse(&root).unwrap());
    }
    let bundles = [bundle].into_iter().collect();
    verify_x509_svid(
        broker::parsed(svid).chain(),
        &bundles,
        bed.clock.now(),
        Usage::Either,
    )
    .unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_new_key_type_replaces_the_svid_and_survives_a_restart() {
    let bed = bed().await;
    bed.world.put_entry(entry("a", "/a"));
    let mut agent = bed.start().await;
    let mut last = bed.first_x509().await.unwrap();
    for key_type in KeyType::ALL.into_iter().rev() {
        let mut stream = bed.x509().await.unwrap();
        assert_eq!(next(&mut stream).await.unwrap(), last);
        assert!(silent(&mut stream).await);
        bed.world.put_entry(typed("a", key_type));
        last = next(&mut stream).await.unwrap();
        assert_svid(&bed, &last, key_type, &BOTH);
        agent.stop().await;
        agent = bed.start().await;
    }
    assert_eq!(bed.world.with(|inner| inner.issued.len()), 5);
}

#[tokio::test(start_paused = true)]
async fn the_svid_and_the_roots_change_together_even_if_issuance_is_delayed() {
    let mut bed = bed().await;
    bed.world.put_entry(entry("a", "/a"));
    let agent = bed.start().await;
    let mut stream = bed.x509().await.unwrap();
    next(&mut stream).await.unwrap();
    bed.world.with(|inner| {
        inner
            .refuse
            .insert("a".to_owned(), Status::unavailable("later"))
    });
    bed.world.put_entry(required(entry("a", "/a")));
    tokio::time::sleep(Duration::from_secs(2)).await;
    let mut late = bed.x509().await.unwrap();
    assert!(silent(&mut stream).await && silent(&mut late).await);
    bed.world.with(|inner| inner.refuse.clear());
    let replaced = next(&mut stream).await.unwrap();
    assert_svid(&bed, &replaced, KeyType::MlDsa65, &ML_DSA);
    assert_eq!(next(&mut late).await.unwrap(), replaced);

    agent.stop().await;
    bed.stop_server().await;
    let _agent = bed.start().await;
    let mut stream = bed.x509().await.unwrap();
    assert_eq!(next(&mut stream).await.unwrap(), replaced);

    bed.world.with(|inner| {
        inner
            .refuse
            .insert("a".to_owned(), Status::unavailable("later"))
    });
    bed.restart_server().await;
    bed.world.put_entry(entry("a", "/a"));
    assert_svid(
        &bed,
        &next(&mut stream).await.unwrap(),
        KeyType::MlDsa65,
        &BOTH,
    );
    bed.world.with(|inner| inner.refuse.clear());
    assert_svid(
        &bed,
        &next(&mut stream).await.unwrap(),
        KeyType::EcP256,
        &BOTH,
    );
}

#[tokio::test(start_paused = true)]
async fn one_entry_with_the_requirement_removes_classical_roots_and_svids_from_every_call() {
    let bed = bed().await;
    let mut strict = required(entry("b", "/b"));
    for (name, mut bundle) in [
        ("new.test", bed.world.bundle()),
        ("old.test", bed.world.authority().bundle(1)),
    ] {
        bundle.trust_domain = name.parse().unwrap();
        strict.federates_with.insert(bundle.trust_domain.clone());
        bed.world.put_federated(bundle);
    }
    bed.world.put_entry(entry("a", "/a"));
    bed.world.put_entry(strict);
    let _agent = bed.start().await;
    let response = bed.first_x509().await.unwrap();
    assert_svid(&bed, &response, KeyType::MlDsa65, &ML_DSA);
    assert!(response.federated_bundles.keys().eq(["spiffe://new.test"]));
    let stream = bed.client().fetch_x509_bundles(X509BundlesRequest {}).await;
    let bundles = next(stream.unwrap().get_mut()).await.unwrap().bundles;
    assert_eq!(bundles.len(), 2);
    for roots in bundles.values().chain(response.federated_bundles.values()) {
        assert_eq!(algorithms(roots), ML_DSA);
    }
    let stream = bed.client().fetch_jwt_bundles(JwtBundlesRequest {}).await;
    assert_eq!(
        next(stream.unwrap().get_mut()).await.unwrap().bundles.len(),
        3
    );

    let mut envoy = Envoy::open(&bed, sds::request(&["ALL", "ROOTCA", "default"])).await;
    let secrets = sds::secrets(&envoy.next().await.unwrap());
    let one_root = ["example.org", "new.test"].map(|name| (name.to_owned(), 1));
    assert_eq!(sds::validator(&secrets[0]), one_root);
    assert_eq!(sds::validator(&secrets[1]), one_root[..1]);
    let root = pem::encode_certificates([&response.svids[0].bundle]);
    assert_eq!(
        String::from_utf8_lossy(&secrets[0].encode_to_vec())
            .matches(&root)
            .count(),
        2
    );
    assert_eq!(
        sds::certificate(&secrets[2]).0,
        pem::encode_certificates([&response.svids[0].x509_svid])
    );
}

#[tokio::test(start_paused = true)]
async fn mixed_key_types_are_served_and_reported() {
    let bed = bed().await;
    let classical = entry("a", "/a");
    bed.world.put_entry(classical.clone());
    bed.world.put_entry(typed("b", KeyType::MlDsa65));
    let agent = bed.start().await;
    assert_eq!(ids(&bed.first_x509().await.unwrap()), ["/a", "/b"]);
    let all = agent
        .state()
        .identities(&classical.selectors, bed.clock.now());
    assert!(
        all[0]
            .key_type_conflict(&all)
            .unwrap()
            .starts_with("entry a has the key type ec-p256")
    );
    assert_eq!(all[0].key_type_conflict(&all[..1]), None);
    assert_eq!(all[1].key_type_conflict(&all), None);
}

#[tokio::test]
async fn a_broker_receives_the_roots_of_the_workload_that_it_represents() {
    let bed = broker::bed().await;
    bed.world.add_post_quantum_root();
    let workload = broker::workload(&bed, "web").await;
    let web = bed.world.with(|inner| inner.entries["web"].clone());
    bed.world.put_entry(required(web));
    let _agent = bed.start().await;
    let mut client = broker::client(&bed).await;
    let mut stream = broker::x509(&mut client, broker::process(workload.id()))
        .await
        .unwrap();
    assert_svid(
        &bed,
        &next(&mut stream).await.unwrap(),
        KeyType::MlDsa65,
        &ML_DSA,
    );
    assert_svid(
        &bed,
        &bed.first_x509().await.unwrap(),
        KeyType::EcP256,
        &BOTH,
    );
}

#[tokio::test(start_paused = true)]
async fn an_ml_dsa_svid_is_replaced_when_its_root_is_tainted_or_revoked() {
    let bed = Bed::new().await;
    let first = bed.world.add_post_quantum_root();
    bed.world.put_entry(required(entry("a", "/a")));
    let agent = bed.start().await;
    let signed_by = async |root: &str| {
        wait_state(&agent, |state| {
            state.svids.values().any(|svid| svid.authority_id == root)
        })
        .await
    };
    signed_by(&first).await;
    let second = bed.world.add_post_quantum_root();
    bed.world.taint(&first);
    assert!(signed_by(&second).await.is_free_of_tainted_svids());
    let mut stream = bed.x509().await.unwrap();
    next(&mut stream).await.unwrap();
    bed.world.with(|inner| inner.post_quantum_roots.clear());
    bed.world.add_post_quantum_root();
    assert_svid(
        &bed,
        &next(&mut stream).await.unwrap(),
        KeyType::MlDsa65,
        &ML_DSA,
    );
}

#[tokio::test]
async fn a_backlog_of_rsa_keys_delays_no_other_entry() {
    let bed = Bed::new().await;
    for number in 0..200 {
        let other = entry_for(&format!("rsa-{number}"), "/rsa", &["unix:user:other"]);
        bed.world.put_entry(RegistrationEntry {
            key_type: KeyType::Rsa2048,
            ..other
        });
    }
    bed.world.put_entry(entry("z", "/z"));
    let agent = bed.start().await;
    assert_eq!(ids(&bed.first_x509().await.unwrap()), ["/z"]);
    assert!(agent.state().svids.len() < 100);
}
