//! Bundles round-trip through each protocol with all their fields, and errors name the invalid authority.

#![allow(
    clippy::unwrap_used,
    clippy::indexing_slicing,
    clippy::panic,
    reason = "tests"
)]

use std::time::Duration;

use mintmark_identity::bundle::{Bundle, BundleCertificate, JwtAuthority};
use mintmark_identity::clock::Timestamp;
use mintmark_identity::trust_domain::TrustDomain;
use mintmark_proto::convert::bundle::bundle_to_spire;
use mintmark_proto::convert::{ConvertError, FieldProblem};
use mintmark_proto::mintmark::state::v1 as state;
use mintmark_proto::spire::types;
use proptest::prelude::*;
use prost::Message;
use rcgen::{BasicConstraints, CertificateParams, IsCa, KeyPair, KeyUsagePurpose, PublicKeyData};

fn certificate(is_ca: bool) -> Vec<u8> {
    let mut params = CertificateParams::default();
    if is_ca {
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    }
    let key = KeyPair::generate().unwrap();
    params.self_signed(&key).unwrap().der().to_vec()
}

fn spki() -> Vec<u8> {
    KeyPair::generate().unwrap().subject_public_key_info()
}

fn anchor(tainted: bool) -> BundleCertificate {
    let mut anchor = BundleCertificate::parse(&certificate(true)).unwrap();
    anchor.tainted = tainted;
    anchor
}

fn authority(kid: &str, expires_at: Option<i64>, tainted: bool) -> JwtAuthority {
    let mut authority = JwtAuthority::parse(kid, &spki()).unwrap();
    authority.expires_at = expires_at.map(Timestamp::from_unix_secs);
    authority.tainted = tainted;
    authority
}

fn bundle() -> Bundle {
    Bundle {
        trust_domain: TrustDomain::parse("td.test").unwrap(),
        x509: vec![anchor(false), anchor(true)],
        jwt: vec![authority("a", Some(99), false), authority("b", None, true)],
        post_quantum: Vec::new(),
        wit: vec![authority("w", Some(77), false)],
        sequence: Some(5 << 40),
        refresh_hint: Some(Duration::from_secs(300)),
    }
}

/// Round-trips a message through its wire encoding, as a peer would receive it.
fn resent<M: Message + Default>(message: &M) -> M {
    M::decode(message.encode_to_vec().as_slice()).unwrap()
}

#[test]
fn a_bundle_survives_spires_api() {
    let original = bundle();
    let wire = resent(&bundle_to_spire(&original, None));
    assert_eq!(wire.trust_domain, "td.test");
    assert_eq!(Bundle::try_from(&wire).unwrap(), original);

    let empty = Bundle::empty(TrustDomain::parse("td.test").unwrap());
    let wire = resent(&bundle_to_spire(&empty, None));
    assert_eq!(Bundle::try_from(&wire).unwrap(), empty);
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(32))]

    #[test]
    fn the_numbers_of_a_bundle_survive(
        sequence in prop::option::of(1..=u64::MAX),
        hint in prop::option::of(1..=i64::MAX as u64),
    ) {
        let numbers = Bundle {
            sequence,
            refresh_hint: hint.map(Duration::from_secs),
            ..Bundle::empty(TrustDomain::parse("td.test").unwrap())
        };
        let wire = resent(&bundle_to_spire(&numbers, None));
        prop_assert_eq!(Bundle::try_from(&wire).unwrap(), numbers);
    }

    #[test]
    fn no_bundle_of_a_peer_panics(bytes in prop::collection::vec(any::<u8>(), 0..200)) {
        if let Ok(wire) = types::Bundle::decode(bytes.as_slice()) {
            let _ = Bundle::try_from(&wire);
        }
    }
}

#[test]
fn a_mask_shows_exactly_what_it_names() {
    type Row = (
        fn(&mut types::BundleMask),
        fn(&mut types::Bundle, &types::Bundle),
    );
    let rows: [Row; 5] = [
        (
            |m| m.x509_authorities = true,
            |b, f| {
                b.x509_authorities.clone_from(&f.x509_authorities);
            },
        ),
        (
            |m| m.jwt_authorities = true,
            |b, f| {
                b.jwt_authorities.clone_from(&f.jwt_authorities);
            },
        ),
        (
            |m| m.wit_authorities = true,
            |b, f| {
                b.wit_authorities.clone_from(&f.wit_authorities);
            },
        ),
        (
            |m| m.refresh_hint = true,
            |b, f| b.refresh_hint = f.refresh_hint,
        ),
        (
            |m| m.sequence_number = true,
            |b, f| {
                b.sequence_number = f.sequence_number;
            },
        ),
    ];
    let original = bundle();
    let full = bundle_to_spire(&original, None);
    for (set, copy) in rows {
        let mut mask = types::BundleMask::default();
        set(&mut mask);
        let bare = types::Bundle {
            trust_domain: full.trust_domain.clone(),
            ..Default::default()
        };
        let mut expected = bare.clone();
        copy(&mut expected, &full);
        assert_ne!(expected, bare);
        assert_eq!(bundle_to_spire(&original, Some(&mask)), expected);
    }
}

fn fault(change: impl FnOnce(&mut types::Bundle)) -> ConvertError {
    let mut wire = bundle_to_spire(&bundle(), None);
    change(&mut wire);
    Bundle::try_from(&wire).unwrap_err()
}

#[test]
fn each_bad_field_of_a_bundle_is_named() {
    for (field, spoil) in [
        (
            "trust_domain",
            (|b| b.trust_domain.clear()) as fn(&mut types::Bundle),
        ),
        ("x509_authorities[1].asn1", |b| {
            b.x509_authorities[1].asn1.clear()
        }),
        ("x509_authorities[0].asn1", |b| {
            b.x509_authorities[0].asn1.push(0)
        }),
        ("x509_authorities[0].asn1", |b| {
            b.x509_authorities[0].asn1 = certificate(false)
        }),
        ("jwt_authorities[0].key_id", |b| {
            b.jwt_authorities[0].key_id.clear()
        }),
        ("jwt_authorities[1].public_key", |b| {
            b.jwt_authorities[1].public_key = vec![0x30]
        }),
        ("jwt_authorities[1].expires_at", |b| {
            b.jwt_authorities[1].expires_at = -1
        }),
        ("wit_authorities[0].public_key", |b| {
            b.wit_authorities[0].public_key.clear()
        }),
        ("wit_authorities[0].expires_at", |b| {
            b.wit_authorities[0].expires_at = i64::MIN
        }),
        ("refresh_hint", |b| b.refresh_hint = -1),
    ] {
        let error = fault(spoil);
        assert_eq!(error.field, field, "{}", error.full_message());
    }
}

#[test]
fn wit_37_a_kid_that_names_two_keys_is_refused() {
    let within = fault(|b| b.jwt_authorities[1].key_id = "a".into());
    assert_eq!(within.field, "jwt_authorities[1].key_id");
    assert!(
        matches!(within.reason, FieldProblem::Duplicate),
        "{within:?}"
    );
    let across = fault(|b| b.wit_authorities[0].key_id = "a".into());
    assert_eq!(across.field, "wit_authorities[0].key_id");
    let distinct = {
        let mut wire = bundle_to_spire(&bundle(), None);
        wire.wit_authorities[0].key_id = "A".into();
        wire
    };
    assert!(Bundle::try_from(&distinct).is_ok());
}

#[test]
fn one_field_may_hold_several_certificates() {
    let (one, two) = (certificate(true), certificate(true));
    let mut wire = bundle_to_spire(&bundle(), None);
    wire.x509_authorities = vec![types::X509Certificate {
        asn1: [one.clone(), two.clone()].concat(),
        tainted: true,
    }];
    let anchors = Bundle::try_from(&wire).unwrap().x509;
    assert_eq!(anchors.len(), 2);
    assert!(anchors.iter().all(|anchor| anchor.tainted));
    assert_eq!(anchors[0].certificate, one);
    assert_eq!(anchors[1].certificate, two);
}

#[test]
fn an_authority_of_the_state_becomes_one_of_a_bundle() {
    let record = state::Authority {
        id: "kid-1".into(),
        certificate: certificate(true),
        public_key_spki: spki(),
        not_after_ms: 5_500,
        tainted: true,
        ..Default::default()
    };
    let x509 = BundleCertificate::try_from(&record).unwrap();
    assert_eq!(
        (x509.certificate, x509.tainted),
        (record.certificate.clone(), true)
    );
    let jwt = JwtAuthority::try_from(&record).unwrap();
    assert_eq!(jwt.kid(), "kid-1");
    assert_eq!(jwt.public_key_spki(), record.public_key_spki);
    assert_eq!(jwt.expires_at, Some(Timestamp::from_unix_millis(5_500)));
    assert!(jwt.tainted);

    let bad = |change: fn(&mut state::Authority)| {
        let mut record = record.clone();
        change(&mut record);
        record
    };
    let x509 = |record: &state::Authority| BundleCertificate::try_from(record).unwrap_err().field;
    let jwt = |record: &state::Authority| JwtAuthority::try_from(record).unwrap_err().field;
    assert_eq!(x509(&bad(|a| a.certificate.clear())), "certificate");
    assert_eq!(jwt(&bad(|a| a.id.clear())), "id");
    assert_eq!(jwt(&bad(|a| a.public_key_spki.clear())), "public_key_spki");
    assert_eq!(jwt(&bad(|a| a.not_after_ms = -1)), "not_after_ms");
}
