//! Pure ML-DSA-65 roots: their SVIDs, and their place in bundles.

use std::time::Duration;

use mintmark_identity::authority_key::AuthorityKey;
use mintmark_identity::bundle::Bundle;
use mintmark_identity::clock::Timestamp;
use mintmark_identity::entropy::SeededEntropy;
use mintmark_identity::key_manager::KeyAlgorithm::{self, EcP256, EcP384, MlDsa65, Rsa2048};
use mintmark_identity::key_manager::SigningKey;
use mintmark_identity::spiffe_id::SpiffeId;
use mintmark_identity::svid::x509::authority::post_quantum_authority;
use mintmark_identity::svid::x509::{
    CaCertificate, CaSubject, Certificate, LeafRequest, LeafSubject, Serial, Usage,
    VerifiedX509Svid, X509SvidError, prepare_leaf, self_signed_authority, verify_x509_svid,
};
use mintmark_identity::trust_domain::TrustDomain;
use mintmark_identity::validity::Validity;
use serde_json::{Value, json};

const NOW: Timestamp = Timestamp::from_unix_secs(1_790_000_000);

fn serial(seed: u64) -> Serial {
    Serial::draw(&SeededEntropy::new(seed))
}

/// Returns an authority's keys, and a bundle with both of its roots.
fn authority() -> (AuthorityKey, Bundle) {
    let domain = TrustDomain::parse("example.org").unwrap();
    let key = AuthorityKey::generate(true)
        .and_then(AuthorityKey::with_post_quantum_key)
        .unwrap();
    let (validity, subject) = (
        Validity::issued_at(NOW, Duration::from_secs(600)),
        CaSubject::default(),
    );
    let roots = [
        post_quantum_authority(&domain, &key, serial(1), validity, &subject),
        self_signed_authority(&domain, &key, serial(2), validity, &subject),
    ];
    let roots = roots.map(|root| root.unwrap().into());
    (key, Bundle::from_certificates(&domain, &roots).unwrap().0)
}

fn issue(key: &AuthorityKey, root: &[u8], algorithm: KeyAlgorithm) -> Vec<u8> {
    let root = CaCertificate::parse(root).unwrap();
    let request = LeafRequest {
        spiffe_id: SpiffeId::parse("spiffe://example.org/w").unwrap(),
        public_key_spki: SigningKey::generate(algorithm).unwrap().spki_der().to_vec(),
        serial: serial(3),
        validity: root.validity(),
        dns_names: Vec::new(),
        subject: LeafSubject::default(),
    };
    prepare_leaf(&request, &root).unwrap().sign(key).unwrap()
}

fn verify(leaf: &[u8], bundle: &Bundle) -> Result<VerifiedX509Svid, X509SvidError> {
    let bundles = [bundle.clone()].into_iter().collect();
    verify_x509_svid(&[leaf.into()], &bundles, NOW, Usage::Either)
}

#[test]
fn each_key_type_has_its_key_usage_and_only_ml_dsa_verifies_without_classical_roots() {
    let (key, bundle) = authority();
    for algorithm in [EcP256, EcP384, Rsa2048, MlDsa65] {
        let is_ml_dsa = algorithm == MlDsa65;
        let root = if is_ml_dsa {
            &bundle.post_quantum[0]
        } else {
            &bundle.x509[0]
        };
        let leaf = issue(&key, &root.certificate, algorithm);
        let svid = verify(&leaf, &bundle).unwrap();
        assert_eq!((&*svid.authority_id, svid.hybrid), (root.id(), !is_ml_dsa));
        assert_eq!(
            verify(&leaf, &bundle.post_quantum_only()).is_ok(),
            is_ml_dsa
        );
        let usage = Certificate::parse(&leaf)
            .unwrap()
            .content
            .key_usage
            .unwrap();
        assert_eq!(usage.key_encipherment(), algorithm == Rsa2048);
    }
}

#[test]
fn a_classical_key_under_an_ml_dsa_root_is_rejected() {
    let (key, bundle) = authority();
    let leaf = issue(&key, &bundle.post_quantum[0].certificate, EcP256);
    assert_eq!(
        verify(&leaf, &bundle),
        Err(X509SvidError::ClassicalKeyUnderPostQuantumRoot)
    );
}

#[test]
fn only_the_opt_in_document_has_akp_keys() {
    let (_, bundle) = authority();
    let parse = |document: Vec<u8>| serde_json::from_slice::<Value>(&document).unwrap();
    let read = |document: &Value| {
        Bundle::from_document(&bundle.trust_domain, document.to_string().as_bytes())
            .unwrap()
            .0
    };
    let [own, classical, opt_in] = [
        bundle.to_document(),
        bundle.to_classical_document(),
        bundle.to_post_quantum_document(),
    ]
    .map(parse);
    assert_eq!(classical, json!({"keys": [own["keys"][0]]}));
    assert_eq!(own["keys"], classical["keys"]);
    assert_eq!(opt_in["keys"][1]["kty"], "AKP");
    assert_eq!(read(&own), bundle);
    assert_eq!(read(&opt_in), bundle);
    for (member, value) in [("pub", "AA"), ("priv", "AA"), ("alg", "ML-DSA-87")] {
        let mut invalid = opt_in.clone();
        invalid["keys"][1][member] = value.into();
        assert_eq!(read(&invalid), read(&classical), "{member}");
    }
    let misplaced =
        json!({"keys": [], "mintmark_ml_dsa_roots": [7, "?", own["keys"][0]["x5c"][0]]});
    assert!(read(&misplaced).is_empty());
}

#[test]
fn a_root_of_an_unknown_algorithm_is_skipped_unless_it_is_the_only_one() {
    let (_, bundle) = authority();
    let (ml_dsa_65, unassigned) = ("0609608648016503040312", "060960864801650304037f");
    let unknown = hex::encode(&bundle.post_quantum[0].certificate).replace(ml_dsa_65, unassigned);
    let roots = [
        hex::decode(unknown).unwrap().into(),
        bundle.x509[0].certificate.clone().into(),
    ];
    let (read, skipped) = Bundle::from_certificates(&bundle.trust_domain, &roots).unwrap();
    assert_eq!((read.all_x509_authorities().count(), skipped.len()), (1, 1));
    assert!(Bundle::from_certificates(&bundle.trust_domain, &roots[..1]).is_err());
}
