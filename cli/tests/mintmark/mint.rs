//! `mintmark x509 mint`, `inspect` and `verify` with each key type, against a real server.
#![allow(clippy::unwrap_used, reason = "tests")]

use rcgen::{BasicConstraints, CertificateParams, IsCa, KeyPair, PKCS_ML_DSA_87};

use crate::apply::Cluster;

const MINT: &str = "x509 mint --spiffe-id spiffe://example.org/w --key-type";

#[test]
fn an_unknown_or_unavailable_key_type_is_refused() {
    let cluster = Cluster::with_configuration("");
    for (key_type, code, advice) in [("rsa", 2, "rsa-2048"), ("ml-dsa-65", 6, "--pq full")] {
        let (_, error) = cluster.run(code, &format!("{MINT} {key_type}"));
        assert!(error.contains(advice), "{error}");
    }
}

#[test]
fn every_key_type_is_minted_and_verifies_beside_an_unsupported_root() {
    let cluster = Cluster::with_configuration("[settings]\npq = \"full\"");
    let mut params = CertificateParams::default();
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    let unsupported = params
        .self_signed(&KeyPair::generate_for(&PKCS_ML_DSA_87).unwrap())
        .unwrap();
    cluster.write("unsupported.pem", unsupported.pem());
    for key_type in ["ec-p256", "ec-p384", "rsa-2048", "ml-dsa-65"] {
        let minted = cluster.json(0, &format!("{MINT} {key_type}"));
        cluster.write("svid.pem", minted["certificate_pem"].as_str().unwrap());
        cluster.write(
            "bundle.pem",
            unsupported.pem() + minted["bundle_pem"].as_str().unwrap(),
        );
        let verified = cluster.json(
            0,
            "x509 verify svid.pem --bundle bundle.pem --require-hybrid",
        );
        assert_eq!(verified["key_type"], key_type);
        assert!(cluster.run(0, "x509 inspect svid.pem").0.contains(key_type));
    }
    assert!(
        cluster
            .run(8, "x509 verify svid.pem --bundle unsupported.pem")
            .1
            .contains("MM-3423")
    );
    assert!(
        cluster
            .run(8, "x509 verify svid.pem --bundle svid.pem")
            .1
            .contains("MM-3423")
    );
}
