//! Authorities of a SPIRE server in the trust bundle.

use mintmark_identity::bundle::{Bundle, BundleCertificate};
use mintmark_identity::trust_domain::TrustDomain;
use mintmark_proto::mintmark::raft::v1::command::Body;
use mintmark_proto::mintmark::raft::v1::{
    AppendAuthorities, PruneExpired, PutFederation, Refusal, RevokeAuthority,
};
use mintmark_proto::mintmark::state::v1::{Authority, AuthorityKind};
use mintmark_state::testing::*;
use mintmark_state::{Event, State};

fn append(authorities: &[Authority]) -> Body {
    Body::AppendAuthorities(AppendAuthorities {
        authorities: authorities.to_vec(),
    })
}

fn revoke(authority_id: &str) -> Body {
    Body::RevokeAuthority(RevokeAuthority {
        authority_id: authority_id.into(),
    })
}

fn sizes(cluster: &TestCluster) -> (usize, usize) {
    let bundle = cluster.state.trust_bundle().unwrap();
    (bundle.x509.len(), bundle.jwt.len())
}

#[test]
fn workloads_accept_them_and_the_cluster_does_not_until_they_are_revoked_for_good() {
    let mut cluster = TestCluster::with_governance();
    let theirs = [
        cluster.authority("s-x", AuthorityKind::X509, 7),
        cluster.authority("s-j", AuthorityKind::Jwt, 8),
    ];
    let trust = cluster.state.cluster_authorities().unwrap();
    let applied = cluster.accept(local_actor(), append(&theirs));
    assert!(applied.events.contains(&Event::BundleChanged));
    assert_eq!(sizes(&cluster), (2, 2));
    assert!(
        cluster
            .state
            .cluster_authorities()
            .unwrap()
            .has_same_authorities(&trust)
    );
    let sequence = cluster.state.bundle_sequence();
    let applied = cluster.accept(local_actor(), append(&theirs));
    assert_eq!(applied.events, []);
    assert_eq!(cluster.state.bundle_sequence(), sequence);
    assert_eq!(
        State::decode(&cluster.state.encode()).unwrap(),
        cluster.state
    );

    cluster.accept(local_actor(), revoke("s-x"));
    assert_eq!(sizes(&cluster), (1, 2));
    cluster.refuse(local_actor(), revoke("s-x"), Refusal::NotFound);
    cluster.accept(local_actor(), append(&theirs));
    assert_eq!(sizes(&cluster), (1, 2), "it does not come back");

    cluster.sleep(25 * 3_600_000);
    cluster.accept(server_actor(1), Body::PruneExpired(PruneExpired {}));
    assert_eq!(cluster.state.foreign_authorities().count(), 0);
    cluster.accept(local_actor(), append(&theirs));
    assert_eq!(
        cluster.state.foreign_authorities().count(),
        0,
        "they are over"
    );
}

#[test]
fn an_own_authority_is_no_foreign_one_whatever_it_is_called() {
    let mut cluster = TestCluster::with_governance();
    let own = cluster.authority("another-name", AuthorityKind::X509, 0);
    let applied = cluster.accept(local_actor(), append(&[own]));
    assert_eq!(applied.events, []);
    assert_eq!(sizes(&cluster), (1, 1));
}

#[test]
fn what_cannot_verify_anything_is_refused() {
    let mut cluster = TestCluster::with_governance();
    let mut other_key = cluster.authority("s-x", AuthorityKind::X509, 7);
    other_key.public_key_spki = key_material(8).spki.clone();
    let nameless = cluster.authority("", AuthorityKind::Jwt, 8);
    for wrong in [other_key, nameless] {
        cluster.refuse(local_actor(), append(&[wrong]), Refusal::Invalid);
    }
    let mut old = TestCluster::with_authorities();
    let theirs = [old.authority("s-x", AuthorityKind::X509, 7)];
    old.refuse(local_actor(), append(&theirs), Refusal::Format);
}

#[test]
fn an_authority_of_another_trust_domain_is_refused() {
    let mut cluster = TestCluster::with_governance();
    let mut partner = Bundle::empty(TrustDomain::parse("partner.test").unwrap());
    let certificate = BundleCertificate::parse(&key_material(7).certificate);
    partner.x509.push(certificate.unwrap());
    let put = PutFederation {
        trust_domain: "partner.test".to_owned(),
        bundle: partner.to_document(),
        ..PutFederation::default()
    };
    cluster.accept(local_actor(), Body::PutFederation(put));
    for kind in [AuthorityKind::X509, AuthorityKind::Jwt] {
        let partners = cluster.authority("p", kind, 7);
        cluster.refuse(local_actor(), append(&[partners]), Refusal::Invalid);
    }

    let [other, own] = ["spiffe://example.org.test", "spiffe://example.org"].map(|uri| {
        let KeyMaterial { certificate, spki } = KeyMaterial::generate(Some(uri));
        Authority {
            certificate,
            public_key_spki: spki,
            ..cluster.authority("s", AuthorityKind::X509, 8)
        }
    });
    cluster.refuse(local_actor(), append(&[other]), Refusal::Invalid);
    assert_eq!(sizes(&cluster), (1, 1));
    cluster.accept(local_actor(), append(&[own]));
    assert_eq!(sizes(&cluster), (2, 1));
}
