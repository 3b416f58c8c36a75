#![allow(clippy::unwrap_used, reason = "tests")]

use std::time::Duration;

use mintmark_identity::clock::Timestamp;
use mintmark_identity::entropy::SeededEntropy;
use mintmark_identity::key_manager::KeyAlgorithm;
use mintmark_identity::pem;
use mintmark_identity::svid::x509::authority::prepare_root;
use mintmark_identity::svid::x509::prepare::{IntermediateRequest, prepare_intermediate};
use mintmark_identity::svid::x509::{CaCertificate, CaSubject, Serial};
use mintmark_identity::trust_domain::TrustDomain;
use mintmark_identity::validity::Validity;
use mintmark_runtime::disk::{MODE_PUBLIC, MODE_SECRET};
use mintmark_runtime::host::Host;
use mintmark_runtime::testing::MemoryHost;
use mintmark_signer::authority::upstream::{conformance, probe};

use super::*;

const NOW: Timestamp = Timestamp::from_unix_secs(1_800_000_000);
const YEAR: Duration = Duration::from_secs(365 * 86_400);

fn domain() -> TrustDomain {
    TrustDomain::parse("example.org").unwrap()
}

fn key(algorithm: KeyAlgorithm) -> SigningKey {
    SigningKey::generate(algorithm).unwrap()
}

fn root(key: &SigningKey, alternative: Option<&SigningKey>) -> Vec<u8> {
    let prepared = prepare_root(
        &domain(),
        key.spki_der(),
        alternative.map(SigningKey::spki_der),
        Serial::draw(&SeededEntropy::new(3)),
        Validity::issued_at(NOW, YEAR),
        &CaSubject::default(),
    );
    prepared.unwrap().sign_with_keys(key, alternative).unwrap()
}

fn intermediate(key: &SigningKey, root: &[u8], root_key: &SigningKey) -> Vec<u8> {
    let request = IntermediateRequest {
        trust_domain: domain(),
        public_key_spki: key.spki_der().to_vec(),
        alternative_spki: None,
        serial: Serial::draw(&SeededEntropy::new(4)),
        validity: Validity::issued_at(NOW, YEAR / 2),
        subject: CaSubject::default(),
    };
    let prepared = prepare_intermediate(&request, &CaCertificate::parse(root).unwrap());
    prepared.unwrap().sign_with_keys(root_key, None).unwrap()
}

struct Files(Host);

impl Files {
    fn new() -> Self {
        Self(MemoryHost::new(NOW, 1).host())
    }

    fn authority(&self, alternative_key: Option<&str>) -> DiskAuthority {
        let files = DiskFiles {
            certificate: "/ca.pem".into(),
            key: "/ca.key".into(),
            alternative_key: alternative_key.map(PathBuf::from),
        };
        DiskAuthority::new(Arc::clone(&self.0.disk), files)
    }

    fn write_text(&self, path: &str, text: &str, mode: u32) {
        let written = (self.0.disk).write_atomic(Path::new(path), text.as_bytes(), mode);
        written.unwrap();
    }

    fn write_key(&self, path: &str, key: &SigningKey, mode: u32) {
        let text = pem::encode(pem::PRIVATE_KEY_LABEL, &key.to_pkcs8().unwrap());
        self.write_text(path, &text, mode);
    }

    fn write(&self, certificates: &[&[u8]], key: &SigningKey) {
        let text = pem::encode_certificates(certificates);
        self.write_text("/ca.pem", &text, MODE_PUBLIC);
        self.write_key("/ca.key", key, MODE_SECRET);
    }

    async fn problem(&self, alternative_key: Option<&str>) -> UpstreamError {
        let authority = self.authority(alternative_key);
        probe(&authority, &domain(), &self.0).await.unwrap_err()
    }
}

#[tokio::test]
async fn ecdsa_and_rsa_roots_and_their_intermediates_pass_the_suite() {
    let rsa = mintmark_cloud::pkcs7::testing::rsa_key_pem(0);
    let rsa = PrivateKeyDer::from_pem_slice(rsa.as_bytes()).unwrap();
    let rsa = SigningKey::from_pkcs8(KeyAlgorithm::Rsa2048, rsa.secret_der()).unwrap();
    for root_key in [key(KeyAlgorithm::EcP256), rsa] {
        let (files, root) = (Files::new(), root(&root_key, None));
        files.write(&[&root], &root_key);
        conformance::check_upstream(&files.authority(None), "example.org", NOW).await;
        let key = key(KeyAlgorithm::EcP384);
        files.write(&[&intermediate(&key, &root, &root_key), &root], &key);
        conformance::check_upstream(&files.authority(None), "example.org", NOW).await;
    }
}

#[tokio::test]
async fn a_hybrid_root_needs_both_of_its_keys() {
    let (native, alternative) = (key(KeyAlgorithm::EcP256), key(KeyAlgorithm::MlDsa65));
    let (files, pq) = (Files::new(), Some("/pq.key"));
    files.write(&[&root(&native, Some(&alternative))], &native);
    let unset = files.problem(None).await.problem;
    assert!(unset.contains("set `upstream.disk.alternative_key`"));
    files.write_key("/pq.key", &key(KeyAlgorithm::MlDsa65), MODE_SECRET);
    assert_eq!(files.problem(pq).await.cause, UpstreamCause::KeyChanged);
    files.write_key("/pq.key", &alternative, MODE_SECRET);
    conformance::check_upstream(&files.authority(pq), "example.org", NOW).await;

    files.write(&[&root(&native, None)], &native);
    let classical = files.problem(pq).await.problem;
    assert!(classical.contains("no subjectAltPublicKeyInfo"));
}

#[tokio::test]
async fn unusable_files_are_named_with_their_problem() {
    let (files, root_key) = (Files::new(), key(KeyAlgorithm::EcP256));
    let problem = async || files.problem(None).await.problem;
    assert!(problem().await.contains("/ca.pem"));
    files.write(&[&root(&root_key, None)], &root_key);
    files.write_key("/ca.key", &root_key, MODE_PUBLIC);
    assert!(problem().await.contains("mode is 644"));
    files.write_key("/ca.key", &key(KeyAlgorithm::EcP256), MODE_SECRET);
    assert!(problem().await.contains("does not match its certificate"));
}

#[tokio::test]
async fn a_chain_that_ends_with_another_root_is_rejected() {
    let [own, root_key, other] = [(); 3].map(|()| key(KeyAlgorithm::EcP256));
    let issuing = intermediate(&own, &root(&root_key, None), &root_key);
    let files = Files::new();
    files.write(&[&issuing, &root(&other, None)], &own);
    let cause = files.problem(None).await.cause;
    assert_eq!(cause, UpstreamCause::InvalidCertificate);
}
