//! Entering and leaving `--pq full`, and the ML-DSA root in an authority's life cycle.

use mintmark_identity::authority_key::AuthorityKey;
use mintmark_identity::entropy::SeededEntropy;
use mintmark_identity::svid::x509::authority::post_quantum_authority;
use mintmark_identity::svid::x509::{CaSubject, Serial};
use mintmark_proto::mintmark::raft::v1::activate_authority::Ground;
use mintmark_proto::mintmark::raft::v1::command::Body;
use mintmark_proto::mintmark::raft::v1::{ChangeSettings, PrepareAuthority, RaiseFormat, Refusal};
use mintmark_proto::mintmark::state::v1::{Authority, AuthorityKind, Entry, PqMode, Settings};
use mintmark_queries::rotation::{RotationStep, due_steps};
use mintmark_state::authority_validity;
use mintmark_state::testing::*;

fn at_format(format: u32) -> TestCluster {
    let mut cluster = TestCluster::with_authorities();
    cluster.accept(server_actor(1), Body::RaiseFormat(RaiseFormat { format }));
    cluster
}

fn set_mode(pq: PqMode) -> Body {
    Body::ChangeSettings(ChangeSettings {
        settings: Some(Settings {
            pq: pq.into(),
            ..settings()
        }),
        expected_revision: 0,
    })
}

fn prepare(authority: Authority) -> Body {
    Body::PrepareAuthority(PrepareAuthority {
        authority: Some(authority),
        ..PrepareAuthority::default()
    })
}

fn with_root(cluster: &TestCluster) -> Authority {
    let plain = cluster.authority("x1", AuthorityKind::X509, 2);
    let key = AuthorityKey::generate(true)
        .and_then(AuthorityKey::with_post_quantum_key)
        .unwrap();
    let (domain, serial) = (
        cluster.state.trust_domain().unwrap(),
        Serial::draw(&SeededEntropy::new(1)),
    );
    let mut validity = authority_validity(&plain);
    validity.not_before = validity.not_before.floor_to_second();
    validity.not_after = validity.not_after.floor_to_second();
    let root = post_quantum_authority(domain, &key, serial, validity, &CaSubject::default());
    Authority {
        hybrid: true,
        post_quantum_certificate: root.unwrap(),
        ..plain
    }
}

fn needs_successor(cluster: &TestCluster) -> bool {
    let step = RotationStep::Prepare {
        kind: AuthorityKind::X509,
        cold_start: false,
    };
    due_steps(&cluster.state, 1, cluster.timestamp()).contains(&step)
}

#[test]
fn full_is_refused_before_format_8_and_with_an_upstream_ca_before_format_9() {
    let refused = at_format(7).apply(local_actor(), set_mode(PqMode::Full));
    assert_eq!(refused.result.refusal(), Refusal::Format);

    let mut cluster = at_format(8);
    let mut intermediate = cluster.authority("x1", AuthorityKind::X509, 2);
    intermediate.upstream_chain = vec![key_material(3).certificate.clone()];
    cluster.accept(server_actor(1), prepare(intermediate));
    let refused = cluster.refuse(local_actor(), set_mode(PqMode::Full), Refusal::Conflict);
    assert!(refused.detail.contains("upstream CA"), "{refused:?}");
    cluster.accept(
        server_actor(1),
        Body::RaiseFormat(RaiseFormat { format: 9 }),
    );
    cluster.accept(local_actor(), set_mode(PqMode::Full));
}

#[test]
fn only_an_intermediate_has_an_ml_dsa_root_without_being_hybrid() {
    let upstream = vec![key_material(3).certificate.clone()];
    for (format, upstream_chain, expected) in [
        (8, upstream.clone(), Refusal::Format),
        (9, Vec::new(), Refusal::Conflict),
        (9, upstream, Refusal::Unspecified),
    ] {
        let mut cluster = at_format(format);
        cluster.accept(local_actor(), set_mode(PqMode::Full));
        let authority = Authority {
            hybrid: false,
            upstream_chain,
            ..with_root(&cluster)
        };
        assert_eq!(
            cluster
                .apply(server_actor(1), prepare(authority))
                .result
                .refusal(),
            expected
        );
    }
}

#[test]
fn an_authority_has_a_valid_ml_dsa_root_exactly_under_full() {
    let mut cluster = at_format(8);
    let mut authority = with_root(&cluster);
    cluster.accept(local_actor(), set_mode(PqMode::Hybrid));
    cluster.refuse(
        server_actor(1),
        prepare(authority.clone()),
        Refusal::Conflict,
    );
    cluster.accept(local_actor(), set_mode(PqMode::Full));
    for (root, refusal) in [
        (Vec::new(), Refusal::Conflict),
        (authority.certificate.clone(), Refusal::Invalid),
    ] {
        authority.post_quantum_certificate = root;
        cluster.refuse(server_actor(1), prepare(authority.clone()), refusal);
    }
}

#[test]
fn the_root_is_published_before_it_signs_and_entries_keep_the_mode_on() {
    let mut cluster = at_format(8);
    cluster.accept(local_actor(), set_mode(PqMode::Full));
    assert!(needs_successor(&cluster));
    let prepared = last_leaf(&cluster.accept(server_actor(1), prepare(with_root(&cluster))));
    cluster.accept(server_actor(1), prove_authority("x1", 1));
    cluster.accept(server_actor(1), publish_authority("x1"));
    let bundle = cluster.state.trust_bundle().unwrap();
    assert_eq!((bundle.x509.len(), bundle.post_quantum.len()), (2, 1));
    assert!(prepared.reason.ends_with(bundle.post_quantum[0].id()));
    assert!(!cluster.state.issues_post_quantum());
    cluster.accept(local_actor(), activate("x1", Ground::Operator));
    assert!(cluster.state.issues_post_quantum() && !needs_successor(&cluster));
    assert!(
        cluster
            .state
            .cluster_authorities()
            .unwrap()
            .is_post_quantum()
    );

    // A cluster that was restored from an earlier backup recovers the root from an agent's statement.
    let reported = cluster.state.public_bundle_authorities();
    let lost = at_format(8)
        .state
        .lost_authorities(&reported, cluster.timestamp());
    assert_eq!(
        lost[0].post_quantum_certificate,
        bundle.post_quantum[0].certificate
    );

    let mut left = cluster.clone();
    left.accept(local_actor(), set_mode(PqMode::Hybrid));
    assert!(!left.state.issues_post_quantum() && needs_successor(&left));

    cluster.create(Entry {
        key_type: "ml-dsa-65".to_owned(),
        ..entry("e1", "/spire/agent/test/a", "/web", &["unix:uid:1"])
    });
    let refused = cluster.refuse(local_actor(), set_mode(PqMode::Off), Refusal::Conflict);
    assert!(refused.detail.contains("/web"), "{refused:?}");
}

#[test]
fn refusing_classical_callers_needs_format_9_and_full_and_is_audited() {
    let require = |pq: PqMode| {
        Body::ChangeSettings(ChangeSettings {
            settings: Some(Settings {
                pq: pq.into(),
                require_post_quantum: true,
                ..settings()
            }),
            expected_revision: 0,
        })
    };
    let refused = at_format(8).apply(local_actor(), require(PqMode::Full));
    assert_eq!(refused.result.refusal(), Refusal::Format);
    let mut cluster = at_format(9);
    let event = last_leaf(&cluster.accept(local_actor(), require(PqMode::Full)));
    assert!(format!("{event:?}").contains("settings.require_post_quantum"));
    cluster.refuse(local_actor(), require(PqMode::Hybrid), Refusal::Conflict);
    cluster.accept(local_actor(), set_mode(PqMode::Off));
    assert!(!cluster.state.requires_post_quantum());
}
