//! A public-key infrastructure with a machine in it, and SVIDs of a cluster.

use mintmark_identity::bundle::{Bundle, BundleCertificate};
use mintmark_identity::pem::encode_certificates;
use mintmark_identity::x509pop::{answer_challenge, write_payload};
use mintmark_runtime::disk::{MODE_DIRECTORY, MODE_SECRET};
use mintmark_runtime::testing::MemoryHost;
use rcgen::{
    BasicConstraints, CertificateParams, DnType, IsCa, Issuer, KeyPair, KeyUsagePurpose,
    PKCS_RSA_SHA256, PublicKeyData, SanType, SerialNumber, SignatureAlgorithm,
};
use rustls::crypto::aws_lc_rs::sign::any_supported_type;
use rustls_pki_types::{PrivateKeyDer, PrivatePkcs8KeyDer};
use tokio::time::Instant;

use super::settings::{CertificateIssuerMode, RawX509Pop};
use super::*;
use crate::conformance::{AnsweringNode, ValidEvidence, check_attestor};

const NOW: i64 = 1_790_000_000;
const CA_FILE: &str = "/etc/pki/machines.pem";

/// An authority of some other system.
struct Authority {
    params: CertificateParams,
    key: KeyPair,
    der: CertificateDer<'static>,
}

impl Authority {
    fn new(name: &str) -> Self {
        let params = authority(name);
        let key = KeyPair::generate().unwrap();
        let der = params.self_signed(&key).unwrap().der().clone();
        Self { params, key, der }
    }

    fn issue(
        &self,
        params: &CertificateParams,
        key: &impl PublicKeyData,
    ) -> CertificateDer<'static> {
        let issuer = Issuer::new(self.params.clone(), &self.key);
        params.signed_by(key, &issuer).unwrap().der().clone()
    }
}

fn authority(name: &str) -> CertificateParams {
    let mut params = CertificateParams::default();
    params.distinguished_name.push(DnType::CommonName, name);
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign];
    params
}

fn machine(uris: &[&str]) -> CertificateParams {
    let mut params = CertificateParams::default();
    params.distinguished_name.push(DnType::CommonName, "web-1");
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    params.serial_number = Some(SerialNumber::from(0x0a1b_u64));
    let uris = uris
        .iter()
        .map(|uri| SanType::URI((*uri).try_into().unwrap()));
    params.subject_alt_names = uris.collect();
    params
}

/// A 32,768-bit RSA public key with no private key. The attestor must not process it.
struct HugeKey(Vec<u8>);

impl Default for HugeKey {
    fn default() -> Self {
        let modulus = [&[0x02, 0x82, 0x10, 0x01, 0x00][..], &[0xff; 4096]].concat();
        let numbers = [&modulus[..], &[0x02, 0x03, 0x01, 0x00, 0x01]].concat();
        let length = u16::try_from(numbers.len()).unwrap().to_be_bytes();
        Self([&[0x30, 0x82][..], &length, &numbers].concat())
    }
}

impl PublicKeyData for HugeKey {
    fn der_bytes(&self) -> &[u8] {
        &self.0
    }

    fn algorithm(&self) -> &'static SignatureAlgorithm {
        &PKCS_RSA_SHA256
    }
}

/// The trust of a cluster that has this authority.
#[derive(Debug)]
struct FixedClusterAuthorities(Option<Arc<ClusterAuthorities>>);

impl FixedClusterAuthorities {
    fn with(authority: &CertificateDer<'_>) -> Self {
        let mut bundle = Bundle::empty(domain());
        bundle.x509 = vec![BundleCertificate::parse(authority).unwrap()];
        let trust = ClusterAuthorities::new(Arc::new(bundle), [authority.as_ref()]);
        Self(Some(Arc::new(trust)))
    }
}

impl ClusterAuthoritiesSource for FixedClusterAuthorities {
    fn cluster_authorities(&self) -> Option<Arc<ClusterAuthorities>> {
        self.0.clone()
    }
}

fn domain() -> TrustDomain {
    TrustDomain::parse("example.org").unwrap()
}

fn check(raw: &RawX509Pop) -> Result<X509PopSettings, String> {
    let mut problems = String::new();
    let checked = raw.check(&mut |key, problem| problems.push_str(&format!("{key} {problem};")));
    checked.filter(|_| problems.is_empty()).ok_or(problems)
}

fn external() -> RawX509Pop {
    RawX509Pop {
        ca_bundle_paths: vec![CA_FILE.into()],
        ..RawX509Pop::default()
    }
}

fn spiffe() -> RawX509Pop {
    RawX509Pop {
        mode: CertificateIssuerMode::Spiffe,
        ..RawX509Pop::default()
    }
}

fn attestor(raw: &RawX509Pop, cluster_authorities: FixedClusterAuthorities) -> X509PopAttestor {
    let host = MemoryHost::new(Timestamp::from_unix_secs(NOW), 1).host();
    let folder = std::path::Path::new("/etc/pki");
    host.disk.create_dir_all(folder, MODE_DIRECTORY).unwrap();
    X509PopAttestor::new(host, check(raw).unwrap(), Arc::new(cluster_authorities))
}

/// Writes the file with the authorities.
fn trust(attestor: &X509PopAttestor, authorities: &[&CertificateDer<'_>]) {
    let text = encode_certificates(authorities);
    let disk = &attestor.host.disk;
    disk.write_atomic(CA_FILE.as_ref(), text.as_bytes(), MODE_SECRET)
        .unwrap();
}

fn answer(key: &KeyPair, challenge: &[u8]) -> Vec<u8> {
    let der = PrivateKeyDer::Pkcs8(PrivatePkcs8KeyDer::from(key.serialize_der()));
    answer_challenge(&*any_supported_type(&der).unwrap(), &[9; 32], challenge).unwrap()
}

async fn attest(
    attestor: &X509PopAttestor,
    chain: &[CertificateDer<'_>],
    key: &KeyPair,
) -> Result<Verified<NodeEvidence>, AttestationError> {
    let payload = write_payload(chain).unwrap();
    let answer = |challenge: &[u8]| answer(key, challenge);
    let mut node = AnsweringNode(&answer);
    attestor.attest(&domain(), &payload, &mut node).await
}

#[tokio::test]
async fn it_conforms() {
    let root = Authority::new("root");
    let key = KeyPair::generate().unwrap();
    let leaf = root.issue(&machine(&[]), &key);
    let attestor = attestor(&external(), FixedClusterAuthorities(None));
    trust(&attestor, &[&root.der]);
    let good = ValidEvidence {
        payload: write_payload(&[leaf]).unwrap(),
        answer: &|challenge| answer(&key, challenge),
        secret_bytes: key.serialize_der(),
    };
    check_attestor(&attestor, good).await;
}

#[tokio::test]
async fn agents_have_spires_paths_and_selectors() {
    let (root, middle) = (Authority::new("root"), Authority::new("middle"));
    let cross = root.issue(&middle.params, &middle.key);
    let key = KeyPair::generate().unwrap();
    let names = [
        "x509pop://example.org/rack/a/7",
        "x509pop://other.example/rack/b",
        "x509pop://example.org/odd%2fkey/b",
    ];
    let leaf = middle.issue(&machine(&names), &key);
    let with_template = RawX509Pop {
        agent_path_template: Some("/x509pop/cn/{{ .Subject.CommonName }}".to_owned()),
        ..external()
    };
    let by_fingerprint = format!("/spire/agent/x509pop/{}", fingerprint(&leaf));
    let cases = [
        (external(), by_fingerprint.as_str()),
        (with_template, "/spire/agent/x509pop/cn/web-1"),
    ];
    for (raw, path) in cases {
        let attestor = attestor(&raw, FixedClusterAuthorities(None));
        trust(&attestor, &[&root.der]);
        let shown = attest(&attestor, &[leaf.clone(), cross.clone()], &key).await;
        let shown = shown.unwrap();
        assert_eq!(shown.agent_id.path(), path);
        assert!(shown.can_reattest);
        let own = certificate_selector(CertificateParts::parse(&leaf).unwrap().tbs.der);
        let expected = [
            "x509pop:subject:cn:web-1".to_owned(),
            format!("x509pop:ca:fingerprint:{}", fingerprint(&cross)),
            format!("x509pop:ca:fingerprint:{}", fingerprint(&root.der)),
            "x509pop:serialnumber:0a1b".to_owned(),
            "x509pop:san:rack:a/7".to_owned(),
            own.unwrap().to_string(),
        ];
        let expected: Selectors = expected.iter().map(|one| one.parse().unwrap()).collect();
        assert_eq!(shown.selectors, expected);
    }
}

#[tokio::test]
async fn an_authority_that_is_taken_out_of_the_file_vouches_for_nobody_from_then_on() {
    let (old, new) = (Authority::new("old"), Authority::new("new"));
    let key = KeyPair::generate().unwrap();
    let leaf = [old.issue(&machine(&[]), &key)];
    let attestor = attestor(&external(), FixedClusterAuthorities(None));
    let unread = attest(&attestor, &leaf, &key).await;
    assert!(matches!(
        unread,
        Err(AttestationError::VerifierUnavailable(_))
    ));
    trust(&attestor, &[&old.der, &new.der]);
    attest(&attestor, &leaf, &key).await.unwrap();
    trust(&attestor, &[&new.der]);
    let refused = attest(&attestor, &leaf, &key).await;
    assert!(matches!(refused, Err(AttestationError::Refused(_))));
    assert!(
        attestor.max_time_without_reattestation().is_zero(),
        "nor does its key help"
    );
}

#[tokio::test]
async fn the_certificate_alone_is_no_evidence_and_the_key_of_another_one_neither() {
    let root = Authority::new("root");
    let (key, other) = (KeyPair::generate().unwrap(), KeyPair::generate().unwrap());
    let leaf = root.issue(&machine(&[]), &key);
    let own = root.issue(&machine(&[]), &other);
    let attestor = attestor(&external(), FixedClusterAuthorities(None));
    trust(&attestor, &[&root.der]);
    // The verified certificate must be the one that is used: no certificate in the chain, first or
    // otherwise, may confer its identity on another key.
    for chain in [vec![leaf.clone()], vec![leaf, own]] {
        let refused = attest(&attestor, &chain, &other).await.unwrap_err();
        assert!(refused.to_string().contains("key"), "{refused}");
    }
}

#[tokio::test]
async fn long_chains_and_huge_keys_cost_nothing() {
    let root = Authority::new("root");
    let key = KeyPair::generate().unwrap();
    let leaf = root.issue(&machine(&[]), &key);
    let attestor = attestor(&external(), FixedClusterAuthorities(None));
    trust(&attestor, &[&root.der]);
    let long = vec![leaf.clone(); INTERMEDIATES_MAX + 2];

    let huge = HugeKey::default();
    let huge_leaf = root.issue(&machine(&[]), &huge);
    let huge_issuer = root.issue(&authority("huge"), &huge);

    let start = Instant::now();
    for chain in [long, vec![huge_leaf], vec![leaf, huge_issuer], vec![]] {
        let refused = attest(&attestor, &chain, &key).await;
        assert!(matches!(refused, Err(AttestationError::Malformed(_))));
    }
    assert!(start.elapsed().as_millis() < 500, "{:?}", start.elapsed());
}

#[tokio::test]
async fn an_svid_is_exchanged_only_below_the_prefix_and_if_the_cluster_itself_issued_it() {
    let (own, other) = (Authority::new("own"), Authority::new("other"));
    let key = KeyPair::generate().unwrap();
    let attestor = attestor(&spiffe(), FixedClusterAuthorities::with(&own.der));
    let svid = |issuer: &Authority, path: &str| {
        let id = format!("spiffe://example.org{path}");
        [issuer.issue(&machine(&[&id]), &key)]
    };
    let shown = attest(&attestor, &svid(&own, "/spire-exchange/rack/7"), &key).await;
    assert_eq!(
        shown.unwrap().agent_id.as_str(),
        "spiffe://example.org/spire/agent/x509pop/rack/7"
    );
    for path in [
        "/web",
        "/spire-exchange",
        "/spire-exchanges/7",
        "/spire/agent/x509pop/7",
    ] {
        let refused = attest(&attestor, &svid(&own, path), &key).await;
        let refused = refused.unwrap_err().to_string();
        assert!(refused.contains("svid_prefix"), "{path}: {refused}");
    }
    let foreign = svid(&other, "/spire-exchange/rack/7");
    assert!(attest(&attestor, &foreign, &key).await.is_err());
    let machine_alone = [own.issue(&machine(&[]), &key)];
    assert!(attest(&attestor, &machine_alone, &key).await.is_err());
}

#[test]
fn settings_that_mix_the_modes_or_name_nobody_are_refused() {
    let with_prefix = |prefix: &str| RawX509Pop {
        svid_prefix: Some(prefix.to_owned()),
        ..spiffe()
    };
    for good in [
        external(),
        spiffe(),
        with_prefix("/nodes/"),
        with_prefix("/nodes"),
    ] {
        check(&good).unwrap();
    }
    let template = |template: &str| RawX509Pop {
        agent_path_template: Some(template.to_owned()),
        ..external()
    };
    let wrong = [
        RawX509Pop::default(),
        with_prefix(""),
        with_prefix("/"),
        with_prefix("nodes"),
        with_prefix("/spire"),
        with_prefix("/spire/agent"),
        template("/cn/{{ .Subject.CommonName }}"),
        template("/x509pop/{{ .Subject.Organization }}"),
        RawX509Pop {
            svid_prefix: Some("/nodes".to_owned()),
            ..external()
        },
        RawX509Pop {
            mode: CertificateIssuerMode::Spiffe,
            ..external()
        },
    ];
    for raw in wrong {
        assert!(check(&raw).is_err(), "{raw:?}");
    }
}
